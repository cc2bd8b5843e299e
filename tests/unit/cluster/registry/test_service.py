"""The Registry facade on a real Raft member: writes, failures, visibility, leases and staleness."""

import asyncio
import time

import pytest

from discovery.base import limits
from discovery.base.command import SINCE, Deregister, Grant, Idempotency, Meta, Put, Revoke, StartHistory, encode
from discovery.base.errors import (
    Conflict,
    HolderConflict,
    IdempotencyMismatch,
    NotApplied,
    NotFound,
    PreconditionFailed,
    TooLarge,
)
from discovery.base.feature_levels import LEVEL
from discovery.cluster.feed import frames
from discovery.cluster.feed.server import FeedHub
from discovery.cluster.raft.protocol.types import RaftStatus
from discovery.cluster.registry.service import Registry
from harness.commands import leased
from harness.waiting import until


async def test_write_returns_its_revision(member):
    result = await member.registry.write(leased("a"))
    assert (result.changed, result.created, result.revision, result.dns) == (True, True, 1, 1)
    assert member.registry.store.instance("default", "web", "a") is not None


async def test_failure_is_raised_with_its_field(member):
    await member.registry.write(leased("a", new_lease=7))
    with pytest.raises(HolderConflict) as caught:
        await member.registry.write(Deregister("default", "web", "a", holder=8))
    assert caught.value.errors[0].field == "lease"
    with pytest.raises(PreconditionFailed):
        await member.registry.write(Put("k", b"1", if_revision=99))


async def test_oversized_command_is_not_proposed(member):
    applied = member.raft.status().applied
    with pytest.raises(TooLarge):
        await member.registry.write(Put("k", b"x" * limits.COMMAND_BYTES_MAX))
    assert member.raft.status().applied == applied


async def test_idempotency_key_replays_result_and_rejects_other_body(member):
    first = await member.registry.write(Put("k", b"1"), idempotency=Idempotency("once", b"d"))
    retry = await member.registry.write(Put("k", b"1"), idempotency=Idempotency("once", b"d"))
    assert (retry.revision, member.registry.store.revision) == (first.revision, first.revision)
    with pytest.raises(IdempotencyMismatch):
        await member.registry.write(Put("k", b"2"), idempotency=Idempotency("once", b"e"))


async def test_write_before_attach_is_not_applied():
    registry = Registry("n1", FeedHub(), history=lambda: "h")
    with pytest.raises(NotApplied):
        await registry.write(leased("a"))


async def test_first_leader_starts_history(member):
    assert member.registry.store.history == "h-n1"


async def test_all_nodes_share_one_history(start_members):
    nodes = await start_members(3)
    assert len({node.registry.store.history for node in nodes}) == 1


async def test_renew_lease_by_id_until_revoked(member):
    await member.registry.write(Grant(5, 10_000))
    assert (await member.registry.renew_lease(5)).ttl_ms == 10_000
    await member.registry.write(Revoke(5))
    with pytest.raises(NotFound):
        await member.registry.renew_lease(5)


async def test_remaining_ttl_is_available_on_every_node(start_members):
    nodes = await start_members(3)
    await nodes[0].registry.write(Grant(5, 60_000))
    for node in nodes:
        left = await node.registry.remaining([5, 6])
        assert 55_000 < left[5] <= 60_000
        assert left[6] is None


async def test_barrier_on_follower_sees_acknowledged_writes(start_members, followers):
    nodes = await start_members(3)
    first, second = followers(nodes)
    for number in range(20):
        await first.registry.write(leased(f"i{number}"))
        await second.registry.barrier()
        assert second.registry.store.instance("default", "web", f"i{number}") is not None


async def test_single_node_is_never_stale(member):
    assert member.registry.staleness_ms() == 0
    assert member.registry.readiness() == []


async def test_healthy_cluster_has_low_staleness(start_members):
    nodes = await start_members(3)
    await until(lambda: all(0 <= node.registry.staleness_ms() < 1_000 for node in nodes))
    assert all(node.registry.readiness() == [] for node in nodes)


async def test_readiness_reports_lagging_workers(member, worker):
    member.hub.set_workers([(0, 4711)])
    (problem,) = member.registry.readiness()
    assert (problem.name, problem.areas) == ("dns_workers", {"dns"})
    await worker(member, 4711)
    await until(lambda: member.registry.readiness() == [])


async def test_registration_is_visible_when_all_workers_serve_it(member, worker):
    workers = [await worker(member) for _ in range(2)]
    await until(lambda: all(dns_worker.has_copy() and dns_worker.pid in member.hub._on_port for dns_worker in workers))
    for number in range(50):
        result = await member.registry.write(leased(f"i{number}"))
        assert await member.registry.visible(result) == (True, [])
        assert all(f"i{number}" in dns_worker.ids for dns_worker in workers)


async def test_key_write_does_not_wait_for_workers(member, worker):
    silent = await worker(member)
    silent.silent = True
    await until(silent.has_copy)
    result = await member.registry.write(Put("k", b"1"))
    async with asyncio.timeout(limits.VISIBLE_TIMEOUT_S / 2):
        assert await member.registry.visible(result) == (True, [])


async def test_cluster_visibility_names_lagging_nodes(start_members, worker, monkeypatch):
    nodes = await start_members(3)
    workers = [await worker(node) for node in nodes]
    await until(
        lambda: all(dns_worker.pid in node.hub._on_port for node, dns_worker in zip(nodes, workers, strict=True))
    )
    result = await nodes[0].registry.write(leased("a"))
    assert await nodes[0].registry.visible(result, cluster=True) == (True, [])
    assert all("a" in dns_worker.ids for dns_worker in workers)
    workers[2].silent = True
    with monkeypatch.context() as patch:  # once the node has killed its worker, it no longer lags
        for node in nodes:
            frozen = node.clock()
            patch.setattr(node.hub, "clock", lambda now=frozen: now)
        result = await nodes[0].registry.write(leased("b"))
        await until(lambda: all("b" in dns_worker.ids for dns_worker in workers[:2]))
        assert await nodes[0].registry.visible(result, cluster=True) == (True, ["n3"])
    await until(lambda: nodes[2].killed == [workers[2].pid])


async def test_snapshot_load_and_install_preserve_state(member, start_members):
    await member.registry.write(leased("a"))
    before = member.registry.store.digest()
    loaded = member.registry.load(member.registry.snapshot()())
    assert loaded.digest() == before
    member.registry.install(loaded)
    assert member.registry.store.instance("default", "web", "a") is not None


async def test_command_above_feature_level_is_not_proposed(member, monkeypatch):
    command = leased("a")
    monkeypatch.setitem(SINCE, type(command), LEVEL + 1)
    before = member.registry.status().last_index
    with pytest.raises(Conflict, match=f"needs feature level {LEVEL + 1}, but the cluster is at level {LEVEL}"):
        await member.registry.write(command)
    assert member.registry.status().last_index == before


class RestartedRaft:
    """A fake Raft of a freshly restarted node, whose log has unapplied entries."""

    def __init__(self):
        self.leader, self.applied, self.commit, self.caught_up = None, 0, 5, True

    def status(self):
        return RaftStatus(
            "n1", "follower", 1, self.leader, False, self.commit, self.applied, 5, (), 0.0, caught_up=self.caught_up
        )

    def on_request(self, kind, handler):
        """Ignore the handler: there are no peers."""

    def on_transfer(self, before, after):
        """There are no transfers."""

    def before_round(self, callback):
        """There are no rounds."""


@pytest.fixture
async def restarted(tmp_path):
    """Yield a registry that is replaying its log, its feed socket path, its fake Raft and its clock."""
    hub, raft, clock = FeedHub(lambda pid: None, time.monotonic, lambda sock: 0), RestartedRaft(), Clock()
    registry = Registry("n1", hub, history=lambda: "h", clock=clock)
    registry.attach(raft)
    await hub.start(str(tmp_path / "feed"))
    yield registry, str(tmp_path / "feed"), raft, clock
    await registry.stop()
    await hub.stop()


class Clock:
    """A manual clock."""

    now = 1000.0

    def __call__(self):
        return self.now


async def replay(registry, raft, first, last):
    for index in range(first, last + 1):
        command = StartHistory("h1") if index == 1 else leased(f"i{index}")
        raft.applied = index
        registry.apply(encode(command), Meta(index, 1, 1_000 + index))
        await asyncio.sleep(0)


async def test_workers_do_not_see_old_states_during_log_replay(restarted, worker):
    """Feeding workers during replay would make DNS deny names that exist."""
    registry, path, raft, _ = restarted
    dns_worker = await worker(path)
    raft.leader = "n2"
    await replay(registry, raft, 1, 3)
    registry.role("follower", 1, "n2", False)
    await asyncio.sleep(0.02)
    assert dns_worker.kinds() == [], "the log is not fully applied yet"
    await replay(registry, raft, 4, 5)
    await until(dns_worker.has_copy)
    assert dns_worker.ids == {"i2", "i3", "i4", "i5"}
    assert [frame.revision for frame in dns_worker.frames if isinstance(frame, frames.Begin)] == [4]


async def test_state_is_not_current_until_caught_up_with_leader(restarted):
    registry, _, raft, _ = restarted
    raft.leader, raft.caught_up = "n2", False
    raft.commit = 1
    await replay(registry, raft, 1, 1)
    assert not registry.current.is_set()
    raft.caught_up = True  # by a no-op, which is not applied to the registry
    await until(registry.current.is_set)


async def test_local_state_is_served_after_timeout_without_leader(restarted, worker):
    registry, path, raft, clock = restarted
    dns_worker = await worker(path)
    await replay(registry, raft, 1, 5)
    clock.now += limits.STALE_AFTER_S  # a large data directory was read
    await registry.start()
    await asyncio.sleep(0.02)
    assert not registry.current.is_set()
    assert dns_worker.kinds() == [], "a leader might still have newer entries"
    clock.now += limits.STALE_AFTER_S
    await until(dns_worker.has_copy)
    assert len(dns_worker.ids) == 4


async def test_nothing_is_visible_before_feed_starts(restarted, worker):
    registry, path, raft, _ = restarted
    registry.hub.set_workers([(0, 4711)])
    dns_worker = await worker(path, 4711)
    raft.leader = "n2"
    await replay(registry, raft, 1, 3)
    assert not await registry.hub.visible(1, timeout_s=0.02)
    waiting = asyncio.ensure_future(registry.hub.visible(4))
    await replay(registry, raft, 4, 5)
    assert await waiting
    assert "i5" in dns_worker.ids


@pytest.mark.parametrize(("writers", "syncs"), [(1, 2), (3, 1)])
async def test_only_concurrent_writers_wait_for_a_write_that_is_under_way(member, monkeypatch, writers, syncs):
    monkeypatch.setattr("discovery.cluster.raft.driver._GATHER_S_MAX", 60.0, raising=False)
    wal, batches = member.raft._wal, []
    monkeypatch.setattr(wal, "write", lambda batch, write=wal.write: (batches.append(batch), write(batch)))

    async def put(key: str, iterations: int) -> None:
        for _ in range(iterations):
            await asyncio.sleep(0)
        await member.registry.write(Put(key, b"gathered"))

    def is_written_in(count: int) -> bool:
        return sum(b"gathered" in batch for batch in batches) == count

    for _ in range(20):  # a timer may start a pass of its own
        batches.clear()
        await asyncio.gather(*(put(f"k{number}", 0) for number in range(writers)), put("late", 3))
        if is_written_in(syncs):
            break
    assert is_written_in(syncs)


@pytest.mark.parametrize(("readers", "rounds"), [(1, 2), (3, 1)])
async def test_only_concurrent_strong_reads_wait_for_a_read_that_is_under_way(member, monkeypatch, readers, rounds):
    monkeypatch.setattr("discovery.cluster.raft.driver._GATHER_S_MAX", 60.0)
    confirmations, counts = member.raft._engine._rounds, []

    async def read(iterations: int) -> None:
        for _ in range(iterations):
            await asyncio.sleep(0)
        await member.registry.barrier()

    while len(counts) < 20 and rounds not in counts:  # a timer may start a pass of its own
        before = confirmations.number
        await asyncio.gather(*(read(0) for _ in range(readers)), read(3))
        counts.append(confirmations.number - before)
    assert counts[-1] == rounds
