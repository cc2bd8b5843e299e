"""The commands that ``members remove`` prints leave no connection that the old CA has authenticated."""

import re
from pathlib import Path

import pytest

from harness.cluster.cli import run_cli
from harness.cluster.processes import children
from harness.cluster.secured import SecuredCluster, secured_cluster
from harness.waiting import eventually

ESTABLISHED = "01"


def connections(secured: SecuredCluster, pids: list[int]) -> set[str]:
    """Return the inodes of the connections from some processes to the HTTP and Raft ports of the nodes."""
    ports = {port for node in secured.nodes for port in (node.http_port, node.raft_port)}
    owned = {file.resolve().name for pid in pids for file in Path(f"/proc/{pid}/fd").iterdir()}
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    inodes = {row[9] for row in rows if row[3] == ESTABLISHED and int(row[2].partition(":")[2], 16) in ports}
    return {inode for inode in inodes if f"socket:[{inode}]" in owned}


@pytest.mark.long
def test_nodes_and_edges_keep_no_connection_from_before_the_removal_of_a_node(tmp_path: Path) -> None:
    with secured_cluster(tmp_path, size=3) as secured:
        edge, hosts = secured.edge, secured.nodes[:2]
        secured.nodes[2].kill()
        hint = run_cli("members", "remove", "n3").output
        commands = re.findall(r"^  discovery (certs \w+)", hint, re.M)
        assert commands == ["certs rotate", "certs distrust"]
        eventually(lambda: edge.register("web", "a", "10.0.0.5", ttl=None).status in (200, 201))
        of_nodes, of_edge = [pid for host in hosts for pid in children(host.supervisor)], children(edge.supervisor)
        old_of_nodes, old_of_edge = connections(secured, of_nodes), connections(secured, of_edge)
        assert old_of_nodes
        assert old_of_edge

        for command in commands:
            run_cli(*command.split())

        assert old_of_nodes.isdisjoint(connections(secured, of_nodes))
        eventually(lambda: old_of_edge.isdisjoint(connections(secured, of_edge)), 40, "new connections of the edge")
        assert edge.register("web", "b", "10.0.0.6", ttl=None).status == 201
        eventually(lambda: sorted(edge.query("web.default").addresses) == ["10.0.0.5", "10.0.0.6"])
