"""Follow what other processes write to the registry: replicas, other owners, the leader and operators.

It polls the sync keys and the instance events. Unlike a watch, both work with a token that covers only some namespaces.
A sync can have a key for each service or instance. If there are many, a poll reads only those that have changed.
"""

import base64
import contextlib
import math
from collections.abc import Iterable
from typing import Any, Final

import msgspec

from discovery.base.reserved_keys import core_keys, sync_keys
from discovery.client.protocol import Response
from discovery.integrations.syncs.engine.model import Coverage, InstanceEvent, Key, SourceIdentity
from discovery.integrations.syncs.engine.registry import RegistryClient, decode_events

LISTED_MAX: Final = 50  # listing more keys costs more than a watch, which needs a new connection


class Changes(msgspec.Struct):
    """The changes since the previous call of :meth:`Observer.take_changes`.

    Args:
        claims: the services whose claims were written.
        events: the last event of each instance.
        missed: events were missed, so any service may have changed.
    """

    claims: set[Key] = set()
    events: list[InstanceEvent] = []
    missed: bool = False


_UNDATED: Final = sync_keys.Stale(math.inf)  # a key that no sync wrote: it never expires any data


class Observer:
    """A copy of the sync keys, and the services that have changed in the registry.

    Attributes:
        leases: the owner's shared leases, by shard.
        replicas: the coverage of each of the owner's replicas, by its lease.
        claimants: the revision of each owner's claim, by service.
        connected: the leases of the replicas that follow the source, each with what it cannot write, or empty.
        partial: the parts of the source that each partly connected replica follows, by its lease.
        stale: the value of the stale key, if it exists.
        source, source_revision: the stored identity of the source, and the revision of its key or 0.
        takeovers: the revision and the value of each takeover key, by service and instance ID.
        changed_takeovers: those that other processes have written. The reader clears them.
    """

    def __init__(self, registry: RegistryClient) -> None:
        self.leases: dict[int, str] = {}
        self.replicas: dict[str, Coverage] = {}
        self.claimants: dict[Key, dict[str, int]] = {}
        self.connected: dict[str, str] = {}
        self.partial: dict[str, frozenset[str]] = {}
        self.stale: sync_keys.Stale | None = None
        self.source: SourceIdentity | None = None
        self.source_revision = 0
        self.takeovers: dict[tuple[Key, str], tuple[int, bytes]] = {}
        self.changed_takeovers: set[tuple[Key, str]] = set()
        self._state_keys: dict[str, Any] = {}  # the few that are neither claims nor takeovers
        self._registry = registry
        self._owner = registry.owner
        own = self._owner.prefix
        required = (f"{own}{sync_keys.LEASE}/", f"{own}{sync_keys.CLAIM}/")
        # The prefixes that a token may cover, widest first. Keys outside them stay unknown.
        self._scopes: tuple[tuple[str, ...], ...]
        self._scopes = ((sync_keys.ROOT,), (own,), (*required, f"{own}{sync_keys.REPLICA}/"), required)
        if not self._owner.has_claims:
            self._scopes = ((own,),)
        self._scope = 0
        self._history = ""
        self._position: tuple[object, ...] = ()
        self._keys_revision = 0  # the copy has all changes up to it
        self._events_revision: int | None = None
        self._changes = Changes()

    def take_changes(self) -> Changes:
        """Poll the registry and return the changes. After an error, the next call returns them."""
        revision = self.refresh_keys()
        if self._events_revision is None:
            self._events_revision, self._changes.missed = revision, True
        elif revision > self._events_revision:  # a node that is behind would block the request
            self._read_events()
        changes, self._changes = self._changes, Changes()
        return changes

    def skip_events(self) -> None:
        """Stop reading the events so far. The next poll reports them as missed."""
        self._events_revision = None

    def refresh_keys(self, *, force: bool = False) -> int:
        """Read the sync keys again if any has changed, or if ``force`` is set. Return the registry's revision."""
        responses = self._probe()
        history = responses[0].headers["x-registry-history"]
        position = (self._scope, *(response.headers["x-registry-index"] for response in responses))
        if history != self._history:
            self._events_revision = None
        if force or (history, position) != (self._history, self._position):
            self._read_keys(can_resume=(history, position[:1]) == (self._history, self._position[:1]))
            self._history, self._position = history, position
        self._keys_revision = int(responses[0].json()["revision"])
        return self._keys_revision

    def refresh_replicas(self) -> None:
        """Read only the owner's replica keys again."""
        self._set_replicas(self._list(f"{self._owner.prefix}{sync_keys.REPLICA}/"))

    def covers_source_key(self) -> bool:
        """Return whether the copy covers the key with the identity of the source. A narrow token may not read it."""
        return f"{self._owner.prefix}{sync_keys.SOURCE}".startswith(self._scopes[self._scope])

    def widen(self) -> None:
        """Try again to read the keys of all owners, since the token may have been replaced."""
        self._scope = 0

    def _probe(self) -> list[Response]:
        """Request one key of each prefix in the widest scope that the token may read."""
        scope = self._scope
        while True:
            allow = (403,) if scope + 1 < len(self._scopes) else ()
            paths = [f"kv/{prefix}?prefix=true&limit=1" for prefix in self._scopes[scope]]
            responses = [self._registry.request("GET", path, allow=allow) for path in paths]
            if all(response.ok for response in responses):
                self._scope = scope
                return responses
            scope += 1

    def _list(self, *prefixes: str) -> list[Any]:
        return [item for prefix in prefixes for item in self._registry.items(f"kv/{prefix}", "items", prefix="true")]

    def claimed(self) -> list[Key]:
        """Return the services whose settings the owner has claimed."""
        return [key for key, claims in self.claimants.items() if self._owner.name in claims]

    def _read_keys(self, *, can_resume: bool) -> None:
        prefixes, changes = self._scopes[self._scope], None
        count = len(self._state_keys) + len(self.claimants) + len(self.takeovers)
        if can_resume and count > LISTED_MAX and len(prefixes) == 1:
            changes = self._registry.key_changes(prefixes[0], self._history, self._keys_revision)
        if changes is None:
            changes = dict.fromkeys(self._known_keys()) | {item["key"]: item for item in self._list(*prefixes)}
        for key, item in changes.items():
            self._store(key, item)
        self._set_state()

    def _known_keys(self) -> list[str]:
        claims = (sync_keys.claim_key(owner, *key) for key, owners in self.claimants.items() for owner in owners)
        return [*self._state_keys, *claims, *(self._owner.takeover_key(*name) for name in self.takeovers)]

    def _store(self, key: str, item: Any) -> None:
        """Record a key from a list, or its deletion if ``item`` is ``None``."""
        owner, kind, name = sync_keys.split(key)
        if service := sync_keys.claimed_service(key):
            claims = self.claimants.setdefault(service, {})
            if _assign(claims, owner, item and item["revision"]):
                self._changes.claims.add(service)
            if not claims:
                del self.claimants[service]
        elif (owner, kind) == (self._owner.name, sync_keys.TAKEOVER) and name.count("/") == 2:
            namespace, service_name, id = name.split("/")
            record = (namespace, service_name), id
            if _assign(self.takeovers, record, item and (item["revision"], base64.b64decode(item["value_base64"]))):
                self.changed_takeovers.add(record)
        elif owner == self._owner.name:
            _assign(self._state_keys, key, item)

    def _set_state(self) -> None:
        self.leases, self.connected, self.partial, self.stale = {}, {}, {}, None
        self.source, self.source_revision = None, 0
        for key, item in self._state_keys.items():
            _, kind, name = sync_keys.split(key)
            if kind == sync_keys.LEASE and item["lease"]:
                with contextlib.suppress(ValueError):  # not written by a sync
                    self.leases[int(name)] = item["lease"]
            elif kind == sync_keys.CONNECTED and item["lease"]:
                self._add_follower(item["lease"], base64.b64decode(item["value_base64"]))
            elif key == sync_keys.stale_key(self._owner.sync):
                self.stale = sync_keys.decode_stale(base64.b64decode(item["value_base64"])) or _UNDATED
            elif key == f"{self._owner.prefix}{sync_keys.SOURCE}":
                self.source = core_keys.decode(base64.b64decode(item["value_base64"]), SourceIdentity)
                self.source_revision = item["revision"]
        self._set_replicas(self._state_keys.values())

    def _add_follower(self, lease: str, value: bytes) -> None:
        if (problem := sync_keys.connected_problem(value)) is not None:
            self.connected[lease] = problem
        elif (parts := core_keys.decode(value, frozenset[str])) is not None:
            self.partial[lease] = parts

    def _set_replicas(self, items: Iterable[Any]) -> None:
        replicas: dict[str, Coverage] = {}
        for item in items:
            owner, kind, name = sync_keys.split(item["key"])
            is_replica = (owner, kind) == (self._owner.name, sync_keys.REPLICA) and item["lease"]
            if is_replica and (coverage := core_keys.decode(base64.b64decode(item["value_base64"]), Coverage)):
                replicas[name] = coverage
        self.replicas = replicas

    def _read_events(self) -> None:
        site = f"&site={self._owner.site}" if self._owner.site else ""
        response = self._registry.request("GET", f"events?since={self._events_revision}{site}", allow=(410,))
        if not response.ok:
            self.skip_events()
            return
        self._events_revision = int(response.headers["x-registry-revision"])
        events = decode_events(response.body).events
        self._changes.events = list({(event.key, event.id): event for event in events}.values())


def _assign(mapping: dict[Any, Any], key: object, value: object) -> bool:
    """Store a value, or remove the key if it is ``None``. Return whether that is a change."""
    previous: object = mapping.pop(key, None)
    if value is not None:
        mapping[key] = value
    return value != previous
