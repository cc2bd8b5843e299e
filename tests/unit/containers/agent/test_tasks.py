"""How tasks of the agent wait, and what becomes of what they raise."""

from __future__ import annotations

import asyncio

import pytest

from discovery.containers.agent.tasks import BackgroundTasks, wait_for_event


async def test_who_waits_is_woken_or_told_that_the_time_is_over() -> None:
    event = asyncio.Event()
    assert not await wait_for_event(event, 0.01)
    event.set()
    assert await wait_for_event(event, 60)
    assert await wait_for_event(event, 0)


@pytest.mark.parametrize("turns", range(6))
async def test_who_waits_is_cancelled_also_in_the_moment_of_being_woken(turns: int) -> None:
    event = asyncio.Event()

    async def wait_again_and_again() -> None:
        while True:
            await wait_for_event(event, 60)
            event.clear()

    task = asyncio.create_task(wait_again_and_again())
    for _ in range(4):
        await asyncio.sleep(0)
    event.set()
    for _ in range(turns):
        await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait({task}, timeout=2)
    assert task.cancelled()


async def test_what_a_task_raises_is_heard_by_who_asks() -> None:
    async def fail() -> None:
        raise ValueError("a fault")

    tasks = BackgroundTasks()
    tasks.start(fail())
    with pytest.raises(ValueError, match="a fault"):
        await asyncio.wait_for(tasks.wait_for_failure(), 30)
    tasks.close()
