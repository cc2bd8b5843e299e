"""Pending changes on top of a store, together with the reads that they depend on.

:class:`BatchPlan` holds keys and instances, and :class:`PlannedCatalog` reads Consul's records through it. Neither
does I/O. :mod:`.writer` commits a plan of the catalog, and :func:`commit_keys` a small one of keys and leases.
"""

from bisect import bisect_right
from collections.abc import Awaitable, Callable, Iterator
from typing import Final

import msgspec
from msgspec.structs import replace

from discovery.base import limits
from discovery.base.command import (
    Batch,
    Command,
    Deregister,
    Grant,
    Guards,
    Put,
    Register,
    SetStatus,
    TxnDone,
    Written,
)
from discovery.base.errors import NotFound, PreconditionFailed
from discovery.base.model import InstanceRecord, KeyRecord
from discovery.base.reserved_keys import catalog_names, core_keys
from discovery.base.reserved_keys.catalog_records import (
    EXPIRED,
    LIVENESS,
    LIVENESS_OUTPUT,
    CheckRecord,
    NodeRecord,
    ServiceRecord,
    check_at,
    check_by_id,
    find_service,
    node_named,
    service_at,
    service_by_id,
)
from discovery.cluster.store import Store
from discovery.cluster.store.apply.batch import target

_ENTRY_BYTES: Final = 32  # upper bound for the encoding of a guard or a change, without its names and value


Write = Callable[[Command], Awaitable[Written | TxnDone]]
"""Applies a command and returns once the local state includes it."""


class BatchPlan:
    """A :class:`Batch` command under construction.

    Each read adds a *guard*: the batch is applied only if that data is unchanged. Reads of keys see the plan's pending
    changes. The store must not change while the plan is built.

    Attributes:
        use_reserve: whether the batch may use the quota reserved for health changes and lock releases.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self.use_reserve = False
        self._key_guards: dict[str, int] = {}
        self._prefix_guards: dict[str, tuple[int, int]] = {}
        self._instance_guards: dict[tuple[str, str, str], int] = {}
        self._grants: list[Grant] = []
        self._keys: dict[str, KeyRecord | None] = {}
        self._instances: dict[tuple[str, str, str], Register | SetStatus | Deregister] = {}
        self._bytes = 0
        self._store_exposed = False
        self._sampled_prefixes: set[str] = set()

    @property
    def store(self) -> Store:
        """The store, for reads that add no guard. A plan that uses it is not :attr:`fully_guarded`."""
        self._store_exposed = True
        return self._store

    @property
    def fully_guarded(self) -> bool:
        """Whether the guards cover every read, so that the plan is right for any state in which they hold."""
        return not self._store_exposed and self._sampled_prefixes <= self._prefix_guards.keys()

    @property
    def has_mirrors(self) -> bool:
        """Whether a registration could replace a mirrored instance.

        This adds no guard, so that other clusters pay nothing. A registration that misses the very first mirrored
        instance counts as the earlier of the two, and the sync removes its copy.
        """
        return bool(self._store.mirrored_nodes)

    @property
    def has_inherited(self) -> bool:
        """Whether a takeover may have stored the status of a check. A node that lags behind still has the mirror."""
        return self.has_mirrors or bool(self._store.keys(catalog_names.INHERITED, None, 1))

    @property
    def empty(self) -> bool:
        """Whether the plan changes nothing."""
        return not (self._keys or self._instances)

    @property
    def full(self) -> bool:
        """Whether work of unbounded size should continue in another plan."""
        return self._bytes > limits.COMMAND_BYTES_MAX // 2

    @property
    def instance_changes(self) -> int:
        """The number of instances that the plan changes."""
        return len(self._instances)

    def _count(self, name: str, value: bytes = b"") -> None:
        self._bytes += _ENTRY_BYTES + len(name.encode()) + len(value)

    def key(self, key: str) -> KeyRecord | None:
        """Read a key."""
        if key in self._keys:
            return self._keys[key]
        record = self._store.key(key)
        if key not in self._key_guards:
            self._count(key)
            self._key_guards[key] = record.mod_revision if record else 0
        return record

    def keys(self, prefix: str) -> list[tuple[str, KeyRecord]]:
        """Read all keys with a prefix."""
        stored = self._store.keys(prefix)
        self._count(prefix)
        self._prefix_guards[prefix] = (len(stored), max(record.mod_revision for _, record in stored) if stored else 0)
        pending = {key: record for key, record in self._keys.items() if key.startswith(prefix)}
        if not pending:
            return stored
        return [(key, record) for key, record in (dict(stored) | pending).items() if record is not None]

    def sample(self, prefix: str, limit: int | None = None) -> list[tuple[str, KeyRecord]]:
        """Read the first stored keys with a prefix. This adds no guard; a call of :meth:`keys` can add it later."""
        self._sampled_prefixes.add(prefix)
        return self._store.keys(prefix, None, limit)

    def instance(self, label: str, instance_id: str) -> InstanceRecord | None:
        """Read an instance as it is stored."""
        record = self._store.instance(catalog_names.NAMESPACE, label, instance_id)
        self._count(label + instance_id)
        self._instance_guards[catalog_names.NAMESPACE, label, instance_id] = record.mod_revision if record else 0
        return record

    def put(self, key: str, value: bytes, lease: int = 0) -> None:
        """Write a key."""
        self._count(key, value)
        self._keys[key] = KeyRecord(value, lease, 0, 0, 0)

    def ensure(self, key: str, value: bytes, lease: int = 0) -> bool:
        """Write a key unless it already has this value and lease; return whether it is written."""
        record = self._keys.get(key, self._store.key(key))
        if record is not None and (record.value, record.lease) == (value, lease):
            self.key(key)  # only a skipped write depends on the old value
            return False
        self.put(key, value, lease)
        return True

    def delete(self, key: str) -> None:
        """Delete a key, whether or not it exists."""
        self._count(key)
        self._keys[key] = None

    def grant(self, lease_id: int, ttl_ms: int) -> None:
        """Grant a lease for a key of this plan."""
        self._grants.append(Grant(lease_id, ttl_ms))

    def change(self, command: Register | SetStatus | Deregister) -> None:
        """Change an instance."""
        self._count("", msgspec.msgpack.encode(command))
        self._instances[target(command)] = command

    def batch(self) -> Batch:
        """Return the plan as one command."""
        guards = Guards(
            tuple(self._key_guards.items()),
            tuple((prefix, *summary) for prefix, summary in self._prefix_guards.items()),
            tuple((*instance, revision) for instance, revision in self._instance_guards.items()),
        )
        puts = tuple(Put(key, record.value, record.lease) for key, record in self._keys.items() if record is not None)
        deletes = tuple(key for key, record in self._keys.items() if record is None)
        return Batch(guards, tuple(self._grants), puts, deletes, tuple(self._instances.values()), self.use_reserve)


class PlannedCatalog:
    """The catalog as a plan leaves it. Lookups ignore permissions."""

    def __init__(self, plan: BatchPlan) -> None:
        self.plan: Final = plan
        self._nodes: Final[dict[str, tuple[KeyRecord | None, NodeRecord | None]]] = {}  # as last read and decoded

    def node(self, name: str) -> NodeRecord | None:
        """Find a stored node."""
        stored = self.plan.key(core_keys.key(core_keys.NODES, name))
        if name not in self._nodes or self._nodes[name][0] is not stored:
            self._nodes[name] = stored, node_named(name, stored)
        return self._nodes[name][1]

    def service(self, node: str, id: str) -> ServiceRecord | None:
        """Find a service by its node and ID."""
        return find_service(self.plan.key, node, id)

    def service_at(self, label: str, instance: str) -> ServiceRecord | None:
        """Find the service of an instance."""
        return service_at(label, instance, self.plan.key(core_keys.key(catalog_names.SERVICES, label, instance)))

    def services_of(self, node: str, after: str = "") -> Iterator[ServiceRecord]:
        """Yield the stored services of a node, without adding guards. Start behind the service ID key ``after``."""
        keys = [key for key, _ in self.plan.store.keys(catalog_names.service_ids_prefix(node))]
        start = bisect_right(keys, after)
        for key in keys[start:] + keys[:start]:
            record = service_by_id(self.plan.store.key, key)
            if record is not None and record.node == node:
                yield record

    def check(self, node: str, id: str) -> CheckRecord | None:
        """Find a check by its node and ID."""
        return check_by_id(self.plan.key, node, id)

    def check_at(self, key: str) -> CheckRecord | None:
        """Find the check that is stored at a key."""
        return check_at(key, self.plan.key(key))

    def checks_of(self, label: str, instance: str) -> list[CheckRecord]:
        """Return the checks of an instance, or those of the node ``instance`` if ``label`` is empty."""
        records = self.plan.keys(core_keys.key(catalog_names.CHECKS, label, instance) + "/")
        return [check for key, record in records if (check := check_at(key, record)) is not None]

    def current(self, check: CheckRecord) -> CheckRecord:
        """Return the check, made critical if its lease has expired and the leader has not marked it yet."""
        if not needs_lease(check):
            return check
        alive = self.plan.key(lease_key(check))
        if alive is not None and alive.lease == check.lease:
            return check
        output = LIVENESS_OUTPUT["critical"] if check.kind == LIVENESS else EXPIRED
        return replace(check, status="critical", output=output, lease=0)


def needs_lease(check: CheckRecord) -> bool:
    """Return whether a check turns critical unless its lease is renewed."""
    return check.kind in ("ttl", LIVENESS) and check.status != "critical"


def lease_key(check: CheckRecord) -> str:
    """Return the key that is attached to the lease of a check."""
    return core_keys.key(core_keys.ALIVE, check.label, check.instance, check.id)


# Committing


async def commit_keys(plan: BatchPlan, write: Write) -> bool:
    """Apply a plan of keys and leases; return false if it is outdated and nothing changed. Raises RegistryError."""
    try:
        await write(plan.batch())
    except PreconditionFailed, NotFound:  # a guard failed, or a new lease expired before it was used
        return False
    return True
