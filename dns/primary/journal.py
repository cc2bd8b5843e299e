"""What has changed in the zone lately, so that a transfer holds one state while the zone moves on, or has an older one.

Pure. :class:`Recorded` notes of every change what was there before, by reference: instances ready for the wire never
change themselves. So a state is held by a list of references (:func:`hold`), taken a few services at a time, and any
state back to ``floor`` can be had again.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Generator, Iterable
from typing import Final

import msgspec

from discovery import limits
from discovery.dns.zone.catalog import Origin, Zone
from discovery.dns.zone.instance import Member
from discovery.dns.zone.service import ServiceView, Type
from discovery.model import Instance, Service

Key = tuple[str, str]
"""Namespace and name of a service."""


class State(msgspec.Struct, gc=False):
    """A service at one moment: its settings and published instances by id."""

    settings: Service | None
    published: dict[str, Member]

    def view(self, origin: Origin, key: Key) -> Generator[None, None, ServiceView]:
        """A view of its own that nobody changes, built a few instances at a time; the same whoever builds it."""
        view = ServiceView(*key, origin.wire)
        view.configure(self.settings)
        for number, id in enumerate(sorted(self.published)):
            view.put(self.published[id].spec, self.published[id])
            if number % 32 == 31:
                yield
        return view


NOTHING: Final = State(None, {})


class Before(msgspec.Struct, frozen=True, gc=False):
    """What a change took the place of: an instance (``None``: there was none) or, without ``id``, settings."""

    serial: int
    key: Key
    id: str
    what: Member | Service | None


Row = tuple[bytes, int, int, bytes]
"""One record: owner, type, TTL, data."""


class Difference(msgspec.Struct, frozen=True):
    """Records that went and came between two serials, each in order."""

    span: tuple[int, int]
    gone: list[Row]
    come: list[Row]


class Recorded(Zone):
    """A zone that remembers. Its serial moves when all of a revision has been applied.

    Attributes:
        floor: the earliest serial whose state can be had again.
        count: changes noted since the start.
        difference: that was sent last.
    """

    def __init__(self, origin: Origin) -> None:
        super().__init__(origin)
        self.floor = 0
        self.count = 0
        self.difference = Difference((-1, -1), [], [])
        self._past: deque[Before] | None = None

    def record(self) -> None:
        """The zone is whole: note what changes from now on."""
        self.floor = self.serial
        self._past = deque()

    def keys(self) -> list[Key]:
        """Every service that has names in this zone, not what is held for that in Consul's form (namespace ``""``)."""
        return [key for key in self._services if key[0]]

    def state(self, key: Key) -> State:
        """A service as it is now."""
        view = self._services.get(key)
        return NOTHING if view is None else State(view.settings, dict(view.published))

    def since(self, serial: int) -> list[Before]:
        """What was changed since the zone had that serial, the latest first."""
        found = []
        for before in reversed(self._past or ()):
            if before.serial < serial:
                break
            found.append(before)
        return found

    def latest(self, count: int) -> list[Before]:
        """The last ``count`` changes, or as many as are remembered."""
        past = self._past or deque()
        return [past[-at] for at in range(1, min(count, len(past)) + 1)]

    def besides(self, namespace: str, keys: Container[Key]) -> tuple[bool, set[Type]]:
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
        self._note(key, spec.id, before)

    def drop_instance(self, namespace: str, service: str, instance_id: str) -> None:
        """An instance went."""
        key = (namespace, service)
        before = self._published(key, instance_id)
        super().drop_instance(namespace, service, instance_id)
        self._note(key, instance_id, before)

    def put_service(self, spec: Service) -> None:
        """Settings of a service were put."""
        key = (spec.namespace, spec.name)
        before = self._before(key)
        super().put_service(spec)
        self._note_settings(key, before)

    def drop_service(self, namespace: str, service: str) -> None:
        """Settings of a service went."""
        before = self._before((namespace, service))
        super().drop_service(namespace, service)
        self._note_settings((namespace, service), before)

    def _published(self, key: Key, id: str) -> Member | None:
        view = self._services.get(key) if self._past is not None else None
        return None if view is None else view.published.get(id)

    def _before(self, key: Key) -> State:
        return NOTHING if self._past is None else self.state(key)

    def _note_settings(self, key: Key, before: State) -> None:
        """Settings may publish instances, or hide them."""
        if self._past is None:
            return
        self._note(key, "", before.settings)
        for id in before.published.keys() ^ self.state(key).published.keys():
            self._note(key, id, before.published.get(id))

    def _note(self, key: Key, id: str, what: Member | Service | None) -> None:
        past = self._past
        if past is None or not key[0]:
            return
        past.append(Before(self.serial, key, id, what))
        self.count += 1
        if len(past) > limits.DNS_JOURNAL_CHANGES_MAX:
            self.floor = past.popleft().serial + 1


def back(state: State, changes: Iterable[Before]) -> State:
    """The state of a service before these changes of it, the latest first."""
    published = dict(state.published)
    settings = state.settings
    for before in changes:
        if not before.id:
            settings = before.what if isinstance(before.what, Service) else None
        elif isinstance(before.what, Member):
            published[before.id] = before.what
        else:
            published.pop(before.id, None)
    return State(settings, published)


def hold(zone: Recorded, keys: Iterable[Key]) -> Generator[None, None, dict[Key, State]]:
    """These services as they all are at the serial that the zone has when this returns, taken one by one.

    What changed since the first was taken is taken again at the end, in one go. Of a revision that is half applied
    nothing counts: the rest may be long in coming, when the node process dies in the middle of it.

    Raises:
        Overrun: more has changed meanwhile, or in that revision, than is remembered.
    """
    begun = zone.count
    held: dict[Key, State] = {}
    for key in keys:
        held[key] = zone.state(key)
        yield
    changed = zone.count - begun
    if changed > limits.DNS_JOURNAL_CHANGES_MAX or zone.floor > zone.serial:
        raise Overrun
    undone: dict[Key, list[Before]] = {before.key: [] for before in zone.latest(changed)}
    for before in zone.since(zone.serial):
        undone.setdefault(before.key, []).append(before)
    for key, changes in undone.items():
        held[key] = back(zone.state(key), changes)
    return held


class Overrun(Exception):
    """The zone changes faster than it can be taken."""
