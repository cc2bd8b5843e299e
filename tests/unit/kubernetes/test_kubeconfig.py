"""Finding the API server and its credentials from a service account, a kubeconfig or options."""

from __future__ import annotations

import base64
import json
import time
from pathlib import Path
from typing import Any

import pytest

from discovery.kubernetes import kubeconfig
from discovery.kubernetes.kubeconfig import KubeconfigError
from discovery.security import ca


@pytest.fixture
def certificate() -> tuple[bytes, bytes, bytes]:
    """Return a CA certificate, a client certificate and its key."""
    authority = ca.new_authority("cluster", 10, time.time())
    own = ca.issue(authority, ca.Subject("n1", addresses=("127.0.0.1",)), 5, time.time())
    return authority.cert, own.cert, own.key


def write_kubeconfig(folder: Path, cluster: dict[str, Any], user: dict[str, Any]) -> Path:
    text = {
        "current-context": "c",
        "contexts": [{"name": "c", "context": {"cluster": "blue", "user": "me"}}],
        "clusters": [{"name": "blue", "cluster": cluster}],
        "users": [{"name": "me", "user": user}],
    }
    file = folder / "config.json"
    file.write_text(json.dumps(text))
    return file


def test_service_account_token_is_read_for_each_request(
    tmp_path: Path, certificate: tuple[bytes, bytes, bytes]
) -> None:
    (tmp_path / "token").write_text("one\n")
    (tmp_path / "ca.crt").write_bytes(certificate[0])
    env = {"KUBERNETES_SERVICE_HOST": "fd00::1", "KUBERNETES_SERVICE_PORT": "6443"}
    config = kubeconfig.find(None, None, None, None, env, tmp_path)
    assert config.url == "https://[fd00::1]:6443"
    assert config.headers()["Authorization"] == "Bearer one"
    (tmp_path / "token").write_text("two\n")
    assert config.headers()["Authorization"] == "Bearer two"


def test_missing_configuration_error_gives_remedy(tmp_path: Path) -> None:
    with pytest.raises(KubeconfigError, match="kubectl config view --raw --minify --flatten -o json"):
        kubeconfig.find(None, None, None, None, {}, tmp_path)


def test_kubeconfig_provides_server_ca_and_credentials(tmp_path: Path, certificate: tuple[bytes, bytes, bytes]) -> None:
    ca_cert, own, key = (base64.b64encode(part).decode() for part in certificate)
    cluster = {"server": "https://10.0.0.1:6443", "certificate-authority-data": ca_cert}
    file = write_kubeconfig(tmp_path, cluster, {"client-certificate-data": own, "client-key-data": key, "token": "t"})
    config = kubeconfig.find(None, file, None, None, {}, tmp_path)
    assert config.url == "https://10.0.0.1:6443"
    assert config.tls is not None
    assert len(config.tls.get_ca_certs()) == 1
    assert config.headers()["Authorization"] == "Bearer t"


@pytest.mark.parametrize(
    ("cluster", "user", "text"),
    [
        ({"server": "https://x"}, {"exec": {}}, "users\\[\\].user.exec is not supported"),
        ({"server": "https://x", "insecure-skip-tls-verify": True}, {}, "insecure-skip-tls-verify is not supported"),
        ({"server": "nonsense"}, {}, "use https://HOST:PORT"),
        ({}, {}, "'server'"),
        ({"server": "https://x", "certificate-authority-data": "%"}, {}, "not base64"),
        ({"server": "https://x", "certificate-authority": "/nowhere"}, {}, "CA certificate from /nowhere"),
    ],
)
def test_invalid_kubeconfig_error_names_the_problem(
    tmp_path: Path, cluster: dict[str, Any], user: dict[str, Any], text: str
) -> None:
    with pytest.raises(KubeconfigError, match=text):
        kubeconfig.from_kubeconfig(write_kubeconfig(tmp_path, cluster, user))


def test_missing_context_error_names_it(tmp_path: Path) -> None:
    file = tmp_path / "config.json"
    file.write_text('{"current-context": "c", "contexts": []}')
    with pytest.raises(KubeconfigError, match="no context is named 'c'"):
        kubeconfig.from_kubeconfig(file)


def test_files_may_have_a_byte_order_mark(tmp_path: Path) -> None:
    (tmp_path / "token").write_text("secret\r\n", "utf-8-sig")
    config = {
        "current-context": "a",
        "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}],
        "clusters": [{"name": "a", "cluster": {"server": "http://127.0.0.1:8001"}}],
        "users": [{"name": "a", "user": {"tokenFile": str(tmp_path / "token")}}],
    }
    (tmp_path / "config").write_text(json.dumps(config), "utf-8-sig")
    assert kubeconfig.find(None, tmp_path / "config", None, None).headers()["Authorization"] == "Bearer secret"
