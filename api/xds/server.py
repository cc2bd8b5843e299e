"""Who may open a stream, and for how long: the xDS server of a node, off unless ``xds.listen`` names an address."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from itertools import chain
from socket import socket
from ssl import SSLContext
from typing import Final, Protocol

from h2.exceptions import H2Error

from discovery import limits
from discovery.api.auth import Authorizer, bearer_token
from discovery.api.http.accepting import listeners
from discovery.api.request.context import permission_error
from discovery.api.xds import grpc
from discovery.api.xds.connection import Connection, GrpcCall
from discovery.api.xds.grpc import Code, GrpcError
from discovery.api.xds.messages import CLUSTER, ENDPOINTS
from discovery.api.xds.resource_cache import CatalogSource, ResourceCache
from discovery.api.xds.stream import Stream
from discovery.core import acl
from discovery.core.acl import Access
from discovery.errors import Forbidden, Overloaded, RegistryError, Unauthorized

log: Final = logging.getLogger(__name__)
logging.getLogger("hpack").setLevel(logging.INFO)  # below it says several lines about each header

TICK_S: Final = 1.0
AGGREGATED: Final = "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources"
METHODS: Final = {
    AGGREGATED: "",
    "/envoy.service.cluster.v3.ClusterDiscoveryService/StreamClusters": CLUSTER,
    "/envoy.service.endpoint.v3.EndpointDiscoveryService/StreamEndpoints": ENDPOINTS,
}
"""The type that a stream is about, by its path; empty: several."""


CODES: Final[dict[type[RegistryError], Code]] = {
    Unauthorized: Code.UNAUTHENTICATED,
    Forbidden: Code.PERMISSION_DENIED,
    Overloaded: Code.RESOURCE_EXHAUSTED,
}


class Registry(CatalogSource, Protocol):
    """Whose catalogue is told, and how old it is."""

    def staleness_ms(self) -> int:
        """Milliseconds since this node last heard from a leader."""


class Server:
    """All streams of a node.

    Args:
        zone: the DNS suffix served.
        gate: who may read what; ``None``: everybody all.
        now: monotonic seconds.

    Attributes:
        unread_bytes: of requests that are not whole or wait for their turn.
        refused: connections and streams that were too many.
        ends: how many streams ended, by reason.
        responses: how many were sent, by type.
        rejections: how many of them a client refused, by type.
    """

    def __init__(
        self, registry: Registry, zone: str, gate: Authorizer | None, now: Callable[[], float] = time.monotonic
    ) -> None:
        self.cache: Final = ResourceCache(registry, zone)
        self.node_id: Final = registry.node_id
        self.now: Final = now
        self.unread_bytes = 0
        self.refused = 0
        self.ends: Final[dict[str, int]] = {}
        self.responses: Final[dict[str, int]] = {}
        self.rejections: Final[dict[str, int]] = {}
        self._registry: Final = registry
        self._gate: Final = gate
        self._connections: Final[dict[str, dict[Connection, None]]] = {}
        self._pending_input: Final[dict[Connection, None]] = {}  # whose words wait to be taken up
        self._streams: Final[dict[GrpcCall, Stream]] = {}
        self._servers: list[asyncio.Server] = []

    # Its life

    async def start(self, sockets: Iterable[socket], tls: SSLContext | None = None) -> None:
        """Answer on bound sockets; :meth:`watch` must run beside it."""
        loop = asyncio.get_running_loop()
        within_s = None if tls is None else limits.HTTP_HANDSHAKE_S_MAX
        self._servers = [
            await loop.create_server(lambda: Connection(self), sock=one, ssl=tls, ssl_handshake_timeout=within_s)
            for one in chain.from_iterable(map(listeners, sockets))
        ]

    async def stop(self) -> None:
        """Send all to another node, and end."""
        for server in self._servers:
            server.close()
        for call in list(self._streams):
            call.end(GrpcError(Code.UNAVAILABLE, "this node is ending: go on at another", "shutdown"))
        for connection in self._all_connections():
            connection.go_away()

    # Connections

    def admit(self, connection: Connection) -> bool:
        """Whether there is room for one more."""
        mine = self._connections.get(connection.peer, {})
        if self.connection_count >= limits.XDS_CONNECTIONS_MAX or len(mine) >= limits.XDS_CONNECTIONS_PER_CLIENT_MAX:
            self.refused += 1
            return False
        self._connections.setdefault(connection.peer, {})[connection] = None
        return True

    def remove_connection(self, connection: Connection) -> None:
        """It was closed."""
        mine = self._connections.get(connection.peer, {})
        mine.pop(connection, None)
        if not mine:
            self._connections.pop(connection.peer, None)

    def schedule_input(self, connection: Connection) -> None:
        """A client has said something: it has its turn after those who did so before it."""
        if not self._pending_input:
            asyncio.get_running_loop().call_soon(self._process_input)
        self._pending_input[connection] = None

    def _process_input(self) -> None:
        """Take up some of what one client has said; whoever floods us waits for all others each time."""
        connection = next(iter(self._pending_input))
        del self._pending_input[connection]
        try:
            if connection.process_input():
                self._pending_input[connection] = None
        except Exception:
            log.exception("defect in a connection to xDS: report it")
            connection.abort()
        if self._pending_input:
            asyncio.get_running_loop().call_soon(self._process_input)

    @property
    def connection_count(self) -> int:
        """Open connections."""
        return sum(map(len, self._connections.values()))

    @property
    def stream_count(self) -> int:
        """Open streams."""
        return len(self._streams)

    def _all_connections(self) -> list[Connection]:
        return [connection for mine in self._connections.values() for connection in mine]

    # Streams

    def open(self, call: GrpcCall) -> None:
        """Take up a call. Raises Ended."""
        headers = call.headers
        path = headers.get(":path", "")
        if not headers.get("content-type", "").startswith(grpc.CONTENT_TYPE):
            raise GrpcError(Code.INVALID_ARGUMENT, f"content-type must be {grpc.CONTENT_TYPE}")
        if path not in METHODS:
            raise GrpcError(Code.UNIMPLEMENTED, f"{path[:200]} is not spoken here, but {_supported_methods()}")
        mine = sum(len(connection.calls) for connection in self._connections.get(call.peer, ()))
        if len(self._streams) >= limits.XDS_STREAMS_MAX or mine > limits.XDS_STREAMS_PER_CLIENT_MAX:
            self.refused += 1
            raise GrpcError(Code.RESOURCE_EXHAUSTED, "too many streams are open")
        source = "" if path == AGGREGATED else headers.get(":authority", "")
        call.accept()
        stream = self._streams[call] = Stream(self, call, METHODS[path], source)
        call.on_input = stream.wake
        call.task = asyncio.get_running_loop().create_task(self._run(call, stream))

    async def authenticate(self, call: GrpcCall) -> Access:
        """What the client may read. Raises Unauthorized, Forbidden."""
        if self._gate is None:
            return acl.FULL
        access = await self._gate.authenticate(bearer_token(call.headers.get("authorization", "")))
        if not access.allows_any("read"):
            raise permission_error(access, "read", "anything")
        return access

    def watch_token(self, access: Access, call: GrpcCall) -> AbstractContextManager[None]:
        """Have the call end once the token that it showed is worth nothing, within the block."""
        over = GrpcError(Code.UNAUTHENTICATED, "this token has expired, or was revoked")
        return (
            contextlib.nullcontext()
            if self._gate is None
            else self._gate.on_token_invalid(access, lambda: call.end(over))
        )

    async def _run(self, call: GrpcCall, stream: Stream) -> None:
        try:
            await stream.run()
            call.end(GrpcError(Code.OK, "", "gone"))
        except GrpcError as problem:
            call.end(problem)
        except RegistryError as problem:
            call.end(GrpcError(CODES.get(type(problem), Code.UNAVAILABLE), problem.detail))
        except H2Error as problem:  # the client has ended it, and h2 knew it first
            call.end(GrpcError(Code.UNAVAILABLE, str(problem), "gone"))
        except Exception as defect:
            log.exception("defect in a stream of xDS: report it")
            call.end(GrpcError(Code.INTERNAL, f"the node failed ({type(defect).__name__}); its log says more"))

    def stream_ended(self, call: GrpcCall, reason: str) -> None:
        """A stream ended."""
        del self._streams[call]
        self.ends[reason] = self.ends.get(reason, 0) + 1
        if reason != "gone":
            log.info("a stream of xDS to %s ended: %s", call.peer, reason)

    # Time

    def stale_error(self) -> GrpcError | None:
        """How a stream ends while this node knows too little; ``None``: it has a leader, or had one a moment ago."""
        if self._registry.staleness_ms() < limits.XDS_STALE_S_MAX * 1000:
            return None
        text = "this node has not heard from a leader for a while: another may know more"
        return GrpcError(Code.UNAVAILABLE, text, "stale")

    async def watch(self) -> None:
        """End streams whose client owes an answer, or may hear more elsewhere, and connections that nobody uses."""
        while True:
            await asyncio.sleep(TICK_S)
            now = self.now()
            lost = self.stale_error()
            for call, stream in list(self._streams.items()):
                if lost and now - stream.opened >= limits.XDS_STALE_S_MAX:
                    call.end(lost)
                elif stream.ack_overdue(now):
                    text = f"a response was neither accepted nor refused for {limits.XDS_ANSWER_S_MAX:.0f} s"
                    call.abort(GrpcError(Code.RESOURCE_EXHAUSTED, text, "slow_reader"))
            for connection in self._all_connections():
                _check_idle(connection, now)


def _check_idle(connection: Connection, now: float) -> None:
    if now - connection.last_received >= 2 * limits.XDS_SILENT_S_MAX:
        connection.abort()
    elif not connection.calls and now - connection.last_used >= limits.XDS_IDLE_S_MAX:
        connection.go_away()
    elif now - connection.last_received >= limits.XDS_SILENT_S_MAX:
        connection.ping()


def _supported_methods() -> str:
    return ", ".join(METHODS)
