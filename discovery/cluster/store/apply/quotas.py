"""Quotas: the limits of the whole state, and each token's share of them (docs/reference/limits.md#quotas).

A command is checked once, before its first change, on its net growth. A resource that does not grow is not checked, so
deletions and status changes succeed even when the state is above a limit.
"""

from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

import msgspec

from discovery.base import feature_levels, limits
from discovery.base.access.actors import TSIG_PREFIX
from discovery.base.command import Failure
from discovery.base.model import Instance, InstanceRecord, Service
from discovery.cluster.store.apply.context import ApplyContext, limit_reached
from discovery.cluster.store.tables.catalog import instance_size, settings_size
from discovery.cluster.store.tables.keyspace import key_scope
from discovery.cluster.store.tables.ledger import BYTES_RESOURCE, Kind, share
from discovery.cluster.store.tables.state import Tables


class _Resource(NamedTuple):
    description: str
    measure: Callable[[Tables], tuple[int, int]]  # amount in use, limit


_RESOURCES: Final[Mapping[str, _Resource]] = {
    "instances": _Resource("instances", lambda tables: (tables.catalog.instances, limits.INSTANCES_MAX)),
    "services": _Resource("services", lambda tables: (tables.catalog.services, limits.SERVICES_MAX)),
    "catalog_bytes": _Resource(
        "bytes of instances and service settings", lambda tables: (tables.catalog.bytes, limits.CATALOG_BYTES_MAX)
    ),
    "leases": _Resource("leases", lambda tables: (len(tables.leases.records), limits.LEASES_MAX)),
    "keys": _Resource("keys", lambda tables: (len(tables.keys.records) - tables.keys.consul_records, limits.KEYS_MAX)),
    "key_bytes": _Resource(
        "bytes of keys and values", lambda tables: (tables.keys.bytes - tables.keys.consul_bytes, limits.KEYS_BYTES_MAX)
    ),
    "consul_records": _Resource(
        "Consul records", lambda tables: (tables.keys.consul_records, limits.CONSUL_RECORDS_MAX)
    ),
    "consul_record_bytes": _Resource(
        "bytes of Consul records", lambda tables: (tables.keys.consul_bytes, limits.CONSUL_RECORDS_BYTES_MAX)
    ),
}
_WITH_RESERVE: Final = frozenset({"leases", "consul_records", "consul_record_bytes"})


def fits_any_registration(tables: Tables, count: int = 1) -> bool:
    """Return whether ``count`` registrations can skip :class:`Growth`, because no resource exceeds half its limit.

    No token can exceed its share in that range.
    """
    catalog = tables.catalog
    return (
        catalog.instances + count <= limits.INSTANCES_MAX // 2
        and catalog.services + count <= limits.SERVICES_MAX // 2
        and catalog.bytes + count * limits.COMMAND_BYTES_MAX < limits.CATALOG_BYTES_MAX // 2
        and len(tables.leases.records) + count <= limits.LEASES_MAX // 2
    )


def fits_any_keys(tables: Tables, count: int) -> bool:
    """Return whether a command with ``count`` puts can skip :class:`Growth`, like :func:`fits_any_registration`."""
    keys = tables.keys
    return (
        len(keys.records) + count <= min(limits.KEYS_MAX, limits.CONSUL_RECORDS_MAX) // 2
        and keys.bytes + limits.COMMAND_BYTES_MAX <= min(limits.KEYS_BYTES_MAX, limits.CONSUL_RECORDS_BYTES_MAX) // 2
    )


class Growth:
    """The net effect that a command would have on each resource. Each record must be named at most once."""

    __slots__ = ("_amounts", "_ctx", "_new_services", "_tables")

    def __init__(self, ctx: ApplyContext) -> None:
        self._ctx = ctx
        self._tables = ctx.tables
        self._amounts: dict[str, int] = {}
        self._new_services: set[tuple[str, str]] = set()

    def put_key(self, key: str, value: bytes) -> None:
        """Count a key that is created or replaced."""
        self.delete_key(key)
        self._add(key_scope(key)[0], 1, len(key) + len(value))

    def delete_key(self, key: str) -> None:
        """Count a key that is deleted, if it exists."""
        if (size := self._tables.keys.size(key)) is not None:
            self._add(key_scope(key)[0], -1, -size)

    def put_instance(self, spec: Instance) -> None:
        """Count an instance that is created or replaced, and its service if that is new."""
        self._add("instances", 1, instance_size(spec))
        state = self._tables.catalog.find(spec.namespace, spec.service)
        if state is None:
            self._add_service(spec.namespace, spec.service)
        elif spec.id in state.instances:
            self.delete_instance(state.instances[spec.id])

    def delete_instance(self, record: InstanceRecord) -> None:
        """Count an instance that is removed."""
        self._add("instances", -1, -instance_size(record.spec))

    def put_service(self, spec: Service) -> None:
        """Count service settings that are created or replaced."""
        before = self._tables.catalog.service_size(spec.namespace, spec.name)
        if before is None:
            self._add_service(spec.namespace, spec.name)
        self._add("services", 0, settings_size(spec) - (before or 0))

    def add_leases(self, count: int) -> None:
        """Count leases that are granted or, if negative, removed."""
        self._add("leases", count, 0)

    def refusal(self, *, use_reserve: bool = False) -> Failure | None:
        """Return the failure if a resource would grow beyond its limit or the token's share (from feature level 7)."""
        if self._ctx.level >= feature_levels.QUOTAS:
            for resource, amount in self._amounts.items():
                failure = self._check(resource, amount) if amount > 0 else None
                if failure and not (use_reserve and self._fits_reserve(resource, amount)):
                    return failure
        return None

    def _fits_reserve(self, resource: str, amount: int) -> bool:
        """Check against the limit plus the reserve for Consul health changes. A token may use a fixed half of that."""
        used, limit = _RESOURCES[resource].measure(self._tables)
        limit += limit * limits.CONSUL_RESERVE_PERCENT // 100
        owner = self._ctx.owner
        within_share = not owner or self._tables.ledger.owned(resource, owner) + amount <= limit // 2
        return resource in _WITH_RESERVE and used + amount <= limit and within_share

    def _check(self, resource: str, amount: int) -> Failure | None:
        description, measure = _RESOURCES[resource]
        used, limit = measure(self._tables)
        if used + amount > limit:
            return limit_reached(description, limit)
        owner = self._ctx.owner
        if not owner:
            return None
        owned = self._tables.ledger.owned(resource, owner)
        allowed = share(limit, used, owned)
        if owned + amount <= allowed:
            return None
        text = (
            f"quota exceeded: token {owner} would hold {owned + amount} {description}, and its share is {allowed}: "
            "remove some first (docs/reference/limits.md#quotas)"
        )
        return Failure("overloaded", text, description)

    def _add_service(self, namespace: str, service: str) -> None:
        if (namespace, service) not in self._new_services:
            self._new_services.add((namespace, service))
            self._add("services", 1, 0)

    def _add(self, kind: Kind, count: int, size: int) -> None:
        amounts = self._amounts
        amounts[kind] = amounts.get(kind, 0) + count
        if size:
            resource = BYTES_RESOURCE[kind]
            amounts[resource] = amounts.get(resource, 0) + size


class Usage(msgspec.Struct, frozen=True):
    """Usage of one resource, in total and by the valid token that uses the most (``token`` is empty if none does)."""

    resource: str
    used: int
    limit: int
    token: str
    token_used: int
    token_limit: int


def usage(tables: Tables, now_ms: int, level: int) -> list[Usage]:
    """Report every resource. Tokens and idempotency keys that have expired by ``now_ms`` (Unix ms) do not count."""
    valid = {name for name, token in tables.tokens.items() if not token.expires_ms or token.expires_ms > now_ms}

    def report(resource: str, used: int, limit: int, owners: Mapping[str, int]) -> Usage:
        active = (
            owner for owner, amount in owners.items() if amount and (owner in valid or owner.startswith(TSIG_PREFIX))
        )
        token = max(sorted(active), key=owners.__getitem__, default="")
        owned = owners[token] if token else 0
        return Usage(resource, used, limit, token, owned, share(limit, used, owned))

    totals = {name: resource.measure(tables) for name, resource in _RESOURCES.items()}
    if level < feature_levels.QUOTAS:  # Consul's records still count as keys
        totals["keys"] = len(tables.keys.records), limits.KEYS_MAX
        totals["key_bytes"] = tables.keys.bytes, limits.KEYS_BYTES_MAX
    counts, sizes = tables.idempotency.unexpired(now_ms)
    return [
        *(report(name, *total, tables.ledger.usage[name]) for name, total in totals.items()),
        report("idempotency_keys", sum(counts.values()), limits.IDEMPOTENCY_KEYS_MAX, counts),
        report("idempotency_bytes", sum(sizes.values()), limits.IDEMPOTENCY_BYTES_MAX, sizes),
        report("tokens", len(valid), limits.TOKENS_MAX, {}),
        report("aliases", len(tables.catalog.aliases), limits.ALIASES_MAX, {}),
    ]
