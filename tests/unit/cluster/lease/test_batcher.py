"""Batcher: when it flushes, and that no item is left waiting."""

import asyncio

from discovery.cluster.lease.batcher import Batcher


class Counter:
    def __init__(self, interval_s: float = 60.0, threshold: int = 3) -> None:
        self.flushes = 0
        self.batcher = Batcher(self.flush, interval_s, threshold)

    def flush(self) -> None:
        self.flushes += 1


async def run_loop(count: int = 3) -> None:
    for _ in range(count):
        await asyncio.sleep(0.001)


async def test_first_flush_is_immediate_and_covers_the_iteration() -> None:
    counter = Counter()
    counter.batcher.add()
    counter.batcher.add()
    assert counter.flushes == 0
    await run_loop()
    assert counter.flushes == 1


async def test_sequential_items_are_flushed_immediately() -> None:
    counter = Counter()
    for expected in (1, 2, 3):
        counter.batcher.add()
        await run_loop()
        assert counter.flushes == expected


async def test_flush_after_a_batch_waits_for_threshold() -> None:
    counter = Counter()
    counter.batcher.add(2)
    await run_loop()
    for expected in (1, 1, 2):
        counter.batcher.add()
        await run_loop()
        assert counter.flushes == expected
    counter.batcher.add(3)
    await run_loop()
    assert counter.flushes == 3, "reaching the threshold must flush at once"


async def test_flush_waits_at_most_the_interval() -> None:
    counter = Counter(interval_s=0.02)
    for expected in (1, 2):
        counter.batcher.add(2)
        async with asyncio.timeout(10):
            while counter.flushes < expected:
                await run_loop()


async def test_reset_cancels_pending_flush() -> None:
    counter = Counter()
    counter.batcher.add(2)
    counter.batcher.reset()
    await run_loop()
    assert counter.flushes == 0
    for _ in range(2):
        counter.batcher.add()
        await run_loop()
    assert counter.flushes == 0, "reset must clear the count and start the interval"


async def test_flush_that_calls_reset_is_still_paced() -> None:
    """A follower's flush calls ``reset`` itself, because it also runs before responding to a leadership round."""
    flushes = 0

    def flush() -> None:
        nonlocal flushes
        flushes += 1
        batcher.reset()

    batcher = Batcher(flush, 60.0, 3)
    batcher.add(2)
    await run_loop()
    batcher.add()
    await run_loop()
    assert flushes == 1
