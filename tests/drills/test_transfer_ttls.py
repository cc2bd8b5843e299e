"""Every kind of planned leadership transfer carries the remaining TTLs over, on real processes."""

import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from discovery.base.model import lease_text
from harness.bench import dataset
from harness.cluster.nodes import Cluster, Node
from harness.waiting import eventually

TTL_S = 59  # the longest that is never checkpointed


def cli(*arguments: str) -> None:
    subprocess.run([sys.executable, "-P", "-m", "discovery", *arguments], check=True, timeout=300)


def command(old: Node, other: Node) -> None:
    assert other.request("POST", "cluster/leader", {"to": other.id}).status == 200


def stop(old: Node, other: Node) -> None:
    assert old.terminate() == 0


def upgrade(old: Node, other: Node) -> None:
    cli("upgrade", "--data-dir", str(old.data))


def remove(old: Node, other: Node) -> None:
    assert other.request("DELETE", f"cluster/members/{old.id}").status == 204


def remaining_s(node: Node, lease: str) -> float:
    return eventually(lambda: node.request("GET", f"leases/{lease}").json().get("remaining"))


@pytest.mark.parametrize("transfer", [command, stop, upgrade, remove])
def test_a_planned_transfer_keeps_the_remaining_ttls(
    request: pytest.FixtureRequest, transfer: Callable[[Node, Node], None]
) -> None:
    cluster: Cluster = request.getfixturevalue("cluster" if transfer is remove else "reused_cluster")
    old, other = cluster.leader(), cluster.followers()[0]
    silent, renewed = (old.request("POST", "leases", {"ttl": TTL_S}).json()["id"] for _ in range(2))
    eventually(lambda: remaining_s(old, silent) < TTL_S - 2)
    sent = time.monotonic()
    assert old.request("PUT", f"leases/{renewed}").status == 200
    transfer(old, other)
    eventually(lambda: other.request("GET", "cluster").json()["leader"] not in (None, old.id), what="a new leader")
    # The silent lease is read first, so that a pause between the two reads cannot create the difference.
    eventually(lambda: remaining_s(other, silent) < remaining_s(other, renewed) - 1.9, 20, "the carry-over")
    assert remaining_s(other, renewed) >= TTL_S - (time.monotonic() - sent) - 0.001


@pytest.mark.long
@pytest.mark.timeout(900)
def test_a_stopping_leader_carries_100_000_leases_over(cluster: Cluster, tmp_path: Path) -> None:
    count, backup, source = 100_000, str(tmp_path / "backup"), Node("source", tmp_path)
    dataset.populate(source.data, count)
    try:
        cli("snapshot", "save", backup, "--server", source.start().wait_ready(300).url)
    finally:
        source.close()
    cli("snapshot", "restore", backup, "--server", cluster.leader().url)
    sample = [lease_text(id) for id in range(count, 0, -999)]
    eventually(lambda: all(remaining_s(node, sample[0]) < 3570 for node in cluster), 300)
    old, other = cluster.leader(), cluster.followers()[0]
    stop(old, other)
    assert all(3000 < remaining_s(other, lease) < 3570.1 for lease in sample), old.log()


def test_repeated_transfers_evict_only_the_dead_instance(reused_cluster: Cluster) -> None:
    node = reused_cluster.leader()
    node.register("web", "dead", "10.0.0.1", ttl=7)
    node.register("web", "live", "10.0.0.2", ttl=7)

    def transfer_and_resolve() -> bool:
        response = node.request("POST", "heartbeats", {"instances": [["default", "web", "live"]]})
        assert response.json()["missing"] == []
        command(node, reused_cluster.followers()[0])
        return eventually(lambda: node.query("web.default").addresses == ["10.0.0.2"], 1)  # a timeout is retried

    eventually(transfer_and_resolve, 45, "the eviction of the dead instance")
