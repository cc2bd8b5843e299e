"""Nodes with an empty data directory: what ``status`` says, and how the chart's ``setup`` makes them members."""

from __future__ import annotations

import contextlib
import json

import pytest

from harness.cluster.cli import run_cli
from harness.cluster.nodes import Cluster, Node
from harness.cluster.recovery import assert_filled, discovery, fill, members, recover, view, wait_for_status, wipe
from harness.waiting import eventually

pytestmark = pytest.mark.long


@pytest.fixture
def cluster(tmp_path):
    with contextlib.closing(Cluster(tmp_path)) as cluster:
        fill(cluster.start().leader())
        yield cluster


def lose_disks(*nodes: Node) -> None:
    for node in nodes:
        node.kill()
        wipe(node)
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
