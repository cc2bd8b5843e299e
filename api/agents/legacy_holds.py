"""Keep and restore *legacy holds*: drains and maintenance that are stored as the status of an instance.

Operators set those before holds were records of their own. They keep this form until they end, also in backups and in
the records of agents.
"""

from discovery.api.request.context import Call
from discovery.api.schema import codec
from discovery.base.command import SetStatus
from discovery.base.errors import PreconditionFailed
from discovery.base.model import InstanceRecord
from discovery.base.reserved_keys.catalog_records import MAINTENANCE, is_operator_check
from discovery.base.traffic import health
from discovery.base.traffic.health import Hold
from discovery.base.traffic.holds import own, withholding
from discovery.cluster.catalog import service_plan
from discovery.cluster.catalog.planner import CatalogPlan
from discovery.host.agent import entries
from discovery.host.agent.entries import Correction, Entry


async def require_drain_to_last(call: Call, command: SetStatus) -> None:
    """Refuse a report that would end a drain. The store cannot tell the oldest drains from a client's status."""
    if not command.holder:
        codec.reject("keep_drain", "needs the parameter lease", "true")
    await call.registry.barrier()
    record = call.store.instance(command.namespace, command.service, command.id)
    if record is None or withholding(record.spec):
        return
    if health.hold_of(record.spec.status) and call.store.drain(record.spec) is None:
        raise PreconditionFailed(f"this request would end the status {record.spec.status}; report when it has ended")


# Entries that an agent restores


def of_restored_instance(record: InstanceRecord, stored: InstanceRecord | None, last_known: Hold | None) -> Hold | None:
    """Return the hold to register a native instance with, whose drain the store has kept. A stored hold wins."""
    if record.lease:
        return None  # the store applies that drain by itself, and keeps the given status for its end
    stored_hold = health.hold_of(stored.spec.status) if stored else None
    return stored_hold or last_known


def of_service(entry: Entry) -> Hold | None:
    """Return the hold that an operator has put into the registration of a Consul service."""
    if entry.instance is not None and own(entry.instance.spec).status == "draining":
        return "draining"
    return "maintenance" if any(map(is_operator_check, entry.checks)) else None


def restore_to_service(
    catalog: CatalogPlan, correction: Correction, stored: Entry | None, departure: Hold | None
) -> None:
    """Give a restored Consul service the hold with which it departed, or the one that a backup lacks."""
    entry = correction.entry
    service = entry.service
    assert service is not None
    stored_hold = of_service(stored) if stored else None
    checks = (*entry.checks, *entries.checks_of(catalog.plan.store, "", service.node))
    has_own_maintenance = any(check.kind == MAINTENANCE and not is_operator_check(check) for check in checks)
    if departure == "maintenance" and has_own_maintenance:
        hold = of_service(entry)  # the status alone does not tell whose maintenance it was
    elif departure:
        hold = departure
    elif correction.is_inherited and stored_hold is None:
        hold = of_service(entry)
    else:
        hold = None
    if hold is None:
        return
    restored = catalog.service(service.node, service.id)
    if restored is not None:
        service_plan.set_legacy_hold(catalog, restored, hold)
