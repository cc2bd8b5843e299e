"""A cache of Kubernetes objects that reports which Services have changed."""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final

from discovery.sync.engine.model import Key
from discovery.sync.kubernetes.objects import EndpointSlice, Object, Resource, Service

RESOURCES: Final[tuple[Resource, ...]] = ("services", "endpointslices")


class ObjectCache:
    """The Services and EndpointSlices reported by the reflectors. Thread-safe.

    Args:
        scopes: the watched namespaces, or ``("",)`` for all.
        excluded: namespaces whose objects are ignored.
        on_change: receives the Services whose objects have changed.
    """

    def __init__(
        self,
        scopes: Iterable[str] = ("",),
        excluded: Collection[str] = (),
        on_change: Callable[[Iterable[Key]], None] = lambda keys: None,
    ) -> None:
        self.scopes: Final = tuple(scopes)
        self.excluded: Final = frozenset(excluded)
        self._on_change = on_change
        self._unlisted = {(resource, scope) for scope in self.scopes for resource in RESOURCES}
        self._services: dict[Key, Service] = {}
        self._slices: dict[Key, EndpointSlice] = {}
        self._slices_by_service: dict[Key, set[Key]] = {}
        self._lock = threading.RLock()

    def replace(self, resource: Resource, scope: str, objects: Sequence[Object]) -> None:
        """Replace all objects of a resource in a scope with the result of a list request."""
        cached: dict[Key, Service] | dict[Key, EndpointSlice]
        cached = self._services if resource == "services" else self._slices
        with self._lock:
            listed = {obj.key for obj in objects}
            for obj in [obj for key, obj in cached.items() if key not in listed and scope in ("", key[0])]:
                self.delete(obj)
            for obj in objects:
                self.put(obj)
            if (resource, scope) in self._unlisted:
                self._unlisted.remove((resource, scope))
                self._on_change([key for key in self._services if scope in ("", key[0])])

    def put(self, obj: Object) -> None:
        """Add or update an object. Contents are compared, because versions repeat after a restore of etcd."""
        if obj.metadata.namespace in self.excluded:
            return
        with self._lock:
            if isinstance(obj, Service):
                if self._services.get(obj.key) != obj:
                    self._services[obj.key] = obj
                    self._on_change([obj.key])
                return
            previous = self._slices.get(obj.key)
            if previous == obj:
                return
            if previous is not None and previous.service != obj.service:
                self.delete(previous)
            self._slices[obj.key] = obj
            if obj.service is not None:
                self._slices_by_service.setdefault(obj.service, set()).add(obj.key)
                self._on_change([obj.service])

    def delete(self, obj: Object) -> None:
        """Remove an object."""
        with self._lock:
            if isinstance(obj, Service):
                if self._services.pop(obj.key, None) is not None:
                    self._on_change([obj.key])
                return
            cached = self._slices.pop(obj.key, None)
            if cached is not None and cached.service is not None:
                siblings = self._slices_by_service[cached.service]
                siblings.remove(obj.key)
                if not siblings:
                    del self._slices_by_service[cached.service]
                self._on_change([cached.service])

    def is_listed(self, namespace: str) -> bool:
        """Return whether both resources have been listed for a watched namespace."""
        with self._lock:
            return self._unlisted.isdisjoint((resource, scope) for resource in RESOURCES for scope in ("", namespace))

    def services(self) -> list[Key]:
        """Return the keys of all Services."""
        with self._lock:
            return list(self._services)

    def get(self, key: Key) -> tuple[Service | None, list[EndpointSlice]]:
        """Return a Service, or ``None`` if it does not exist, and its slices."""
        with self._lock:
            slice_keys = sorted(self._slices_by_service.get(key, ()))
            return self._services.get(key), [self._slices[slice_key] for slice_key in slice_keys]
