"""Which API server, and what it is shown: from a pod's files, a kubeconfig, or options."""

from __future__ import annotations

import base64
import json
import time
from pathlib import Path
from typing import Any

import pytest

from discovery.kubernetes import kubeconfig as access
from discovery.kubernetes.kubeconfig import KubeconfigError
from discovery.security import ca as authority


@pytest.fixture
def certificate() -> tuple[bytes, bytes, bytes]:
    """CA, certificate and key, as a kubeconfig holds them."""
    ca = authority.new_authority("cluster", 10, time.time())
    own = authority.issue(ca, authority.Subject("n1", addresses=("127.0.0.1",)), 5, time.time())
    return ca.cert, own.cert, own.key


def kubeconfig(folder: Path, cluster: dict[str, Any], user: dict[str, Any]) -> Path:
    text = {
        "current-context": "c",
        "contexts": [{"name": "c", "context": {"cluster": "blue", "user": "me"}}],
        "clusters": [{"name": "blue", "cluster": cluster}],
        "users": [{"name": "me", "user": user}],
    }
    file = folder / "config.json"
    file.write_text(json.dumps(text))
    return file


def test_a_pod_shows_its_service_account(tmp_path: Path, certificate: tuple[bytes, bytes, bytes]) -> None:
    (tmp_path / "token").write_text("one\n")
    (tmp_path / "ca.crt").write_bytes(certificate[0])
    env = {"KUBERNETES_SERVICE_HOST": "fd00::1", "KUBERNETES_SERVICE_PORT": "6443"}
    found = access.find(None, None, None, None, env, tmp_path)
    assert found.url == "https://[fd00::1]:6443"
    assert found.headers()["Authorization"] == "Bearer one"
    (tmp_path / "token").write_text("two\n")
    assert found.headers()["Authorization"] == "Bearer two"


def test_outside_a_pod_the_way_out_is_told(tmp_path: Path) -> None:
    with pytest.raises(KubeconfigError, match="kubectl config view --raw --minify --flatten -o json"):
        access.find(None, None, None, None, {}, tmp_path)


def test_a_kubeconfig_names_server_ca_and_certificate(tmp_path: Path, certificate: tuple[bytes, bytes, bytes]) -> None:
    ca, own, key = (base64.b64encode(part).decode() for part in certificate)
    cluster = {"server": "https://10.0.0.1:6443", "certificate-authority-data": ca}
    file = kubeconfig(tmp_path, cluster, {"client-certificate-data": own, "client-key-data": key, "token": "t"})
    found = access.find(None, file, None, None, {}, tmp_path)
    assert found.url == "https://10.0.0.1:6443"
    assert found.tls is not None
    assert len(found.tls.get_ca_certs()) == 1
    assert found.headers()["Authorization"] == "Bearer t"


@pytest.mark.parametrize(
    ("cluster", "user", "text"),
    [
        ({"server": "https://x"}, {"exec": {}}, "users\\[\\].user.exec is not supported"),
        ({"server": "https://x", "insecure-skip-tls-verify": True}, {}, "insecure-skip-tls-verify is not supported"),
        ({"server": "nonsense"}, {}, "write https://HOST:PORT"),
        ({}, {}, "'server'"),
        ({"server": "https://x", "certificate-authority-data": "%"}, {}, "not base64"),
        ({"server": "https://x", "certificate-authority": "/nowhere"}, {}, "/nowhere cannot be used"),
    ],
)
def test_what_a_kubeconfig_lacks_is_named(
    tmp_path: Path, cluster: dict[str, Any], user: dict[str, Any], text: str
) -> None:
    with pytest.raises(KubeconfigError, match=text):
        access.from_kubeconfig(kubeconfig(tmp_path, cluster, user))


def test_a_context_that_is_not_there_is_named(tmp_path: Path) -> None:
    file = tmp_path / "config.json"
    file.write_text('{"current-context": "c", "contexts": []}')
    with pytest.raises(KubeconfigError, match="nothing is named 'c'"):
        access.from_kubeconfig(file)
