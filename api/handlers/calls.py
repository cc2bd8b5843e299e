"""Handlers for the counts of calls: an edge reports them, and a client or Prometheus reads those of the cluster."""

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final, cast, get_args

import msgspec
from aiohttp import web

from discovery.api.request.context import ALREADY_VISIBLE, JSON, Call
from discovery.api.request.pagination import in_slices
from discovery.api.request.token_access import require_agent
from discovery.api.schema import codec, requests
from discovery.api.schema.responses.calls import CallerName as CallerView
from discovery.api.schema.responses.calls import Calls, CallView
from discovery.api.schema.types import FLAG, TEXT, Body, Field, Kind, choice, integer_range, list_of
from discovery.base import limits
from discovery.base.access.acl import EVERYTHING
from discovery.base.traffic import reach
from discovery.base.traffic.calls import OTHER_PORTS, CallerName, Reason, Tally, Update
from discovery.cluster.registry.agent_contacts import NodeRegistry
from discovery.cluster.registry.outages import metric_header

QUERY: Final = frozenset({"namespace", "service"})
_HIDDEN: Final = CallerName("hidden")
_METRIC_HEADER: Final = metric_header("discovery_calls_total", "New connections to a service, by result.", "counter")


async def list_all(call: Call) -> web.StreamResponse:
    """List who has called each service through the container network, and which calls were refused."""
    service = call.name_option("service") or ""
    namespace = call.name_option("namespace") or ("default" if service else "")
    registry = call.registry
    by_host = await registry.agents.calls.gather((namespace, service)) if isinstance(registry, NodeRegistry) else {}

    rows: dict[tuple[str, str], tuple[Tally, set[str]]] = {}
    async for host, tally in in_slices((name, each) for name in by_host for each in by_host[name].tallies):
        if _is_readable(call, tally):
            tally = _with_readable_caller(call, tally)
            key = tally.key, host if tally.caller.kind in ("container", "host") else ""
            before, hosts = rows.get(key, (None, set()))
            rows[key] = tally if before is None else before.plus(tally), hosts | {host}
    views = [_view(*rows[key]) async for key in in_slices(sorted(rows))]

    known = call.app.agents.hosts
    agents = list(filter(None, map(known.named, sorted(known.names()))))
    missing = [host for host in agents if host.name not in by_host]
    truncated = [host.name for host in agents if host.name in by_host and by_host[host.name].is_truncated]
    silent = [host.name for host in missing if host.network.has_overlay]
    uncounted = [host.name for host in missing if not host.network.has_overlay]
    return call.read_response(Calls(views, silent, truncated, uncounted), call.store.revision, call.store.revision)


def _is_readable(call: Call, tally: Tally) -> bool:
    if not tally.service:
        return call.access.allows("read", EVERYTHING)
    return call.can_read(tally.namespace, tally.service)


def _with_readable_caller(call: Call, tally: Tally) -> Tally:
    caller = tally.caller
    is_hidden = caller.kind == "service" and not call.can_read(caller.namespace, caller.service)
    return msgspec.structs.replace(tally, caller=_HIDDEN) if is_hidden else tally


def _view(tally: Tally, hosts: Iterable[str]) -> CallView:
    caller = tally.caller
    return CallView(
        namespace=tally.namespace,
        service=tally.service,
        address=tally.address,
        port=tally.port,
        caller=CallerView(caller.kind, caller.namespace, caller.service, caller.project),
        hosts=[] if tally.caller == _HIDDEN else sorted(hosts),
        connections=tally.connections,
        refused=sum(tally.reasons.values()),
        reasons=dict(tally.reasons.items()),
        last_seen_ms=tally.last_seen_ms,
        last_refused_ms=tally.last_refused_ms,
    )


async def metrics(call: Call) -> bytes:
    """Return the counters of a node's host and its edges. Callers and ports are no labels, so that these stay few."""
    by_host = call.registry.agents.calls.local() if isinstance(call.registry, NodeRegistry) else {}
    counts: Counter[str] = Counter()
    async for host, tally in in_slices((name, each) for name in by_host for each in by_host[name].tallies.values()):
        if tally.service and call.can_read(tally.namespace, tally.service):
            labels = f'host="{host}",namespace="{tally.namespace}",service="{tally.service}"'
            counts.update({f'{labels},result="{result}"': count for result, count in _results(tally)})
    lines = (f"discovery_calls_total{{{labels}}} {count}\n" for labels, count in counts.items())
    return (_METRIC_HEADER + "".join(lines)).encode() if counts else b""


def _results(tally: Tally) -> Iterator[tuple[str, int]]:
    """Yield all calls, and the refused ones. A difference of the two could fall, because a refusal can come later."""
    yield "any", tally.connections
    yield from tally.reasons.items()


async def report(call: Call) -> web.StreamResponse:
    """Report the counts of an edge's calls that have changed. The response to its heartbeat says which are due."""
    name = requests.label("name", call.parameters["name"])
    require_agent(call, name)
    update = Update(**BODY.read(call.body))
    cast(NodeRegistry, call.registry).agents.calls.update(name, update)  # edges forward all writes
    return call.responses.build(204, None, JSON, ALREADY_VISIBLE)


def _name(field: str, value: object) -> str:
    return requests.name(field, codec.text(field, value)) if value != "" else ""


def _port(field: str, value: object) -> str:
    port = codec.text(field, value)
    if port != OTHER_PORTS and not reach.is_port(port):
        codec.reject(field, f"must be like 80/tcp, or {OTHER_PORTS}", port)
    return port


def _address(field: str, value: object) -> str:
    address = codec.text(field, value)
    if not reach.is_canonical(address):
        codec.reject(field, "must be an IP address", address)
    return address


_NAME: Final = Kind(_name, TEXT.schema)
_COUNT: Final = integer_range(0, codec.INTEGER_MAX)
_CALLER: Final = Body(
    {
        "kind": Field(choice("service", "container", "host"), required=True),
        **{name: Field(_NAME) for name in ("namespace", "service", "project")},
    }
)
_TALLY: Final = Body(
    {
        "namespace": Field(_NAME, "That of the called service, or empty", required=True),
        "service": Field(_NAME, required=True),
        "address": Field(Kind(_address, TEXT.schema), "The called address, if it has no known service"),
        "port": Field(Kind(_port, TEXT.schema), required=True),
        "caller": Field(_CALLER.kind_of(CallerName), required=True),
        "reasons": Field(Body({reason: Field(_COUNT) for reason in get_args(Reason)}).kind, "The refused calls"),
        "sequence": Field(integer_range(1, codec.INTEGER_MAX), "That of its last change", required=True),
        **{name: Field(_COUNT) for name in ("connections", "last_seen_ms", "last_refused_ms")},
    }
)
BODY: Final = Body(
    {
        "run": Field(_NAME, "Identifies the edge's container process; empty if it has none", required=True),
        "since": Field(_COUNT, "The sequence number of the node's copy, or 0 to replace that", required=True),
        "sequence": Field(_COUNT, "The current one", required=True),
        "is_truncated": Field(FLAG, "Whether the counts have reached their bound"),
        "tallies": Field(list_of(_TALLY.kind_of(Tally), limits.HOST_TALLIES_MAX), "The totals that have changed"),
    }
)
