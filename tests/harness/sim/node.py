"""A node in virtual time: the real engine, log, snapshots and registry on a simulated disk and network."""

import random
from collections.abc import Awaitable, Callable, Hashable
from functools import partial
from typing import Any, Final

from discovery.base.errors import DiskFull, RegistryError
from discovery.cluster.lease.lessor import STALL_S
from discovery.cluster.raft.core.engine import Engine
from discovery.cluster.raft.core.syncobj import Core
from discovery.cluster.raft.protocol.configuration import Configuration
from discovery.cluster.raft.protocol.messages import AppRequest, AppResponse, Message, RaftMessage
from discovery.cluster.raft.protocol.types import Job, Output, RaftSettings, run_job
from discovery.cluster.raft.storage.snapshots import SnapshotStore
from discovery.cluster.raft.storage.wal import Wal
from harness.sim.disk import SimDisk
from harness.sim.event_loop import SimLoop
from harness.sim.invariants import Invariants
from harness.sim.network import Host, Network, World
from harness.sim.probes import ProbedRegistry
from harness.sim.raft import SimRaft
from harness.sim.store_invariants import FeedSubscriber

SETTINGS = RaftSettings(
    snapshot_bytes=24 * 1024, window_bytes=16 * 1024, batch_bytes=4 * 1024, chunk_bytes=2 * 1024, announce_period_s=0.1
)
"""Settings with which compaction, transfers, full windows and delayed commit announcements happen in every run."""


_RESTART_S: Final = (0.05, 0.5)


class SimNode:
    """One host: its disk and identity, which survive a crash, and its process, which does not."""

    core_class: type[Core] = Core
    engine_class: type[Engine] = Engine
    registry_class: type[ProbedRegistry] = ProbedRegistry
    raft_class: type[SimRaft] = SimRaft

    def __init__(
        self,
        name: str,
        peers: list[str],
        world: World,
        network: Network,
        invariants: Invariants,
        *,
        skip_syncs: bool = False,
    ) -> None:
        self.name = name
        self.peers = peers
        self.world, self.network, self.invariants = world, network, invariants
        self.disk = SimDisk(random.Random(world.random.random()), skip_syncs=skip_syncs)  # noqa: S311
        self.incarnation = f"{name}-1"
        self.members: dict[str, str] = {}
        self.seed: Configuration | None = None
        """The configuration in this node's identity file, or ``None`` if membership never changes in this run."""
        self.alive = False
        self.paused = False
        self.slow_disk = self.hung_disk = False
        self.busy_s = self.baseline_busy_s = world.random.choice((0.0, 0.0005, 0.003, 0.01))
        """The current and the normal maximum delay before the process handles an event or a timer."""
        self._paused_total_s = self._paused_at = 0.0
        self.healthy_since = float("inf")
        """The time since which the process and its machine have been free of faults, or ``inf`` if they are not."""
        self.skew_ms = world.random.randint(-3000, 3000)
        self.subscriber = FeedSubscriber(name)
        self._deferred: list[Callable[[], None]] = []
        self._process = 0
        self.sync_started_at: float | None = None
        """When the sync that is in progress started."""
        self._pass_epochs: dict[str, int] = {}
        self._epochs: dict[str, int] = {}
        self._wake_at = float("inf")
        self.disk_full_count = self.failures = 0
        network.add(self)

    @property
    def process(self) -> int:
        """A number that identifies the current process. It changes on every start and kill."""
        return self._process

    # Process lifecycle

    def start(self) -> None:
        """Start the process from the data on disk."""
        self._process += 1
        self.alive, self.paused, self.sync_started_at, self._deferred = True, False, None, []
        self._wake_at = float("inf")
        self.update_health()
        self.loop = SimLoop(self.world, partial(self._dispatch, self._process))
        try:
            self.loop.run(self._build)
        except OSError, DiskFull:
            self.fail()
            return
        self.disk.settle()
        self.wake()

    def _build(self) -> None:
        """Create the objects of the process."""
        self.wal = Wal.open(self.disk, self.incarnation.encode(), segment_bytes=8 * 1024, retained_bytes=8 * 1024)
        self.snapshots = SnapshotStore(self.disk)
        self.registry = self.registry_class(self)
        self.subscriber.restarted(self.registry.store.revision)
        self.engine = self.engine_class(
            node_id=self.name,
            peers=self.peers,
            wal=self.wal,
            snapshots=self.snapshots,
            machine=self.registry,
            clock=lambda: self.world.now,
            wall_ms=self._wall_to_stamp,
            random=random.Random(self.world.random.random()),  # noqa: S311
            settings=SETTINGS,
            core_class=self.core_class,
            incarnation=self.incarnation if self.seed is not None else "",
            members=self.seed,
        )
        self.raft = self.raft_class(self)
        self.registry.attach(self.raft)
        self.loop.create_task(self.registry.start())

    def fail(self) -> None:
        """Handle a disk failure: the process exits immediately and its supervisor starts a new one."""
        self.failures += 1
        self.kill(power=False)
        process = self._process
        wait = self.world.between(*_RESTART_S)
        self.world.after(wait, lambda: self.start() if self._process == process else None)

    def kill(self, *, power: bool) -> None:
        """Kill the process. With ``power``, unsynced data is also partly lost."""
        if not self.alive:
            return
        self.alive = False
        self.healthy_since = float("inf")
        self._process += 1
        self.network.closed_by(self.name)
        if power:
            self.disk.crash()
        else:
            self.disk.stop()

    def pause(self) -> None:
        """Simulate SIGSTOP. Messages keep arriving and are queued."""
        self.paused, self._paused_at = True, self.world.now
        self.update_health()

    def resume(self) -> None:
        """Simulate SIGCONT."""
        if self.alive and self.paused:
            self.paused = False
            paused_s = self.world.now - self._paused_at
            self._paused_total_s += paused_s if paused_s > 2 * STALL_S else 0.0
            deferred, self._deferred = self._deferred, []
            for event in deferred:
                event()
            self.update_health()
            self.wake()

    def awake_s(self) -> float:
        """Return a clock that excludes long pauses. Only differences within one process are meaningful."""
        return self.world.now - self._paused_total_s

    def update_health(self) -> None:
        """Update ``healthy_since`` after a change to the process or its machine."""
        disk_fault = self.slow_disk or self.hung_disk or self.disk.full
        healthy = self.running and not disk_fault and self.busy_s <= self.baseline_busy_s
        self.healthy_since = self.world.now if healthy else float("inf")

    def wall_ms(self) -> int:
        """Return the wall clock, which is slightly skewed, and far off after a clock fault."""
        return int(self.world.now * 1000) + 1_700_000_000_000 + self.skew_ms

    def _wall_to_stamp(self) -> int:
        core = self.engine._core
        self.invariants.log_time.stamping(core.term, core.last_index + 1, self.world.now)
        return self.wall_ms()

    # Host interface

    @property
    def running(self) -> bool:
        """Whether the process is alive and not paused."""
        return self.alive and not self.paused

    def accepts(self, other: Host) -> bool:
        """Identify members by ID and incarnation, so that a known ID with a wiped disk is rejected (hazard 20)."""
        return not self.members or self.members.get(other.name) == getattr(other, "incarnation", None)

    def on_connected(self, peer: str) -> None:
        self._event(lambda: self._peer_connected(peer))

    def on_disconnected(self, peer: str, closed_by_peer: bool) -> None:
        self._event(lambda: self._peer_disconnected(peer, closed_by_peer))

    def _peer_connected(self, peer: str) -> None:
        self._epochs[peer] = self._epochs.get(peer, 0) + 1
        self.engine.connected(peer)

    def _peer_disconnected(self, peer: str, closed_by_peer: bool) -> None:
        self._epochs[peer] = self._epochs.get(peer, 0) + 1
        self.raft.rpc.disconnected(peer)
        self.engine.disconnected(peer, closed_by_peer)

    def on_message(self, peer: str, message: Message) -> None:
        if isinstance(message, AppRequest | AppResponse):
            self._dispatch(self._process, lambda: self.raft.rpc.message(peer, message))
        else:
            self._dispatch(self._process, lambda: self._receive(peer, message))

    def _receive(self, peer: str, message: RaftMessage) -> None:
        if self.engine.receive(peer, message):
            self.wake()

    def _event(self, event: Callable[[], None]) -> None:
        """Run an event that needs a pass of the engine afterwards."""
        self._dispatch(self._process, event)
        if self.running:
            self.wake()

    def _dispatch(self, process: int, action: Callable[[], object]) -> None:
        """Run ``action`` in the loop of that process: now, when it resumes, or never if it has ended."""
        if not self.alive or process != self._process:
            return
        if self.paused:
            self._deferred.append(lambda: self._dispatch(process, action))
        else:
            self.loop.run(action)

    def timer(self, delay: float, action: Callable[[], None]) -> None:
        """Run ``action`` after ``delay`` seconds if this process is still alive."""
        process = self._process
        self.world.after(delay, lambda: self._event(action) if self._process == process else None)

    # Client requests

    def call(self, handler: Callable[[], Awaitable[Any]], on_result: Callable[[Any], None]) -> None:
        """Run a request handler in this process. ``on_result`` gets its result or its ``RegistryError``."""

        async def serve() -> None:
            try:
                result = await handler()
            except RegistryError as error:
                result = error
            on_result(result)

        self._dispatch(self._process, lambda: self.loop.create_task(serve()))

    def propose(
        self,
        command: bytes,
        on_result: Callable[[Any], None],
        term: int | None = None,
        within: float = 3.0,
        send_s: float = float("inf"),
    ) -> None:
        """Replicate a command. ``on_result`` gets its result or an exception."""
        world = self.world
        self._event(lambda: self.engine.propose(on_result, command, world.now + within, term, world.now + send_s))

    def transfer(self, peer: str) -> None:
        """Ask this node to transfer its leadership."""
        self.call(lambda: self.raft.transfer(peer), lambda result: None)

    def has(self, key: str) -> bool:
        """Return whether the key is in this node's state."""
        return self.registry.store.key(key) is not None

    # Engine driver

    def wake(self) -> None:
        """Schedule an engine pass for now, plus the process's random delay."""
        self._wake(self.world.now)

    def _wake(self, when: float) -> None:
        when += self.world.between(0, self.busy_s) if self.busy_s else 0.0
        if when < self._wake_at:
            self._wake_at = when
            process = self._process
            self.world.at(when, lambda: self._on_wake(when) if self._process == process else None)

    def _on_wake(self, when: float) -> None:
        if when != self._wake_at:
            return
        self._wake_at = float("inf")
        if self.paused:
            self._deferred.append(lambda: None)
        elif self.sync_started_at is None:
            self._pass()
        else:
            self._step_rounds()

    def _step_rounds(self) -> None:
        with self.invariants.stepping_rounds(self):
            output = self.loop.run(self.engine.step_rounds)
        if output is not None:
            self.invariants.sent_during_sync(self, output)
            self._deliver_early(output)

    def _deliver_early(self, output: Output) -> None:
        self._send(output.early, self._pass_epochs)
        for token, result in [*output.confirmed, *output.readable]:
            self._resolve(token, result)

    def _send(self, outgoing: list[tuple[str, RaftMessage]], epochs: dict[str, int]) -> None:
        """Like the real driver, drop messages for a stream that has closed since the pass started."""
        self.network.send_all(
            self.name, [item for item in outgoing if self._epochs.get(item[0]) == epochs.get(item[0])]
        )

    def _pass(self) -> None:
        epochs = self._pass_epochs = dict(self._epochs)
        output = self.loop.run(self.engine.step)
        self.invariants.stepped(self)
        self._deliver_early(output)
        for job in output.jobs:
            self._start_job(job)
        if output.batch is None:
            self._synced(output, epochs)
            return
        full = ""
        try:
            self.wal.write(output.batch)
        except DiskFull as error:
            full = error.detail
        except OSError:
            self.fail()
            return
        self.sync_started_at = self.world.now
        process = self._process
        delay = self.world.between(0.0001, 0.006) if not self.slow_disk else self.world.between(0.05, 0.5)
        self.world.after(delay, lambda: self._sync_ended(process, output, epochs, full))

    def _sync_ended(self, process: int, output: Output, epochs: dict[str, int], full: str) -> None:
        if self._process != process:
            return
        if self.paused:
            self._deferred.append(lambda: self._sync_ended(process, output, epochs, full))
            return
        if self.hung_disk:
            self.world.after(0.05, lambda: self._sync_ended(process, output, epochs, full))
            return
        self.sync_started_at = None
        self.disk.settle()
        self._synced(output, epochs, full)

    def _synced(self, output: Output, epochs: dict[str, int], full: str = "") -> None:
        if full:
            self.disk_full_count += 1
            self.engine.sync_failed(full)
        else:
            self.engine.synced()
            self._send(output.late, epochs)
        for token, result in output.resolved:
            self._resolve(token, result)
        self._wake(max(self.world.now, self.engine.next_deadline()))

    def _resolve(self, token: Hashable, result: Any) -> None:
        assert callable(token)
        self.loop.run(token, result)

    def _start_job(self, job: Job) -> None:
        """Simulate a background thread. The job finishes after a delay, unless the process dies first."""
        result: Any = None
        try:
            result = run_job(job, self.snapshots, self.registry)
        except OSError:
            self.fail()
            return
        except Exception as error:
            result = error
        self.timer(self.world.between(0.001, 0.2), lambda: self._job_finished(job, result))

    def _job_finished(self, job: Job, result: Any) -> None:
        self.disk.settle()
        self.engine.job_done(job, result)
