"""The subscription of one stream to one resource type: the requested names, what was sent, and what is pending.

This implements the state-of-the-world variant of Envoy's "xDS REST and gRPC protocol". An endpoint response contains
only the changed resources, as the protocol allows. Other responses contain all, because omitted clusters and listeners
are removed. A version is a digest of the client's state after it accepts the response. It is the same on every node, so
a client that fails over sees no new version.
"""

import contextlib
import logging
from abc import ABC, abstractmethod
from collections.abc import Iterable
from typing import Final, Protocol

import msgspec

from discovery.api.request.pagination import in_slices
from discovery.api.schema.codec import excerpt
from discovery.base import limits
from discovery.base.access import mesh
from discovery.base.access.acl import Access, AccessTarget
from discovery.base.errors import InvalidInput, Overloaded
from discovery.base.traffic.reach import Viewpoint
from discovery.integrations.envoy.bootstrap import ROUTES_NAME
from discovery.integrations.envoy.endpoints.assignment import EncodedAssignment
from discovery.integrations.envoy.endpoints.groups import digest
from discovery.integrations.envoy.endpoints.resources import ResourceName
from discovery.integrations.envoy.xds.clusters import ClusterOptions, encode_cluster
from discovery.integrations.envoy.xds.host_names import Service, match_alias
from discovery.integrations.envoy.xds.listeners import Target, encode_listener, parse_target
from discovery.integrations.envoy.xds.messages import ENCODING, EncodedResource
from discovery.integrations.envoy.xds.resource_cache import Resource, ResourceCache, service_exists
from discovery.integrations.envoy.xds.routes import encode_routes

logger: Final = logging.getLogger(__name__)

WILDCARD: Final = "*"
RESOURCES_PER_TURN: Final = 20  # services encoded per event loop iteration


class Update(msgspec.Struct, frozen=True):
    """The version and the encoded resources of a response."""

    version: int
    parts: list[bytes]


class Waker(Protocol):
    """The stream that owns a subscription."""

    def wake(self) -> None:
        """Signal that an update may be pending."""

    @property
    def viewpoint(self) -> Viewpoint | None:
        """The current viewpoint of the client's host."""

    def report_missing(self, kind: str, name: str) -> None:
        """Log that the client requested a resource that cannot exist."""


class EndpointSubscription:
    """A subscription to the endpoints of named services (EDS).

    Args:
        is_java: the client is grpc-java, which gets :func:`_unreachable` instead of an empty assignment.
    """

    def __init__(self, cache: ResourceCache, stream: Waker, access: Access, *, is_java: bool) -> None:
        self._is_java: Final = is_java
        self._viewpoint = stream.viewpoint
        self._cache: Final = cache
        self._stream: Final = stream
        self._access: Final = access
        self._names_hash = hash(())  # a hash, so that invalid names take no memory
        self._resources: Final[dict[str, Resource]] = {}
        self._sent_digests: Final[dict[Resource, int]] = {}
        self._due: Final[dict[Resource, None]] = {}
        self._last_sent: list[Resource] = []
        # rejected resources, each to be sent in its own response next time
        self._isolated: Final[dict[Resource, bool]] = {}
        self._version = 0

    async def set_names(self, names: tuple[str, ...]) -> bool:
        """Subscribe to exactly these names. Return whether they changed. Raises Overloaded."""
        if hash(names) == self._names_hash:
            return False
        self._names_hash = hash(names)
        requested = dict.fromkeys(names)
        for name in [name for name in self._resources if name not in requested]:
            self._unsubscribe(name)
        async for name in in_slices([name for name in requested if name not in self._resources]):
            self._subscribe(name)
        return True

    async def _follow_viewpoint(self) -> None:
        """Subscribe again if the network of the client's host has changed."""
        if (viewpoint := self._stream.viewpoint) != self._viewpoint:
            self._viewpoint = viewpoint
            async for name in in_slices(list(self._resources)):
                self._unsubscribe(name)
                self._subscribe(name)

    def _subscribe(self, name: str) -> None:
        check_capacity(self._cache, 1)
        try:
            query = self._cache.parse(name, self._viewpoint)
        except InvalidInput as error:
            logger.warning("ignoring invalid xDS resource name %r: the name %s", excerpt(name), error.errors[0].rule)
            return
        if not self._access.allows("read", AccessTarget(query.namespace, query.service)):
            logger.warning("ignoring xDS resource %r: the client lacks permission to read that service", excerpt(name))
            return
        resource = self._resources[name] = self._cache.subscribe(name, query, self)
        self._due[resource] = None

    def _unsubscribe(self, name: str) -> None:
        resource = self._resources.pop(name)
        self._cache.unsubscribe(resource, self)
        self._due.pop(resource, None)
        self._isolated.pop(resource, None)
        self._version ^= self._sent_digests.pop(resource, 0)

    def touch(self, resource: Resource | None) -> None:
        """Mark a resource as possibly changed."""
        if resource is not None:
            self._due[resource] = None
            self._stream.wake()

    def resend(self) -> None:
        """Send all resources again in the next update."""
        self._sent_digests.clear()
        self._version = 0
        self._due.update(dict.fromkeys(self._resources.values()))

    def on_nack(self) -> None:
        """Resend the rejected resources one at a time, so that one bad resource does not hold back the others."""
        rejected = [resource for resource in self._last_sent if resource in self._sent_digests]
        self._isolated.update(dict.fromkeys(rejected, True))
        if len(self._last_sent) > 1:
            for resource in rejected:
                self._version ^= self._sent_digests.pop(resource)
            self._due.update(dict.fromkeys(rejected))

    async def next_update(self) -> Update | None:
        """Return the changed resources, if any. Those beyond the size limit are left for the next update."""
        await self._follow_viewpoint()
        parts: list[bytes] = []
        last: dict[Resource, None] = {}
        size = examined = 0
        while self._due and size < limits.XDS_RESPONSE_BYTES and self._cache.ready:
            resource = next(iter(self._due))
            if resource in last:
                break  # it has changed again, and Envoy would ignore a second copy in this response
            if parts and resource in self._isolated:
                break
            del self._due[resource]
            encoded = await self._cache.endpoints(resource)
            if encoded.is_empty and self._is_java:
                encoded = _unreachable(resource.name)
            previous = self._sent_digests.get(resource)
            if previous != encoded.digest:
                self._sent_digests[resource] = encoded.digest
                self._version ^= encoded.digest ^ (previous or 0)
                parts += encoded.chunks
                last[resource] = None
                size += encoded.size
                if self._isolated.pop(resource, False):
                    break
            examined += 1
            if examined % RESOURCES_PER_TURN == 0:
                await self._cache.yield_turn()
        if not parts:
            return None
        self._last_sent = list(last)
        return Update(self._version, parts)

    def close(self) -> None:
        """Unsubscribe from everything."""
        for name in list(self._resources):
            self._unsubscribe(name)


def _unreachable(name: str) -> EncodedAssignment:
    """Return an assignment whose only endpoint has port 0, on which nothing can listen.

    grpc-java treats an empty assignment as an error, and keeps calling the previous endpoints. Removing the route
    would stop that too, but would also fail the calls that use wait-for-ready.
    """
    endpoint = {"endpoint": {"address": {"socket_address": {"address": "127.0.0.1", "port_value": 0}}}}
    locality = {"locality": {"sub_zone": "no-ready-instance"}, "load_balancing_weight": 1}
    chunks = ENCODING.assignment(name, ENCODING.group(locality, [ENCODING.endpoint(endpoint)]))
    return EncodedAssignment(chunks, sum(map(len, chunks)), digest(b"".join(chunks)))


def check_capacity(cache: ResourceCache, additional: int) -> None:
    """Raise Overloaded if this many more subscriptions would exceed the limit."""
    if cache.subscription_count + additional > limits.XDS_FOLLOWED_MAX:
        raise Overloaded(f"this node has reached its limit of {limits.XDS_FOLLOWED_MAX} xDS subscriptions")


def combine(resources: Iterable[EncodedResource]) -> Update:
    """Return the update that consists of these resources."""
    version, parts = 0, []
    for resource in resources:
        version ^= resource.digest
        parts.append(resource.data)
    return Update(version, parts)


class FullStateSubscription(ABC):
    """A subscription whose responses contain all of its resources."""

    NEEDS_STATE = True  # nothing is sent before this node has the cluster's state

    def __init__(self, cache: ResourceCache, stream: Waker, access: Access) -> None:
        self._cache: Final = cache
        self._stream: Final = stream
        self._access: Final = access
        self._names_hash: int | None = None
        self._due = False
        self._sent_version: int | None = None

    async def set_names(self, names: tuple[str, ...]) -> bool:
        """Subscribe to exactly these names. Return whether they changed. Raises Overloaded."""
        if hash(names) == self._names_hash:
            return False
        await self._subscribe(names)
        self._names_hash = hash(names)
        self.resend()  # always respond: a response without a requested name means that it does not exist
        return True

    def touch(self, _: Resource | None) -> None:
        """Mark the resources as possibly changed."""
        self._due = True
        self._stream.wake()

    def resend(self) -> None:
        """Send all resources again in the next update."""
        self._sent_version, self._due = None, True

    def on_nack(self) -> None:  # noqa: B027
        """Do nothing: there is no other response to offer."""

    async def next_update(self) -> Update | None:
        """Return all subscribed resources if they have changed."""
        if not self._due or (self.NEEDS_STATE and not self._cache.ready):
            return None
        self._due = False
        update = await self._state()
        if update.version == self._sent_version:
            return None
        self._sent_version = update.version
        return update

    def _may_read(self, service: Service) -> bool:
        return self._access.allows("read", AccessTarget(*service))

    @abstractmethod
    async def _subscribe(self, names: tuple[str, ...]) -> None:
        """Replace the requested names. Raises Overloaded."""

    @abstractmethod
    async def _state(self) -> Update:
        """Return all subscribed resources."""

    @abstractmethod
    def close(self) -> None:
        """Unsubscribe from everything."""


Subscription = EndpointSubscription | FullStateSubscription


class EmptySubscription(FullStateSubscription):
    """A subscription to a type that has no resources here, such as secrets."""

    NEEDS_STATE = False

    async def _subscribe(self, names: tuple[str, ...]) -> None:
        """Do nothing: none of these names exists."""

    async def _state(self) -> Update:
        return Update(0, [])

    def close(self) -> None:
        """Do nothing: the subscription holds no resources."""


class ClusterSubscription(FullStateSubscription):
    """A subscription to the clusters (CDS) of all or some services that the client may read.

    For a client that uses the generated routes, a wildcard includes the clusters of the gRPC routes.
    """

    def __init__(self, cache: ResourceCache, stream: Waker, access: Access, options: ClusterOptions) -> None:
        super().__init__(cache, stream, access)
        self._options: Final = options
        self._all: Final = cache.subscribe_clusters(options, self)
        self._named: dict[str, ResourceName] = {}
        self._wildcard = False
        self._follows_catalog = False
        if options.uses_routes:
            cache.subscribe_routes(self)

    async def _subscribe(self, names: tuple[str, ...]) -> None:
        """Subscribe to these names. An empty list is a wildcard in the first request, and means no clusters later."""
        self._wildcard = WILDCARD in names or (not names and self._names_hash is None)
        named = {}
        async for name in in_slices(dict.fromkeys(names)):
            with contextlib.suppress(InvalidInput):  # treated as a missing cluster, which Envoy reports itself
                named[name] = self._cache.parse(name)
        check_capacity(self._cache, len(named) - len(self._named))
        self._cache.subscription_count += len(named) - len(self._named)
        self._named = named
        self._follows_catalog = self._wildcard or not all(query.proxyless for query in named.values())

    def touch(self, resource: Resource | None) -> None:
        """Mark the set of clusters as changed. The clusters of a gRPC client exist even without their services."""
        if self._follows_catalog:
            super().touch(resource)

    async def _state(self) -> Update:
        if self._follows_catalog:
            await self._cache.fill_clusters(self._all)
        if not self._wildcard:
            return await self._named_clusters()
        update = await self._all_clusters()
        if not self._options.uses_routes:
            return update
        services = in_slices(list((await self._cache.routes()).grpc_services))
        more = combine([self._all.grpc_cluster(service) async for service in services if self._may_read(service)])
        return Update(update.version ^ more.version, update.parts + more.parts)

    async def _all_clusters(self) -> Update:
        if self._access.allows("read"):
            return Update(self._all.version, [encoded.data for encoded in self._all.parts.values()])
        clusters = in_slices(list(self._all.parts.items()))
        return combine([encoded async for service, encoded in clusters if self._may_read(service)])

    async def _named_clusters(self) -> Update:
        """Return the requested clusters, each under the name that the client used."""
        clusters = []
        async for name, query in in_slices(list(self._named.items())):
            service = (query.namespace, query.service)
            if (query.proxyless or service in self._all.parts) and self._may_read(service):
                is_mesh = self._options.has_identity and (query.port or "").startswith(mesh.PORT_PREFIX)
                clusters.append(encode_cluster(name, self._options, server=mesh.identity(*service) if is_mesh else ""))
        return combine(clusters)

    def close(self) -> None:
        """Unsubscribe from everything."""
        self._cache.unsubscribe_clusters(self._options, self)
        self._cache.unsubscribe_routes(self)
        self._cache.subscription_count -= len(self._named)
        self._named = {}


class RouteSubscription(FullStateSubscription):
    """A subscription to the one route configuration, with the services that the client may read."""

    def __init__(self, cache: ResourceCache, stream: Waker, access: Access) -> None:
        super().__init__(cache, stream, access)
        self._is_requested = False

    async def _subscribe(self, names: tuple[str, ...]) -> None:
        self._is_requested = ROUTES_NAME in names
        if self._is_requested:
            self._cache.subscribe_routes(self)
        else:
            self._cache.unsubscribe_routes(self)
        if missing := next((name for name in names if name not in (ROUTES_NAME, WILDCARD)), None):
            self._stream.report_missing("RouteConfiguration", missing)

    async def _state(self) -> Update:
        if not self._is_requested:
            return Update(0, [])
        table = await self._cache.routes()
        if self._access.allows("read"):
            return Update(table.version, encode_routes(table.hosts.values()))
        hosts = [host async for service, host in in_slices(list(table.hosts.items())) if self._may_read(service)]
        return Update(combine(hosts).version, encode_routes(hosts))

    def close(self) -> None:
        """Unsubscribe from everything."""
        self._cache.unsubscribe_routes(self)


class ListenerSubscription(FullStateSubscription):
    """A subscription to the listeners of gRPC targets. A wildcard selects none, so that Envoy opens no port."""

    def __init__(self, cache: ResourceCache, stream: Waker, access: Access) -> None:
        super().__init__(cache, stream, access)
        self._targets: dict[str, Target] = {}
        self._contested: Final[dict[str, Resource]] = {}

    async def _subscribe(self, names: tuple[str, ...]) -> None:
        targets, missing = {}, ""
        async for name in in_slices(dict.fromkeys(names)):
            if (target := parse_target(name, self._cache.zone)) is not None:
                targets[name] = target
            elif name != WILDCARD:
                missing = name
        if missing:
            self._stream.report_missing("Listener", missing)
        check_capacity(self._cache, len(targets) - len(self._targets))
        self.close()
        self._targets = targets
        self._cache.subscription_count += len(targets)
        if targets:
            self._cache.alias_subscribers[self] = None

    async def _state(self) -> Update:
        targets = in_slices(self._targets.items())
        return combine([encode_listener(name, (*self._clusters(target).items(),)) async for name, target in targets])

    def _clusters(self, target: Target) -> dict[str, int]:
        """Return the weighted clusters of a target, or none if it is invalid or the client may not read it."""
        store, service = self._cache.store, target.service
        if (owner := match_alias(target.host, store.aliases.owner)) is not None:
            if service is not None:
                self._watch(target.cluster(service))
            if service is None or not service_exists(store, service):
                service = owner
        if service is None or not self._may_read(service):
            return {}
        try:
            self._cache.parse(target.cluster(service))
        except InvalidInput:
            return {}
        settings = store.service(*service)
        return target.clusters(service, None if settings is None else settings.spec.policy)

    def _watch(self, name: str) -> None:
        """Follow a service whose name is also an alias. It takes precedence for as long as it exists."""
        if name not in self._contested:
            with contextlib.suppress(InvalidInput):
                self._contested[name] = self._cache.subscribe(name, self._cache.parse(name), self)

    def close(self) -> None:
        """Unsubscribe from everything."""
        self._cache.alias_subscribers.pop(self, None)
        self._cache.subscription_count -= len(self._targets)
        self._targets = {}
        while self._contested:
            self._cache.unsubscribe(self._contested.popitem()[1], self)
