"""What all scenarios share: the load that runs from begin to end, acts on nodes, and the evidence afterwards."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any, Final

from discovery.drill import brake
from discovery.drill.cluster import ClusterError, TargetCluster
from discovery.drill.expiry_workload import ExpiringGroup, watch_removal
from discovery.drill.fault_injector import FaultInjector, InjectionError
from discovery.drill.faults import Fault, confirm
from discovery.drill.plan import UNDO
from discovery.drill.report.evaluation import Observations, Removal, lateness_goal
from discovery.drill.report.observations import LeaderTerm, Mark, ReadCounts, Span
from discovery.drill.workload import DnsProbe, Instances, Writers, running

NAMESPACE: Final = "drill"
KEY_PREFIX: Final = "drill/writes"  # below it are the keys of every drill; nobody else's
LIVE_INSTANCES: Final = 30
LIVE_SERVICES: Final = 6
POLL_INTERVAL_S: Final = 0.1
STALL_PROBE_INTERVAL_S: Final = 0.01
PROGRESS_INTERVAL_S: Final = 5.0
RECOVERY_TIMEOUT_S: Final = 60.0
EXPIRY_TIMEOUT_FACTOR: Final = 3.0  # times the limit of lateness: then what is dead counts as never gone


@dataclass(frozen=True)
class Scale:
    """How much and how long.

    Args:
        ttl_s: of the instances that live on.
        doomed_ttl_s: of those that are to die.
        pause_s: how long a leader is frozen or cut off: longer than ``ttl_s``, so that the others must decide.
        settle_s: how long is watched after what was done.
        mass: instances that die at once.
        rounds: how often each node is killed or frozen.
        confirm_s: how long a fault may take to show after its command has exited.
        readers: clients in a read storm.
        storm_instances: size of the service that they list.
        storm_s: minimum duration of the storm at each node.
    """

    ttl_s: float = 5.0
    expiring_ttl_s: float = 5.0
    pause_s: float = 10.0
    settle_s: float = 3.0
    mass: int = 1000
    rounds: int = 1
    confirm_s: float = 30.0
    readers: int = 400
    storm_instances: int = 1000
    storm_s: float = 10.0
    writes_per_second: float = 100.0
    queries_per_second: float = 100.0  # at each node


SHORT: Final = Scale(
    ttl_s=3.0, expiring_ttl_s=2.0, pause_s=4.0, settle_s=1.0, mass=200, confirm_s=5.0, readers=100, storm_s=3.0
)


@dataclass
class ScenarioLog:
    """What one scenario notes down while it runs."""

    begin: float
    revision: int
    marks: list[Mark] = field(default_factory=list)
    outages: dict[str, list[Span]] = field(default_factory=dict)
    removals: list[Removal] = field(default_factory=list)
    expiring: int = 0
    reads: dict[str, ReadCounts] = field(default_factory=dict)
    elections: int = 0


class DrillContext:
    """The cluster under load, and what may be done to it.

    Args:
        run: a word that no other drill has, for the names of what it creates.
        say: takes each line of progress.
    """

    def __init__(
        self,
        target: TargetCluster,
        injector: FaultInjector | None,
        scale: Scale,
        run_id: str,
        progress: Callable[[str], None],
    ) -> None:
        self.target, self.injector, self.scale, self.run_id = target, injector, scale, run_id
        self._progress = progress
        self._started = time.monotonic()
        self._active_faults: dict[str, tuple[Fault, float]] = {}
        self._group_count = 0
        self._stalls: list[tuple[float, float]] = []
        self.leader_terms: list[LeaderTerm] = []
        self.log = ScenarioLog(self._started, 0)
        urls = target.urls
        self.writers = Writers(urls, scale.writes_per_second, f"{KEY_PREFIX}/{run_id}")
        self.live_instances = Instances(
            urls, LIVE_INSTANCES, LIVE_SERVICES, scale.ttl_s, NAMESPACE, f"live-{run_id}-", target.zone
        )
        self.expected = self.live_instances.names()
        names = list(self.expected)
        self.probes = {
            place.node: DnsProbe(*place.dns, names, scale.queries_per_second) for place in target.nodes.values()
        }

    def progress(self, text: str) -> None:
        """A line of progress, with the seconds since the beginning."""
        self._progress(f"[{time.monotonic() - self._started:6.1f} s] {text}")

    def mark(self, text: str, *, act: bool = True) -> None:
        """Something happened: it is said and stands in the timeline."""
        self.log.marks.append(Mark(time.monotonic(), text, act))
        self.progress(f"  {text}")

    @asynccontextmanager
    async def load(self) -> AsyncIterator[None]:
        """Register the living and let all clients loose for the length of a block."""
        http = self.target.http
        try:
            await self.live_instances.register(http)
        except RuntimeError as problem:
            raise ClusterError(str(problem)) from problem
        clients = [
            self.writers.run(http),
            self.live_instances.run(http),
            *(probe.run() for probe in self.probes.values()),
        ]
        async with running(*clients, self._watch_leader(), self._measure_stalls(), self._report_progress()):
            await asyncio.sleep(POLL_INTERVAL_S)
            yield

    # Acts

    async def leader(self) -> str:
        """The leader now. Raises :class:`ClusterError` when there is none for long."""
        deadline = time.monotonic() + RECOVERY_TIMEOUT_S
        while time.monotonic() < deadline:
            if found := await self.target.leader():
                return found[0]
            await asyncio.sleep(POLL_INTERVAL_S)
        raise ClusterError("there is no leader")

    async def follower(self) -> str:
        """A node that does not lead."""
        leader = await self.leader()
        return next(node for node in self.target.nodes if node != leader)

    async def inject(self, act: str, node: str, words: str) -> None:
        """Cause a fault and wait until it is observed. Only an observed fault enters the timeline.

        :meth:`restore` undoes the command in either case.

        Raises:
            CannotAct: the command failed or had no effect.
        """
        assert self.injector is not None
        self.progress(f"  {words}")
        fault, since = Fault(act, node, self.target.nodes), time.monotonic()
        self._active_faults[node] = fault, since
        try:
            await confirm(self.target, fault, self.scale.confirm_s, self.injector.perform(act, node))
        finally:
            if fault.confirmed:
                self.log.marks.append(Mark(since, words))
        if not fault.confirmed:
            raise InjectionError(
                f"the {act} command for {node} succeeded, but the fault was not observed within "
                f"{self.scale.confirm_s:g} s: {fault.unconfirmed_reasons}; check that it acts on the right host, process and port"
            )

    async def hold_fault(self, node: str) -> None:
        """Leave the leader frozen or cut off for longer than a TTL.

        Raises:
            CannotAct: the fault ended by itself.
            Unfit: no other node took over.
        """
        fault, since = self._active_faults[node]
        await asyncio.sleep(since + self.scale.pause_s - time.monotonic())
        current = Fault(fault.action, node, self.target.nodes)
        await confirm(self.target, current, self.scale.confirm_s)
        if not current.confirmed:
            self._active_faults[node] = current, since  # the length of the outage is unknown, so it is not drawn
            raise InjectionError(
                f"the {fault.action} of {node} ended before the {UNDO[fault.action]} command: {current.unconfirmed_reasons}; "
                "check whether a watchdog or another tool undid it"
            )
        deadline = time.monotonic() + self.scale.confirm_s
        while not any(reign.since > since and reign.leader not in (None, node) for reign in self.leader_terms):
            if time.monotonic() > deadline:
                raise ClusterError(
                    f"no other node became leader during the {fault.action} of {node}; check the nodes' logs"
                )
            await asyncio.sleep(POLL_INTERVAL_S)

    async def recover(self, node: str) -> None:
        """Bring a broken node back, and wait until it serves and all is well."""
        assert self.injector is not None
        fault, since = self._active_faults[node]
        undo = UNDO[fault.action]
        self.mark(f"{undo} {node}")
        await self.injector.perform(undo, node)
        await self.target.wait_ready(node, RECOVERY_TIMEOUT_S)
        del self._active_faults[node]
        self._record_outage(fault, since)
        await self.target.wait_healthy(RECOVERY_TIMEOUT_S)
        self.mark(f"{node} serves again", act=False)

    async def restore(self, wait_s: float = 0.0) -> None:
        """Bring back whatever is still broken, also after a failure; says what cannot be.

        Args:
            wait_s: how long to wait for a node to serve again, so that what it missed until then counts as our doing.
        """
        for node, (fault, since) in list(self._active_faults.items()):
            assert self.injector is not None
            undo = UNDO[fault.action]
            try:
                await self.injector.perform(undo, node)
            except Exception as problem:
                self.progress(f"COULD NOT {undo} {node}, do it by hand: {problem}")
                continue
            if fault.confirmed:
                self.mark(f"{undo} {node}")
            else:
                self.progress(f"  {undo} {node}, as a precaution")
            del self._active_faults[node]
            with contextlib.suppress(ClusterError):
                await self.target.wait_ready(node, wait_s)
            self._record_outage(fault, since)

    def _record_outage(self, fault: Fault, since: float) -> None:
        """Until now the node was down, and that was our doing; one that was cut off must go on answering."""
        if fault.confirmed and fault.action != "partition":
            self.log.outages.setdefault(fault.node, []).append(Span(since, time.monotonic()))

    # Instances that die

    async def register_group(self, count: int, ttl_s: float) -> ExpiringGroup:
        """Registered instances of their own services."""
        self._group_count += 1
        prefix = f"{brake.PREFIX}{self.run_id}-{self._group_count}-"
        fleet = ExpiringGroup(self.target.urls, count, ttl_s, NAMESPACE, prefix, self.target.zone)
        await brake.exempt(self.target, NAMESPACE, [name.partition(".")[0] for name in fleet.names()])
        await fleet.register(self.target.http)
        await fleet.detect_max_answers({node: place.dns for node, place in self.target.nodes.items()})
        return fleet

    async def stop_heartbeats(self, fleet: ExpiringGroup) -> None:
        """Its last heartbeat."""
        await fleet.heartbeat(self.target.http)
        self.mark(f"{fleet.count:,} instances stop heartbeating")

    async def wait_for_removal(self, fleet: ExpiringGroup, scenario: str, without: str = "") -> None:
        """Watch it leave the answers of all nodes, but of one that is down."""
        patience = EXPIRY_TIMEOUT_FACTOR * 10 * lateness_goal(scenario, fleet.count)
        nodes = {node: place.dns for node, place in self.target.nodes.items() if node != without}
        found = await watch_removal(fleet, nodes, fleet.expires_at + patience)
        self.log.removals += found
        self.log.expiring += fleet.count
        late = [one.last for one in found if one.last is not None]
        gone = (
            f"the last one left {max(late):.2f} s after its TTL" if len(late) == len(found) else "not all of them left"
        )
        self.mark(gone, act=False)

    # Evidence

    async def start_scenario(self) -> None:
        """A scenario begins."""
        self.log = ScenarioLog(time.monotonic(), await self.target.revision())

    async def collect_observations(self) -> Observations:
        """All that is known of the scenario that ends now. Raises :class:`ClusterError` when a node cannot be asked.

        A node that could not be brought back is not asked: that it failed is said already.
        """
        notes, span = self.log, Span(self.log.begin, time.monotonic())
        sure = self.writers.acknowledged()
        refused = {attempt.key for attempt in self.writers.attempts if attempt.rejected}
        asked = [node for node in self.target.nodes if node not in self._active_faults]
        held = {node: await self.target.keys(node, f"{KEY_PREFIX}/{self.run_id}") for node in asked}
        return Observations(
            span,
            self.writers.attempts,
            {node: probe.replies for node, probe in self.probes.items()},
            self.expected,
            notes.outages,
            await self._false_evictions(notes),
            [f"{node}: {key}" for node, keys in held.items() for key, value in sure.items() if keys.get(key) != value],
            [f"{node}: {key}" for node, keys in held.items() for key in refused & keys.keys()],
            notes.removals,
            notes.expiring,
            max((stall for moment, stall in self._stalls if span.contains(moment)), default=0.0),
            notes.reads,
            notes.elections,
        )

    async def _false_evictions(self, notes: ScenarioLog) -> list[str]:
        """Living instances that were: by the nodes' own events, or because a heartbeat was answered 404."""
        living = {"/".join(self.live_instances.instance(number)[:2]) for number in range(self.live_instances.count)}
        told = {name for name in await self.target.expired(NAMESPACE, notes.revision) if name in living}
        missed = [
            instance
            for instance, beats in self.live_instances.heartbeats.items()
            if any(beat.status == 404 and beat.answered >= notes.begin for beat in beats)
        ]
        return sorted(told | {name for name in living if name.partition("/")[2] in missed})

    # Watchers in the background

    async def _watch_leader(self) -> None:
        """Each node by itself: a frozen one must not hold up what the others say."""
        views: dict[str, tuple[str | None, int]] = {}

        async def watch(node: str) -> None:
            while True:
                view = await self.target.cluster_view(node)
                views.pop(node, None)
                if view:
                    views[node] = view["leader"], int(view["term"])
                self._update_leader(list(views.values()))
                await asyncio.sleep(POLL_INTERVAL_S)

        async with asyncio.TaskGroup() as tasks:
            for node in self.target.nodes:
                tasks.create_task(watch(node))

    def _update_leader(self, views: list[tuple[str | None, int]]) -> None:
        """Note who leads when that has changed: the leader of the newest term that any node knows one in."""
        known = [view for view in views if view[0]]
        leader, term = max(known, key=lambda view: view[1]) if known else (None, 0)
        last = self.leader_terms[-1] if self.leader_terms else None
        if last is None or (last.leader != leader and (leader is None or term >= last.term)):
            self._record_leader(leader, term or (last.term if last else 0))

    def _record_leader(self, leader: str | None, term: int) -> None:
        first = not self.leader_terms
        self.leader_terms.append(LeaderTerm(time.monotonic(), leader, term))
        if not first:
            self.mark(f"{leader} leads (term {term})" if leader else "no node knows a leader", act=False)

    async def _measure_stalls(self) -> None:
        while True:
            before = time.monotonic()
            await asyncio.sleep(STALL_PROBE_INTERVAL_S)
            now = time.monotonic()
            self._stalls.append((now, now - before - STALL_PROBE_INTERVAL_S))

    async def _report_progress(self) -> None:
        while True:
            await asyncio.sleep(PROGRESS_INTERVAL_S)
            now = time.monotonic()
            recent = [
                attempt for attempt in self.writers.attempts[-2000:] if attempt.answered > now - PROGRESS_INTERVAL_S
            ]
            done = sum(attempt.acknowledged for attempt in recent)
            mute = [node for node, probe in self.probes.items() if probe.longest_gap(now - 1.0, now) >= 1.0]
            self.progress(
                f"  … {done / PROGRESS_INTERVAL_S:.0f} writes/s acknowledged, {len(recent) - done} failed; "
                + (f"no DNS answer from {', '.join(mute)}" if mute else f"DNS answers at {len(self.probes)} nodes")
            )


ScenarioFunction = Callable[[DrillContext], Coroutine[Any, Any, None]]
