"""Adding, removing and replacing members during writes, with real sockets and disks."""

import asyncio
import contextlib
import json
import shutil
import socket
import time

import pytest

from discovery.base.errors import Conflict, NotFound, RegistryError
from discovery.cluster.raft import Raft
from discovery.cluster.raft.protocol.types import RaftSettings
from harness.cluster.measuring import also_measured
from harness.cluster.raft_members import Members
from harness.fakes.raft_member import ItemsMachine
from harness.waiting import until

SMALL = {"segment_bytes": 2**20, "retained_bytes": 2**21, "settings": RaftSettings(snapshot_bytes=2**21)}
"""Limits under which a lagging member needs a snapshot after a few MiB."""


class WriteLoad:
    """Continuous writes through some members. It records the acknowledged ones and the longest gap between them."""

    def __init__(self, members, *through):
        self.members, self.through = members, through
        self.acknowledged, self.gap_s = [], 0.0

    async def __aenter__(self):
        self._last = time.monotonic()
        self._tasks = [asyncio.create_task(self._write(node)) for node in self.through]
        return self

    async def _write(self, node):
        for count in range(1_000_000):
            item = b"%s-%d" % (node.encode(), count)
            with contextlib.suppress(RegistryError, KeyError):
                await self.members.rafts[node].propose(item, 5.0)
                self.acknowledged.append(item)
                now = time.monotonic()
                self.gap_s, self._last = max(self.gap_s, now - self._last), now
            await asyncio.sleep(0.001)

    async def __aexit__(self, *_):
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for node in self.through:
            await self.members.rafts[node].read_barrier(30.0)
            missing = set(self.acknowledged) - set(self.members.machines[node].items)
            assert not missing, f"{len(missing)} of {len(self.acknowledged)} acknowledged writes are lost at {node}"


@pytest.fixture
async def members(tmp_path):
    async with Members(tmp_path) as members:
        await members.start()
        await members.elected()
        yield members


@also_measured
async def test_added_node_catches_up_and_becomes_a_voter(members, measured):
    await members.rafts["n1"].propose(b"before", 30.0)
    members.reserve("n4")
    await members.start("n4")
    assert members.rafts["n4"].cluster == ""
    async with WriteLoad(members, "n1", "n2") as load:
        await members.add("n4", through="n2")
        await members.wait_for_voter("n4")
        count = len(load.acknowledged)
        await until(lambda: len(load.acknowledged) > count + 20)
    if measured:
        assert load.gap_s < 10.0
    assert members.rafts["n4"].cluster == members.rafts["n1"].cluster
    await members.rafts["n4"].read_barrier(30.0)
    assert members.machines["n4"].items[0] == b"before"
    assert await members.rafts["n4"].propose(b"through it", 30.0)
    await members.stop(await members.elected())
    await members.elected()  # three of four are a quorum


async def test_membership_survives_a_restart_of_all_nodes(members):
    members.reserve("n4")
    await members.start("n4")
    await members.add("n4")
    await members.wait_for_voter("n4")
    await members.rafts["n4"].admin.remove("n1")
    await members.stop()
    identity = json.loads((members.path / "n4" / "identity.json").read_text())
    assert sorted(identity["members"]) == ["n2", "n3", "n4"]
    assert identity["members"]["n4"]["http"] == "http://n4"
    await members.start("n2", "n3", "n4")
    await members.elected()
    assert [m.id for m in members.rafts["n2"].status().members] == ["n2", "n3", "n4"]
    assert {raft.status().member_role for raft in members.rafts.values()} == {"voter"}


@also_measured
async def test_member_removed_while_down_learns_of_it_after_a_restart(members, measured):
    await members.stop("n3")
    await members.elected()
    async with WriteLoad(members, "n1", "n2") as load:
        await members.rafts["n1"].admin.remove("n3")
        assert members.role("n3", "n1") is None
    if measured:
        assert load.gap_s < 10.0
    await members.stop("n2")
    await members.start("n2")  # the removal must survive a restart of the remaining members
    await members.elected()
    await members.start("n3")
    await until(lambda: members.rafts["n3"].status().member_role == "removed", 30)
    assert "was removed" in members.rafts["n3"].waiting()
    term = members.rafts["n1"].status().term
    await members.stop("n3")
    await members.start("n3")
    assert members.rafts["n3"].status().member_role == "removed"  # it has stored the removal
    await asyncio.sleep(1.5)
    assert members.rafts["n1"].status().term == term  # and no longer campaigns


@also_measured
async def test_removing_the_leader_transfers_leadership_first(members, measured):
    leader = await members.elected()
    other = await members.follower()
    async with WriteLoad(members, other) as load:
        await members.rafts[leader].admin.remove(leader)
        await until(lambda: members.rafts[leader].status().member_role == "removed")
        count = len(load.acknowledged)
        await until(lambda: len(load.acknowledged) > count + 20)
    if measured:
        assert load.gap_s < 10.0
    assert members.role(leader, other) is None
    with pytest.raises(NotFound):
        await members.rafts[other].admin.remove(leader)


@also_measured
async def test_wiped_node_counts_only_after_remove_and_add(members, measured):
    wiped = await members.follower()
    leader = await members.elected()
    async with WriteLoad(members, leader) as load:
        await members.wipe(wiped)
        await members.start(wiped)
        await until(lambda: "must add this node" in members.rafts[wiped].waiting())
        assert members.rafts[wiped].cluster == ""
        with pytest.raises(Conflict, match="remove it, then add it"):
            await members.add(wiped, through=leader)
        await members.rafts[leader].admin.remove(wiped)
        await members.add(wiped, through=leader)
        await members.wait_for_voter(wiped)
    if measured:
        assert load.gap_s < 10.0
    await members.rafts[wiped].read_barrier(30.0)


@pytest.mark.parametrize("options", [{}, SMALL], ids=["log", "snapshot"])
async def test_lost_disk_is_replaced_when_catching_up_takes_many_passes(tmp_path, options):
    """The first entries to arrive come from a time when the lost disk was the member."""
    async with Members(tmp_path, **options) as members:
        await members.start()
        leader, lost = await members.elected(), await members.follower()
        for _ in range(16):
            await members.rafts[leader].propose(bytes(512 * 1024), 30.0)
        await members.wipe(lost)
        await members.start(lost)
        await until(lambda: "must add this node" in members.rafts[lost].waiting())
        await members.rafts[leader].admin.remove(lost)
        await members.add(lost, through=leader)
        await members.wait_for_voter(lost)
        await members.rafts[lost].read_barrier(30.0)


async def test_replaced_member_learns_of_its_removal_from_the_handshake(members, tmp_path):
    """Every peer that the old n1 dials is already connected to the new n1, and rejects it."""
    await members.elected()
    await members.stop("n1")
    shutil.move(members.path / "n1", tmp_path / "old")
    through = await members.elected()
    await members.start("n1")
    await members.rafts[through].admin.remove("n1")
    await members.add("n1", through=through)
    await members.wait_for_voter("n1")
    with socket.create_server(("127.0.0.1", 0)) as sock:
        address = f"127.0.0.1:{sock.getsockname()[1]}"
        old = Raft(members.config("n1", directory=tmp_path / "old", raft=address), ItemsMachine())
        await old.start([sock.dup()])
        await until(lambda: old.status().member_role == "removed")
        await old.stop()
    assert members.role("n1", through) in ("follower", "leader")


async def test_replacement_of_a_member_that_cannot_be_stopped_is_added(members, tmp_path):
    """The others dial n3, and are still connected to the old one."""
    if await members.elected() == "n3":
        await members.rafts["n3"].admin.transfer_leadership("n1", 30.0)
    await until(lambda: members.leader() in ("n1", "n2"))
    old = members.rafts.pop("n3")
    members.sockets["n3"].close()
    members.reserve("n3")
    members.path = tmp_path / "new"
    await members.start("n3")
    through = members.leader()
    await members.rafts[through].admin.remove("n3")
    await members.add("n3", through=through)
    await members.wait_for_voter("n3")
    assert members.rafts["n3"].status().member_role == "voter"
    assert old.status().member_role == "removed"
    await old.stop()


async def test_removed_node_with_intact_data_can_be_added_again(members):
    await members.elected()
    removed = await members.follower()
    through = await members.elected()
    await members.rafts[through].admin.remove(removed)
    await until(lambda: members.rafts[removed].status().member_role == "removed")
    await members.add(removed, through=through)
    await members.wait_for_voter(removed)
    assert members.rafts[removed].status().member_role == "voter"


async def test_member_replaced_at_another_address_is_notified_at_the_old_one(members):
    """The old n3 dials no peer, and its peers are connected to the new one. Unnotified, it would serve stale DNS."""
    old = members.config("n3", directory=members.path / "old")
    await members.stop("n3")
    (members.path / "n3").rename(members.path / "old")
    with members.sockets["n3"] as old_socket:
        members.reserve("n3")
        through = await members.elected()
        await members.start("n3")
        await members.rafts[through].admin.remove("n3")
        await members.add("n3", through=through)
        await members.wait_for_voter("n3")
        former = Raft(old, ItemsMachine())
        await former.start([old_socket.dup()])
        await until(lambda: former.status().member_role == "removed")
        await former.stop()
    assert members.role("n3", through) in ("follower", "leader")


async def test_restarted_member_finds_a_leader_that_joined_while_it_was_down(members):
    """The lower id dials, and it can learn the new member's address only from the others."""
    former = dict(members.peers)
    await members.elected()
    await members.stop("n1")
    through = await members.elected()
    members.reserve("n4")
    await members.start("n4")
    await members.add("n4", through=through)
    await members.wait_for_voter("n4")
    await members.rafts[through].admin.transfer_leadership("n4")
    await members.rafts["n4"].propose(b"news", 30.0)
    await members.start("n1", peers=former)
    await until(lambda: b"news" in members.machines["n1"].items)


async def test_learner_that_never_connects_is_harmless_and_removable(members):
    leader = await members.elected()
    members.reserve("n9")
    await members.add("n9", through=leader)
    await members.add("n9", through=leader)  # repeating it changes nothing
    assert members.role("n9", leader) == "learner"
    await members.stop(await members.follower())  # two of three voters are still a quorum
    await members.rafts[leader].propose(b"x", 30.0)
    await members.rafts[leader].admin.remove("n9")
    assert members.role("n9", leader) is None


@also_measured
async def test_cluster_grows_from_one_to_three(tmp_path, measured):
    async with Members(tmp_path, ids=("n1",)) as members:
        await members.start()
        await members.elected()
        async with WriteLoad(members, "n1") as load:
            for node in ("n2", "n3"):
                members.reserve(node)
                await members.start(node)
                await members.add(node)
                await members.wait_for_voter(node)
        if measured:
            assert load.gap_s < 10.0
        await members.stop("n1")
        assert await members.elected() in ("n2", "n3")
        await members.rafts["n2"].propose(b"without the first", 30.0)


async def test_removal_that_would_lose_the_quorum_is_rejected(members):
    leader = await members.elected()
    dead, alive = [node for node in members.rafts if node != leader]
    await members.stop(dead)
    await until(lambda: not any(m.alive for m in members.rafts[leader].status().members if m.id == dead))
    with pytest.raises(Conflict, match="only 1 of 2 voters"):
        await members.rafts[alive].admin.remove(alive)
    await members.rafts[alive].admin.remove(dead)


@also_measured
async def test_leadership_is_transferred_to_the_requested_member(members, measured):
    for _ in range(5 if measured else 2):
        target = await members.follower()
        async with WriteLoad(members, "n1", "n2", "n3") as load:
            await asyncio.sleep(0.1)
            load.gap_s = 0.0
            await members.rafts["n1"].admin.transfer_leadership(target)
            assert members.rafts[target].status().role == "leader"
            await asyncio.sleep(0.1)
        if measured:
            assert load.gap_s < 5.0
        print(f"\nwrite gap of a leadership transfer: {load.gap_s * 1000:.0f} ms")
    with pytest.raises(NotFound):
        await members.rafts["n1"].admin.transfer_leadership("n9")


async def test_leader_is_removed_after_a_failed_first_transfer(members, monkeypatch):
    leader, other = await members.elected(), await members.follower()
    engine, _ = members.rafts[leader]._require_engine()
    targets, transfer = [], engine.transfer

    def skip_first_target(target):
        targets.append(target)
        if target != targets[0]:
            transfer(target)

    monkeypatch.setattr(engine, "transfer", skip_first_target)
    await members.rafts[other].admin.remove(leader, 30.0)
    await until(lambda: members.role(leader, other) is None)
    assert targets[:1] != targets[1:2], "each attempt pauses writes, so the second must try another voter"
