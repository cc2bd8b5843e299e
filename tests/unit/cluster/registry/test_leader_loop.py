"""The loop that all of the leader's background tasks share."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator

import pytest

from discovery.base.command import Put
from discovery.base.errors import NotApplied
from discovery.cluster.lease.leadership import Leadership
from discovery.cluster.registry import leader_loop
from discovery.cluster.registry.leader_loop import LeaderLoop, scan_keys
from harness.api.registry import MemoryRegistry
from harness.waiting import until


class Task(LeaderLoop):
    """A task that records its calls. Its interval outlasts every test."""

    INTERVAL_S = 3600.0

    def __init__(self) -> None:
        self.lead = Leadership("n1", lambda: 0.0)
        super().__init__(self.lead)
        self.lead.update("n1", 1, ready=True)
        self.calls: list[str] = []
        self.outcomes: list[bool | Exception] = []
        self.during_scan = self.during_work = lambda: None

    def reset(self) -> None:
        self.calls.append("reset")

    async def scan(self) -> None:
        self.calls.append("scan")
        self.during_scan()

    async def work(self) -> bool:
        self.calls.append("work")
        self.during_work()
        outcome = self.outcomes.pop(0) if self.outcomes else True
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    async def calls_of_step(self) -> list[str]:
        self.calls = []
        assert await self.step()
        return self.calls


@contextlib.asynccontextmanager
async def running(task: Task) -> AsyncIterator[None]:
    runner = asyncio.create_task(task.run())
    try:
        yield
    finally:
        runner.cancel()


async def test_scans_once_in_each_term_and_works_only_as_leader() -> None:
    task = Task()
    assert await task.calls_of_step() == ["reset", "scan", "work"]
    assert await task.calls_of_step() == ["work"]
    task.lead.update("n1", 2, ready=True)  # elected again between two steps
    assert await task.calls_of_step() == ["reset", "scan", "work"]
    task.lead.update("n2", 3, ready=False)
    assert await task.calls_of_step() == ["reset"]


async def test_leader_that_is_deposed_during_its_scan_does_no_work() -> None:
    task = Task()
    task.during_scan = lambda: task.lead.update("n2", 2, ready=False)
    assert await task.calls_of_step() == ["reset", "scan", "reset"]


async def test_rescan_during_a_scan_is_not_lost() -> None:
    task = Task()
    task.during_scan = task.rescan
    await task.step()
    assert "scan" in await task.calls_of_step()


async def test_wake_during_work_is_not_lost() -> None:
    task = Task()
    task.during_work = lambda: task.wake() if task.calls.count("work") == 1 else None
    async with running(task):
        await until(lambda: task.calls.count("work") == 2)


async def test_failures_are_retried_without_a_scan_and_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    task = Task()
    task.outcomes = [NotApplied("no quorum"), NotApplied("no quorum"), False]
    with caplog.at_level(logging.INFO):
        async with running(task):
            await until(lambda: task.calls.count("work") == 4)
    assert task.calls.count("scan") == 1
    assert caplog.messages == ["leader task failed, will retry"]


async def test_internal_error_ends_the_task() -> None:
    task = Task()
    task.outcomes = [KeyError("bug")]
    with pytest.raises(KeyError):
        await task.run()


async def test_scan_of_keys_covers_all_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader_loop, "PAGE_SIZE", 2)
    registry, keys = MemoryRegistry(), [f"a/{number}" for number in range(5)]
    for key in (*keys, "b/0"):
        await registry.write(Put(key, b""))
    assert [key async for key, _ in scan_keys(lambda: registry.store, "a/")] == keys
