"""State shared by all scenarios: the background workload, fault injection and the collected observations."""

import asyncio
import itertools
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from typing import Any, Final

from discovery.base.model import DRILL_NAMESPACE
from discovery.cli.drill.cluster import NO_HOST, ClusterError, TargetCluster
from discovery.cli.drill.expiry_workload import SERVICE_PREFIX, ExpiringGroup, exempt_from_brake, watch_removal
from discovery.cli.drill.faults import Fault, FaultInjector, InjectionError, confirm
from discovery.cli.drill.plan import UNDO, FaultPlan
from discovery.cli.drill.real_services import RealServices
from discovery.cli.drill.report.evaluation import Observations, lateness_goal
from discovery.cli.drill.report.observations import LeaderTerm, Mark, Span
from discovery.cli.drill.workload import DnsProbe, Instances, Writers, poll, running

NAMESPACE: Final = DRILL_NAMESPACE
KEY_PREFIX: Final = "drill/writes"  # every drill writes under this prefix; nothing else may use it
LIVE_INSTANCES: Final = 30
LIVE_SERVICES: Final = 6
EDGE_QUERIES_PER_SECOND: Final = 20.0
POLL_INTERVAL_S: Final = 0.1
STALL_PROBE_INTERVAL_S: Final = 0.01
PROGRESS_INTERVAL_S: Final = 5.0
RECOVERY_TIMEOUT_S: Final = 60.0
EXPIRY_TIMEOUT_FACTOR: Final = 3.0  # times the default limit on eviction delay; then it counts as never removed


@dataclass(frozen=True)
class Scale:
    """The durations and load levels of a drill.

    Args:
        ttl_s: the TTL of the instances that keep sending heartbeats.
        expiring_ttl_s: the TTL of the instances that stop sending them.
        pause_s: how long a leader is frozen or partitioned. It exceeds ``ttl_s``, so that leases would expire.
        settle_s: how long to keep measuring after each action.
        mass: the number of instances that expire at once in ``mass-expiry``.
        rounds: how often each fault is repeated.
        confirm_s: how long a fault may take to appear after its command has exited.
        readers: the number of clients in a read storm.
        storm_instances: the size of the service that they list.
        storm_s: the minimum duration of the storm at each node.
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
    queries_per_second: float = 100.0  # per node


SHORT: Final = Scale(
    ttl_s=3.0, expiring_ttl_s=2.0, pause_s=4.0, settle_s=1.0, mass=200, confirm_s=5.0, readers=100, storm_s=3.0
)


class DrillContext:
    """The cluster under load, and the operations that scenarios perform on it.

    Args:
        run_id: a unique id that prefixes the names of everything this drill creates.
        progress: called with each progress line.
        plan: the parsed ``--config`` file, if there is one.
    """

    def __init__(
        self,
        target: TargetCluster,
        injector: FaultInjector | None,
        scale: Scale,
        run_id: str,
        progress: Callable[[str], None],
        plan: FaultPlan | None = None,
    ) -> None:
        self.plan = plan
        self.target = target
        self.injector = injector
        self.scale = scale
        self.run_id = run_id
        self._progress = progress
        self._started = time.monotonic()
        self._active_faults: dict[str, tuple[Fault, float]] = {}
        self._group_count = 0
        self._stalls: list[tuple[float, float]] = []
        self.leader_terms: list[LeaderTerm] = []
        self.log = Observations(Span(self._started, self._started))  # scenarios add to it while they run
        self._revision_before = self._writes_before = 0  # at the start of the scenario
        urls = target.urls
        self.writers = Writers(urls, scale.writes_per_second, f"{KEY_PREFIX}/{run_id}")
        self.live_instances = Instances(
            urls,
            count=LIVE_INSTANCES,
            services=LIVE_SERVICES,
            ttl_s=scale.ttl_s,
            namespace=NAMESPACE,
            prefix=f"live-{run_id}-",
            zone=target.zone,
            fields=NO_HOST,
        )
        self.expected = self.live_instances.names()
        names = list(self.expected)
        self.probes = {
            address.node: DnsProbe(*address.dns, names, scale.queries_per_second) for address in target.nodes.values()
        }
        self.probes |= {edge: DnsProbe(*dns, names, EDGE_QUERIES_PER_SECOND) for edge, dns in target.edges.items()}
        self.real = RealServices(target)

    def progress(self, text: str) -> None:
        """Emit a progress line, prefixed with the seconds since the drill started."""
        self._progress(f"[{time.monotonic() - self._started:6.1f} s] {text}")

    def mark(self, text: str, *, is_action: bool = True) -> None:
        """Add an event to the timeline and emit it as progress. ``is_action`` marks the drill's own actions."""
        self.log.marks.append(Mark(time.monotonic(), text, is_action))
        self.progress(f"  {text}")

    @asynccontextmanager
    async def load(self) -> AsyncIterator[None]:
        """Register the live instances and run the background workload for the duration of the block."""
        http = self.target.http
        await self.real.read()
        try:
            await self.live_instances.register(http)
        except RuntimeError as error:
            raise ClusterError(str(error)) from error
        clients = [
            self.real.follow(),
            self.writers.run(http),
            self.live_instances.run(http),
            *(probe.run() for probe in self.probes.values()),
        ]
        async with running(*clients, self._watch_leader(), self._measure_stalls(), self._report_progress()):
            await asyncio.sleep(POLL_INTERVAL_S)
            await self.wait_for_live_instances()
            yield

    async def wait_for_live_instances(self) -> None:
        """Give every server time to resolve the live instances. A registration does not wait for the edges."""
        since = time.monotonic()

        def resolves(probe: DnsProbe, name: str) -> bool:
            replies = probe.replies.get(name)
            if not replies:
                return False
            latest = replies[-1]
            return latest.sent >= since and latest.addresses == self.expected[name]

        queries = list(itertools.product(self.probes.values(), self.expected))
        await poll(lambda: all(resolves(probe, name) for probe, name in queries), self.scale.confirm_s)

    # Fault injection

    async def leader(self) -> str:
        """Return the current leader. Raises :class:`ClusterError` if none is elected in time."""
        deadline = time.monotonic() + RECOVERY_TIMEOUT_S
        while time.monotonic() < deadline:
            if leader_and_term := await self.target.leader():
                return leader_and_term[0]
            await asyncio.sleep(POLL_INTERVAL_S)
        raise ClusterError("timed out waiting for a leader")

    async def follower(self) -> str:
        """Return a node other than the leader."""
        leader = await self.leader()
        return next(node for node in self.target.nodes if node != leader)

    async def inject(self, action: str, node: str, description: str) -> None:
        """Cause a fault and wait until it is observed. Only an observed fault enters the timeline.

        :meth:`restore` undoes the command in either case.

        Raises:
            InjectionError: the command failed or had no effect.
        """
        assert self.injector is not None
        self.progress(f"  {description}")
        fault = Fault(action, node, self._observers(node))
        since = time.monotonic()
        self._active_faults[node] = fault, since
        try:
            await confirm(self.target, fault, self.scale.confirm_s, self.injector.perform(action, node))
        finally:
            if fault.confirmed:
                self.log.marks.append(Mark(since, description))
        if not fault.confirmed:
            raise InjectionError(
                f"the {action} command for {node} succeeded, but the fault was not observed within "
                f"{self.scale.confirm_s:g} s: {fault.unconfirmed_reasons}; "
                "check that it acts on the right host, process and port"
            )

    def _observers(self, node: str) -> list[str]:
        """Return the nodes that can confirm a fault of ``node``: itself, and those that have no fault."""
        return [member for member in self.target.nodes if member == node or member not in self._active_faults]

    async def check_fault(self, node: str) -> None:
        """Raise :class:`InjectionError` if the fault of a node has ended by itself."""
        fault, since = self._active_faults[node]
        current = Fault(fault.action, node, self._observers(node))
        await confirm(self.target, current, self.scale.confirm_s)
        if not current.confirmed:
            self._active_faults[node] = current, since  # the length of the outage is unknown, so it is not drawn
            raise InjectionError(
                f"the {fault.action} of {node} ended before the {UNDO[fault.action]} command: "
                f"{current.unconfirmed_reasons}; check whether a watchdog or another tool undid it"
            )

    async def hold_fault(self, node: str) -> None:
        """Keep the leader frozen or partitioned for longer than a TTL.

        Raises:
            InjectionError: the fault ended by itself.
            ClusterError: no other node became leader.
        """
        fault, since = self._active_faults[node]
        await asyncio.sleep(since + self.scale.pause_s - time.monotonic())
        await self.check_fault(node)

        def has_successor() -> bool:
            return any(term.since > since and term.leader not in (None, node) for term in self.leader_terms)

        if not await poll(has_successor, self.scale.confirm_s):
            raise ClusterError(
                f"no other node became leader during the {fault.action} of {node}; check the nodes' logs"
            )

    async def recover(self, node: str) -> None:
        """Undo the fault on a node, then wait until the node is ready and the cluster is healthy."""
        await self.undo(node)
        await self.target.wait_healthy(RECOVERY_TIMEOUT_S)
        self.mark(f"{node} is ready again", is_action=False)

    async def undo(self, node: str) -> None:
        """Undo the fault on a node, and wait until the node is ready."""
        assert self.injector is not None
        fault, since = self._active_faults[node]
        undo = UNDO[fault.action]
        self.mark(f"{undo} {node}")
        await self.injector.perform(undo, node)
        await self.target.wait_ready(node, RECOVERY_TIMEOUT_S)
        del self._active_faults[node]
        self._record_outage(fault, since)

    async def restore(self, wait_s: float = 0.0) -> None:
        """Undo all active faults, for example after a failure. Report the ones that cannot be undone.

        Args:
            wait_s: how long to wait for each node to become ready. That time counts as an outage caused by the drill.
        """
        for node, (fault, since) in list(self._active_faults.items()):
            assert self.injector is not None
            undo = UNDO[fault.action]
            try:
                await self.injector.perform(undo, node)
            except Exception as error:
                self.progress(f"FAILED to {undo} {node}; do it manually: {error}")
                continue
            if fault.confirmed:
                self.mark(f"{undo} {node}")
            else:
                self.progress(f"  {undo} {node}, as a precaution")
            del self._active_faults[node]
            try:
                await self.target.wait_ready(node, wait_s)
            except ClusterError as error:
                remedy = f"if it stays so, {undo} it yourself"
                self.progress(f"{node} is not ready after the {undo} command; {remedy}: {error}")
            self._record_outage(fault, since)

    def _record_outage(self, fault: Fault, since: float) -> None:
        """Record an outage that the drill caused. A partition is not an outage: the node must keep serving DNS."""
        if fault.confirmed and fault.action != "partition":
            self.log.outages.setdefault(fault.node, []).append(Span(since, time.monotonic()))

    # Expiring instances

    async def register_group(self, count: int, ttl_s: float) -> ExpiringGroup:
        """Register a group of instances, in services of their own, that will later stop sending heartbeats."""
        self._group_count += 1
        prefix = f"{SERVICE_PREFIX}{self.run_id}-{self._group_count}-"
        group = ExpiringGroup(self.target.urls, count, ttl_s, NAMESPACE, prefix, self.target.zone, NO_HOST)
        await exempt_from_brake(self.target, NAMESPACE, [name.partition(".")[0] for name in group.names()])
        await group.register(self.target.http)
        await group.detect_max_answers({node: address.dns for node, address in self.target.nodes.items()})
        return group

    async def stop_heartbeats(self, group: ExpiringGroup) -> None:
        """Send the group's last heartbeat."""
        await group.heartbeat(self.target.http)
        self.mark(f"{group.count:,} instances stop sending heartbeats")

    async def wait_for_removal(self, group: ExpiringGroup, scenario: str, skip_node: str = "") -> None:
        """Wait until the group disappears from DNS at every node except ``skip_node``, and record the times."""
        timeout_s = EXPIRY_TIMEOUT_FACTOR * 10 * lateness_goal(scenario, group.count)
        nodes = {node: address.dns for node, address in self.target.nodes.items() if node != skip_node}
        removals = await watch_removal(group, nodes, group.expires_at + timeout_s)
        self.log.removals += removals
        self.log.expiring += group.count
        delays = [removal.last for removal in removals if removal.last is not None]
        if len(delays) == len(removals):
            message = f"last instance removed {max(delays):.2f} s after its TTL"
        else:
            message = "some expired instances were not removed"
        self.mark(message, is_action=False)

    # Observations

    async def start_scenario(self) -> None:
        """Start a new scenario log."""
        self._revision_before = await self.target.revision()
        self._writes_before = self.writers.started
        now = time.monotonic()
        self.log = Observations(Span(now, now))

    async def collect_observations(self) -> Observations:
        """Return the observations of the scenario that just ended. Raises :class:`ClusterError` if a read fails.

        Nodes that could not be restored are skipped, because that failure has already been reported.
        """
        span = Span(self.log.span.begin, time.monotonic())
        writes_sent = self.writers.started - self._writes_before
        acknowledged = self.writers.acknowledged()
        rejected = {attempt.key for attempt in self.writers.attempts if attempt.rejected}
        nodes = [node for node in self.target.nodes if node not in self._active_faults]
        stored = {node: await self.target.keys(node, f"{KEY_PREFIX}/{self.run_id}") for node in nodes}
        evicted = await self._false_evictions(span.begin)

        lost: list[str] = []
        applied_rejections: list[str] = []
        for node, keys in stored.items():
            lost += [f"{node}: {key}" for key, value in acknowledged.items() if keys.get(key) != value]
            applied_rejections += [f"{node}: {key}" for key in rejected & keys.keys()]
        stalls = [stall for moment, stall in self._stalls if span.begin <= moment <= span.end + stall]
        return replace(
            self.log,
            span=span,
            attempts=self.writers.attempts,
            replies={node: probe.replies for node, probe in self.probes.items()},
            expected=self.expected,
            evicted=evicted,
            lost=lost,
            applied_rejections=applied_rejections,
            stall_s=max(stalls, default=0.0),
            writes_sent=writes_sent,
            writes_planned=int(span.seconds * self.writers.per_second),
        )

    async def _false_evictions(self, since: float) -> list[str]:
        """Return the live instances that were evicted, according to the events or a 404 response to a heartbeat."""
        live = {"/".join(self.live_instances.instance(number)[:2]) for number in range(self.live_instances.count)}
        evicted = {name for name in await self.target.expired(NAMESPACE, self._revision_before) if name in live}
        not_found = {id for id, moment in self.live_instances.re_registered.items() if moment >= since}
        return sorted(evicted | {name for name in live if name.partition("/")[2] in not_found})

    # Background tasks

    async def _watch_leader(self) -> None:
        """Poll each node in its own task, so that a frozen node does not delay the reports of the others."""
        views: dict[str, tuple[str | None, int]] = {}

        async def watch(node: str) -> None:
            while True:
                view = await self.target.cluster_view(node)
                views.pop(node, None)
                if view:
                    views[node] = view.leader, view.term
                self._update_leader(list(views.values()))
                await asyncio.sleep(POLL_INTERVAL_S)

        async with asyncio.TaskGroup() as tasks:
            for node in self.target.nodes:
                tasks.create_task(watch(node))

    def _update_leader(self, views: list[tuple[str | None, int]]) -> None:
        """Record a change of leader. The node that reports a leader with the highest term is trusted."""
        with_leader = [view for view in views if view[0]]
        leader, term = max(with_leader, key=lambda view: view[1]) if with_leader else (None, 0)
        last = self.leader_terms[-1] if self.leader_terms else None
        if last is None:
            self.leader_terms.append(LeaderTerm(time.monotonic(), leader, term))
        elif last.leader != leader and (leader is None or term >= last.term):
            self.leader_terms.append(LeaderTerm(time.monotonic(), leader, term or last.term))
            self.mark(f"{leader} is the leader (term {term})" if leader else "no leader", is_action=False)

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
            acknowledged = sum(attempt.acknowledged for attempt in recent)
            unresponsive = [node for node, probe in self.probes.items() if probe.longest_gap(now - 1.0, now) >= 1.0]
            rate = acknowledged / PROGRESS_INTERVAL_S
            failed = len(recent) - acknowledged
            if unresponsive:
                dns_status = f"no DNS response from {', '.join(unresponsive)}"
            else:
                dns_status = f"DNS responds at {len(self.probes)} servers"
            self.progress(f"  … {rate:.0f} writes/s acknowledged, {failed} failed; {dns_status}")


ScenarioFunction = Callable[[DrillContext], Coroutine[Any, Any, None]]
