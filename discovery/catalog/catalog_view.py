"""Look up Consul records through a plan, so that they include its changes and become its guards. No I/O."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from discovery.catalog.plan import Plan
from discovery.keys import names
from discovery.keys.records import (
    EXPIRED,
    LIVENESS,
    LIVENESS_OUTPUT,
    CheckRecord,
    NodeRecord,
    ServiceRecord,
    check_at,
    check_by_id,
    node_named,
    service_at,
    service_by_id,
)


class CatalogView:
    """The catalog as a plan leaves it. Lookups ignore permissions."""

    def __init__(self, plan: Plan) -> None:
        self.plan: Final = plan

    def node(self, name: str) -> NodeRecord | None:
        """Find a stored node."""
        return node_named(name, self.plan.key(names.key(names.NODES, name)))

    def service(self, node: str, id: str) -> ServiceRecord | None:
        """Find a service by its node and ID."""
        record = service_by_id(self.plan.key, names.service_id_key(node, id))
        return record if record is not None and (record.node, record.id) == (node, id) else None

    def service_at(self, label: str, instance: str) -> ServiceRecord | None:
        """Find the service of an instance."""
        return service_at(label, instance, self.plan.key(names.key(names.SERVICES, label, instance)))

    def services_of(self, node: str, after: str = "") -> Iterator[ServiceRecord]:
        """Yield the stored services of a node, without adding guards. Start behind the service ID key ``after``."""
        keys = [key for key, _ in self.plan.store.keys(names.service_ids_prefix(node))]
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
        records = self.plan.keys(names.key(names.CHECKS, label, instance) + "/")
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
    return names.key(names.ALIVE, check.label, check.instance, check.id)
