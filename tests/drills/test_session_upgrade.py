"""A session that names a member keeps its lock while the cluster is upgraded from the real release 0.1.0."""

from __future__ import annotations

import subprocess
import sys

import pytest

from discovery.core.feature_levels import LEVEL
from harness.bench.release import RELEASE, check_out, install
from harness.cluster.nodes import Cluster
from harness.dev.tree import ROOT
from harness.waiting import eventually

pytestmark = pytest.mark.long


@pytest.fixture
def cluster(tmp_path):
    release = check_out(RELEASE, tmp_path / "release")
    cluster = Cluster(tmp_path)
    for node in cluster:
        install(release, tmp_path / f"site-{node.id}")
        node.prefix = ("env", f"PYTHONPATH={tmp_path / f'site-{node.id}'}")
    try:
        yield cluster.start()
    finally:
        cluster.close()


def lock(node, **fields):
    """Create a session that names a node, and lock the key with that node's name."""
    session = node.request("PUT", "/v1/session/create", {"Node": node.id, **fields}).json()["ID"]
    assert node.request("PUT", f"/v1/kv/{node.id}?acquire={session}", b"held").json() is True
    return session


def holders(node):
    return {entry["Key"]: entry.get("Session") for entry in node.request("GET", "/v1/kv/?recurse&consistent").json()}


def wait_for_agents(node):
    eventually(lambda: node.request("GET", "cluster").json()["level"] == LEVEL, what="the new level")
    eventually(lambda: len(node.request("GET", "agents").json()["agents"]) == 3, what="three agents")


def test_live_upgrade_keeps_the_locks_of_all_members(cluster, tmp_path):
    leader, followers = cluster.leader(), cluster.followers()
    locks = {leader.id: lock(leader)} | {node.id: lock(node, TTL="600s") for node in followers}
    for node in (followers[0], leader, followers[1]):
        install(ROOT, tmp_path / f"site-{node.id}")
        command = [sys.executable, "-P", "-m", "discovery", "upgrade", "--data-dir", str(node.data)]
        result = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
        assert (result.returncode, result.stderr) == (0, "")
        assert holders(cluster.leader()) == locks
    wait_for_agents(leader)
    sessions = leader.request("GET", "/v1/session/list").json()
    assert [session["NodeChecks"] for session in sessions] == [["serfHealth"]] * 3
    failed = cluster.followers()[0]
    failed.kill()
    eventually(lambda: holders(cluster.leader()) == locks | {failed.id: None}, 60, "the end of its session")


def test_restarts_under_an_upgraded_leader_keep_the_locks(cluster):
    old_leader, (first, second) = cluster.leader(), cluster.followers()
    locks = {node.id: lock(node) for node in (old_leader, second)}
    for node in (first, old_leader, second):
        node.kill()
        node.prefix = ()
        node.start().wait_ready()
        if node is first:
            command = [sys.executable, "-P", "-m", "discovery", "leader", "--to", first.id, "--server", first.url]
            subprocess.run(command, capture_output=True, timeout=60, check=True)
        assert holders(first) == locks
    wait_for_agents(first)
    assert holders(first) == locks
