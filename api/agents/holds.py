"""Handlers that list, start and end the holds of instances and hosts (``docs/reference/holds.md``)."""

from collections.abc import Collection
from typing import Final

from aiohttp import web
from msgspec.structs import replace

from discovery.api.handlers import instances
from discovery.api.handlers.instance_search import can_read_agents
from discovery.api.request import senders
from discovery.api.request.context import Call
from discovery.api.request.pagination import in_slices
from discovery.api.schema import codec, views
from discovery.api.schema.responses.holds import HeldHost, Holds, InstanceHolds
from discovery.base.command import SetHold, SetHostMaintenance, Written
from discovery.base.errors import NotFound
from discovery.base.model import HoldKind, Instance, InstanceRecord
from discovery.base.reserved_keys import catalog_names, core_keys
from discovery.base.traffic import holds
from discovery.cluster.catalog import agent_membership, service_plan
from discovery.cluster.catalog.planner import CatalogPlan
from discovery.cluster.catalog.reader import CatalogReader
from discovery.cluster.catalog.writer import CatalogWriter

_STARTED_HERE: Final[tuple[HoldKind, ...]] = ("drain", "host_drain", "maintenance")


async def list_all(call: Call) -> web.StreamResponse:
    """List the hosts in maintenance and the instances with holds, also those that are not registered."""
    store = call.store
    revision = store.revision
    body = Holds(hosts=[], instances=[], is_supported=True)
    if can_read_agents(call):
        body.hosts = [HeldHost(name, views.timestamp(each.since_ms)) for name, each in sorted(store.held_hosts.items())]
    async for names in in_slices(store.held_instances()):
        intent = store.intent(*names)
        namespace, service, _ = names
        if intent.holds and call.can_read(namespace, service):
            body.instances.append(_view(names, intent, store.instance(*names)))
    return call.read_response(body, revision, revision)


def _view(names: tuple[str, str, str], intent: holds.Intent, record: InstanceRecord | None) -> InstanceHolds:
    if record is not None and record.spec.is_mirrored:
        record = None  # the holds wait for the instance that the mirror has replaced
    last = intent.absence or holds.Absence(0, 0)
    return InstanceHolds(
        *names,
        holds=intent.holds,
        weight=intent.weight if "weight" in intent.holds else None,
        since=views.timestamp(intent.since_ms) if intent.since_ms else None,
        is_registered=record is not None,
        host=record.spec.agent if record else last.host,
        addresses=record.spec.addresses if record else last.addresses,
    )


def _kind(call: Call, allowed: tuple[HoldKind, ...]) -> HoldKind:
    for kind in allowed:
        if kind == call.parameters["kind"]:
            return kind
    codec.reject("kind", f"must be one of {', '.join(allowed)}", call.parameters["kind"])


def _is_unready(call: Call) -> bool:
    status = call.option("status") or "ready"
    if status not in ("ready", "not_ready"):
        codec.reject("status", "must be ready or not_ready", status)
    return status == "not_ready"


async def put(call: Call) -> web.StreamResponse:
    """Start a hold of an instance."""
    kind = _kind(call, _STARTED_HERE)
    names = call.instance_in_path()
    revision = call.number("if_revision")
    if kind != "host_drain":  # that is meant for whatever runs on a host
        senders.require_not_replaced(call, call.store.instance(*names), revision)
    result = await call.write(SetHold(*names, kind, "start", if_revision=revision))
    return await instances.status_response(call, result)


async def delete(call: Call) -> web.StreamResponse:
    """End one hold of an instance. The response is 204 if the instance is not registered."""
    kind = _kind(call, (*_STARTED_HERE, "weight"))
    command = SetHold(*call.instance_in_path(), kind, "end", if_revision=call.number("if_revision"))
    result = await call.write(replace(command, is_unready=_is_unready(call)))
    if result.instance is None:
        return await call.write_response(result, 204)
    if kind != "weight":
        result = await after_release(call, result, (holds.STATUS_OF[kind],))
    return await instances.status_response(call, result)


async def after_release(call: Call, result: Written, statuses: Collection[str]) -> Written:
    """Complete the end of holds with these statuses for a Consul service, and return the result that follows."""
    if result.instance is None:
        return result
    spec = result.instance.spec
    may_have_changed = await _derive_from_checks(call, spec, statuses)
    if not may_have_changed:
        return result
    record = call.store.instance(spec.namespace, spec.service, spec.id) or result.instance
    revision = max(result.revision, record.mod_revision)
    return replace(result, revision=revision, dns=record.mod_revision, instance=record)


async def _derive_from_checks(call: Call, spec: Instance, statuses: Collection[str]) -> bool:
    """End what an operator has put into a Consul service's own status: ``not_ready``, or a legacy hold.

    Return whether the instance may have changed.
    """
    if spec.namespace != catalog_names.NAMESPACE or holds.own(spec).status not in statuses:
        return False
    record = CatalogReader(call.store, ()).record(spec.id, spec.service)
    if record is None:
        return False

    def plan(catalog: CatalogPlan) -> None:
        service_plan.set_legacy_hold(catalog, record, None)

    await CatalogWriter(call.registry, call.actor).run(plan)
    return True


async def _host(call: Call) -> tuple[str, str, list[Instance]]:
    """Return the name of the host in the path, the address of its agent if it has one, and its instances."""
    name = call.parameters["name"].lower()
    await call.registry.barrier()
    agent = agent_membership.find(call.store, name)
    address = agent.address if agent else ""
    records = in_slices(call.store.instance(*names) for names in call.store.names_at(name, address))
    specs = [record.spec async for record in records if holds.is_on_host(record.spec, name, address)]
    return name, address, specs


async def start_host_maintenance(call: Call) -> web.StreamResponse:
    """Put a host into maintenance, with its present and later instances."""
    name, address, specs = await _host(call)
    is_node = call.store.key(core_keys.key(core_keys.NODES, call.parameters["name"])) is not None
    if not (address or is_node or specs or name in call.store.held_hosts):
        raise NotFound(f"no agent or instance has the host {name}: see `discovery members` and `discovery instances`")
    result = await call.write(SetHostMaintenance(name, is_on=True, address=address))
    return await call.write_response(result, 204)


async def end_host_maintenance(call: Call) -> web.StreamResponse:
    """End the maintenance of a host. Also succeeds if it has none."""
    is_unready = _is_unready(call)
    name, address, specs = await _host(call)
    for spec in specs:
        if holds.own(spec).status == "maintenance":
            await _derive_from_checks(call, spec, ("maintenance",))
    result = await call.write(SetHostMaintenance(name, is_on=False, address=address, is_unready=is_unready))
    return await call.write_response(result, 204)
