"""Serve the API of a registry on loopback, and send requests to it."""

import asyncio
import contextlib
import io
import json
import socket
from collections.abc import AsyncIterator, Iterable, Mapping
from typing import Any
from unittest import mock

import aiohttp
import msgspec
from yarl import URL

from discovery.api import app
from discovery.api.app import ApiSettings, make_app, serve
from discovery.api.http.server import Server
from discovery.api.request.router import Route, Router
from discovery.base.model import Token
from discovery.base.naming.zones import Zones
from discovery.base.reserved_keys.agents import AgentInfo, ClientPlace


class EchoResolver:
    """A resolver that echoes the query."""

    ttl_max = 5
    service_ttl: int | None = None
    service_zones = ("cluster.local", "clusterset.local")

    def __init__(self) -> None:
        self.zones = Zones("cluster.local", ("consul",), ("corp.internal",))
        self.static_names = {"printer.corp.internal"}

    def alias_rule(self, alias: str) -> str | None:
        return self.zones.alias_rule(alias)

    def has_static(self, name: str) -> bool:
        return name in self.static_names

    def service_of_alias(self, name: str, type: str = "A") -> tuple[str, str] | None:
        return None

    def query(self, name: str, type: str, client: str = "", source: object = None) -> Mapping[str, Any]:
        self.client = client
        record = {"name": name, "type": type, "ttl": 5, "data": "10.0.0.1"}
        return {"rcode": "NOERROR", "answers": [record], "stale": False}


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

    def via(self, agent: str | None, address: str = "127.0.0.1", locality: ClientPlace = "host") -> Client:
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

    async def register(self, id: str, service: str = "web", **body: Any) -> Response:
        """Register an instance in the default namespace through the native API, which must accept it."""
        path = f"/api/v1/namespaces/default/services/{service}/instances/{id}"
        response = await self.request("PUT", path, {"address": "10.0.0.7", **body})
        assert response.status in (200, 201), response.body
        return response

    async def register_consul(self, **body: Any) -> Response:
        """Register a service, by default ``web``, through Consul's agent API, which must accept it."""
        response = await self.request("PUT", "/v1/agent/service/register", {"Name": "web", **body})
        assert response.status == 200, response.body
        return response

    async def request(
        self, method: str, path: str, body: Any = None, headers: dict[str, str] | None = None
    ) -> Response:
        """Send one request with the path unmodified. A ``body`` other than bytes is sent as JSON."""
        data = body if isinstance(body, bytes) or body is None else json.dumps(body).encode()
        url = URL(f"http://127.0.0.1:{self.port}{path}", encoded=True)
        headers = self.headers | (headers or {})
        payload = io.BytesIO(data) if data is not None and len(data) > 2**20 else data
        async with self.session.request(method, url, data=payload, headers=headers, allow_redirects=False) as response:
            return Response(response.status, response.headers, await response.read())

    @contextlib.asynccontextmanager
    async def watch(self, query: str = "", headers: dict[str, str] | None = None) -> AsyncIterator[Watch]:
        """Open a watch for the duration of the block."""
        url = URL(f"http://127.0.0.1:{self.port}/api/v1/watch{query}", encoded=True)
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


def make_server(registry: Any, settings: ApiSettings) -> Server:
    """Return the HTTP server of ``registry``. Plain nodes share one router, which is most of a server's cost."""
    is_plain = settings.link is None and settings.host is None
    with mock.patch.object(app, "Router", _shared_router if is_plain else Router):
        return make_app(registry, resolver=EchoResolver(), settings=settings)


_routers: list[Router] = []


def _shared_router(routes: Iterable[Route]) -> Router:
    if not _routers:
        _routers.append(Router(routes))
    return _routers[0]


def bound_socket() -> socket.socket:
    """Return a listening socket on a free loopback port."""
    bound = socket.create_server(("127.0.0.1", 0))
    bound.setblocking(False)
    return bound


@contextlib.asynccontextmanager
async def serving(
    registry: Any, anonymous: str = "operate", own: Token | None = None, rate_limit: int = 0, **more: Any
) -> AsyncIterator[Client]:
    """Serve ``registry`` and yield a client. ``anonymous`` is the permission of requests without a token."""
    bound = bound_socket()
    settings = ApiSettings("cluster.local", frozenset({"n1.example.org"}), anonymous, own, rate_limit, **more)
    server = make_server(registry, settings)
    runner = await serve(server, [bound], shutdown_timeout_s=0.2)
    try:
        async with aiohttp.ClientSession(cookie_jar=aiohttp.DummyCookieJar()) as session:
            yield Client(session, bound.getsockname()[1], server)
    finally:
        await _stop_accepting(runner)
        await runner.cleanup()


async def _stop_accepting(runner: Any) -> None:
    """Let the accepted connections reach the server. asyncio leaks those that have not when a listener closes."""
    loop = asyncio.get_running_loop()
    if not isinstance(loop, asyncio.SelectorEventLoop):  # uvloop, which the daemon uses, closes them
        return
    for site in runner.sites:
        for listening in site.listener.sockets:
            loop.remove_reader(listening.fileno())
    for _ in range(3):  # asyncio creates the transport, calls connection_made, and starts aiohttp's task
        await asyncio.sleep(0)
