"""Follow what other processes write to the registry: replicas, other owners, the leader and operators.

It polls the sync keys and the instance events. Unlike a watch, both work with a token that covers only some namespaces.
"""

from __future__ import annotations

import base64
import contextlib

import msgspec

from discovery.core import sync_keys
from discovery.kubernetes.engine.model import Coverage, Key
from discovery.kubernetes.engine.registry import Registry


class Changes(msgspec.Struct):
    """The changes since the previous call of :meth:`Observer.take_changes`.

    Args:
        services: those whose instances or claims were written.
        resync: any service may be affected, because events were missed or the replicas have changed.
    """

    services: set[Key] = set()
    resync: bool = False


class Observer:
    """A copy of the sync keys, and the services that have changed in the registry.

    Attributes:
        leases: the owner's shared leases, by shard.
        replicas: the coverage of each of the owner's replicas, by its lease.
        claimants: the revision of each owner's claim, by service.
    """

    def __init__(self, registry: Registry) -> None:
        self.leases: dict[int, str] = {}
        self.replicas: dict[str, Coverage] = {}
        self.claimants: dict[Key, dict[str, int]] = {}
        self._registry = registry
        self._owner = registry.owner
        self._prefix = sync_keys.ROOT
        self._history = self._index = ""
        self._events_revision: int | None = None
        self._changes = Changes()

    def take_changes(self) -> Changes:
        """Poll the registry and return the changes. After an error, the next call returns them."""
        revision = self.refresh_keys()
        if self._events_revision is None:
            self._events_revision, self._changes.resync = revision, True
        elif revision > self._events_revision:  # a node that is behind would block the request
            self._read_events()
        changes, self._changes = self._changes, Changes()
        return changes

    def refresh_keys(self) -> int:
        """Read the sync keys again if any has changed. Return the registry's revision."""
        response = self._registry.request(
            "GET", f"kv/{self._prefix}?prefix=true&limit=1", allow=(403,) if self._prefix == sync_keys.ROOT else ()
        )
        if not response.ok:  # the token covers only the owner's keys, so the claims of others stay unknown
            self._prefix = sync_keys.prefix(self._owner.name)
            return self.refresh_keys()
        history, index = response.headers["x-registry-history"], response.headers["x-registry-index"]
        if history != self._history:
            self._events_revision = None
        if (history, index) != (self._history, self._index):
            self._read_keys()
            self._history, self._index = history, index
        return int(response.json()["revision"])

    def widen(self) -> None:
        """Try again to read the keys of all owners, since the token may have been replaced."""
        self._prefix = sync_keys.ROOT

    def _read_keys(self) -> None:
        leases: dict[int, str] = {}
        replicas: dict[str, Coverage] = {}
        claimants: dict[Key, dict[str, int]] = {}
        for item in self._registry.items(f"kv/{self._prefix}", "items", prefix="true"):
            owner, kind, name = sync_keys.split(item["key"])
            if service := sync_keys.claimed_service(item["key"]):
                claimants.setdefault(service, {})[owner] = item["revision"]
            elif owner == self._owner.name and item["lease"]:
                with contextlib.suppress(ValueError, msgspec.DecodeError):  # not written by a sync
                    if kind == sync_keys.LEASE:
                        leases[int(name)] = item["lease"]
                    elif kind == sync_keys.REPLICA:
                        replicas[name] = msgspec.json.decode(base64.b64decode(item["value_base64"]), type=Coverage)
        for key in claimants.keys() | self.claimants.keys():
            if self.claimants.get(key) != claimants.get(key):
                self._changes.services.add(key)
        self._changes.resync |= set(replicas.values()) != set(self.replicas.values())
        self.leases, self.replicas, self.claimants = leases, replicas, claimants

    def _read_events(self) -> None:
        response = self._registry.request("GET", f"events?since={self._events_revision}", allow=(410,))
        if not response.ok:
            self._events_revision = None
            return
        self._events_revision = int(response.headers["x-registry-revision"])
        for event in response.json()["events"]:
            if self._owner.owns_id(event["id"]):
                self._changes.services.add((event["namespace"], event["service"]))
