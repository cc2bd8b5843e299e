"""Apply the corrections with which an agent makes the registry agree with its host.

An agent may remove its own entries and report their checks. To restore one, it needs the permission of the client that
registered it, and the entry must not have been deregistered (:mod:`discovery.cluster.store.tables.departures`).
"""

from typing import Final, cast

import msgspec
from aiohttp import web
from msgspec.structs import replace

from discovery.api.agents import legacy_holds, lost_holds, same_process, vouchers
from discovery.api.agents.admission import admitted
from discovery.api.request.context import AGENT_LOCK, ALREADY_VISIBLE, Call
from discovery.api.schema import codec
from discovery.api.schema.types import ANYTHING, TEXT, Body, Field, choice
from discovery.base import holders, limits
from discovery.base.access import acl
from discovery.base.access.acl import permission_error
from discovery.base.command import Deregister, Register, Sender, SetHold, SetHostMaintenance, SetStatus
from discovery.base.errors import Conflict, Forbidden, Overloaded, PreconditionFailed
from discovery.base.model import Instance, InstanceRecord
from discovery.base.reserved_keys import catalog_names, catalog_records
from discovery.base.reserved_keys.agents import Caller
from discovery.base.reserved_keys.catalog_records import MAINTENANCE, CheckRecord, ServiceRecord
from discovery.base.reserved_keys.mirrored import NODE_MAINTENANCE, SERVICE_MAINTENANCE
from discovery.base.traffic import holds
from discovery.base.traffic.health import Hold, hold_of
from discovery.cluster.catalog import agent_membership, check_plan, service_plan
from discovery.cluster.catalog.check_definition import require_own_targets, targets_are_limited
from discovery.cluster.catalog.checks import redaction
from discovery.cluster.catalog.fields import ConsulError
from discovery.cluster.catalog.parsing import ServiceRegistration
from discovery.cluster.catalog.planner import CatalogPlan
from discovery.cluster.catalog.writer import CatalogWriter
from discovery.cluster.registry.served import ServedRegistry
from discovery.cluster.store import Store
from discovery.cluster.store.tables.departures import Cause
from discovery.host.agent import entries
from discovery.host.agent.entries import Correction, Entry, Outcome

_DETAIL: Final = "its host no longer has it"
_decode: Final = msgspec.json.Decoder(Correction).decode


class Receipt(msgspec.Struct):
    """The outcome of a correction."""

    outcome: Outcome


async def post(call: Call) -> web.StreamResponse:
    """Restore, remove or report an entry of an edge's host. Only that edge sends this."""
    caller = vouchers.require_edge_itself(call)
    BODY.read(call.body)
    try:
        correction = _decode(call.body)
        msgspec.msgpack.encode(correction)  # numbers must fit into a command
    except (msgspec.MsgspecError, ValueError, OverflowError, RecursionError) as error:
        codec.reject("body", "is malformed", str(error))
    holder, lock = agent_membership.find(call.store, caller.agent), call.request.headers.get(AGENT_LOCK)
    if holder and lock and holder.lock not in ("", lock) and agent_membership.is_alive(call.store, holder.name):
        return call.json_response(Receipt("changed"))  # the sender may be a copy of that edge
    async with admitted(call, "correction"):
        try:
            if correction.voucher:
                call.access = await vouchers.redeem(call, correction.voucher, caller.agent)
            outcome = await apply(call.registry, correction, caller, call.access, call.actor)
        except Forbidden:
            await keep_hold(call.registry, correction, caller.agent, actor=caller.agent)
            raise
        except ConsulError as error:
            raise Conflict(error.text) from None
    return call.json_response(Receipt(outcome), ALREADY_VISIBLE)


async def apply(
    registry: ServedRegistry, correction: Correction, agent: Caller, access: acl.Access, actor: str
) -> Outcome:
    """Apply a correction, unless the entry has changed. It may be repeated.

    Args:
        access: the permissions of the client that registered the entry.

    Raises:
        RegistryError, ConsulError: as for a registration.
    """
    if correction.action == "restore" and _lacks_secrets(correction.entry):
        raise Conflict("this host lacks the secrets of one of the checks; register the service again")
    await registry.barrier()
    try:
        if correction.name.kind == "instance":
            return await _correct_instance(registry, correction, agent, access, actor)
        if correction.action == "hold":
            return await _hold_service(registry, correction, agent, access)
        if isinstance(correction.removal, Deregister):
            return await _take_back_loss(registry, correction.history, correction.removal, access, actor)
        rights = access if _needs_permission(correction) else acl.FULL
        expectation = same_process.before_restoration(registry.store, correction)
        if commands := [*_service_holds(registry, correction, agent, access), *expectation]:
            # These must precede the service, so first find out whether it would be accepted.
            trial = CatalogPlan(registry.store, rights)
            if _plan(trial, correction, agent) == "done":
                _authorize(cast(InstanceRecord, correction.entry.instance).spec, access)
                await lost_holds.write(registry, commands, agent.agent)
        writer = CatalogWriter(registry, actor, rights)
        return await writer.run(lambda catalog: _plan(catalog, correction, agent))
    except PreconditionFailed:
        return "changed"
    except Overloaded as error:
        if not error.errors:  # only a quota names a field
            raise
        return "full"


async def keep_hold(registry: ServedRegistry, correction: Correction, agent: str, actor: str) -> None:
    """Put back a drain or maintenance that a recent restore has undone. It adds nothing to DNS, so needs no token."""
    stored = entries.read(registry.store, agent, correction.name)
    record = correction.entry.instance
    if not (correction.is_inherited and record and stored and stored.instance and stored.is_on(agent)):
        return
    since = lost_holds.since_restore(registry.store)
    if not since.is_recent:
        return

    if entries.location_of(record.spec) == stored.location:
        lost = lost_holds.commands(registry, correction, agent, acl.Access([]))
        without_weight = [each for each in lost if not (isinstance(each, SetHold) and each.kind == "weight")]
        await lost_holds.write(registry, without_weight, agent)  # a weight could attract traffic

    # The rest concerns the holds that are part of the instance's own status or checks.
    if correction.action == "hold" or since.has_released(*entries.location_of(stored.instance.spec)):
        return
    if (service := stored.service) is None:
        hold = hold_of(holds.own(record.spec).status)
        if hold and not hold_of(stored.instance.spec.status):
            await registry.write(SetStatus(*entries.location_of(stored.instance.spec), hold), actor=actor)
        return

    def plan(catalog: CatalogPlan) -> None:
        hold = legacy_holds.of_service(correction.entry)
        if hold and not legacy_holds.of_service(stored):
            service_plan.set_legacy_hold(catalog, service, hold)
        for check in correction.entry.checks:
            if check.id == SERVICE_MAINTENANCE + service.id:
                maintenance = catalog_records.maintenance_check(service, SERVICE_MAINTENANCE, check.notes)
                check_plan.put_check(catalog, maintenance)

    await CatalogWriter(registry, actor).run(plan)


def _lacks_secrets(entry: Entry) -> bool:
    """Return whether an entry has placeholders, which a check would send to its target."""
    native = None if entry.instance is None else entry.instance.spec.checks
    if native is not None and any(map(redaction.has_hidden_values, native.items)):
        return True
    return any(redaction.has_hidden_fields(check.definition) for check in entry.checks if check.agent)


def _needs_permission(correction: Correction) -> bool:
    """Return whether a correction could add to DNS. An agent may put its own node back into maintenance."""
    kinds = [check.kind for check in correction.entry.checks]
    return correction.action == "restore" and (correction.name, kinds) != (("check", NODE_MAINTENANCE), [MAINTENANCE])


def _is_current(correction: Correction, history: str, stored: Entry | None, agent: str) -> bool:
    """Return whether a correction is based on the stored entry, and may change it."""
    if (correction.history, correction.created) != (history, 0 if stored is None else stored.created):
        return False
    if correction.is_declared:
        if stored is None or stored.instance is None:
            return True
        return stored.is_on(agent) and stored.instance.mod_revision == correction.declared_on
    return correction.action in ("restore", "hold") or (stored is not None and stored.is_on(agent))


def _departure(store: Store, correction: Correction, spec: Instance) -> Cause | None:
    """Return how an instance left the registry. A declared one is new, so its predecessors do not count."""
    if correction.is_declared:
        # The host's own request found the instance, and the agent alive. Any other removal is somebody else's.
        return store.departure_since(spec, correction.entry.created, only_unseen=bool(correction.may_follow_removal))
    return store.departure(spec, correction.entry.created)


def _require_own(correction: Correction, agent: str) -> None:
    if not _is_own(correction, agent):
        codec.reject("entry", f"must be the named entry, and belong to agent {agent}")


def _is_own(correction: Correction, agent: str) -> bool:
    """Return whether the entry of a correction has the correction's name and belongs to the agent."""
    entry, name = correction.entry, correction.name
    if entry.instance is None:
        is_valid = [("check", check.id, check.label) for check in entry.checks] == [(*name, "")] and not entry.service
    elif (service := entry.service) is None:
        is_valid = name == name.of_instance(*entries.location_of(entry.instance.spec))
    else:
        spec = entry.instance.spec
        is_named = name == ("service", service.id) and service.label == catalog_names.label(service.name)
        is_its_instance = (spec.namespace, spec.service) == (catalog_names.NAMESPACE, service.label)
        is_placed = service.node in (agent, catalog_names.CLUSTER_NODE) and bool(spec.addresses)
        is_valid = is_named and is_its_instance and is_placed
    return is_valid and entry.belongs_to(agent)


# Native instances


async def _correct_instance(
    registry: ServedRegistry, correction: Correction, caller: Caller, access: acl.Access, actor: str
) -> Outcome:
    store, agent = registry.store, caller.agent
    stored = entries.read(store, agent, correction.name)
    if not _is_current(correction, store.history, stored, agent):
        return "changed"
    old = None if stored is None else stored.instance
    if isinstance(correction.removal, Deregister):
        removal = _declared_removal(correction, correction.removal, old)
        if old is None:  # nothing shows any more that it was this agent's
            _authorize_missing(removal, access)
        await registry.write(removal, actor=actor)
        return "done"
    if correction.action in ("remove", "report"):
        if old is not None and correction.action == "remove":
            removal = Deregister(*entries.location_of(old.spec), if_revision=old.mod_revision, detail=_DETAIL)
            await registry.write(removal, actor=actor)
        return "done"
    _require_own(correction, agent)
    record = correction.entry.instance
    assert record is not None
    if record.spec.follows_host:  # the host may have moved since the registry lost the instance
        record = replace(record, spec=replace(record.spec, addresses=(caller.agent_address,)))
    is_own_container = access.owns(record.spec) and (old is None or access.owns(old.spec))
    if record.spec.checks is not None or not is_own_container:
        _authorize(record.spec, access)
    if record.spec.checks is not None and targets_are_limited(store.key, access):
        require_own_targets((check.target for check in record.spec.checks.items), record.spec.addresses)
    if correction.action == "hold":
        await lost_holds.write(registry, lost_holds.commands(registry, correction, agent, access), agent)
        return "done"

    departure = None if old else _departure(store, correction, record.spec)
    if departure == "deregistered":
        return "gone"
    hold = _own_hold(registry, correction, old, departure)
    expectation = same_process.before_restoration(store, correction)
    if commands := [*lost_holds.commands(registry, correction, agent, access), *expectation]:
        await lost_holds.write(registry, commands, agent)
        if old is not None and store.instance(*entries.location_of(old.spec)) != old:
            return "changed"  # by these commands, so the next attempt finds the holds in place

    registration = _registration(record, correction.entry.ttl_ms, hold, old)
    if same_process.is_successor(store, correction):
        registration = replace(registration, holder=0, sender=_sender(record, is_new=True))
    await registry.write(registration, actor=actor)
    return "done"


def _declared_removal(correction: Correction, removal: Deregister, old: InstanceRecord | None) -> Deregister:
    """Return a client's deregistration. It also counts after the lease has expired, because a clean stop is no loss."""
    if correction.name != correction.name.of_instance(removal.namespace, removal.service, removal.id):
        codec.reject("removal", "must be that of the named entry")
    if not removal.holder or not removal.detail.isprintable():
        codec.reject("removal", "must have a lease and a printable detail")
    return replace(removal, if_revision=0 if old is None else old.mod_revision)


def _authorize_missing(removal: Deregister, access: acl.Access) -> None:
    target = acl.AccessTarget(removal.namespace, removal.service)
    if not (access.allows("register", target) or access.registers_containers(removal.namespace)):
        raise permission_error(access, "register", str(target))


def _authorize(spec: Instance, access: acl.Access) -> None:
    needed: list[tuple[acl.Permission, acl.AccessTarget]] = [
        ("register", acl.AccessTarget(spec.namespace, spec.service))
    ]
    checks = spec.checks.items if spec.checks else ()
    needed += [("read", acl.AccessTarget(*check.alias[:2])) for check in checks if check.alias is not None]
    for permission, target in needed:
        if not access.allows(permission, target):
            raise permission_error(access, permission, str(target))


def _own_hold(
    registry: ServedRegistry, correction: Correction, old: InstanceRecord | None, departure: Hold | None
) -> Hold | None:
    """Return the own status with which an instance returns, if that keeps it out of service."""
    record = cast(InstanceRecord, correction.entry.instance)
    if correction.is_declared:  # the status is the client's latest word, and not a copy of the registry's
        return hold_of(record.spec.status)
    recorded = hold_of(holds.own(record.spec).status) if correction.is_inherited else None
    if registry.store.drain(record.spec):
        return legacy_holds.of_restored_instance(record, old, departure or recorded)
    return departure or recorded


def _registration(record: InstanceRecord, ttl_ms: int, hold: Hold | None, old: InstanceRecord | None) -> Register:
    """Return the command that restores an instance under the lease ID that its client knows."""
    spec = holds.own(record.spec)
    status = "ready" if hold_of(spec.status) else spec.status
    if spec.checks is not None and (old is None or old.spec.status != "ready"):
        status = "not_ready"  # until they pass
    # Without a lease to name, a registration with a status would count as a new process.
    keeps_drain = not record.lease and old is not None and bool(holds.withholding(old.spec))
    is_reported = spec.status_is_reported and (hold is not None or spec.status == "not_ready")
    return Register(
        replace(spec, status=hold or status, status_is_reported=is_reported),
        status_given=not keeps_drain,
        ttl_ms=ttl_ms if record.lease else None,
        ttl_given=True,
        join=0,
        holder=record.lease,
        new_lease=record.lease,
        if_revision=0 if old is None else old.mod_revision,
        sender=_sender(record),
    )


def _sender(record: InstanceRecord, *, is_new: bool = False) -> Sender:
    """Return the client for which an agent restores an instance."""
    registrant = record.registrant or holders.UNKNOWN
    return Sender(registrant.source[: limits.SOURCE_CHARS_MAX], registrant.stamp, is_new)


# Consul services and checks


async def _hold_service(registry: ServedRegistry, correction: Correction, agent: Caller, access: acl.Access) -> Outcome:
    """Put back the holds of a Consul service without registering it."""
    store, record = registry.store, correction.entry.instance
    if record is None or correction.entry.service is None:
        codec.reject("action", "hold is only for native instances and Consul services")
    if not _is_current(correction, store.history, entries.read(store, agent.agent, correction.name), agent.agent):
        return "changed"
    _require_own(correction, agent.agent)
    _authorize(record.spec, access)
    await lost_holds.write(registry, _service_holds(registry, correction, agent, access), agent.agent)
    return "done"


def _service_holds(
    registry: ServedRegistry, correction: Correction, agent: Caller, access: acl.Access
) -> list[SetHold | SetHostMaintenance]:
    """Return the commands that give a Consul service its lost holds, under the ID that its instance has or gets.

    That can differ from the recorded ID, because the first host to register a service ID gets it without a qualifier.
    """
    entry = correction.entry
    service, record = entry.service, entry.instance
    if service is None or record is None or record.spec.declared is None:
        return []
    if not (correction.is_inherited and _is_own(correction, agent.agent)):
        return []
    trial = CatalogPlan(registry.store)
    service_plan.put_service(trial, _service_registration(service, record.spec, (), agent))
    placed = cast(ServiceRecord, trial.service(service.node, service.id))
    record = replace(record, spec=replace(record.spec, id=catalog_records.instance_of(placed)))
    return lost_holds.commands(
        registry, replace(correction, entry=replace(entry, instance=record)), agent.agent, access
    )


async def _take_back_loss(
    registry: ServedRegistry, history: str, removal: Deregister, access: acl.Access, actor: str
) -> Outcome:
    """Record that the client of a reaped service had deregistered it. This never removes an instance."""
    if history != registry.store.history:
        return "changed"
    _authorize_missing(removal, access)
    location = removal.namespace, removal.service, removal.id
    if registry.store.instance(*location) is None:  # otherwise another host's service has replaced it
        await registry.write(Deregister(*location, if_revision=0, planned=True), actor=actor)
    return "done"


def _plan(catalog: CatalogPlan, correction: Correction, agent: Caller) -> Outcome:
    store, name = catalog.plan.store, correction.name
    stored = entries.read(store, agent.agent, name)
    if stored is None and correction.action == "remove":
        stored = entries.read_file_check(store, agent.agent, name)
    if not _is_current(correction, store.history, stored, agent.agent):
        return "changed"
    if correction.action == "restore":
        _require_own(correction, agent.agent)
        if (service := correction.entry.service) is not None:
            return _restore_service(catalog, correction, service, agent, stored)
        check_plan.put_check(catalog, _placed(correction.entry.checks[0], agent.agent, None, agent))
        return "done"
    if stored is None:
        return "changed"
    if correction.action == "report":
        return _report(catalog, correction.entry.checks, stored)
    if stored.service is not None:
        service_plan.remove_service(catalog, stored.service, detail=_DETAIL)
    else:
        check_plan.remove_check(catalog, stored.checks[0])
    return "done"


def _report(catalog: CatalogPlan, reports: tuple[CheckRecord, ...], stored: Entry) -> Outcome:
    checks = {(check.id, check.modify): check for check in stored.checks if check.kind == "ttl"}
    pairs = [(checks.get((report.id, report.modify)), report) for report in reports]
    if not all(check is not None and check_plan.unchanged(catalog, check) for check, _ in pairs):
        return "changed"
    for check, report in pairs:
        assert check is not None
        check_plan.replay(catalog, check, report.status, report.output)
    return "done"


def _restore_service(
    catalog: CatalogPlan, correction: Correction, service: ServiceRecord, agent: Caller, stored: Entry | None
) -> Outcome:
    entry = correction.entry
    assert entry.instance is not None
    spec = entry.instance.spec
    departure = None if stored else _departure(catalog.plan.store, correction, spec)
    if departure == "deregistered":
        return "gone"
    if not stored and service_plan.is_deregistered(catalog, service.node, service.id, entry.created):
        return "gone"
    checks = tuple(
        _placed(check, service.node, service, agent)
        for check in entry.checks
        if not catalog_records.is_operator_check(check)
    )
    registration = replace(_service_registration(service, spec, checks, agent), sender=_sender(entry.instance))
    # The stored results may be for the targets that a declared service has left.
    is_failing = correction.is_declared and any(check.agent and check.status == "critical" for check in entry.checks)
    service_plan.put_service(catalog, registration, keep_status=not is_failing, replace_checks=True)

    stored_checks = stored.checks if stored else ()
    for check in stored_checks:  # its client may have ended a maintenance that the backup has
        is_ended = check.kind == MAINTENANCE and all(own.id != check.id for own in checks)
        is_known = correction.is_declared or check.create <= catalog.plan.store.base
        if is_ended and is_known and not catalog_records.is_operator_check(check):
            check_plan.remove_check(catalog, check)
    legacy_holds.restore_to_service(catalog, correction, stored, departure)
    return "done"


def _service_registration(
    service: ServiceRecord, spec: Instance, checks: tuple[CheckRecord, ...], agent: Caller
) -> ServiceRegistration:
    service = replace(service, origin=agent.agent_address, file_agent="")
    address = "" if service.inherits_address else spec.addresses[0]
    port = spec.ports[0].port if spec.ports else 0
    return ServiceRegistration(service, address, port, checks, agent)


def _placed(check: CheckRecord, node: str, service: ServiceRecord | None, agent: Caller) -> CheckRecord:
    """Return a check as part of the agent's service or node. One that an agent runs is critical until it passes."""
    if check.kind == catalog_records.LIVENESS:
        codec.reject("entry", "must not contain the agent's liveness check")
    check = replace(check, node=node, label="", instance=node, service_id="", lease=0, restarts=0, create=1, modify=1)
    if service is not None:
        check = replace(check, label=service.label, service_id=service.id)
    if check.origin:
        check = replace(check, origin=agent.agent_address)
    return replace(check, agent=agent.agent, status="critical", output="") if check.agent else check


BODY: Final = Body(
    {
        "action": Field(choice("restore", "remove", "report", "hold"), required=True),
        "name": Field(ANYTHING, "[kind, ID]", required=True),
        "history": Field(TEXT, "The history that the edge follows", required=True),
        "created": Field(ANYTHING, "The revision at which the stored entry was created, or 0 if there is none"),
        "entry": Field(ANYTHING, "The entry in the edge's record"),
        "is_inherited": Field(ANYTHING, "Whether that entry is from an earlier history"),
        "declared_on": Field(ANYTHING, "For a client's queued write, the revision of the stored instance, or 0"),
        "removal": Field(ANYTHING, "A client's queued deregistration"),
        "is_new_process": Field(ANYTHING, "Whether a queued registration is from another process than the lost one"),
        "may_follow_removal": Field(ANYTHING, "Whether the client's deregistration before it got no response"),
        "voucher": Field(TEXT, "Stands for the token that registered the entry"),
    }
)
