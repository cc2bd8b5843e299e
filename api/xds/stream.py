"""One stream of an Envoy: requests in, responses out, of one type or (aggregated) of several.

Of each type one response is under way at a time: what changes before the client has accepted or refused it comes with
the next one. So nothing is queued for a slow client, and who does not answer for long is cut off.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final

from discovery import limits
from discovery.api.schema.codec import shown
from discovery.api.xds import messages
from discovery.api.xds.grpc import Code, Ended
from discovery.api.xds.messages import CLUSTER, ENDPOINTS, Request
from discovery.api.xds.protobuf import Malformed
from discovery.api.xds.subscription import Clusters, Endpoints, Subscription
from discovery.core.acl import Access

if TYPE_CHECKING:
    from discovery.api.xds.connection import Exchange
    from discovery.api.xds.server import Server

log: Final = logging.getLogger(__name__)

WHY_CHARS_MAX: Final = 1_000


class Talk:
    """What is under way of one type.

    Attributes:
        nonce: of the last response.
        since: when that was sent, while no answer to it has come.
        refused: why the client refused one last.
    """

    __slots__ = ("count", "refused", "since", "subscription")

    def __init__(self, subscription: Subscription) -> None:
        self.subscription: Final = subscription
        self.count = 0
        self.since: float | None = None
        self.refused = ""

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

    def __init__(self, server: Server, exchange: Exchange, type_url: str, source: str) -> None:
        self._server: Final = server
        self._exchange: Final = exchange
        self._type: Final = type_url
        self._source: Final = source
        self._access = Access(())
        self._talks: Final[dict[str, Talk]] = {}
        self.opened: Final = server.now()
        self._woken: Final = asyncio.Event()
        self._node = ""

    def wake(self) -> None:
        """There is something to do."""
        self._woken.set()

    def late(self, now: float) -> bool:
        """Whether the client has owed an answer for too long."""
        oldest = min((talk.since for talk in self._talks.values() if talk.since is not None), default=now)
        return now - oldest >= limits.XDS_ANSWER_S_MAX

    async def run(self) -> None:
        """Talk until the client goes. Raises Ended, Overloaded, Unauthorized, Forbidden."""
        self._access = await self._server.access(self._exchange)
        with self._server.watching(self._access, self._exchange):
            await self._talk()

    async def _talk(self) -> None:
        try:
            while not self._exchange.finished:
                await self._woken.wait()
                self._woken.clear()
                await self._server.book.breath()
                while (data := self._exchange.next()) is not None:
                    await self._take(_read(data))
                    await self._server.book.breath()  # thousands of names are some 10 ms of work
                for type_url, talk in list(self._talks.items()):
                    await self._reply(type_url, talk)
        finally:
            for talk in self._talks.values():
                talk.subscription.close()
            self._talks.clear()  # subscriptions refer back to this stream

    async def _take(self, request: Request) -> None:
        self._node = request.node or self._node
        type_url = request.type_url or self._type
        talk = self._talks.get(type_url) or self._begin(type_url, request.version)
        if talk.count and request.nonce != talk.nonce:
            return  # it was sent before the last response was read; the answer to that says all that this one does
        answered, talk.since = talk.since is not None, None
        if request.error is not None:
            self._refused(type_url, talk, request.error)
        if not await talk.subscription.ask(request.names) and not answered:
            talk.subscription.again()  # neither an answer nor another wish: it has lost what it had

    def _begin(self, type_url: str, version: str) -> Talk:
        if type_url not in (self._type or type_url,) or type_url not in (CLUSTER, ENDPOINTS):
            known = self._type or f"{CLUSTER} and {ENDPOINTS}"
            raise Ended(Code.INVALID_ARGUMENT, f"type_url must be {known} here, not {shown(type_url)}")
        if version and (lost := self._server.lost()):
            raise lost  # the client knows something already, from a node that may have known more
        book = self._server.book
        subscription: Subscription = (
            Endpoints(book, self, self._access)
            if type_url == ENDPOINTS
            else Clusters(book, self, self._access, self._source)
        )
        talk = self._talks[type_url] = Talk(subscription)
        return talk

    def _refused(self, type_url: str, talk: Talk, why: str) -> None:
        _count(self._server.rejections, type_url)
        talk.subscription.refused()
        if why == talk.refused:
            return  # said already; what changes often is refused as often
        talk.refused = why
        log.warning(
            "Envoy %s (%s) refuses response %s of %s and keeps what it had: %s",
            shown(self._node), self._exchange.peer, talk.nonce, type_url.rpartition(".")[2], why[:WHY_CHARS_MAX],
        )  # fmt: skip

    async def _reply(self, type_url: str, talk: Talk) -> None:
        if talk.since is not None:
            return
        reply = await talk.subscription.reply()
        if reply is None:
            return
        talk.count += 1
        talk.since = self._server.now()
        _count(self._server.responses, type_url)
        head = messages.envelope(type_url, f"{reply.version:016x}", talk.nonce, self._server.node_id)
        await self._exchange.send([head, *reply.parts])


def _count(counts: dict[str, int], type_url: str) -> None:
    counts[type_url] = counts.get(type_url, 0) + 1


def _read(data: bytes) -> Request:
    try:
        return messages.request(data)
    except Malformed as error:
        raise Ended(Code.INVALID_ARGUMENT, f"no DiscoveryRequest: {error}") from None
