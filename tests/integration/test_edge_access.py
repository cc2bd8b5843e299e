"""An edge with default settings requires a token whenever its cluster does."""

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.base.feature_levels import LEVEL
from harness.cluster.certificates import Authority
from harness.cluster.edges import Edge, running_edge
from harness.cluster.nodes import HttpResponse, Node, bearer, running_node
from harness.waiting import eventually

SECRET = "kv/secrets/db"


def check_agent_permission(node: Node, edge: Edge, token_file: Path) -> None:
    """Check that an edge lends no permission of its own token to its clients."""
    app = bearer(node.create_token("app", "register:default", "register:key:app/*"))

    def put_service(headers: dict[str, str]) -> HttpResponse:
        return edge.request("PUT", "/v1/agent/service/register", {"Name": "web"}, headers=headers)

    eventually(lambda: edge.request("PUT", "kv/app/a", b"1", headers=app).status == 200, what="a forwarded write")
    token_file.write_text(node.create_token("agent", "read", "register"))
    eventually(lambda: put_service(app).status == 200, 60, "a registration at the agent")
    assert [entry["Node"] for entry in edge.request("GET", "/v1/catalog/service/web").json()] == [edge.id]
    assert put_service({}).status == 403
    assert edge.request("PUT", "kv/other", b"1", headers=app).status == 403
    # The container tracker writes like this. The edge may not have read its new token yet.
    eventually(lambda: edge.request("PUT", "kv/other", b"1", headers=edge.operator).status == 200, what="the new token")
    assert edge.request("GET", "tokens", headers=edge.operator).status == 403


def test_edge_is_closed_like_its_cluster_and_lends_no_permission(tmp_path: Path) -> None:
    with running_node(tmp_path / "nodes", options=["--http-anonymous", "none"]) as node:
        assert node.request("PUT", SECRET, b"password", headers=node.operator).status == 200
        assert node.request("PUT", "settings", {"edge_keys": True}, headers=node.operator).status == 200
        token = node.create_token("edges", "read", "register:system/agents")
        file = tmp_path / "edge.token"
        file.write_text(token)
        with running_edge(tmp_path / "edges", [node.url], options=["--token-file", str(file)]) as edge:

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
            check_agent_permission(node, edge, file)


def test_edge_without_a_token_follows_a_cluster_that_lets_anybody_read_and_is_no_agent(tmp_path: Path) -> None:
    with (
        running_node(tmp_path / "nodes", options=["--http-anonymous", "read"]) as node,
        running_edge(tmp_path / "edges", [node.url]) as edge,
    ):
        app = bearer(node.create_token("app", "register:default"))
        path = "namespaces/default/services/web/instances/a"
        assert node.request("PUT", path, {"address": "10.0.0.7"}, headers=app).status == 201
        eventually(lambda: edge.query("web.default").answers == ("10.0.0.7",), 60, "the instance at the edge")
        assert edge.request("GET", "feed", headers={"X-Registry-Level": str(LEVEL)}).status == 200  # for a chain
        refusal = edge.request("PUT", "/v1/agent/service/register", {"Name": "db"}, headers=app)
        assert refusal.status == 403
        assert b"system/agents" in refusal.body


def test_edge_follows_over_https_with_a_token(tmp_path: Path) -> None:
    """The edge sends its token, trusts the CA, and requires a token from its own clients."""
    files = Authority(tmp_path / "certificates").files("n1", "127.0.0.1")
    closed = ["--http-anonymous", "none"]
    with running_node(tmp_path, options=["--http-cert", files.cert, "--http-key", files.key, *closed]) as node:
        options = ["--ca-file", files.ca, "--token-file", str(node.data / "operator-token"), *closed]
        with running_edge(tmp_path, [f"https://127.0.0.1:{node.http_port}"], options=options) as edge:
            eventually(lambda: edge.query("discovery.system").answers == ("127.0.0.1",), what="the node's instance")
            assert edge.request("GET", "instances").status == 401
            assert edge.request("GET", "instances", headers=edge.operator).status == 200
            assert edge.request("PUT", "kv/a", b"1").status == 401
            token = (edge.data / "operator-token").read_text().strip()
            assert edge.request("PUT", f"/v1/kv/a?token={token}", b"1").json() is True


@pytest.fixture
def certified(tmp_path: Path) -> Iterator[tuple[Node, Edge]]:
    """A node that trusts every client with a certificate, and an edge that has one."""
    files = Authority(tmp_path / "certificates").files("n1", "127.0.0.1")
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
    local = edge.operator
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
    local = edge.operator
    assert edge.request("PUT", "/v1/kv/abandoned", b"old", headers=local).status == 200
    node.signal_processes(signal.SIGSTOP)
    try:
        response = edge.request("PUT", "/v1/kv/abandoned", b"new", headers=local, timeout_s=60)
        assert b"may or may not have been applied" in response.body
    finally:
        node.signal_processes(signal.SIGCONT)
    for _ in range(3):  # these follow any write that was waiting at the node
        eventually(lambda: edge.request("PUT", "kv/a", b"1", headers=local).status == 200, what="the node to resume")
    assert edge.request("GET", "/v1/kv/abandoned?raw&consistent", headers=local).body == b"old"
