"""Members added, removed and replaced while writes go on, over real sockets and disks."""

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
from harness.fakes.raft_member import ItemsMachine
from tests.integration.test_raft import Cluster, eventually

SMALL = {"segment_bytes": 2**20, "retained_bytes": 2**21, "settings": Settings(snapshot_bytes=2**21)}
"""Who is far behind needs a snapshot after a few MiB."""


class Growing(Cluster):
    """A cluster that gets new members."""

    def expect(self, node):
        """A place for a node to be; it is started on its own, and knows the others."""
        self.sockets[node] = socket.create_server(("127.0.0.1", 0))
        self.peers = {**self.peers, node: f"127.0.0.1:{self.sockets[node].getsockname()[1]}"}

    def admin(self, node):
        return self.rafts[node].admin

    async def add(self, node, through="n1"):
        await self.admin(through).add(node, self.peers[node], f"http://{node}")

    def role(self, node, seen_by):
        return next((m.role for m in self.rafts[seen_by].status().members if m.id == node), None)

    async def votes(self, node):
        """Every member that runs sees the node vote."""
        members = [other for other, raft in self.rafts.items() if raft.status().member_role != "removed"]
        await eventually(lambda: all(self.role(node, seen_by) in ("follower", "leader") for seen_by in members), 30)

    async def wipe(self, node):
        await self.stop(node)
        shutil.rmtree(self.path / node)

    async def close(self):
        await self.stop()
        for sock in self.sockets.values():
            sock.close()
        assert self.deaths == []


class Writing:
    """Writes through each of some members without end; what was acknowledged, and the longest time without."""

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
    made = Growing(tmp_path)
    await made.start()
    await made.elected()
    yield made
    await made.close()


async def test_a_fourth_node_waits_is_added_catches_up_and_votes(cluster):
    await cluster.rafts["n1"].propose(b"before", 30.0)
    cluster.expect("n4")
    await cluster.start("n4")
    assert cluster.rafts["n4"].cluster == ""
    async with Writing(cluster, "n1", "n2") as writing:
        await cluster.add("n4", through="n2")
        await cluster.votes("n4")
        count = len(writing.acknowledged)
        await eventually(lambda: len(writing.acknowledged) > count + 20)
    assert writing.gap_s < 10.0
    assert cluster.rafts["n4"].cluster == cluster.rafts["n1"].cluster
    await cluster.rafts["n4"].read_barrier(30.0)
    assert cluster.machines["n4"].items[0] == b"before"
    assert await cluster.rafts["n4"].propose(b"through it", 30.0)
    await cluster.stop(await cluster.on_elected())
    await cluster.on_elected()  # three of four go on


async def test_members_are_stored_and_hold_after_a_restart_of_all(cluster):
    cluster.expect("n4")
    await cluster.start("n4")
    await cluster.add("n4")
    await cluster.votes("n4")
    await cluster.admin("n4").remove("n1")
    await cluster.stop()
    kept = json.loads((cluster.path / "n4" / "identity.json").read_text())
    assert sorted(kept["members"]) == ["n2", "n3", "n4"]
    assert kept["members"]["n4"]["http"] == "http://n4"
    await cluster.start("n2", "n3", "n4")
    await cluster.on_elected()
    assert [m.id for m in cluster.rafts["n2"].status().members] == ["n2", "n3", "n4"]
    assert {raft.status().member_role for raft in cluster.rafts.values()} == {"voter"}


async def test_a_dead_member_is_removed_and_knows_it_when_it_comes_back(cluster):
    await cluster.stop("n3")
    await cluster.on_elected()
    async with Writing(cluster, "n1", "n2") as writing:
        await cluster.admin("n1").remove("n3")
        assert cluster.role("n3", "n1") is None
    assert writing.gap_s < 10.0
    await cluster.stop("n2")
    await cluster.start("n2")  # the knowledge outlives the processes that had it
    await cluster.on_elected()
    await cluster.start("n3")
    await eventually(lambda: cluster.rafts["n3"].status().member_role == "removed", 30)
    assert "was removed" in cluster.rafts["n3"].waiting()
    term = cluster.rafts["n1"].status().term
    await cluster.stop("n3")
    await cluster.start("n3")
    assert cluster.rafts["n3"].status().member_role == "removed"  # it has stored that
    await asyncio.sleep(1.5)
    assert cluster.rafts["n1"].status().term == term  # and campaigns no more


async def test_a_leader_that_is_removed_hands_over_first(cluster):
    leader = await cluster.on_elected()
    other = await cluster.follower()
    async with Writing(cluster, other) as writing:
        await cluster.admin(leader).remove(leader)
        await eventually(lambda: cluster.rafts[leader].status().member_role == "removed")
        count = len(writing.acknowledged)
        await eventually(lambda: len(writing.acknowledged) > count + 20)
    assert writing.gap_s < 10.0
    assert cluster.role(leader, other) is None
    with pytest.raises(NotFound):
        await cluster.admin(other).remove(leader)


async def test_a_wiped_node_counts_again_only_after_it_was_removed_and_added(cluster):
    wiped = await cluster.follower()
    stays = await cluster.on_elected()
    async with Writing(cluster, stays) as writing:
        await cluster.wipe(wiped)
        await cluster.start(wiped)
        await eventually(lambda: "must add this node" in cluster.rafts[wiped].waiting())
        assert cluster.rafts[wiped].cluster == ""
        with pytest.raises(Conflict, match="remove it, then add it"):
            await cluster.add(wiped, through=stays)
        await cluster.admin(stays).remove(wiped)
        await cluster.add(wiped, through=stays)
        await cluster.votes(wiped)
    assert writing.gap_s < 10.0
    await cluster.rafts[wiped].read_barrier(30.0)


@pytest.mark.parametrize("options", [{}, SMALL], ids=["log", "snapshot"])
async def test_a_lost_disk_is_replaced_when_catching_up_takes_many_passes(tmp_path, options):
    """What arrives first is from a time in which the lost disk was the member."""
    cluster = Growing(tmp_path, **options)
    await cluster.start()
    stays, lost = await cluster.elected(), await cluster.follower()
    for _ in range(16):
        await cluster.rafts[stays].propose(bytes(512 * 1024), 30.0)
    await cluster.wipe(lost)
    await cluster.start(lost)
    await eventually(lambda: "must add this node" in cluster.rafts[lost].waiting())
    await cluster.admin(stays).remove(lost)
    await cluster.add(lost, through=stays)
    await cluster.votes(lost)
    await cluster.rafts[lost].read_barrier(30.0)
    await cluster.close()


async def test_who_was_replaced_is_told_so_when_it_is_switched_on_again(cluster, tmp_path):
    """n1 finds its place taken with everyone that it dials."""
    await cluster.on_elected()
    await cluster.stop("n1")
    shutil.move(cluster.path / "n1", tmp_path / "old")
    through = await cluster.on_elected()
    await cluster.start("n1")
    await cluster.admin(through).remove("n1")
    await cluster.add("n1", through=through)
    await cluster.votes("n1")
    with socket.create_server(("127.0.0.1", 0)) as sock:
        place = f"127.0.0.1:{sock.getsockname()[1]}"
        old = Raft(cluster.config("n1", directory=tmp_path / "old", raft=place), ItemsMachine())
        await old.start([sock.dup()])
        await eventually(lambda: old.status().member_role == "removed")
        await old.stop()
    assert cluster.role("n1", through) in ("follower", "leader")


async def test_who_takes_the_place_of_one_that_cannot_be_stopped_is_the_one_that_is_added(cluster, tmp_path):
    """The others dial n3, and their connections to the old one stand."""
    if await cluster.on_elected() == "n3":
        await cluster.admin("n3").lead("n1", 30.0)
    await eventually(lambda: cluster.leader() in ("n1", "n2"))
    old = cluster.rafts.pop("n3")
    cluster.sockets["n3"].close()
    cluster.expect("n3")
    cluster.path = tmp_path / "new"
    await cluster.start("n3")
    through = cluster.leader()
    await cluster.admin(through).remove("n3")
    await cluster.add("n3", through=through)
    await cluster.votes("n3")
    assert cluster.rafts["n3"].status().member_role == "voter"
    assert old.status().member_role == "removed"
    await old.stop()


async def test_a_removed_node_whose_data_is_whole_can_be_added_again(cluster):
    await cluster.on_elected()
    gone = await cluster.follower()
    through = await cluster.on_elected()
    await cluster.admin(through).remove(gone)
    await eventually(lambda: cluster.rafts[gone].status().member_role == "removed")
    await cluster.add(gone, through=through)
    await cluster.votes(gone)
    assert cluster.rafts[gone].status().member_role == "voter"


async def test_who_was_replaced_at_another_address_is_looked_for_at_the_old_one(cluster):
    """n3 dials nobody, and those that dial it are connected with the new one."""
    old = cluster.config("n3", directory=cluster.path / "old")
    await cluster.stop("n3")
    (cluster.path / "n3").rename(cluster.path / "old")
    with cluster.sockets["n3"] as place:
        cluster.expect("n3")
        through = await cluster.on_elected()
        await cluster.start("n3")
        await cluster.admin(through).remove("n3")
        await cluster.add("n3", through=through)
        await cluster.votes("n3")
        former = Raft(old, ItemsMachine())
        await former.start([place.dup()])
        await eventually(lambda: former.status().member_role == "removed")
        await former.stop()
    assert cluster.role("n3", through) in ("follower", "leader")


async def test_who_was_away_while_another_came_finds_it_also_when_that_leads(cluster):
    """The lesser id dials: of the new one it hears only from the others."""
    former = dict(cluster.peers)
    await cluster.on_elected()
    await cluster.stop("n1")
    through = await cluster.on_elected()
    cluster.expect("n4")
    await cluster.start("n4")
    await cluster.add("n4", through=through)
    await cluster.votes("n4")
    await cluster.admin(through).lead("n4")
    await cluster.rafts["n4"].propose(b"news", 30.0)
    await cluster.start("n1", peers=former)
    await eventually(lambda: b"news" in cluster.machines["n1"].items)


async def test_a_learner_that_never_comes_costs_nothing_and_can_be_removed(cluster):
    leader = await cluster.on_elected()
    cluster.expect("n9")
    await cluster.add("n9", through=leader)
    await cluster.add("n9", through=leader)  # the same again is no change
    assert cluster.role("n9", leader) == "learner"
    await cluster.stop(await cluster.follower())  # two of three voters still decide
    await cluster.rafts[leader].propose(b"x", 30.0)
    await cluster.admin(leader).remove("n9")
    assert cluster.role("n9", leader) is None


async def test_one_becomes_three(tmp_path):
    cluster = Growing(tmp_path, ids=("n1",))
    await cluster.start()
    await cluster.elected()
    async with Writing(cluster, "n1") as writing:
        for node in ("n2", "n3"):
            cluster.expect(node)
            await cluster.start(node)
            await cluster.add(node)
            await cluster.votes(node)
    assert writing.gap_s < 10.0
    await cluster.stop("n1")
    assert await cluster.elected() in ("n2", "n3")
    await cluster.rafts["n2"].propose(b"without the first", 30.0)
    await cluster.close()


async def test_the_living_are_not_removed_while_the_rest_could_decide_nothing(cluster):
    leader = await cluster.on_elected()
    dead, lives = [node for node in cluster.rafts if node != leader]
    await cluster.stop(dead)
    with pytest.raises(Conflict, match="only 1 of 2 voters"):
        await cluster.admin(lives).remove(lives)
    await cluster.admin(lives).remove(dead)


async def test_leadership_is_handed_to_whom_it_is_asked_for(cluster):
    for _ in range(5):
        target = await cluster.follower()
        async with Writing(cluster, "n1", "n2", "n3") as writing:
            await asyncio.sleep(0.1)
            writing.gap_s = 0.0
            await cluster.admin("n1").lead(target)
            assert cluster.rafts[target].status().role == "leader"
            await asyncio.sleep(0.1)
        assert writing.gap_s < 5.0
        print(f"\nwrite gap of a hand-over: {writing.gap_s * 1000:.0f} ms")
    with pytest.raises(NotFound):
        await cluster.admin("n1").lead("n9")


async def test_a_leader_is_removed_although_its_first_hand_over_comes_to_nothing(cluster, monkeypatch):
    leader, other = await cluster.on_elected(), await cluster.follower()
    engine, _ = cluster.rafts[leader]._running()
    asked, transfer = [], engine.transfer

    def never_to_the_first(heir):
        asked.append(heir)
        if heir != asked[0]:
            transfer(heir)

    monkeypatch.setattr(engine, "transfer", never_to_the_first)
    await cluster.admin(other).remove(leader, 30.0)
    await eventually(lambda: cluster.role(leader, other) is None)
    assert asked[:1] != asked[1:2], "each try holds up all writes"
