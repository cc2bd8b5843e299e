"""The load of the soak test. Every name and client address is new, and everything is removed again after a while.

A *round* is one client with its own loopback address. It runs every scenario against one node or edge.
"""

import asyncio
import contextlib
import ipaddress
import itertools
import json
import socket
import time
import uuid
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Any, Final, NamedTuple

import aiohttp
import dnslib

from discovery.base.reserved_keys import agents
from harness.cluster.nodes import HOST, Node, bearer
from harness.cluster.xds_client import EndpointStream

LIFETIME_S: Final = 10.0
_ROUND_S_MAX: Final = 30.0  # no round starts while the rounds of this much time are unfinished
_GROUP: Final = 6  # rounds that start together at one target; they share log syncs, which saves CPU time
_RETRY_S: Final = 60.0
_INSTANCES: Final = 5
_DNS_QUERIES: Final = 18
_EXTRA_TOKENS: Final = 6


class Target(NamedTuple):
    """A node or edge, and the port of its xDS server."""

    host: Node
    xds_port: int


class UnexpectedResponse(Exception):
    """A response that a scenario does not allow."""


def _address(network: int, number: int) -> str:
    """Return an address in the /8 ``network``, outside its first /16. They repeat after 16 million."""
    return str(ipaddress.IPv4Address((network << 24) + 2**16 + number % (2**24 - 2**17)))


class Round:
    """One client. ``node`` is the target, or a node in place of an edge."""

    def __init__(self, number: int, target: Target, node: Node, http: aiohttp.ClientSession) -> None:
        self.number, self.target, self.node, self.http = number, target, node, http

    async def send(self, method: str, path: str, body: object = None, *, allow: int = 0, **options: Any) -> Any:
        """Send a request until it has an outcome. Return its JSON, or ``None`` for the status ``allow``."""
        url = path if path.startswith("http") else self.target.host.url + path
        deadline = time.monotonic() + _RETRY_S
        while True:
            async with self.http.request(method, url, json=body, **options) as response:
                data = await response.read()
            if response.status == allow:
                return None
            if response.ok:
                return json.loads(data) if data and response.content_type == "application/json" else data
            if response.status not in (408, 429, 500, 503, 504) or time.monotonic() > deadline:
                raise UnexpectedResponse(f"{method} {path}: {response.status} {data[:200]!r}")
            await asyncio.sleep(1)

    @contextlib.asynccontextmanager
    async def removing(self, method: str, path: str, body: object = None, **options: Any) -> AsyncIterator[None]:
        """Send a request after the block, even if it fails, so that the live set stays bounded."""
        try:
            yield
        finally:
            await self.send(method, path, body, allow=404, **options)

    async def block(self, path: str) -> None:
        """Read a path, and wait for its next change for half a lifetime. Every other client hangs up instead."""
        async with self.http.get(self.target.host.url + path) as response:
            await response.read()
        index = response.headers.get("X-Consul-Index") or response.headers.get("X-Registry-Index", "1")
        wait_s = LIFETIME_S if self.number % 2 else LIFETIME_S / 2
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LIFETIME_S * 0.75):
                await self.send("GET", path, params={"index": index, "wait": f"{wait_s:g}s"}, allow=404)

    @contextlib.asynccontextmanager
    async def watching(self, query: str) -> AsyncIterator[None]:
        """Keep a watch open during the block. A busy node may reject the first attempts."""
        url, deadline = f"{self.target.host.url}/api/v1/watch?{query}", time.monotonic() + _RETRY_S
        while (response := await self.http.get(url)).status == 503 and time.monotonic() < deadline:
            response.release()
            await asyncio.sleep(1)
        async with response:
            response.raise_for_status()
            await response.content.readline()
            yield

    async def resolve(self, *names: str) -> None:
        """Query each name in turn, from a new address each time. Two of three queries have a new cookie."""
        loop = asyncio.get_running_loop()
        for position in range(_DNS_QUERIES):
            query = dnslib.DNSRecord.question(names[position % len(names)], ("A", "SRV", "AAAA")[position // 4 % 3])
            if position % 3:
                query.add_ar(dnslib.EDNS0(udp_len=1232, opts=[dnslib.EDNSOption(10, uuid.uuid4().bytes[:8])]))
            with socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sock:
                sock.bind((_address(127, uuid.uuid4().int), 0))
                sock.connect(self.target.host.dns)
                sock.send(query.pack())
                await asyncio.wait_for(loop.sock_recv(sock, 4096), _RETRY_S)


async def native_service(client: Round) -> None:
    """Run a service in a new namespace, with drains and readers. Its lease is revoked or expires."""
    n = client.number
    namespace, name = f"ns{n}", f"web{n}"
    service = f"/api/v1/namespaces/{namespace}/services/{name}"
    lease = (await client.send("POST", "/api/v1/leases", {"ttl": _ROUND_S_MAX}))["id"]
    items = [
        {"namespace": namespace, "service": name, "id": f"i{number}", "body": _instance(number, lease)}
        for number in range(n * _INSTANCES, (n + 1) * _INSTANCES)
    ]
    async with client.watching(f"namespace={namespace}&service={name}"):
        key = {"Idempotency-Key": f"client:c{n}:1"}
        if (result := await client.send("POST", "/api/v1/registrations", {"instances": items}, headers=key))["failed"]:
            raise UnexpectedResponse(f"registrations: {result}")
        for item in items[:2]:
            await client.send("PUT", f"{service}/instances/{item['id']}/status", {"status": "draining"})
        domain = f"{name}.{namespace}.svc.cluster.local"
        await client.resolve(domain, f"_http._tcp.{domain}", f"x{domain}", f"{name}.x{n}.svc.cluster.local")
        await client.send("GET", f"{service}/selection?tag=t{n * _INSTANCES + 2}")
        await client.block(f"{service}/instances")
        await client.send("PUT", f"/api/v1/leases/{lease}")
        if n % 3:
            await client.send("DELETE", f"/api/v1/leases/{lease}", allow=404)


def _instance(number: int, lease: str) -> dict[str, object]:
    return {
        "address": _address(10, number),
        "ports": {"http": 1024 + number % 60_000},
        "lease": lease,
        "tags": [f"t{number}"],
        "meta": {"build": str(number)},
    }


async def checked_service(client: Round) -> None:
    """Run a service with a policy, an alias, an active check of the target's own port, and an xDS stream."""
    n = client.number
    service = f"/api/v1/namespaces/default/services/api{n}"
    instance = {"address": HOST, "port": client.target.host.http_port, "checks": [{"type": "tcp", "interval": 5}]}
    async with client.removing("DELETE", service), client.removing("DELETE", f"{service}/instances/i{n}"):
        await client.send("PUT", service, {"prefer": ["zone"], "aliases": [f"alias{n}.cluster.local"]})
        await client.send("PUT", f"{service}/instances/i{n}", instance | {"locality": f"r{n}/z{n}"})
        stream = await asyncio.to_thread(EndpointStream, client.target.xds_port, f"api{n}.default")
        with contextlib.closing(stream):
            await asyncio.to_thread(stream.receive)
            await asyncio.sleep(LIFETIME_S)
        await client.resolve(f"alias{n}.cluster.local", f"api{n}.default.svc.cluster.local")


async def consul_service(client: Round) -> None:
    """Register a service with a TTL check at the agent, pass the check, and read its health."""
    name = f"app{client.number}"
    body = {"Name": name, "Port": 80, "Tags": [f"v{client.number}"], "Check": {"TTL": "1m"}}
    async with client.removing("PUT", f"/v1/agent/service/deregister/{name}"):
        await client.send("PUT", "/v1/agent/service/register", body)
        await client.send("PUT", f"/v1/agent/check/pass/service:{name}")
        await client.resolve(f"{name}.service.consul", f"v{client.number}.{name}.service.consul", f"{name}.node.consul")
        await client.block(f"/v1/health/service/{name}?passing")


async def consul_node(client: Round) -> None:
    """Register a catalog node with a service and a check, and read the catalog."""
    n = client.number
    node, name = f"host{n}", f"db{n}"
    check = {"CheckID": f"check{n}", "Name": "db", "Status": "passing", "ServiceID": name}
    body = {"Node": node, "Address": _address(10, n), "Service": {"Service": name, "Port": 5432}, "Check": check}
    async with client.removing("PUT", "/v1/catalog/deregister", {"Node": node}):
        await client.send("PUT", "/v1/catalog/register", body)
        await client.send("GET", f"/v1/catalog/service/{name}" if n % 7 else "/v1/catalog/services")
        await client.block(f"/v1/catalog/node/{node}")


async def consul_lock(client: Round) -> None:
    """Hold a lock with a session. Some sessions expire, which starts a lock delay."""
    key = f"/v1/kv/locks/l{client.number}"
    session = (await client.send("PUT", "/v1/session/create", {"TTL": "10s", "Behavior": "delete"}))["ID"]
    await client.send("PUT", f"{key}?acquire={session}", "held")
    await client.block(key)
    if client.number % 3:
        await client.send("PUT", f"/v1/session/destroy/{session}")


async def key_with_token(client: Round) -> None:
    """Create a token, and write a watched key with it."""
    n = client.number
    tokens, path = f"{client.node.url}/api/v1/tokens", f"/api/v1/kv/jobs/j{n}/state"
    async with client.removing("DELETE", f"{tokens}/t{n}"), client.removing("DELETE", path):
        created = await client.send("POST", tokens, {"name": f"t{n}", "allow": ["operate"]})
        async with client.watching(f"key_prefix=jobs/j{n}/"):
            headers = bearer(created["token"]) | {"Idempotency-Key": str(n)}
            await client.send("PUT", path, "x" * 200, headers=headers)
            await asyncio.sleep(LIFETIME_S)


async def agent(client: Round) -> None:
    """Register an edge, send one heartbeat, and remove the edge once it has failed."""
    n = client.number
    url = f"{client.node.url}/api/v1/agents/edge{n}"
    body = {"name": f"edge{n}", "role": "edge", "address": _address(10, n), "id": str(uuid.UUID(int=n + 1))}
    registration = (await client.send("PUT", url, body))["registration"]
    try:
        await client.send("PUT", f"{url}/heartbeat", {"registration": registration, "revision": 1})
    finally:
        await asyncio.sleep(agents.TTL_MS / 1000)
        while await client.send("DELETE", url, allow=409) is None:  # noqa: ASYNC110
            await asyncio.sleep(1)


async def remembered(client: Round) -> None:
    """Lose a service, deregister a missing instance and revoke tokens, so that their tables fill early."""
    n = client.number
    instance = {"address": _address(10, n), "ttl": LIFETIME_S}
    instances = f"/api/v1/namespaces/default/services/lost{n}/instances"
    await client.send("PUT", f"{instances}/i{n}", instance)
    await client.send("DELETE", f"{instances}/missing", allow=404)

    tokens = f"{client.node.url}/api/v1/tokens"
    for name in (f"t{n}-{number}" for number in range(_EXTRA_TOKENS)):
        async with client.removing("DELETE", f"{tokens}/{name}"):
            await client.send("POST", tokens, {"name": name, "allow": ["read"]})


SCENARIOS: Final = (
    native_service, checked_service, consul_service, consul_node, consul_lock, key_with_token, agent, remembered,
)  # fmt: skip


class Churn:
    """The rounds of one run.

    Attributes:
        finished, failed: the number of runs of each scenario, by its name.
        last_errors: the last error of each scenario that has failed.
    """

    def __init__(self, targets: Sequence[Target], nodes: Sequence[Node]) -> None:
        self._targets, self._nodes = targets, nodes
        self.finished: Final = Counter[str]()
        self.failed: Final = Counter[str]()
        self.last_errors: Final[dict[str, str]] = {}

    async def run(self, rounds_per_s: float) -> None:
        """Start rounds until cancelled. A slow cluster delays them, and is not flooded afterwards."""
        permits = asyncio.Semaphore(max(_GROUP, round(rounds_per_s * _ROUND_S_MAX)))
        async with asyncio.TaskGroup() as tasks:
            for number in itertools.count():
                await permits.acquire()
                tasks.create_task(self._round(number)).add_done_callback(lambda _: permits.release())
                if (number + 1) % _GROUP == 0:
                    await asyncio.sleep(_GROUP / rounds_per_s)

    async def _round(self, number: int) -> None:
        target = self._targets[number // _GROUP % len(self._targets)]
        node = target.host if target.host in self._nodes else self._nodes[number % len(self._nodes)]
        connector = aiohttp.TCPConnector(local_addr=(_address(127, number), 0))
        async with aiohttp.ClientSession(connector=connector) as http, asyncio.TaskGroup() as tasks:
            client = Round(number, target, node, http)
            for scenario in SCENARIOS:
                tasks.create_task(self._play(scenario, client))

    async def _play(self, scenario: Callable[[Round], Awaitable[None]], client: Round) -> None:
        name = scenario.__name__
        try:
            await scenario(client)
        except (UnexpectedResponse, aiohttp.ClientError, OSError) as error:
            self.failed[name] += 1
            self.last_errors[name] = f"{client.target.host.id}: {error!r}"
        self.finished[name] += 1
