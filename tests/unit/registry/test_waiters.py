"""Waiters: woken only by their topic, in batches, and released at shutdown."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from discovery import limits
from discovery.command import Command, Delete, Meta, Put, Register, StartHistory, encode
from discovery.model import Group, Instance
from discovery.registry import topics
from discovery.registry.topics import Topic
from discovery.registry.waiters import ChangeNotifier
from discovery.store import Store

LONG_S = 30.0


class NotifyingStore:
    """A store connected to a change notifier."""

    def __init__(self) -> None:
        self.store = Store()
        self.waiting = ChangeNotifier(lambda: self.store)
        self._index = 0
        self.do(StartHistory("h"))

    def do(self, command: Command) -> int:
        """Apply a command and return the new revision."""
        self._index += 1
        outcome = self.store.apply(encode(command), Meta(self._index, 1, 1_000))
        if outcome.group is not None:
            self.waiting.applied(outcome.group)
        return self.store.revision

    def put(self, key: str) -> int:
        return self.do(Put(key, b"v"))

    def register(self, id: str, service: str = "web") -> int:
        spec = Instance("default", service, id, ("10.0.0.1",))
        return self.do(Register(spec, True, None, True, 0, 0, 1))


@pytest.fixture
async def node() -> NotifyingStore:
    return NotifyingStore()


def start_waiter(node: NotifyingStore, topic: Topic, index: int, timeout_s: float = LONG_S) -> asyncio.Task[bool]:
    """Start a waiter as a task."""
    return asyncio.ensure_future(node.waiting.exceeds(topic, index, timeout_s))


async def run_loop(count: int = 8) -> None:
    """Let the event loop run a few iterations."""
    for _ in range(count):
        await asyncio.sleep(0)


async def test_waiter_returns_at_once_if_topic_already_changed(node: NotifyingStore) -> None:
    revision = node.put("a")
    assert await node.waiting.exceeds(topics.key("a"), revision - 1, LONG_S)


async def test_change_wakes_only_waiters_of_affected_topics(node: NotifyingStore) -> None:
    revision = node.register("web-0")
    affected = [topics.CATALOG, topics.service("default", "web"), topics.instance("default", "web", "web-1")]
    others = [topics.service("default", "db"), topics.instance("default", "web", "web-0"), topics.prefix("")]
    woken = [start_waiter(node, topic, revision) for topic in affected]
    asleep = [start_waiter(node, topic, revision) for topic in others]
    await run_loop()
    node.register("web-1")
    assert await asyncio.gather(*woken) == [True] * 3
    assert not any(task.done() for task in asleep)
    for task in asleep:
        task.cancel()


async def test_deletion_wakes_waiters(node: NotifyingStore) -> None:
    revision = node.put("a/b")
    woken = [start_waiter(node, topic, revision) for topic in (topics.key("a/b"), topics.prefix("a/"))]
    await run_loop()
    node.do(Delete("a/b"))
    assert await asyncio.gather(*woken) == [True, True]


async def test_waiter_times_out_without_change(node: NotifyingStore) -> None:
    assert not await node.waiting.exceeds(topics.key("a"), node.store.revision, 0.01)


async def test_waiter_with_future_index_is_not_woken_early(node: NotifyingStore) -> None:
    task = start_waiter(node, topics.key("a"), node.store.revision + 2)
    await run_loop()
    node.put("a")
    node.put("a")
    await run_loop()
    assert not task.done()
    node.put("a")
    assert await task


async def test_thousands_of_waiters_are_woken_in_batches(node: NotifyingStore) -> None:
    revision = node.put("a")
    tasks = [start_waiter(node, topics.key("a"), revision) for _ in range(limits.WOKEN_ANSWERS_MAX * 40)]
    await run_loop()
    node.put("a")
    await run_loop(3)
    assert 0 < sum(task.done() for task in tasks) <= 3 * limits.WOKEN_ANSWERS_MAX
    assert all(await asyncio.gather(*tasks))


async def test_compaction_wakes_waiters_of_missing_keys(node: NotifyingStore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "CHANGE_LOG_CHANGES_MAX", 8)
    revision = node.put("a")
    absent, present = start_waiter(node, topics.key("b"), revision), start_waiter(node, topics.key("a"), revision)
    await run_loop()
    for number in range(9):
        node.put(f"other{number}")
    assert await absent
    assert node.store.index_of_key("b") > revision
    assert not present.done()
    present.cancel()


async def test_state_replacement_wakes_waiters_of_changed_topics(node: NotifyingStore) -> None:
    other = NotifyingStore()
    for _ in range(3):
        other.put("a")
    moved, same = start_waiter(node, topics.key("a"), 1), start_waiter(node, topics.key("a"), 3)
    await run_loop()
    node.store = other.store
    node.waiting.replaced()
    assert await moved
    assert not same.done()
    same.cancel()


async def test_reached_waits_for_revision(node: NotifyingStore) -> None:
    await node.waiting.reached(node.store.revision)
    task = asyncio.ensure_future(node.waiting.reached(node.store.revision + 2))
    node.put("a")
    await run_loop()
    assert not task.done()
    node.put("a")
    await task


async def test_close_releases_all_waiters(node: NotifyingStore) -> None:
    tasks = [start_waiter(node, topics.key("a"), 0) for _ in range(3)]
    await run_loop()
    node.waiting.close()
    assert await asyncio.gather(*tasks) == [False] * 3
    assert not await node.waiting.exceeds(topics.key("a"), 0, LONG_S)


async def test_canceled_waiter_is_removed(node: NotifyingStore) -> None:
    task = start_waiter(node, topics.key("a"), 0)
    await run_loop()
    task.cancel()
    await run_loop()
    assert not node.waiting._topics
    node.put("a")


async def test_listeners_get_revisions_in_order_and_replacements(node: NotifyingStore) -> None:
    class Listener:
        def __init__(self) -> None:
            self.calls: list[Any] = []

        def applied(self, group: Group) -> None:
            self.calls.append(group.revision)

        def replaced(self) -> None:
            self.calls.append("replaced")

    listener = Listener()
    node.waiting.listeners.append(listener)
    revisions = [node.put("a"), node.put("b")]
    node.waiting.replaced()
    assert listener.calls == [*revisions, "replaced"]
