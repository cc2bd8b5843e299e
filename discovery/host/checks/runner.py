"""Run the health checks of one agent: start the probes that are due, renew leases, and submit status changes.

Probe results stay in memory. Only changes are submitted, in batches: a node writes them to the Raft log, and an edge
sends them to a node.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Iterator
from typing import Final, Protocol

import msgspec

from discovery.base import limits
from discovery.base.errors import RegistryError
from discovery.base.model import CHECK_TYPES, ChangeSet, InstanceRecord
from discovery.base.system import resources
from discovery.base.system.tasks import BackgroundTasks, wait_for_event
from discovery.cluster.catalog.checks.allowlist import Allowlist
from discovery.cluster.catalog.checks.results import ConsulCheck, Outcome, ResultBatch, Status
from discovery.cluster.feed.frames import Sample
from discovery.cluster.registry.served import ServedRegistry
from discovery.cluster.registry.waiters import ChangeNotifier
from discovery.cluster.store import Store
from discovery.host.checks.evaluator import Evaluator
from discovery.host.checks.live_nodes import LiveEdges, LiveNodes
from discovery.host.checks.scheduler import Probe, Scheduler
from discovery.host.checks.scripts import Scripts
from discovery.host.checks.subjects import CheckedConsul, CheckedInstance, Declared, Key, consul_key
lazy from discovery.cluster.registry.service import Registry

logger: Final = logging.getLogger(__name__)

PASSED, FAILED = "passed", "failed"
POLL_INTERVAL_S: Final = 0.5
"""The longest time before a change in the list of live nodes is noticed."""
RENEW_INTERVAL_S: Final = 0.2
BATCH_DELAY_S: Final = 0.2
"""The pause after a write of status changes. Those that arise in it are written in one command."""
RETRY_S: Final = 0.5
SUBJECTS_PER_TURN: Final = 2_000
"""Instances loaded or reassigned per event loop iteration, which takes a few milliseconds."""
PROBES_PER_ROUND: Final = 16
"""Probes started per event loop iteration, which takes about 2 ms."""
ROUND_INTERVAL_S: Final = 0.02
"""The shortest time between two scheduling rounds. Starting several probes together is cheaper than one by one."""
TLS_PAUSE_S: Final = 0.01
"""Added to a round for each probe with TLS, whose handshake costs as much as dozens of plain probes."""
CONSUL_CHECKS_PER_TURN: Final = 100
"""Consul checks loaded per event loop iteration. Each is decoded and validated."""
FINAL_RENEWAL_S: Final = 1.0
"""The longest time that the last renewal may delay a shutdown."""


class ConsulSource(Protocol):
    """The stored Consul checks."""

    prefix: str
    """The prefix of their keys."""

    def affected_by(self, key: str) -> str | None:
        """Return the key of the check whose state includes ``key``, if any."""

    def load(self, store: Store, key: str) -> ConsulCheck | None:
        """Return the check at a key, if there is one that an agent runs."""

    def alias(self, store: Store, key: str) -> Outcome:
        """Evaluate the alias check at a key."""


# msgspec evaluates the annotations of fields, but not an alias. An edge must not load the registry.
type _Cluster = Registry | None


class Backend(msgspec.Struct, frozen=True):
    """The parts that connect a runner to a node or an edge.

    Args:
        address: returns the agent's advertised address.
        submit: applies a report. Raises RegistryError.
        results_max: the largest number of results in a report.
        cluster: the node's registry, or ``None`` on an edge, which runs only its own checks.
        runs_scripts: the operator has enabled script checks.
        is_suspended: returns whether no probe may start.
    """

    address: Callable[[], str]
    consul: ConsulSource
    submit: Callable[[ResultBatch], Awaitable[object]]
    results_max: int = limits.VERDICTS_PER_COMMAND_MAX
    renewals_max: int = limits.HEARTBEATS_PER_REQUEST_MAX
    cluster: _Cluster = None
    runs_scripts: bool = False
    is_suspended: Callable[[], bool] = lambda: False


class Runner:
    """The health check tasks of one agent. On a node, create it before Raft starts.

    Args:
        allowlist: consulted before every connection, because another agent may have validated the registration.
        fatal: called with the name and exception of a background task that failed. It ends the process.
        clock: returns monotonic seconds.

    Attributes:
        on_result: called after each probe of this agent's own checks, with the status of its subject.
        on_declared_result: the same for the subjects of :meth:`declare`.
        view: returns the store with the host's declarations, which a declared alias check follows.
    """

    def __init__(
        self,
        state: ServedRegistry,
        backend: Backend,
        allowlist: Allowlist,
        fatal: Callable[[str, BaseException], object],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._state = state
        self._backend = backend
        self.allowlist = allowlist
        self._clock = clock
        self._tasks = BackgroundTasks(fatal)
        self._permits = resources.share(limits.CHECKS_OPEN_MAX, resources.PROBES_SHARE)
        self._scheduler = Scheduler(state.node_id, self._permits)
        self._wake = asyncio.Event()
        self._results_ready = asyncio.Event()
        self.scripts = Scripts(enabled=backend.runs_scripts)
        self.scripts.on_change = self._reload_scripts
        self._evaluator = Evaluator(
            state.node_id, backend.address, allowlist, backend.consul.alias, scripts=self.scripts
        )
        self._live_nodes: LiveNodes | None = None
        if backend.cluster is not None:
            self._live_nodes = LiveNodes(backend.cluster, lambda: bool(self._scheduler.subjects), self._wake.set, clock)
        self._live_edges = LiveEdges()
        self._probes: dict[asyncio.Task[None], None] = {}
        self._results = {(kind, result): 0 for kind in (*CHECK_TYPES, "script") for result in (PASSED, FAILED)}
        self._needs_reload = True
        self.on_result: Callable[[Key, Status], None] = lambda key, status: None
        self.on_declared_result: Callable[[Key, Status], None] = lambda key, status: None
        self.view: Callable[[], Store] = lambda: state.store
        self._declared: Declared = {}
        state.waiting.catalog_listeners.append(self)

    async def start(self) -> None:
        """Start the background tasks."""
        if self._live_nodes is not None:
            self._tasks.spawn("live node broadcast", self._live_nodes.run())
        self._tasks.spawn("checks", self._run())
        self._tasks.spawn("check lease renewal", self._renew())
        self._tasks.spawn("check result writer", self._submit_results())

    async def stop(self) -> None:
        """Cancel all tasks and probes, and renew the leases once more so that they outlast a restart."""
        self._tasks.cancel()
        for task in list(self._probes):
            task.cancel()
        await asyncio.gather(*self._probes, return_exceptions=True)
        if items := self._scheduler.renewals(self._clock(), self._backend.renewals_max, early=True):
            with contextlib.suppress(RegistryError, TimeoutError):
                async with asyncio.timeout(FINAL_RENEWAL_S):
                    await self._backend.submit(ResultBatch(renewals=tuple(items)))

    def samples(self) -> Iterator[Sample]:
        """Yield the samples for ``/metrics``."""
        yield Sample("checks_assigned", (), sum(len(subject.checks) for subject in self._scheduler.assigned.values()))
        yield Sample("checks_open", (), len(self._probes))
        yield Sample("checks_late_seconds", (), self._scheduler.late_s(self._clock()))
        for (kind, result), count in self._results.items():
            yield Sample("checks_tried_total", (("result", result), ("type", kind)), count)

    def outcomes(self, record: InstanceRecord) -> list[Outcome | None]:
        """Return the latest outcome of each check of an instance, or nothing if this agent does not run them."""
        spec = record.spec
        subject = self._scheduler.assigned.get((spec.namespace, spec.service, spec.id))
        if not isinstance(subject, CheckedInstance) or subject.revision != record.mod_revision:
            return []
        return subject.outcomes()

    def prove(self, key: Key) -> bool:
        """Probe a subject soon, and let that decide its status. Return whether this agent runs its checks."""
        self._wake.set()
        return not self._needs_reload and self._scheduler.prove(key, self._clock())

    def declare(self, declared: Declared) -> None:
        """Also run these checks, in place of those from the previous call."""
        if declared != self._declared:
            self._declared = declared
            self._load_declared()

    def _load_declared(self) -> None:
        bound = {
            key: self.scripts.bind(record) if isinstance(record, ConsulCheck) else record
            for key, record in self._declared.items()
        }
        self._scheduler.declare(bound, self._clock())
        self._wake.set()

    # Change notifications

    def applied(self, change_set: ChangeSet) -> None:
        """Update the scheduler with ``change_set``."""
        consul_keys = set()
        for change in change_set.changes:
            if change.resource == "key":
                if key := self._backend.consul.affected_by(change.name):
                    consul_keys.add(key)
                elif self._live_nodes is not None and self._live_edges.update(self._state.store, change.name):
                    self._wake.set()
            elif isinstance(change.record, InstanceRecord) and self._tracks(change.record):
                self._put(change.record, is_change=True)
            elif change.resource == "instance" and self._scheduler.subjects:
                self._scheduler.drop((change.namespace, change.service, change.name))
        for key in consul_keys:
            self._load_consul(key, is_change=True)
        if self._scheduler.has_results:
            self._results_ready.set()

    def replaced(self) -> None:
        """Reload all checks after the store was replaced."""
        self._needs_reload = True
        self._wake.set()

    def _tracks(self, record: InstanceRecord) -> bool:
        """Return whether this agent may ever run checks of an instance."""
        checks = record.spec.checks
        return checks is not None and (self._live_nodes is not None or checks.node == self._state.node_id)

    def _put(self, record: InstanceRecord, *, is_change: bool = False) -> None:
        self._scheduler.put(record, self._ttl_ms(record), self._clock(), is_change=is_change)
        self._wake.set()

    def _load_consul(self, key: str, *, is_change: bool = False) -> None:
        check = self._backend.consul.load(self._state.store, key)
        if check is not None and (
            check.agent == self._state.node_id or (self._live_nodes is not None and not check.fails_with_agent)
        ):
            if check.agent == self._state.node_id:
                check = self.scripts.bind(check)
            self._scheduler.put_consul(check, self._clock(), is_change=is_change)
            self._wake.set()
        else:
            self._scheduler.drop(consul_key(key))

    def _reload_scripts(self) -> None:
        for subject in list(self._scheduler.subjects.values()):
            if isinstance(subject, CheckedConsul) and subject.record.script_id:
                self._load_consul(subject.record.key)
        self._load_declared()

    def _ttl_ms(self, record: InstanceRecord) -> int:
        """Return the TTL of the instance's own lease, or 0 for a separately granted lease, which its holder renews."""
        terms = self._state.store.lease_terms().get(record.lease)
        return terms.ttl_ms if terms is not None and terms.implicit else 0

    async def _reload(self) -> None:
        """Load all checks, in slices.

        Each is read again when its slice runs, since it may have changed.
        """
        self._needs_reload = False
        self._scheduler.clear()
        self._load_declared()
        if self._live_nodes is not None:
            self._live_edges.load(self._state.store)
        await self._reassign()
        records = list(self._state.store.all_instances())
        for start in range(0, len(records), SUBJECTS_PER_TURN):
            for record in filter(self._tracks, records[start : start + SUBJECTS_PER_TURN]):
                current = self._state.store.instance(record.spec.namespace, record.spec.service, record.spec.id)
                if current is not None and self._tracks(current):
                    self._put(current)
            await asyncio.sleep(0)
        last = None
        while page := self._state.store.keys(self._backend.consul.prefix, last, CONSUL_CHECKS_PER_TURN):
            for last, _ in page:
                self._load_consul(last)
            await asyncio.sleep(0)

    async def _reassign(self) -> None:
        """Reassign all checks if the live agents have changed."""
        nodes = (self._state.node_id,) if self._live_nodes is None else self._live_nodes.nodes()
        if not self._scheduler.set_live_agents(nodes, self._live_edges.names):
            return
        subjects = list(self._scheduler.subjects.values())
        for start in range(0, len(subjects), SUBJECTS_PER_TURN):
            self._scheduler.reassign(subjects[start : start + SUBJECTS_PER_TURN], self._clock())
            await asyncio.sleep(0)

    # Background tasks

    async def _run(self) -> None:
        while True:
            self._wake.clear()
            if self._needs_reload:
                await self._reload()
            await self._reassign()
            if self._backend.is_suspended():
                await asyncio.sleep(POLL_INTERVAL_S)
                continue
            free = self._permits - len(self._probes)
            probes = self._scheduler.due(self._clock(), min(PROBES_PER_ROUND, free))
            for probe in probes:
                task = asyncio.get_running_loop().create_task(self._run_probe(probe))
                self._probes[task] = None
                task.add_done_callback(self._on_probe_done)
            if handshakes := sum(probe.check.type == "https" or probe.check.tls for probe in probes):
                await asyncio.sleep(handshakes * TLS_PAUSE_S)
            await self._wait_until_due()

    async def _wait_until_due(self) -> None:
        """Wait until a probe may be due. If all permits are in use, a finished probe ends the wait."""
        full = len(self._probes) >= self._permits
        wait_s = POLL_INTERVAL_S if full else self._scheduler.due_s() - self._clock()
        if wait_s <= 0 or self._scheduler.waiting:
            await asyncio.sleep(ROUND_INTERVAL_S)  # there is a backlog, but the node must also have time for heartbeats
            return
        await wait_for_event(self._wake, min(max(wait_s, ROUND_INTERVAL_S), POLL_INTERVAL_S))

    def _on_probe_done(self, task: asyncio.Task[None]) -> None:
        full = len(self._probes) >= self._permits
        self._probes.pop(task, None)
        if full:
            self._wake.set()

    async def _run_probe(self, probe: Probe) -> None:
        kind = probe.kind
        declared_as = probe.subject.declared_as
        store = self.view() if declared_as and kind == "alias" else self._state.store
        try:
            outcome = await self._evaluator.run(probe, store)
        except Exception:
            logger.exception("internal error in a %s check, counting it as failed; please report this", kind)
            outcome = Outcome("critical", "internal error")
        if outcome is not None:
            self._results[kind, FAILED if outcome.status == "critical" else PASSED] += 1
        status = self._scheduler.record_result(probe, outcome, self._clock())
        if status is not None and declared_as is not None:
            self.on_declared_result(declared_as, status)
        elif status is not None and probe.subject.home == self._state.node_id:
            self.on_result(probe.subject.key, status)
        if self._scheduler.has_results:
            self._results_ready.set()

    async def _renew(self) -> None:
        """Renew the leases of instances whose checks are not failing."""
        while True:
            await asyncio.sleep(RENEW_INTERVAL_S)
            items = self._scheduler.renewals(self._clock(), self._backend.renewals_max)
            if not items:
                continue
            try:
                await self._backend.submit(ResultBatch(renewals=tuple(items)))
            except RegistryError as error:
                logger.debug("cannot renew the leases of checked instances: %s", error.detail)
                self._scheduler.retry_renewals(items)

    async def _submit_results(self) -> None:
        """Submit status changes in batches. Without a quorum, keep retrying."""
        done = True
        while True:
            await self._results_ready.wait()
            self._results_ready.clear()
            while self._scheduler.has_results:
                report = self._scheduler.take_report(self._clock(), self._backend.results_max, self._brake_timeout_s)
                try:
                    await self._backend.submit(report)
                    done = True
                except RegistryError as error:
                    level = logging.INFO if done else logging.DEBUG
                    logger.log(level, "cannot write check results, will retry: %s", error.detail)
                    done = False
                    await asyncio.sleep(RETRY_S)
                self._scheduler.report_submitted(report, self._clock(), done=done)
            await asyncio.sleep(BATCH_DELAY_S)

    def _brake_timeout_s(self, namespace: str, service: str) -> float:
        """Return how long the eviction brake (``min_healthy``) may keep a failing instance of this service ready."""
        timeout_ms = self._state.store.brake_timeout_ms(namespace, service)
        return float("inf") if timeout_ms is None else timeout_ms / 1000


def latest_outcomes(changes: ChangeNotifier, record: InstanceRecord) -> list[Outcome | None]:
    """Return :meth:`Runner.outcomes` of the runner that follows ``changes``, or nothing if there is none."""
    listeners = changes.catalog_listeners
    return next((listener.outcomes(record) for listener in listeners if isinstance(listener, Runner)), [])
