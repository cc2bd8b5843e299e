"""The clock of Consul's API: what expired becomes critical, and what is critical for too long goes.

Every node has one; only the one that leads acts. It is told of every change and looks at what may be due, and at all
there is when it begins to lead. Whatever it decides is written with the revision it was decided on, so that a pass that
comes in between wins. The time for which a check is critical is counted by who leads: an election makes it longer,
never shorter.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, Protocol

from discovery.api.consul.backend import catalog_writer
from discovery.api.consul.backend.catalog_plan import CatalogPlan
from discovery.api.consul.backend.catalog_reader import CatalogReader
from discovery.api.consul.backend.session_reaper import SessionReaper
from discovery.api.consul.protocol import names
from discovery.api.consul.protocol.records import CheckRecord, ServiceRecord
from discovery.command import Command, TxnDone, Written
from discovery.core import feature_levels
from discovery.errors import ClientError, RegistryError
from discovery.lease.leadership import Leadership
from discovery.model import Group, Instance, InstanceRecord
from discovery.registry.waiters import ChangeNotifier

log: Final = logging.getLogger(__name__)

POLL_INTERVAL_S: Final = 0.5
RETRY_S: Final = 0.2
PAGE_SIZE: Final = 5_000  # keys listed in one turn of the loop, some 5 ms
BATCH_SIZE: Final = 32  # keys looked at in one turn of the loop, some 2 ms, or written at once
ACTOR: Final = "consul"


class Registry(catalog_writer.Registry, Protocol):
    """What the warden asks of ``discovery.registry.service.Registry``."""

    lead: Leadership
    waiting: ChangeNotifier


class CheckReaper:
    """Watches over one node's state; :meth:`run` is its task.

    Args:
        clock: monotonic seconds.
    """

    def __init__(self, registry: Registry, clock: Callable[[], float] = time.monotonic) -> None:
        self._registry = registry
        self._clock = clock
        self._due: dict[str, bool] = {}  # keys of checks and services; whether the services of a check are due too
        self._critical: dict[str, tuple[int, float, float]] = {}
        self._term = 0
        self._wake = asyncio.Event()
        self._sessions = SessionReaper(
            lambda: registry.store, self._write, self._reader, lambda: registry.status().level
        )
        registry.waiting.listeners.append(self)

    async def _write(self, command: Command) -> Written | TxnDone:
        return await self._registry.write(command, actor=ACTOR)

    def _writer(self) -> catalog_writer.CatalogWriter:
        return catalog_writer.CatalogWriter(self._registry, ACTOR)

    def _reader(self) -> CatalogReader:
        return CatalogReader(self._registry.store, self._registry.status().members)

    # What happens

    def applied(self, group: Group) -> None:
        """A revision was applied: lives that ended, checks that changed."""
        if not self._registry.lead.ready:
            return
        if self._sessions.applied(group):
            self._wake.set()
        for change in group.changes:
            if change.resource == "key" and change.name.startswith((names.ALIVE, names.CHECKS)):
                self._queue_check(change.name, change.kind == "delete")
            elif isinstance(change.record, InstanceRecord) and change.namespace == names.NAMESPACE:
                self._queue_instance(change.record.spec)

    def _queue_check(self, key: str, gone: bool) -> None:
        if key.startswith(names.CHECKS):
            self._due[key] = True
        elif gone:
            self._due[names.CHECKS + key.removeprefix(names.ALIVE)] = True
        self._wake.set()

    def _queue_instance(self, spec: Instance) -> None:
        """Whoever calls it ready by ``/api/v1`` ends what held it back there; its checks say whether it is."""
        key = names.key(names.SERVICES, spec.service, spec.id)
        if spec.status == "ready" and self._registry.store.key(key) is not None:
            self._due[key] = True
            self._wake.set()

    def replaced(self) -> None:
        """The state is another."""
        self._term = 0
        self._wake.set()

    def closed(self) -> None:
        """The node ends; its tasks are cancelled."""

    # What is done about it

    async def run(self) -> None:
        """Act while this node leads."""
        while True:
            lead = self._registry.lead
            if lead.ready and lead.term != self._term:
                await self._start_term(lead.term)
            if not lead.ready:
                self._reset()
            elif not await self._process_due():
                await asyncio.sleep(RETRY_S)
                continue
            self._wake.clear()
            if not (self._due or self._sessions.due):
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(POLL_INTERVAL_S):
                        await self._wake.wait()

    async def _start_term(self, term: int) -> None:
        """All there is may be due: what happened before was another's to see; what happens meanwhile is noted."""
        self._reset()
        self._term = term
        for prefix in (names.CHECKS, names.SERVICES):
            last: str | None = ""
            while last is not None:
                found = self._registry.store.keys(prefix, last or None, PAGE_SIZE)
                for key, _ in found:
                    self._due.setdefault(key, False)
                last = found[-1][0] if found else None
                await asyncio.sleep(0)
        await self._sessions.load()

    def _reset(self) -> None:
        self._term = 0
        self._due.clear()
        self._critical.clear()
        self._sessions.reset()

    async def _process_due(self) -> bool:
        """Whether all that was due is done."""
        try:
            await self._in_batches(self._process_key, list(self._due))
            await self._in_batches(self._remove, self._overdue())
            return await self._sessions.process_due()
        except RegistryError as error:
            log.info("checks of Consul's API wait: %s", error.detail)
            return False

    async def _in_batches(self, act: Callable[[str], Awaitable[None]], keys: Sequence[str]) -> None:
        """Act on keys, several at once; others have their turn in between. Raises the first RegistryError."""
        for start in range(0, len(keys), BATCH_SIZE):
            acts = (self._run_isolated(act, key) for key in keys[start : start + BATCH_SIZE])
            for error in await asyncio.gather(*acts, return_exceptions=True):
                if error is not None:
                    raise error

    async def _run_isolated(self, act: Callable[[str], Awaitable[None]], key: str) -> None:
        """Act on a key; one that is refused for good, or that nobody foresaw, must not stop the others or the node."""
        try:
            await act(key)
        except ClientError as error:
            log.warning("%s is passed over: %s", key, error.detail)
        except RegistryError:
            raise
        except Exception:
            log.exception("defect at %s, it is passed over: report it", key)

    async def _process_key(self, key: str) -> None:
        """What comes while it is judged makes it due anew."""
        with_services = self._due.pop(key, False)
        try:
            if key.startswith(names.CHECKS):
                await self._evaluate_check(key)
            if with_services or key.startswith(names.SERVICES):
                await self._reconcile(key)
        except RegistryError as error:
            if not isinstance(error, ClientError):
                self._due[key] = with_services or self._due.get(key, False)
            raise

    async def _reconcile(self, key: str) -> None:
        """Whoever told of a check, or took it away, may have died before its services were in step."""
        prefix = names.CHECKS if key.startswith(names.CHECKS) else names.SERVICES
        label, instance, *_ = [*names.parts(key, prefix), ""]
        await self._writer().run(lambda book: book.affected.add((label, instance)))

    async def _evaluate_check(self, key: str) -> None:
        await self._writer().run(lambda book: book.expire(key))
        check = self._reader().check_at(key)
        if check is None or check.status != "critical" or not check.deregister_after_ms or not check.label:
            self._critical.pop(key, None)
            return
        create, since, _ = self._critical.get(key, (0, 0.0, 0.0))
        if create != check.create:
            since = self._clock()
        self._critical[key] = (check.create, since, check.deregister_after_ms / 1000)

    def _overdue(self) -> Sequence[str]:
        now = self._clock()
        return [key for key, (_, since, after_s) in self._critical.items() if now - since >= after_s]

    async def _remove(self, key: str) -> None:
        check = self._reader().check_at(key)
        if check is None or check.status != "critical":
            self._critical.pop(key, None)
            return
        record = self._reader().record(check.instance, check.label)
        if record is None or await self._deregister(record, check):
            self._critical.pop(key, None)  # only now: what could not be written is tried again

    async def _deregister(self, record: ServiceRecord, check: CheckRecord) -> bool:
        """Remove a service unless its critical check has changed meanwhile; return whether it was removed."""
        detail = f"check {check.id} critical for {check.deregister_after_ms / 1000:g} s: {check.output}"
        fenced = self._registry.status().level < feature_levels.ATOMIC
        if fenced and not await self._writer().run(lambda book: book.fence(check)):
            return False

        def remove(book: CatalogPlan) -> bool:
            due = fenced or book.unchanged(check)
            if due:
                book.remove_service(record, "check_failed", detail)
            return due

        removed = await self._writer().run(remove)
        if removed:
            log.info("service %s of Consul's API goes: %s", record.id, detail)
        return removed
