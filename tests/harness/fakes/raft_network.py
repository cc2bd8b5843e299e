"""Raft engines on a fake network. Messages stay queued until a test delivers or drops them, and time is manual."""

import random
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import msgspec

from discovery.base import feature_levels
from discovery.base.command import Envelope, Meta, Note
from discovery.base.command import decode as decode_command
from discovery.base.errors import DiskFull
from discovery.cluster.raft.core.engine import Engine
from discovery.cluster.raft.core.syncobj import Core
from discovery.cluster.raft.protocol.configuration import Change, Configuration, Member, initial_configuration
from discovery.cluster.raft.protocol.messages import RaftMessage, decode, encode
from discovery.cluster.raft.protocol.types import EngineStatus, Job, Output, RaftSettings, Role, run_job
from discovery.cluster.raft.storage.snapshots import SnapshotStore
from discovery.cluster.raft.storage.wal import Wal
from harness.sim.disk import SimDisk

SMALL = RaftSettings(snapshot_bytes=1 << 40, batch_bytes=2048, window_bytes=8192, chunk_bytes=256)


class ListMachine:
    """A state machine that records its commands, and apart from them the audit records of members. ``boom`` raises."""

    def __init__(self) -> None:
        self.applied: list[bytes] = []
        self.notes: list[tuple[Note, str]] = []
        self.metas: list[Meta] = []
        self.roles: list[tuple[Role, int, str | None, bool]] = []
        self.time_ms = 0

    def apply(self, command: bytes, meta: Meta) -> object:
        """Record the command and return the number of commands so far."""
        if command == b"boom":
            raise ValueError(command)
        if isinstance(envelope := decode_command(command), Envelope) and isinstance(envelope.command, Note):
            self.notes.append((envelope.command, envelope.actor))
            return None
        self.applied.append(command)
        self.metas.append(meta)
        self.time_ms = meta.time_ms
        return len(self.applied)

    def snapshot(self) -> Callable[[], Iterator[bytes]]:
        """Copy the state and return a function that yields it in chunks."""
        data = msgspec.msgpack.encode((self.time_ms, self.applied))
        return lambda: iter([data[offset : offset + 256] for offset in range(0, len(data), 256)])

    def load(self, chunks: Iterator[bytes]) -> Any:
        """Decode a snapshot."""
        return msgspec.msgpack.decode(b"".join(chunks), type=tuple[int, list[bytes]])

    def install(self, state: Any) -> None:
        """Replace the state with a loaded one."""
        self.time_ms, self.applied = state

    def role(self, role: Role, term: int, leader: str | None, ready: bool) -> None:
        """Record the role change."""
        self.roles.append((role, term, leader, ready))


class FakeNode:
    """One engine with its simulated disk and the results that it returned."""

    def __init__(self, network: FakeNetwork, name: str) -> None:
        self.network, self.name = network, name
        self.disk = SimDisk(random.Random(name))  # noqa: S311
        self.results: dict[Any, Any] = {}
        self.jobs: list[Job] = []
        self.output: Output | None = None
        self.settings = network.settings
        self.start()

    def start(self) -> None:
        """Start a new engine on the current content of the disk."""
        network = self.network
        self.wal = Wal.open(self.disk, segment_bytes=1024, retained_bytes=network.retained_bytes)
        self.snapshots = SnapshotStore(self.disk)
        self.machine = ListMachine()
        self.engine = Engine(
            node_id=self.name,
            peers=[other for other in network.names if other != self.name],
            wal=self.wal,
            snapshots=self.snapshots,
            machine=self.machine,
            clock=lambda: network.now,
            wall_ms=lambda: int(network.now * 1000),
            random=random.Random(f"{self.name}{network.now}"),  # noqa: S311
            settings=self.settings,
            core_class=network.core_class,
            incarnation=network.incarnation(self.name),
            members=network.members,
            level=network.level_of(self.name),
        )
        self.engine.send_now = lambda messages: network.post(self.name, messages)
        self.core = self.engine._core
        if not network.waits_for_reminders:
            self.engine._guard._wait_until = network.now

    @property
    def status(self) -> EngineStatus:
        """The engine's status."""
        return self.engine.status()

    @property
    def log(self) -> list[tuple[int, int]]:
        """The (index, term) of each entry."""
        return [(index, term) for _, index, term in self.wal[:]]

    def step(self) -> Output:
        """Run one pass and its sync, and queue the messages that it sends."""
        output = self.begin()
        self.finish(output)
        return output

    def begin(self) -> Output:
        """Run the part of a pass before the sync."""
        output = self.engine.step()
        self.network.post(self.name, output.early)
        self.jobs += output.jobs
        return output

    def finish(self, output: Output) -> None:
        """Sync, send the late messages unless the disk is full, and record the results."""
        try:
            if output.batch is not None:
                self.wal.write(output.batch)
        except DiskFull as error:
            self.engine.sync_failed(error.detail)
        else:
            self.engine.synced()
            self.network.post(self.name, output.late)
        self.disk.settle()
        for token, result in [*output.resolved, *output.confirmed, *output.readable]:
            self.results[token] = result

    def run_jobs(self) -> None:
        """Run the pending snapshot jobs."""
        jobs, self.jobs = self.jobs, []
        for job in jobs:
            result: Any = None
            try:
                result = run_job(job, self.snapshots, self.machine)
            except DiskFull as error:
                result = error
            self.disk.settle()
            self.engine.job_done(job, result)

    def wipe(self) -> None:
        """Restart with an empty data directory."""
        self.network.isolate(self.name)
        self.network.queue = [item for item in self.network.queue if item[0] != self.name]
        self.network.wiped[self.name] = self.network.wiped.get(self.name, 0) + 1
        self.disk = SimDisk(random.Random(self.name))  # noqa: S311
        self.start()

    def restart(self, *, power: bool = False) -> None:
        """Restart after kill -9, or after a power loss."""
        self.network.isolate(self.name)
        self.network.queue = [item for item in self.network.queue if item[0] != self.name]
        if power:
            self.disk.crash()
        else:
            self.disk.stop()
        self.start()


class FakeNetwork:
    """A set of engines and the message queue between them."""

    def __init__(
        self,
        count: int = 3,
        *,
        core_class: type[Core] = Core,
        settings: RaftSettings = SMALL,
        retained_bytes: int = 1 << 30,
        voters: int | None = None,
        levels: dict[str, int] | None = None,
        level: int = feature_levels.LEVEL,
    ) -> None:
        """Create ``count`` connected nodes named a, b, c, ...

        Args:
            voters: how many of them are members initially; ``None`` means all. The others can be added.
            levels: the feature level that each node supports; the default is the latest.
            level: the cluster's initial feature level.
        """
        self.levels = levels or {}
        self.now = 1000.0
        self.names = ["a", "b", "c", "d", "e"][:count]
        self.wiped: dict[str, int] = {}
        self.members: Configuration | None = None
        if voters is not None:
            self.members = initial_configuration({name: Member("", f"{name}-0") for name in self.names[:voters]}, level)
        self.core_class, self.settings, self.retained_bytes = core_class, settings, retained_bytes
        self.queue: list[tuple[str, str, RaftMessage]] = []
        self.links: set[tuple[str, str]] = set()
        self.stopped: set[str] = set()
        self.hold_jobs = False
        self.waits_for_reminders = False  # otherwise a node that starts takes no part in a scripted election at first
        self.nodes = {name: FakeNode(self, name) for name in self.names}
        for name in self.names:
            self.join(name)

    def __getitem__(self, name: str) -> FakeNode:
        return self.nodes[name]

    def incarnation(self, name: str) -> str:
        """Return the incarnation of a node's current data directory."""
        return f"{name}-{self.wiped.get(name, 0)}" if self.members is not None else ""

    def level_of(self, name: str) -> int:
        """Return the highest feature level that a node supports."""
        return self.levels.get(name, feature_levels.LEVEL)

    def post(self, source: str, messages: Sequence[tuple[str, RaftMessage]]) -> None:
        """Queue the messages whose sender and receiver are connected."""
        self.queue += [(source, target, message) for target, message in messages if (source, target) in self.links]

    def inject(self, source: str, target: str, message: RaftMessage) -> None:
        """Deliver a made-up message and run a pass on the receiver."""
        self.nodes[target].engine.receive(source, message)
        self.nodes[target].step()

    def join(self, name: str, *others: str) -> None:
        """Connect a node to ``others``, or to all nodes."""
        for other in others or self.names:
            if other != name and (name, other) not in self.links:
                self.links |= {(name, other), (other, name)}
                for local, remote in ((name, other), (other, name)):
                    self.nodes[local].engine.level_announced(remote, self.level_of(remote))
                    self.nodes[local].engine.connected(remote, self.incarnation(remote))

    def isolate(self, name: str, *others: str, closed_by_peer: bool = False) -> None:
        """Disconnect a node from ``others``, or from all nodes, and drop the messages queued between them."""
        for other in others or self.names:
            if (name, other) in self.links:
                self.links -= {(name, other), (other, name)}
                self.queue = [item for item in self.queue if {item[0], item[1]} != {name, other}]
                self.nodes[name].engine.disconnected(other, closed_by_peer)
                self.nodes[other].engine.disconnected(name, closed_by_peer)

    def deliver(self) -> None:
        """Deliver all queued messages, except to stopped nodes."""
        queue, self.queue = self.queue, []
        for source, target, message in queue:
            if target in self.stopped:
                self.queue.append((source, target, message))
            else:
                self.nodes[target].engine.receive(source, decode(encode(message)))  # type: ignore[arg-type]

    def settle(self, passes: int = 200) -> None:
        """Run passes and deliver messages, without advancing the time, until nothing is due."""
        for _ in range(passes):
            self.deliver()
            busy = [node for node in self.nodes.values() if node.name not in self.stopped and self._due(node)]
            for node in busy:
                node.step()
                if not self.hold_jobs:
                    node.run_jobs()
            if not busy:
                return

    def _due(self, node: FakeNode) -> bool:
        return node.engine.next_deadline() <= self.now

    def run(self, seconds: float) -> None:
        """Advance the time from one deadline to the next."""
        end = self.now + seconds
        self.settle()
        while self.now < end:
            running = [node for node in self.nodes.values() if node.name not in self.stopped]
            upcoming = min((node.engine.next_deadline() for node in running), default=end)
            self.now = min(end, max(upcoming, self.now + 1e-6))
            self.settle()

    def elect(self, name: str) -> None:
        """Make a node campaign now. It wins if its peers vote for it."""
        self.nodes[name].engine._prevote.campaign()
        self.nodes[name].step()
        self.settle()

    def propose(self, name: str, command: bytes, *, within: float = 5.0, term: int | None = None) -> None:
        """Propose a command on a node. The command is also its token."""
        self.nodes[name].engine.propose(command, command, self.now + within, term)

    def change(self, name: str, change: Change) -> Any:
        """Request a membership change and return its result, or ``None`` if it is still pending."""
        node = self.nodes[name]
        node.results.pop(change, None)
        node.engine.change(change, change)
        self.settle()
        return node.results.get(change)

    def leaders(self) -> list[str]:
        """Return the names of the running nodes that lead and are ready."""
        return [node.name for node in self.nodes.values() if node.name not in self.stopped and node.status.ready]
