"""Nodes as agents, with real processes: bootstrap, restart and restore."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Any

from harness.cluster.nodes import Node, running_node
from harness.waiting import eventually


def agents(node: Node) -> dict[str, Any]:
    return {agent["name"]: agent for agent in node.request("GET", "/api/v1/agents").json()["agents"]}


def liveness(node: Node) -> list[Any]:
    return list(node.request("GET", "/v1/health/state/any?consistent").json())


def test_node_stays_registered_across_restart_and_restore(tmp_path: Path) -> None:
    with running_node(tmp_path / "source", options=["--agent-meta", "rack=old"]) as source:
        backup = source.request("GET", "/api/v1/snapshot").body
    with running_node(tmp_path / "target", options=["--agent-meta", "rack=new"]) as node:
        assert node.request("GET", "/api/v1/settings").json() == {
            "consul_ids": "agent",
            "consul_zone": True,
            "edge_keys": False,
            "check_targets": "any",
            "suspects": True,
            "service_addresses": False,
        }
        assert agents(node)["n1"]["status"] == "alive"
        before = liveness(node), node.request("GET", "/v1/catalog/nodes").json()
        node.terminate()
        node.restart()
        assert (liveness(node), node.request("GET", "/v1/catalog/nodes").json()) == before
        assert node.request("PUT", "/api/v1/snapshot", backup).status == 200
        eventually(lambda: agents(node)["n1"]["meta"] == {"rack": "new"}, what="the node to register again")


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
            eventually(lambda node=node: not node.request("GET", "/api/v1/settings").json()["edge_keys"])
            assert node.request("GET", "/api/v1/settings").json() == {
                "consul_ids": "cluster",
                "consul_zone": False,
                "edge_keys": False,
                "check_targets": "any",
                "suspects": True,
                "service_addresses": False,
            }
