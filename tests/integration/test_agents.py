"""Nodes as agents, with real processes: bootstrap, restart and restore."""

from pathlib import Path
from typing import Any

import pytest

from harness.cluster.frozen import site_of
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
            "service_addresses": True,
        }
        assert agents(node)["n1"]["status"] == "alive"
        before = liveness(node), node.request("GET", "/v1/catalog/nodes").json()
        node.terminate()
        node.restart()
        assert (liveness(node), node.request("GET", "/v1/catalog/nodes").json()) == before
        assert node.request("PUT", "/api/v1/snapshot", backup).status == 200
        eventually(lambda: agents(node)["n1"]["meta"] == {"rack": "new"}, what="the node to register again")


@pytest.mark.parametrize("source", ["directory", "backup"])
def test_cluster_from_before_the_settings_keeps_their_former_defaults(tmp_path: Path, source: str) -> None:
    with site_of("0.1.0", tmp_path) as site:
        site.unpack()
        node = site.node()
        if source == "backup":
            node.data.rename(site.folder / "lost")
        node.start().wait_ready()
        if source == "backup":
            site.call(node, "PUT", "snapshot", (site.folder / "backup").read_bytes(), headers=node.operator)

        eventually(lambda: [agent["name"] for agent in site.call(node, "GET", "agents")["agents"]] == ["n1"])
        eventually(lambda: not site.call(node, "GET", "settings")["edge_keys"])
        assert site.call(node, "GET", "settings") == {
            "consul_ids": "agent",
            "consul_zone": False,
            "edge_keys": False,
            "check_targets": "any",
            "suspects": True,
            "service_addresses": False,
        }
