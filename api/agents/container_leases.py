"""The handler with which a container process renews its leases while its own daemon is away.

The process has no token of the cluster. Its key renews only the containers of its host, and only for as long as the
service addresses would lead to them.
"""

import hmac
from collections.abc import Callable
from typing import Final, Protocol, cast

from aiohttp import web

from discovery.api.handlers import instances
from discovery.api.request.context import ALREADY_VISIBLE, JSON, Call
from discovery.api.schema import requests
from discovery.api.schema.types import TEXT, Body, Field
from discovery.base import limits
from discovery.base.access import host_tokens
from discovery.base.errors import Forbidden
from discovery.base.model import InstanceRecord
from discovery.base.reserved_keys.agents import renewal_digest
from discovery.base.traffic import marks, reach
from discovery.cluster.catalog import agent_membership
from discovery.cluster.registry import host_removal


class _NodeApp(Protocol):
    """The part of :class:`discovery.api.app.App` that this handler needs."""

    failed_s: Callable[[str], float]


async def renew(call: Call) -> web.StreamResponse:
    """Renew the leases of a host's containers while its daemon is away. Other instances are ignored."""
    name = requests.label("name", call.parameters["name"])
    fields = BODY.read(call.body)
    _require_key(call, name, fields["key"])
    beats = [instances.parse_batch_item(position, item) for position, item in enumerate(fields["instances"])]
    records = call.store.records(beats)
    own = [beat for beat, record in zip(beats, records, strict=True) if _is_container(record, name, beat[3])]
    await call.registry.heartbeat(own)
    return call.responses.build(204, None, JSON, ALREADY_VISIBLE)


def _require_key(call: Call, name: str, key: str) -> None:
    agent = agent_membership.find(call.store, name)
    if agent is None or not hmac.compare_digest(agent.renewal.encode(), renewal_digest(key).encode()):
        raise Forbidden(f"this is not the key that agent {name} has registered: start its daemon")
    is_trusted = call.registry.is_member(name) or host_removal.is_granted(call.store, host_tokens.of_edge(name))
    if not is_trusted:
        raise Forbidden(f"agent {name} is no member, and has no token from a join: run `discovery join` on its host")
    if cast(_NodeApp, call.app).failed_s(name) >= limits.DAEMON_AWAY_S_MAX:
        minutes = limits.DAEMON_AWAY_S_MAX // 60
        raise Forbidden(f"agent {name} has failed more than {minutes} minutes ago: start its daemon")


def _is_container(record: InstanceRecord | None, host: str, lease: int) -> bool:
    if record is None or record.lease != lease:
        return False
    return marks.host_of(record.spec) == host and reach.CONTAINER_ID in dict(record.spec.meta)


BODY: Final = Body(
    {
        "key": Field(TEXT, "The key whose digest the agent has registered", required=True),
        "instances": instances.BATCH.fields["instances"],
    }
)
