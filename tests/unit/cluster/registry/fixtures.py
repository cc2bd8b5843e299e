"""Fixtures that run complete registries in this process, on Raft members with real sockets and disks."""

import asyncio
import contextlib
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest

from discovery.base import feature_levels
from discovery.cluster.feed import frames
from discovery.cluster.feed.server import FeedHub
from discovery.cluster.raft import Raft, RaftConfig
from discovery.cluster.raft.admin import MemberHooks
from discovery.cluster.raft.protocol.types import RaftSettings
from discovery.cluster.registry.service import Registry
from discovery.daemon.node.member_reaper import MemberReaper
from harness.waiting import until

__all__ = ["_followers", "_leader", "member", "start_members", "worker"]

# Generous timeouts, so that a late timer on a busy machine does not cause an election.
SETTINGS = RaftSettings(election_min_s=1.0, election_max_s=2.0, fallback_s=2.0)


class SkewedClock:
    """The monotonic clock plus an offset that a test can advance."""

    def __init__(self) -> None:
        self.ahead_s = 0.0

    def __call__(self) -> float:
        return time.monotonic() + self.ahead_s


class Node:
    """One member with its registry."""

    def __init__(
        self, name: str, raft: Raft, registry: Registry, hub: FeedHub, clock: SkewedClock, failures: list[str]
    ) -> None:
        self.name, self.raft, self.registry, self.hub, self.clock = name, raft, registry, hub, clock
        self.failures = failures
        self.feed = ""
        self.killed: list[int] = []


class Worker:
    """A fake DNS worker. It tracks instance IDs, and stops acknowledging when ``silent`` is set."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.revision = 0
        self.history = ""
        self.ids: set[str] = set()
        self.frames: list[frames.FromNode] = []
        self.silent = False
        self.closed = False
        self.bound = False
        self._staged_ids: set[str] = set()
        self._writer: asyncio.StreamWriter | None = None
        self._task: asyncio.Task[None] | None = None

    async def connect(self, path: str) -> None:
        self.closed = False
        reader, self._writer = await asyncio.open_unix_connection(path)
        self.send(frames.Hello(0, self.pid, self.history, self.revision, self.bound, view_format=frames.FORMAT))
        self._task = asyncio.get_running_loop().create_task(self._follow(reader))

    def send(self, frame: frames.FromWorker) -> None:
        assert self._writer is not None
        self._writer.write(frames.encode(frame))

    def write(self, data: bytes) -> None:
        assert self._writer is not None
        self._writer.write(data)

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._task
        if self._writer is not None:
            self._writer.close()
            with contextlib.suppress(OSError):
                await self._writer.wait_closed()
            self._writer = None

    async def _follow(self, reader: asyncio.StreamReader) -> None:
        splitter = frames.Splitter()
        with contextlib.suppress(ConnectionError):
            while data := await reader.read(65536):
                for body in splitter.push(data):
                    self._handle(frames.decode_from_node(body))
        self.closed = True

    def _handle(self, frame: frames.FromNode) -> None:
        if not isinstance(frame, frames.Overrides):
            self.frames.append(frame)
        if isinstance(frame, frames.Begin):
            self._staged_ids = set()
            self.history = frame.history
        elif isinstance(frame, frames.Items):
            self._staged_ids |= {record.spec.id for record in frame.instances}
        elif isinstance(frame, frames.End):
            self.ids = self._staged_ids
            self._acknowledge(frame.revision)
        elif isinstance(frame, frames.Resume):
            self._acknowledge(frame.revision)
        elif isinstance(frame, frames.Changes):
            for change in frame.changes:
                if isinstance(change, frames.PutInstance):
                    self.ids.add(change.record.spec.id)
                elif isinstance(change, frames.DropInstance):
                    self.ids.discard(change.id)
            self._acknowledge(frame.revision)
        elif isinstance(frame, frames.State):
            self.revision = max(self.revision, frame.revision)

    def _acknowledge(self, revision: int) -> None:
        assert revision >= self.revision, "the copy went backward"
        self.revision = revision
        if not self.silent:
            self.send(frames.Ack(revision))

    def has_copy(self) -> bool:
        """Return whether it has received its first full copy."""
        return "End" in self.kinds()

    def kinds(self) -> list[str]:
        """Return the types of the received frames, except State."""
        return [type(frame).__name__ for frame in self.frames if not isinstance(frame, frames.State)]


def leader_of(nodes: list[Node]) -> Node:
    return next(node for node in nodes if node.registry.lead.ready)


def followers_of(nodes: list[Node]) -> list[Node]:
    return [node for node in nodes if not node.registry.lead.ready]


@asynccontextmanager
async def _node(name: str, sock: socket.socket, peers: dict[str, str], path: Path, level: int) -> AsyncIterator[Node]:
    failures: list[str] = []
    clock, killed = SkewedClock(), []
    hub = FeedHub(killed.append, clock, lambda sock: 0)
    registry = Registry(
        name,
        hub,
        history=lambda: f"h-{name}",
        clock=clock,
        fatal=lambda task, error: failures.append(f"{task}: {error!r}"),
    )
    config = RaftConfig(name, "cluster.local", path / name, peers, peers[name], settings=SETTINGS, level=level)
    hooks = MemberHooks(after_removal=MemberReaper(registry).after_removal)
    raft = Raft(config, registry, fatal=lambda task, error: failures.append(f"{task}: {error!r}"), hooks=hooks)
    registry.attach(raft)
    node = Node(name, raft, registry, hub, clock, failures)
    node.killed = killed
    node.feed = str(path / f"{name}.feed")
    await hub.start(node.feed)
    await raft.start([sock])
    await registry.start()
    try:
        yield node
    finally:
        await registry.stop()
        await hub.stop()
        await raft.stop()
        assert failures == [], failures


@pytest.fixture
async def start_members(tmp_path: Path) -> AsyncIterator[Callable[[int], Awaitable[list[Node]]]]:
    """Yield a function that starts N nodes and waits for a leader and a history."""
    async with AsyncExitStack() as stack:

        async def start(count: int, level: int = feature_levels.LEVEL) -> list[Node]:
            names = [f"n{number}" for number in range(1, count + 1)]
            sockets = {name: _listener() for name in names}
            peers = {name: f"127.0.0.1:{sockets[name].getsockname()[1]}" for name in names}
            nodes = [
                await stack.enter_async_context(_node(name, sockets[name], peers, tmp_path, level)) for name in names
            ]
            await until(lambda: any(node.registry.lead.ready for node in nodes))
            await until(lambda: all(node.registry.store.history and node.registry.lead.leader for node in nodes))
            return nodes

        yield start


@pytest.fixture
async def member(start_members: Callable[[int], Awaitable[list[Node]]]) -> Node:
    """A cluster of one."""
    (only,) = await start_members(1)
    return only


@pytest.fixture
async def worker() -> AsyncIterator[Callable[..., Awaitable[Worker]]]:
    """Yield a function that connects a fake worker to a node's feed."""
    workers: list[Worker] = []
    pids = _pids()

    async def connect(node: Node | str, pid: int | None = None) -> Worker:
        worker = Worker(next(pids) if pid is None else pid)
        workers.append(worker)
        await worker.connect(node if isinstance(node, str) else node.feed)
        return worker

    yield connect
    for worker in workers:
        await worker.close()


def _pids() -> Iterator[int]:
    yield from range(10_000_001, 10_001_000)


def _listener() -> socket.socket:
    sock = socket.create_server(("127.0.0.1", 0))
    sock.setblocking(False)
    return sock


@pytest.fixture(name="leader")
def _leader() -> Callable[[list[Node]], Node]:
    return leader_of


@pytest.fixture(name="followers")
def _followers() -> Callable[[list[Node]], list[Node]]:
    return followers_of
