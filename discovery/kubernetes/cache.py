"""A cache of Kubernetes objects, with a work queue of the Services that have changed."""

from __future__ import annotations

import threading
from collections.abc import Collection, Iterable, Sequence

from discovery.kubernetes.objects import EndpointSlice, Object, Resource, Service

Key = tuple[str, str]


class ObjectCache:
    """The Services and EndpointSlices reported by the reflectors. Thread-safe.

    Args:
        scopes: the watched namespaces, or ``("",)`` for all.
        excluded: namespaces whose objects are ignored.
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
        """Replace all objects of a resource in a scope with the result of a list request."""
        cached: dict[Key, Service] | dict[Key, EndpointSlice]
        cached = self._services if resource == "services" else self._slices
        with self._changed:
            listed = {obj.key for obj in objects}
            for obj in [obj for key, obj in cached.items() if key not in listed and scope in ("", key[0])]:
                self._remove(obj)
            for obj in objects:
                self._add(obj)
            self._unlisted.discard((resource, scope))
            self._changed.notify_all()

    def put(self, obj: Object) -> None:
        """Add or update an object."""
        with self._changed:
            self._add(obj)
            self._changed.notify_all()

    def delete(self, obj: Object) -> None:
        """Remove an object."""
        with self._changed:
            self._remove(obj)
            self._changed.notify_all()

    def _add(self, obj: Object) -> None:
        if obj.metadata.namespace in self._excluded:
            return
        if isinstance(obj, Service):
            self._services[obj.key] = obj
            self._dirty[obj.key] = None
            return
        previous = self._slices.get(obj.key)
        if previous is not None and previous.service != obj.service:
            self._remove(previous)
        self._slices[obj.key] = obj
        if obj.service is not None:
            self._slices_by_service.setdefault(obj.service, set()).add(obj.key)
            self._dirty[obj.service] = None

    def _remove(self, obj: Object) -> None:
        if isinstance(obj, Service):
            self._services.pop(obj.key, None)
            self._dirty[obj.key] = None
            return
        cached = self._slices.pop(obj.key, obj)
        if cached.service is not None:
            siblings = self._slices_by_service.get(cached.service, set())
            siblings.discard(obj.key)
            if not siblings:
                self._slices_by_service.pop(cached.service, None)
            self._dirty[cached.service] = None

    def synced(self, timeout_s: float) -> bool:
        """Wait until both resources have been listed in every scope. Return false after the timeout."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._unlisted, timeout_s)

    def mark_dirty(self, keys: Iterable[Key]) -> None:
        """Queue these Services for reconciliation."""
        with self._changed:
            self._dirty.update(dict.fromkeys(keys))
            self._changed.notify_all()

    def mark_all_dirty(self) -> None:
        """Queue all Services for reconciliation."""
        self.mark_dirty(list(self._services))

    def pop_dirty(self, timeout_s: float) -> Key | None:
        """Remove and return the Service that has been queued longest, or ``None`` after the timeout."""
        with self._changed:
            if not self._changed.wait_for(lambda: self._dirty, timeout_s):
                return None
            key = next(iter(self._dirty))
            del self._dirty[key]
            return key

    def get(self, key: Key) -> tuple[Service | None, list[EndpointSlice]]:
        """Return a Service, or ``None`` if it does not exist, and its slices."""
        with self._changed:
            slice_keys = sorted(self._slices_by_service.get(key, ()))
            return self._services.get(key), [self._slices[slice_key] for slice_key in slice_keys]
