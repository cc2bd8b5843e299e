"""What one stream follows of one type: what was asked for, what was told of it, and what is due.

Source: Envoy, "xDS REST and gRPC protocol", state of the world. Of endpoints a response holds only what has changed, as
the protocol allows; of clusters always all, as those left out are removed. A version is a digest of what the client has
once it accepts the response: equal on all nodes, so that a client that goes on at another one sees no new version.
"""

from __future__ import annotations

import contextlib
import logging
from typing import Final, Protocol

import msgspec

from discovery import limits
from discovery.api.handlers.envoy_endpoints import Wanted
from discovery.api.request.pagination import in_slices
from discovery.api.schema.codec import shown
from discovery.api.xds import messages
from discovery.api.xds.resource_cache import Book, Resource, cluster
from discovery.core.acl import Access, What
from discovery.errors import InvalidInput, Overloaded

log: Final = logging.getLogger(__name__)

EVERYTHING: Final = "*"
SLICE: Final = 20  # services encoded in one turn of the loop


class Reply(msgspec.Struct, frozen=True):
    """A response: its version, and its resources as they are sent."""

    version: int
    parts: list[bytes]


class Waker(Protocol):
    """Whose subscription it is: the stream."""

    def wake(self) -> None:
        """Something is due."""


class Subscription(Protocol):
    """What a stream follows of one type."""

    async def ask(self, names: tuple[str, ...]) -> bool:
        """Follow these and no others. Returns whether that is new. Raises Overloaded."""

    def again(self) -> None:
        """Let all be told once more."""

    def refused(self) -> None:
        """The client took nothing of the last response."""

    async def reply(self) -> Reply | None:
        """What is due, if anything."""

    def close(self) -> None:
        """Follow nothing any more."""


class Endpoints:
    """Endpoints of services, by name."""

    def __init__(self, book: Book, stream: Waker, access: Access) -> None:
        self._book: Final = book
        self._stream: Final = stream
        self._access: Final = access
        self._asked = hash(())  # of the names: those that are no service would be kept for nothing
        self._followed: Final[dict[str, Resource]] = {}
        self._told: Final[dict[Resource, int]] = {}  # digests
        self._due: Final[dict[Resource, None]] = {}
        self._last: list[Resource] = []  # in the last response
        self._alone: Final[dict[Resource, bool]] = {}  # those that were refused: next time in a response of their own
        self._version = 0

    async def ask(self, names: tuple[str, ...]) -> bool:
        """See :class:`Subscription`."""
        if hash(names) == self._asked:
            return False
        self._asked = hash(names)
        wanted = dict.fromkeys(names)
        for name in [name for name in self._followed if name not in wanted]:
            self._leave(name)
        async for name in in_slices([name for name in wanted if name not in self._followed]):
            self._follow(name)
        return True

    def _follow(self, name: str) -> None:
        _check_room(self._book, 1)
        try:
            wanted = self._book.parse(name)
        except InvalidInput as error:
            log.warning("an Envoy gets no endpoints of %r: the name %s", shown(name), error.errors[0].rule)
            return
        if not self._access.may("read", What(wanted.namespace, wanted.service)):
            log.warning("an Envoy gets no endpoints of %r: it lacks the right to read that service", shown(name))
            return
        resource = self._followed[name] = self._book.follow(name, wanted, self)
        self._due[resource] = None

    def _leave(self, name: str) -> None:
        resource = self._followed.pop(name)
        self._book.leave(resource, self)
        self._due.pop(resource, None)
        self._alone.pop(resource, None)
        self._version ^= self._told.pop(resource, 0)

    def touch(self, resource: Resource | None) -> None:
        """A resource may be another now."""
        if resource is not None:
            self._due[resource] = None
            self._stream.wake()

    def again(self) -> None:
        """See :class:`Subscription`."""
        self._told.clear()
        self._version = 0
        self._due.update(dict.fromkeys(self._followed.values()))

    def refused(self) -> None:
        """See :class:`Subscription`. One by one all are told again: what is bad in one holds back no other."""
        refused = [resource for resource in self._last if resource in self._told]
        self._alone.update(dict.fromkeys(refused, True))
        if len(self._last) > 1:
            for resource in refused:
                self._version ^= self._told.pop(resource)
            self._due.update(dict.fromkeys(refused))

    async def reply(self) -> Reply | None:
        """See :class:`Subscription`. What makes it too long is left for the next one."""
        parts: list[bytes] = []
        last: list[Resource] = []
        size = looked = 0
        while self._due and size < limits.XDS_RESPONSE_BYTES and self._book.known:
            resource = next(iter(self._due))
            if parts and resource in self._alone:
                break
            del self._due[resource]
            told = await self._book.endpoints(resource)
            before = self._told.get(resource)
            if before != told.digest:
                self._told[resource] = told.digest
                self._version ^= told.digest ^ (before or 0)
                parts.append(told.data)
                last.append(resource)
                size += len(told.data)
                if self._alone.pop(resource, False):
                    break
            looked += 1
            if looked % SLICE == 0:
                await self._book.breath()
        if not parts:
            return None
        self._last = last
        return Reply(self._version, parts)

    def close(self) -> None:
        """See :class:`Subscription`."""
        for name in list(self._followed):
            self._leave(name)


def _check_room(book: Book, more: int) -> None:
    if book.followed + more > limits.XDS_FOLLOWED_MAX:
        raise Overloaded(f"the streams of this node follow {limits.XDS_FOLLOWED_MAX} resources already")


class Clusters:
    """Clusters of all services that the client may read, or of those of them that are named.

    Args:
        source: see :func:`discovery.api.xds.resource_cache.cluster`.
    """

    def __init__(self, book: Book, stream: Waker, access: Access, source: str) -> None:
        self._book: Final = book
        self._stream: Final = stream
        self._access: Final = access
        self._source: Final = source
        self._all: Final = book.follow_clusters(source, self)
        self._asked: int | None = None  # hash of the names
        self._named: dict[str, Wanted] = {}
        self._everything = False
        self._due = False
        self._told: int | None = None

    async def ask(self, names: tuple[str, ...]) -> bool:
        """See :class:`Subscription`. Who never named one follows all; who did so and names none any more, none."""
        if hash(names) == self._asked:
            return False
        self._everything = EVERYTHING in names or (not names and self._asked is None)
        self._asked = hash(names)
        named = {}
        async for name in in_slices(dict.fromkeys(names)):
            with contextlib.suppress(InvalidInput):  # as what does not exist: who routes to it reads that at Envoy
                named[name] = self._book.parse(name)
        _check_room(self._book, len(named) - len(self._named))
        self._book.followed += len(named) - len(self._named)
        self._named = named
        self.again()  # an answer that lacks what is new says that there is none
        return True

    def touch(self, _: Resource | None) -> None:
        """There are others now."""
        self._due = True
        self._stream.wake()

    def again(self) -> None:
        """See :class:`Subscription`."""
        self._told, self._due = None, True

    def refused(self) -> None:
        """See :class:`Subscription`. Envoy has taken those that are good."""

    async def reply(self) -> Reply | None:
        """See :class:`Subscription`."""
        if not self._due or not self._book.known:
            return None
        self._due = False
        await self._book.complete(self._all)
        reply = await (self._whole() if self._everything else self._of_names())
        if reply.version == self._told:
            return None
        self._told = reply.version
        return reply

    async def _whole(self) -> Reply:
        if self._access.may("read"):
            return Reply(self._all.version, [one.data for one in self._all.parts.values()])
        version, parts = 0, []
        async for service, told in in_slices(list(self._all.parts.items())):
            if self._access.may("read", What(*service)):
                version ^= told.digest
                parts.append(told.data)
        return Reply(version, parts)

    async def _of_names(self) -> Reply:
        """The clusters that were named, each under the name that it was asked for by."""
        version, parts = 0, []
        async for name, wanted in in_slices(list(self._named.items())):
            service = (wanted.namespace, wanted.service)
            if service in self._all.parts and self._access.may("read", What(*service)):
                told = messages.told(cluster(name, self._source))
                version ^= told.digest
                parts.append(told.data)
        return Reply(version, parts)

    def close(self) -> None:
        """See :class:`Subscription`."""
        self._book.leave_clusters(self._source, self)
        self._book.followed -= len(self._named)
        self._named = {}
