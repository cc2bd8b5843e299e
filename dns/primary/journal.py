"""What has changed in the zone lately, so that a transfer holds one state while the zone moves on, or has an older one.

Pure. :class:`JournaledZone` notes of every change what was there before, by reference: instances ready for the wire never
change themselves. So a state is held by a list of references (:func:`snapshot`), taken a few services at a time, and any
state back to ``floor`` can be had again.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Generator, Iterable
from typing import Final

import msgspec

from discovery import limits
from discovery.dns.zone.catalog import Origin, Zone
from discovery.dns.zone.instance import PublishedInstance
from discovery.dns.zone.service import ServiceView, ServiceType
from discovery.model import Instance, Service

ServiceKey = tuple[str, str]
"""Namespace and name of a service."""


class ServiceState(msgspec.Struct, gc=False):
    """A service at one moment: its settings and published instances by id."""

    settings: Service | None
    published: dict[str, PublishedInstance]

    def build_view(self, origin: Origin, key: ServiceKey) -> Generator[None, None, ServiceView]:
        """A view of its own that nobody changes, built a few instances at a time; the same whoever builds it."""
        view = ServiceView(*key, origin.wire)
        view.configure(self.settings)
        for number, id in enumerate(sorted(self.published)):
            view.put(self.published[id].spec, self.published[id])
            if number % 32 == 31:
                yield
        return view


EMPTY_STATE: Final = ServiceState(None, {})


class UndoEntry(msgspec.Struct, frozen=True, gc=False):
    """What a change took the place of: an instance (``None``: there was none) or, without ``id``, settings."""

    serial: int
    key: ServiceKey
    id: str
    previous: PublishedInstance | Service | None


Row = tuple[bytes, int, int, bytes]
"""One record: owner, type, TTL, data."""


class Delta(msgspec.Struct, frozen=True):
    """Records that went and came between two serials, each in order."""

    span: tuple[int, int]
    deleted: list[Row]
    added: list[Row]


class JournaledZone(Zone):
    """A zone that remembers. Its serial moves when all of a revision has been applied.

    Attributes:
        floor: the earliest serial whose state can be had again.
        count: changes noted since the start.
        difference: that was sent last.
    """

    def __init__(self, origin: Origin) -> None:
        super().__init__(origin)
        self.oldest_serial = 0
        self.change_count = 0
        self.last_delta = Delta((-1, -1), [], [])
        self._journal: deque[UndoEntry] | None = None

    def start_journal(self) -> None:
        """The zone is whole: note what changes from now on."""
        self.oldest_serial = self.serial
        self._journal = deque()

    def keys(self) -> list[ServiceKey]:
        """Every service that has names in this zone, not what is held for that in Consul's form (namespace ``""``)."""
        return [key for key in self._services if key[0]]

    def state(self, key: ServiceKey) -> ServiceState:
        """A service as it is now."""
        view = self._services.get(key)
        return EMPTY_STATE if view is None else ServiceState(view.settings, dict(view.published))

    def changes_since(self, serial: int) -> list[UndoEntry]:
        """What was changed since the zone had that serial, the latest first."""
        found = []
        for before in reversed(self._journal or ()):
            if before.serial < serial:
                break
            found.append(before)
        return found

    def latest_changes(self, count: int) -> list[UndoEntry]:
        """The last ``count`` changes, or as many as are remembered."""
        past = self._journal or deque()
        return [past[-at] for at in range(1, min(count, len(past)) + 1)]

    def other_services(self, namespace: str, keys: Container[ServiceKey]) -> tuple[bool, set[ServiceType]]:
        """Whether a namespace has services but these, and which types of service those offer."""
        own = namespace.encode()
        names, types = self._names.get(own, {}), self._types.get(own, {})
        others = any((namespace, one.decode()) not in keys for one in names)
        offered = {
            key for key, views in types.items() if any((namespace, one.name.decode()) not in keys for one in views)
        }
        return others, offered

    # What a zone is told

    def put_instance(self, spec: Instance) -> None:
        """An instance was registered or changed."""
        key = (spec.namespace, spec.service)
        before = self._published(key, spec.id)
        super().put_instance(spec)
        self._append(key, spec.id, before)

    def drop_instance(self, namespace: str, service: str, instance_id: str) -> None:
        """An instance went."""
        key = (namespace, service)
        before = self._published(key, instance_id)
        super().drop_instance(namespace, service, instance_id)
        self._append(key, instance_id, before)

    def put_service(self, spec: Service) -> None:
        """Settings of a service were put."""
        key = (spec.namespace, spec.name)
        before = self._state_before(key)
        super().put_service(spec)
        self._append_settings(key, before)

    def drop_service(self, namespace: str, service: str) -> None:
        """Settings of a service went."""
        before = self._state_before((namespace, service))
        super().drop_service(namespace, service)
        self._append_settings((namespace, service), before)

    def _published(self, key: ServiceKey, id: str) -> PublishedInstance | None:
        view = self._services.get(key) if self._journal is not None else None
        return None if view is None else view.published.get(id)

    def _state_before(self, key: ServiceKey) -> ServiceState:
        return EMPTY_STATE if self._journal is None else self.state(key)

    def _append_settings(self, key: ServiceKey, before: ServiceState) -> None:
        """Settings may publish instances, or hide them."""
        if self._journal is None:
            return
        self._append(key, "", before.settings)
        for id in before.published.keys() ^ self.state(key).published.keys():
            self._append(key, id, before.published.get(id))

    def _append(self, key: ServiceKey, id: str, what: PublishedInstance | Service | None) -> None:
        past = self._journal
        if past is None or not key[0]:
            return
        past.append(UndoEntry(self.serial, key, id, what))
        self.change_count += 1
        if len(past) > limits.DNS_JOURNAL_CHANGES_MAX:
            self.oldest_serial = past.popleft().serial + 1


def undo(state: ServiceState, changes: Iterable[UndoEntry]) -> ServiceState:
    """The state of a service before these changes of it, the latest first."""
    published = dict(state.published)
    settings = state.settings
    for before in changes:
        if not before.id:
            settings = before.previous if isinstance(before.previous, Service) else None
        elif isinstance(before.previous, PublishedInstance):
            published[before.id] = before.previous
        else:
            published.pop(before.id, None)
    return ServiceState(settings, published)


def snapshot(zone: JournaledZone, keys: Iterable[ServiceKey]) -> Generator[None, None, dict[ServiceKey, ServiceState]]:
    """These services as they all are at the serial that the zone has when this returns, taken one by one.

    What changed since the first was taken is taken again at the end, in one go. Of a revision that is half applied
    nothing counts: the rest may be long in coming, when the node process dies in the middle of it.

    Raises:
        Overrun: more has changed meanwhile, or in that revision, than is remembered.
    """
    begun = zone.change_count
    held: dict[ServiceKey, ServiceState] = {}
    for key in keys:
        held[key] = zone.state(key)
        yield
    changed = zone.change_count - begun
    if changed > limits.DNS_JOURNAL_CHANGES_MAX or zone.oldest_serial > zone.serial:
        raise JournalOverrun
    undone: dict[ServiceKey, list[UndoEntry]] = {before.key: [] for before in zone.latest_changes(changed)}
    for before in zone.changes_since(zone.serial):
        undone.setdefault(before.key, []).append(before)
    for key, changes in undone.items():
        held[key] = undo(zone.state(key), changes)
    return held


class JournalOverrun(Exception):
    """The zone changes faster than it can be taken."""
