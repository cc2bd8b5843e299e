"""Runs the checks of one node: asks the rota what is due, tries it, and writes what that changes.

Results stay in memory; the log sees only a status that changes, and those of many instances together.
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
"""How often it is looked at whether others live now, whatever happens."""
RENEW_INTERVAL_S: Final = 0.2
BATCH_DELAY_S: Final = 0.2
"""What changes within this time is written together."""
RETRY_S: Final = 0.5
INSTANCES_PER_TURN: Final = 2_000
"""Instances that are looked at in one turn of the loop, a few milliseconds."""
PROBES_PER_ROUND: Final = 16
"""Tries that are begun in one turn of the loop, some 2 ms."""
ROUND_INTERVAL_S: Final = 0.02
"""Between two looks at what is due: a few tries begin together, which costs less than one by one."""


class Registry(live_nodes.Registry, Protocol):
    """What the runner asks of ``discovery.registry.service.Registry``."""

    store: Store
    waiting: ChangeNotifier

    async def write(self, command: Command, *, actor: str = "") -> Written | TxnDone:
        """Apply a command through Raft."""

    async def heartbeat(self, items: Sequence[tuple[str, str, str, int]]) -> HeartbeatResult:
        """Renew the leases of instances."""


class Runner:
    """Of one node; make it before Raft starts.

    Args:
        allowed: where checks may go; asked again before each try, as another node may have taken the registration.
        fatal: is told which background task died of what; it ends the process.
        clock: monotonic seconds.
    """

    def __init__(
        self,
        registry: Registry,
        allowed: Allowlist,
        fatal: Callable[[str, BaseException], object],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._registry = registry
        self.allowlist = allowed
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
        """Run the checks from now on."""
        self._tasks.spawn("who lives", self._live_nodes.run())
        self._tasks.spawn("checks", self._run())
        self._tasks.spawn("leases of checks", self._renew())
        self._tasks.spawn("verdicts of checks", self._write_verdicts())

    async def stop(self) -> None:
        """End; another node takes over once this one is gone."""
        self._tasks.cancel()
        for task in list(self._probes):
            task.cancel()
        await asyncio.gather(*self._probes, return_exceptions=True)

    def samples(self) -> Iterator[Sample]:
        """For ``/metrics``."""
        yield Sample("checks_assigned", (), sum(len(charge.checks) for charge in self._scheduler.assigned.values()))
        yield Sample("checks_open", (), len(self._probes))
        yield Sample("checks_late_seconds", (), self._scheduler.late_s(self._clock()))
        for (kind, result), count in self._results.items():
            yield Sample("checks_tried_total", (("result", result), ("type", kind)), count)

    # The state

    def applied(self, group: Group) -> None:
        """A revision was applied."""
        for change in group.changes:
            if change.resource != "instance":
                continue
            if isinstance(change.record, InstanceRecord) and change.record.spec.checks is not None:
                self._put(change.record)
            elif self._scheduler.instances:
                self._scheduler.drop((change.namespace, change.service, change.name))

    def replaced(self) -> None:
        """The state is another."""
        self._needs_reload = True
        self._wake.set()

    def closed(self) -> None:
        """The node ends; :meth:`stop` comes later."""

    def _put(self, record: InstanceRecord) -> None:
        self._scheduler.put(record, self._ttl_ms(record), self._clock())
        self._wake.set()

    def _ttl_ms(self, record: InstanceRecord) -> int:
        """Of the lease of a registration, whatever else hangs on it; one that was granted apart is for its holder."""
        held = self._registry.store.lease_terms().get(record.lease)
        return held.ttl_ms if held is not None and held.implicit else 0

    async def _reload(self) -> None:
        """All instances of another state, in slices; what changes meanwhile is applied, and read as it is then."""
        self._needs_reload = False
        self._scheduler.clear()
        records = list(self._registry.store.all_instances())
        for start in range(0, len(records), INSTANCES_PER_TURN):
            for record in records[start : start + INSTANCES_PER_TURN]:
                if record.spec.checks is not None:
                    spec = record.spec
                    now = self._registry.store.instance(spec.namespace, spec.service, spec.id)
                    if now is not None:
                        self._put(now)
            await asyncio.sleep(0)

    async def _reassign(self) -> None:
        """Divide the checks anew when others live than before."""
        if not self._scheduler.set_live_nodes(self._live_nodes.nodes()):
            return
        charges = list(self._scheduler.instances.values())
        for start in range(0, len(charges), INSTANCES_PER_TURN):
            self._scheduler.reassign(charges[start : start + INSTANCES_PER_TURN], self._clock())
            await asyncio.sleep(0)

    # What is done

    async def _run(self) -> None:
        while True:
            self._wake.clear()
            if self._needs_reload:
                await self._reload()
            await self._reassign()
            room = limits.CHECKS_OPEN_MAX - len(self._probes)
            for probe in self._scheduler.due(self._clock(), min(PROBES_PER_ROUND, room)):
                task = asyncio.get_running_loop().create_task(self._run_probe(probe))
                self._probes[task] = None
                task.add_done_callback(self._on_probe_done)
            await self._wait_until_due()

    async def _wait_until_due(self) -> None:
        """Return when something may be to be done; without room only the end of a try changes that."""
        full = len(self._probes) >= limits.CHECKS_OPEN_MAX
        wait_s = POLL_INTERVAL_S if full else self._scheduler.due_s() - self._clock()
        if wait_s <= 0 or self._scheduler.waiting:
            await asyncio.sleep(
                ROUND_INTERVAL_S
            )  # more is due than is begun at once: the node has heartbeats to answer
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
            fault = f"{probe.address} {rule}"
        else:
            try:
                fault = await self._prober.attempt(check, probe.address)
            except Exception:
                log.exception("defect in a %s check, it counts as failed: report it", check.type)
                fault = "could not be tried"
        self._results[check.type, FAILED if fault else PASSED] += 1
        self._scheduler.record_result(probe, fault, self._clock())
        if self._scheduler.has_verdicts:
            self._verdicts_ready.set()

    async def _renew(self) -> None:
        """Renew the leases of those that pass."""
        while True:
            await asyncio.sleep(RENEW_INTERVAL_S)
            items = self._scheduler.renewals(self._clock(), limits.HEARTBEATS_PER_REQUEST_MAX)
            if not items:
                continue
            try:
                await self._registry.heartbeat(items)
            except RegistryError as error:
                log.debug("leases of checked instances were not renewed: %s", error.detail)
                self._scheduler.retry_renewals(items)

    async def _write_verdicts(self) -> None:
        """Write what the checks say, those of many together; without a majority it waits."""
        while True:
            await self._verdicts_ready.wait()
            await asyncio.sleep(BATCH_DELAY_S)
            self._verdicts_ready.clear()
            while verdicts := self._scheduler.take_verdicts(
                self._clock(), limits.VERDICTS_PER_COMMAND_MAX, self._brake_s
            ):
                done = False
                try:
                    await self._registry.write(ReportChecks(tuple(verdicts)), actor=self._registry.node_id)
                    done = True
                except RegistryError as error:
                    log.info("what checks found out waits: %s", error.detail)
                    await asyncio.sleep(RETRY_S)
                self._scheduler.verdicts_written(verdicts, done=done)

    def _brake_s(self, namespace: str, service: str) -> float:
        timeout_ms = self._registry.store.brake_timeout_ms(namespace, service)
        return float("inf") if timeout_ms is None else timeout_ms / 1000
