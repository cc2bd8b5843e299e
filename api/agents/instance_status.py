"""Set the status or the weight of an instance, or remove it, whichever API registered it.

The store applies the rules of holds.
"""

from aiohttp import web
from msgspec.structs import replace

from discovery.api.agents import holds, legacy_holds
from discovery.api.handlers import instances
from discovery.api.request import senders
from discovery.api.request.context import Call
from discovery.api.schema import requests
from discovery.base.command import Register, SetHold, SetStatus, Written
from discovery.base.errors import Conflict, NotFound
from discovery.base.model import Instance, InstanceRecord
from discovery.base.reserved_keys import catalog_names
from discovery.base.traffic import health
from discovery.base.traffic.holds import withholding
from discovery.cluster.catalog import check_plan
from discovery.cluster.catalog.planner import CatalogPlan
from discovery.cluster.catalog.reader import CatalogReader


async def put(call: Call) -> web.StreamResponse:
    """Set the status of an instance."""
    location = call.instance_in_path()
    command = SetStatus(*location, requests.SET_STATUS.read(call.body)["status"], holder=call.lease_option())
    command = replace(command, if_revision=call.number("if_revision"), sender=senders.sender_of(call))
    if call.flag("keep_drain"):
        await legacy_holds.require_drain_to_last(call, command)
    return await _response(call, command, await set_status(call, command))


async def set_status(call: Call, command: SetStatus) -> Written:
    """Apply a client's or an operator's status."""
    result = await call.write(command)
    if command.holder or command.status != "ready":
        return result
    return await holds.after_release(call, result, ("not_ready", "draining", "maintenance"))


async def put_weight(call: Call) -> web.StreamResponse:
    """Set the weight of a native instance. It lasts until an operator ends that hold."""
    namespace, service, id = call.instance_in_path()
    weight = requests.SET_WEIGHT.read(call.body)["weight"]
    revision = call.number("if_revision")
    await call.registry.barrier()
    record = call.store.instance(namespace, service, id)
    if record is None:
        raise NotFound(f"no instance {id} of {service}: register it first")
    is_consul = namespace == catalog_names.NAMESPACE and CatalogReader(call.store, ()).record(id, service) is not None
    if is_consul or record.spec.is_mirrored:
        source = "its Consul registration or service file" if is_consul else "the source of its sync"
        raise Conflict(f"the weight of {id} comes from {source}: change it there")
    senders.require_not_replaced(call, record, revision)
    command = SetHold(namespace, service, id, "weight", "start", weight, revision)
    return await instances.status_response(call, await call.write(command))


def amendment(record: InstanceRecord, spec: Instance) -> Register:
    """Return the command that replaces a stored instance, unless it has changed, and keeps its status and lease."""
    return Register(
        spec,
        status_given=False,
        ttl_ms=None,
        ttl_given=True,
        join=record.lease,
        holder=record.lease,  # so that an operator's drain stays
        new_lease=0,
        if_revision=record.mod_revision,
    )


async def delete(call: Call) -> web.StreamResponse:
    """Deregister an instance. Also succeeds if it does not exist."""
    namespace, service, id = call.instance_in_path()
    record, detail = call.store.instance(namespace, service, id), ""
    if namespace == catalog_names.NAMESPACE and record and not record.lease and health.hold_of(record.spec.status):
        detail = check_plan.hidden_failure(CatalogPlan(call.store), service, id)
    return await instances.delete(call, detail)


async def _response(call: Call, command: SetStatus, result: Written) -> web.StreamResponse:
    """Return the instance, with a note if an operator has asked for ``ready`` in vain."""
    assert result.instance is not None
    status = result.instance.spec.status
    if command.holder or command.status != "ready" or status == "ready":
        return await instances.status_response(call, result)
    held = withholding(result.instance.spec)
    cause = f"the hold {' and '.join(held)}" if held else "its checks, its own client or its host"
    note = f"the status is {status}, because of {cause}; see `discovery explain`"
    return await instances.status_response(call, result, (note,))
