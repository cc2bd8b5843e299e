"""Run the health checks of one node: start the probes that are due, renew leases, and write status changes.

Probe results stay in memory. Only status changes (``Verdict`` in the model) go to the Raft log, in batches.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Final, Protocol

from discovery import limits
from discovery.checks import live_nodes
from discovery.checks.allowlist import Allowlist
from discovery.checks.live_nodes import LiveNodes
from discovery.checks.probes import Prober
from discovery.checks.scheduler import Probe, Scheduler
from discovery.command import Command, ReportChecks, TxnDone, Written
from discovery.errors import RegistryError
from discovery.feed.frames import Sample
from discovery.lease.heartbeats import HeartbeatResult
from discovery.lease.leadership import BackgroundTasks
from discovery.model import CHECK_TYPES, Group, InstanceRecord
from discovery.registry.waiters import ChangeNotifier
from discovery.store import Store

log: Final = logging.getLogger(__name__)

PASSED, FAILED = "passed", "failed"
POLL_INTERVAL_S: Final = 0.5
"""The longest time before a change in the list of live nodes is noticed."""
RENEW_INTERVAL_S: Final = 0.2
BATCH_DELAY_S: Final = 0.2
"""Status changes within this time are written in one command."""
RETRY_S: Final = 0.5
INSTANCES_PER_TURN: Final = 2_000
"""Instances loaded or reassigned per event loop iteration, which takes a few milliseconds."""
PROBES_PER_ROUND: Final = 16
"""Probes started per event loop iteration, which takes about 2 ms."""
ROUND_INTERVAL_S: Final = 0.02
"""The shortest time between two scheduling rounds. Starting several probes together is cheaper than one by one."""


class Registry(live_nodes.Registry, Protocol):
    """The part of :class:`discovery.registry.Registry` that the runner uses."""

    store: Store
    waiting: ChangeNotifier

    async def write(self, command: Command, *, actor: str = "") -> Written | TxnDone:
        """Apply a command through Raft."""

    async def heartbeat(self, items: Sequence[tuple[str, str, str, int]]) -> HeartbeatResult:
        """Renew the leases of instances."""


class Runner:
    """The health check tasks of one node. Create it before Raft starts.

    Args:
        allowlist: consulted before every probe, because another node may have validated the registration.
        fatal: called with the name and exception of a background task that failed. It ends the process.
        clock: returns monotonic seconds.
    """

    def __init__(
        self,
        registry: Registry,
        allowlist: Allowlist,
        fatal: Callable[[str, BaseException], object],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._registry = registry
        self.allowlist = allowlist
        self._clock = clock
        self._tasks = BackgroundTasks(fatal)
        self._scheduler = Scheduler(registry.node_id)
        self._wake = asyncio.Event()
        self._verdicts_ready = asyncio.Event()
        self._prober = Prober(registry.node_id)
        self._live_nodes = LiveNodes(registry, lambda: bool(self._scheduler.instances), self._wake.set, clock)
        self._probes: dict[asyncio.Task[None], None] = {}
        self._results = {(kind, result): 0 for kind in CHECK_TYPES for result in (PASSED, FAILED)}
        self._needs_reload = True
        registry.waiting.listeners.append(self)

    async def start(self) -> None:
        """Start the background tasks."""
        self._tasks.spawn("live node broadcast", self._live_nodes.run())
        self._tasks.spawn("checks", self._run())
        self._tasks.spawn("check lease renewal", self._renew())
        self._tasks.spawn("check result writer", self._write_verdicts())

    async def stop(self) -> None:
        """Cancel all tasks and probes. Another node takes over the checks once this one is gone."""
        self._tasks.cancel()
        for task in list(self._probes):
            task.cancel()
        await asyncio.gather(*self._probes, return_exceptions=True)

    def samples(self) -> Iterator[Sample]:
        """Yield the samples for ``/metrics``."""
        yield Sample("checks_assigned", (), sum(len(instance.checks) for instance in self._scheduler.assigned.values()))
        yield Sample("checks_open", (), len(self._probes))
        yield Sample("checks_late_seconds", (), self._scheduler.late_s(self._clock()))
        for (kind, result), count in self._results.items():
            yield Sample("checks_tried_total", (("result", result), ("type", kind)), count)

    # Change notifications

    def applied(self, group: Group) -> None:
        """Update the scheduler with the instances changed by ``group``, the changes of one revision."""
        for change in group.changes:
            if change.resource != "instance":
                continue
            if isinstance(change.record, InstanceRecord) and change.record.spec.checks is not None:
                self._put(change.record)
            elif self._scheduler.instances:
                self._scheduler.drop((change.namespace, change.service, change.name))

    def replaced(self) -> None:
        """Reload all instances after the store was replaced."""
        self._needs_reload = True
        self._wake.set()

    def closed(self) -> None:
        """Do nothing: the node calls :meth:`stop` later."""

    def _put(self, record: InstanceRecord) -> None:
        self._scheduler.put(record, self._ttl_ms(record), self._clock())
        self._wake.set()

    def _ttl_ms(self, record: InstanceRecord) -> int:
        """Return the TTL of the instance's own lease, or 0 for a separately granted lease, which its holder renews."""
        terms = self._registry.store.lease_terms().get(record.lease)
        return terms.ttl_ms if terms is not None and terms.implicit else 0

    async def _reload(self) -> None:
        """Load all instances with checks, in slices.

        Each is read again when its slice runs, since it may have changed.
        """
        self._needs_reload = False
        self._scheduler.clear()
        records = list(self._registry.store.all_instances())
        for start in range(0, len(records), INSTANCES_PER_TURN):
            for record in records[start : start + INSTANCES_PER_TURN]:
                if record.spec.checks is not None:
                    spec = record.spec
                    current = self._registry.store.instance(spec.namespace, spec.service, spec.id)
                    if current is not None:
                        self._put(current)
            await asyncio.sleep(0)

    async def _reassign(self) -> None:
        """Reassign all checks if the list of live nodes has changed."""
        if not self._scheduler.set_live_nodes(self._live_nodes.nodes()):
            return
        instances = list(self._scheduler.instances.values())
        for start in range(0, len(instances), INSTANCES_PER_TURN):
            self._scheduler.reassign(instances[start : start + INSTANCES_PER_TURN], self._clock())
            await asyncio.sleep(0)

    # Background tasks

    async def _run(self) -> None:
        while True:
            self._wake.clear()
            if self._needs_reload:
                await self._reload()
            await self._reassign()
            free = limits.CHECKS_OPEN_MAX - len(self._probes)
            for probe in self._scheduler.due(self._clock(), min(PROBES_PER_ROUND, free)):
                task = asyncio.get_running_loop().create_task(self._run_probe(probe))
                self._probes[task] = None
                task.add_done_callback(self._on_probe_done)
            await self._wait_until_due()

    async def _wait_until_due(self) -> None:
        """Wait until a probe may be due. If all slots are in use, a finished probe ends the wait."""
        full = len(self._probes) >= limits.CHECKS_OPEN_MAX
        wait_s = POLL_INTERVAL_S if full else self._scheduler.due_s() - self._clock()
        if wait_s <= 0 or self._scheduler.waiting:
            await asyncio.sleep(ROUND_INTERVAL_S)  # there is a backlog, but the node must also have time for heartbeats
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(min(max(wait_s, ROUND_INTERVAL_S), POLL_INTERVAL_S)):
                await self._wake.wait()

    def _on_probe_done(self, task: asyncio.Task[None]) -> None:
        full = len(self._probes) >= limits.CHECKS_OPEN_MAX
        self._probes.pop(task, None)
        if full:
            self._wake.set()

    async def _run_probe(self, probe: Probe) -> None:
        check = probe.check
        if rule := self.allowlist.violation(probe.address):
            failure = f"{probe.address} {rule}"
        else:
            try:
                failure = await self._prober.attempt(check, probe.address)
            except Exception:
                log.exception("internal error in a %s check, counting it as failed; please report this", check.type)
                failure = "internal error"
        self._results[check.type, FAILED if failure else PASSED] += 1
        self._scheduler.record_result(probe, failure, self._clock())
        if self._scheduler.has_verdicts:
            self._verdicts_ready.set()

    async def _renew(self) -> None:
        """Renew the leases of instances whose checks are not failing."""
        while True:
            await asyncio.sleep(RENEW_INTERVAL_S)
            items = self._scheduler.renewals(self._clock(), limits.HEARTBEATS_PER_REQUEST_MAX)
            if not items:
                continue
            try:
                await self._registry.heartbeat(items)
            except RegistryError as error:
                log.debug("cannot renew the leases of checked instances: %s", error.detail)
                self._scheduler.retry_renewals(items)

    async def _write_verdicts(self) -> None:
        """Write status changes in batches. Without a quorum, keep retrying."""
        while True:
            await self._verdicts_ready.wait()
            await asyncio.sleep(BATCH_DELAY_S)
            self._verdicts_ready.clear()
            while verdicts := self._scheduler.take_verdicts(
                self._clock(), limits.VERDICTS_PER_COMMAND_MAX, self._brake_timeout_s
            ):
                done = False
                try:
                    await self._registry.write(ReportChecks(tuple(verdicts)), actor=self._registry.node_id)
                    done = True
                except RegistryError as error:
                    log.info("cannot write check results, will retry: %s", error.detail)
                    await asyncio.sleep(RETRY_S)
                self._scheduler.verdicts_written(verdicts, done=done)

    def _brake_timeout_s(self, namespace: str, service: str) -> float:
        """Return how long the eviction brake (``min_healthy``) may keep a failing instance of this service ready."""
        timeout_ms = self._registry.store.brake_timeout_ms(namespace, service)
        return float("inf") if timeout_ms is None else timeout_ms / 1000
