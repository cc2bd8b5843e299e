"""The export's copies of one namespace in the registry and in Kubernetes. Each queues the services that change."""

import threading
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple, Protocol

from discovery.integrations.syncs.cluster.changes import instance_path, settings_path
from discovery.integrations.syncs.cluster.remote import Json, Remote
from discovery.integrations.syncs.engine.model import Body, Outage
from discovery.integrations.syncs.kubernetes.client import Item
from discovery.integrations.syncs.kubernetes.export.instances import (
    ExportedSettings,
    Instance,
    read_instance,
    read_settings,
)
from discovery.integrations.syncs.kubernetes.export.plan import Ref, names_itself, owner
from discovery.integrations.syncs.kubernetes.objects import KINDS, Resource

Entry = tuple[str, Instance | ExportedSettings | None]


class OnChange(Protocol):
    """The receiver of the names of changed services. Changes overtake those in the ``background``."""

    def __call__(self, names: Iterable[str], /, *, background: bool = False) -> None: ...


class Services:
    """The receiver of the registry's watch. Thread-safe.

    Attributes:
        outage: why the registry cannot be followed.
        history: the history that the copy is from, or empty until it is loaded.
    """

    def __init__(self, remote: Remote, on_change: OnChange) -> None:
        self.outage: Final = Outage()
        self.history = ""
        self._remote = remote
        self._on_change = on_change
        self._entries: dict[str, dict[str, Instance | ExportedSettings]] = {}
        self._lock = threading.RLock()

    @staticmethod
    def instance(view: Json) -> Entry:
        """Convert an instance from the API."""
        return instance_path(view), read_instance(view)

    @staticmethod
    def settings(name: str, view: Json) -> Entry:
        """Convert the settings of a service."""
        return settings_path(name), read_settings(view)

    def replace(self, entries: Iterable[Entry]) -> None:
        """Start again from a complete listing."""
        with self._lock:
            previous, self._entries = self._entries, {}
            self._store(entries)
            self._on_change(sorted({*previous, *self._entries}), background=True)
            self.outage.end()
            self.history = self._remote.verified.history if self._remote.verified else ""

    def update(self, entries: Iterable[Entry] = (), deleted: Iterable[str] = ()) -> None:
        """Store and delete entries."""
        with self._lock:
            self._on_change(self._store([*((path, None) for path in deleted), *entries]))
            self.outage.end()

    def _store(self, entries: Iterable[Entry]) -> list[str]:
        """Store entries, or delete those without a value. Return the services that have changed."""
        changed = []
        for path, value in entries:
            name, _, id = path.partition("/")
            service = self._entries.pop(name, {})
            if service.pop(id, None) != value:
                changed.append(name)
            if value is not None:
                service[id] = value
            if service:
                self._entries[name] = service
        return changed

    def names(self) -> list[str]:
        """Return the names of the services."""
        with self._lock:
            return list(self._entries)

    def get(self, name: str) -> tuple[ExportedSettings, list[Instance]]:
        """Return the settings and the instances of a service."""
        with self._lock:
            values = list(self._entries.get(name, {}).values())
        settings = next((value for value in values if isinstance(value, ExportedSettings)), ExportedSettings())
        return settings, [value for value in values if isinstance(value, Instance)]


class Stored(NamedTuple):
    """An object from the API server."""

    ref: Ref
    body: Body

    @classmethod
    def of(cls, resource: Resource, item: Item) -> Stored:
        """Convert an object. Of one that was not exported, only the name matters."""
        name, body = item["metadata"]["name"], {**item, "kind": KINDS[resource][1]}
        return cls((resource, name), body if names_itself(body) else {"metadata": {"name": name}})


class Objects:
    """The sink of the reflectors. Thread-safe."""

    def __init__(self, on_change: OnChange) -> None:
        self._on_change = on_change
        self._objects: dict[Ref, Body] = {}
        self._by_owner: dict[tuple[str, str], dict[Ref, Body]] = {}
        self._changed = threading.Condition()

    def replace(self, resource: Resource, scope: str, objects: Sequence[Stored]) -> None:
        """Replace all objects of a resource."""
        with self._changed:
            listed = dict.fromkeys(ref for ref in self._objects if ref[0] == resource) | dict(objects)
            for ref, body in listed.items():
                self._store(ref, body)

    def put(self, obj: Stored) -> None:
        """Add or update an object."""
        self._store(*obj)

    def delete(self, obj: Stored) -> None:
        """Remove an object."""
        self._store(obj.ref, None)

    def _store(self, ref: Ref, body: Body | None) -> None:
        with self._changed:
            if (previous := self._objects.get(ref)) == body:
                return
            if previous is not None:
                del self._objects[ref], self._by_owner[key := owner(previous)][ref]
                if not self._by_owner[key]:
                    del self._by_owner[key]
            if body is not None:
                self._objects[ref] = self._by_owner.setdefault(owner(body), {})[ref] = body
            self._on_change(owner(obj)[1] for obj in (previous, body) if obj is not None)
            self._changed.notify_all()

    def find(self, ref: Ref) -> Body | None:
        """Return any object."""
        with self._changed:
            return self._objects.get(ref)

    def owned(self, registry: str, service: str) -> dict[Ref, Body]:
        """Return the objects that were exported from a service."""
        with self._changed:
            return dict(self._by_owner.get((registry, service), {}))

    def names(self, registry: str) -> list[str]:
        """Return the services from which a registry has exported objects."""
        with self._changed:
            return [service for other, service in self._by_owner if other == registry]

    def wait_until_replaced(self, previous: Mapping[Ref, Body | None], timeout_s: float) -> None:
        """Wait until the watches have reported a change of each of these objects."""
        with self._changed:
            self._changed.wait_for(lambda: all(self.find(ref) != body for ref, body in previous.items()), timeout_s)
