"""Changes of member addresses on real processes."""

import contextlib
import json
from collections.abc import Sequence
from pathlib import Path

import pytest

from harness.cluster.cli import run_cli
from harness.cluster.nodes import Cluster, Node, free_port
from harness.waiting import eventually


def discovery(server: Node, *arguments: str) -> tuple[int, str]:
    result = run_cli(*arguments, "--server", server.url, code=None)
    return result.exit_code, result.output


def stored(node: Node) -> dict[str, str]:
    members = json.loads((node.data / "identity.json").read_text())["members"]
    return {id: member["raft"] for id, member in members.items()}


def wait_until_stored(nodes: Sequence[Node]) -> None:
    addresses = {node.id: node.raft for node in nodes}
    eventually(lambda: all(stored(node) == addresses for node in nodes), what="the new addresses on every disk")


def move(node: Node) -> Node:
    """Give a node new ports. n2 keeps its URL, so that the client and the edge still find the cluster."""
    node.kill()
    node.raft_port = free_port()
    if node.id != "n2":
        node.http_port = free_port()
    return node


@pytest.mark.long
def test_addresses_are_stored_when_all_nodes_move_at_once(live_cluster: Cluster):
    assert live_cluster.leader().request("PUT", "kv/key", b"value").status == 200
    n1, n2, n3 = live_cluster
    vacated = n1.raft_port, n2.raft_port
    for node in live_cluster:
        move(node)
    n2.raft_port, n1.raft_port = vacated  # containers often get each other's addresses
    Cluster.of(live_cluster.nodes).start()
    wait_until_stored(live_cluster.nodes)
    assert "keep --peer until" in n3.log()

    for node in live_cluster:
        node.kill()
        node.peers = {}
    live_cluster.start()
    assert n3.request("GET", "kv/key?consistency=strong").body == b"value"
    assert "advertises" not in discovery(n1, "status")[1]


@pytest.mark.long
def test_status_reports_a_moved_member_until_members_update_stores_its_address(live_cluster: Cluster):
    n1, n2, n3 = live_cluster
    move(n1).restart()  # n1 dials the others, so it rejoins although its stored address is wrong
    command = f"discovery members update n1 --raft {n1.raft}"
    eventually(lambda: command in discovery(n2, "status")[1], what="the mismatch in status")
    eventually(lambda: discovery(n2, "status")[0] == 0, what="a healthy status")
    assert command in n1.log()
    for _ in range(2):
        assert discovery(n2, *command.split()[1:])[0] == 0
    wait_until_stored(live_cluster.nodes)
    assert "advertises" not in discovery(n2, "status")[1]

    assert "n9 is not a member" in discovery(n2, "members", "update", "n9", "--raft", "127.0.0.1:1")[1]
    assert "is in use by n2" in discovery(n2, "members", "update", "n3", "--raft", n2.raft)[1]

    move(n3).start()  # n3 is dialed by the others, so it needs the update to rejoin
    assert discovery(n2, "members", "update", "n3", "--raft", n3.raft, "--http", n3.url)[0] == 0
    n3.wait_ready()
    wait_until_stored(live_cluster.nodes)


def test_single_node_stores_its_new_address(tmp_path: Path):
    with contextlib.closing(Node("n1", tmp_path)) as node:
        move(node.restart()).restart()
        wait_until_stored([node])
