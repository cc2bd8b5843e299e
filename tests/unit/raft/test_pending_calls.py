"""Whoever waits for the engine is answered in his time, whatever the order in which deadlines come."""

from __future__ import annotations

import asyncio

import pytest

from discovery.errors import NotApplied, OutcomeUnknown, Unavailable
from discovery.raft import pending_calls
from discovery.raft.pending_calls import Calls


@pytest.fixture(autouse=True)
def no_grace(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pending_calls, "GRACE_S", 0.0)


async def test_the_earliest_deadline_is_kept_whenever_it_comes() -> None:
    waiting = Calls()
    patient = waiting.open(3600, OutcomeUnknown, "an hour")
    second = waiting.open(0.02, Unavailable, "later")
    first = waiting.open(0.01, NotApplied, "at once")
    async with asyncio.timeout(30):
        with pytest.raises(NotApplied, match="at once"):
            await waiting.answer(first)
        with pytest.raises(Unavailable, match="later"):
            await waiting.answer(second)
    assert not patient.done()
    patient.cancel()


async def test_who_was_answered_is_not_answered_again() -> None:
    waiting = Calls()
    answered, last = waiting.open(0, NotApplied, "late"), waiting.open(0, NotApplied, "late")
    answered.set_result(7)
    async with asyncio.timeout(30):
        with pytest.raises(NotApplied):
            await waiting.answer(last)
    assert await waiting.answer(answered) == 7


async def test_at_the_end_the_outcome_is_unknown_to_all_who_still_wait() -> None:
    waiting = Calls()
    gone, there = waiting.open(3600, NotApplied, ""), waiting.open(3600, NotApplied, "")
    leaving = asyncio.create_task(waiting.answer(gone))
    await asyncio.sleep(0)
    leaving.cancel()
    with pytest.raises(asyncio.CancelledError):
        await leaving
    waiting.end()
    assert gone.cancelled()
    with pytest.raises(OutcomeUnknown, match="stopped before the answer"):
        await waiting.answer(there)
    with pytest.raises(OutcomeUnknown):
        await waiting.answer(waiting.open(3600, NotApplied, ""))
