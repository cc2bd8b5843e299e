"""Whoever waits for the engine is answered in his time, whatever the order in which deadlines come."""

from __future__ import annotations

import asyncio

import pytest

from discovery.errors import NotApplied, OutcomeUnknown, Unavailable
from discovery.raft import pending_calls
from discovery.raft.pending_calls import PendingCalls


@pytest.fixture(autouse=True)
def no_grace(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pending_calls, "GRACE_S", 0.0)


async def test_the_earliest_deadline_is_kept_whenever_it_comes() -> None:
    waiting = PendingCalls()
    patient = waiting.create(3600, OutcomeUnknown, "an hour")
    second = waiting.create(0.02, Unavailable, "later")
    first = waiting.create(0.01, NotApplied, "at once")
    async with asyncio.timeout(30):
        with pytest.raises(NotApplied, match="at once"):
            await waiting.wait(first)
        with pytest.raises(Unavailable, match="later"):
            await waiting.wait(second)
    assert not patient.done()
    patient.cancel()


async def test_who_was_answered_is_not_answered_again() -> None:
    waiting = PendingCalls()
    answered, last = waiting.create(0, NotApplied, "late"), waiting.create(0, NotApplied, "late")
    answered.set_result(7)
    async with asyncio.timeout(30):
        with pytest.raises(NotApplied):
            await waiting.wait(last)
    assert await waiting.wait(answered) == 7


async def test_at_the_end_the_outcome_is_unknown_to_all_who_still_wait() -> None:
    waiting = PendingCalls()
    gone, there = waiting.create(3600, NotApplied, ""), waiting.create(3600, NotApplied, "")
    leaving = asyncio.create_task(waiting.wait(gone))
    await asyncio.sleep(0)
    leaving.cancel()
    with pytest.raises(asyncio.CancelledError):
        await leaving
    waiting.close()
    assert gone.cancelled()
    with pytest.raises(OutcomeUnknown, match="stopped before the answer"):
        await waiting.wait(there)
    with pytest.raises(OutcomeUnknown):
        await waiting.wait(waiting.create(3600, NotApplied, ""))
