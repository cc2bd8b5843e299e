"""Waiting for a change: woken by what was waited for and by nothing else, in portions, and let go at the end."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from discovery import limits
from discovery.command import Command, Delete, Meta, Put, Register, StartHistory, encode
from discovery.model import Group, Instance
from discovery.registry import topics
from discovery.registry.topics import Topic
from discovery.registry.waiters import WAKES_PER_ITERATION, ChangeNotifier
from discovery.store import Store

LONG_S = 30.0


class Applied:
    """A state machine whose groups go to those that wait."""

    def __init__(self) -> None:
        self.store = Store()
        self.waiting = ChangeNotifier(lambda: self.store)
        self._index = 0
        self.do(StartHistory("h"))

    def do(self, command: Command) -> int:
        """Apply a command; the revision then."""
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
async def node() -> Applied:
    return Applied()


def waits(node: Applied, topic: Topic, index: int, timeout_s: float = LONG_S) -> asyncio.Task[bool]:
    """Somebody who waits, as a task."""
    return asyncio.ensure_future(node.waiting.exceeds(topic, index, timeout_s))


async def turns(count: int = 8) -> None:
    """Let the loop turn."""
    for _ in range(count):
        await asyncio.sleep(0)


async def test_what_has_changed_already_is_not_waited_for(node: Applied) -> None:
    revision = node.put("a")
    assert await node.waiting.exceeds(topics.key("a"), revision - 1, LONG_S)


async def test_a_change_wakes_those_that_wait_for_it_and_nobody_else(node: Applied) -> None:
    revision = node.register("web-0")
    mine = [topics.CATALOG, topics.service("default", "web"), topics.instance("default", "web", "web-1")]
    others = [topics.service("default", "db"), topics.instance("default", "web", "web-0"), topics.prefix("")]
    woken = [waits(node, topic, revision) for topic in mine]
    asleep = [waits(node, topic, revision) for topic in others]
    await turns()
    node.register("web-1")
    assert await asyncio.gather(*woken) == [True] * 3
    assert not any(task.done() for task in asleep)
    for task in asleep:
        task.cancel()


async def test_a_deletion_wakes(node: Applied) -> None:
    revision = node.put("a/b")
    woken = [waits(node, topic, revision) for topic in (topics.key("a/b"), topics.prefix("a/"))]
    await turns()
    node.do(Delete("a/b"))
    assert await asyncio.gather(*woken) == [True, True]


async def test_nothing_for_the_time_of_the_wait_is_said(node: Applied) -> None:
    assert not await node.waiting.exceeds(topics.key("a"), node.store.revision, 0.01)


async def test_who_knows_a_later_index_than_ours_is_not_woken_before_it(node: Applied) -> None:
    task = waits(node, topics.key("a"), node.store.revision + 2)
    await turns()
    node.put("a")
    node.put("a")
    await turns()
    assert not task.done()
    node.put("a")
    assert await task


async def test_thousands_are_woken_in_portions_and_all_of_them(node: Applied) -> None:
    revision = node.put("a")
    tasks = [waits(node, topics.key("a"), revision) for _ in range(WAKES_PER_ITERATION * 40)]
    await turns()
    node.put("a")
    await turns(3)
    assert 0 < sum(task.done() for task in tasks) <= 3 * WAKES_PER_ITERATION
    assert all(await asyncio.gather(*tasks))


async def test_the_compaction_floor_wakes_those_that_wait_for_what_is_not_there(
    node: Applied, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "CHANGE_LOG_CHANGES_MAX", 8)
    revision = node.put("a")
    absent, present = waits(node, topics.key("b"), revision), waits(node, topics.key("a"), revision)
    await turns()
    for number in range(9):
        node.put(f"other{number}")
    assert await absent
    assert node.store.index_of_key("b") > revision
    assert not present.done()
    present.cancel()


async def test_another_state_wakes_those_that_it_moved(node: Applied) -> None:
    other = Applied()
    for _ in range(3):
        other.put("a")
    moved, same = waits(node, topics.key("a"), 1), waits(node, topics.key("a"), 3)
    await turns()
    node.store = other.store
    node.waiting.replaced()
    assert await moved
    assert not same.done()
    same.cancel()


async def test_who_waits_for_a_revision_gets_it(node: Applied) -> None:
    await node.waiting.reached(node.store.revision)
    task = asyncio.ensure_future(node.waiting.reached(node.store.revision + 2))
    node.put("a")
    await turns()
    assert not task.done()
    node.put("a")
    await task


async def test_when_the_node_ends_all_are_let_go_and_nobody_waits_any_more(node: Applied) -> None:
    tasks = [waits(node, topics.key("a"), 0) for _ in range(3)]
    await turns()
    node.waiting.close()
    assert await asyncio.gather(*tasks) == [False] * 3
    assert not await node.waiting.exceeds(topics.key("a"), 0, LONG_S)


async def test_who_gives_up_is_forgotten(node: Applied) -> None:
    task = waits(node, topics.key("a"), 0)
    await turns()
    task.cancel()
    await turns()
    assert not node.waiting._topics
    node.put("a")


async def test_followers_are_told_of_every_revision_in_order_and_of_another_state(node: Applied) -> None:
    class Told:
        def __init__(self) -> None:
            self.of: list[Any] = []

        def applied(self, group: Group) -> None:
            self.of.append(group.revision)

        def replaced(self) -> None:
            self.of.append("another")

    told = Told()
    node.waiting.listeners.append(told)
    wanted = [node.put("a"), node.put("b")]
    node.waiting.replaced()
    assert told.of == [*wanted, "another"]
