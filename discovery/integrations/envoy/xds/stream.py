"""One xDS stream: requests and responses for one resource type, or for several if the stream is aggregated.

At most one response per type is in flight. Changes made before the client's ACK or NACK go into the next response.
Nothing is therefore queued for a slow client, and a client that does not respond in time is disconnected.
"""

import asyncio
import contextlib
import logging
from typing import Final

import msgspec

from discovery.api.auth import bearer_token
from discovery.api.schema.codec import excerpt
from discovery.base import limits
from discovery.base.access.acl import Access
from discovery.base.traffic.reach import Viewpoint
from discovery.integrations.envoy.xds import messages
from discovery.integrations.envoy.xds.clusters import ClusterOptions
from discovery.integrations.envoy.xds.grpc import Code, GrpcError
from discovery.integrations.envoy.xds.messages import CLUSTER, EMPTY_TYPES, ENDPOINTS, LISTENER, ROUTES, Request
from discovery.integrations.envoy.xds.subscription import (
    WILDCARD,
    ClusterSubscription,
    EmptySubscription,
    EndpointSubscription,
    ListenerSubscription,
    RouteSubscription,
    Subscription,
)
lazy from discovery.integrations.envoy.xds.connection import GrpcCall
lazy from discovery.integrations.envoy.xds.server import Server

logger: Final = logging.getLogger(__name__)

JAVA_USER_AGENT: Final = "gRPC Java"
REASON_CHARS_MAX: Final = 1_000
TOKEN_REQUEST_BYTES_MAX: Final = 128 * 1024  # a larger request is not parsed before authentication
_TYPES: Final = (CLUSTER, ENDPOINTS, LISTENER, ROUTES)
"""The types that have resources, in the order of sending: a route follows the cluster that it names."""


class TypeState(msgspec.Struct):
    """The state of one resource type on a stream.

    Attributes:
        count: the number of responses sent.
        sent_at: when the last response was sent, or ``None`` once it has an ACK or NACK.
        last_nack: the error message of the last NACK.
    """

    subscription: Subscription
    count: int = 0
    sent_at: float | None = None
    last_nack: str = ""

    @property
    def nonce(self) -> str:
        """The nonce of the last response."""
        return str(self.count) if self.count else ""


class Stream:
    """An xDS stream with its subscriptions.

    Args:
        type_url: the only resource type of the stream; empty if each request names its type.
        source: the name of the cluster through which the client reaches this node; empty for an aggregated stream.

    Attributes:
        opened: monotonic time when the stream was opened.
    """

    def __init__(self, server: Server, call: GrpcCall, type_url: str, source: str) -> None:
        self._server: Final = server
        self._call: Final = call
        self.cache: Final = server.cache_for(call.address)
        self._type: Final = type_url
        self._source: Final = source
        self._access = Access(())
        self._states: Final[dict[str, TypeState]] = {}
        self.opened: Final = server.now()
        self._wakeup: Final = asyncio.Event()
        self._node = ""
        self._uses_routes = self._has_identity = self._is_java = False
        self._first: bytes | None = None  # read for its token, and not yet processed
        self._reported: Final[set[str]] = set()

    def wake(self) -> None:
        """Wake the stream's task."""
        self._wakeup.set()

    @property
    def viewpoint(self) -> Viewpoint | None:
        """The current viewpoint of the client's host."""
        return self._server.agents.hosts.viewpoint_of_caller(self._call.address)

    def report_missing(self, kind: str, name: str) -> None:
        """Log that the client requested a resource that cannot exist, once per stream and type."""
        if kind not in self._reported:
            self._reported.add(kind)
            logger.warning(
                "xDS client %r (%s) requested the %s %r, which this server does not provide",
                excerpt(self._node),
                self._call.peer,
                kind,
                excerpt(name),
            )

    def ack_overdue(self, now: float) -> bool:
        """Return whether a response has waited too long for an ACK or NACK."""
        oldest = min((state.sent_at for state in self._states.values() if state.sent_at is not None), default=now)
        return now - oldest >= limits.XDS_ANSWER_S_MAX

    async def run(self) -> None:
        """Serve until the client closes the stream. Raises GrpcError, Overloaded, Unauthorized or Forbidden."""
        token = bearer_token(self._call.headers.get("authorization", "")) or await self._metadata_token()
        self._access = await self._server.authenticate(token)
        self._call.is_authenticated = True
        with (
            self._server.watch_token(self._access, self._call),
            self._server.agents.on_new_viewpoint(self._call.address, self.wake),
        ):
            await self._serve()

    async def _metadata_token(self) -> str:
        """Wait briefly for the first request, and return the token in its node metadata, if any."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(limits.HTTP_HANDSHAKE_S_MAX):
                while self._first is None and not self._call.finished:
                    await self._wakeup.wait()
                    self._wakeup.clear()
                    await self.cache.yield_turn()
                    self._first = self._call.next_message()
        if self._first is None or len(self._first) > TOKEN_REQUEST_BYTES_MAX:
            return ""
        return messages.decode_request(self._first).token

    def _next_message(self) -> bytes | None:
        first, self._first = self._first, None
        return self._call.next_message() if first is None else first

    async def _serve(self) -> None:
        self.wake()
        try:
            while not self._call.finished:
                await self._wakeup.wait()
                self._wakeup.clear()
                await self.cache.yield_turn()
                while (data := self._next_message()) is not None:
                    await self._on_request(messages.decode_request(data))
                    await self.cache.yield_turn()
                for type_url in (*_TYPES, *EMPTY_TYPES):
                    if (state := self._states.get(type_url)) is not None:
                        await self._send_response(type_url, state)
        finally:
            for state in self._states.values():
                state.subscription.close()
            self._states.clear()  # subscriptions refer back to this stream

    async def _on_request(self, request: Request) -> None:
        self._node = request.node or self._node
        self._uses_routes |= request.uses_routes
        self._has_identity |= request.has_identity
        self._is_java |= request.user_agent == JAVA_USER_AGENT
        type_url = request.type_url or self._type
        state = self._states.get(type_url) or self._subscribe(type_url, request)
        if state.count and request.nonce != state.nonce:
            return  # stale nonce: the client's ACK or NACK of the latest response will supersede this request
        was_pending, state.sent_at = state.sent_at is not None, None
        if request.error is not None:
            self._on_nack(type_url, state, request.error)
        if not await state.subscription.set_names(request.names) and not was_pending:
            state.subscription.resend()  # neither an ACK nor a change of names, so the client has lost its state

    def _subscribe(self, type_url: str, request: Request) -> TypeState:
        if type_url not in (self._type or type_url,) or type_url not in (*_TYPES, *EMPTY_TYPES):
            expected = self._type or " or ".join(_TYPES)
            raise GrpcError(
                Code.INVALID_ARGUMENT, f"type_url must be {expected} on this stream, not {excerpt(type_url)}"
            )
        stale = self._server.stale_error(self) if request.version else None
        if stale is not None:
            raise stale  # the client's version may come from a node with newer state
        cache = self.cache
        subscription: Subscription
        if type_url == ENDPOINTS:
            subscription = EndpointSubscription(cache, self, self._access, is_java=self._is_java)
        elif type_url == CLUSTER:
            subscription = ClusterSubscription(
                cache, self, self._access, ClusterOptions(self._source, self._uses_routes, self._has_identity)
            )
        elif type_url == LISTENER:
            subscription = ListenerSubscription(cache, self, self._access)
        elif type_url == ROUTES:
            subscription = RouteSubscription(cache, self, self._access)
        else:
            subscription = EmptySubscription(cache, self, self._access)
            if name := next((name for name in request.names if name != WILDCARD), None):
                self.report_missing(type_url.rpartition(".")[2], name)
        state = self._states[type_url] = TypeState(subscription)
        return state

    def _on_nack(self, type_url: str, state: TypeState, reason: str) -> None:
        self._server.rejections[type_url] += 1
        state.subscription.on_nack()
        if reason == state.last_nack:
            return  # already logged; a resource that changes often would be rejected just as often
        state.last_nack = reason
        logger.warning(
            "Envoy %s (%s) rejected xDS response %s of type %s and keeps its previous configuration: %s",
            excerpt(self._node),
            self._call.peer,
            state.nonce,
            type_url.rpartition(".")[2],
            reason[:REASON_CHARS_MAX],
        )

    async def _send_response(self, type_url: str, state: TypeState) -> None:
        if state.sent_at is not None:
            return
        update = await state.subscription.next_update()
        if update is None:
            return
        state.count += 1
        state.sent_at = self._server.now()
        self._server.responses[type_url] += 1
        head = messages.envelope(type_url, f"{update.version:016x}", state.nonce, self._server.node_id)
        await self._call.send([head, *update.parts])
