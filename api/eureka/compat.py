"""Serve Eureka clients in a cluster with nodes of earlier releases."""

from __future__ import annotations

from aiohttp import web
from msgspec.structs import replace

from discovery.api.request.context import Call
from discovery.command import Register, SetStatus
from discovery.errors import Unavailable
from discovery.model import InstanceRecord


async def register_drained(call: Call, command: Register, stored: InstanceRecord | None) -> None:
    """Register an instance with a drain below feature level 14."""
    spec = command.instance
    if stored is not None and call.store.drain(stored.spec) is not None:
        await call.write_and_wait(command)
        return
    await call.write(replace(command, instance=replace(spec, status="draining")))  # never in DNS
    await call.write_and_wait(SetStatus(spec.namespace, spec.service, spec.id, "draining"))


def require_eureka_api(response: web.StreamResponse) -> None:
    """Raise Unavailable for the 404 of a node that does not know the path. Those of the Eureka API have no body."""
    if response.status == 404 and isinstance(response, web.Response) and response.body:
        raise Unavailable("the node behind this edge has no Eureka API: upgrade all nodes to release 0.9.0 or later")
