"""The cost of feeding many edges, in virtual time and without sockets."""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator
from typing import Any
from unittest import mock

import pytest

from discovery.api.watch import edge_feed, manager, pacing
from discovery.api.watch.encoding import CHUNK_BYTES, Format
from discovery.api.watch.manager import WatchManager
from discovery.api.watch.pacing import Pacer
from discovery.base.command import Put
from discovery.cluster.feed import edge_frames
from discovery.cluster.registry import topics
from harness.bench.arrivals import Arrivals
from harness.waiting import until

FEED = Format(sse=False, chunked=True, feed=True)


def rounds_in_10_s(edges: int) -> int:
    """Return how many of the changes, which are 5 ms apart, start a round."""
    pacer, rounds = Pacer(), 0
    for now in (step * 0.005 for step in range(2_000)):
        if not pacer.wait_s(now):
            pacer.count_round(edges, now)
            rounds += 1
    return rounds


def test_small_fleet_never_waits() -> None:
    assert rounds_in_10_s(15) == 2_000


@pytest.mark.parametrize("edges", [100, 333, 1_000])
def test_writes_per_second_do_not_grow_with_the_fleet(edges: int) -> None:
    assert rounds_in_10_s(edges) * edges / 10 == pytest.approx(pacing.WRITES_PER_S, rel=0.1)


def test_lone_change_does_not_wait_behind_the_status() -> None:
    pacer = Pacer()
    for second in range(10):
        pacer.count_round(1_000, second)
        assert not pacer.wait_s(second)


def test_pause_is_bounded_after_any_number_of_rounds_of_any_size() -> None:
    pacer = Pacer()
    for _ in range(100):
        pacer.count_round(100_000, 7.0)
    assert pacer.wait_s(7.0) == pacing.PAUSE_S_MAX


class Edge:
    """A fake connection that is both transport and protocol, and checks the order of the revisions."""

    writing_paused = False

    def __init__(self, revision: int) -> None:
        self.transport = self
        self.arrivals = Arrivals(revision)
        self.writes = 0

    def is_closing(self) -> bool:
        return False

    def write(self, data: bytes) -> None:
        self.writes += 1
        self.arrivals.receive(data, 0.0)


class Site:
    """A node whose clock stands still, and its edges."""

    def __init__(self, registry: Any) -> None:
        self.registry, self.now = registry, 0.0
        self.watches = WatchManager(registry, "cluster.local", lambda: self.now)
        self.edges: list[Edge] = []
        self.tasks: list[asyncio.Task[None]] = []

    async def connect(self, address: str) -> Edge:
        store = self.registry.store
        edge: Any = Edge(store.revision)

        async def run() -> None:
            with self.watches.watcher(topics.ANYTHING, FEED, edge, store.revision, store.history, address) as watcher:
                await watcher.run()

        self.edges.append(edge)
        self.tasks.append(asyncio.create_task(run()))
        await until(lambda: edge.writes)
        return edge

    async def settle(self) -> None:
        await until(lambda: not self.watches._busy)

    async def change(self, value: bytes = b"") -> None:
        await self.registry.write(Put("key", value))
        await self.settle()

    def current(self) -> list[Edge]:
        return [edge for edge in self.edges if edge.arrivals.revision == self.registry.store.revision]


@pytest.fixture
async def site(registry, monkeypatch) -> AsyncIterator[Site]:
    """Yield ten edges, with a change that waits for the next round."""
    monkeypatch.setattr(pacing, "WRITES_PER_S", 200)
    monkeypatch.setattr(manager, "TICK_S", 3_600)
    site = Site(registry)
    for number in range(10):
        await site.connect(f"10.0.0.{number}")
    for _ in range(20):
        await site.change()
    assert not site.current()
    yield site
    for task in site.tasks:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task
    assert not site.watches._feeds
    assert not site.watches._paused


async def test_waiting_changes_share_one_write_after_the_pause(site) -> None:
    before = [edge.writes for edge in site.edges]
    await site.change()
    site.now += pacing.PAUSE_S_MAX
    await until(lambda: site.current() == site.edges)
    assert [edge.writes - 1 for edge in site.edges] == before


async def test_hurried_edge_gets_the_changes_first_and_only_once(site) -> None:
    for number in (3, 5, 3):
        await site.change()
        site.watches.hurry(f"10.0.0.{number}")
        await site.settle()
        assert site.current() == [site.edges[number]]
    before = site.edges[0].writes
    await site.change()
    site.now += pacing.PAUSE_S_MAX
    await until(lambda: site.current() == site.edges)
    assert site.edges[0].writes == before + 1


async def test_edges_behind_a_proxy_are_not_all_hurried(site) -> None:
    for _ in range(manager.HURRIED_MAX + 1):
        await site.connect("10.0.1.1")
    await site.change()
    site.watches.hurry("10.0.1.1")
    await site.settle()
    assert not site.current()


async def test_edge_that_connects_during_a_pause_gets_each_revision_once(site) -> None:
    for number in range(3):
        await site.connect(f"10.0.1.{number}")
        await site.change()
    site.now += pacing.PAUSE_S_MAX
    await until(lambda: site.current() == site.edges)


async def test_status_takes_the_waiting_changes_along(site) -> None:
    """Otherwise an edge would report a staleness of 0 without them."""
    site.watches._tick()
    await site.settle()
    assert site.current() == site.edges


async def test_hurried_changes_do_not_pile_up_in_the_backlog(site) -> None:
    await site.change(os.urandom(CHUNK_BYTES))
    site.watches.hurry("10.0.0.0")
    await site.settle()
    assert site.current() == site.edges
    assert site.watches._backlog_bytes == 0


async def test_edges_that_catch_up_together_share_the_frames(registry, monkeypatch) -> None:
    monkeypatch.setattr(edge_feed, "REUSE_S", 0)
    store, encoder, start = registry.store, edge_feed.ChangeSetEncoder(), registry.store.revision
    for number in range(600):
        await registry.write(Put(f"key{number}", b""))
    with mock.patch.object(edge_frames, "change_sets_frame", wraps=edge_frames.change_sets_frame) as encode:
        for since in range(start, start + 10):
            edge = Arrivals(since)
            for chunk in encoder.encode(store, store.changes_since(since), FEED):
                edge.receive(chunk.data, 0.0)
            assert edge.revision == store.revision
    assert sum(len(call.args[1]) for call in encode.call_args_list) < 2 * 600
    await until(lambda: not encoder._shared.bytes)
