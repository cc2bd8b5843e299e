"""An xDS server on the fake registry of the API tests, and a minimal Envoy client."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager
from typing import Any

import msgspec
import pytest
from envoy.config.cluster.v3.cluster_pb2 import Cluster
from envoy.config.endpoint.v3.endpoint_pb2 import ClusterLoadAssignment
from envoy.config.listener.v3.listener_pb2 import Listener
from envoy.config.route.v3.route_pb2 import RouteConfiguration
from envoy.service.discovery.v3.discovery_pb2 import DiscoveryRequest, DiscoveryResponse
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived, ResponseReceived, StreamEnded, TrailersReceived

from discovery.api.auth import Authorizer
from discovery.base.access import acl
from discovery.base.access.acl import Access
from discovery.base.command import Deregister, Register, SetService, SetStatus
from discovery.base.model import Instance, Port, Service
from discovery.integrations.envoy.xds import server
from discovery.integrations.envoy.xds.messages import CLUSTER, ENDPOINTS, LISTENER, ROUTES

WAIT_S = 30.0
KINDS = {CLUSTER: Cluster, ENDPOINTS: ClusterLoadAssignment, LISTENER: Listener, ROUTES: RouteConfiguration}


class Response(msgspec.Struct):
    """A decoded DiscoveryResponse.

    ``resources`` maps each name to its endpoints as (priority, host, port, health), or to the decoded message.
    """

    version: str = ""
    nonce: str = ""
    type_url: str = ""
    node: str = ""
    resources: dict[str, Any] = {}


def read(data: bytes) -> Response:
    message = DiscoveryResponse.FromString(data)
    response = Response(message.version_info, message.nonce, message.type_url, message.control_plane.identifier)
    for packed in message.resources:
        assert packed.type_url == response.type_url
        resource = KINDS[packed.type_url].FromString(packed.value)
        if packed.type_url != ENDPOINTS:
            assert resource.name not in response.resources
            response.resources[resource.name] = resource
            continue
        assert resource.cluster_name not in response.resources
        response.resources[resource.cluster_name] = [
            (group.priority, address.address, address.port_value, endpoint.health_status)
            for group in resource.endpoints
            for endpoint in group.lb_endpoints
            for address in [endpoint.endpoint.address.socket_address]
        ]
    return response


class Envoy:
    """A client with one stream on its own connection. It sends no ACK unless the test calls :meth:`accept`."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer
        self.http = H2Connection(H2Configuration(header_encoding="utf-8"))
        self.http.initiate_connection()
        self.id = 1
        self.data = b""
        self.reading = True  # whether to replenish the flow control window
        self.trailers: dict[str, str] = {}
        self.ended = False

    def open(self, path: str = server.AGGREGATED, flushed: bool = True, **headers: str) -> None:
        defaults = {":method": "POST", ":path": path, ":scheme": "http", ":authority": "discovery", "te": "trailers"}
        self.http.send_headers(self.id, list({**defaults, "content-type": "application/grpc", **headers}.items()))
        if flushed:
            self.flush()

    def flush(self) -> None:
        self.writer.write(self.http.data_to_send())

    def raw(self, data: bytes) -> None:
        """Send raw bytes on the stream."""
        self.http.send_data(self.id, data)
        self.flush()

    def send(
        self,
        type_url: str,
        *names: str,
        version: str = "",
        nonce: str = "",
        error: str = "",
        node: str = "",
        metadata: dict[str, Any] | None = None,
        user_agent: str = "",
    ) -> None:
        data = DiscoveryRequest(
            type_url=type_url,
            resource_names=names,
            version_info=version,
            response_nonce=nonce,
            error_detail={"message": error} if error else None,
            node={"id": node, "metadata": metadata, "user_agent_name": user_agent},
        ).SerializeToString()
        self.raw(b"\0" + len(data).to_bytes(4) + data)

    def accept(self, response: Response, *names: str) -> None:
        self.send(response.type_url, *names, version=response.version, nonce=response.nonce)

    async def receive(self) -> Response:
        """Return the next response."""
        while (size := int.from_bytes(self.data[1:5]) + 5) > len(self.data) or len(self.data) < 5:
            assert not self.ended, self.trailers
            await self.read_frames()
        message, self.data = self.data[5:size], self.data[size:]
        return read(message)

    async def end(self) -> dict[str, str]:
        """Wait until the stream ends, and return its trailers."""
        while not self.ended:
            await self.read_frames()
        return self.trailers

    async def read_frames(self) -> None:
        data = await asyncio.wait_for(self.reader.read(65_536), WAIT_S)
        self.ended |= not data
        for event in self.http.receive_data(data):
            if isinstance(event, DataReceived):
                self.data += event.data
                if self.reading:
                    self.http.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
            elif isinstance(event, ResponseReceived | TrailersReceived):
                self.trailers.update(event.headers)
            elif isinstance(event, StreamEnded):
                self.ended = True
        self.flush()

    async def receives_nothing(self) -> bool:
        """Return whether no response arrives during several PING round trips."""
        before = len(self.data)
        for _ in range(10):  # a stream needs a few event loop iterations to process a request
            self.http.ping(b"12345678")
            self.flush()
            await self.read_frames()
        return len(self.data) == before


class Xds:
    """An xDS server with a fake clock, and its clients."""

    def __init__(self, registry: Any, gate: Authorizer | None) -> None:
        self.server = server.Server(registry, "cluster.local", gate, lambda: self.now)
        self.now = 1000.0
        self.port = 0
        self._writers: list[asyncio.StreamWriter] = []

    async def connect(self) -> Envoy:
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        self._writers.append(writer)
        return Envoy(reader, writer)

    async def envoy(self, path: str = server.AGGREGATED) -> Envoy:
        """Return a client with an open stream."""
        client = await self.connect()
        client.open(path)
        return client

    async def close(self) -> None:
        await self.server.stop()
        for writer in self._writers:
            writer.close()


@contextlib.asynccontextmanager
async def serving(registry: Any, gate: Authorizer | None = None) -> AsyncIterator[Xds]:
    xds = Xds(registry, gate)
    bound = socket.create_server(("127.0.0.1", 0))
    bound.setblocking(False)
    xds.port = bound.getsockname()[1]
    await xds.server.start([bound])
    watch_task = asyncio.get_running_loop().create_task(xds.server.watch())
    try:
        yield xds
    finally:
        watch_task.cancel()
        await xds.close()


@pytest.fixture
async def xds(registry: Any) -> AsyncIterator[Xds]:
    """An xDS server for ``registry``."""
    async with serving(registry) as running:
        yield running


@pytest.fixture
def xds_for(registry: Any) -> Callable[[str], AbstractAsyncContextManager[Xds]]:
    """Return a factory for servers on which anonymous clients have the given rule, or no permission."""
    return lambda rule: serving(
        registry, Authorizer(registry, Access([parsed] if (parsed := acl.parse_rule(rule)) else []), None)
    )


class Services:
    """A helper that writes instances directly to the registry."""

    def __init__(self, registry: Any) -> None:
        self.registry = registry

    async def put(
        self, service: str, id: str, host: str = "10.0.0.1", port: str = "http", namespace: str = "default", **more: Any
    ) -> None:
        instance = Instance(namespace, service, id, (host,), (Port(port, 80),), **more)
        await self.registry.write(Register(instance, True, None, True, 0, 0, 0))

    async def configure(self, service: str, **settings: Any) -> None:
        await self.registry.write(SetService(Service("default", service, **settings)))

    async def drain(self, service: str, id: str) -> None:
        await self.registry.write(SetStatus("default", service, id, "draining"))

    async def remove(self, service: str, id: str, namespace: str = "default") -> None:
        await self.registry.write(Deregister(namespace, service, id))


@pytest.fixture
def services(registry: Any) -> Services:
    return Services(registry)
