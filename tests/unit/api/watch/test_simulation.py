"""Seeded simulation of watches: nodes lag and install snapshots, and clients switch nodes, stall and fall behind.

There are no sockets. A client is a small buffer that fills quickly and is drained at random.
"""

import asyncio
import itertools
import json
import random
from collections import Counter
from typing import Any

import pytest

from discovery.api.http import read_budget
from discovery.api.watch import encoding, initial_state, manager, watcher
from discovery.api.watch.encoding import Format
from discovery.api.watch.manager import WatchManager
from discovery.base import limits
from discovery.base.command import Command, Delete, Deregister, Meta, Put, Register, StartHistory, Txn, encode
from discovery.base.model import Instance
from discovery.cluster.registry import topics
from discovery.cluster.registry.topics import Topic
from discovery.cluster.registry.waiters import ChangeNotifier
from discovery.cluster.store import Store
from harness.checkers.watches import ResourceId, WatchChecker, resource_id
from harness.scale import scaled

FULL = 500
KEYS = ["a", "a/1", "a/2", "b", "b/1"]
FORMAT = Format(sse=False, chunked=False)
TOPICS: list[Topic] = [
    topics.prefix(""),
    topics.prefix("a"),
    topics.CATALOG,
    topics.namespace("n"),
    topics.service("n", "s"),
]


@pytest.fixture(autouse=True)
def _small(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "CHANGE_LOG_CHANGES_MAX", 80)
    monkeypatch.setattr(limits, "WATCH_BACKLOG_BYTES_MAX", 1_500)
    monkeypatch.setattr(limits, "WATCH_BACKLOGS_BYTES_MAX", 4_000)
    monkeypatch.setattr(limits, "WATCH_PROGRESS_S", 0.01)
    monkeypatch.setattr(limits, "WATCH_STATES_MAX", 2)
    monkeypatch.setattr(encoding, "CHUNK_BYTES", 300)
    monkeypatch.setattr(encoding, "STEP", 4)
    monkeypatch.setattr(encoding, "SCAN_STEP", 5)
    monkeypatch.setattr(encoding, "SORT_STEP", 3)
    monkeypatch.setattr(watcher, "CATCH_UP_REVISIONS", 5)
    monkeypatch.setattr(manager, "STEPS_PER_SLICE", 1)
    monkeypatch.setattr(manager, "TICK_S", 3_600)  # Node.tick replaces the timer
    monkeypatch.setattr(initial_state, "LARGE_ENTRIES", 2)
    monkeypatch.setattr(initial_state, "SHARED_ENTRIES_MAX", 6)


class Node:
    """A state machine at some position in the log, and its watchers."""

    def __init__(self, log: list[bytes]) -> None:
        self.log = log
        self.applied = 0
        self.store = Store()
        self.waiting = ChangeNotifier(lambda: self.store)
        self.now = 0.0
        self.watches = WatchManager(self, "cluster.local", lambda: self.now)
        self.advance()

    def tick(self) -> None:
        """Advance virtual time, so that a seed gives the same run on every machine."""
        self.now += 0.001
        self.watches._tick()

    def advance(self) -> None:
        if self.applied < len(self.log):
            self.applied += 1
            outcome = self.store.apply(self.log[self.applied - 1], Meta(self.applied, 1, 1_000))
            if outcome.group is not None:
                self.waiting.applied(outcome.group)

    def install(self, other: Node) -> None:
        self.applied = other.applied
        self.store = Store.load(other.store.snapshot().chunks())
        self.waiting.replaced()


class Pipe:
    """A fake connection that is both transport and protocol."""

    def __init__(self) -> None:
        self.data = bytearray()
        self.long_poll: Any = None
        self.stream: Any = None
        self.transport = self
        self.closed = self.writing_paused = False

    def is_closing(self) -> bool:
        return self.closed

    def write(self, data: bytes) -> None:
        self.data += data
        if len(self.data) > FULL and not self.writing_paused:
            self.writing_paused = True
            self.stream.on_paused()

    def take(self, max_bytes: int) -> bytes:
        data = bytes(self.data[:max_bytes])
        del self.data[:max_bytes]
        if self.writing_paused and not self.data:
            self.writing_paused = False
            if self.stream is not None:
                self.stream.on_resumed()
        return data


class Client:
    """A client that watches one topic and moves between nodes."""

    def __init__(self, topic: Topic, rng: random.Random) -> None:
        self.topic = topic
        self.checker = WatchChecker(" ".join(topic))
        self.rng = rng
        self.pipe = Pipe()
        self.unread = b""
        self.task: asyncio.Task[None] | None = None

    def connect(self, node: Node) -> None:
        """Connect if the node has reached the client's revision. Start over if that revision is compacted there."""
        since = self.checker.since
        if since is not None and since > node.store.revision:
            return
        if since is not None and since < node.store.floor:
            since = None
        self.pipe, self.unread = Pipe(), b""
        self.checker.connected(since)
        self.task = asyncio.get_running_loop().create_task(self._run(node, self.pipe, since))

    async def _run(self, node: Node, pipe: Any, since: int | None) -> None:
        with node.watches.watcher(self.topic, FORMAT, pipe, since, node.store.history) as watch:
            await watch.run()

    def read(self, max_bytes: int) -> None:
        *lines, self.unread = (self.unread + self.pipe.take(max_bytes)).split(b"\n")
        for line in lines:
            self.checker.receive(json.loads(line))

    async def leave(self) -> None:
        if self.task is not None:
            self.pipe.closed = True
            if self.pipe.long_poll is not None:
                self.pipe.long_poll.close()
            await self.task
            self.task = None

    async def act(self, nodes: list[Node]) -> None:
        """Read, disconnect or connect at random."""
        if self.task is None:
            if self.rng.random() < 0.4:
                self.connect(self.rng.choice(nodes))
        elif self.task.done() and not self.pipe.data:
            await self.task
            self.task = None
        elif self.rng.random() < 0.04:
            await self.leave()
        elif self.rng.random() < 0.5:
            self.read(self.rng.choice([10, 200, 5_000]))


def command(rng: random.Random) -> Command:
    """Return a random command, which may change nothing."""
    key, id = rng.choice(KEYS), f"i{rng.randrange(8)}"
    namespace, service = rng.choice(["n", "m"]), rng.choice(["s", "t"])
    puts = tuple(Put(f"{prefix}/{rng.randrange(9)}", b"") for prefix in "abab")
    spec = Instance(namespace, service, id, ("10.0.0.1",), weight=rng.randrange(9))
    return rng.choice(
        [
            Put(key, b"v" * rng.randrange(60)),
            Delete(key),
            Delete(key, True),
            Txn((), puts, ()),
            Txn((), (*puts, Delete("a", True)), ()),
            Register(spec, True, None, True, 0, 0, 1),
            Register(spec, True, None, True, 0, 0, 1),
            Deregister(namespace, service, id),
        ]
    )


def present(store: Store, topic: Topic) -> dict[ResourceId, int]:
    """Return the entries of a topic with their revisions."""
    encoder = encoding.ChangeEncoder("cluster.local", store.brief_lease)
    items = encoding.changes_of_state(topic, initial_state.InitialState(store, topic, FORMAT, encoder).entries)
    return {resource_id(json.loads(encoder.line(*item))): item[0] for item in items if item is not None}


async def simulate(seed: int) -> tuple[list[Client], list[Node]]:
    rng = random.Random(seed)
    ticks = itertools.count()  # the read budget must run out after a fixed number of steps on any machine
    read_budget.current().now = lambda: next(ticks) * limits.READ_TURN_S_MAX / 2.5
    log: list[bytes] = [encode(StartHistory("h"))]
    nodes = [Node(log), Node(log)]
    clients = [Client(topic, rng) for topic in TOPICS * 3]
    for _ in range(400):
        if rng.random() < 0.9:
            log.append(encode(command(rng)))
        for node in nodes:
            node.tick()
            for _ in range(rng.choice([0, 1, 1, 3])):
                node.advance()
        if rng.random() < 0.01:
            nodes[1].install(nodes[0]) if nodes[0].applied > nodes[1].applied else nodes[0].install(nodes[1])
        for client in rng.sample(clients, 6):
            await client.act(nodes)
        await asyncio.sleep(0)
    await settle(clients, nodes, log)
    return clients, nodes


async def settle(clients: list[Client], nodes: list[Node], log: list[bytes]) -> None:
    """Run until all nodes and clients have reached the end of the log."""
    for node in nodes:
        while node.applied < len(log):
            node.advance()
    revision = nodes[0].store.revision
    async with asyncio.timeout(30):
        while not all(client.checker.since == revision and client.checker.synced for client in clients):
            for node in nodes:
                node.tick()
            for client in clients:
                if client.task is None:
                    client.connect(nodes[0])
                client.read(1_000)
                if client.task is not None and client.task.done() and not client.pipe.data:
                    client.task = None
            await asyncio.sleep(0)


async def test_every_client_converges_despite_resumptions_restarts_and_terminations() -> None:
    ends: Counter[str] = Counter()
    seeds, resumed, restarted = range(scaled(6, 12)), 0, 0
    for seed in seeds:
        print(f"seed {seed}")
        clients, nodes = await simulate(seed)
        resumed += sum(client.checker.connections for client in clients)
        restarted += sum(client.checker.restarts for client in clients)
        for client in clients:
            client.checker.assert_matches(present(nodes[0].store, client.topic))
            await client.leave()
        for node in nodes:
            assert not node.watches._fanouts
            assert not node.watches.blocked
            assert node.watches._backlog_bytes == 0
            ends.update(node.watches.ended)
    # A simulation in which these never happen would prove little.
    assert resumed > 17 * len(seeds)
    assert restarted >= len(seeds)
    assert {"slow_reader", "compacted", "interrupted", "gone"} <= set(ends), ends
