"""An edge with default settings requires a token whenever its cluster does."""

from __future__ import annotations

import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.security import ca
from harness.cluster.certificates import Authority
from harness.cluster.edges import Edge, running_edge
from harness.cluster.nodes import HttpResponse, Node, running_cluster
from harness.waiting import eventually

SECRET = "kv/secrets/db"


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token.strip()}"}


def test_edge_of_a_closed_cluster_requires_a_token_until_the_cluster_opens(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "nodes", 1, options=["--http-anonymous", "none"]) as cluster:
        [node] = cluster
        operator = bearer((node.data / "operator-token").read_text())
        assert node.request("PUT", SECRET, b"password", headers=operator).status == 200
        token = node.request("POST", "tokens", {"name": "edges", "allow": ["read"]}, headers=operator).json()["token"]
        file = tmp_path / "edge.token"
        file.write_text(token)
        with running_edge(tmp_path / "edges", cluster.urls, options=["--token-file", str(file)]) as edge:

            def assert_closed() -> None:
                assert edge.request("GET", SECRET).status == 401
                assert edge.request("GET", "feed").status == 401
                assert edge.request("GET", "/v1/catalog/services").status == 403
                assert edge.request("GET", SECRET, headers=bearer(token)).body == b"password"

            assert_closed()
            node.kill()
            assert edge.terminate() == 0
            edge.restart()
            assert_closed()

            node.options = ["--http-anonymous", "read"]
            node.restart()
            eventually(lambda: edge.request("GET", SECRET).body == b"password", what="anonymous reads")


def test_edge_is_an_agent_only_with_the_permission_and_never_lends_it(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "nodes", 1, options=["--http-anonymous", "read"]) as cluster:
        [node] = cluster
        operator = bearer((node.data / "operator-token").read_text())

        def create(name: str, *rules: str) -> str:
            return node.request("POST", "tokens", {"name": name, "allow": rules}, headers=operator).json()["token"]

        file, app = tmp_path / "edge.token", bearer(create("app", "register:default", "register:key:app/*"))
        file.write_text(create("reader", "read"))
        with running_edge(tmp_path / "edges", cluster.urls, options=["--token-file", str(file)]) as edge:

            def register(headers: dict[str, str]) -> HttpResponse:
                return edge.request("PUT", "/v1/agent/service/register", {"Name": "web"}, headers=headers)

            assert edge.request("PUT", "kv/app/a", b"1", headers=app).status == 200
            refusal = register(app)
            assert (refusal.status, b"system/agents" in refusal.body) == (403, True)

            file.write_text(create("agent", "read", "register"))
            eventually(lambda: register(app).status == 200, 60, "the edge to become an agent")
            assert [entry["Node"] for entry in edge.request("GET", "/v1/catalog/service/web").json()] == [edge.id]
            assert register({}).status == 403
            assert edge.request("PUT", "kv/other", b"1", headers=app).status == 403
            local = bearer((edge.data / "operator-token").read_text())
            assert edge.request("PUT", "kv/other", b"1", headers=local).status == 200, "as the container agent does"
            assert edge.request("GET", "tokens", headers=local).status == 403


@pytest.fixture
def certified(tmp_path: Path) -> Iterator[tuple[Node, Edge]]:
    """A node that trusts every client with a certificate, and an edge that has one."""
    authority = Authority(tmp_path / "certificates")
    files = authority.files("n1")
    authority.install(files, ca.issue(authority.pair, ca.Subject("n1", addresses=("127.0.0.1",)), 30, time.time()))
    options = ["--http-cert", files.cert, "--http-key", files.key, "--http-client-ca", files.ca]
    node = Node("n1", tmp_path / "nodes", options=options)
    prefix = ("env", f"DISCOVERY_CERT_FILE={files.cert}", f"DISCOVERY_KEY_FILE={files.key}")
    urls = [f"https://127.0.0.1:{node.http_port}"]
    try:
        node.start()
        with running_edge(tmp_path / "edges", urls, prefix=prefix, options=["--ca-file", files.ca]) as edge:
            yield node, edge
    finally:
        node.close()


def test_certificate_of_an_edge_does_not_widen_a_token(certified: tuple[Node, Edge]) -> None:
    _, edge = certified
    local = bearer((edge.data / "operator-token").read_text())
    created = edge.request("POST", "tokens", {"name": "app", "allow": ["register:default/web"]}, headers=local)
    app = bearer(created.json()["token"])
    assert edge.request("PUT", "kv/a", b"1").status == 401
    for headers in (app, {**app, "X-Registry-Hops": "1", "X-Registry-Client": "127.0.0.1 host"}):
        for name, status in (("web", 200), ("db", 403)):
            assert edge.request("PUT", "/v1/agent/service/register", {"Name": name}, headers=headers).status == status
        assert edge.request("PUT", "agents/e2", {"address": "10.0.0.5"}, headers=headers).status == 403
        assert edge.request("GET", "snapshot", headers=headers).status == 403


@pytest.mark.long
def test_paused_node_drops_an_abandoned_request_over_tls(certified: tuple[Node, Edge]) -> None:
    node, edge = certified
    local = bearer((edge.data / "operator-token").read_text())
    service = {"Name": "web", "Check": {"TTL": "9m"}}
    assert edge.request("PUT", "/v1/agent/service/register", service, headers=local).status == 200
    node.signal_processes(signal.SIGSTOP)
    try:
        response = edge.request("PUT", "/v1/agent/check/pass/service:web", headers=local, timeout_s=60)
        assert b"may or may not have been applied" in response.body
    finally:
        node.signal_processes(signal.SIGCONT)
    for _ in range(3):  # these follow any write that was waiting at the node
        eventually(lambda: edge.request("PUT", "kv/a", b"1", headers=local).status == 200, what="the node to resume")
    checks = edge.request("GET", "/v1/health/checks/web?consistent", headers=local).json()
    assert checks[0]["Status"] == "critical"
