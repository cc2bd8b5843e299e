"""The spellings of option values in flags, variables and the file."""

import json
from pathlib import Path
from typing import Any

import pytest

from discovery.base.config import cluster_secret, loader, upstreams
from discovery.base.config.schema import BY_KEY, OPTIONS, value_of
from discovery.base.errors import ConfigError
from discovery.base.system import log
from discovery.cli.daemon import serve

SECRET = b"0123456789abcdef"
BOM = b"\xef\xbb\xbf"


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("key", "text", "expected"),
    [
        ("dns.ttl", "1m30s", 90),
        ("dns.workers", " 2\r", 2),
        ("tls.cert_lifetime", "30d", 2_592_000),
        ("log.level", "WARN", "warning"),
        ("log.format", "JSON", "json"),
        ("http.anonymous", "READ", "read"),
        ("http.listen", "localhost:1", ("127.0.0.1:1",)),
        ("dns.listen", ":53", ("0.0.0.0:53",)),
        ("dns.listen", "127.0.0.1", ("127.0.0.1:8600",)),
        ("raft.listen", "localhost", "127.0.0.1:8300"),
        ("edge.follow", "10.0.0.1", ("http://10.0.0.1:8500",)),
        ("containers.engines", "/run/docker.sock", ("unix:///run/docker.sock",)),
        ("networks", "blue = 10.0.0.0/8", {"blue": ("10.0.0.0/8",)}),
    ],
)
def test_all_sources_accept_the_same_spelling(key: str, text: str, expected: Any) -> None:
    option = BY_KEY[key]
    Path("one.toml").write_text(f"{key} = {json.dumps(text)}")
    Path("list.toml").write_text(f"{key} = {json.dumps([text])}")
    configs = [
        loader.load(None, {}, {option.name: (text,) if option.kind in ("list", "lists") else text}),
        loader.load(None, {option.variables[0]: text}, {}),
        loader.load(Path("one.toml"), {}, {}),
        loader.load(None, {"DISCOVERY_CONFIG": "~/list.toml"}, {}),
    ]
    assert [value_of(config, key) for config in configs] == [expected] * 4


@pytest.mark.parametrize("flags", [{"http": (":8500",)}, {"http": ("::",)}, {"xds": (":1",)}, {"raft": ":8300"}])
def test_address_without_a_host_counts_as_exposed(flags: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match="a non-loopback address needs"):
        loader.load(None, {}, flags)


def test_list_of_several_for_a_single_value_is_ambiguous() -> None:
    Path("a.toml").write_text('raft.listen = ["127.0.0.1:1", "127.0.0.1:2"]')
    with pytest.raises(ConfigError, match="takes one value, not a list of 2"):
        loader.load(Path("a.toml"), {}, {})


@pytest.mark.parametrize("key", [option.key for option in OPTIONS if option.metavar in ("FILE", "DIR")])
def test_tilde_is_the_home_directory_in_every_path_option(key: str, tmp_path: Path) -> None:
    _, raw = loader.load_with_errors(None, {}, {BY_KEY[key].name: "~/x"})
    path = str(tmp_path / "x")
    assert raw.values[key] == ([path] if BY_KEY[key].kind == "list" else path)


def test_existing_directory_named_tilde_keeps_its_data(tmp_path: Path) -> None:
    Path("~/d").mkdir(parents=True)
    config, [warning] = loader.load_with_warnings(None, {}, {"data_dir": "~/d"})
    assert config.data_dir == f"{tmp_path}/~/d"
    assert "give its absolute path" in warning


@pytest.mark.parametrize("entry", ["./resolv.conf", "resolv.conf", "~/resolv.conf"])
def test_bad_line_in_resolv_conf_is_skipped_and_named(entry: str, tmp_path: Path) -> None:
    Path("resolv.conf").write_text("search a\nnameserver fe804::53%eth0\nnameserver 192.0.2.1# office\n")
    config, warnings = loader.load_with_warnings(None, {}, {"dns_forward": (entry,)})
    assert [target.host for target in upstreams.parse(config.dns.forward[0])] == ["192.0.2.1"]
    assert warnings == [f"{tmp_path}/resolv.conf:2: skipping nameserver 'fe804::53%eth0': not a unicast IP address"]


def test_resolv_conf_without_a_nameserver_is_only_a_warning(tmp_path: Path) -> None:
    Path("resolv.conf").write_text("search a\n")
    config, [warning] = loader.load_with_warnings(None, {}, {"dns_forward": ("./resolv.conf",)})
    assert config.dns.forward == (f"{tmp_path}/resolv.conf",)
    assert "no usable nameserver" in warning


def test_start_logs_near_miss_variables_only(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    for name in ("DNS_WORKER", "TOKEN", "SERVICE_HOST", "SERVICE_PORT", "DNS_PORT"):
        monkeypatch.setenv(f"DISCOVERY_{name}", "2")
    monkeypatch.setattr(log, "setup", lambda *args, **keywords: None)
    serve.load_at_start("serve", None, {})
    assert [vars(record)["reason"] for record in caplog.records] == [
        "DISCOVERY_DNS_WORKER is not a known variable and is ignored (did you mean DISCOVERY_DNS_WORKERS?)"
    ]


@pytest.mark.parametrize("data", [BOM + SECRET + b"\r\n", SECRET + b"\r\n" + SECRET])
def test_leading_empty_line_makes_a_mark_and_crlf_part_of_the_secret(data: bytes) -> None:
    Path("secret").write_bytes(data)
    assert cluster_secret.read("secret") == data.removeprefix(BOM).strip().replace(b"\r\n", b"\n")
    Path("secret").write_bytes(b"\n" + data)
    assert cluster_secret.read("secret") == data.strip()
    assert loader.load_with_warnings(None, {}, {"raft_secret_file": "secret"})[1] == []


@pytest.mark.parametrize("start", [b"\xff\xfe\x80", b"\0a\0b", b"\x80\r\n"])
def test_binary_secret_is_used_as_it_is(start: bytes) -> None:
    Path("secret").write_bytes(start + SECRET)
    assert cluster_secret.read("secret") == start + SECRET
