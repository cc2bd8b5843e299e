"""The agent's background tasks: waiting, cancellation and exception propagation."""

import asyncio

import pytest

from discovery.base.system.tasks import wait_for_event
from discovery.containers.tracker.tasks import TrackerTasks


async def test_wait_for_event_returns_whether_event_is_set() -> None:
    event = asyncio.Event()
    assert not await wait_for_event(event, 0.01)
    event.set()
    assert await wait_for_event(event, 60)
    assert await wait_for_event(event, 0)


@pytest.mark.parametrize("turns", range(6))
async def test_wait_for_event_is_cancellable_while_event_is_being_set(turns: int) -> None:
    event = asyncio.Event()

    async def wait_forever() -> None:
        while True:
            await wait_for_event(event, 60)
            event.clear()

    task = asyncio.create_task(wait_forever())
    for _ in range(4):
        await asyncio.sleep(0)
    event.set()
    for _ in range(turns):
        await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait({task}, timeout=2)
    assert task.cancelled()


async def test_wait_for_failure_raises_task_exception() -> None:
    async def fail() -> None:
        raise ValueError("task failed")

    tasks = TrackerTasks()
    tasks.spawn("test_tasks", fail())
    with pytest.raises(ValueError, match="task failed"):
        await asyncio.wait_for(tasks.wait_for_failure(), 30)
    tasks.close()
