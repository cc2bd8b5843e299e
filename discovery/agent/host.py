"""Connect the record of a host (:mod:`.record`) to the running agent: its store, clock, disk, DNS and API.

For example, an edge has lost its link to the cluster, and a local client deregisters ``web``. The registry cannot be
told, but the service must not get traffic. :class:`Host` notes the removal in the record, takes ``web`` out of this
host's DNS, and saves the record before the client gets its response. :mod:`.reconciler` delivers the removal later.

The record makes the decisions, and its module defines the terms. This module notices cuts and pauses, and keeps a
client's request and a correction from changing the same entry at the same time.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Container, Iterable, Iterator, Mapping
from functools import partial
from typing import Final, Protocol

import msgspec
from msgspec.structs import replace

from discovery import feature_levels, limits
from discovery.agent import entries
from discovery.agent.client_tokens import ClientTokens, Credentials
from discovery.agent.declarations import Declaration, is_same_service, shared_results
from discovery.agent.dropped_changes import DroppedChanges
from discovery.agent.entries import Correction, Entry, Location, Name, Outcome
from discovery.agent.record import ABSENCE_S, HostRecord
from discovery.agent.record_file import RecordFile
from discovery.agent.slow_requests import SlowRequests
from discovery.agent.view import HostView
from discovery.checks.subjects import Declared, Key
from discovery.command import Deregister
from discovery.conditions import Condition, unsaved
from discovery.errors import NotApplied, OutcomeUnknown, RegistryError
from discovery.model import Group, Instance, InstanceRecord, Lease, PortFinding
from discovery.raft.protocol.status import RaftStatus
from discovery.registry.agent_directory import AgentDirectory
from discovery.registry.waiters import ChangeNotifier
from discovery.reserved_keys import consul_records
from discovery.reserved_keys.agents import AgentInfo, is_loopback
from discovery.store import Store
from discovery.traffic import marks
from discovery.traffic.health import CheckStatus
from discovery.traffic.hosts import UNDELIVERED

log: Final = logging.getLogger(__name__)

TICK_S: Final = 0.25
PAUSE_S: Final = 2.0
"""A longer time between two ticks means that the process was paused."""
SAVE_INTERVAL_S: Final = 2.0
SAVE_WAIT_S: Final = 2.0
RENEWAL_WAIT_S: Final = 1.0
VOUCHER_WAIT_S: Final = 2.0
DELIVERY_WAIT_S: Final = 3.0
DELIVERY_POLL_S: Final = 0.02
_FULL_RECORD: Final = Condition(
    "host_record",
    f"has more than {limits.HOST_ENTRIES_MAX:,} services, so it cannot restore all of them after a fault",
    "register the instances of other hosts at their own agents, move services to other hosts, "
    "or make their clients register again after status 404",
    "advice",
)


def _dropped_tokens(names: list[Name]) -> Condition:
    others = f" and {len(names) - 1:,} more" if len(names) > 1 else ""
    what = f"cannot restore {names[0]}{others} after a fault: its record was full or rebuilt, and lacks the token"
    remedy = "register this host's services again, for example by restarting their clients"
    return Condition("host_record", what, remedy, "advice")


class State(Protocol):
    """The part of a node's registry or an edge's replica that the host uses."""

    store: Store
    waiting: ChangeNotifier

    @property
    def level(self) -> int:
        """The feature level in force."""

    def staleness_ms(self) -> int:
        """Return the time since the copy was last known to be current."""

    def status(self) -> RaftStatus:
        """Return the cluster status as this agent sees it."""

    async def renew_lease(self, id: int) -> Lease:
        """Renew a lease. Raises RegistryError."""


_uptime_s: Final = partial(time.clock_gettime, time.CLOCK_BOOTTIME)  # unlike the monotonic clock, it runs in a suspend


def _in_dns(spec: Instance) -> object:
    """Return the fields of an instance on which DNS answers depend."""
    records = spec.addresses, spec.ports, spec.hostname, spec.meta, spec.priority, spec.weight, spec.dns_ttl
    selectors = spec.status, spec.tags, spec.networks, spec.locality
    return records, selectors


def _as_undelivered(declared: InstanceRecord | None, stored: InstanceRecord | None) -> InstanceRecord | None:
    """Mark a declared instance for DNS, so that other hosts get nothing that the cluster has not committed."""
    if declared is None or (stored is not None and _in_dns(declared.spec) == _in_dns(stored.spec)):
        return declared
    meta = tuple(sorted({*declared.spec.meta, UNDELIVERED}))
    return replace(declared, spec=replace(declared.spec, meta=meta))


class _Request(msgspec.Struct):
    """A context manager that counts a client's request for an entry as running, and waits for corrections first.

    Every local registration uses it, and ``asynccontextmanager`` would cost three times as much.
    """

    _counts: dict[Name, int]
    _name: Name
    _wait: Callable[[Name], Awaitable[None]] | None

    async def __aenter__(self) -> None:
        self._counts[self._name] = self._counts.get(self._name, 0) + 1
        if self._wait is None:
            return
        try:
            await self._wait(self._name)
        except BaseException:
            await self.__aexit__()
            raise

    async def __aexit__(self, *_: object) -> None:
        remaining = self._counts.pop(self._name) - 1
        if remaining:
            self._counts[self._name] = remaining


class Host:
    """A :class:`HostRecord` with its file and its clock. Run :meth:`watch` and :meth:`save_regularly` as tasks.

    Args:
        override: sets the instances that the host's DNS serves instead of the store's.
        own_token: returns an edge's own token. It is ``None`` on a node.

    Attributes:
        tokens: the tokens of the entries.
        is_edge: the agent is an edge, which cannot check the tokens of its clients while it is cut off.
        prove: starts a new probe of a check, and returns whether this agent runs it.
        run_checks: sets the declared checks that the agent runs.
        is_duplicate: returns whether another agent has this one's name. The record is then that of another host.
        outage: set while the agent is cut off.
        wake: makes the reconciler send the corrections that are due.
    """

    def __init__(
        self,
        file: RecordFile,
        state: State,
        override: Callable[[Mapping[Location, InstanceRecord | None]], None],
        own_token: Callable[[], str] | None = None,
        clock: Callable[[], float] = _uptime_s,
    ) -> None:
        self._file: Final = file
        self._state: Final = state
        self._override: Final = override
        self.view: Final = HostView.of(state)
        self.is_edge: Final = own_token is not None
        self.clock: Final = clock
        self.record: Final[HostRecord] = file.open_record(clock())

        self.declarations: Final = file.declarations
        self._declared_version = self.declarations.version
        self._declared_tokens: dict[Name, str] = {}
        self._planned: dict[Name, Declaration] = {}  # the declarations from which the due corrections were made
        self._planned_tokens: dict[Name, str] = {}
        self._unanswered: set[Name] = set()  # see `removal_unanswered`
        self._published: dict[Name, Declaration] = {}  # at the last call of `_publish`

        self.run_checks: Callable[[Declared], None] = lambda declared: None
        self.prove: Callable[[Key], bool] = lambda key: False
        self.is_duplicate: Callable[[], bool] = lambda: False
        self.wake: Callable[[], None] = lambda: None
        self.outage: Final = asyncio.Event()
        self.slow_requests: Final = SlowRequests()
        self.tokens: Final = ClientTokens(file.vouchers, lambda: state.store, own_token, clock)
        # The file does not say whether a token was dropped, so assume it if the file was full.
        self._may_have_dropped_tokens = max(len(self.tokens), len(self.record.items)) >= limits.HOST_ENTRIES_MAX

        self._requests: Final[dict[Name, int]] = {}  # the number of running requests for each entry
        self._corrections: Final[dict[Name, asyncio.Event]] = {}  # those under way; each is set when it ends
        self._ticked_s = self._resumed_s = clock()

        self._has_overrides = True
        self._hidden: set[Location] = set()
        self._exited: Final[list[tuple[Location, int]]] = []  # containers whose removal is under way, with their leases
        self._port_findings: Mapping[Location, PortFinding] = {}
        self._has_seen_ports = False
        self._was_stale = False  # at the last call of `_publish`
        self._is_publishing = False

        self._saved_version = self.record.version
        self._saving: Final = asyncio.Lock()
        self._is_unsaved: Final = asyncio.Event()
        self._has_unsaved_voucher = False  # of an entry that the record has left out
        self.dropped = DroppedChanges(lambda name: entries.read(self._state.store, self.record.agent, name))
        state.waiting.catalog_listeners.append(self)
        state.waiting.on_snapshot.append(self._is_unsaved.set)
        self._publish()

    def identify(self, agent: AgentInfo) -> AgentInfo:
        """Return the description of the agent with the IDs of its record and its boot."""
        return replace(agent, record=self.record.id, boot=self.record.boot)

    def conditions(self) -> Iterator[Condition]:
        """Yield a condition if the record cannot be saved or is incomplete, or a change was dropped."""
        yield from self.dropped.conditions(self.clock())
        if self.record.is_full:
            yield _FULL_RECORD
        elif names := self._entries_without_token():
            yield _dropped_tokens(names)
        if self._file.error:
            yield unsaved("the record of its services", self._file.error)

    def _entries_without_token(self) -> list[Name]:
        """Return the entries whose tokens were dropped, except those whose clients send heartbeats."""
        if not self.tokens.has_dropped:
            return []
        items = self.record.items
        return [name for name in items if self.tokens.was_dropped(name) and not items[name].entry.is_renewed_by_client]

    # Change notifications

    def applied(self, group: Group) -> None:
        """Copy the changes of one revision into the record."""
        record = self.record
        now = self._now()
        before = (record.version, record.in_contact)
        record.applied(self._state.store, group, now)
        if (record.version, record.in_contact) != before:
            self._changed()
        elif self.view.edition or record.is_ahead_of(self._state.store):  # the latter while the log is replayed
            self._publish_soon()
        if self._may_differ_in_marks(group):
            self._publish_soon()

    def replaced(self) -> None:
        """Compare everything again after the store was replaced."""
        self.record.replaced(self._state.store, self._now())
        self._publish()
        self.wake()

    def probed(self, key: Key, status: CheckStatus) -> None:
        """Note the result of an active check."""
        version = self.record.version
        self.record.probed(key, status, self.clock())
        if self.record.version != version:
            self._changed()

    def probed_declared(self, key: Key, status: CheckStatus) -> None:
        """Note the result of a declared active check."""
        self.declarations.probed(key, status, self.clock())
        if self.declarations.version != self._declared_version:
            self._changed()

    def _now(self) -> float:
        """Return the time, after checking for a pause.

        When a paused process resumes, it may read the changes that waited in a socket before :meth:`watch` runs.
        """
        now = self.clock()
        if now - self._ticked_s <= PAUSE_S:
            return now
        self._notice_pause()
        return self.clock()

    def _changed(self) -> None:
        if self.is_edge:
            self._is_unsaved.set()
        if self.record.is_settled and not self._has_overrides:
            return
        self.wake()
        self._publish_soon()

    def _publish_soon(self) -> None:
        if not self._is_publishing:  # an edge that catches up applies thousands of revisions in a row
            self._is_publishing = True
            asyncio.get_running_loop().call_soon(self._publish)

    def _publish(self) -> None:
        """Give the DNS workers and the view what the host knows better than the store."""
        self._is_publishing = False
        store = self._state.store
        now = self.clock()
        self._review_declarations()
        self._hand_over_results(now)
        self.run_checks(self.declarations.active_checks())

        own = self.record.own_entries(store, now) | dict.fromkeys(self._hidden)
        node_checks = self.record.own_node_checks(store, now) if own or self.declarations.items else []
        declared = self.declarations.own_entries(store, node_checks, now)
        own |= declared
        self._has_overrides = bool(own or self.declarations.items or self._exited)
        if self.is_duplicate():
            own = {}

        self._was_stale = self.is_stale
        own = {location: self._with_marks(entry) for location, entry in own.items()}
        remarked = self._remarked(own)

        for_dns = {location: None if entry is None else entry.instance for location, entry in own.items()}
        for location in declared.keys() & own.keys():
            for_dns[location] = _as_undelivered(for_dns[location], store.instance(*location))
        # The workers decide on the marks of other hosts themselves.
        on_host = [record for record in remarked if marks.host_of(record.spec) == self.record.agent]
        for_dns |= {entries.location_of(record.spec): record for record in on_host}
        for location, lease in self._exited:
            served = for_dns.get(location, store.instance(*location))
            if served is not None and served.lease == lease:  # a successor has another lease
                for_dns[location] = None
        self._override(for_dns)
        self.view.show(own, node_checks, remarked, has_own_marks=bool(on_host))

    def _hand_over_results(self, now: float) -> None:
        """Give the record the check results of the declarations that have ended.

        The registry starts a new check as critical, which would otherwise interrupt the service on its own host.
        """
        for name, declaration in self._published.items():
            item = self.record.items.get(name)
            if name in self.declarations.items or item is None or declaration.entry is None:
                continue
            for key, status in shared_results(declaration.entry, item.entry):
                self.record.adopt_result(name, key, status, now)
            if declaration.is_from_file:  # unlike a delivery, its registration has no reports
                for check in declaration.checks(now):
                    if (at_s := declaration.reported_s.get(check.id)) is not None:
                        self.record.adopt_report(name, check, at_s, now)
        self._published = self.declarations.items.copy()

    def _review_declarations(self) -> None:
        """End the declarations that have lost their basis, and note whether the rest must be saved."""
        declarations = self.declarations
        store = self._state.store
        declarations.drop_overtaken(store)
        declarations.drop_lapsed(self.clock())
        declarations.note_expiries(self.clock())
        for name, declaration in list(declarations.items.items()):
            knows_token = store.revision >= declaration.revision  # not while the store is loading
            if knows_token and self.tokens.has_ended(declaration.token):
                log.warning("dropping the undelivered change of %s: its token has expired or was revoked", name)
                self.dropped.add(name, "its token has expired or was revoked", self.clock())
                declarations.end(name)
        if self._declared_version != declarations.version:
            self._declared_version = declarations.version
            tokens = self._declared_tokens
            self._declared_tokens = {name: tokens[name] for name in tokens.keys() & declarations.items.keys()}
            self.record.version += 1  # the declarations are saved in the record's file

    # Marks

    def set_port_findings(self, findings: Mapping[Location, PortFinding]) -> None:
        """Make these instances suspect on this host at once, in place of those from the previous call."""
        if findings != self._port_findings or not self._has_seen_ports:
            self._has_seen_ports = True
            self._port_findings = findings
            self._publish()

    def _may_differ_in_marks(self, group: Group) -> bool:
        """Return whether a revision may have changed the result of :meth:`_remarked`."""
        store = self._state.store
        doubts_marks = bool(store.suspects) and (self.is_stale or self.record.agent in store.suspect_hosts)
        if self.view.edition or doubts_marks:
            return True
        if not self._port_findings:
            return False
        return any((change.namespace, change.service, change.name) in self._port_findings for change in group.changes)

    def _remarked(self, without: Container[Location]) -> list[InstanceRecord]:
        """Return the stored instances that have other marks on this host, with those marks."""
        store = self._state.store
        locations = set(self._port_findings)
        if self._was_stale or self.record.agent in store.suspect_hosts:
            locations.update(store.suspects)
        remarked = []
        for location in sorted(locations):
            stored = store.instance(*location)
            if stored is None or location in without:
                continue
            shown = self._believed(stored)
            if shown is not stored:
                remarked.append(shown)
        return remarked

    def _with_marks(self, entry: Entry | None) -> Entry | None:
        if entry is None or entry.instance is None:
            return entry
        return replace(entry, instance=self._believed(entry.instance))

    def _believed(self, record: InstanceRecord) -> InstanceRecord:
        """Return an instance with the marks that count on this host. It is the same object if they are the same."""
        spec = marks.believed(record.spec, self.record.agent, is_stale=self._was_stale)
        is_here = marks.host_of(spec) == self.record.agent  # a container may claim the ID of another host's instance
        finding = self._port_finding(entries.location_of(spec)) if is_here else None
        if finding or self._was_stale:
            spec = marks.with_port_finding(spec, finding)
        return record if spec is record.spec else replace(record, spec=spec)

    def _port_finding(self, location: Location) -> PortFinding | None:
        """Return what this host has found against an instance's port. A new process starts from the stored marks."""
        if self._has_seen_ports:
            return self._port_findings.get(location)
        stored = self._state.store.instance(*location)
        if stored is None or marks.host_of(stored.spec) != self.record.agent:
            return None
        return marks.port_finding(stored.spec)

    # Background tasks

    @property
    def is_stale(self) -> bool:
        """Whether the store may be outdated, because the agent is cut off or its link is slow."""
        return self._state.staleness_ms() >= limits.STALE_AFTER_S * 1000

    @property
    def is_cut_off(self) -> bool:
        """Whether the agent cannot write to the registry."""
        return self.is_stale and not self._is_lagging_edge

    @property
    def _is_lagging_edge(self) -> bool:
        """Whether this is an edge on a slow link.

        Its store is too old to base corrections on, but it still forwards the writes of its clients.
        """
        return self.is_edge and self.is_stale and self._state.status().lagging

    async def watch(self) -> None:
        """Notice cuts and pauses, and let TTL checks run out in the host's DNS, until canceled."""
        while True:
            self._notice_pause()
            record = self.record
            if record.in_contact and self.is_stale:
                record.lose_contact(self.clock())
                self.wake()
            if self.is_cut_off:
                self.outage.set()
            else:
                self.outage.clear()
            if not record.is_settled or self._has_overrides:
                self._refresh()
            elif self.is_stale != self._was_stale:
                self._publish()
            await asyncio.sleep(TICK_S)

    def _refresh(self) -> None:
        self.record.expire(self.clock())
        self.record.request_probes(self.prove)
        self._publish()

    def _notice_pause(self) -> None:
        now = self.clock()
        paused_s = now - self._ticked_s
        self._ticked_s = now
        if paused_s > PAUSE_S:
            self._resumed_s = now
            self.record.resume(now, paused_s)
            self.declarations.drop_lapsed(now, was_absent=paused_s > ABSENCE_S)
            if paused_s > ABSENCE_S:
                self._restart_declared_checks(now)
            self._refresh()
            self.wake()

    def _restart_declared_checks(self, now: float) -> None:
        """Count the declared active checks as critical until they pass again."""
        for key in self.declarations.active_checks():
            self.declarations.probed(key, "critical", now)
        self._published = {}
        self.run_checks({})

    async def save_regularly(self) -> None:
        """Save the record until canceled. If it is unchanged, touch its file to show that the agent still runs.

        An edge saves a change at once, because it has no Raft log in which to find the change after a crash. For the
        same reason, a node saves at once when a snapshot replaces its log.
        """
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(SAVE_INTERVAL_S):
                    await self._is_unsaved.wait()
            self._is_unsaved.clear()
            await self._save()
            await self._request_vouchers()
            await asyncio.sleep(TICK_S)

    async def save(self) -> None:
        """Save the record now. A disk that hangs delays the caller only briefly."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(SAVE_WAIT_S):
                await asyncio.shield(self._save())

    def _require_saved(self, version: int) -> None:
        """Raise OutcomeUnknown unless a version of the record is on disk. The change stays in force in memory."""
        if self._saved_version < version:
            cause = self._file.error.strerror if self._file.error else "the disk does not respond"
            raise OutcomeUnknown(
                f"this agent can neither deliver the change nor save it ({cause}), so a restart would lose it; "
                f"free space in its data directory or check the disk, and retry"
            )

    async def _save(self) -> None:
        async with self._saving:
            self._review_awaited_entries()
            record = self.record
            if self._has_unsaved_voucher:
                self._has_unsaved_voucher = False
                record.version += 1
            version = record.version
            if version != self._saved_version or self._file.error:
                vouchers = self.tokens.keep({*record.items, *record.undoable(), *record.lost_holds})
                data = self._file.encode(record, vouchers)
                if await asyncio.to_thread(self._file.write, data):
                    self._saved_version = version
            else:
                await asyncio.to_thread(self._file.touch)

    def _review_awaited_entries(self) -> None:
        """Stop waiting for the entries that the record has, or will never get."""
        record = self.record
        if not record.in_contact:
            return
        current_s = self.clock() - self._state.staleness_ms() / 1000
        for name in self.tokens.awaited(accepted_by_s=current_s):
            if record.is_left_out(self._state.store, name):
                continue
            self.tokens.stop_awaiting(name)
            if name not in record.items:
                record.version += 1  # its voucher leaves the file

    async def _request_vouchers(self) -> None:
        """On an edge, get the missing vouchers for its clients' tokens. After a failure, the next call tries again."""

        def on_change() -> None:
            self.record.version += 1
            self._is_unsaved.set()

        if self.is_edge and self.is_enabled and not self.is_cut_off:
            with contextlib.suppress(RegistryError, TimeoutError):
                async with asyncio.timeout(VOUCHER_WAIT_S):
                    await self.tokens.request_vouchers(on_change)

    # For the reconciler

    @property
    def is_enabled(self) -> bool:
        """Whether the cluster's feature level is high enough for corrections."""
        return self._state.level >= feature_levels.CONVERGENCE

    @property
    def may_regain_contact(self) -> bool:
        """Whether the record is out of contact, although the store is current again and shows the agent alive."""
        if self.record.in_contact or self.is_stale:
            return False
        return self.is_enabled and self.record.is_alive_in(self._state.store)

    def may_stay_alive(self) -> bool:
        """Return whether the agent may renew its own lease.

        It must not while the registry serves a service that the agent knows to be dead, and the agent cannot say so.
        Renewals may still get through. Letting the lease expire is then the only way to take the service out of DNS.
        That does not help with an instance whose client sends heartbeats, because it depends on its own lease.
        """
        if not (self.is_stale and self._has_overrides):
            return True
        if self._is_lagging_edge and not self.record.owes_failures:
            return True  # the registry knows, although this copy does not show it yet
        store = self._state.store
        for location, own in self.record.overrides(store, self.clock()).items():
            is_ready_here = own is not None and own.spec.status == "ready"
            if is_ready_here or self.record.has_own_heartbeats(location):
                continue
            stored = store.instance(*location)
            if stored is not None and stored.spec.status == "ready":
                return False
        return True

    def hide(self, locations: set[Location]) -> None:
        """Leave these instances out of the host's DNS, in place of those from the previous call."""
        if locations != self._hidden:
            self._hidden = locations
            self._publish()

    @contextlib.contextmanager
    def removing_container(self, location: Location, lease: int) -> Iterator[None]:
        """Leave a container out of the host's DNS during the block, because the next one may get its address at once.

        The view follows only if the removal is slow, since each of its changes ends the local watches.
        """
        self._exited.append((location, lease))
        try:
            self._publish()
            yield
        finally:
            self._exited.remove((location, lease))
            self._publish()

    def declare_file(self, name: Name, entry: Entry, token: str, agent_address: str) -> bool:
        """Declare a service from a file, and return whether it counts. Then call :meth:`end_file_declarations`."""
        declaration = replace(self.declaration(name), entry=entry)
        if declaration.base is not None and is_same_service(declaration.base, entry):
            return False
        is_own = entry.belongs_to(self.record.agent) and self.has_addresses(declaration, agent_address)
        if not is_own:
            return False
        return self.declare(name, declaration, token, self.clock())

    def end_file_declarations(self, keep: Container[Name]) -> None:
        """End the other declarations from files, and show the result."""
        for name, declaration in list(self.declarations.items.items()):
            if declaration.is_from_file and name not in keep:
                self.declarations.end(name)
        if self.declarations.version != self._declared_version:
            self._publish_soon()

    def regain_contact(self, caught_up_s: float) -> None:
        """Compare the record with the store, which has all writes from before ``caught_up_s``.

        Do nothing if the process was paused since then, because the store may be outdated again.
        """
        self._notice_pause()
        if self._resumed_s > caught_up_s:
            return
        record, store = self.record, self._state.store
        is_new_history = record.history != store.history
        known = set(record.items)
        if not record.regain_contact(store, self.clock()):
            return
        if is_new_history:  # a new record, or a restore, brings entries whose clients this agent has not seen
            self._mark_tokenless(record.items.keys() - known)
        self._unanswered.clear()
        self._refresh()

    def corrections(self) -> list[Correction]:
        """Return the corrections that are due."""
        self._notice_pause()
        due: list[Correction] = []
        if self.record.in_contact and not self.is_duplicate():
            self._refill_record()
            due = self.record.corrections(self._state.store, self.clock())
        if self._state.level < feature_levels.HOLDS:  # as just after the restore of an old backup
            due = [each for each in due if each.action != "hold"]
        if due or self._has_overrides:
            self._refresh()
        return self._with_deliveries(due) if self.declarations.items else due

    def _refill_record(self) -> None:
        """Let a full record take the entries that it has left out. Their tokens may have been left out too."""
        record = self.record
        if not record.is_full:
            return
        record.refill(self._state.store, self.clock())
        if self._may_have_dropped_tokens:
            self._mark_tokenless(record.items)

    def _mark_tokenless(self, names: Iterable[Name]) -> None:
        """Prevent the restoration of those of these entries that need a client's token and have none."""
        record = self.record
        of_clients = (name for name in names if not record.items[name].entry.is_from_file)
        if self.tokens.mark_dropped(of_clients):
            record.version += 1
            self._is_unsaved.set()

    def _with_deliveries(self, due: list[Correction]) -> list[Correction]:
        """Add the declarations to the record's corrections. Each replaces the restoration of its entry."""
        contact_s = self.record.contact_s
        if contact_s is None or self.is_duplicate():
            return due
        self._planned = self.declarations.items.copy()
        self._planned_tokens = self._declared_tokens.copy()
        due = [each for each in due if each.action != "restore" or each.name not in self._planned]
        busy = {each.name for each in due}
        deliveries = self.declarations.corrections(self._state.store, self.clock(), contact_s)
        return due + [each for each in deliveries if each.name not in busy]

    def _still_wants(self, correction: Correction) -> bool:
        if not correction.is_declared:
            return self.record.still_wants(correction, self.clock())
        current = self.declarations.items.get(correction.name)
        return current is not None and current.sent_s == self._planned[correction.name].sent_s

    def credentials(self, correction: Correction) -> list[Credentials]:
        """Return the proofs with which to send a correction, in the order in which to try them."""
        name = correction.name
        if correction.is_declared:
            return [self.tokens.credentials_of(self._declared_tokens.get(name, ""), self._planned[name].token)]
        return self.tokens.credentials(name) if correction.action in ("restore", "hold") else [Credentials()]

    @contextlib.asynccontextmanager
    async def correcting(self, correction: Correction) -> AsyncIterator[bool]:
        """Make clients' requests for an entry wait while the block sends its correction.

        Yield false if the block must skip the correction, because the entry is being changed or has changed.
        """
        name = correction.name
        if name in self._requests or name in self._corrections or not self._still_wants(correction):
            yield False
            return
        if correction.action == "remove" and correction.created and not self.is_stale:
            self.declarations.note_own_removal(name)  # now, because the receipt may get lost
        done = self._corrections[name] = asyncio.Event()
        try:
            yield True
        finally:
            del self._corrections[name]
            done.set()

    def corrected(self, correction: Correction, outcome: Outcome | None, sent_s: float) -> None:
        """Take note of the outcome of a correction. ``None`` means that it was refused."""
        if correction.action == "remove" and outcome == "done":
            # The removal of a missing instance has no revision of its own.
            revision = 0 if correction.created else self._state.store.revision + 1
            self.declarations.note_own_removal(correction.name, revision)
            if correction.name.kind == "service":  # no loss is left to take back
                self.declarations.end_removal(correction.name)
        if not correction.is_declared:
            self.record.corrected(self._state.store, correction, outcome, sent_s)
        elif outcome != "changed":
            self._delivered(correction, outcome, sent_s)
        self._changed()

    def _delivered(self, correction: Correction, outcome: Outcome | None, sent_s: float) -> None:
        """End the part of a declaration that the cluster has applied or refused."""
        name = correction.name
        removal = self._planned[name].removal
        if correction.action == "remove" and removal is not None:
            self.declarations.end_removal(name)
            if outcome == "done":
                self.record.removed(name, removal.holder)
            return
        if self._still_wants(correction):
            self.declarations.end_entry(name)
        if outcome == "done":
            self.declarations.end_removal(name)
            self.record.registered(self._state.store, name, sent_s)
            if name in self._planned_tokens:
                self._accept_token(name, self._planned_tokens[name])

    # For the API: see discovery.api.offline_writes

    @property
    def takes_declarations(self) -> bool:
        """Whether the cluster can accept any declaration from this agent, and not only a stop or a status."""
        # An edge that starts during a cut knows no level, but only such a cluster stores the network of its host.
        node = consul_records.find_node(self._state.store.key, self.record.agent)
        if node is None or self.is_duplicate():
            return False
        return self._state.level >= feature_levels.DECLARATIONS or node.network is not None

    def declaration(self, name: Name) -> Declaration:
        """Return the declaration of an entry. If there is none, return one that asks for nothing yet."""
        if name in self.declarations.items:
            return self.declarations.items[name]
        store = self._state.store
        base = entries.read(store, self.record.agent, name)
        is_ahead = self.record.is_ahead_of(store)
        if name in self.record.items and (base is None or is_ahead):  # the registry has lost it, or is still loading
            base = self.record.items[name].entry
        revision = self.record.revision if is_ahead else store.revision
        return Declaration(store.history, revision, base, follows_removal=self.record.is_withdrawn(name))

    def has_addresses(self, declaration: Declaration, agent_address: str) -> bool:
        """Return whether each address that a declaration adds is on this host."""
        base = declaration.base
        entry = declaration.entry
        if entry is None or entry.instance is None:
            return True
        accepted = base.instance.spec.addresses if base and base.instance else ()
        added = set(entry.instance.spec.addresses) - {agent_address, *accepted}
        hosts = AgentDirectory.of(self._state).hosts
        return all(
            is_loopback(each) or (hosts.own is not None and hosts.of_caller(each) is hosts.own) for each in added
        )

    def declare(self, name: Name, declaration: Declaration, token: str, sent_s: float) -> bool:
        """Record a declaration, and return whether it counts. Then call :meth:`publish_declarations`."""
        if not self._takes(name, declaration, sent_s):
            return False
        if name in self._unanswered and declaration.follows_removal:
            declaration = replace(declaration, may_follow_removal=True)
        subject = self.tokens.subject_of(token)
        now = self.clock()
        renewed = replace(declaration, sent_s=sent_s, alive_s=now, is_silent=False, lapses_s=None)
        self.declarations.put(name, replace(renewed, token=subject))
        self._declared_tokens[name] = token
        if declaration.removal is not None:  # even if the cluster refuses it, the record must not restore the instance
            self.record.renewing(name, declaration.removal.holder, at_s=None)
            self.record.distrust(name, sent_s)
        elif declaration.is_status:
            self.record.renewing(name, lease=0, at_s=now, sent_s=sent_s)
        return True

    def _takes(self, name: Name, declaration: Declaration, sent_s: float) -> bool:
        """Return whether a declaration may count. A stop or a status adds no address, so it has fewer conditions."""
        items = self.declarations.items
        is_stop = declaration.entry is None
        adds_nothing = name in self.record.items and (is_stop or declaration.is_status)
        if self.is_duplicate() or not (adds_nothing or self.takes_declarations):
            return False
        if name in items:
            return sent_s >= items[name].sent_s
        if not adds_nothing:
            return self.is_cut_off and len(items) < limits.HOST_ENTRIES_MAX
        # A container's address may be reused before the agent notices an outage.
        return self.is_stale or (is_stop and self.record.is_container(name))

    async def publish_declarations(self) -> None:
        """Show the changed declarations, and save them."""
        if self.declarations.version == self._declared_version:
            return  # every client repeats its request, and publishing visits all declarations
        async with self.saving():
            self._publish()

    def removal_unanswered(self, name: Name) -> None:
        """Note a deregistration that was sent before the agent noticed an outage, and may have been committed."""
        declaration = self.declarations.items.get(name)
        if declaration is not None and declaration.follows_removal:
            self.declarations.put(name, replace(declaration, may_follow_removal=True))
        if len(self._unanswered) < limits.HOST_ENTRIES_MAX:
            self._unanswered.add(name)  # for a declaration that is still to come

    def answered(self, name: Name, sent_s: float, *, is_removal: bool, is_accepted: bool, names_lease: bool) -> None:
        """End what a request has declared, because the cluster has decided on that request itself."""
        if is_removal and name.kind == "service" and self.record.is_withdrawn(name):
            return  # the agent has responded in place of the cluster
        if is_removal and is_accepted:  # a later request may have declared a successor
            self.declarations.note_own_removal(name, self._state.store.revision + 1)

        declaration = self.declarations.items.get(name)
        if declaration is None or declaration.sent_s != sent_s:
            return
        if is_accepted and self._is_lagging_edge and (is_removal or declaration.is_status):
            return  # the store does not show it yet
        if is_removal:
            if is_accepted and declaration.removal is not None:
                self.record.removed(name, declaration.removal.holder)
            # If the instance has expired, only a removal with its lease takes back the loss.
            must_deliver = is_accepted and name.kind == "instance" and not names_lease
            if not must_deliver:
                self.declarations.end_removal(name)
        elif is_accepted:
            self.declarations.end(name)
        else:
            self.declarations.end_entry(name)
        self._publish()

    # For the API: see discovery.api.local_clients

    @property
    def was_paused(self) -> bool:
        """Whether the process has just resumed. The requests that it reads now may be from clients that have died."""
        self._notice_pause()
        return self._ticked_s - self._resumed_s < PAUSE_S

    def service_of(self, name: Name) -> str | None:
        """Return the service of a recorded Consul entry; empty for a node check."""
        item = self.record.items.get(name)
        if item is None:
            return None
        return item.entry.service.label if item.entry.service else ""

    def is_from_file(self, name: Name) -> bool:
        """Return whether a service file defines a recorded entry."""
        return name in self.record.items and self.record.items[name].entry.is_from_file

    def must_queue(self, name: Name) -> bool:
        """Return whether the agent must accept a TTL report itself, and deliver it later.

        That is so if the registry is out of reach, or if the report could overtake a correction of its entry.
        """
        is_behind = self.record.is_behind(name) and not self._is_lagging_edge  # such an edge sends no corrections
        return self.is_cut_off or name in self._corrections or is_behind

    def requesting(self, name: Name) -> _Request:
        """Return a context manager that holds back corrections while a client changes an entry. Enter it at once."""
        may_wait = bool(self._corrections) or not self.record.in_contact
        return _Request(self._requests, name, self._wait_for_corrections if may_wait else None)

    async def _wait_for_corrections(self, name: Name) -> None:
        if self.may_regain_contact:  # the record must not miss the change
            await self._wait_for_delivery(lambda: not self.may_regain_contact)
        if (done := self._corrections.get(name)) is not None:
            await done.wait()

    async def finish_removal(self, name: Name) -> None:
        """Wait until a pending deregistration of an entry is delivered. Raises NotApplied.

        Call this before registering the entry again, so that the two reach the registry in the client's order.
        """
        await self._wait_for_delivery(lambda: not self.record.is_withdrawn(name), during_cut=True)
        if self.record.is_withdrawn(name):
            raise NotApplied(f"this agent has not delivered the earlier deregistration of {name} yet; retry")

    def _accept_token(self, name: Name, token: str) -> None:
        items = self.record.items
        is_known = name in items or name in self.tokens
        if not is_known and len(self.tokens) >= 2 * limits.HOST_ENTRIES_MAX:
            self._may_have_dropped_tokens = True
            return
        if not self.tokens.accept(name, token):
            return
        if name in items or len(items) < limits.HOST_ENTRIES_MAX:
            self.record.version += 1
            self._is_unsaved.set()
        else:  # the next regular save is enough, so that a burst of registrations does not wait for the disk
            self._has_unsaved_voucher = True

    def adopt_token(self, name: Name, token: str) -> None:
        """Keep a token with which a client has changed an entry, if the entry has no token that still works."""
        if name in self.record.items and self.tokens.is_outdated(name, token):
            self._accept_token(name, token)

    def registered(self, name: Name, token: str, at_s: float) -> None:
        """Note a registration that the registry has acknowledged."""
        self._unanswered.discard(name)
        may_be_in_doubt = not (self.record.in_contact and self.record.is_settled)
        self.record.registered(self._state.store, name, at_s, is_stale=may_be_in_doubt and self.is_stale)
        declaration = self.declarations.items.get(name)
        if declaration is not None and declaration.is_status and declaration.sent_s <= at_s:
            self.declarations.end(name)  # no revision shows a registration that repeats the stored one
        self._accept_token(name, token)
        self._changed()

    @contextlib.asynccontextmanager
    async def saving(self) -> AsyncIterator[None]:
        """Save the record if the block has changed it, so that a crash cannot put a service back into the host's DNS.

        A node needs this too: without a leader, it does not know that the end of its log is committed.
        """
        version = self.record.version
        try:
            yield
        finally:  # during a cut, a request changes the record and then fails
            if self.record.version not in (version, self._saved_version):
                await self.save()

    async def save_registrations(self) -> None:
        """Save the record of an edge before it acknowledges a registration. A node finds one again in its log."""
        if self.is_edge:
            await self._request_vouchers()
            if self.record.version != self._saved_version:
                await self.save()

    def reporting(self, id: str, status: CheckStatus, output: str, at_s: float) -> None:
        """Note a report that is under way, so that the host's view does not wait for a slow or cut link."""
        if self.is_stale:
            self.record.report(id, status, output, at_s, is_acknowledged=False)
            self._publish()

    def reported(self, id: str, status: CheckStatus, output: str, token: str, at_s: float) -> None:
        """Note a report that the registry has acknowledged."""
        if (name := self.record.ttl_check(id)) is not None:
            self.record.report(id, status, output, at_s, is_acknowledged=True)
            self._accept_token(name, token)
            if self._has_overrides:
                self._publish()

    async def accept_report(self, id: str, status: CheckStatus, output: str, at_s: float) -> bool:
        """Accept a TTL report in place of the registry, save it, and wait briefly for its delivery.

        Return false if the check no longer exists. Raises OutcomeUnknown if the report is neither delivered nor saved.
        """
        name = self.record.ttl_check(id)
        if name is None:
            return False

        def is_delivered() -> bool:
            return name not in self.record.items or not self.record.is_behind(name)

        self.record.report(id, status, output, at_s, is_acknowledged=False)
        self._publish()
        version = self.record.version
        if version != self._saved_version:
            await self.save()

        if status != "critical" and self.is_cut_off:
            await self._renew_check(name, id)
        await self._wait_for_delivery(is_delivered)
        if not is_delivered():
            self._require_saved(version)
        return self.record.ttl_check(id) is not None

    async def _renew_check(self, name: Name, id: str) -> None:
        """Try to restart the TTL of a check. A node that has lost only its link to the leader can still do that."""
        checks = self.record.items[name].entry.checks if name in self.record.items else ()
        for lease in (check.lease for check in checks if check.id == id and check.lease):
            with contextlib.suppress(RegistryError, TimeoutError):
                async with asyncio.timeout(RENEWAL_WAIT_S):
                    await self._state.renew_lease(lease)

    async def withdraw(self, name: Name, token: str) -> None:
        """Accept a deregistration in place of the registry. Raises OutcomeUnknown if it cannot be saved."""
        self._declare_planned_stop(name, token)
        self.record.withdraw(name)
        version = self.record.version
        self._publish()
        self.wake()
        await self.save()
        self._require_saved(version)

    def _declare_planned_stop(self, name: Name, token: str) -> None:
        """Declare the removal of a Consul service that the cluster may reap first, and would then count as lost."""
        if name not in self.record.items or not self.takes_declarations:
            return
        entry = self.record.items[name].entry
        if entry.location is None or not any(check.deregister_after_ms for check in entry.checks):
            return
        removal = Deregister(*entry.location, planned=True)
        declaration = replace(self.declaration(name), removal=removal, follows_removal=True)
        self.declarations.put(name, replace(declaration, token=self.tokens.subject_of(token)))
        self._declared_tokens[name] = token

    def renewing(self, name: Name, lease: int, token: str, *, sent_s: float = math.inf) -> bool:
        """Note that a client tries to renew a lease. Return whether its instance may be restored."""
        if name in self.tokens and not self.tokens.knows(name, token):
            return False
        if not self.record.renewing(name, lease, self.clock(), sent_s):
            return False
        self._accept_token(name, token)  # it gives no permission before a node has checked it
        if self._has_overrides:
            self._publish_soon()
        return True

    async def wait_restored(self, location: Location) -> bool:
        """Wait briefly for an instance to be restored, and return whether the store has it."""
        name = Name.of_instance(*location)

        def is_decided() -> bool:
            if name not in self.record.items:
                return True
            return self.record.in_contact and self._state.store.instance(*location) is not None

        await self._wait_for_delivery(is_decided, during_cut=True)
        return name in self.record.items

    async def _wait_for_delivery(self, is_done: Callable[[], bool], *, during_cut: bool = False) -> None:
        self.wake()
        deadline_s = self.clock() + DELIVERY_WAIT_S
        while not is_done() and self.clock() < deadline_s:
            if not during_cut and self.is_cut_off:
                return
            await asyncio.sleep(DELIVERY_POLL_S)
