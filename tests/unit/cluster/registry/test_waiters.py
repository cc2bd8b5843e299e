"""Waiters: woken only by their topic, in batches, and released at shutdown."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from discovery.base import limits
from discovery.base.command import Delete, Grant, Put
from discovery.base.model import ChangeSet
from discovery.cluster.registry import topics
from discovery.cluster.registry.topics import Topic
from harness.api.registry import MemoryRegistry

LONG_S = 30.0


@pytest.fixture
def registry() -> MemoryRegistry:
    return MemoryRegistry()


def put(registry: MemoryRegistry, key: str) -> int:
    return registry.apply(Put(key, b"v")).revision


async def exceeds(registry: MemoryRegistry, topic: Topic, index: int, timeout_s: float) -> bool:
    """Wait as a blocking query does, and return False on timeout or shutdown."""
    waiter = registry.waiting.add_waiter(topic, index)
    if waiter is None:
        return not registry.waiting.closed
    try:
        return await asyncio.wait_for(waiter.future, timeout_s)
    except TimeoutError:
        return False
    finally:
        waiter.close()


def start_waiter(registry: MemoryRegistry, topic: Topic, index: int, timeout_s: float = LONG_S) -> asyncio.Task[bool]:
    """Start a waiter as a task."""
    return asyncio.ensure_future(exceeds(registry, topic, index, timeout_s))


async def run_loop(count: int = 8) -> None:
    """Let the event loop run a few iterations."""
    for _ in range(count):
        await asyncio.sleep(0)


async def test_waiter_returns_at_once_if_topic_already_changed(registry: MemoryRegistry) -> None:
    revision = put(registry, "a")
    assert await exceeds(registry, topics.key("a"), revision - 1, LONG_S)


async def test_change_wakes_only_waiters_of_affected_topics(registry: MemoryRegistry) -> None:
    revision = registry.register("web-0").revision
    affected = [topics.CATALOG, topics.service("default", "web"), topics.instance("default", "web", "web-1")]
    others = [topics.service("default", "db"), topics.instance("default", "web", "web-0"), topics.prefix("")]
    woken = [start_waiter(registry, topic, revision) for topic in affected]
    asleep = [start_waiter(registry, topic, revision) for topic in others]
    await run_loop()
    registry.register("web-1")
    assert await asyncio.gather(*woken) == [True] * 3
    assert not any(task.done() for task in asleep)
    for task in asleep:
        task.cancel()


async def test_deletion_wakes_waiters(registry: MemoryRegistry) -> None:
    revision = put(registry, "a/b")
    woken = [start_waiter(registry, topic, revision) for topic in (topics.key("a/b"), topics.prefix("a/"))]
    await run_loop()
    registry.apply(Delete("a/b"))
    assert await asyncio.gather(*woken) == [True, True]


async def test_waiter_times_out_without_change(registry: MemoryRegistry) -> None:
    assert not await exceeds(registry, topics.key("a"), registry.store.revision, 0.01)


async def test_waiter_with_future_index_is_not_woken_early(registry: MemoryRegistry) -> None:
    task = start_waiter(registry, topics.key("a"), registry.store.revision + 2)
    await run_loop()
    put(registry, "a")
    put(registry, "a")
    await run_loop()
    assert not task.done()
    put(registry, "a")
    assert await task


async def test_thousands_of_waiters_are_woken_in_batches(registry: MemoryRegistry) -> None:
    revision = put(registry, "a")
    tasks = [start_waiter(registry, topics.key("a"), revision) for _ in range(limits.WOKEN_ANSWERS_MAX * 40)]
    await run_loop()
    put(registry, "a")
    await run_loop(3)
    assert 0 < sum(task.done() for task in tasks) <= 3 * limits.WOKEN_ANSWERS_MAX
    assert all(await asyncio.gather(*tasks))


async def test_compaction_wakes_waiters_of_missing_keys(
    registry: MemoryRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "CHANGE_LOG_CHANGES_MAX", 8)
    revision = put(registry, "a")
    absent, present = (
        start_waiter(registry, topics.key("b"), revision),
        start_waiter(registry, topics.key("a"), revision),
    )
    await run_loop()
    for number in range(9):
        put(registry, f"other{number}")
    assert await absent
    assert registry.store.index_of_key("b") > revision
    assert not present.done()
    present.cancel()


async def test_state_replacement_wakes_waiters_of_changed_topics(registry: MemoryRegistry) -> None:
    other = MemoryRegistry()
    for _ in range(3):
        put(other, "a")
    moved, same = start_waiter(registry, topics.key("a"), 1), start_waiter(registry, topics.key("a"), 3)
    await run_loop()
    registry.store = other.store
    registry.waiting.replaced()
    assert await moved
    assert not same.done()
    same.cancel()


async def test_reached_waits_for_revision(registry: MemoryRegistry) -> None:
    await registry.waiting.reached(registry.store.revision)
    task = asyncio.ensure_future(registry.waiting.reached(registry.store.revision + 2))
    put(registry, "a")
    await run_loop()
    assert not task.done()
    put(registry, "a")
    await task


async def test_close_releases_all_waiters(registry: MemoryRegistry) -> None:
    tasks = [start_waiter(registry, topics.key("a"), 0) for _ in range(3)]
    await run_loop()
    registry.waiting.close()
    assert await asyncio.gather(*tasks) == [False] * 3
    assert not await exceeds(registry, topics.key("a"), 0, LONG_S)


async def test_canceled_waiter_is_removed(registry: MemoryRegistry) -> None:
    task = start_waiter(registry, topics.key("a"), 0)
    await run_loop()
    task.cancel()
    await run_loop()
    assert not registry.waiting._topics
    put(registry, "a")


async def test_listeners_get_revisions_in_order_and_replacements(registry: MemoryRegistry) -> None:
    class Listener:
        def __init__(self) -> None:
            self.calls: list[Any] = []

        def applied(self, change_set: ChangeSet) -> None:
            self.calls.append(change_set.revision)

        def replaced(self) -> None:
            self.calls.append("replaced")

    listener = Listener()
    registry.waiting.listeners.append(listener)
    revisions = [put(registry, "a"), put(registry, "b")]
    registry.waiting.replaced()
    assert listener.calls == [*revisions, "replaced"]


async def test_catalog_listeners_miss_only_clients_keys_without_a_lease(registry: MemoryRegistry) -> None:
    calls: list[Any] = []
    listener: Any = SimpleNamespace(
        applied=lambda change_set: calls.append(change_set.changes[0].name),
        replaced=lambda: calls.append("replaced"),
    )
    registry.waiting.on_close.append(lambda: calls.append("closed"))
    registry.waiting.catalog_listeners.append(listener)
    registry.apply(Grant(7, 60_000))
    for command in (Put("a", b""), Put("consul/kv/a", b""), Delete("a"), Put("leased", b"", 7), Put("consul/x", b"")):
        assert registry.apply(command).changed
    registry.register("web-0")
    registry.waiting.replaced()
    registry.waiting.close()
    assert calls == ["leased", "consul/x", "web-0", "replaced", "closed"]
