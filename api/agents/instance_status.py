"""Set the status or the weight of an instance, or remove it, whichever API registered it.

The status of a Consul service follows from its checks. An operator can only put a hold on it, or take the hold off.
The checks of a native instance decide too: an operator cannot make it ready while they fail.
From feature level 14 the store applies these rules. The helpers here apply them at earlier levels.
"""

from __future__ import annotations

import asyncio
import contextlib
from functools import partial
from typing import Final

from aiohttp import web
from msgspec.structs import replace

from discovery import feature_levels
from discovery.api.agents import holds
from discovery.api.handlers import instances
from discovery.api.request.context import Call
from discovery.api.schema import codec, requests
from discovery.command import Batch, Guards, Register, SetHold, SetStatus, Written
from discovery.consul.planner import CatalogPlan
from discovery.consul.reader import CatalogReader
from discovery.consul.writer import CatalogWriter
from discovery.errors import Conflict, NotFound, Overloaded, PreconditionFailed, RegistryError
from discovery.model import Instance, InstanceRecord
from discovery.reserved_keys import consul_names
from discovery.reserved_keys.consul_records import ServiceRecord
from discovery.traffic import health
from discovery.traffic.holds import withholding

VERDICT_WAIT_S: Final = 1.0
VERDICT_POLL_S: Final = 0.02


async def put(call: Call) -> web.StreamResponse:
    """Set the status of an instance."""
    location = call.instance_in_path()
    command = SetStatus(*location, requests.SET_STATUS.read(call.body)["status"], holder=call.lease_option())
    if (revision := call.number("if_revision")) is not None:
        command = await _conditional(call, command, revision)
    if call.flag("keep_drain"):
        await _require_drain_to_last(call, command)
    return await _response(call, command, await set_status(call, command))


async def set_status(call: Call, command: SetStatus) -> Written:
    """Apply a status in the way that the instance's kind requires."""
    if call.registry.level >= feature_levels.HOLDS:
        result = await call.write(command)
        if command.holder or command.status != "ready":
            return result
        return await holds.after_release(call, result, ("not_ready", "draining", "maintenance"))
    record = await _consul_service(call, command)
    if record is not None:
        return await _set_hold(call, command, record)
    write = partial(_resume, call) if await _is_resumed(call, command) else call.write
    return await write(command)


async def put_weight(call: Call) -> web.StreamResponse:
    """Set the weight of a native instance. It lasts until an operator ends that hold."""
    namespace, service, id = call.instance_in_path()
    weight, revision = requests.SET_WEIGHT.read(call.body)["weight"], call.number("if_revision")
    await call.registry.barrier()
    record = call.store.instance(namespace, service, id)
    if record is None:
        raise NotFound(f"no instance {id} of {service}: register it first")
    is_consul = namespace == consul_names.NAMESPACE and CatalogReader(call.store, ()).record(id, service) is not None
    if is_consul or record.spec.is_mirrored:
        source = "its Consul registration or service file" if is_consul else "the source of its sync"
        raise Conflict(f"the weight of {id} comes from {source}: change it there")
    command: SetHold | Register = SetHold(namespace, service, id, "weight", "start", weight, revision)
    if call.registry.level < feature_levels.HOLDS:
        command = amendment(record, replace(record.spec, weight=weight), revision)
    return await instances.status_response(call, await call.write(command))


def amendment(record: InstanceRecord, spec: Instance, if_revision: int | None = None) -> Register:
    """Return the command that replaces a stored instance, unless it has changed, and keeps its status and lease."""
    return Register(
        spec,
        status_given=False,
        ttl_ms=None,
        ttl_given=True,
        join=record.lease,
        holder=record.lease,  # so that an operator's drain stays
        new_lease=0,
        if_revision=record.mod_revision if if_revision is None else if_revision,
    )


async def delete(call: Call) -> web.StreamResponse:
    """Deregister an instance. Also succeeds if it does not exist."""
    namespace, service, id = call.instance_in_path()
    record, detail = call.store.instance(namespace, service, id), ""
    if namespace == consul_names.NAMESPACE and record and not record.lease and health.hold_of(record.spec.status):
        detail = CatalogPlan(call.store, level=call.registry.level).hidden_failure(service, id)
    return await instances.delete(call, detail)


async def _conditional(call: Call, command: SetStatus, revision: int) -> SetStatus:
    """Return the command with its condition. During an upgrade it cannot have one, so compare the revision here."""
    if call.registry.level >= feature_levels.CONDITIONAL_STATUS:
        return replace(command, if_revision=revision)
    await call.registry.barrier()
    record = call.store.instance(command.namespace, command.service, command.id)
    if record is not None and record.mod_revision != revision:
        raise PreconditionFailed(f"if_revision is {revision}, but it stands at {record.mod_revision}: read it again")
    return command


async def _require_drain_to_last(call: Call, command: SetStatus) -> None:
    """Refuse a report that would end a drain. The store has no record of those that were set at feature level 6."""
    if not command.holder:
        codec.reject("keep_drain", "needs the parameter lease", "true")
    await call.registry.barrier()
    record = call.store.instance(command.namespace, command.service, command.id)
    if record is None or withholding(record.spec):
        return
    if health.hold_of(record.spec.status) and call.store.drain(record.spec) is None:
        raise PreconditionFailed(f"this request would end the status {record.spec.status}; report when it has ended")


async def _response(call: Call, command: SetStatus, result: Written) -> web.StreamResponse:
    """Return the instance, with a note if an operator has asked for ``ready`` in vain."""
    assert result.instance is not None
    status = result.instance.spec.status
    if command.holder or command.status != "ready" or status == "ready":
        return await instances.status_response(call, result)
    note = f"the status is {status}, because of its checks, its own client or its host; see `discovery explain`"
    return await instances.status_response(call, result, (note,))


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
    catalog.set_hold(record, health.hold_of(command.status))
    is_resumed = command.status == "ready"
    if is_resumed:
        command = replace(command, status=catalog.instances.state(record).status)
    keys = catalog.plan.batch()
    names, revision = (command.namespace, command.service, command.id), command.if_revision
    guards = Guards() if revision is None else Guards(instances=((*names, revision),))
    batch = Batch(guards, (), keys.puts, keys.deletes, (replace(command, if_revision=None),), use_reserve=True)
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
