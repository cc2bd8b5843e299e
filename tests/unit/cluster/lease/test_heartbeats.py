"""Heartbeats on leaders and followers: their results, and when they are acknowledged."""

import asyncio

import pytest

from discovery.base import limits
from discovery.base.command import Deregister, Grant
from discovery.base.errors import NotApplied, OutcomeUnknown, Overloaded
from discovery.cluster.lease import heartbeats
from harness.commands import leased


def beat(id: str, holder: int = 0) -> tuple[str, str, str, int]:
    return ("default", "web", id, holder)


class Rounds:
    """An interceptor that counts the leader's leadership rounds and can delay them."""

    def __init__(self, raft, monkeypatch):
        self.count = 0
        self.gate = asyncio.Event()
        self.gate.set()
        self._confirm = raft.confirm
        monkeypatch.setattr(raft, "confirm", self.confirm)

    async def confirm(self):
        self.count += 1
        await self.gate.wait()
        return await self._confirm()


async def test_results_are_returned_in_request_order(member):
    await member.registry.write(leased("a", 10_000, new_lease=7))
    await member.registry.write(leased("p", None))
    result = await member.registry.heartbeat(
        [beat("a"), beat("x"), beat("a", 7), beat("a", 8), beat("p"), beat("p", 7)]
    )
    assert result.renewed == 3
    assert result.missing == [("default", "web", "x")]
    assert result.conflict == [("default", "web", "a"), ("default", "web", "p")]
    assert result.ttls == [10_000, None, 10_000, None, None, None]


async def test_empty_request_returns_no_results(member):
    assert (await member.registry.heartbeat([])).ttls == []


async def test_heartbeat_renews_without_log_entry(member):
    await member.registry.write(leased("a", 10_000, new_lease=7))
    before = (member.registry.store.revision, member.raft.status().last_index)
    member.clock.ahead_s += 0.15
    member.registry.lead.now()
    assert (await member.registry.remaining([7]))[7] <= 9_850
    await member.registry.heartbeat([beat("a")])
    assert (await member.registry.remaining([7]))[7] > 9_950
    assert (member.registry.store.revision, member.raft.status().last_index) == before


@pytest.mark.parametrize("size", [1, 3])
async def test_every_node_accepts_heartbeats(start_members, size):
    nodes = await start_members(size)
    await nodes[0].registry.write(leased("a"))
    for node in nodes:
        results = await asyncio.gather(*(node.registry.heartbeat([beat("a"), beat("x")]) for _ in range(10)))
        assert all(result.ttls == [10_000, None] and len(result.missing) == 1 for result in results)


async def test_heartbeat_sees_latest_write_through_any_node(start_members, followers):
    nodes = await start_members(3)
    first, second = followers(nodes)
    for number in range(30):
        await first.registry.write(leased(f"i{number}"))
        assert (await second.registry.heartbeat([beat(f"i{number}")])).renewed == 1
    await second.registry.write(Deregister("default", "web", "i0"))
    assert (await first.registry.heartbeat([beat("i0")])).missing == [beat("i0")[:3]]


async def test_follower_batches_concurrent_heartbeats(start_members, followers, monkeypatch):
    nodes = await start_members(3)
    await nodes[0].registry.write(leased("a"))
    follower = followers(nodes)[0]
    messages = []
    request = follower.raft.request

    def counted(peer, kind, payload, timeout_s):
        messages.append(kind)
        return request(peer, kind, payload, timeout_s)

    monkeypatch.setattr(follower.raft, "request", counted)
    await asyncio.gather(*(follower.registry.heartbeat([beat("a")]) for _ in range(200)))
    assert messages == ["heartbeat"]


async def test_acknowledgment_waits_for_round_started_after_renewal(member, monkeypatch):
    await member.registry.write(leased("a"))
    rounds = Rounds(member.raft, monkeypatch)
    rounds.gate.clear()
    first = asyncio.ensure_future(member.registry.heartbeat([beat("a")]))
    missing = asyncio.ensure_future(member.registry.heartbeat([beat("x")]))
    await asyncio.sleep(0.01)
    assert rounds.count == 1, "one round serves both"
    later = asyncio.ensure_future(member.registry.heartbeat([beat("a")]))
    await asyncio.sleep(0.01)
    assert rounds.count == 2, "the first round started before the third renewal"
    assert [task.done() for task in (first, missing, later)] == [False] * 3
    rounds.gate.set()
    assert (await first).renewed == (await later).renewed == 1
    assert len((await missing).missing) == 1


async def test_failed_round_acknowledges_nothing(member, monkeypatch):
    await member.registry.write(leased("a"))

    async def deposed():
        raise NotApplied("deposed")

    monkeypatch.setattr(member.raft, "confirm", deposed)
    monkeypatch.setattr(limits, "HEARTBEAT_TIMEOUT_S", 0.3)
    for items in ([beat("a")], [beat("x")]):
        with pytest.raises(NotApplied):
            await member.registry.heartbeat(items)


async def test_heartbeat_fails_without_leader(member, monkeypatch):
    await member.registry.write(leased("a"))
    monkeypatch.setattr(limits, "HEARTBEAT_TIMEOUT_S", 0.3)
    member.registry.role("follower", 2, None, False)
    with pytest.raises(NotApplied):
        await member.registry.heartbeat([beat("a")])


async def test_non_leader_rejects_forwarded_batch(start_members, followers):
    nodes = await start_members(3)
    await nodes[0].registry.write(leased("a"))
    first, second = followers(nodes)
    first.registry.role("follower", first.registry.lead.term, second.name, False)
    with pytest.raises(NotApplied, match="is not the leader"):
        await first.registry.heartbeat([beat("a")])


async def test_follower_flushes_batch_before_responding_to_round(start_members, followers, leader, monkeypatch):
    monkeypatch.setattr(heartbeats, "BATCH_S", 60.0)
    monkeypatch.setattr(heartbeats, "ROUND_S", 0.0)  # so that no round is pending when they arrive
    nodes = await start_members(3)
    await nodes[0].registry.write(leased("a", 10_000, new_lease=7))
    leader_node, (first, second) = leader(nodes), followers(nodes)
    for follower in (first, second):
        await follower.registry.heartbeat([beat("x"), beat("y")])  # makes the next batch wait for the interval
    lead = leader_node.registry.lead
    while lead.lessor.remaining([7], lead.now())[7] > 8_000:
        leader_node.clock.ahead_s += 0.05  # a large step would count as a stall
    waiting = [asyncio.ensure_future(follower.registry.heartbeat([beat("a")])) for follower in (first, second)]
    await asyncio.sleep(0)
    assert lead.lessor.remaining([7], lead.now())[7] <= 8_000
    await leader_node.raft.confirm()
    assert lead.lessor.remaining([7], lead.now())[7] > 9_000
    await asyncio.gather(*waiting)


async def test_holder_is_checked_when_all_instances_exist(member):
    await member.registry.write(leased("a", 10_000, new_lease=7))
    await member.registry.write(leased("b", 20_000, new_lease=8))
    assert (await member.registry.heartbeat([beat("a", 7), beat("b", 8)])).ttls == [10_000, 20_000]
    assert (await member.registry.heartbeat([beat("a", 8), beat("b", 7)])).ttls == [None, None]
    assert (await member.registry.heartbeat([beat("a"), beat("b", 7)])).ttls == [10_000, None]


async def test_too_many_waiting_heartbeats_raise_overloaded(start_members, followers):
    follower = followers(await start_members(3))[0]
    follower.registry._heartbeats._waiting = limits.HEARTBEATS_WAITING_MAX
    with pytest.raises(Overloaded):
        await follower.registry.heartbeat([beat("a")])


async def test_follower_forwards_largest_request(start_members, followers):
    nodes = await start_members(3)
    await nodes[0].registry.write(leased("a"))
    items = [beat("a")] * limits.HEARTBEATS_PER_REQUEST_MAX
    result = await followers(nodes)[0].registry.heartbeat(items)
    assert result.renewed == len(items)


async def test_heartbeat_renews_shared_lease(member):
    await member.registry.write(Grant(9, 20_000))
    await member.registry.write(leased("a", join=9))
    assert (await member.registry.heartbeat([beat("a", 9)])).ttls == [20_000]


async def test_canceled_request_does_not_affect_its_batch(start_members, followers):
    nodes = await start_members(3)
    await nodes[0].registry.write(leased("a"))
    follower = followers(nodes)[0]
    canceled = asyncio.ensure_future(follower.registry.heartbeat([beat("a")]))
    other = asyncio.ensure_future(follower.registry.heartbeat([beat("a")]))
    await asyncio.sleep(0)
    canceled.cancel()
    assert (await other).renewed == 1


async def test_heartbeat_that_times_out_at_the_previous_leader_is_retried(member, monkeypatch):
    await member.registry.write(leased("a"))
    service, lead = member.registry._heartbeats, member.registry.lead
    attempt, term = service._attempt, lead.term

    async def time_out(*_):
        lead.term = term
        monkeypatch.setattr(service, "_attempt", attempt)
        raise NotApplied("the previous leader did not answer")

    lead.term = term - 1
    monkeypatch.setattr(service, "_attempt", time_out)
    monkeypatch.setattr(lead, "term_age_s", lambda: limits.HEARTBEAT_TIMEOUT_S + 0.05)
    assert (await member.registry.heartbeat([beat("a")])).renewed == 1


@pytest.mark.parametrize("times", [1, 2])  # in a rotation, each end replaces the connection once
async def test_batch_is_sent_again_when_its_connection_is_replaced(start_members, followers, monkeypatch, times):
    nodes = await start_members(3)
    await nodes[0].registry.write(leased("a"))
    registry = followers(nodes)[0].registry
    raft = registry._heartbeats._raft
    request, lost = raft.request, asyncio.get_running_loop().create_future()
    lost.set_exception(OutcomeUnknown("the connection was lost before it responded"))
    responses = [lost] * times
    monkeypatch.setattr(registry.lead, "term_age_s", lambda: 3600)
    monkeypatch.setattr(raft, "request", lambda *arguments: responses.pop() if responses else request(*arguments))
    assert (await registry.heartbeat([beat("a")])).renewed == 1
