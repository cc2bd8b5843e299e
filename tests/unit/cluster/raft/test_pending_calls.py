"""Pending calls time out on schedule, regardless of the order in which their deadlines are added."""

import asyncio

import pytest

from discovery.base.errors import NotApplied, OutcomeUnknown, Unavailable
from discovery.cluster.raft import pending_calls
from discovery.cluster.raft.pending_calls import PendingCalls


@pytest.fixture(autouse=True)
def no_grace(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pending_calls, "GRACE_S", 0.0)


async def test_earlier_deadline_added_later_still_fires() -> None:
    calls = PendingCalls()
    long_call = calls.create(3600, OutcomeUnknown, "an hour")
    second = calls.create(0.02, Unavailable, "later")
    first = calls.create(0.01, NotApplied, "at once")
    async with asyncio.timeout(30):
        with pytest.raises(NotApplied, match="at once"):
            await calls.wait(first)
        with pytest.raises(Unavailable, match="later"):
            await calls.wait(second)
    assert not long_call.done()
    long_call.cancel()


async def test_resolved_call_does_not_time_out() -> None:
    calls = PendingCalls()
    resolved, last = calls.create(0, NotApplied, "late"), calls.create(0, NotApplied, "late")
    resolved.set_result(7)
    async with asyncio.timeout(30):
        with pytest.raises(NotApplied):
            await calls.wait(last)
    assert await calls.wait(resolved) == 7


async def test_close_fails_pending_and_later_calls_with_outcome_unknown() -> None:
    calls = PendingCalls()
    abandoned, pending = calls.create(3600, NotApplied, ""), calls.create(3600, NotApplied, "")
    waiter = asyncio.create_task(calls.wait(abandoned))
    await asyncio.sleep(0)
    waiter.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiter
    calls.close()
    assert abandoned.cancelled()
    with pytest.raises(OutcomeUnknown, match="stopped before the outcome was known"):
        await calls.wait(pending)
    with pytest.raises(OutcomeUnknown):
        await calls.wait(calls.create(3600, NotApplied, ""))
