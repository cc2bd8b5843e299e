"""The xDS server of a node: admission, authentication and timeouts. It is off unless ``xds.listen`` is set."""

import asyncio
import contextlib
import logging
import time
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from socket import socket
from ssl import SSLContext
from typing import Final

from h2.exceptions import H2Error

from discovery.api.auth import Authorizer
from discovery.api.http import listeners
from discovery.base import limits
from discovery.base.access import acl
from discovery.base.access.acl import Access, permission_error
from discovery.base.errors import Forbidden, Overloaded, RegistryError, Unauthorized
from discovery.base.mappings import add_counts
from discovery.base.system import resources
from discovery.base.traffic.selection import Position
from discovery.cluster.registry.agent_directory import AgentDirectory
from discovery.cluster.registry.served import ServedRegistry
from discovery.host.agent.view import HostView
from discovery.integrations.envoy.xds import grpc
from discovery.integrations.envoy.xds.connection import Connection, GrpcCall
from discovery.integrations.envoy.xds.grpc import Code, GrpcError
from discovery.integrations.envoy.xds.messages import CLUSTER, ENDPOINTS, LISTENER, ROUTES
from discovery.integrations.envoy.xds.resource_cache import ResourceCache
from discovery.integrations.envoy.xds.stream import Stream

logger: Final = logging.getLogger(__name__)
logging.getLogger("hpack").setLevel(logging.INFO)  # at DEBUG it logs several lines per header

TICK_S: Final = 1.0
REFUSAL_LOG_INTERVAL_S: Final = 10.0
_NOWHERE: Final = Position()
AGGREGATED: Final = "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources"
METHODS: Final = {
    AGGREGATED: "",
    "/envoy.service.cluster.v3.ClusterDiscoveryService/StreamClusters": CLUSTER,
    "/envoy.service.endpoint.v3.EndpointDiscoveryService/StreamEndpoints": ENDPOINTS,
    "/envoy.service.listener.v3.ListenerDiscoveryService/StreamListeners": LISTENER,
    "/envoy.service.route.v3.RouteDiscoveryService/StreamRoutes": ROUTES,
}
"""The resource type of each gRPC method; empty for the aggregated stream, which carries several."""


CODES: Final[dict[type[RegistryError], Code]] = {
    Unauthorized: Code.UNAUTHENTICATED,
    Forbidden: Code.PERMISSION_DENIED,
    Overloaded: Code.RESOURCE_EXHAUSTED,
}


class Server:
    """The xDS connections and streams of a node.

    Args:
        zone: the DNS suffix served.
        authorizer: authenticates clients; ``None`` lets every client read everything.
        now: returns monotonic seconds.
        position: the position of this agent, and so of its clients.

    Attributes:
        input_bytes: received bytes that are not yet complete, processed HTTP/2 frames.
        unread_bytes: buffered bytes of requests that are incomplete or not yet processed.
        refused: the number of connections and streams rejected because of a limit.
        ends: the number of ended streams, by reason.
        responses: the number of responses sent, by type.
        rejections: the number of responses that clients rejected (NACKs), by type.
    """

    def __init__(
        self,
        registry: ServedRegistry,
        zone: str,
        authorizer: Authorizer | None,
        now: Callable[[], float] = time.monotonic,
        position: Position = _NOWHERE,
    ) -> None:
        self.cache: Final = ResourceCache(registry, zone, position)
        self._view: Final = HostView.of(registry)
        self._local_cache: Final = ResourceCache(registry, zone, position, self._view)
        self.agents: Final = AgentDirectory.of(registry)
        self.node_id: Final = registry.node_id
        self.now: Final = now
        self.input_bytes = self.unread_bytes = 0
        self.refused = 0
        self._refusal_logged_at = float("-inf")
        self.ends = Counter[str]()
        self.responses = Counter[str]()
        self.rejections = Counter[str]()
        self._registry: Final = registry
        self._authorizer: Final = authorizer
        self._connections: Final[dict[str, dict[Connection, None]]] = {}
        self._pending_input: Final[dict[Connection, None]] = {}  # connections with buffered input, in round-robin order
        self._streams: Final[dict[GrpcCall, Stream]] = {}
        self._stream_counts: Final[Counter[str]] = Counter()  # by client address
        self._servers: list[listeners.Listener] = []

    # Lifecycle

    async def start(self, sockets: Iterable[socket], tls: SSLContext | None = None) -> None:
        """Serve on bound sockets. The caller must also run :meth:`watch`."""
        for bound in sockets:
            self._servers += await listeners.listen(bound, lambda: Connection(self), tls)

    async def stop(self) -> None:
        """Stop serving, and tell all clients to reconnect to another node."""
        for server in self._servers:
            server.close()
        for call in list(self._streams):
            call.end(GrpcError(Code.UNAVAILABLE, "this node is shutting down; use another node", "shutdown"))
        for connection in self._all_connections():
            connection.go_away()

    # Connections

    def admit(self, connection: Connection) -> bool:
        """Register a new connection. Return false if it would exceed a limit."""
        if reason := self._connection_limit(connection.peer):
            self.refuse(connection.peer, reason)
            return False
        self._connections.setdefault(connection.peer, {})[connection] = None
        return True

    def _connection_limit(self, peer: str) -> str:
        """Describe the limit that leaves no room for another connection, if any."""
        count = self.connection_count
        if len(self._connections.get(peer, ())) >= limits.XDS_CONNECTIONS_PER_CLIENT_MAX:
            return f"that address has reached its limit of {limits.XDS_CONNECTIONS_PER_CLIENT_MAX} connections"
        if count >= limits.XDS_CONNECTIONS_MAX:
            return f"this server has reached its limit of {limits.XDS_CONNECTIONS_MAX} connections"
        if resources.is_used_up(count, limits.XDS_CONNECTIONS_MAX, resources.XDS_SHARE):
            return "xDS may use only a quarter of the limit of open files; raise LimitNOFILE (ulimit -n)"
        return ""

    def refuse(self, peer: str, reason: str) -> None:
        """Count a connection or stream that a limit has rejected, and log it unless another was logged recently."""
        self.refused += 1
        if self.now() - self._refusal_logged_at >= REFUSAL_LOG_INTERVAL_S:
            self._refusal_logged_at = self.now()
            logger.warning("refusing xDS client %s (refusals so far: %d): %s", peer, self.refused, reason)

    def remove_connection(self, connection: Connection) -> None:
        """Forget a closed connection."""
        peer_connections = self._connections.get(connection.peer, {})
        peer_connections.pop(connection, None)
        if not peer_connections:
            self._connections.pop(connection.peer, None)

    def schedule_input(self, connection: Connection) -> None:
        """Queue a connection that has received data."""
        if not self._pending_input:
            asyncio.get_running_loop().call_soon(self._process_input)
        self._pending_input[connection] = None

    def _process_input(self) -> None:
        """Process one slice of one connection's input.

        Round-robin order keeps a flooding client from starving others.
        """
        connection = next(iter(self._pending_input))
        del self._pending_input[connection]
        try:
            if connection.process_input():
                self._pending_input[connection] = None
        except Exception:
            logger.exception("internal error in an xDS connection; please report this")
            connection.abort()
        if self._pending_input:
            asyncio.get_running_loop().call_soon(self._process_input)

    @property
    def connection_count(self) -> int:
        """The number of open connections."""
        return sum(map(len, self._connections.values()))

    @property
    def stream_count(self) -> int:
        """The number of open streams."""
        return len(self._streams)

    def _all_connections(self) -> list[Connection]:
        return [connection for group in self._connections.values() for connection in group]

    # Streams

    def open(self, call: GrpcCall) -> None:
        """Start serving a new call. Raises GrpcError."""
        headers = call.headers
        path = headers.get(":path", "")
        if not headers.get("content-type", "").startswith(grpc.CONTENT_TYPE):
            raise GrpcError(Code.INVALID_ARGUMENT, f"content-type must be {grpc.CONTENT_TYPE}")
        if path not in METHODS:
            raise GrpcError(
                Code.UNIMPLEMENTED, f"{path[:200]} is not implemented; supported methods: {', '.join(METHODS)}"
            )
        if self._registry.removal:
            raise GrpcError(Code.UNAVAILABLE, self._registry.removal)
        total_max, client_max = limits.XDS_STREAMS_MAX, limits.XDS_STREAMS_PER_CLIENT_MAX
        if len(self._streams) >= total_max or self._stream_counts[call.peer] >= client_max:
            reason = f"too many streams are open; the limits are {client_max} per address and {total_max} in all"
            self.refuse(call.peer, reason)
            raise GrpcError(Code.RESOURCE_EXHAUSTED, reason)
        source = "" if path == AGGREGATED else headers.get(":authority", "")
        call.accept()
        stream = self._streams[call] = Stream(self, call, METHODS[path], source)
        self._stream_counts[call.peer] += 1
        call.on_input = stream.wake
        call.task = asyncio.get_running_loop().create_task(self._run(call, stream))

    def cache_for(self, address: str) -> ResourceCache:
        """Return the resources that the client with this IP address gets."""
        hosts = self.agents.hosts
        is_local = hosts.own is not None and hosts.of_caller(address) is hosts.own
        return self._local_cache if is_local else self.cache

    async def authenticate(self, token: str) -> Access:
        """Return the permissions of a token, or the anonymous ones. Raises Unauthorized or Forbidden."""
        if self._authorizer is None:
            return acl.FULL
        access = await self._authorizer.authenticate(token)
        if not access.allows_any("read"):
            raise permission_error(access, "read", "anything")
        return access

    def watch_token(self, access: Access, call: GrpcCall) -> AbstractContextManager[None]:
        """Return a context in which the call ends as soon as its token expires or is revoked."""
        if self._authorizer is None:
            return contextlib.nullcontext()
        error = GrpcError(Code.UNAUTHENTICATED, "the token has expired or was revoked")
        return self._authorizer.on_token_invalid(access, lambda: call.end(error))

    async def _run(self, call: GrpcCall, stream: Stream) -> None:
        try:
            await stream.run()
            call.end(GrpcError(Code.OK, "", "gone"))
        except GrpcError as error:
            call.end(error)
        except RegistryError as error:
            call.end(GrpcError(CODES.get(type(error), Code.UNAVAILABLE), error.detail))
        except H2Error as error:  # the client closed the stream, and h2 noticed it first
            call.end(GrpcError(Code.UNAVAILABLE, str(error), "gone"))
        except Exception as unexpected:
            logger.exception("internal error in an xDS stream; please report this")
            call.end(GrpcError(Code.INTERNAL, f"internal error ({type(unexpected).__name__}); see the node's log"))

    def stream_ended(self, call: GrpcCall, reason: str) -> None:
        """Forget an ended stream and count it. ``reason`` is a metric label; ``gone`` means that the client left."""
        del self._streams[call]
        add_counts(self._stream_counts, [call.peer], -1)
        self.ends[reason] += 1
        if reason != "gone":
            logger.info("xDS stream to %s ended: %s", call.peer, reason)

    # Timeouts

    def stale_error(self, stream: Stream) -> GrpcError | None:
        """Return the status that ends a stream if this node may be stale, or ``None`` if it had a leader recently."""
        if self._registry.staleness_ms() < limits.XDS_STALE_S_MAX * 1000:
            return None
        if stream.cache is self._local_cache and self._view.has_news:
            return None
        text = "this node has lost contact with the leader and may be stale: try another node"
        return GrpcError(Code.UNAVAILABLE, text, "stale")

    async def watch(self) -> None:
        """Periodically end unacknowledged streams, streams on a stale node, and idle or dead connections."""
        while True:
            await asyncio.sleep(TICK_S)
            self._check_clients()

    def _check_clients(self) -> None:
        # Inside `watch`, the variables of these loops would keep the last client in memory after it has left.
        self.cache.review_marks()  # the host's view does that for local clients
        now = self.now()
        for call, stream in list(self._streams.items()):
            is_new = now - stream.opened < limits.XDS_STALE_S_MAX
            stale = None if is_new else self.stale_error(stream)
            if self._registry.removal:
                call.end(GrpcError(Code.UNAVAILABLE, self._registry.removal, "shutdown"))
            elif stale is not None:
                call.end(stale)
            elif stream.ack_overdue(now):
                text = f"no ACK or NACK received within {limits.XDS_ANSWER_S_MAX:.0f} s"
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
