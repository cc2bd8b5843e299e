"""The handler with which an edge reports the ports of its instances (:mod:`discovery.host.agent.port_watch`)."""

from typing import Final

from aiohttp import web

from discovery.api.agents.admission import admitted
from discovery.api.request.context import ALREADY_VISIBLE, JSON, Call
from discovery.api.request.token_access import require_agent
from discovery.api.schema import codec, requests
from discovery.api.schema.types import FLAG, TEXT, Body, Field, choice, integer_range, list_of
from discovery.base import limits
from discovery.base.command import MarkPorts, PortState
from discovery.base.errors import NotFound
from discovery.host.checks import live_nodes


async def post(call: Call) -> web.StreamResponse:
    """Mark the instances of an edge whose ports fail, or clear their marks. Those of other hosts are ignored."""
    name = requests.label("name", call.parameters["name"])
    require_agent(call, name)
    ports = tuple(BODY.read(call.body)["ports"])
    if not live_nodes.is_edge(call.store, name):
        await call.registry.barrier()  # it may have registered at a node that is ahead of this one
    if not live_nodes.is_edge(call.store, name):
        raise NotFound(f"no edge is registered as agent {name}: register it first")
    async with admitted(call, "results"):
        await call.registry.write(MarkPorts(name, ports), actor=name)
    return call.responses.build(204, None, JSON, ALREADY_VISIBLE)


_PORT: Final = Body(
    {
        "namespace": Field(TEXT, required=True),
        "service": Field(TEXT, required=True),
        "id": Field(TEXT, required=True),
        "revision": Field(integer_range(0, codec.INTEGER_MAX), "Any other revision is left alone", required=True),
        "is_closed": Field(FLAG, "Whether the instance is suspect", required=True),
        "doubt": Field(choice("probe", "queue"), "The evidence, unless the instance's ports refuse connections"),
    }
)
BODY: Final = Body(
    {"ports": Field(list_of(_PORT.kind_of(PortState), limits.PORT_REPORTS_MAX), "By instance", required=True)}
)
