"""The choice between HTTP and HTTPS, on a cluster from ``init`` and ``join``."""

import json
import ssl
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.client import Client, InvalidArgument
from harness.cluster.cli import run_cli
from harness.cluster.nodes import Node
from harness.cluster.secured import SecuredCluster
from harness.consul.sync import run_sync
from harness.fakes import http_server

NO_PROFILE = {"DISCOVERY_PROFILE": ""}


def bare(url: str) -> str:
    return url.partition("://")[2]


def ca_of(node: Node) -> str:
    return str(node.home / "ca.pem")


@pytest.fixture
def consul(node: Node) -> Iterator[http_server.Server]:
    """A stand-in for a Consul server that has HTTPS and no tokens."""
    settings = tomllib.loads((node.home / "discovery.toml").read_text())["tls"]
    files = node.home / settings["cert"], node.home / settings["key"]
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(*files)
    with http_server.server(tls) as server:
        server.is_foreign = True
        server.respond_with((200, []))
        yield server


def import_tokens(node: Node, home: Path, *options: str, **variables: str):
    env = {"DISCOVERY_SERVER": node.url, "DISCOVERY_CA_FILE": ca_of(node), "DISCOVERY_TOKEN": node.token}
    return run_sync(home, "consul-tokens", *options, env={**env, "CONSUL_HTTP_TOKEN": "management", **variables})


def test_ca_file_gives_a_command_https(node: Node) -> None:
    options = "--server", bare(node.url), "--ca-file", ca_of(node), "--json"
    result = run_cli("leader", *options, env={**NO_PROFILE, "DISCOVERY_TOKEN": node.token})
    assert json.loads(result.stdout)["leader"] == node.id


def test_ca_file_gives_the_python_client_https(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DISCOVERY_PROFILE", "")
    with Client(bare(node.url), token=node.token, ca_file=ca_of(node)) as client:
        client.kv.put("scheme", b"https")
        assert client.kv.get("scheme").value == b"https"


def test_python_client_refuses_a_ca_file_for_plain_http(node: Node) -> None:
    with pytest.raises(InvalidArgument, match="needs HTTPS"):
        Client("http://n9.invalid:8500", ca_file=ca_of(node))


def test_ca_file_leaves_the_local_edge_on_http(secured: SecuredCluster) -> None:
    """The CA is for the nodes behind it."""
    options = "--server", secured.edge.url, "--ca-file", ca_of(secured.node)
    run_cli("kv", "put", "scheme", "http", *options, env={**NO_PROFILE, "DISCOVERY_TOKEN": secured.node.token})


def test_source_ca_gives_a_sync_https(node: Node, consul: http_server.Server, tmp_path: Path) -> None:
    result = import_tokens(node, tmp_path, "--source", bare(consul.url), "--source-ca", ca_of(node))
    assert result.returncode == 0, result.stderr
    assert "management" in consul.requests[0].headers.values()


def test_consul_http_ssl_gives_a_sync_https(node: Node, consul: http_server.Server, tmp_path: Path) -> None:
    variables = {"CONSUL_HTTP_SSL": "true", "SSL_CERT_FILE": ca_of(node)}
    result = import_tokens(node, tmp_path, "--source", bare(consul.url), **variables)
    assert result.returncode == 0, result.stderr


def test_consul_cacert_gives_a_sync_https_and_its_ca(node: Node, consul: http_server.Server, tmp_path: Path) -> None:
    result = import_tokens(node, tmp_path, "--source", bare(consul.url), CONSUL_CACERT=ca_of(node))
    assert result.returncode == 0, result.stderr


def test_plain_source_gets_no_token_and_the_error_has_the_remedy(node: Node, tmp_path: Path) -> None:
    with http_server.server() as plain:
        result = import_tokens(node, tmp_path, "--source", bare(plain.url), CONSUL_HTTP_SSL="true")
    assert plain.requests == []
    assert "write http:// before it" in result.stderr
