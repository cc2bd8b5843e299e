"""One stream of an Envoy: requests in, responses out, of one type or (aggregated) of several.

Of each type one response is under way at a time: what changes before the client has accepted or refused it comes with
the next one. So nothing is queued for a slow client, and who does not answer for long is cut off.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final

from discovery import limits
from discovery.api.schema.codec import excerpt
from discovery.api.xds import messages
from discovery.api.xds.grpc import Code, GrpcError
from discovery.api.xds.messages import CLUSTER, ENDPOINTS, Request
from discovery.api.xds.protobuf import Malformed
from discovery.api.xds.subscription import ClusterSubscription, EndpointSubscription, Subscription
from discovery.core.acl import Access

if TYPE_CHECKING:
    from discovery.api.xds.connection import GrpcCall
    from discovery.api.xds.server import Server

log: Final = logging.getLogger(__name__)

REASON_CHARS_MAX: Final = 1_000


class TypeState:
    """What is under way of one type.

    Attributes:
        nonce: of the last response.
        since: when that was sent, while no answer to it has come.
        refused: why the client refused one last.
    """

    __slots__ = ("count", "last_nack", "sent_at", "subscription")

    def __init__(self, subscription: Subscription) -> None:
        self.subscription: Final = subscription
        self.count = 0
        self.sent_at: float | None = None
        self.last_nack = ""

    @property
    def nonce(self) -> str:
        """The nonce of the last response."""
        return str(self.count) if self.count else ""


class Stream:
    """A conversation.

    Args:
        type_url: the one type that it is about; empty: each request says it.
        source: the name of the cluster by which the client reaches us; empty for an aggregated stream.

    Attributes:
        opened: monotonic time of its begin.
    """

    def __init__(self, server: Server, exchange: GrpcCall, type_url: str, source: str) -> None:
        self._server: Final = server
        self._call: Final = exchange
        self._type: Final = type_url
        self._source: Final = source
        self._access = Access(())
        self._states: Final[dict[str, TypeState]] = {}
        self.opened: Final = server.now()
        self._wakeup: Final = asyncio.Event()
        self._node = ""

    def wake(self) -> None:
        """There is something to do."""
        self._wakeup.set()

    def ack_overdue(self, now: float) -> bool:
        """Whether the client has owed an answer for too long."""
        oldest = min((talk.sent_at for talk in self._states.values() if talk.sent_at is not None), default=now)
        return now - oldest >= limits.XDS_ANSWER_S_MAX

    async def run(self) -> None:
        """Talk until the client goes. Raises Ended, Overloaded, Unauthorized, Forbidden."""
        self._access = await self._server.authenticate(self._call)
        with self._server.watch_token(self._access, self._call):
            await self._serve()

    async def _serve(self) -> None:
        try:
            while not self._call.finished:
                await self._wakeup.wait()
                self._wakeup.clear()
                await self._server.cache.yield_turn()
                while (data := self._call.next_message()) is not None:
                    await self._on_request(_decode_request(data))
                    await self._server.cache.yield_turn()  # thousands of names are some 10 ms of work
                for type_url, talk in list(self._states.items()):
                    await self._send_response(type_url, talk)
        finally:
            for talk in self._states.values():
                talk.subscription.close()
            self._states.clear()  # subscriptions refer back to this stream

    async def _on_request(self, request: Request) -> None:
        self._node = request.node or self._node
        type_url = request.type_url or self._type
        talk = self._states.get(type_url) or self._subscribe(type_url, request.version)
        if talk.count and request.nonce != talk.nonce:
            return  # it was sent before the last response was read; the answer to that says all that this one does
        answered, talk.sent_at = talk.sent_at is not None, None
        if request.error is not None:
            self._on_nack(type_url, talk, request.error)
        if not await talk.subscription.set_names(request.names) and not answered:
            talk.subscription.resend()  # neither an answer nor another wish: it has lost what it had

    def _subscribe(self, type_url: str, version: str) -> TypeState:
        if type_url not in (self._type or type_url,) or type_url not in (CLUSTER, ENDPOINTS):
            known = self._type or f"{CLUSTER} and {ENDPOINTS}"
            raise GrpcError(Code.INVALID_ARGUMENT, f"type_url must be {known} here, not {excerpt(type_url)}")
        if version and (lost := self._server.stale_error()):
            raise lost  # the client knows something already, from a node that may have known more
        book = self._server.cache
        subscription: Subscription = (
            EndpointSubscription(book, self, self._access)
            if type_url == ENDPOINTS
            else ClusterSubscription(book, self, self._access, self._source)
        )
        talk = self._states[type_url] = TypeState(subscription)
        return talk

    def _on_nack(self, type_url: str, talk: TypeState, why: str) -> None:
        _count(self._server.rejections, type_url)
        talk.subscription.on_nack()
        if why == talk.last_nack:
            return  # said already; what changes often is refused as often
        talk.last_nack = why
        log.warning(
            "Envoy %s (%s) refuses response %s of %s and keeps what it had: %s",
            excerpt(self._node), self._call.peer, talk.nonce, type_url.rpartition(".")[2], why[:REASON_CHARS_MAX],
        )  # fmt: skip

    async def _send_response(self, type_url: str, talk: TypeState) -> None:
        if talk.sent_at is not None:
            return
        reply = await talk.subscription.next_update()
        if reply is None:
            return
        talk.count += 1
        talk.sent_at = self._server.now()
        _count(self._server.responses, type_url)
        head = messages.envelope(type_url, f"{reply.version:016x}", talk.nonce, self._server.node_id)
        await self._call.send([head, *reply.parts])


def _count(counts: dict[str, int], type_url: str) -> None:
    counts[type_url] = counts.get(type_url, 0) + 1


def _decode_request(data: bytes) -> Request:
    try:
        return messages.decode_request(data)
    except Malformed as error:
        raise GrpcError(Code.INVALID_ARGUMENT, f"no DiscoveryRequest: {error}") from None
