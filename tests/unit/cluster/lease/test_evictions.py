"""The leader's eviction loop on a real Raft member."""

import asyncio
import time

import pytest

from discovery.base import limits
from discovery.base.command import Evict, Grant, Put, decode
from discovery.base.errors import NotApplied, OutcomeUnknown
from discovery.cluster.lease import evictions
from discovery.cluster.lease.lessor import CHECKPOINT_STEP_S
from harness.commands import leased
from harness.waiting import until


def beat(id: str, holder: int = 0) -> tuple[str, str, str, int]:
    return ("default", "web", id, holder)


def ids(node) -> list[str]:
    return list(node.registry.store.instance_ids("default", "web"))


class Proposals:
    """An interceptor that records the leader's proposals of one type, and can delay or fail them."""

    def __init__(self, node, kind, monkeypatch):
        self.seen = []
        self.terms = []
        self.gate = asyncio.Event()
        self.gate.set()
        self.error: Exception | None = None
        self._kind = kind
        self._propose = node.raft.propose
        monkeypatch.setattr(node.raft, "propose", self.propose)

    async def propose(self, command, timeout_s, term=None):
        decoded = decode(command).command
        if isinstance(decoded, self._kind):
            self.seen.append(decoded)
            self.terms.append(term)
            await self.gate.wait()
            if self.error is not None:
                raise self.error
        return await self._propose(command, timeout_s, term)


async def advance(node, seconds):
    """Advance lease time in steps that are too small to count as a stall."""
    for _ in range(round(seconds / 0.15)):
        node.clock.ahead_s += 0.15
        node.registry.lead.now()
    node.registry.evictions._wakeup.set()


async def test_expired_instance_is_evicted_on_time_with_event(member):
    wall = time.time() * 1000
    begin = time.monotonic()
    await member.registry.write(leased("a", 1_000, new_lease=7))
    await until(lambda: not ids(member))
    assert 1.0 <= time.monotonic() - begin <= 1.0 + 10 * 0.25  # ten times the goal, for a busy machine
    event = member.registry.store.events()[-1]
    assert (event.kind, event.id) == ("expired", "a")
    assert wall - 50 <= event.last_heartbeat_ms <= time.time() * 1000 - 950, (
        "the last heartbeat must precede the expiry by one TTL"
    )
    assert member.registry.store.lease(7) is None


async def test_renewed_instance_is_not_evicted(member):
    await member.registry.write(leased("a", 1_000))
    for _ in range(25):
        assert (await member.registry.heartbeat([beat("a")])).renewed == 1
        await asyncio.sleep(0.1)
    assert ids(member) == ["a"]


async def test_mass_expiry_takes_one_revision(member, monkeypatch):
    proposals = Proposals(member, Evict, monkeypatch)
    await asyncio.gather(*(member.registry.write(leased(f"i{number}", 1_000)) for number in range(2_000)))
    # Each registration started its own clock. Restart them all at the same instant.
    now = member.registry.lead.now()
    for lease in member.registry.store.leases():
        member.registry.lead.lessor.start(lease.id, lease.version, 1_000, now)
    revision = member.registry.store.revision
    await until(lambda: not ids(member))
    assert [len(evict.leases) for evict in proposals.seen] == [2_000]
    assert member.registry.store.revision == revision + 1


async def test_leases_with_many_attachments_are_evicted_in_several_commands(member, monkeypatch):
    """Attachments count toward the limit, or a few leases could remove 100,000 keys in one command."""
    monkeypatch.setattr(limits, "EVICTIONS_OPEN_MAX", 5)
    for lease in (1, 2, 3):
        await member.registry.write(Grant(lease, 60_000))
        for number in range(3):
            await member.registry.write(Put(f"k/{lease}/{number}", b"", lease))
    proposals = Proposals(member, Evict, monkeypatch)
    now = member.registry.lead.now()
    for lease in (1, 2, 3):
        member.registry.lead.lessor.start(lease, 1, 1_000, now)
    await until(lambda: not member.registry.store.keys("k/"))
    assert [len(evict.leases) for evict in proposals.seen] == [1, 1, 1]


@pytest.mark.parametrize(("wait_s", "proposed"), [(60.0, 1), (0.01, 2)])
async def test_evictions_wait_while_too_many_are_in_flight(member, monkeypatch, wait_s, proposed):
    """Applying all evictions at once would delay the heartbeats of live instances."""
    monkeypatch.setattr(limits, "EVICTIONS_OPEN_MAX", 1)
    monkeypatch.setattr(evictions, "BACKPRESSURE_S_MAX", wait_s)
    proposals = Proposals(member, Evict, monkeypatch)
    proposals.gate.clear()
    await member.registry.write(leased("a", 1_000))
    await member.registry.write(leased("b", 2_000))
    await advance(member, 1.2)
    await until(lambda: len(proposals.seen) == 1)
    await advance(member, 1.2)
    await asyncio.sleep(0.1)
    await until(lambda: len(proposals.seen) == proposed)
    proposals.gate.set()
    await until(lambda: not ids(member))
    assert [len(evict.leases) for evict in proposals.seen] == [1, 1]


async def test_eviction_is_bound_to_its_term(member, monkeypatch):
    proposals = Proposals(member, Evict, monkeypatch)
    await member.registry.write(leased("a", 1_000))
    await advance(member, 1.2)
    await until(lambda: not ids(member))
    assert proposals.terms == [proposals.seen[0].term] == [member.registry.lead.term]


async def test_lease_renewed_during_leadership_round_is_not_evicted(member, monkeypatch):
    proposals = Proposals(member, Evict, monkeypatch)
    await member.registry.write(leased("a", 1_000, new_lease=7))
    confirm, started, gate = member.raft.confirm, asyncio.Event(), asyncio.Event()

    async def slow():
        started.set()
        await gate.wait()
        return await confirm()

    monkeypatch.setattr(member.raft, "confirm", slow)
    await advance(member, 1.2)
    await started.wait()
    heartbeat = asyncio.ensure_future(member.registry.heartbeat([beat("a")]))
    await asyncio.sleep(0.01)
    gate.set()
    assert (await heartbeat).renewed == 1
    await asyncio.sleep(0.1)
    assert ids(member) == ["a"]
    assert proposals.seen == []


async def test_eviction_requires_leadership_round(member, monkeypatch):
    await member.registry.write(leased("a", 1_000, new_lease=7))

    async def deposed():
        raise NotApplied("deposed")

    with monkeypatch.context() as patch:
        patch.setattr(member.raft, "confirm", deposed)
        await advance(member, 1.2)
        await asyncio.sleep(0.15)
        assert ids(member) == ["a"]


async def test_heartbeat_waits_for_pending_eviction_and_reports_missing(member, monkeypatch):
    proposals = Proposals(member, Evict, monkeypatch)
    proposals.gate.clear()
    await member.registry.write(leased("a", 1_000, new_lease=7))
    await advance(member, 1.2)
    await until(lambda: proposals.seen)
    late = asyncio.ensure_future(member.registry.heartbeat([beat("a", 7)]))
    await asyncio.sleep(0.05)
    assert not late.done()
    proposals.gate.set()
    assert (await late).missing == [("default", "web", "a")]
    assert ids(member) == []


async def test_registration_during_eviction_keeps_lease_and_acknowledges_heartbeat(member, monkeypatch):
    proposals = Proposals(member, Evict, monkeypatch)
    proposals.gate.clear()
    await member.registry.write(leased("a", 1_000, new_lease=7))
    await advance(member, 1.2)
    await until(lambda: proposals.seen)
    await member.registry.write(leased("a", 1_000, holder=7))
    late = asyncio.ensure_future(member.registry.heartbeat([beat("a", 7)]))
    await asyncio.sleep(0.05)
    assert not late.done()
    proposals.gate.set()
    assert (await late).renewed == 1
    assert ids(member) == ["a"]
    assert not member.registry.lead.lessor.evicting
    await until(lambda: not ids(member))


async def test_heartbeat_after_eviction_is_checked_against_new_holder(member, monkeypatch):
    """A "missing" result would make the old holder register again and displace the new one."""
    proposals = Proposals(member, Evict, monkeypatch)
    proposals.gate.clear()
    await member.registry.write(leased("a", 1_000, new_lease=7))
    await advance(member, 1.2)
    await until(lambda: proposals.seen)
    old = asyncio.ensure_future(member.registry.heartbeat([beat("a", 7)]))
    anonymous = asyncio.ensure_future(member.registry.heartbeat([beat("a")]))
    await asyncio.sleep(0.05)
    await member.registry.write(leased("a", 10_000, new_lease=8))
    proposals.gate.set()
    assert (await old).conflict == [("default", "web", "a")]
    assert (await anonymous).ttls == [10_000]


async def test_unapplied_eviction_is_retried(member, monkeypatch):
    proposals = Proposals(member, Evict, monkeypatch)
    proposals.error = NotApplied("queue full")
    await member.registry.write(leased("a", 1_000, new_lease=7))
    await advance(member, 1.2)
    await until(lambda: len(proposals.seen) > 1)
    proposals.error = None
    await until(lambda: not ids(member))


async def test_heartbeat_fails_when_eviction_outcome_is_unknown(member, monkeypatch):
    proposals = Proposals(member, Evict, monkeypatch)
    proposals.error = OutcomeUnknown("lost")
    await member.registry.write(leased("a", 1_000, new_lease=7))
    await advance(member, 1.2)
    await until(lambda: proposals.seen)
    late = asyncio.ensure_future(member.registry.heartbeat([beat("a", 7)]))
    await asyncio.sleep(0.05)
    assert not late.done()
    member.registry.role("follower", member.registry.lead.term + 1, None, False)
    with pytest.raises(NotApplied):
        await late


async def test_reelection_restarts_full_ttl(member):
    await member.registry.write(leased("a", 1_000, new_lease=7))
    await advance(member, 0.9)
    term = member.registry.lead.term
    member.registry.role("follower", term + 1, None, False)
    assert (await member.registry.remaining([7])) == {7: None}
    member.registry.role("leader", term, "n1", True)
    assert (await member.registry.remaining([7]))[7] > 950


async def test_consecutive_term_restarts_full_ttl(member):
    await member.registry.write(leased("a", 1_000, new_lease=7))
    await advance(member, 0.9)
    member.registry.role("leader", member.registry.lead.term + 1, "n1", True)
    assert (await member.registry.remaining([7]))[7] > 950


async def test_process_stall_does_not_expire_leases(member):
    await member.registry.write(leased("a", 1_000, new_lease=7))
    member.clock.ahead_s += 60.0
    await asyncio.sleep(0.1)
    assert ids(member) == ["a"]
    assert member.registry.lead.stalls == 1


async def test_follower_has_no_lease_clocks(start_members, leader):
    nodes = await start_members(3)
    await nodes[0].registry.write(leased("a", 1_000))
    assert [len(node.registry.lead.lessor) for node in nodes if node is not leader(nodes)] == [0, 0]
    await until(lambda: all(not ids(node) for node in nodes))


async def test_keys_are_deleted_with_expired_lease(member):
    await member.registry.write(Grant(9, 1_000))
    await member.registry.write(Put("k", b"1", lease=9))
    await advance(member, 1.2)
    await until(lambda: member.registry.store.key("k") is None)


async def test_heartbeat_clears_checkpoint_before_acknowledgment(member):
    await member.registry.write(leased("a", 60_000, new_lease=7))
    await advance(member, 31.0 + CHECKPOINT_STEP_S)
    await until(lambda: member.registry.store.lease(7).remaining_ms is not None)
    assert member.registry.store.lease(7).remaining_ms < 30_000
    assert (await member.registry.heartbeat([beat("a")])).renewed == 1
    assert member.registry.store.lease(7).remaining_ms == 60_000
    assert not member.registry.lead.lessor.checkpointed


async def test_heartbeat_fails_when_leadership_ends_before_checkpoint_is_cleared(member, monkeypatch):
    """The next leader would continue from the checkpoint and evict a client that was promised its full TTL."""
    await member.registry.write(leased("a", 60_000, new_lease=7))
    await advance(member, 31.0 + CHECKPOINT_STEP_S)
    await until(lambda: member.registry.store.lease(7).remaining_ms is not None)
    confirm = member.raft.confirm

    async def last() -> int:
        term = await confirm()
        member.registry.role("follower", member.registry.lead.term + 1, None, False)
        return term

    monkeypatch.setattr(member.raft, "confirm", last)
    with pytest.raises(NotApplied):
        await member.registry.heartbeat([beat("a")])


async def test_heartbeat_fails_when_leader_is_reelected_before_round(member, monkeypatch):
    """The renewal was recorded in the old clocks. The new clocks continue from the checkpoint."""
    await member.registry.write(leased("a", 60_000, new_lease=7))
    await advance(member, 31.0 + CHECKPOINT_STEP_S)
    await until(lambda: member.registry.store.lease(7).remaining_ms is not None)
    confirm, lead = member.raft.confirm, member.registry.lead

    async def late() -> int:
        term, core = lead.term, member.raft._engine._core
        core.step_down()
        core.election_deadline = 0.0
        member.raft._driver.wake()
        await until(lambda: lead.ready and lead.term > term)
        return await confirm()

    with monkeypatch.context() as patch:
        patch.setattr(member.raft, "confirm", late)
        with pytest.raises(NotApplied):
            await member.registry.heartbeat([beat("a")])
    assert (await member.registry.heartbeat([beat("a")])).ttls == [60_000]
    assert (await member.registry.remaining([7]))[7] > 50_000


async def test_heartbeat_fails_when_checkpoint_cannot_be_cleared(member, monkeypatch):
    await member.registry.write(leased("a", 60_000, new_lease=7))
    await advance(member, 31.0 + CHECKPOINT_STEP_S)
    await until(lambda: member.registry.store.lease(7).remaining_ms is not None)

    async def lost(*arguments):
        raise OutcomeUnknown("lost")

    with monkeypatch.context() as patch:
        patch.setattr(member.raft, "propose", lost)
        with pytest.raises(NotApplied):
            await member.registry.heartbeat([beat("a")])
    assert member.registry.lead.lessor.checkpointed == {7}
