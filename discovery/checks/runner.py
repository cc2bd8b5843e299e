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
from discovery.checks.allowlist import Allowed
from discovery.checks.live_nodes import Living
from discovery.checks.probes import Prober
from discovery.checks.scheduler import Probe, Rota
from discovery.command import Command, Judge, TxnDone, Written
from discovery.errors import RegistryError
from discovery.feed.frames import Sample
from discovery.lease.heartbeats import Heartbeats
from discovery.lease.leadership import Tasks
from discovery.model import CHECK_TYPES, Group, InstanceRecord
from discovery.registry.waiters import Waiting
from discovery.store import Store

log: Final = logging.getLogger(__name__)

PASSED, FAILED = "passed", "failed"
LOOK_S: Final = 0.5
"""How often it is looked at whether others live now, whatever happens."""
RENEW_S: Final = 0.2
GATHER_S: Final = 0.2
"""What changes within this time is written together."""
RETRY_S: Final = 0.5
SLICE: Final = 2_000
"""Instances that are looked at in one turn of the loop, a few milliseconds."""
STARTS: Final = 16
"""Tries that are begun in one turn of the loop, some 2 ms."""
BREATH_S: Final = 0.02
"""Between two looks at what is due: a few tries begin together, which costs less than one by one."""


class Registry(live_nodes.Registry, Protocol):
    """What the runner asks of ``discovery.registry.service.Registry``."""

    store: Store
    waiting: Waiting

    async def write(self, command: Command, *, actor: str = "") -> Written | TxnDone:
        """Apply a command through Raft."""

    async def heartbeat(self, items: Sequence[tuple[str, str, str, int]]) -> Heartbeats:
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
        allowed: Allowed,
        fatal: Callable[[str, BaseException], object],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._registry = registry
        self.allowed = allowed
        self._clock = clock
        self._tasks = Tasks(fatal)
        self._rota = Rota(registry.node_id)
        self._wake = asyncio.Event()
        self._said = asyncio.Event()
        self._prober = Prober(registry.node_id)
        self._living = Living(registry, lambda: bool(self._rota.charges), self._wake.set, clock)
        self._trying: dict[asyncio.Task[None], None] = {}
        self._results = {(kind, result): 0 for kind in CHECK_TYPES for result in (PASSED, FAILED)}
        self._other_state = True
        registry.waiting.followers.append(self)

    async def start(self) -> None:
        """Run the checks from now on."""
        self._tasks.spawn("who lives", self._living.run())
        self._tasks.spawn("checks", self._run())
        self._tasks.spawn("leases of checks", self._renew())
        self._tasks.spawn("verdicts of checks", self._write())

    async def stop(self) -> None:
        """End; another node takes over once this one is gone."""
        self._tasks.cancel()
        for task in list(self._trying):
            task.cancel()
        await asyncio.gather(*self._trying, return_exceptions=True)

    def samples(self) -> Iterator[Sample]:
        """For ``/metrics``."""
        yield Sample("checks_assigned", (), sum(len(charge.checks) for charge in self._rota.ours.values()))
        yield Sample("checks_open", (), len(self._trying))
        yield Sample("checks_late_seconds", (), self._rota.late_s(self._clock()))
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
            elif self._rota.charges:
                self._rota.drop((change.namespace, change.service, change.name))

    def replaced(self) -> None:
        """The state is another."""
        self._other_state = True
        self._wake.set()

    def closed(self) -> None:
        """The node ends; :meth:`stop` comes later."""

    def _put(self, record: InstanceRecord) -> None:
        self._rota.put(record, self._ttl_ms(record), self._clock())
        self._wake.set()

    def _ttl_ms(self, record: InstanceRecord) -> int:
        """Of the lease of a registration, whatever else hangs on it; one that was granted apart is for its holder."""
        held = self._registry.store.lease_terms().get(record.lease)
        return held.ttl_ms if held is not None and held.own else 0

    async def _read(self) -> None:
        """All instances of another state, in slices; what changes meanwhile is applied, and read as it is then."""
        self._other_state = False
        self._rota.clear()
        records = list(self._registry.store.all_instances())
        for start in range(0, len(records), SLICE):
            for record in records[start : start + SLICE]:
                if record.spec.checks is not None:
                    spec = record.spec
                    now = self._registry.store.instance(spec.namespace, spec.service, spec.id)
                    if now is not None:
                        self._put(now)
            await asyncio.sleep(0)

    async def _settle(self) -> None:
        """Divide the checks anew when others live than before."""
        if not self._rota.live(self._living.nodes()):
            return
        charges = list(self._rota.charges.values())
        for start in range(0, len(charges), SLICE):
            self._rota.settle(charges[start : start + SLICE], self._clock())
            await asyncio.sleep(0)

    # What is done

    async def _run(self) -> None:
        while True:
            self._wake.clear()
            if self._other_state:
                await self._read()
            await self._settle()
            room = limits.CHECKS_OPEN_MAX - len(self._trying)
            for probe in self._rota.due(self._clock(), min(STARTS, room)):
                task = asyncio.get_running_loop().create_task(self._try(probe))
                self._trying[task] = None
                task.add_done_callback(self._tried)
            await self._until_due()

    async def _until_due(self) -> None:
        """Return when something may be to be done; without room only the end of a try changes that."""
        full = len(self._trying) >= limits.CHECKS_OPEN_MAX
        wait_s = LOOK_S if full else self._rota.due_s() - self._clock()
        if wait_s <= 0 or self._rota.waiting:
            await asyncio.sleep(BREATH_S)  # more is due than is begun at once: the node has heartbeats to answer
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(min(max(wait_s, BREATH_S), LOOK_S)):
                await self._wake.wait()

    def _tried(self, task: asyncio.Task[None]) -> None:
        full = len(self._trying) >= limits.CHECKS_OPEN_MAX
        self._trying.pop(task, None)
        if full:
            self._wake.set()

    async def _try(self, probe: Probe) -> None:
        check = probe.check
        if rule := self.allowed.rule(probe.address):
            fault = f"{probe.address} {rule}"
        else:
            try:
                fault = await self._prober.attempt(check, probe.address)
            except Exception:
                log.exception("defect in a %s check, it counts as failed: report it", check.type)
                fault = "could not be tried"
        self._results[check.type, FAILED if fault else PASSED] += 1
        self._rota.result(probe, fault, self._clock())
        if self._rota.said:
            self._said.set()

    async def _renew(self) -> None:
        """Renew the leases of those that pass."""
        while True:
            await asyncio.sleep(RENEW_S)
            items = self._rota.renewals(self._clock(), limits.HEARTBEATS_PER_REQUEST_MAX)
            if not items:
                continue
            try:
                await self._registry.heartbeat(items)
            except RegistryError as error:
                log.debug("leases of checked instances were not renewed: %s", error.detail)
                self._rota.not_renewed(items)

    async def _write(self) -> None:
        """Write what the checks say, those of many together; without a majority it waits."""
        while True:
            await self._said.wait()
            await asyncio.sleep(GATHER_S)
            self._said.clear()
            while verdicts := self._rota.verdicts(self._clock(), limits.VERDICTS_PER_COMMAND_MAX, self._brake_s):
                done = False
                try:
                    await self._registry.write(Judge(tuple(verdicts)), actor=self._registry.node_id)
                    done = True
                except RegistryError as error:
                    log.info("what checks found out waits: %s", error.detail)
                    await asyncio.sleep(RETRY_S)
                self._rota.written(verdicts, done=done)

    def _brake_s(self, namespace: str, service: str) -> float:
        timeout_ms = self._registry.store.brake_timeout_ms(namespace, service)
        return float("inf") if timeout_ms is None else timeout_ms / 1000
