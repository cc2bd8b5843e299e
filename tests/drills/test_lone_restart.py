"""A node that restarts without a quorum serves the last write that it served before."""

import shutil
import tempfile
from pathlib import Path

from discovery.cluster.raft.recovery import open_survivor
from harness.cluster.nodes import Cluster, Node
from harness.waiting import eventually

INSTANCE = "namespaces/default/services/db/instances/0?visible=cluster"


def commit_index_is_stored(node: Node) -> bool:
    with tempfile.TemporaryDirectory() as folder, open_survivor(shutil.copytree(node.data, Path(folder, "d"))) as copy:
        return copy.uncommitted == 0


def first_answer(node: Node) -> list[str]:
    node.start()
    addresses = eventually(lambda: node.query("db.default").addresses, 60, "an answer")
    node.kill()
    return addresses


def test_node_restarted_alone_serves_the_last_acknowledged_write(cluster: Cluster) -> None:
    leader, follower = cluster.leader(), cluster.followers()[0]
    eventually(lambda: len(leader.query("_http._tcp.discovery.system", "SRV").answers) == 3, what="an idle log")
    for address in ("10.0.0.1", "10.0.0.2"):
        assert leader.request("PUT", INSTANCE, {"address": address, "ttl": None}).status in (200, 201)
    eventually(lambda: all(map(commit_index_is_stored, cluster)), what="the commit index on disk")
    for node in (*cluster.followers(), leader):  # the leader last: an election would write the commit index
        node.kill()
    assert first_answer(leader) == ["10.0.0.2"]
    assert first_answer(follower) == ["10.0.0.2"]
