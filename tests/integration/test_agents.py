"""Nodes and edges as agents, with real processes: bootstrap, restart, restore and lag."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Any

from harness.cluster.edges import running_edge
from harness.cluster.nodes import Node, running_cluster
from harness.waiting import eventually


def agents(node: Node) -> dict[str, Any]:
    return {agent["name"]: agent for agent in node.request("GET", "/api/v1/agents").json()["agents"]}


def liveness(node: Node) -> list[Any]:
    return list(node.request("GET", "/v1/health/state/any?consistent").json())


def test_node_stays_registered_across_restart_and_restore(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "source", 1, options=["--agent-meta", "rack=old"]) as source:
        backup = source["n1"].request("GET", "/api/v1/snapshot").body
    with running_cluster(tmp_path / "target", 1, options=["--agent-meta", "rack=new"]) as cluster:
        node = cluster["n1"]
        assert node.request("GET", "/api/v1/settings").json() == {"consul_ids": "agent", "consul_zone": True}
        assert agents(node)["n1"]["status"] == "alive"
        before = liveness(node), node.request("GET", "/v1/catalog/nodes").json()
        node.terminate()
        node.restart()
        assert (liveness(node), node.request("GET", "/v1/catalog/nodes").json()) == before
        assert node.request("PUT", "/api/v1/snapshot", backup).status == 200
        eventually(lambda: agents(node)["n1"]["meta"] == {"rack": "new"}, what="the node to register again")


def test_every_node_reports_the_lag_of_all_agents(tmp_path: Path) -> None:
    with running_cluster(tmp_path) as cluster, running_edge(tmp_path, [cluster["n1"].url]) as edge:

        def lags(node: Node) -> dict[str, int | None]:
            return {name: agent["lag_revisions"] for name, agent in agents(node).items()}

        for node in (*cluster, edge):
            eventually(lambda node=node: lags(node) == {"e1": 0, "n1": 0, "n2": 0, "n3": 0})
        cluster["n3"].kill()
        eventually(lambda: lags(cluster["n2"]) == {"e1": 0, "n1": 0, "n2": 0, "n3": None})


def test_older_cluster_and_its_backup_keep_their_settings(tmp_path: Path) -> None:
    older = Node("n1", tmp_path / "older", prefix=("env", "DISCOVERY_TESTING_LEVEL=6"))
    restored = Node("n1", tmp_path / "restored", options=["--restore", str(tmp_path / "backup")])
    with closing(older), closing(restored):
        older.start().wait_ready()
        (tmp_path / "backup").write_bytes(older.request("GET", "/api/v1/snapshot").body)
        assert agents(older) == {}
        older.terminate()
        older.prefix = ()
        for node in (older.start(), restored.start()):
            assert list(agents(node.wait_ready())) == ["n1"]
            assert node.request("GET", "/api/v1/settings").json() == {"consul_ids": "cluster", "consul_zone": False}


def test_consul_reload_reports_an_invalid_file(tmp_path: Path) -> None:
    file = tmp_path / "discovery.toml"
    file.write_text("[dns]\nttl = 5\n")
    with closing(Node("n1", tmp_path, options=["--config", str(file)])) as node:
        node.start().wait_ready()
        file.write_text("[dns]\ntll = 2\n")
        refused = node.request("PUT", "/v1/agent/reload")
        assert (refused.status, b"tll" in refused.body) == (500, True)
        file.write_text("[dns]\nttl = 2\n")
        assert node.request("PUT", "/v1/agent/reload").status == 200
        assert "SIGHUP: dns.ttl changed" in node.log()
