"""An edge with default settings requires a token whenever its cluster does."""

from __future__ import annotations

from pathlib import Path

from harness.cluster.edges import running_edge
from harness.cluster.nodes import HttpResponse, eventually, running_cluster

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
