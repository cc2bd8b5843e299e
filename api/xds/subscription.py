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
from discovery.api.handlers.envoy_endpoints import ResourceName
from discovery.api.request.pagination import in_slices
from discovery.api.schema.codec import excerpt
from discovery.api.xds import messages
from discovery.api.xds.resource_cache import Resource, ResourceCache, cluster
from discovery.core.acl import Access, AccessTarget
from discovery.errors import InvalidInput, Overloaded

log: Final = logging.getLogger(__name__)

WILDCARD: Final = "*"
RESOURCES_PER_TURN: Final = 20  # services encoded in one turn of the loop


class Update(msgspec.Struct, frozen=True):
    """A response: its version, and its resources as they are sent."""

    version: int
    parts: list[bytes]


class Waker(Protocol):
    """Whose subscription it is: the stream."""

    def wake(self) -> None:
        """Something is due."""


class Subscription(Protocol):
    """What a stream follows of one type."""

    async def set_names(self, names: tuple[str, ...]) -> bool:
        """Follow these and no others. Returns whether that is new. Raises Overloaded."""

    def resend(self) -> None:
        """Let all be told once more."""

    def on_nack(self) -> None:
        """The client took nothing of the last response."""

    async def next_update(self) -> Update | None:
        """What is due, if anything."""

    def close(self) -> None:
        """Follow nothing any more."""


class EndpointSubscription:
    """Endpoints of services, by name."""

    def __init__(self, book: ResourceCache, stream: Waker, access: Access) -> None:
        self._cache: Final = book
        self._stream: Final = stream
        self._access: Final = access
        self._names_hash = hash(())  # of the names: those that are no service would be kept for nothing
        self._resources: Final[dict[str, Resource]] = {}
        self._sent_digests: Final[dict[Resource, int]] = {}  # digests
        self._due: Final[dict[Resource, None]] = {}
        self._last_sent: list[Resource] = []  # in the last response
        self._isolated: Final[
            dict[Resource, bool]
        ] = {}  # those that were refused: next time in a response of their own
        self._version = 0

    async def set_names(self, names: tuple[str, ...]) -> bool:
        """See :class:`Subscription`."""
        if hash(names) == self._names_hash:
            return False
        self._names_hash = hash(names)
        wanted = dict.fromkeys(names)
        for name in [name for name in self._resources if name not in wanted]:
            self._unsubscribe(name)
        async for name in in_slices([name for name in wanted if name not in self._resources]):
            self._subscribe(name)
        return True

    def _subscribe(self, name: str) -> None:
        _check_capacity(self._cache, 1)
        try:
            wanted = self._cache.parse(name)
        except InvalidInput as error:
            log.warning("an Envoy gets no endpoints of %r: the name %s", excerpt(name), error.errors[0].rule)
            return
        if not self._access.allows("read", AccessTarget(wanted.namespace, wanted.service)):
            log.warning("an Envoy gets no endpoints of %r: it lacks the right to read that service", excerpt(name))
            return
        resource = self._resources[name] = self._cache.subscribe(name, wanted, self)
        self._due[resource] = None

    def _unsubscribe(self, name: str) -> None:
        resource = self._resources.pop(name)
        self._cache.unsubscribe(resource, self)
        self._due.pop(resource, None)
        self._isolated.pop(resource, None)
        self._version ^= self._sent_digests.pop(resource, 0)

    def touch(self, resource: Resource | None) -> None:
        """A resource may be another now."""
        if resource is not None:
            self._due[resource] = None
            self._stream.wake()

    def resend(self) -> None:
        """See :class:`Subscription`."""
        self._sent_digests.clear()
        self._version = 0
        self._due.update(dict.fromkeys(self._resources.values()))

    def on_nack(self) -> None:
        """See :class:`Subscription`. One by one all are told again: what is bad in one holds back no other."""
        refused = [resource for resource in self._last_sent if resource in self._sent_digests]
        self._isolated.update(dict.fromkeys(refused, True))
        if len(self._last_sent) > 1:
            for resource in refused:
                self._version ^= self._sent_digests.pop(resource)
            self._due.update(dict.fromkeys(refused))

    async def next_update(self) -> Update | None:
        """See :class:`Subscription`. What makes it too long is left for the next one."""
        parts: list[bytes] = []
        last: list[Resource] = []
        size = looked = 0
        while self._due and size < limits.XDS_RESPONSE_BYTES and self._cache.ready:
            resource = next(iter(self._due))
            if parts and resource in self._isolated:
                break
            del self._due[resource]
            told = await self._cache.endpoints(resource)
            before = self._sent_digests.get(resource)
            if before != told.digest:
                self._sent_digests[resource] = told.digest
                self._version ^= told.digest ^ (before or 0)
                parts.append(told.data)
                last.append(resource)
                size += len(told.data)
                if self._isolated.pop(resource, False):
                    break
            looked += 1
            if looked % RESOURCES_PER_TURN == 0:
                await self._cache.yield_turn()
        if not parts:
            return None
        self._last_sent = last
        return Update(self._version, parts)

    def close(self) -> None:
        """See :class:`Subscription`."""
        for name in list(self._resources):
            self._unsubscribe(name)


def _check_capacity(book: ResourceCache, more: int) -> None:
    if book.subscription_count + more > limits.XDS_FOLLOWED_MAX:
        raise Overloaded(f"the streams of this node follow {limits.XDS_FOLLOWED_MAX} resources already")


class ClusterSubscription:
    """Clusters of all services that the client may read, or of those of them that are named.

    Args:
        source: see :func:`discovery.api.xds.resource_cache.cluster`.
    """

    def __init__(self, book: ResourceCache, stream: Waker, access: Access, source: str) -> None:
        self._cache: Final = book
        self._stream: Final = stream
        self._access: Final = access
        self._source: Final = source
        self._all: Final = book.subscribe_clusters(source, self)
        self._names_hash: int | None = None  # hash of the names
        self._named: dict[str, ResourceName] = {}
        self._wildcard = False
        self._due = False
        self._sent_version: int | None = None

    async def set_names(self, names: tuple[str, ...]) -> bool:
        """See :class:`Subscription`. Who never named one follows all; who did so and names none any more, none."""
        if hash(names) == self._names_hash:
            return False
        self._wildcard = WILDCARD in names or (not names and self._names_hash is None)
        self._names_hash = hash(names)
        named = {}
        async for name in in_slices(dict.fromkeys(names)):
            with contextlib.suppress(InvalidInput):  # as what does not exist: who routes to it reads that at Envoy
                named[name] = self._cache.parse(name)
        _check_capacity(self._cache, len(named) - len(self._named))
        self._cache.subscription_count += len(named) - len(self._named)
        self._named = named
        self.resend()  # an answer that lacks what is new says that there is none
        return True

    def touch(self, _: Resource | None) -> None:
        """There are others now."""
        self._due = True
        self._stream.wake()

    def resend(self) -> None:
        """See :class:`Subscription`."""
        self._sent_version, self._due = None, True

    def on_nack(self) -> None:
        """See :class:`Subscription`. Envoy has taken those that are good."""

    async def next_update(self) -> Update | None:
        """See :class:`Subscription`."""
        if not self._due or not self._cache.ready:
            return None
        self._due = False
        await self._cache.fill_clusters(self._all)
        reply = await (self._all_clusters() if self._wildcard else self._named_clusters())
        if reply.version == self._sent_version:
            return None
        self._sent_version = reply.version
        return reply

    async def _all_clusters(self) -> Update:
        if self._access.allows("read"):
            return Update(self._all.version, [one.data for one in self._all.parts.values()])
        version, parts = 0, []
        async for service, told in in_slices(list(self._all.parts.items())):
            if self._access.allows("read", AccessTarget(*service)):
                version ^= told.digest
                parts.append(told.data)
        return Update(version, parts)

    async def _named_clusters(self) -> Update:
        """The clusters that were named, each under the name that it was asked for by."""
        version, parts = 0, []
        async for name, wanted in in_slices(list(self._named.items())):
            service = (wanted.namespace, wanted.service)
            if service in self._all.parts and self._access.allows("read", AccessTarget(*service)):
                told = messages.encode_resource(cluster(name, self._source))
                version ^= told.digest
                parts.append(told.data)
        return Update(version, parts)

    def close(self) -> None:
        """See :class:`Subscription`."""
        self._cache.unsubscribe_clusters(self._source, self)
        self._cache.subscription_count -= len(self._named)
        self._named = {}
