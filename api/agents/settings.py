"""Handlers for ``/api/v1/settings``: the settings that are replicated to the whole cluster."""

from typing import Final

import msgspec
from aiohttp import web

from discovery.api.request.context import Call
from discovery.api.schema import codec
from discovery.api.schema.types import FLAG, Body, Field, Kind, choice
from discovery.base.command import Put
from discovery.base.errors import NotApplied, PreconditionFailed
from discovery.base.reserved_keys.agents import SETTINGS_KEY, ClusterSettings, stored_flags, stored_settings
from discovery.cluster.registry import topics
from discovery.cluster.registry.topics import Topic

ATTEMPTS_MAX: Final = 8


def _read_consul_ids(field: str, value: object) -> str:
    if not isinstance(value, str) or value.strip().lower() != "agent":
        codec.reject(field, "must be agent: cluster-wide Consul IDs are no longer supported", value)
    return "agent"


BODY: Final = Body(
    {
        "consul_ids": Field(Kind(_read_consul_ids, choice("agent").schema), "Consul IDs are unique per agent"),
        "consul_zone": Field(FLAG, "Whether DNS serves `.consul` where `dns.consul_zone` is not configured"),
        "edge_keys": Field(FLAG, "Whether edges hold the keys of users, rather than forward reads of them"),
        "check_targets": Field(choice("any", "instance"), "What a check may probe unless an operator registered it"),
        "suspects": Field(FLAG, "Whether instances on a silent host or with a closed port are left out of answers"),
        "service_addresses": Field(FLAG, "Whether services get a service address unless they opt out"),
    }
)


def topic(call: Call) -> Topic:
    """Return the topic of the settings."""
    return topics.key(SETTINGS_KEY)


def _current(call: Call) -> tuple[ClusterSettings, int]:
    """Return the settings and the revision of their key, which is 0 if they were never written."""
    stored = call.store.key(SETTINGS_KEY)
    settings = msgspec.structs.replace(stored_settings(call.store.key), consul_ids="agent")
    return settings, stored.mod_revision if stored else 0


async def get(call: Call) -> web.StreamResponse:
    """Get the cluster settings."""
    return call.read_response(_current(call)[0], call.store.index_of_key(SETTINGS_KEY), call.store.revision)


async def put(call: Call) -> web.StreamResponse:
    """Change cluster settings. Settings that the body omits keep their values."""
    fields = BODY.read(call.body)
    for _ in range(ATTEMPTS_MAX):
        await call.registry.barrier()
        current, revision = _current(call)
        settings = msgspec.structs.replace(current, **fields)
        flags = stored_flags(call.store.key)
        flags["edge_keys_chosen"] = fields.get("edge_keys", flags["edge_keys_chosen"])
        try:
            # the request is idempotent, and a stored result would outlive a failed attempt
            command = Put(SETTINGS_KEY, settings.encode(**flags), if_revision=revision)
            result = await call.registry.write(command, actor=call.actor)
        except PreconditionFailed:
            continue
        return await call.write_response(result, 200, settings)
    raise NotApplied("cannot change the settings because of concurrent changes; try again")
