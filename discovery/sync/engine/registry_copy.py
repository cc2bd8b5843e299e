"""A copy of the services that an adapter writes, so that a change needs no read of the registry.

The replica's own writes update the copy. An event of another writer marks one instance as outdated, and it is read when
its service is next reconciled. The copy may lag by one poll, which is safe because every write is conditional.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

import msgspec

from discovery.sync.engine import takeover
from discovery.sync.engine.model import InstanceEvent, Key, mirrored_body, pack
from discovery.sync.engine.registry import Registry

READ_COST: Final = 20  # reading one instance costs as much as this many items of a list


class Own(msgspec.Struct, gc=False):
    """An instance of the owner. ``body`` is packed, and is shared with the source's cache if they are equal."""

    revision: int
    lease: str
    body: bytes


class Foreign(msgspec.Struct, frozen=True, gc=False):
    """An instance of another sync or, if ``sync`` is empty, a native one."""

    revision: int
    sync: str
    native: takeover.Native | None


class ServiceCopy:
    """The instances of one service.

    Attributes:
        loaded: false if the whole service must be read.
        outdated: the IDs that must be read.
        marks: the native instances that have each mark.
        warnings: the incomplete takeovers that have been logged, by the ID of the mirrored instance.
        changed_ids, changed_marks: what other writers have changed. The reader clears them.
    """

    __slots__ = ("changed_ids", "changed_marks", "foreign", "loaded", "marks", "outdated", "own", "warnings")

    def __init__(self) -> None:
        self.loaded = True
        self.own: dict[str, Own] = {}
        self.foreign: dict[str, Foreign] = {}
        self.marks: dict[takeover.Mark, set[takeover.Native]] = {}
        self.warnings: dict[str, takeover.Outcome] = {}
        self.outdated: set[str] = set()
        self.changed_ids: set[str] = set()
        self.changed_marks: set[takeover.Mark] = set()

    def store(self, id: str, instance: Own | Foreign | None) -> None:
        """Record what another writer has done to an instance."""
        self.outdated.discard(id)
        self.changed_ids.add(id)
        self.own.pop(id, None)
        before = previous.native if (previous := self.foreign.pop(id, None)) else None
        after = instance.native if isinstance(instance, Foreign) else None
        for native in filter(None, {before} ^ {after}):
            self.changed_marks.update(native.marks)
            for mark in native.marks:
                self.marks.setdefault(mark, set()).symmetric_difference_update([native])
                if not self.marks[mark]:
                    del self.marks[mark]
        if isinstance(instance, Own):
            self.own[id] = instance
        elif instance is not None:
            self.foreign[id] = instance


class RegistryCopy:
    """The services in the covered namespaces. One that is not in the copy has no instances.

    Args:
        keep_alive: called during long reads.
    """

    def __init__(self, registry: Registry, keep_alive: Callable[[], None]) -> None:
        self.services: Final[dict[Key, ServiceCopy]] = {}
        self._registry = registry
        self._keep_alive = keep_alive

    def service(self, key: Key) -> ServiceCopy:
        """Return the copy of a service, without reading it."""
        if key not in self.services:
            self.services[key] = ServiceCopy()
        return self.services[key]

    def invalidate(self, existing: Iterable[Key]) -> None:
        """Record that events were missed, given the services that the registry has now."""
        for key in {*existing, *self.services}:
            self.service(key).loaded = False

    def apply(self, event: InstanceEvent) -> bool:
        """Record the latest event of an instance. Return false if the copy already reflects it."""
        service = self.services.get(event.key)
        known = service and (service.own.get(event.id) or service.foreign.get(event.id))
        if known and known.revision >= event.revision:
            return False
        if not event.is_removal:
            self.service(event.key).outdated.add(event.id)
        elif service and known:
            service.store(event.id, None)
        return bool(known) or not event.is_removal

    def refresh(self, key: Key) -> ServiceCopy:
        """Return the copy of a service, after reading what is outdated. Raises the errors of the registry."""
        service = self.service(key)
        if service.loaded and len(service.outdated) <= 1 + (len(service.own) + len(service.foreign)) // READ_COST:
            ids = sorted(service.outdated)
            for id, view in zip(ids, self._registry.get_instances(key, ids, self._keep_alive), strict=True):
                service.store(id, None if view is None else self._convert(view))
            return service
        missing = {*service.own, *service.foreign}
        for view in self._registry.instances(key):
            self._keep_alive()
            missing.discard(id := view["id"])
            known = service.own.get(id) or service.foreign.get(id)
            if not (service.loaded and known and known.revision == view["revision"]):  # a restore repeats revisions
                service.store(id, self._convert(view))
        for id in missing:
            service.store(id, None)
        service.loaded, service.outdated = True, set()
        return service

    def discard_if_empty(self, key: Key) -> None:
        """Forget a service that is known to have no instances."""
        service = self.services.get(key)
        if service and service.loaded and not (service.own or service.foreign or service.outdated):
            del self.services[key]

    def _convert(self, view: Mapping[str, Any]) -> Own | Foreign:
        if self._registry.owner.owns(view):
            lease = sys.intern(view["lease"]["id"]) if view["lease"] else ""
            return Own(view["revision"], lease, pack(mirrored_body(view)))
        sync = takeover.owning_sync(view)
        return Foreign(view["revision"], sync, None if sync else takeover.native(view))
