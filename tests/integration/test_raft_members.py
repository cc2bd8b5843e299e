"""Adding, removing and replacing members during writes, with real sockets and disks."""

from __future__ import annotations

import asyncio
import contextlib
import json
import shutil
import socket
import time

import pytest

from discovery.errors import Conflict, NotFound, RegistryError
from discovery.raft import Raft
from discovery.raft.protocol.types import Settings
from harness.cluster.measuring import also_measured
from harness.fakes.raft_member import ItemsMachine
from harness.waiting import until
from tests.integration.test_raft import Cluster

SMALL = {"segment_bytes": 2**20, "retained_bytes": 2**21, "settings": Settings(snapshot_bytes=2**21)}
"""Limits under which a lagging member needs a snapshot after a few MiB."""


class GrowingCluster(Cluster):
    """A cluster to which members can be added."""

    def reserve(self, node):
        """Reserve an address for a new node, and add it to the configured peers."""
        self.sockets[node] = socket.create_server(("127.0.0.1", 0))
        self.peers = {**self.peers, node: f"127.0.0.1:{self.sockets[node].getsockname()[1]}"}

    def admin(self, node):
        return self.rafts[node].admin

    async def add(self, node, through="n1"):
        await self.admin(through).add(node, self.peers[node], f"http://{node}")

    def role(self, node, seen_by):
        return next((m.role for m in self.rafts[seen_by].status().members if m.id == node), None)

    async def wait_for_voter(self, node):
        """Wait until every running member sees the node as a voter."""
        members = [other for other, raft in self.rafts.items() if raft.status().member_role != "removed"]
        await until(lambda: all(self.role(node, seen_by) in ("follower", "leader") for seen_by in members), 30)

    async def wipe(self, node):
        await self.stop(node)
        shutil.rmtree(self.path / node)

    async def close(self):
        await self.stop()
        for sock in self.sockets.values():
            sock.close()
        assert self.fatal_errors == []


class WriteLoad:
    """Continuous writes through some members. It records the acknowledged ones and the longest gap between them."""

    def __init__(self, cluster, *through):
        self.cluster, self.through = cluster, through
        self.acknowledged, self.gap_s = [], 0.0

    async def __aenter__(self):
        self._last = time.monotonic()
        self._tasks = [asyncio.create_task(self._write(node)) for node in self.through]
        return self

    async def _write(self, node):
        for count in range(1_000_000):
            item = b"%s-%d" % (node.encode(), count)
            with contextlib.suppress(RegistryError, KeyError):
                await self.cluster.rafts[node].propose(item, 5.0)
                self.acknowledged.append(item)
                now = time.monotonic()
                self.gap_s, self._last = max(self.gap_s, now - self._last), now
            await asyncio.sleep(0.001)

    async def __aexit__(self, *_):
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for node in self.through:
            await self.cluster.rafts[node].read_barrier(30.0)
            missing = set(self.acknowledged) - set(self.cluster.machines[node].items)
            assert not missing, f"{len(missing)} of {len(self.acknowledged)} acknowledged writes are lost at {node}"


@pytest.fixture
async def cluster(tmp_path):
    instance = GrowingCluster(tmp_path)
    await instance.start()
    await instance.elected()
    yield instance
    await instance.close()


@also_measured
async def test_added_node_catches_up_and_becomes_a_voter(cluster, measured):
    await cluster.rafts["n1"].propose(b"before", 30.0)
    cluster.reserve("n4")
    await cluster.start("n4")
    assert cluster.rafts["n4"].cluster == ""
    async with WriteLoad(cluster, "n1", "n2") as load:
        await cluster.add("n4", through="n2")
        await cluster.wait_for_voter("n4")
        count = len(load.acknowledged)
        await until(lambda: len(load.acknowledged) > count + 20)
    if measured:
        assert load.gap_s < 10.0
    assert cluster.rafts["n4"].cluster == cluster.rafts["n1"].cluster
    await cluster.rafts["n4"].read_barrier(30.0)
    assert cluster.machines["n4"].items[0] == b"before"
    assert await cluster.rafts["n4"].propose(b"through it", 30.0)
    await cluster.stop(await cluster.elected())
    await cluster.elected()  # three of four are a quorum


async def test_membership_survives_a_restart_of_all_nodes(cluster):
    cluster.reserve("n4")
    await cluster.start("n4")
    await cluster.add("n4")
    await cluster.wait_for_voter("n4")
    await cluster.admin("n4").remove("n1")
    await cluster.stop()
    identity = json.loads((cluster.path / "n4" / "identity.json").read_text())
    assert sorted(identity["members"]) == ["n2", "n3", "n4"]
    assert identity["members"]["n4"]["http"] == "http://n4"
    await cluster.start("n2", "n3", "n4")
    await cluster.elected()
    assert [m.id for m in cluster.rafts["n2"].status().members] == ["n2", "n3", "n4"]
    assert {raft.status().member_role for raft in cluster.rafts.values()} == {"voter"}


@also_measured
async def test_member_removed_while_down_learns_of_it_after_a_restart(cluster, measured):
    await cluster.stop("n3")
    await cluster.elected()
    async with WriteLoad(cluster, "n1", "n2") as load:
        await cluster.admin("n1").remove("n3")
        assert cluster.role("n3", "n1") is None
    if measured:
        assert load.gap_s < 10.0
    await cluster.stop("n2")
    await cluster.start("n2")  # the removal must survive a restart of the remaining members
    await cluster.elected()
    await cluster.start("n3")
    await until(lambda: cluster.rafts["n3"].status().member_role == "removed", 30)
    assert "was removed" in cluster.rafts["n3"].waiting()
    term = cluster.rafts["n1"].status().term
    await cluster.stop("n3")
    await cluster.start("n3")
    assert cluster.rafts["n3"].status().member_role == "removed"  # it has stored the removal
    await asyncio.sleep(1.5)
    assert cluster.rafts["n1"].status().term == term  # and no longer campaigns


@also_measured
async def test_removing_the_leader_transfers_leadership_first(cluster, measured):
    leader = await cluster.elected()
    other = await cluster.follower()
    async with WriteLoad(cluster, other) as load:
        await cluster.admin(leader).remove(leader)
        await until(lambda: cluster.rafts[leader].status().member_role == "removed")
        count = len(load.acknowledged)
        await until(lambda: len(load.acknowledged) > count + 20)
    if measured:
        assert load.gap_s < 10.0
    assert cluster.role(leader, other) is None
    with pytest.raises(NotFound):
        await cluster.admin(other).remove(leader)


@also_measured
async def test_wiped_node_counts_only_after_remove_and_add(cluster, measured):
    wiped = await cluster.follower()
    leader = await cluster.elected()
    async with WriteLoad(cluster, leader) as load:
        await cluster.wipe(wiped)
        await cluster.start(wiped)
        await until(lambda: "must add this node" in cluster.rafts[wiped].waiting())
        assert cluster.rafts[wiped].cluster == ""
        with pytest.raises(Conflict, match="remove it, then add it"):
            await cluster.add(wiped, through=leader)
        await cluster.admin(leader).remove(wiped)
        await cluster.add(wiped, through=leader)
        await cluster.wait_for_voter(wiped)
    if measured:
        assert load.gap_s < 10.0
    await cluster.rafts[wiped].read_barrier(30.0)


@pytest.mark.parametrize("options", [{}, SMALL], ids=["log", "snapshot"])
async def test_lost_disk_is_replaced_when_catching_up_takes_many_passes(tmp_path, options):
    """The first entries to arrive come from a time when the lost disk was the member."""
    cluster = GrowingCluster(tmp_path, **options)
    await cluster.start()
    leader, lost = await cluster.elected(), await cluster.follower()
    for _ in range(16):
        await cluster.rafts[leader].propose(bytes(512 * 1024), 30.0)
    await cluster.wipe(lost)
    await cluster.start(lost)
    await until(lambda: "must add this node" in cluster.rafts[lost].waiting())
    await cluster.admin(leader).remove(lost)
    await cluster.add(lost, through=leader)
    await cluster.wait_for_voter(lost)
    await cluster.rafts[lost].read_barrier(30.0)
    await cluster.close()


async def test_replaced_member_learns_of_its_removal_from_the_handshake(cluster, tmp_path):
    """Every peer that the old n1 dials is already connected to the new n1, and rejects it."""
    await cluster.elected()
    await cluster.stop("n1")
    shutil.move(cluster.path / "n1", tmp_path / "old")
    through = await cluster.elected()
    await cluster.start("n1")
    await cluster.admin(through).remove("n1")
    await cluster.add("n1", through=through)
    await cluster.wait_for_voter("n1")
    with socket.create_server(("127.0.0.1", 0)) as sock:
        address = f"127.0.0.1:{sock.getsockname()[1]}"
        old = Raft(cluster.config("n1", directory=tmp_path / "old", raft=address), ItemsMachine())
        await old.start([sock.dup()])
        await until(lambda: old.status().member_role == "removed")
        await old.stop()
    assert cluster.role("n1", through) in ("follower", "leader")


async def test_replacement_of_a_member_that_cannot_be_stopped_is_added(cluster, tmp_path):
    """The others dial n3, and are still connected to the old one."""
    if await cluster.elected() == "n3":
        await cluster.admin("n3").transfer_leadership("n1", 30.0)
    await until(lambda: cluster.leader() in ("n1", "n2"))
    old = cluster.rafts.pop("n3")
    cluster.sockets["n3"].close()
    cluster.reserve("n3")
    cluster.path = tmp_path / "new"
    await cluster.start("n3")
    through = cluster.leader()
    await cluster.admin(through).remove("n3")
    await cluster.add("n3", through=through)
    await cluster.wait_for_voter("n3")
    assert cluster.rafts["n3"].status().member_role == "voter"
    assert old.status().member_role == "removed"
    await old.stop()


async def test_removed_node_with_intact_data_can_be_added_again(cluster):
    await cluster.elected()
    removed = await cluster.follower()
    through = await cluster.elected()
    await cluster.admin(through).remove(removed)
    await until(lambda: cluster.rafts[removed].status().member_role == "removed")
    await cluster.add(removed, through=through)
    await cluster.wait_for_voter(removed)
    assert cluster.rafts[removed].status().member_role == "voter"


async def test_member_replaced_at_another_address_is_notified_at_the_old_one(cluster):
    """The old n3 dials no peer, and its peers are connected to the new one. Unnotified, it would serve stale DNS."""
    old = cluster.config("n3", directory=cluster.path / "old")
    await cluster.stop("n3")
    (cluster.path / "n3").rename(cluster.path / "old")
    with cluster.sockets["n3"] as old_socket:
        cluster.reserve("n3")
        through = await cluster.elected()
        await cluster.start("n3")
        await cluster.admin(through).remove("n3")
        await cluster.add("n3", through=through)
        await cluster.wait_for_voter("n3")
        former = Raft(old, ItemsMachine())
        await former.start([old_socket.dup()])
        await until(lambda: former.status().member_role == "removed")
        await former.stop()
    assert cluster.role("n3", through) in ("follower", "leader")


async def test_restarted_member_finds_a_leader_that_joined_while_it_was_down(cluster):
    """The lower id dials, and it can learn the new member's address only from the others."""
    former = dict(cluster.peers)
    await cluster.elected()
    await cluster.stop("n1")
    through = await cluster.elected()
    cluster.reserve("n4")
    await cluster.start("n4")
    await cluster.add("n4", through=through)
    await cluster.wait_for_voter("n4")
    await cluster.admin(through).transfer_leadership("n4")
    await cluster.rafts["n4"].propose(b"news", 30.0)
    await cluster.start("n1", peers=former)
    await until(lambda: b"news" in cluster.machines["n1"].items)


async def test_learner_that_never_connects_is_harmless_and_removable(cluster):
    leader = await cluster.elected()
    cluster.reserve("n9")
    await cluster.add("n9", through=leader)
    await cluster.add("n9", through=leader)  # repeating it changes nothing
    assert cluster.role("n9", leader) == "learner"
    await cluster.stop(await cluster.follower())  # two of three voters are still a quorum
    await cluster.rafts[leader].propose(b"x", 30.0)
    await cluster.admin(leader).remove("n9")
    assert cluster.role("n9", leader) is None


@also_measured
async def test_cluster_grows_from_one_to_three(tmp_path, measured):
    cluster = GrowingCluster(tmp_path, ids=("n1",))
    await cluster.start()
    await cluster.elected()
    async with WriteLoad(cluster, "n1") as load:
        for node in ("n2", "n3"):
            cluster.reserve(node)
            await cluster.start(node)
            await cluster.add(node)
            await cluster.wait_for_voter(node)
    if measured:
        assert load.gap_s < 10.0
    await cluster.stop("n1")
    assert await cluster.elected() in ("n2", "n3")
    await cluster.rafts["n2"].propose(b"without the first", 30.0)
    await cluster.close()


async def test_removal_that_would_lose_the_quorum_is_rejected(cluster):
    leader = await cluster.elected()
    dead, alive = [node for node in cluster.rafts if node != leader]
    await cluster.stop(dead)
    with pytest.raises(Conflict, match="only 1 of 2 voters"):
        await cluster.admin(alive).remove(alive)
    await cluster.admin(alive).remove(dead)


@also_measured
async def test_leadership_is_transferred_to_the_requested_member(cluster, measured):
    for _ in range(5):
        target = await cluster.follower()
        async with WriteLoad(cluster, "n1", "n2", "n3") as load:
            await asyncio.sleep(0.1)
            load.gap_s = 0.0
            await cluster.admin("n1").transfer_leadership(target)
            assert cluster.rafts[target].status().role == "leader"
            await asyncio.sleep(0.1)
        if measured:
            assert load.gap_s < 5.0
        print(f"\nwrite gap of a leadership transfer: {load.gap_s * 1000:.0f} ms")
    with pytest.raises(NotFound):
        await cluster.admin("n1").transfer_leadership("n9")


async def test_leader_is_removed_after_a_failed_first_transfer(cluster, monkeypatch):
    leader, other = await cluster.elected(), await cluster.follower()
    engine, _ = cluster.rafts[leader]._require_engine()
    targets, transfer = [], engine.transfer

    def skip_first_target(target):
        targets.append(target)
        if target != targets[0]:
            transfer(target)

    monkeypatch.setattr(engine, "transfer", skip_first_target)
    await cluster.admin(other).remove(leader, 30.0)
    await until(lambda: cluster.role(leader, other) is None)
    assert targets[:1] != targets[1:2], "each attempt pauses writes, so the second must try another voter"
