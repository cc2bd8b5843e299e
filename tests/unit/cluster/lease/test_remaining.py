"""The remaining lease times that a follower reports."""

import asyncio

import msgspec
import pytest

from discovery.base import limits
from discovery.base.errors import NotApplied
from discovery.cluster.lease import remaining
from discovery.cluster.lease.leadership import Leadership
from harness.commands import leased
from harness.waiting import until


class Follower:
    """A follower whose clock stands still, and whose requests to the leader the test answers."""

    def __init__(self) -> None:
        self.now = 100.0
        self.requests: list[tuple[list[int], asyncio.Future[bytes]]] = []
        self.lead = Leadership("n2", lambda: self.now)
        self.lead.update("n1", 1, False)
        self.now += 60
        self.times = remaining.RemainingTimes(self, self.lead, lambda: self.now)

    def on_request(self, kind, handler) -> None:
        pass

    def request(self, peer, kind, payload, timeout_s):
        self.requests.append((msgspec.msgpack.decode(payload), asyncio.get_running_loop().create_future()))
        return self.requests[-1][1]

    def answer(self, left_ms: dict[int, int]) -> None:
        ids, response = self.requests[-1]
        response.set_result(msgspec.msgpack.encode([left_ms.get(id) for id in ids]))

    async def read(self, left_ms: dict[int, int], *reads: list[int]) -> list[dict[int, int | None]]:
        """Start some reads at once, and answer the one request that they must cause."""
        before = len(self.requests)
        results = asyncio.gather(*map(self.times.recent, reads))
        await until(lambda: len(self.requests) > before)
        self.answer(left_ms)
        await results
        assert len(self.requests) == before + 1
        return results.result()


@pytest.fixture
def patient(monkeypatch) -> None:
    monkeypatch.setattr(limits, "REMAINING_WAIT_S", 60.0)


async def test_concurrent_reads_share_one_request(patient) -> None:
    results = await Follower().read({1: 5_000, 2: 7_000}, [1], [1, 2], [3])
    assert results == [{1: 5_000}, {1: 5_000, 2: 7_000}, {3: None}]


async def test_known_times_count_down_without_the_leader(patient) -> None:
    follower = Follower()
    await follower.read({1: 5_000, 2: 100}, [1, 2])
    follower.now += 0.25
    assert await follower.times.recent([1, 2]) == {1: 4_750, 2: 0}
    assert len(follower.requests) == 1


@pytest.mark.parametrize("event", ["time passes", "a new term starts", "the lease is renewed here"])
async def test_leader_is_asked_again(patient, event: str) -> None:
    follower = Follower()
    await follower.read({1: 5_000}, [1])
    if event == "time passes":
        follower.now += limits.REMAINING_AGE_S_MAX
    elif event == "a new term starts":
        follower.lead.update("n3", 2, False)
    else:
        follower.times.forget([1])
    assert await follower.read({1: 9_000}, [1]) == [{1: 9_000}]


async def test_full_ttl_that_precedes_the_carryover_is_not_reused(patient) -> None:
    follower = Follower()
    follower.lead.update("n3", 2, False)
    follower.now += 0.01
    await follower.read({1: 60_000}, [1])
    follower.now += 0.02
    reading = asyncio.ensure_future(follower.times.recent([1]))
    await until(lambda: reading.done() or len(follower.requests) == 2)
    assert not reading.done()
    follower.answer({1: 5_000})
    assert await reading == {1: 5_000}


async def test_one_request_refreshes_the_leases_that_are_being_read(patient) -> None:
    follower = Follower()
    await follower.read({1: 5_000, 2: 5_000}, [1], [2])
    for asked in ([1, 2], [1]):
        follower.now += limits.REMAINING_AGE_S_MAX
        await follower.read({1: 9_000, 2: 9_000}, [1])
        assert sorted(follower.requests[-1][0]) == asked


async def test_read_does_not_wait_for_a_silent_leader() -> None:
    follower = Follower()
    assert await follower.times.recent([1]) == {1: None}


async def test_late_response_is_never_served() -> None:
    follower = Follower()
    await follower.times.recent([1])
    await until(lambda: follower.requests)
    follower.now += 2 * limits.REMAINING_AGE_S_MAX
    follower.answer({1: 5_000})
    await asyncio.sleep(0)
    assert await follower.times.recent([1]) == {1: None}


async def test_read_waits_longer_for_a_distant_leader() -> None:
    follower = Follower()
    await follower.times.recent([1])
    await until(lambda: follower.requests)
    follower.now += 0.9
    follower.answer({})
    await asyncio.sleep(0)
    assert follower.times.wait_s() == pytest.approx(0.9 + limits.REMAINING_WAIT_S)
    await follower.read({}, [1])  # a quick response shows that the delay was not the distance
    assert follower.times.wait_s() == limits.REMAINING_WAIT_S


@pytest.mark.parametrize("failure", [NotApplied("not the leader"), b"\xc1", b"\x90"])
async def test_failed_request_ends_the_wait(patient, failure) -> None:
    follower = Follower()
    read = asyncio.ensure_future(follower.times.recent([1]))
    await until(lambda: follower.requests)
    response = follower.requests[0][1]
    response.set_result(failure) if isinstance(failure, bytes) else response.set_exception(failure)
    assert await read == {1: None}


async def test_cancelled_read_leaves_the_others_waiting(patient) -> None:
    follower = Follower()
    first, second = (asyncio.ensure_future(follower.times.recent([id])) for id in (1, 2))
    await until(lambda: follower.requests)
    first.cancel()
    follower.answer({1: 1_000, 2: 2_000})
    assert await second == {2: 2_000}


async def test_requests_and_known_times_are_bounded(patient, monkeypatch) -> None:
    monkeypatch.setattr(limits, "REMAINING_LEASES_MAX", 2)
    follower = Follower()
    reads = [asyncio.ensure_future(follower.times.recent(ids)) for ids in ([1, 2], [3])]
    await until(lambda: len(follower.requests) == 2)
    for ids, response in follower.requests:
        response.set_result(msgspec.msgpack.encode([1_000 * id for id in ids]))
    assert await asyncio.gather(*reads) == [{1: 1_000, 2: 2_000}, {3: 3_000}]
    assert await follower.read({3: 4_000}, [3]) == [{3: 4_000}]


@pytest.mark.parametrize("renewal", ["heartbeat", "lease", "registration"])
async def test_client_sees_its_own_renewal_at_a_follower(
    start_members, leader, followers, patient, monkeypatch, renewal: str
) -> None:
    monkeypatch.setattr(limits, "REMAINING_AGE_S_MAX", 600.0)
    nodes = await start_members(3)
    registry = followers(nodes)[0].registry
    await registry.write(leased("a", 50_000, new_lease=7))
    await until(lambda: leader(nodes).registry.lead.lessor.version(7) is not None)
    lead = leader(nodes).registry.lead
    lead.lessor.renew(7, lead.now() - 30)
    assert 0 < (await registry.remaining([7], recent=True))[7] <= 20_000
    if renewal == "heartbeat":
        await registry.heartbeat([("default", "web", "a", 0)])
    elif renewal == "lease":
        await registry.renew_lease(7)
    else:
        await registry.write(leased("a", 40_000, new_lease=8, holder=7))
    assert (await registry.remaining([7], recent=True))[7] > 20_000
