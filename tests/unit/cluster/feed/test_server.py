"""The feed server: synchronization, visibility of writes, and replacement of lagging workers."""

import asyncio
import os
import signal
import socket
import stat
import time
from unittest.mock import Mock

import pytest
from msgspec import structs

from discovery.base import limits
from discovery.base.command import Deregister, Grant, Meta, Put, Revoke, StartHistory, encode
from discovery.cluster.feed import frames, server
from discovery.cluster.feed.connection import kernel_pid
from discovery.cluster.feed.server import FeedHub, kill_worker
from discovery.cluster.store import Store
from harness.commands import leased
from harness.waiting import until


class Feed:
    """A hub on a store that the test writes to directly, without Raft."""

    def __init__(self, path, killed):
        self.path = path
        self.killed = killed
        self.hub = FeedHub(killed.append, time.monotonic, lambda sock: 0)
        self.store = Store()
        self.index = 0
        self.write(StartHistory("h1"))
        self.hub.set_store(self.store)

    def write(self, command):
        self.index += 1
        outcome = self.store.apply(encode(command), Meta(self.index, 1, 1_000))
        if outcome.group is not None:
            self.hub.publish(outcome.group)
        return outcome.result

    def restarted(self, store=None):
        """Simulate a new node process, whose hub does not know the workers yet."""
        self.hub = FeedHub(self.killed.append, time.monotonic, lambda sock: 0)
        self.store = Store() if store is None else store
        return self.hub


@pytest.fixture
async def feed(tmp_path):
    fixture = Feed(str(tmp_path / "feed"), [])
    await fixture.hub.start(fixture.path)
    yield fixture
    await fixture.hub.stop()


def copy(store):
    return Store.load(store.snapshot().chunks())


def counted(feed, *workers):
    """Return a condition that holds once the hub waits for these workers."""
    return lambda: all(first.has_copy() and first.pid in feed.hub._on_port for first in workers)


async def test_changes_of_one_iteration_are_sent_in_one_write(feed, worker, monkeypatch):
    first = await worker(feed.path)
    await until(counted(feed, first))
    [connection] = feed.hub._connections
    await until(lambda: not connection._unsent)
    transport = Mock(wraps=connection._transport)
    monkeypatch.setattr(connection, "_transport", transport)
    for number in range(50):
        feed.write(leased(f"i{number}"))
    assert await feed.hub.visible(feed.store.revision, 30)
    [write] = transport.writelines.call_args_list
    [batch] = write.args
    assert len(batch) == 50


async def test_new_worker_gets_full_copy_then_changes(feed, worker):
    for number in range(600):
        feed.write(leased(f"i{number}"))
    first = await worker(feed.path)
    await until(lambda: first.revision == 600)
    assert first.ids == {f"i{number}" for number in range(600)}
    feed.write(leased("new"))
    feed.write(Deregister("default", "web", "i0"))
    await until(lambda: first.revision == 602)
    assert "new" in first.ids
    assert "i0" not in first.ids
    assert first.kinds() == ["Begin", "Items", "Items", "Items", "End", "Changes", "Changes"]


async def test_changes_during_full_copy_are_sent_after_it(feed, worker):
    for number in range(3_000):
        feed.write(leased(f"i{number}"))
    first = await worker(feed.path)
    await until(lambda: first.frames)
    feed.write(leased("during"))
    await until(lambda: first.revision == 3_001)
    assert len(first.ids) == 3_001
    assert first.kinds()[-2:] == ["End", "Changes"]


async def test_reconnecting_worker_resumes(feed, worker):
    feed.write(leased("a"))
    first = await worker(feed.path)
    await until(lambda: first.revision == 1)
    await first.close()
    feed.write(leased("b"))
    first.frames.clear()
    await first.connect(feed.path)
    await until(lambda: first.revision == 2)
    assert first.kinds() == ["Resume", "Changes"]
    assert first.ids == {"a", "b"}


async def test_worker_with_compacted_revision_gets_full_copy(feed, worker, monkeypatch):
    monkeypatch.setattr(limits, "CHANGE_LOG_CHANGES_MAX", 2_000)
    feed.write(leased("a"))
    first = await worker(feed.path)
    await until(lambda: first.revision == 1)
    await first.close()
    for number in range(limits.CHANGE_LOG_CHANGES_MAX + 10):
        feed.write(leased(f"i{number % 2_000}", ttl_ms=10_000 + number))
    assert feed.store.floor > 1
    first.frames.clear()
    await first.connect(feed.path)
    await until(lambda: first.revision == feed.store.revision)
    assert first.kinds()[0] == "Begin"
    assert len(first.ids) == 2_001


async def test_node_behind_worker_sends_only_state_until_caught_up(feed, worker):
    for number in range(3):
        feed.write(leased(f"i{number}"))
    early = copy(feed.store)
    late = [leased(f"j{number}") for number in range(3)]
    for command in late:
        feed.write(command)
    first = await worker(feed.path)
    await until(lambda: first.revision == 6)
    await first.close()
    await feed.hub.stop()
    restarted = feed.restarted(early)
    await restarted.start(feed.path)
    restarted.set_store(early)
    first.frames.clear()
    first.bound = True
    await first.connect(feed.path)
    fresh = await worker(feed.path)
    for command in late[:2]:
        feed.write(command)
    restarted.publish_state(True, 0)
    await until(lambda: first.frames and fresh.frames)
    assert {type(frame) for frame in first.frames + fresh.frames} == {frames.State}
    assert {frame.revision for frame in first.frames} == {0}
    feed.write(late[2])
    await until(lambda: first.kinds() and fresh.ids)
    assert first.kinds() == ["Resume"]
    assert fresh.ids == first.ids
    assert first.revision == fresh.revision == 6


async def test_worker_ahead_of_node_keeps_serving_and_replacement_gets_older_state(feed, worker):
    """During an outage the node may never catch up. Slightly older DNS data is better than none."""
    feed.write(leased("a"))
    early = copy(feed.store)
    feed.write(leased("b"))
    first = await worker(feed.path, 4711)
    await until(lambda: first.revision == 2)
    await first.close()
    await feed.hub.stop()
    restarted = feed.restarted(early)
    await restarted.start(feed.path)
    restarted.set_workers([(0, 4711), (1, 4712)])
    restarted.set_store(early)
    first.bound = True
    await first.connect(feed.path)
    restarted.set_workers([(0, 4711), (1, 4713)])
    second = await worker(feed.path, 4713)
    await until(lambda: second.frames)
    assert restarted.workers() == [(0, 2, True), (0, None, False)]
    assert restarted.lagging_workers() == ["1 DNS worker(s) are starting"]
    restarted.publish_state(False, 60_000)
    await first.close()
    restarted.set_workers([(1, 4713), (0, 4714)])
    restarted.publish_state(False, 60_000)
    await until(lambda: second.ids == {"a"} and second.frames[-1] == frames.State(False, 60_000, 1, counted=True))


async def test_interrupted_full_copy_restarts(feed, worker):
    """A worker cannot resume from a partial copy."""
    for number in range(3_000):
        feed.write(leased(f"i{number}"))
    first = await worker(feed.path)
    await until(lambda: first.frames)
    feed.hub.set_store(feed.store)
    feed.write(leased("during"))
    await until(lambda: first.revision == 3_001)
    assert len(first.ids) == 3_001
    assert first.kinds().count("Begin") == 2
    assert "Resume" not in first.kinds()
    feed.hub.set_store(feed.store)
    await until(lambda: first.kinds()[-1] == "Resume")


async def test_no_copy_is_sent_before_bootstrap(tmp_path, worker):
    hub = FeedHub(lambda pid: None, time.monotonic, lambda sock: 0)
    await hub.start(str(tmp_path / "feed"))
    store = Store()
    hub.set_store(store)
    first = await worker(str(tmp_path / "feed"))
    await until(lambda: first.frames)
    assert first.kinds() == []
    store.apply(encode(StartHistory("h")), Meta(1, 1, 1))
    hub.set_store(store)
    await until(lambda: first.kinds() == ["Begin", "End"])
    await hub.stop()


async def test_new_history_sends_full_copy(feed, worker):
    feed.write(leased("a"))
    first = await worker(feed.path)
    await until(lambda: first.revision == 1)
    other = Store()
    other.apply(encode(StartHistory("h2")), Meta(1, 1, 1))
    for number in range(3):
        other.apply(encode(leased(f"n{number}")), Meta(2 + number, 1, 1))
    feed.hub.set_store(other)
    await until(lambda: first.history == "h2" and first.revision == 3)
    assert first.ids == {"n0", "n1", "n2"}


async def test_snapshot_install_resumes_when_change_log_allows(feed, worker):
    feed.write(leased("a"))
    first = await worker(feed.path)
    await until(lambda: first.revision == 1)
    ahead = copy(feed.store)
    ahead.apply(encode(leased("b")), Meta(9, 1, 1))
    first.frames.clear()
    feed.hub.set_store(ahead)
    await until(lambda: first.revision == 2)
    assert first.kinds() == ["Resume", "Changes"]


async def test_oversized_revision_is_sent_as_full_copy(feed, worker, monkeypatch):
    """Everything attached to one lease is removed in one revision, however large."""
    feed.write(Grant(7, 60_000))
    for number in range(200):
        feed.write(leased(f"i{number}", None, join=7))
    feed.write(leased("stays"))
    first = await worker(feed.path)
    await until(lambda: first.has_copy() and len(first.ids) == 201 and first.pid in feed.hub._on_port)
    monkeypatch.setattr(limits, "FEED_FRAME_BYTES_MAX", 2_000)
    revision = feed.write(Revoke(7)).revision
    assert await feed.hub.visible(revision)
    assert first.ids == {"stays"}
    late = await worker(feed.path)
    await until(late.has_copy)
    assert late.ids == {"stays"}
    feed.write(leased("new"))
    await until(lambda: first.ids == late.ids == {"stays", "new"})


async def test_key_changes_advance_revision_through_state_frame(feed, worker):
    first = await worker(feed.path)
    await until(lambda: first.kinds())
    feed.write(Put("k", b"1"))
    feed.hub.publish_state(True, 0)
    await until(lambda: first.revision == 1)
    assert first.kinds() == ["Begin", "End"]


async def test_state_frame_reports_leader_and_staleness(feed, worker):
    first = await worker(feed.path)
    await until(lambda: first.kinds())
    feed.hub.publish_state(False, 1_500)
    await until(lambda: frames.State(False, 1_500, 0, counted=True) in first.frames)
    feed.hub.publish_state(True, 0)
    await until(lambda: first.frames[-1] == frames.State(True, 0, 0, counted=True))


async def test_visible_waits_for_slowest_worker(feed, worker):
    quick, slow = await worker(feed.path), await worker(feed.path)
    await until(counted(feed, quick, slow))
    slow.silent = True
    revision = feed.write(leased("a")).revision
    waiting = asyncio.ensure_future(feed.hub.visible(revision))
    await until(lambda: slow.revision == revision)
    assert not waiting.done()
    slow.send(frames.Ack(revision))
    assert await waiting


async def test_visible_times_out_and_lagging_worker_is_killed(feed, worker):
    first = await worker(feed.path)
    await until(counted(feed, first))
    first.silent = True
    begin = time.monotonic()
    revision = feed.write(leased("a")).revision
    assert not await feed.hub.visible(revision)
    assert -0.1 < time.monotonic() - begin - limits.VISIBLE_TIMEOUT_S < 3
    await until(lambda: feed.killed == [first.pid])
    assert await feed.hub.visible(revision), "the killed worker must no longer count"


async def test_worker_is_not_lagging_before_visibility_timeout(feed, worker):
    """Otherwise ``/readyz`` would fail whenever a write is in flight to a worker."""
    first = await worker(feed.path)
    await until(counted(feed, first))
    now = time.monotonic()
    feed.hub.clock = lambda: now
    first.silent = True
    feed.write(leased("a"))
    assert not feed.hub.lagging_workers()
    now += limits.VISIBLE_TIMEOUT_S
    assert feed.hub.lagging_workers() == [f"DNS worker 0 (pid {first.pid}) serves revision 0 of 1"]


async def test_lagging_worker_is_killed_without_waiters(feed, worker):
    first = await worker(feed.path)
    await until(counted(feed, first))
    first.silent = True
    feed.write(leased("a"))
    await until(lambda: feed.killed == [first.pid], timeout_s=30)


async def test_slow_worker_that_makes_progress_is_not_killed(feed, worker, monkeypatch):
    """A node that is catching up outruns all its workers. Killing them would stop DNS entirely."""
    monkeypatch.setattr(limits, "VISIBLE_TIMEOUT_S", 0.3)
    first = await worker(feed.path)
    await until(lambda: first.has_copy() and not feed.hub.lagging_workers())
    first.silent = True
    for number in range(10):
        feed.write(leased(f"i{number}"))
    for revision in range(1, 11):
        await asyncio.sleep(0.1)
        first.send(frames.Ack(revision))
    assert await feed.hub.visible(10)
    assert feed.killed == []
    feed.write(leased("j"))
    await until(lambda: feed.killed == [first.pid], timeout_s=30)


async def test_repeated_acknowledgment_extends_the_deadline(feed, worker):
    first = await worker(feed.path)
    await until(counted(feed, first))
    [connection], now = feed.hub._connections, time.monotonic()
    first.silent, feed.hub.clock = True, lambda: now
    feed.write(leased("a"))
    deadline = connection.next_deadline()
    now += limits.VISIBLE_TIMEOUT_S / 2
    first.send(frames.Ack(connection.acked))
    await until(lambda: connection.next_deadline() > deadline)
    assert not await feed.hub.visible(feed.store.revision, 0)


async def test_full_copy_has_no_deadline_while_worker_reads(feed, monkeypatch):
    """Sending a million instances takes more than half a minute."""
    monkeypatch.setattr(frames, "ITEMS_PER_FRAME", 16)
    command, meta = leased("i0"), tuple((key, 1_000 * "x") for key in "abcd")
    for number in range(1_000):
        instance = structs.replace(command.instance, id=f"i{number}", meta=meta)
        feed.write(structs.replace(command, instance=instance, new_lease=number + 1))
    now = time.monotonic()
    feed.hub.clock = lambda: now
    loop, read = asyncio.get_running_loop(), 0
    with socket.socket(socket.AF_UNIX) as sock:
        sock.connect(feed.path)
        sock.setblocking(False)
        sock.send(frames.encode(frames.Hello(0, 4711)))
        await until(lambda: feed.hub._connections and next(iter(feed.hub._connections)).phase == "copying")
        [connection] = feed.hub._connections
        for part in (1.5, 3.0):  # MB; more than the socket buffers hold
            now += limits.FEED_SYNC_S_MAX * 0.9
            while read < part * 1e6:
                data = await loop.sock_recv(sock, 65_536)
                assert data, "the hub has closed the connection"
                read += len(data)
            await until(lambda now=now: not connection.is_overdue(now + 1))
        assert connection.is_overdue(now + limits.FEED_SYNC_S_MAX)


async def test_each_visibility_waiter_has_its_own_timeout(feed):
    feed.hub.set_workers([(0, 4711)])
    revision = feed.write(leased("a")).revision
    long, medium, short = (asyncio.ensure_future(feed.hub.visible(revision, seconds)) for seconds in (600, 0.1, 0.01))
    assert [await short, await medium] == [False, False]
    assert not long.done()
    feed.hub.set_workers([])
    assert await long


async def test_workers_listed_at_startup_count_before_connecting(feed, worker):
    feed.hub.set_workers([(0, 4711), (1, 4712)])
    revision = feed.write(leased("a")).revision
    assert not await feed.hub.visible(revision, timeout_s=0.05)
    assert len(feed.hub.lagging_workers()) == 2
    assert feed.hub.workers() == [(0, None, False), (1, None, False)]
    waiting = asyncio.ensure_future(feed.hub.visible(revision))
    await worker(feed.path, 4711)
    await worker(feed.path, 4712)
    assert await waiting
    assert feed.hub.lagging_workers() == []
    assert [status[1:] for status in feed.hub.workers()] == [(revision, True)] * 2


async def test_replacement_counts_from_first_ack(feed, worker):
    feed.hub.set_workers([(0, 4711)])
    first = await worker(feed.path, 4711)
    await until(lambda: not feed.hub.lagging_workers())
    await first.close()
    feed.hub.set_workers([])
    feed.hub.set_workers([(0, 4799)])
    revision = feed.write(leased("a")).revision
    async with asyncio.timeout(limits.VISIBLE_TIMEOUT_S / 2):
        assert await feed.hub.visible(revision)
    assert feed.hub.lagging_workers() == ["1 DNS worker(s) are starting"]
    second = await worker(feed.path, 4799)
    await until(lambda: not feed.hub.lagging_workers())
    second.silent = True
    revision = feed.write(leased("b")).revision
    assert not await feed.hub.visible(revision, timeout_s=0.05)


async def test_replacement_is_notified_when_it_may_bind(feed, worker):
    first = await worker(feed.path)
    await until(lambda: first.kinds() == ["Begin", "End"])
    acked = first.frames.index(next(frame for frame in first.frames if isinstance(frame, frames.End)))
    await until(lambda: any(isinstance(frame, frames.State) and frame.counted for frame in first.frames[acked:]))


async def test_replacement_is_not_notified_before_it_counts(feed, worker):
    feed.hub.set_workers([(0, 4711)])
    feed.hub.set_workers([(0, 4799)])
    second = await worker(feed.path, 4799)
    second.silent = True  # its acknowledgment is still in flight
    await until(lambda: second.kinds() == ["Begin", "End"])
    feed.hub.publish_state(True, 0)
    assert await feed.hub.visible(feed.write(leased("a")).revision, timeout_s=0.05), "no worker is on the port"
    await until(lambda: isinstance(second.frames[-1], frames.Changes))
    assert not any(isinstance(frame, frames.State) and frame.counted for frame in second.frames)
    second.send(frames.Ack(feed.store.revision))
    await until(lambda: isinstance(second.frames[-1], frames.State) and second.frames[-1].counted)
    assert not await feed.hub.visible(feed.write(leased("b")).revision, timeout_s=0.05)


async def test_node_behind_worker_does_not_let_it_bind(feed, worker):
    """The worker may still lack writes that the previous node process acknowledged without it."""
    feed.write(leased("a"))
    first = await worker(feed.path, 4711)
    await until(lambda: first.ids == {"a"})
    await first.close()
    await feed.hub.stop()
    restarted = feed.restarted()
    await restarted.start(feed.path)
    restarted.set_workers([(0, 4711)])
    feed.write(StartHistory("h1"))
    restarted.set_store(feed.store)
    await first.connect(feed.path)
    restarted.publish_state(True, 0)
    await until(lambda: first.frames[-1] == frames.State(True, 0, 0))


async def test_disconnected_worker_still_counts(feed, worker):
    feed.hub.set_workers([(0, 4711)])
    first = await worker(feed.path, 4711)
    await until(lambda: not feed.hub.lagging_workers())
    await first.close()
    await until(lambda: feed.hub.lagging_workers() == ["DNS worker 0 (pid 4711) is not connected"])
    assert not await feed.hub.visible(feed.write(leased("a")).revision, timeout_s=0.05)


async def test_listed_worker_that_never_connects_is_killed(feed, monkeypatch):
    monkeypatch.setattr(limits, "WORKER_CONNECT_S_MAX", 0.05)
    feed.hub.set_workers([(0, 4711)])
    await until(lambda: feed.killed == [4711])


@pytest.mark.parametrize("host_too", [False, True])
async def test_node_stall_does_not_kill_workers(feed, worker, monkeypatch, host_too):
    monkeypatch.setattr(limits, "VISIBLE_TIMEOUT_S", 0.1)
    monkeypatch.setattr(server, "STALL_S", 0.05)
    first = await worker(feed.path)
    await until(counted(feed, first))
    first.silent = True
    revision = feed.write(leased("a")).revision
    await until(lambda: first.revision == revision)
    if not host_too:
        first.send(frames.Ack(revision))
    stalled = time.monotonic() + 0.25
    while time.monotonic() < stalled:  # this test and the hub share the loop: nothing else runs now
        pass
    await asyncio.sleep(0.06)
    first.send(frames.Ack(revision))
    await asyncio.sleep(0.2)
    assert feed.killed == []


async def test_stats_are_stored_by_worker_index(feed, worker):
    first = await worker(feed.path)
    samples = (frames.Sample("queries_total", (("protocol", "udp"),), 3.0),)
    first.send(frames.Stats(samples))
    await until(lambda: feed.hub.stats() == {0: samples})


@pytest.mark.parametrize(
    "data",
    [b"\xff\xff\xff\xff", b"\x00\x00\x00\x03abc", frames.encode(frames.Ack(99)), frames.encode(frames.Hello(0, 1))],
    ids=["huge", "garbage", "ack of unsent revision", "duplicate hello"],
)
async def test_protocol_error_closes_only_that_connection(feed, worker, data):
    good, bad = await worker(feed.path), await worker(feed.path)
    await until(counted(feed, good, bad))
    bad.write(data)
    await until(lambda: bad.closed)
    revision = feed.write(leased("a")).revision
    assert await feed.hub.visible(revision)
    assert "a" in good.ids


async def test_connection_without_hello_times_out(feed, monkeypatch):
    monkeypatch.setattr(limits, "FEED_HELLO_S_MAX", 0.05)
    reader, writer = await asyncio.open_unix_connection(feed.path)
    assert await reader.read(1) == b""
    writer.close()


async def test_connections_above_limit_are_rejected(feed, monkeypatch):
    monkeypatch.setattr(limits, "FEED_CONNECTIONS_MAX", 1)
    _, first = await asyncio.open_unix_connection(feed.path)
    reader, second = await asyncio.open_unix_connection(feed.path)
    assert await reader.read(1) == b""
    first.close()
    second.close()


async def test_worker_with_full_backlog_is_disconnected(feed, monkeypatch):
    monkeypatch.setattr(limits, "FEED_BACKLOG_BYTES_MAX", 10_000)
    sock = socket.socket(socket.AF_UNIX)
    sock.connect(feed.path)
    sock.send(frames.encode(frames.Hello(0, 4711, "h1", 0, view_format=frames.FORMAT)))
    await until(lambda: feed.hub.lagging_workers() == [] and feed.hub.stats())
    for number in range(5_000):
        feed.write(leased(f"i{number}"))
        if number % 500 == 0:
            await asyncio.sleep(0)
    await until(lambda: not feed.hub.stats())
    sock.close()


async def test_socket_is_private_and_removed_on_stop(tmp_path):
    path = tmp_path / "feed"
    path.touch()  # left behind by a process that was killed
    hub = FeedHub(lambda pid: None)
    await hub.start(str(path))
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    await hub.stop()
    assert not path.exists()


def test_kernel_pid_returns_peer_process():
    here, there = socket.socketpair(socket.AF_UNIX)
    assert kernel_pid(here) == os.getpid()
    here.close()
    there.close()


def test_kill_worker_spares_own_process_init_and_process_groups(monkeypatch):
    sent = []  # if the guard broke, a real call with -1 would kill all of the user's processes
    monkeypatch.setattr(os, "kill", lambda pid, number: sent.append((pid, number)))
    worker = os.getpid() + 1
    for pid in (os.getpid(), 1, 0, -1, worker):
        kill_worker(pid)
    assert sent == [(worker, signal.SIGKILL)]
