"""One piece of work for many: how often it is done, and that nobody is left waiting."""

from __future__ import annotations

import asyncio

from discovery.lease.batcher import Batcher


class Worker:
    def __init__(self, between_s: float = 60.0, enough: int = 3) -> None:
        self.times = 0
        self.gathering = Batcher(self.work, between_s, enough)

    def work(self) -> None:
        self.times += 1


async def turns(count: int = 3) -> None:
    for _ in range(count):
        await asyncio.sleep(0.001)


async def test_the_first_is_served_at_once_with_all_of_the_same_turn() -> None:
    worker = Worker()
    worker.gathering.add()
    worker.gathering.add()
    assert worker.times == 0
    await turns()
    assert worker.times == 1


async def test_one_after_the_other_is_served_at_once() -> None:
    worker = Worker()
    for expected in (1, 2, 3):
        worker.gathering.add()
        await turns()
        assert worker.times == expected


async def test_after_several_the_next_wait_until_enough_have_come() -> None:
    worker = Worker()
    worker.gathering.add(2)
    await turns()
    for expected in (1, 1, 2):
        worker.gathering.add()
        await turns()
        assert worker.times == expected
    worker.gathering.add(3)
    await turns()
    assert worker.times == 3, "enough came at once"


async def test_the_next_wait_no_longer_than_the_time_between() -> None:
    worker = Worker(between_s=0.02)
    for expected in (1, 2):
        worker.gathering.add(2)
        async with asyncio.timeout(10):
            while worker.times < expected:
                await turns()


async def test_what_was_done_otherwise_is_not_done_again() -> None:
    worker = Worker()
    worker.gathering.add(2)
    worker.gathering.reset()
    await turns()
    assert worker.times == 0
    for _ in range(2):
        worker.gathering.add()
        await turns()
    assert worker.times == 0, "those before do not count, and it was done a moment ago"


async def test_work_that_says_itself_that_it_is_done_is_paced_as_well() -> None:
    """A follower's batch is sent by what also sends it before a round is answered."""
    times = 0

    def work() -> None:
        nonlocal times
        times += 1
        gathering.reset()

    gathering = Batcher(work, 60.0, 3)
    gathering.add(2)
    await turns()
    gathering.add()
    await turns()
    assert times == 1
