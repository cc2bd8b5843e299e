"""Count the product's lines that small reads execute, before and after the rest of the registry grows tenfold.

    python -m harness.bench.read_costs   print both counts of each function as JSON

Unlike calls, lines include inline loops. They miss the work inside a built-in function such as ``sorted``. Each read
directly follows a change, so that a cache of the whole registry cannot hide its cost.
"""

import contextlib
import itertools
import json
import os
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from contextvars import ContextVar
from types import CodeType, FrameType
from typing import Any, Final
from unittest import mock

import aiohttp
import uvloop

from discovery.api import routes
from discovery.api.dispatch import Dispatcher
from discovery.base import limits
from discovery.cluster.raft.driver import Driver
from discovery.cluster.registry import readiness
from harness.api.mounted import if_mounted, is_mounted
from harness.bench import call_counts

OTHERS: Final = 100  # instances at first
SAMPLES: Final = 3  # each function gets its lowest count, which leaves out work that is done once
_REFUSING: Final = {"GET", "PUT", "POST", "DELETE"}  # the methods of the routes for Consul's mesh and ACLs
ROUTES: Final = tuple(each for each in routes.ALL_ROUTES if set(each.methods) != _REFUSING)

_DEFAULT: Final = "/api/v1/namespaces/default"
_WEB: Final = f"{_DEFAULT}/services/web"
_Write = tuple[str, str, object]  # the method, the path and the JSON body

_CONTAINER: Final = {"container.host": "worker", "container.cluster_address": "100.64.0.2"}


def _on_catalog_node(name: str) -> _Write:
    """Return the write that adds a Consul node with a service and its check."""
    node = {"Node": name, "Address": "10.9.1.1", "NodeMeta": {"rack": name}}
    check = {"Name": "up", "ServiceID": "db", "Status": "passing"}
    return "PUT", "/v1/catalog/register", {**node, "Service": {"Service": "db"}, "Check": check}


SETUP: Final[list[_Write]] = [
    ("PUT", f"{_WEB}/instances/a", {"address": "10.9.0.1", "port": 80, "ttl": 600, "host": "worker"}),
    ("PUT", f"{_WEB}/instances/b", {"address": "10.9.0.2", "ttl": 600, "meta": _CONTAINER}),
    ("PUT", f"{_WEB}/instances/c", {"address": "10.9.0.3", "ttl": 600, "status": "not_ready"}),
    ("PUT", "/api/v1/namespaces/shop/services/cart/instances/a", {"address": "10.9.0.4", "ttl": 600}),
    ("PUT", "/api/v1/kv/app/color", "blue"),
    ("PUT", "/v1/kv/color", "blue"),
    ("PUT", "/v1/agent/service/register", {"Name": "own", "Address": "10.9.1.2"}),
    ("POST", "/v1/query", {"Name": "q", "Service": {"Service": "web"}}),
    _on_catalog_node("x"),
]
SMALL_READS: Final = [
    "/api/v1/namespaces",
    f"{_DEFAULT}/services?limit=2",
    f"{_DEFAULT}/services?after=t",
    f"{_DEFAULT}/leases?instances=web/a",
    f"{_DEFAULT}/services/large",
    f"{_DEFAULT}/services/large/instances?limit=2&after=i5",
    f"{_DEFAULT}/services/large/instances?id=i1",
    f"{_DEFAULT}/services/large/instances?host=h0",
    f"{_DEFAULT}/services/large/instances?status=not_ready",
    f"{_DEFAULT}/services/large/checks?id=i1",
    _WEB,
    f"{_WEB}/instances",
    f"{_WEB}/instances/a",
    f"{_WEB}/selection",
    f"{_WEB}/sites",
    f"{_WEB}/checks",
    "/api/v1/instances?limit=2",
    "/api/v1/instances?after=default/t",
    "/api/v1/instances?host=worker",
    "/api/v1/instances?host=n1",
    "/api/v1/instances?host=10.9.0.2",
    "/api/v1/instances?namespace=shop",
    "/api/v1/instances?status=not_ready",
    "/api/v1/instances?impaired=true",
    "/api/v1/instances?meta=container.host=worker",
    "/api/v1/instances?meta=container.cluster_address=100.64.0.2",
    "/api/v1/sd/prometheus?service=web",
    "/api/v1/sd/prometheus?namespace=shop",
    "/api/v1/sd/prometheus?status=not_ready",
    "/api/v1/watch?namespace=default&service=web",
    "/api/v1/watch?namespace=shop",
    "/api/v1/watch?key_prefix=app/",
    "/api/v1/leases/{lease}",
    "/api/v1/kv/app/color",
    "/api/v1/kv/app/?prefix=true",
    "/api/v1/resolve?name=web.default.svc.cluster.local",
    "/api/v1/resolve?name=1.0.9.10.in-addr.arpa&type=PTR",
    "/api/v1/agents",
    "/api/v1/audit?limit=1",
    "/api/v1/cluster",
    "/api/v1/events?service=cart",
    "/api/v1/calls",
    "/api/v1/holds",
    "/api/v1/holds/effect?host=worker",
    "/api/v1/holds/effect?service=large&host=h0",
    "/api/v1/issuers",
    "/api/v1/outages",
    "/api/v1/overlay",
    "/api/v1/projects",
    "/api/v1/quotas",
    "/api/v1/settings",
    *if_mounted("syncs", "/api/v1/syncs"),
    "/api/v1/tokens",
    "/api/v1/whoami",
    "/healthz",
    "/readyz",
    "/v1/agent/checks",
    "/v1/agent/health/service/id/own",
    "/v1/agent/health/service/name/own",
    "/v1/agent/members",
    "/v1/agent/self",
    "/v1/agent/service/own",
    "/v1/agent/services",
    "/v1/catalog/datacenters",
    "/v1/catalog/node/x",
    "/v1/catalog/node-services/x",
    "/v1/catalog/service/web",
    "/v1/catalog/services?node-meta=rack:x",
    "/v1/coordinate/datacenters",
    "/v1/coordinate/nodes",
    "/v1/event/list",
    "/v1/health/checks/web",
    "/v1/health/node/x",
    "/v1/health/service/web?passing",
    "/v1/health/state/any?node-meta=rack:x",
    "/v1/health/state/critical",
    "/v1/health/state/critical?filter=ServiceName==web&near=x",
    "/v1/health/state/warning",
    "/v1/kv/?keys",
    "/v1/operator/autopilot/configuration",
    "/v1/operator/autopilot/health",
    "/v1/operator/autopilot/state",
    "/v1/operator/raft/configuration",
    "/v1/query",
    "/v1/query/q/execute",
    "/v1/query/q/explain",
    "/v1/session/list",
    "/v1/session/node/x",
    "/v1/status/leader",
    "/v1/status/peers",
    *if_mounted(
        "eureka",
        "/eureka/apps/WEB",
        "/eureka/apps/WEB/a",
        "/eureka/apps/delta",
        "/eureka/instances/changing",
        "/eureka/svips/web",
        "/eureka/vips/web",
    ),
    # These come last, because they grow with the routes that were used.
    "/metrics",
    "/v1/agent/metrics",
]
UNMEASURED: Final = {
    "snapshot": "returns everything",
    "feed": "returns everything",
    **dict.fromkeys(("consul_snapshot", "consul_catalog_nodes"), "returns everything"),
    **dict.fromkeys(if_mounted("eureka", "eureka_apps"), "returns everything"),
    "consul_traefik": "needs a container host, and returns all containers with Traefik labels",
    "service_refusals": "reads bounded tables of the nodes, and no instances but the refused ones",
    "consul_acl_token_self": "reads one token",
    "consul_session_info": "reads one key",
    "consul_coordinate_node": "always responds with 404",
    **dict.fromkeys((*if_mounted("envoy", "identity"), "join_ca"), "needs a CA, and reads no instances"),
    **dict.fromkeys(("openapi", "docs", "docs_css", "docs_js", "ui", "ui_file", "front"), "is static"),
}
"""The routes with a GET that have no small read, and why."""


def _others(numbers: range) -> Iterator[_Write]:
    """Yield the writes that add other instances. Half are in one service, and the rest in a service each."""
    instances = [
        {
            "namespace": "default",
            "service": "large" if number % 2 else f"s{number}",
            "id": f"i{number}",
            "body": {"address": f"10.0.{number >> 8}.{number & 255}", "ttl": 600, "host": f"h{number // 4}"},
        }
        for number in numbers
    ]
    yield "POST", "/api/v1/registrations", {"instances": instances}
    for number in numbers[::20]:
        yield _on_catalog_node(f"other{number}")


@contextlib.contextmanager
def _counting_lines() -> Iterator[Counter[str]]:
    """Count the product's lines that a request executes, by function. The result is complete after the block.

    The tasks and callbacks that it starts count too. The node's timers do not: the slower the host, the more would run.
    Nor does the Raft pass of a strong read, because the read may join one that something else has scheduled.
    """
    codes: list[CodeType] = []
    is_in_request = ContextVar("is_in_request", default=False)

    def on_line(frame: FrameType, event: str, _: object) -> Any:
        if event == "line":
            codes.append(frame.f_code)
        return on_line

    def on_call(frame: FrameType, *_: object) -> Any:
        if frame.f_code is Dispatcher.handle.__code__:
            is_in_request.set(True)
        elif frame.f_code is Driver._on_wake.__code__:  # a callback, with its own copy of the context
            is_in_request.set(False)
        is_counted = is_in_request.get() and frame.f_code.co_filename.startswith(call_counts.PACKAGE)
        return on_line if is_counted else None

    lines: Counter[str] = Counter()
    sys.settrace(on_call)
    try:
        yield lines
    finally:
        sys.settrace(None)
    for code, count in Counter(codes).items():
        lines[call_counts.name_of(code)] += count


class _Client:
    """A client that writes, and counts the lines of its reads. An error response raises an exception."""

    def __init__(self, session: aiohttp.ClientSession) -> None:
        self._session = session
        self._weights = itertools.count(1)

    async def write(self, method: str, path: str, body: object) -> bytes:
        async with self._session.request(method, path, json=body) as response:
            return await response.read()

    async def count(self, path: str) -> dict[str, int]:
        samples = []
        for _ in range(SAMPLES):
            changed = {"address": "10.9.0.5", "ttl": 600, "weight": next(self._weights)}
            await self.write("PUT", f"{_WEB}/instances/changing", changed)
            with _counting_lines() as lines:
                await self._read(path)
            samples.append(lines)
        return call_counts.lowest(samples)

    async def _read(self, path: str) -> None:
        async with self._session.get(path) as response:
            if path.startswith("/api/v1/watch"):
                await response.content.readuntil(b'"synced"')
            else:
                await response.read()


async def _counts(folder: str) -> dict[str, list[dict[str, int]]]:
    counts: dict[str, list[dict[str, int]]] = {path: [] for path in SMALL_READS}
    async with (
        call_counts.running_node(folder) as port,
        aiohttp.ClientSession(f"http://127.0.0.1:{port}", raise_for_status=True) as session,
    ):
        client = _Client(session)
        lease = json.loads(await client.write("POST", "/api/v1/leases", {"ttl": 600}))["id"]
        for write in SETUP:
            await client.write(*write)
        for numbers in (range(OTHERS), range(OTHERS, 10 * OTHERS)):
            for write in _others(numbers):
                await client.write(*write)
            # A bulk registration succeeds even if its items fail.
            await client.count(f"{_DEFAULT}/services/large/instances/i{numbers[-1]}")
            for path in SMALL_READS:
                counts[path].append(await client.count(path.replace("{lease}", lease)))
    return counts


def main() -> None:
    """Print the lines of each function in the small and in the large registry, by path."""
    low_limits = mock.patch.multiple(limits, SURVEY_SERVICES_MAX=10, EVENTS_MAX=50)  # both sizes reach them
    short_delta = mock.patch("discovery.integrations.eureka.listing.DELTA_S", 0)  # so that it has only the last change
    with (
        tempfile.TemporaryDirectory() as folder,
        mock.patch.multiple(os, fsync=int, fdatasync=int),
        low_limits,
        short_delta if is_mounted("eureka") else contextlib.nullcontext(),
        mock.patch.object(limits, "READ_TURN_S_MAX", 60),  # on a slow host, a read would pause more often
        mock.patch.object(readiness, "CACHE_S", 0),  # otherwise only a slow read would pay for a new status
    ):
        print(json.dumps(uvloop.run(_counts(folder)), indent=1))


if __name__ == "__main__":
    main()
