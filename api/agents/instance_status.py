"""Set the status of an instance, whichever API registered it.

The status of a Consul service follows from its checks. An operator can only put a hold on it, or take the hold off.
"""

from __future__ import annotations

import contextlib

from aiohttp import web
from msgspec.structs import replace

from discovery.api.consul.backend.catalog_plan import CatalogPlan
from discovery.api.consul.backend.catalog_reader import CatalogReader
from discovery.api.consul.backend.catalog_writer import CatalogWriter
from discovery.api.consul.protocol import names
from discovery.api.consul.protocol.records import ServiceRecord
from discovery.api.handlers.instances import status_response
from discovery.api.request.context import Call
from discovery.api.schema import requests
from discovery.command import Batch, Guards, SetStatus, Written
from discovery.core import feature_levels, health
from discovery.errors import NotFound, Overloaded, RegistryError


async def put(call: Call) -> web.StreamResponse:
    """Set the status of an instance."""
    parameters = call.parameters
    location = requests.names(parameters["namespace"], parameters["service"], parameters["id"])
    command = SetStatus(*location, requests.status_body(call.body), holder=call.lease_option())
    record = await _consul_service(call, command)
    result = await (call.write(command) if record is None else _set_hold(call, command, record))
    return await status_response(call, result)


async def _consul_service(call: Call, command: SetStatus) -> ServiceRecord | None:
    """Return the Consul service that an operator's command is for, if any. The local state is then current."""
    if command.holder or command.namespace != names.NAMESPACE or call.registry.level < feature_levels.ATOMIC:
        return None
    await call.registry.barrier()
    return CatalogReader(call.store, ()).record(command.id, command.service)


async def _set_hold(call: Call, command: SetStatus, record: ServiceRecord) -> Written:
    """Change the hold and the status in one command.

    It has no guards, because an ``Idempotency-Key`` allows only one attempt. A check may therefore have changed
    meanwhile, so the status is derived once more afterwards.
    """
    catalog = CatalogPlan(call.store, level=call.registry.level)
    catalog.set_hold(record, health.hold_of(command.status))
    is_resumed = command.status == "ready"
    if is_resumed:
        command = replace(command, status=catalog.instances.state(record).status)
    keys = catalog.plan.batch()
    batch = Batch(Guards(), (), keys.puts, keys.deletes, (command,), use_reserve=True)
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
    instance = result.instance or call.store.instance(command.namespace, command.service, command.id)
    if instance is None:
        raise NotFound(f"instance {command.id} of {command.service} was deregistered: register it again")
    return replace(result, instance=instance)
