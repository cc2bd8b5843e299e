"""Nodes with an empty data directory: what ``status`` says, and how the chart's ``setup`` makes them members."""

import contextlib
import json

import pytest

from discovery.cli.setup import steps
from discovery.cli.setup.chart.members import Pod, ask_to_join, differences, is_empty
from discovery.cli.setup.errors import SetupError
from discovery.cli.setup.layout import Layout
from discovery.client.http import Client
from discovery.daemon.node import bootstrap
from harness.cluster.cli import run_cli
from harness.cluster.nodes import Cluster, Node
from harness.cluster.recovery import assert_filled, discovery, fill, members, recover, view, wait_for_status, wipe
from harness.cluster.releases import PREVIOUS, running_from, source_of
from harness.cluster.requirements import PIP_PROGRAM
from harness.waiting import eventually

pytestmark = pytest.mark.long


@pytest.fixture
def cluster(tmp_path):
    with contextlib.closing(Cluster(tmp_path)) as cluster:
        fill(cluster.start().leader())
        yield cluster


def lose_disks(*nodes: Node, awaits_backup: bool = False) -> None:
    for node in nodes:
        node.kill()
        wipe(node)
        if awaits_backup:  # as the chart's container setup marks a new volume
            node.data.mkdir(exist_ok=True)
            (node.data / bootstrap.AWAITED_FILE).touch()
    for node in nodes:
        node.start()
    for node in nodes:
        eventually(lambda node=node: view(node), 60, f"the API of {node.id}")


def problems(node: Node) -> list[dict]:
    findings = json.loads(run_cli("status", "--json", "--server", node.url, code=1).stdout)["findings"]
    return [finding for finding in findings if finding["kind"] == "problem"]


def test_status_reports_an_empty_node_once_and_its_commands_work(cluster):
    lost, other = cluster.followers()
    lose_disks(lost)
    eventually(lambda: all(members(lost).values()), 60, "the connections")
    [problem] = problems(other)
    assert problem["node"] == lost.id
    assert "empty data directory" in problem["what"]
    assert problems(lost) == [problem]

    remove, add = problem["remedy"].split("`")[1:4:2]
    discovery(*remove.split()[1:], server=other.url)
    discovery(*add.split()[1:], server=other.url)
    wait_for_status(other, "healthy")
    assert_filled(lost)


def test_marked_nodes_keep_waiting_after_a_crash_until_one_gets_a_backup(cluster, tmp_path):
    backup = tmp_path / "last.snapshot"
    backup.write_bytes(cluster.leader().request("GET", "snapshot").body)
    lose_disks(*cluster.nodes, awaits_backup=True)
    wait_for_status(cluster["n1"], "BROKEN: all data is lost", code=1)

    for node in cluster:
        node.kill()
    for node in cluster:
        node.start()
    for node in cluster:
        wait_for_status(node, "BROKEN: all data is lost", code=1)
        assert eventually(lambda node=node: node.query("db.default"), 60, "a response").rcode == "SERVFAIL"

    steps.stage_restore(Layout(tmp_path, cluster["n2"].data), backup, bootstrap.verify(backup))
    wait_for_status(cluster["n1"], "healthy")
    assert_filled(cluster["n3"])


def pods(nodes) -> list[Pod]:
    return [Pod(node.id, node.raft, node.url) for node in nodes]


def join(nodes) -> None:
    """Let each empty node ask, as its container ``setup`` does, until all are voters."""

    def have_joined() -> bool:
        for node in reversed(nodes):
            with Client([node.url]) as client, contextlib.suppress(SetupError):
                if is_empty(client):
                    ask_to_join(node.id, pods(nodes), "")
        seen = view(nodes[0])["members"]
        voters = [member for member in seen if member["alive"] and member["role"] != "learner"]
        return len(voters) == len(nodes) and all(view(node)["history"] for node in nodes)

    eventually(have_joined, 120, "all voters")


def test_empty_node_rejoins_but_not_a_silent_or_a_removed_one(cluster):
    lost, other = cluster["n1"], cluster["n2"]
    lose_disks(lost, awaits_backup=True)
    join(cluster.nodes)
    assert_filled(lost)
    eventually(lambda: not (lost.data / bootstrap.AWAITED_FILE).exists(), 60, "the mark's removal")
    wait_for_status(other, "healthy")
    assert not list(differences(pods(cluster), members(other)))

    lost.kill()
    leader = cluster.leader()
    with pytest.raises(SetupError, match="not connected"):
        ask_to_join(lost.id, pods(cluster), "")

    discovery("members", "remove", lost.id, server=leader.url)
    lose_disks(lost.start())
    with pytest.raises(SetupError, match="an operator has removed n1"):
        ask_to_join(lost.id, pods(cluster), "")
    [difference] = differences(pods(cluster), members(leader))
    assert "discovery members add n1" in difference


def test_cluster_grows_and_then_recovers_from_the_loss_of_its_first_nodes(cluster, tmp_path):
    first, added = cluster.nodes, [Node("n4", tmp_path), Node("n5", tmp_path)]
    with contextlib.closing(Cluster.of(first + added)) as grown:
        for node in added:
            node.start()
        join(grown.nodes)
        survivor, other = added

        lose_disks(*first)
        eventually(lambda: all(all(members(node).values()) for node in first), 60, "the connections")
        assert all(member["empty"] for member in view(first[0])["members"][:3])
        wait_for_status(survivor, "BROKEN", code=1)
        assert "discovery recover" in problems(survivor)[0]["remedy"]

        survivor.kill()
        lose_disks(other)
        recover(survivor)
        survivor.start()
        join(grown.nodes)
        for node in grown:
            assert_filled(node)


def test_cluster_of_the_previous_release_grows_before_its_nodes_are_upgraded(tmp_path):
    old = Cluster(tmp_path, prefix=running_from(source_of(PREVIOUS)), program=PIP_PROGRAM)
    added = [Node("n4", tmp_path), Node("n5", tmp_path)]
    with contextlib.closing(old), contextlib.closing(Cluster.of(old.start().nodes + added)) as grown:
        fill(old.leader())
        for node in added:
            node.start()
        join(grown.nodes)
        assert_filled(grown["n5"])

        discovery("members", "remove", "n5", server=old["n1"].url)
        with pytest.raises(SetupError, match="an operator has removed n5"):
            ask_to_join("n5", pods(grown), "")
