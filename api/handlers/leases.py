"""Handlers for leases: grant, renew, get and revoke."""

from collections.abc import Iterator
from typing import Final

from aiohttp import web

from discovery.api.request.context import Call
from discovery.api.schema import codec, requests, views
from discovery.api.schema.responses.leases import Granted, InstanceLease, LeaseState, Remaining
from discovery.api.schema.types import LEASE_TTL, Body, Field
from discovery.base import limits
from discovery.base.access.acl import AccessTarget
from discovery.base.command import Grant, Revoke
from discovery.base.errors import NotFound
from discovery.base.model import InstanceRecord, lease_text
from discovery.cluster.lease.ids import new_lease_id

REMAINING_QUERY: Final = frozenset({"instances"})
GRANT: Final = Body({"ttl": Field(LEASE_TTL, required=True)})


def _id(call: Call) -> int:
    return codec.lease_id("lease", call.parameters["lease"])


async def grant(call: Call) -> web.StreamResponse:
    """Grant a lease."""
    result = await call.write(Grant(new_lease_id(), GRANT.read(call.body)["ttl"]))
    assert result.lease is not None
    body = Granted(id=lease_text(result.lease.id), ttl=codec.seconds(result.lease.ttl_ms))
    return await call.write_response(result, 201, body)


async def renew(call: Call) -> web.StreamResponse:
    """Renew a lease."""
    id = _id(call)
    await call.require_lease(id)
    lease = await call.registry.renew_lease(id)
    return call.heartbeat_response(views.lease(lease.id, lease.ttl_ms, lease.ttl_ms))


async def get(call: Call) -> web.StreamResponse:
    """Get a lease with its attached instances and keys.

    Leases have no index of their own, so the response has the node's revision as its index.
    """
    id = _id(call)
    store = call.store
    lease, revision = store.lease(id), store.revision
    if lease is None:
        return call.not_found(NotFound(f"no lease {lease_text(id)}"), revision)
    remaining = codec.seconds((await call.registry.remaining([id])).get(id))
    body = LeaseState(
        id=lease_text(id),
        ttl=codec.seconds(lease.ttl_ms),
        remaining=remaining,
        instances=[instance for instance in lease.instances if call.can_read(instance[0], instance[1])],
        keys=[key for key in lease.keys if call.access.allows("read", AccessTarget(key=key))],
    )
    return call.read_response(body, revision, revision)


async def list_remaining(call: Call) -> web.StreamResponse:
    """Get the remaining lease times of the given instances."""
    namespace = requests.name("namespace", call.parameters["namespace"])
    store, records = call.store, list(_requested_instances(call, namespace))
    leases = {record.lease: store.brief_lease(record.lease) for record in records if record.lease}
    remaining = await call.registry.remaining(tuple(leases)) if leases else {}
    body = Remaining(
        leases=[
            InstanceLease(
                service=record.spec.service,
                id=record.spec.id,
                ttl=codec.seconds(lease.ttl_ms if (lease := leases.get(record.lease)) else None),
                remaining=codec.seconds(remaining.get(record.lease)),
            )
            for record in records
        ],
        revision=store.revision,
    )
    return call.read_response(body, store.revision, store.revision)


def _requested_instances(call: Call, namespace: str) -> Iterator[InstanceRecord]:
    """Yield the instances in ``?instances=web/web-0,web/web-1`` that exist and that the client may read."""
    text = call.option("instances") or ""
    names = text.split(",")
    if len(names) > limits.LEASES_ASKED_MAX:
        codec.reject("instances", f"must list at most {limits.LEASES_ASKED_MAX} instances", len(names))
    for name in names:
        service, slash, id = name.partition("/")
        if not slash:
            codec.reject("instances", "must be a comma-separated list of SERVICE/ID", name)
        record = call.store.instance(*requests.names(namespace, service, id))
        if record is not None and call.can_read(record.spec.namespace, record.spec.service):
            yield record


async def revoke(call: Call) -> web.StreamResponse:
    """Revoke a lease and delete its attached instances and keys."""
    id = _id(call)
    await call.require_lease(id)
    return await call.write_response(await call.write(Revoke(id)), 204)
