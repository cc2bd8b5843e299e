"""Holds and settings in a cluster with earlier nodes, edges or data.

Up to feature level 13, an operator overwrites the only status of an instance. A cluster needs :func:`set_status` only
during its upgrade. Holds that were set before it keep this form until they end, also in backups and in the records of
agents, so the functions that restore them apply at any level.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

from msgspec.structs import replace

from discovery import feature_levels
from discovery.agent import entries
from discovery.agent.entries import Correction, Entry, Location
from discovery.api.request.context import Call
from discovery.api.schema import codec
from discovery.command import Batch, Guards, SetHold, SetStatus, Written
from discovery.consul import agent_membership
from discovery.consul.planner import CatalogPlan
from discovery.consul.reader import CatalogReader
from discovery.consul.writer import CatalogWriter
from discovery.errors import Conflict, NotFound, Overloaded, PreconditionFailed, RegistryError
from discovery.model import InstanceRecord
from discovery.reserved_keys import consul_names
from discovery.reserved_keys.consul_records import MAINTENANCE, ServiceRecord, is_operator_check
from discovery.store import Store
from discovery.traffic import health
from discovery.traffic.health import Hold
from discovery.traffic.holds import DRAINS, own, withholding

VERDICT_WAIT_S: Final = 1.0
VERDICT_POLL_S: Final = 0.02


async def set_status(call: Call, command: SetStatus) -> Written:
    """Apply a status below feature level 14. An operator cannot make an instance ready while its checks fail."""
    if command.is_conditional and call.registry.level < feature_levels.CONDITIONAL_STATUS:
        command = await _unconditional(call, command)
    record = await _consul_service(call, command)
    if record is not None:
        return await _set_hold(call, command, record)
    if await _is_resumed(call, command):
        return await _resume(call, command)
    return await call.write(command)


async def _unconditional(call: Call, command: SetStatus) -> SetStatus:
    """Compare the revision here, because the store cannot yet, and return the command without its condition."""
    await call.registry.barrier()
    revision = command.if_revision
    record = call.store.instance(command.namespace, command.service, command.id)
    if record is not None and record.mod_revision != revision:
        raise PreconditionFailed(f"if_revision is {revision}, but it stands at {record.mod_revision}: read it again")
    return replace(command, if_revision=None)


async def _is_resumed(call: Call, command: SetStatus) -> bool:
    """Return whether an operator asks for ``ready`` for an unready native instance, whose checks then decide."""
    record = call.store.instance(command.namespace, command.service, command.id)
    if command.holder or command.status != "ready" or record is None or record.spec.checks is None:
        return False
    await call.registry.barrier()
    spec = (call.store.instance(command.namespace, command.service, command.id) or record).spec
    drain = call.store.drain(spec)
    return spec.status != "ready" and (drain is None or not health.hold_of(drain.reported))


async def _resume(call: Call, command: SetStatus) -> Written:
    """End any hold with ``not_ready``, and wait briefly for the agent to report that the checks pass."""
    result = await call.write(replace(command, status="not_ready"))
    for _ in range(round(VERDICT_WAIT_S / VERDICT_POLL_S)):
        record = call.store.instance(command.namespace, command.service, command.id)
        if record is not None and record.spec.status == "ready":
            return replace(result, revision=record.mod_revision, dns=record.mod_revision, instance=record)
        await asyncio.sleep(VERDICT_POLL_S)
    return result


async def _consul_service(call: Call, command: SetStatus) -> ServiceRecord | None:
    """Return the Consul service that an operator's command is for, if any. The local state is then current."""
    if command.holder or command.namespace != consul_names.NAMESPACE or call.registry.level < feature_levels.ATOMIC:
        return None
    await call.registry.barrier()
    return CatalogReader(call.store, ()).record(command.id, command.service)


async def _set_hold(call: Call, command: SetStatus, record: ServiceRecord) -> Written:
    """Change the hold and the status in one command.

    Its only guard is the client's condition, because an ``Idempotency-Key`` allows only one attempt. A check may
    therefore have changed meanwhile, so the status is derived once more afterwards.
    """
    catalog = CatalogPlan(call.store, level=call.registry.level)
    catalog.set_legacy_hold(record, health.hold_of(command.status))
    is_resumed = command.status == "ready"
    if is_resumed:
        command = replace(command, status=catalog.instances.state(record).status)
    keys = catalog.plan.batch()
    names = (command.namespace, command.service, command.id)
    revision = command.if_revision
    guards = Guards() if revision is None else Guards(instances=((*names, revision),))
    unconditional = replace(command, if_revision=None)
    batch = Batch(guards, (), keys.puts, keys.deletes, instances=(unconditional,), use_reserve=True)

    try:
        result = await call.write(command if catalog.plan.empty else batch)
    except Overloaded:
        if is_resumed:
            raise
        # A full idempotency table must not keep an instance in service. Only a plain SetStatus is exempt from it.
        written = await call.registry.write(batch, actor=call.actor)
        assert isinstance(written, Written)
        result = written

    if is_resumed:
        writer = CatalogWriter(call.registry, call.actor)
        with contextlib.suppress(RegistryError):  # the hold has ended, and the next check result corrects the status
            await writer.run(lambda plan: plan.instances.affected.add((command.service, command.id)))
    instance = result.instance or call.store.instance(*names)
    if instance is None:
        raise NotFound(f"instance {command.id} of {command.service} was deregistered: register it again")
    return replace(result, instance=instance)


async def require_drain_to_last(call: Call, command: SetStatus) -> None:
    """Refuse a report that would end a drain. The store has no record of those that were set at feature level 6."""
    if not command.holder:
        codec.reject("keep_drain", "needs the parameter lease", "true")
    await call.registry.barrier()
    record = call.store.instance(command.namespace, command.service, command.id)
    if record is None or withholding(record.spec):
        return
    if health.hold_of(record.spec.status) and call.store.drain(record.spec) is None:
        raise PreconditionFailed(f"this request would end the status {record.spec.status}; report when it has ended")


# Entries that an agent restores


def of_restored_instance(
    store: Store, record: InstanceRecord, stored: InstanceRecord | None, last_known: Hold | None
) -> Hold | None:
    """Return the hold to register a native instance with. A stored one wins, because an operator may have set it."""
    if record.lease and store.drain(record.spec):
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
        catalog.set_legacy_hold(restored, hold)


def expectation(store: Store, names: Location) -> SetHold:
    """Return ``ExpectReturn`` in the form of feature level 14, at which only a drain records an absence."""
    drain = next(kind for kind in DRAINS if kind in store.intent(*names).holds)
    return SetHold(*names, drain, "expect")


def require_edges_with_guards(store: Store) -> None:
    """Raise Conflict if a running edge would ignore the settings ``edge_keys`` and ``check_targets``."""
    edges = (agent for agent in agent_membership.all_agents(store) if agent.role == "edge" and not agent.record)
    if old := [edge.name for edge in edges if agent_membership.is_alive(store, edge.name)]:
        raise Conflict(f"this setting needs release 0.8.0 on all edges: upgrade or stop {', '.join(old[:10])} first")
