"""Fixtures that serve the API from the real state machine, without Raft: a fake registry applies commands directly."""

from __future__ import annotations

import asyncio
import contextlib
import io
import json
import socket
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from types import SimpleNamespace
from typing import Any

import aiohttp
import msgspec
import pytest
import uvloop

from discovery import errors, limits
from discovery.api import Settings, make_app, serve
from discovery.api.http.server import Server
from discovery.command import Command, Failure, Idempotency, Meta, Put, StartHistory, TxnDone, Written, encode
from discovery.core import feature_levels
from discovery.core.agents import NEW_CLUSTER, SETTINGS_KEY, AgentInfo, ClusterSettings, Locality
from discovery.core.failure_text import to_exception
from discovery.core.zones import Zones
from discovery.feed.frames import Sample
from discovery.lease.heartbeats import Beat, Records
from discovery.model import Lease, Token
from discovery.raft.protocol.types import CertificateStatus, DiskStatus
from discovery.registry.waiters import ChangeNotifier
from discovery.store import Store

START_MS = 1_700_000_000_000


class HeartbeatResult(msgspec.Struct):
    renewed: int
    missing: list[tuple[str, str, str]]
    conflict: list[tuple[str, str, str]]
    ttls: list[int | None]


class Member(msgspec.Struct):
    id: str
    raft: str
    http: str
    role: str
    alive: bool
    last_contact_ms: int | None
    applied: int | None
    problem: str = ""
    level: int | None = feature_levels.LEVEL
    version: str = "0.1"
    raft_mismatch: str = ""


class Status(msgspec.Struct):
    leader: str | None
    term: int
    commit: int
    applied: int
    members: list[Member]
    disk: DiskStatus = DiskStatus()
    certificate: CertificateStatus | None = None
    level: int = feature_levels.LEVEL
    node: str = "n1"


class ReadinessProblem(msgspec.Struct):
    name: str
    detail: str
    areas: tuple[str, ...]


class FakeRegistry:
    """A single-node registry that is always the leader. Tests set its attributes to simulate failures."""

    def __init__(self) -> None:
        self.store = Store()
        self.waiting = ChangeNotifier(lambda: self.store)
        self.node_id = "n1"
        self.samples: list[Any] = []
        self.evictions = SimpleNamespace(evicted=0)
        self.lead = SimpleNamespace(stalls=0)
        samples = {0: (Sample("dns_queries_total", (), 5),)}
        self.hub = SimpleNamespace(
            killed=0,
            children=[("node", 1, 0.0)],
            stats=lambda: samples,
            workers=lambda: [(0, 0, True), (1, None, False)],
        )
        self.index = 0
        self.level = feature_levels.LEVEL
        self.now_ms = START_MS
        self.failure: errors.RegistryError | None = None
        self.visibility = (True, list[str]())
        self.unready: list[ReadinessProblem] = []
        self.stale_ms = 0
        self.remaining_known = True
        self.barriers = 0
        self.clusters: list[bool] = []
        self.actors: list[str] = []
        self._apply(encode(StartHistory("h1")))

    def _apply(self, data: bytes) -> Any:
        self.index += 1
        outcome = self.store.apply(data, Meta(self.index, 1, self.now_ms, self.level))
        if outcome.group is not None:
            self.waiting.applied(outcome.group)
        return outcome.result

    async def write(
        self,
        command: Command,
        *,
        idempotency: Idempotency | None = None,
        actor: str = "",
        timeout_s: float = limits.WRITE_TIMEOUT_S,
    ) -> Written | TxnDone:
        if self.failure is not None:
            raise self.failure
        self.actors.append(actor)
        data = encode(command, idempotency, actor)
        if len(data) > limits.COMMAND_BYTES_MAX:
            raise errors.TooLarge("the command is too large")
        result = self._apply(data)
        if isinstance(result, Failure):
            raise to_exception(result)
        return result

    async def visible(self, result: Written | TxnDone, *, cluster: bool = False) -> tuple[bool, list[str]]:
        self.clusters.append(cluster)
        return self.visibility

    async def heartbeat(self, items: Sequence[Beat], records: Records | None = None) -> HeartbeatResult:
        if self.failure is not None:
            raise self.failure
        beats = HeartbeatResult(0, [], [], [])
        for namespace, service, id, holder in items:
            record = self.store.instance(namespace, service, id)
            if record is None:
                beats.missing.append((namespace, service, id))
            elif holder and holder != record.lease:
                beats.conflict.append((namespace, service, id))
            else:
                beats.renewed += 1
            lease = self.store.lease(record.lease) if record is not None and record.lease else None
            beats.ttls.append(None if lease is None else lease.ttl_ms)
        return beats

    async def renew_lease(self, id: int) -> Lease:
        lease = self.store.lease(id)
        if lease is None:
            raise errors.NotFound("no such lease")
        return lease

    async def remaining(self, lease_ids: Sequence[int]) -> dict[int, int | None]:
        leases = {id: self.store.lease(id) for id in lease_ids}
        return {id: lease.ttl_ms - 20 if lease and self.remaining_known else None for id, lease in leases.items()}

    async def barrier(self) -> None:
        if self.failure is not None:
            raise self.failure
        self.barriers += 1

    async def tokens(self) -> None:
        await self.barrier()

    def staleness_ms(self) -> int:
        return self.stale_ms

    def has_leader(self) -> bool:
        return self.status().leader is not None

    def is_member(self, node: str) -> bool:
        return any(member.id == node for member in self.status().members)

    def status(self) -> Status:
        members = [Member("n1", "127.0.0.1:8300", "http://127.0.0.1:8500", "leader", True, 0, 7)]
        return Status("n1", 1, 7, 7, members, level=self.level)

    def enable_agents(self, settings: ClusterSettings = NEW_CLUSTER) -> None:
        """Store the cluster settings at the current feature level. By default, Consul IDs are then scoped to agents."""
        self.level = feature_levels.LEVEL
        assert isinstance(self._apply(encode(Put(SETTINGS_KEY, msgspec.json.encode(settings)))), Written)

    def readiness(self) -> list[ReadinessProblem]:
        return self.unready


class EchoResolver:
    """A resolver that echoes the query."""

    ttl_max = 5
    service_zones = ("cluster.local", "clusterset.local")

    def __init__(self) -> None:
        self.zones = Zones("cluster.local", "consul", ("corp.internal",))
        self.static_names = {"printer.corp.internal"}

    def alias_rule(self, alias: str) -> str | None:
        return self.zones.alias_rule(alias)

    def has_static(self, name: str) -> bool:
        return name in self.static_names

    def service_of_alias(self, name: str, type: str = "A") -> tuple[str, str] | None:
        return None

    def query(self, name: str, type: str, client: str = "") -> Mapping[str, Any]:
        self.client = client
        return {"rcode": "NOERROR", "answers": [{"name": name, "type": type}], "stale": False}


class Response(msgspec.Struct):
    """An HTTP response with its complete body."""

    status: int
    headers: Any
    body: bytes

    @property
    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def revision(self) -> int:
        return int(self.headers["X-Registry-Revision"])

    @property
    def errors(self) -> list[tuple[str, str]]:
        """The (field, rule) of each error in a problem document."""
        return [(fault["field"], fault["rule"]) for fault in self.json.get("errors", [])]


class Client:
    """An HTTP client of one node, with access to its server object."""

    def __init__(
        self, session: aiohttp.ClientSession, port: int, server: Server, headers: dict[str, str] | None = None
    ) -> None:
        self.session = session
        self.port = port
        self.server = server
        self.headers = headers or {}

    def via(self, agent: str | None, address: str = "127.0.0.1", locality: Locality = "host") -> Client:
        """Return a client whose requests look as if the edge ``agent`` had forwarded them from ``address``."""
        headers = {"X-Registry-Client": f"{address} {locality}"} | ({"X-Registry-Agent": agent} if agent else {})
        return Client(self.session, self.port, self.server, headers)

    def remote(self, address: str) -> Client:
        """Return a client that this node sees on another host."""
        return self.via(None, address, "remote")

    async def add_edge(self, name: str, address: str) -> Client:
        """Register an edge as an agent, and return a client on its host."""
        agent = msgspec.json.encode(AgentInfo(name, address, "edge"))
        response = await self.request("PUT", f"/api/v1/agents/{name}", agent)
        assert response.status == 200, response.body
        return self.via(name)

    async def request(
        self, method: str, path: str, body: Any = None, headers: dict[str, str] | None = None
    ) -> Response:
        """Send one request with the path unmodified. A ``body`` other than bytes is sent as JSON."""
        data = body if isinstance(body, bytes) or body is None else json.dumps(body).encode()
        url = aiohttp.client.URL(f"http://127.0.0.1:{self.port}{path}", encoded=True)
        headers = self.headers | (headers or {})
        payload = io.BytesIO(data) if data is not None and len(data) > 2**20 else data
        async with self.session.request(method, url, data=payload, headers=headers, allow_redirects=False) as response:
            return Response(response.status, response.headers, await response.read())

    @contextlib.asynccontextmanager
    async def watch(self, query: str = "", headers: dict[str, str] | None = None) -> AsyncIterator[Watch]:
        """Open a watch for the duration of the block."""
        url = aiohttp.client.URL(f"http://127.0.0.1:{self.port}/api/v1/watch{query}", encoded=True)
        async with self.session.get(url, headers=headers, read_bufsize=2**22) as response:
            yield Watch(response, response.content_type == "text/event-stream")

    async def raw(self, data: bytes) -> bytes:
        """Send bytes on a new connection and return everything received until the server closes it."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        writer.write(data)
        try:
            return await asyncio.wait_for(reader.read(), 20)
        finally:
            writer.close()

    async def raw_first_response(self, data: bytes) -> bytes:
        """Send bytes on a new connection and return the first data received."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        writer.write(data)
        try:
            return await asyncio.wait_for(reader.read(65_536), 20)
        finally:
            writer.close()


class Watch:
    """A reader of the objects in a watch response."""

    def __init__(self, response: aiohttp.ClientResponse, sse: bool) -> None:
        self.response = response
        self._sse = sse

    async def next(self) -> Any:
        """Return the next object, or ``None`` at the end. An SSE ID is returned under the key ``"#"``."""
        event: dict[str, Any] = {}
        while line := await asyncio.wait_for(self.response.content.readline(), 30):
            if not self._sse:
                return json.loads(line)
            name, _, text = line.decode().rstrip("\n").partition(": ")
            if name == "id":
                event["#"] = int(text)
            elif name == "data":
                event.update(json.loads(text))
            else:
                assert line == b"\n"
                return event
        return None

    async def take(self, count: int) -> list[Any]:
        """Return the next ``count`` objects."""
        return [await self.next() for _ in range(count)]

    async def until(self, kind: str) -> list[Any]:
        """Return all objects up to and including the first one of ``kind``."""
        objects = [await self.next()]
        while objects[-1]["kind"] != kind:
            objects.append(await self.next())
        return objects


def bound_socket() -> socket.socket:
    """Return a listening socket on a free loopback port."""
    bound = socket.create_server(("127.0.0.1", 0))
    bound.setblocking(False)
    return bound


@pytest.fixture
def registry() -> FakeRegistry:
    """The registry behind the API."""
    return FakeRegistry()


@pytest.fixture
def agent_scope(registry: FakeRegistry) -> None:
    """Give the registry the feature level and the settings of a new cluster."""
    registry.enable_agents()


@pytest.fixture(params=[feature_levels.ATOMIC - 1, feature_levels.LEVEL], ids="level{}".format)
def level(request: pytest.FixtureRequest, registry: FakeRegistry) -> int:
    """Run a test with and without the Batch command."""
    registry.level = request.param
    return request.param


@contextlib.asynccontextmanager
async def serving(
    registry: Any, anonymous: str = "operate", own: Token | None = None, rate_limit: int = 0, **more: Any
) -> AsyncIterator[Client]:
    """Serve ``registry`` and yield a client. ``anonymous`` is the permission of requests without a token."""
    bound = bound_socket()
    server = make_app(
        registry,
        resolver=EchoResolver(),
        settings=Settings("cluster.local", frozenset({"n1.example.org"}), anonymous, own, rate_limit, **more),
    )
    runner = await serve(server, [bound], shutdown_timeout_s=0.2)
    try:
        async with aiohttp.ClientSession(cookie_jar=aiohttp.DummyCookieJar()) as session:
            yield Client(session, bound.getsockname()[1], server)
    finally:
        await runner.cleanup()


@pytest.fixture
async def client(registry: FakeRegistry) -> AsyncIterator[Client]:
    """A client of a node that serves ``registry``."""
    async with serving(registry) as connected:
        yield connected


@pytest.fixture
def node() -> Callable[..., AbstractAsyncContextManager[Client]]:
    """A context manager that serves a registry with custom settings."""
    return serving


@pytest.fixture
def missing() -> type[ReadinessProblem]:
    """The type of the entries in ``registry.unready``."""
    return ReadinessProblem


def pytest_asyncio_loop_factories(config: pytest.Config, item: pytest.Item) -> Mapping[str, Callable[[], Any]]:
    """Run the tests on uvloop, like the node process."""
    return {"uvloop": uvloop.new_event_loop}
