"""What is told to Envoys: services as endpoints and as clusters, encoded once for all who follow them.

Every revision notes which services it touched; in small turns after it what was encoded of them is forgotten, and who
follows them is woken. Nothing is encoded before somebody asks for it, and then one thing at a time, in slices: however
much is followed, the loop goes round.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Final, Protocol

from discovery import limits
from discovery.api.handlers import envoy_endpoints
from discovery.api.handlers.envoy_endpoints import ResourceName
from discovery.api.http import read_budget
from discovery.api.request.pagination import in_slices
from discovery.api.xds import messages
from discovery.api.xds.messages import CLUSTER, EncodedResource
from discovery.errors import Overloaded
from discovery.model import Group
from discovery.registry.waiters import ChangeNotifier
from discovery.store import Store

Service = tuple[str, str]
"""Namespace and name."""

SERVICES_PER_TURN: Final = 200  # services whose followers are woken in one turn of the loop


class CatalogSource(Protocol):
    """Whose catalogue is told: the registry."""

    node_id: str

    @property
    def store(self) -> Store:
        """The state as it is now."""

    @property
    def waiting(self) -> ChangeNotifier:
        """Who tells of revisions."""


class Subscriber(Protocol):
    """Who is told."""

    def touch(self, resource: Resource | None) -> None:
        """A resource that is followed may be another now; ``None``: the set of clusters is."""


class Resource:
    """The endpoints of a service under one of its names, while somebody follows them."""

    __slots__ = ("changes", "encoded", "name", "query", "subscribers")

    def __init__(self, name: str, query: ResourceName) -> None:
        self.name: Final = name
        self.query: Final = query
        self.encoded: EncodedResource | None = None
        self.changes = 0
        self.subscribers: Final[dict[Subscriber, None]] = {}


class ClusterSet:
    """One cluster for each service, for Envoys that fetch the endpoints in the same way.

    Attributes:
        version: a digest of all, equal on all nodes.
    """

    __slots__ = ("_source", "complete", "parts", "subscribers", "version")

    def __init__(self, source: str) -> None:
        self._source: Final = source
        self.parts: Final[dict[Service, EncodedResource]] = {}
        self.version = 0
        self.complete = False
        self.subscribers: Final[dict[Subscriber, None]] = {}

    def set(self, service: Service, there: bool) -> bool:
        """Let the service have a cluster or not. Returns whether that is new."""
        if there == (service in self.parts):
            return False
        if there:
            told = self.parts[service] = messages.encode_resource(cluster(f"{service[1]}.{service[0]}", self._source))
        else:
            told = self.parts.pop(service)
        self.version ^= told.digest
        return True

    def reset(self) -> None:
        """Begin anew."""
        self.parts.clear()
        self.version, self.complete = 0, False


def cluster(name: str, source: str) -> dict[str, object]:
    """A Cluster whose endpoints come by EDS.

    Args:
        source: the cluster by which Envoy reaches us; empty: it has an aggregated stream.
    """
    service = {"envoy_grpc": {"cluster_name": source}}
    api = {"api_type": "GRPC", "transport_api_version": "V3", "grpc_services": [service]}
    where: dict[str, object] = {"api_config_source": api} if source else {"ads": {}}
    config = {"eds_config": where | {"resource_api_version": "V3"}}
    return {
        "@type": CLUSTER,
        "name": name,
        "type": "EDS",
        "eds_cluster_config": config,
        "common_lb_config": {
            "healthy_panic_threshold": {}
        },  # 0 %: who drains gets nothing, though all others do so too
    }


class ResourceCache:
    """All that is followed on this node.

    Args:
        zone: the DNS suffix served.
    """

    def __init__(self, node: CatalogSource, zone: str) -> None:
        self._node: Final = node
        self._zone: Final = zone
        self._resources: Final[dict[str, Resource]] = {}
        self._by_service: Final[dict[Service, dict[Resource, None]]] = {}
        self._clusters: Final[dict[str, ClusterSet]] = {}
        self._changed_services: Final[dict[Service, None]] = {}
        self._scheduled = False
        self._encoding: Final = asyncio.Lock()
        self.subscription_count = 0
        node.waiting.listeners.append(self)

    @property
    def ready(self) -> bool:
        """Whether this node knows a cluster; before that it says nothing: emptiness would take all endpoints away."""
        return bool(self._node.store.history)

    async def yield_turn(self) -> None:
        """Wait for the read budget, behind the other streams that have work to do."""
        await read_budget.wait_in_lane("xds")

    # Who follows what

    def parse(self, name: str) -> ResourceName:
        """What a resource name is about. Raises InvalidInput."""
        known = self._resources.get(name)
        return envoy_endpoints.parse("resource_names", name, self._zone) if known is None else known.query

    def subscribe(self, name: str, wanted: ResourceName, follower: Subscriber) -> Resource:
        """The resource of this name, which the follower is told of from now on."""
        resource = self._resources.get(name)
        if resource is None:
            resource = self._resources[name] = Resource(name, wanted)
            self._by_service.setdefault((wanted.namespace, wanted.service), {})[resource] = None
        resource.subscribers[follower] = None
        self.subscription_count += 1
        return resource

    def unsubscribe(self, resource: Resource, follower: Subscriber) -> None:
        """Follow it no longer."""
        del resource.subscribers[follower]
        self.subscription_count -= 1
        if resource.subscribers:
            return
        del self._resources[resource.name]
        service = (resource.query.namespace, resource.query.service)
        del self._by_service[service][resource]
        if not self._by_service[service]:
            del self._by_service[service]

    def subscribe_clusters(self, source: str, follower: Subscriber) -> ClusterSet:
        """The clusters of all services, see :func:`cluster`. Raises Overloaded: others have too many sources."""
        if source not in self._clusters and len(self._clusters) >= limits.XDS_SOURCES_MAX:
            raise Overloaded(f"Envoys here reach this node by {limits.XDS_SOURCES_MAX} names of clusters: use theirs")
        clusters = self._clusters.setdefault(source, ClusterSet(source))
        clusters.subscribers[follower] = None
        return clusters

    def unsubscribe_clusters(self, source: str, follower: Subscriber) -> None:
        """Follow them no longer."""
        clusters = self._clusters[source]
        del clusters.subscribers[follower]
        if not clusters.subscribers:
            del self._clusters[source]

    # What is told

    async def endpoints(self, resource: Resource) -> EncodedResource:
        """The endpoints as they are, or were a moment ago: then the followers have been touched meanwhile."""
        if resource.encoded is not None:
            return resource.encoded
        async with self._encoding:
            if resource.encoded is not None:
                return resource.told
            changes = resource.changes
            shown = await envoy_endpoints.assignment(self._node.store, resource.name, resource.query, messages.endpoint)
            told = messages.encode_resource(shown)
            if changes == resource.changes:
                resource.encoded = told
            return told

    async def fill_clusters(self, clusters: ClusterSet) -> None:
        """Return once all services have their cluster."""
        async with self._encoding:
            while not clusters.complete:
                store = self._node.store
                async for service in in_slices(list(_services(store))):
                    clusters.set(service, self._has_cluster(service))
                clusters.complete = store is self._node.store

    def _has_cluster(self, service: Service) -> bool:
        """Whether the service exists and can have instances."""
        store = self._node.store
        settings = store.service(*service)
        if settings is not None:
            return settings.spec.type != "external"
        return store.counts(*service)[0] > 0

    # What happens

    def applied(self, group: Group) -> None:
        """A revision was applied."""
        if self._resources or self._clusters:
            self._queue_changes({(one.namespace, one.service): None for one in group.changes if one.resource != "key"})

    def replaced(self) -> None:
        """The state is another."""
        for clusters in self._clusters.values():
            clusters.reset()
            _notify_subscribers(clusters)
        self._queue_changes(dict.fromkeys(self._by_service))

    def closed(self) -> None:
        """The node ends: its server says so to all."""

    def _queue_changes(self, services: dict[Service, None]) -> None:
        self._changed_services.update(services)
        if self._changed_services and not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._process_changes)

    def _process_changes(self) -> None:
        """Wake those who follow some of the touched services."""
        self._scheduled = False
        for _ in range(min(SERVICES_PER_TURN, len(self._changed_services))):
            service = next(iter(self._changed_services))
            del self._changed_services[service]
            self._invalidate(service)
        self._queue_changes({})

    def _invalidate(self, service: Service) -> None:
        for resource in self._by_service.get(service, ()):
            resource.encoded = None
            resource.changes += 1
            for follower in resource.subscribers:
                follower.touch(resource)
        for clusters in self._clusters.values():
            if clusters.set(service, self._has_cluster(service)):
                _notify_subscribers(clusters)


def _notify_subscribers(clusters: ClusterSet) -> None:
    for follower in clusters.subscribers:
        follower.touch(None)


def _services(store: Store) -> Iterator[Service]:
    for namespace in store.namespaces():
        for name in store.services(namespace):
            yield namespace, name
