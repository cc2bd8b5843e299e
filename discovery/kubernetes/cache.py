"""What is known of a Kubernetes cluster, and which of its Services changed since they were last looked at."""

from __future__ import annotations

import threading
from collections.abc import Collection, Iterable, Sequence

from discovery.kubernetes.objects import EndpointSlice, Object, Resource, Service

Key = tuple[str, str]


class ObjectCache:
    """Services and EndpointSlices as the followers tell them. Safe for threads.

    Args:
        scopes: the namespaces followed, ``("",)`` for all; :meth:`synced` once both resources of each were listed.
        excluded: namespaces whose objects are passed over.
    """

    def __init__(self, scopes: Iterable[str] = ("",), excluded: Collection[str] = ()) -> None:
        self._unlisted = {(resource, scope) for scope in scopes for resource in ("services", "endpointslices")}
        self._excluded = frozenset(excluded)
        self._services: dict[Key, Service] = {}
        self._slices: dict[Key, EndpointSlice] = {}
        self._slices_by_service: dict[Key, set[Key]] = {}
        self._dirty: dict[Key, None] = {}
        self._changed = threading.Condition()

    def replace(self, resource: Resource, scope: str, objects: Sequence[Object]) -> None:
        """All objects of a resource in a scope: those that are not among them are gone."""
        known: dict[Key, Service] | dict[Key, EndpointSlice]
        known = self._services if resource == "services" else self._slices
        with self._changed:
            kept = {one.key for one in objects}
            for one in [one for key, one in known.items() if key not in kept and scope in ("", key[0])]:
                self._remove(one)
            for one in objects:
                self._add(one)
            self._unlisted.discard((resource, scope))
            self._changed.notify_all()

    def put(self, one: Object) -> None:
        """A new or changed object."""
        with self._changed:
            self._add(one)
            self._changed.notify_all()

    def delete(self, one: Object) -> None:
        """An object that is gone."""
        with self._changed:
            self._remove(one)
            self._changed.notify_all()

    def _add(self, one: Object) -> None:
        if one.metadata.namespace in self._excluded:
            return
        if isinstance(one, Service):
            self._services[one.key] = one
            self._dirty[one.key] = None
            return
        before = self._slices.get(one.key)
        if before is not None and before.service != one.service:
            self._remove(before)
        self._slices[one.key] = one
        if one.service is not None:
            self._slices_by_service.setdefault(one.service, set()).add(one.key)
            self._dirty[one.service] = None

    def _remove(self, one: Object) -> None:
        if isinstance(one, Service):
            self._services.pop(one.key, None)
            self._dirty[one.key] = None
            return
        known = self._slices.pop(one.key, one)
        if known.service is not None:
            within = self._slices_by_service.get(known.service, set())
            within.discard(one.key)
            if not within:
                self._slices_by_service.pop(known.service, None)
            self._dirty[known.service] = None

    def synced(self, timeout_s: float) -> bool:
        """Whether everything was listed once; waits for it."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._unlisted, timeout_s)

    def mark_dirty(self, keys: Iterable[Key]) -> None:
        """Have these looked at again."""
        with self._changed:
            self._dirty.update(dict.fromkeys(keys))
            self._changed.notify_all()

    def mark_all_dirty(self) -> None:
        """Have all Services looked at again."""
        self.mark_dirty(list(self._services))

    def pop_dirty(self, timeout_s: float) -> Key | None:
        """The Service that has waited longest to be looked at; ``None`` when none came in time."""
        with self._changed:
            if not self._changed.wait_for(lambda: self._dirty, timeout_s):
                return None
            key = next(iter(self._dirty))
            del self._dirty[key]
            return key

    def get(self, key: Key) -> tuple[Service | None, list[EndpointSlice]]:
        """A Service, ``None`` when there is none, and its slices."""
        with self._changed:
            return self._services.get(key), [self._slices[one] for one in sorted(self._slices_by_service.get(key, ()))]
