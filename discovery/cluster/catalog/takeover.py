"""Replace a mirrored instance with a registration, without a gap in DNS or in health queries. No I/O.

The registration keeps the instance ID, so one command rewrites the instance and its sync then leaves it alone. A new
check would be critical until its first result, so it starts with the status that it has in the source.

A *handover* is the reverse: a registration becomes a mirrored instance before its sync has seen it in the source.
"""

from collections.abc import Collection, Iterator
from typing import Final

from msgspec.structs import replace

from discovery.base.model import Instance, Mirror, MirroredCheck
from discovery.base.reserved_keys import catalog_names, mirrored
from discovery.base.reserved_keys.agents import LIVENESS_CHECK
from discovery.base.reserved_keys.catalog_records import (
    MAINTENANCE,
    STATUSES,
    CheckRecord,
    NodeRecord,
    ServiceRecord,
    Status,
    instance_of,
    key_of,
)
from discovery.base.traffic import health
from discovery.cluster.catalog.plan import BatchPlan, PlannedCatalog
from discovery.cluster.lease.ids import new_lease_id

REMEMBERED_MS: Final = 600_000
"""How long after a takeover a check that is registered separately still gets its mirrored status."""
HANDOVER_MS: Final = 300_000
"""How long the instance from a handover lasts if no sync adopts it."""
_OUTPUT: Final = "No result yet: the status is that of the mirrored instance"


def mirror_instance_id(planned: PlannedCatalog, record: ServiceRecord, node: str) -> str:
    """Return the instance ID of the mirror that a new service replaces, or an empty string.

    Args:
        node: the node of the service, or for one on the cluster node the agent that took the registration.
    """
    instance = catalog_names.mirror_id(node, record.id)
    spec = mirror_at(planned.plan, record.label, instance)
    if spec is None or (mirrored.node_name(spec), mirrored.service_id(spec)) != (node, record.id):
        return ""
    return instance if planned.service_at(record.label, instance) is None else ""


def with_mirrored_tags(planned: PlannedCatalog, record: ServiceRecord) -> ServiceRecord:
    """Return a new service with ``EnableTagOverride`` as it is in the source, where others may have set its tags."""
    instance = mirror_instance_id(planned, record, record.node) if record.origin else ""
    mirror = mirror_at(planned.plan, record.label, instance) if instance else None
    if mirror is None or mirror.tags == record.tags:
        return record
    return replace(record, tags=mirror.tags, agent_tags=record.tags)


def mirror_at(plan: BatchPlan, label: str, instance: str) -> Instance | None:
    """Return an instance if it is mirrored."""
    stored = plan.instance(label, instance)
    return stored.spec if stored is not None and stored.spec.mirror is not None else None


def expects_result(check: CheckRecord) -> bool:
    """Return whether a TTL or an agent will decide the status of a check. Any other check would keep it forever."""
    return check.kind == "ttl" or bool(check.agent)


def _statuses(mirror: Instance) -> dict[str, Status]:
    """Return the statuses to inherit, by check ID. An instance that is out of DNS must prove its health again."""
    checks = (mirror.mirror or mirrored.UNKNOWN).checks if mirror.status == "ready" else ()
    return {check.id: check.status for check in checks if check.id != LIVENESS_CHECK and check.status != "critical"}


def inherit(check: CheckRecord, mirror: Instance) -> CheckRecord:
    """Return a new check with the status of the mirrored check of its ID, or else with that of the whole service."""
    if check.status != "critical" or mirror.status != "ready":
        return check
    overall = "warning" if mirror.warning else health.worst(own.status for own in mirrored.service_checks(mirror))
    return replace(check, status=_statuses(mirror).get(check.id, overall), output=_OUTPUT)


def waiting_node_checks(planned: PlannedCatalog, node: str, mirror: Instance) -> Iterator[CheckRecord]:
    """Yield the node's checks that have had no result yet, with their mirrored status."""
    for id, status in _statuses(mirror).items():
        check = planned.check(node, id)
        if check is None or check.label or check.status != "critical" or not expects_result(check):
            continue
        if check.create == check.modify and planned.plan.key(catalog_names.output_key(key_of(check))) is None:
            yield replace(check, status=status, output=_OUTPUT)


def maintenance(record: ServiceRecord, mirror: Instance) -> CheckRecord | None:
    """Return the check that keeps a service in maintenance if it is so in the source."""
    for check in mirrored.service_checks(mirror):
        if check.kind == MAINTENANCE:
            notes = "Maintenance mode was enabled in the source of the mirrored instance."
            return replace(check, node=record.node, instance=instance_of(record), service_name=record.name, notes=notes)
    return None


def remember(planned: PlannedCatalog, node: str, mirror: Instance, registered: Collection[str]) -> None:
    """Store the statuses of the mirrored checks that the node does not have yet, for :func:`recall`."""
    lease = 0
    for id, status in _statuses(mirror).items():
        if id not in registered and planned.check(node, id) is None:
            if not lease:
                planned.plan.grant(lease := new_lease_id(), REMEMBERED_MS)
            planned.plan.put(_key(node, id), status.encode(), lease)


def recall(plan: BatchPlan, check: CheckRecord) -> CheckRecord:
    """Return a new check with the status that a takeover has stored for it, if any. The status is used only once."""
    key = _key(check.node, check.id)
    if check.status != "critical" or not expects_result(check) or (stored := plan.key(key)) is None:
        return check
    plan.delete(key)
    status = next((status for status in STATUSES if status.encode() == stored.value), check.status)
    return replace(check, status=status, output=_OUTPUT)


def handed_over(spec: Instance, record: ServiceRecord, node: NodeRecord, sync: str) -> Instance:
    """Return the mirrored instance that stands in for a registration, with one check for its current health."""
    checks = (MirroredCheck("_handover", "Handover", health.as_check(spec.status, spec.warning)),)
    return replace(
        spec,
        id=catalog_names.mirror_id(node.name, record.id),
        node="",
        local=False,
        inherits_address=False,
        inherits_host=False,
        inherits_locality=False,
        mirror=Mirror(sync, node.name, node.address, tuple(sorted(node.meta.items())), record.id, record.name, checks),
    )


def _key(node: str, id: str) -> str:
    return catalog_names.INHERITED + catalog_names.qualified_id(node, id)
