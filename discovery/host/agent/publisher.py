"""Give the DNS workers, the view (:mod:`.view`) and the check runner what the host knows better than the store."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final, Protocol

from msgspec.structs import replace

from discovery.base.model import ChangeSet, Instance, InstanceRecord, PortFinding
from discovery.base.reserved_keys.catalog_records import CheckRecord
from discovery.base.traffic import marks
from discovery.base.traffic.hosts import UNDELIVERED
from discovery.cluster.catalog import check_definition
from discovery.cluster.catalog.checks.results import ConsulCheck
from discovery.cluster.store import Store
from discovery.host.agent import decisions, entries, results
from discovery.host.agent.entries import Entry, Location, Name
from discovery.host.agent.host_marks import HostMarks
from discovery.host.agent.record import HostRecord
from discovery.host.agent.row import Row, Situation
from discovery.host.agent.view import HostView
from discovery.host.checks.subjects import Declared, Key, consul_key

DELAY_S_PER_100_ENTRIES: Final = 0.01
"""Publishing compares all that is shown. This keeps its share of the CPU constant while many entries return."""

Overrides = Mapping[Location, InstanceRecord | None]


class Source(Protocol):
    """The part of :class:`.host.RecordKeeper` that the publisher reads."""

    record: HostRecord
    is_duplicate: Callable[[], bool]
    run_checks: Callable[[Declared], None]

    @property
    def store(self) -> Store:
        """The local state."""

    @property
    def is_stale(self) -> bool:
        """Whether the store may be outdated."""

    def situation(self) -> Situation:
        """Return the present circumstances."""


class Publisher:
    """What a host shows of each row. It looks again only at the rows that have changed.

    Args:
        override: sets the instances that the host's DNS serves instead of the store's.
    """

    def __init__(self, host: Source, view: HostView, override: Callable[[Overrides], None]) -> None:
        self._host: Final = host
        self._view: Final = view
        self._override: Final = override
        self._marks = HostMarks(host.record.agent)
        self._context: object = None  # what all the tables below depend on
        self._hidden: Final[dict[Name, Location]] = {}
        self._entries: Final[dict[Name, tuple[Location, Entry | None]]] = {}
        self._for_dns: Final[dict[Name, tuple[Location, InstanceRecord | None]]] = {}
        self._declared_checks: Final[dict[Name, Declared]] = {}
        self._outdated: set[Location] = set()  # see `hide`
        self._exited: Final[list[tuple[Location, int]]] = []  # containers whose removal is under way, with their leases
        self._is_scheduled = False

    @property
    def is_in_use(self) -> bool:
        """Whether a change in the store may change what it shows."""
        return bool(self._host.record.unsettled or self._view.edition or self._exited)

    def applied(self, change_set: ChangeSet) -> None:
        """Publish again if a revision may call for that."""
        if self.is_in_use or self._marks.may_change_with(self._host.store, change_set):
            self.publish_soon()

    def tick(self) -> None:
        """Publish again if the passing of time may call for that."""
        if self.is_in_use or self._host.is_stale != self._marks.is_stale:
            self.publish()

    def set_port_findings(self, findings: Mapping[Location, PortFinding]) -> None:
        """Make these instances suspect on this host at once, in place of those from the previous call."""
        if findings != self._marks.findings:
            self._marks = self._marks._replace(findings=findings)
            self.publish()

    def hide(self, locations: set[Location]) -> None:
        """Leave out these instances, which the service files no longer have, in place of those from the last call."""
        if locations != self._outdated:
            self._outdated = locations
            self.publish()

    @contextlib.contextmanager
    def removing_container(self, location: Location, lease: int) -> Iterator[None]:
        """Leave a container out of the host's DNS during the block, because the next one may get its address at once.

        The view follows only if the removal is slow, since each of its changes ends the local watches.
        """
        self._exited.append((location, lease))
        try:
            self.publish()
            yield
        finally:
            self._exited.remove((location, lease))
            self.publish()

    def publish_soon(self) -> None:
        """Publish the changes of many revisions together. The more the host shows, the longer it collects them."""
        if not self._is_scheduled:
            self._is_scheduled = True
            delay_s = len(self._entries) // 100 * DELAY_S_PER_100_ENTRIES
            asyncio.get_running_loop().call_later(delay_s, self.publish)

    def publish(self) -> None:
        """Show the present state of the record."""
        self._is_scheduled = False
        host = self._host
        store = host.store
        self._marks = self._marks._replace(is_stale=host.is_stale)
        node_checks = host.record.node_checks(store)
        self._follow_record(node_checks)

        own: dict[Location, Entry | None] = {}
        for_dns: dict[Location, InstanceRecord | None] = {}
        if not host.is_duplicate():
            own = {**dict.fromkeys(self._hidden.values()), **dict(self._entries.values())}
            for_dns = {**dict.fromkeys(self._hidden.values()), **dict(self._for_dns.values())}
            own.update(dict.fromkeys(self._outdated))
            for_dns.update(dict.fromkeys(self._outdated))

        remarked = self._marks.remarked(store, without=own)
        # The workers decide on the marks of other hosts themselves.
        on_host = {entries.location_of(each.spec): each for each in remarked if self._is_here(each.spec)}
        for_dns.update(on_host)
        for location, lease in self._exited:
            served = for_dns.get(location, store.instance(*location))
            if served is not None and served.lease == lease:  # a successor has another lease
                for_dns[location] = None
        self._override(for_dns)
        self._view.show(own, node_checks, remarked, has_own_marks=bool(on_host))

    def _is_here(self, spec: Instance) -> bool:
        return marks.host_of(spec) == self._marks.agent

    def _follow_record(self, node_checks: Sequence[CheckRecord]) -> None:
        record = self._host.record
        situation = self._host.situation()
        store = situation.store
        # The record takes no note of the revisions that it has had before, or of those of a new history.
        unnoticed_revision = (
            0 if (store.history, store.revision) == (record.history, record.revision) else store.revision
        )
        context = (node_checks, self._marks, unnoticed_revision)
        if context != self._context:
            self._context = context
            record.changed.update(record.unsettled)
        if not record.changed:
            return

        is_store_behind = record.is_ahead_of(store)
        for name in record.changed:
            for table in (self._hidden, self._entries, self._for_dns, self._declared_checks):
                table.pop(name, None)
            row = record.row(name)
            if row.is_doubted:
                self._add(row, decisions.shown(row, node_checks, situation, is_store_behind=is_store_behind), store)
        record.changed.clear()
        checks: dict[Key, InstanceRecord | ConsulCheck] = {}
        for each in self._declared_checks.values():
            checks.update(each)
        self._host.run_checks(checks)

    def _add(self, row: Row, shown: decisions.Shown, store: Store) -> None:
        name = row.name
        if row.declared is not None:
            self._declared_checks[name] = _active_checks(results.applied(row.declared, row.results))
        if shown.hidden is not None:
            self._hidden[name] = shown.hidden
        if shown.entry is None:
            return
        assert shown.entry.instance is not None
        instance = self._marks.believed(store, shown.entry.instance)
        location = entries.location_of(instance.spec)
        self._entries[name] = location, replace(shown.entry, instance=instance)
        if row.declared is not None:
            instance = _as_undelivered(instance, store.instance(*location))
        self._for_dns[name] = location, instance


def _active_checks(entry: Entry) -> Declared:
    """Return what the agent must probe for a declared entry."""
    assert entry.instance is not None
    if entry.instance.spec.checks is not None:
        return {entries.location_of(entry.instance.spec): entry.instance}
    runnable = filter(None, map(check_definition.runnable, entry.checks))
    return {consul_key(check.key): check for check in runnable}


def _in_dns(spec: Instance) -> object:
    """Return the fields of an instance on which DNS answers depend."""
    records = spec.addresses, spec.ports, spec.hostname, spec.meta, spec.priority, spec.weight, spec.dns_ttl
    selectors = spec.status, spec.tags, spec.networks, spec.locality
    return records, selectors


def _as_undelivered(declared: InstanceRecord, stored: InstanceRecord | None) -> InstanceRecord:
    """Mark a declared instance for DNS, so that other hosts get nothing that the cluster has not committed."""
    if stored is not None and _in_dns(declared.spec) == _in_dns(stored.spec):
        return declared
    meta = tuple(sorted({*declared.spec.meta, UNDELIVERED}))
    return replace(declared, spec=replace(declared.spec, meta=meta))
