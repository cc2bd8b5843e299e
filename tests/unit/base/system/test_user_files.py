"""Every kind of file that users write gives the same result, however their editor saved it."""

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from discovery.api.consul_wire import request as consul_request
from discovery.api.schema import codec
from discovery.base.access import join_token
from discovery.base.config import cluster_secret, loader, upstreams
from discovery.base.credentials import client_tls, server_tls, tsig_keyfile
from discovery.base.kubernetes import kubeconfig
from discovery.base.system import user_files
from discovery.cli.drill import plan
from discovery.cli.setup import join_tokens
from discovery.client import profile
from discovery.host.agent.files import loader as definitions
from discovery.integrations.hooks.cni_protocol import decode_config
from discovery.security import ca
from harness.checkers.saved_files import SAVED, assert_same_result

AUTHORITY = ca.new_authority("test", 1, time.time())
NODE = ca.issue(AUTHORITY, ca.Subject("n1"), 1, time.time())
JSON = '{\n"service": {"name": "web", "port": 80}\n}\n'
JOIN_TOKEN = join_token.encode(join_token.JoinToken("node", ("https://127.0.0.1:1",), "ab" * 32, "a.b"))


def read_services(path: Path) -> object:
    directory = definitions.load(path.parent, "dc1")
    if directory.errors:
        raise ValueError(directory.errors)
    assert directory.definitions
    return directory


def read_node_files(path: Path) -> object:
    """Load a node's credentials, of which ``path`` is one file."""
    for name, content in (("node.pem", NODE.cert), ("node.key", NODE.key), ("ca.pem", AUTHORITY.cert)):
        if name != path.name:
            path.with_name(name).write_bytes(content)
    files = server_tls.TlsFiles(*(str(path.with_name(name)) for name in ("node.pem", "node.key", "ca.pem")))
    return server_tls.load(files, "n1").expires


def read_kubernetes_token(path: Path) -> str:
    return kubeconfig.find("https://127.0.0.1:1", None, path, None, {}, path.parent).credentials.get().token


FILES: dict[str, tuple[str, Callable[[Path], Any]]] = {
    "config.toml": ('zone = "a.test"\n[dns]\nttl = 7\n', lambda path: loader.load(path, {}, {})),
    "profile.toml": ('servers = ["http://127.0.0.1:1"]\ntoken_file = "t"\n', profile.read),
    "plan.toml": ('timeout = 5\nzone = "a.test"\n', lambda path: plan.parse(user_files.read_text(path))),
    "web.toml": ('[[services]]\nname = "web"\nport = 80\n', read_services),
    "web.json": (JSON, read_services),
    "web.hcl": ('service {\nname = "web"\nport = 80\n}\n', read_services),
    "secret": ("0123456789abcdef\n", lambda path: cluster_secret.read(str(path))),
    "token": ("abc.def\n", user_files.read_token),
    "token-renewed": ("abc.def\n", lambda path: client_tls.read_token(path, "previous")),
    "token-join": (f"{JOIN_TOKEN}\n", lambda path: join_tokens.read(None, str(path), "UNSET")),
    "token-kubernetes": ("abc.def\n", read_kubernetes_token),
    "tsig.key": (
        'key "a" {\nalgorithm hmac-sha256;\nsecret "MDEyMzQ1Njc4OWFiY2RlZg==";\n};\n',
        lambda path: tsig_keyfile.load("a", str(path)),
    ),
    "resolv.conf": ("nameserver 192.0.2.1\nnameserver 2001:db8::1:53\n", lambda path: upstreams.parse(str(path))),
    "node.pem": (NODE.cert.decode(), read_node_files),
    "node.key": (NODE.key.decode(), read_node_files),
    "ca.pem": (AUTHORITY.cert.decode(), read_node_files),
    "client-ca.pem": (AUTHORITY.cert.decode(), lambda path: client_tls.PemFiles(path).load().get_ca_certs()),
    "native-body": (JSON, lambda path: codec.decode_json(path.read_bytes())),
    "consul-body": (JSON, lambda path: consul_request.decode_json(path.read_bytes())),
    "cni.conf": (JSON, lambda path: decode_config(path.read_bytes())),
}


@pytest.mark.parametrize("variant", SAVED)
@pytest.mark.parametrize("name", FILES)
def test_file_gives_the_same_result_however_it_was_saved(name, variant, tmp_path) -> None:
    text, read = FILES[name]
    assert_same_result(tmp_path / name, text, read, variant)


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("name", FILES)
def test_utf16_is_read_or_the_error_names_the_encoding(name: str, encoding: str, tmp_path: Path) -> None:
    (text, read), path = FILES[name], tmp_path / name
    if name in ("secret", "native-body", "consul-body"):
        path.write_bytes(SAVED["all"](text).encode(encoding))
        with pytest.raises(Exception, match=r"(?i)UTF-8"):
            read(path)
    else:
        assert_same_result(path, text, read, "all", encoding)


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be", "utf-32"])
def test_other_wide_encoding_is_refused_with_a_remedy(encoding: str, tmp_path: Path) -> None:
    (tmp_path / "password").write_text("secret", encoding)
    with pytest.raises(user_files.InvalidFile, match="password:1: has a null character; save it as UTF-8"):
        user_files.read_credential(tmp_path / "password")


@pytest.mark.parametrize("data", [b"a = 1\nb = \n", b"a = 1\nb = '\xff'\n"])
def test_error_names_the_file_and_the_line(data: bytes, tmp_path: Path) -> None:
    (tmp_path / "a.toml").write_bytes(data)
    with pytest.raises(user_files.InvalidFile, match=r"a\.toml:2: "):
        user_files.read_toml(tmp_path / "a.toml")


def test_toml_error_names_an_invisible_character() -> None:
    with pytest.raises(user_files.InvalidFile, match=r"f:2: .*U\+00A0"):
        user_files.parse_toml("a = 1\nb =\u00a02\n", "f")


@pytest.mark.parametrize("timeout", ["90", '"90"', '"1m30s"'])
def test_timeout_of_a_plan_is_a_duration(timeout: str) -> None:
    assert plan.parse(f"timeout = {timeout}").timeout == 90


def test_bundle_of_files_without_a_final_newline_has_all_certificates(tmp_path: Path) -> None:
    other = ca.new_authority("other", 1, time.time())
    (tmp_path / "ca.pem").write_bytes(AUTHORITY.cert.rstrip() + other.cert.rstrip())
    assert len(client_tls.PemFiles(tmp_path / "ca.pem").load().get_ca_certs()) == 2


def test_token_error_does_not_quote_the_file(tmp_path: Path) -> None:
    (tmp_path / "token").write_text("first\nsecond\n")
    with pytest.raises(user_files.InvalidFile, match=r"token: must contain one token and nothing else$"):
        user_files.read_token(tmp_path / "token")


def test_endless_file_is_rejected() -> None:
    with pytest.raises(user_files.InvalidFile, match="must not be larger than 10 bytes"):
        user_files.read_bytes("/dev/zero", max_bytes=10)


@pytest.mark.parametrize("text", ["a = " + "[" * 101 + "]" * 101, "a = " + "[" * 5000, "a." * 200 + "b = 1"], ids=len)
def test_deep_toml_is_refused(text: str) -> None:
    with pytest.raises(user_files.InvalidFile, match="deeper than 100 levels"):
        user_files.parse_toml(text, "f")
