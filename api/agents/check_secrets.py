"""Give an edge the secrets of the checks that it runs (:mod:`discovery.cluster.catalog.checks.custody`)."""

from typing import Final

import msgspec
from aiohttp import web

from discovery.api.request.context import Call
from discovery.api.request.token_access import require_agent, require_edge
from discovery.api.schema import codec, requests
from discovery.api.schema.types import TEXT, Body, Field, Kind, list_of
from discovery.base.errors import Forbidden, Unavailable
from discovery.cluster.catalog.checks import custody
from discovery.cluster.catalog.checks.custody import Version
from discovery.cluster.store import Store

RECORDS_MAX: Final = 100
"""Records per request. This many fit into a body, even with the longest keys."""


class CheckDefinitions(msgspec.Struct):
    """The checks of each requested record as JSON text, or null if the edge does not run them or they are unknown."""

    definitions: list[str | None]


async def post(call: Call) -> web.StreamResponse:
    """Get the complete definitions of checks that an edge runs. Only that edge sends this."""
    name = requests.label("name", call.parameters["name"])
    require_agent(call, name)
    require_edge(call.access)  # a rule such as operate:* also covers the agents, but is meant for a sync
    if call.registry.is_member(name):  # a shared token speaks for any name
        raise Forbidden(f"{name} is a node, and the secrets of its checks stay on the nodes")
    fields = BODY.read(call.body)
    versions: list[Version] = fields["records"]
    store = call.store
    if fields["history"] != store.history or any(revision > store.revision for *_, revision in versions):
        raise Unavailable("this node does not have the revisions that the edge has received; retry")
    return call.json_response(CheckDefinitions([_definition(store, version, name) for version in versions]))


def _definition(store: Store, version: Version, agent: str) -> str | None:
    holder = custody.find(store, version)
    if holder is None or custody.agent_of(version[2], holder) != agent:
        return None
    return custody.definition_of(holder).decode(errors="replace")


def _read_version(field: str, value: object) -> Version:
    try:
        version: Version = msgspec.convert(value, Version)
    except msgspec.ValidationError as error:
        codec.reject(field, "is malformed", str(error))
    return version


BODY: Final = Body(
    {
        "history": Field(TEXT, "The history that the edge follows", required=True),
        "records": Field(
            list_of(Kind(_read_version, {"type": "array"}), RECORDS_MAX),
            '[namespace, service, id, revision] for an instance, or ["", "", key, revision] for a Consul check',
            required=True,
        ),
    }
)
