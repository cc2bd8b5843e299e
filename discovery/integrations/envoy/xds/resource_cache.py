"""Cache of the endpoints, clusters and routes that xDS clients subscribe to, encoded once for all of them.

Each revision queues the services that it changed. Their cached encodings are then invalidated, and their subscribers
woken, in small batches. Resources are encoded on demand, one at a time and in slices, so the event loop stays
responsive however many subscriptions there are.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from typing import Final, Protocol

import msgspec
from msgspec.structs import replace

from discovery.api.http import read_budget
from discovery.api.request.pagination import in_slices
from discovery.base import limits
from discovery.base.errors import Overloaded
from discovery.base.model import DEFAULTS_SERVICE, OWN_SERVICE, ChangeSet, InstanceRecord
from discovery.base.naming import sites
from discovery.base.reserved_keys.sync_keys import stale_site
from discovery.base.traffic import selection
from discovery.base.traffic.reach import Viewpoint
from discovery.base.traffic.selection import Position
from discovery.cluster.registry.served import ServedRegistry
from discovery.cluster.store import Store
from discovery.host.agent.view import HostView
from discovery.integrations.envoy.endpoints import resources
from discovery.integrations.envoy.endpoints.assignment import EncodedAssignment, cache_of
from discovery.integrations.envoy.endpoints.resources import ResourceName
from discovery.integrations.envoy.xds import messages
from discovery.integrations.envoy.xds.clusters import ClusterOptions, encode_cluster
from discovery.integrations.envoy.xds.host_names import Service
from discovery.integrations.envoy.xds.messages import EncodedResource
from discovery.integrations.envoy.xds.routes import Destination, RouteTable, grpc_cluster_name, has_grpc_port

SERVICES_PER_TURN: Final = 200  # services invalidated per event loop iteration


class Subscriber(Protocol):
    """A subscription that is notified of changes."""

    def touch(self, resource: Resource | None) -> None:
        """Note that a resource may have changed. ``None`` stands for the clusters, routes or aliases."""


class Resource(msgspec.Struct, eq=False):
    """The endpoints of a service under one resource name and viewpoint. It exists while it has subscribers."""

    name: str
    query: ResourceName
    encoded: EncodedAssignment | None = None
    changes: int = 0
    subscribers: dict[Subscriber, None] = {}


class ClusterSet:
    """One cluster per service, shared by the clients with the same options.

    Attributes:
        version: the XOR of all digests, which is the same on every node.
        complete: whether every service has been added.
    """

    __slots__ = ("_grpc_parts", "_options", "complete", "parts", "subscribers", "version")

    def __init__(self, options: ClusterOptions) -> None:
        self._options: Final = options
        self.parts: Final[dict[Service, EncodedResource]] = {}
        self._grpc_parts: Final[dict[Service, EncodedResource]] = {}
        self.version = 0
        self.complete = False
        self.subscribers: Final[dict[Subscriber, None]] = {}

    def set(self, service: Service, present: bool) -> bool:
        """Add or remove the cluster of a service. Return whether that changed the set."""
        if present == (service in self.parts):
            return False
        if present:
            encoded = self.parts[service] = encode_cluster(f"{service[1]}.{service[0]}", self._options)
        else:
            encoded = self.parts.pop(service)
            self._grpc_parts.pop(service, None)
        self.version ^= encoded.digest
        return True

    def grpc_cluster(self, service: Service) -> EncodedResource:
        """Return the cluster that the gRPC route of a service names."""
        encoded = self._grpc_parts.get(service) or encode_cluster(grpc_cluster_name(service), self._options, http2=True)
        if service in self.parts:
            self._grpc_parts[service] = encoded
        return encoded

    def reset(self) -> None:
        """Remove all clusters, so that the set is rebuilt."""
        self.parts.clear()
        self._grpc_parts.clear()
        self.version, self.complete = 0, False


def service_exists(store: Store, service: Service) -> bool:
    """Return whether the service has settings or instances."""
    return store.service(*service) is not None or store.counts(*service)[0] > 0


def has_cluster(store: Store, service: Service) -> bool:
    """Return whether the service exists and can have instances."""
    settings = store.service(*service)
    if settings is not None:
        return settings.spec.type != "external"
    return store.counts(*service)[0] > 0


def all_services(store: Store) -> list[Service]:
    """Return the local services that have settings or instances."""
    namespaces = [namespace for namespace in store.namespaces() if not sites.is_mirror(namespace)]
    return [(namespace, name) for namespace in namespaces for name in store.services(namespace)]


def has_failover(store: Store, service: Service) -> bool:
    """Return whether the service may use the instances of other sites."""
    settings = store.service(*service)
    return settings is not None and bool(settings.spec.failover)


def _with_failover_sites(store: Store, service: Service, failover: Sequence[str]) -> list[Service]:
    """Return a local service and the mirrors that it may fail over to."""
    order = selection.failover_order(failover, store.service_sites(*service), ())
    return [service, *((sites.mirror_namespace(service[0], site), service[1]) for site in order)]


class RouteCache:
    """The route table, kept in step with one store. After :meth:`fill`, a change of an instance takes constant time.

    Attributes:
        complete: whether every service has been added.
    """

    def __init__(self, store_of: Callable[[Collection[Service]], Store], zone: str) -> None:
        self._store_of: Final = store_of
        self._grpc_instances: Final[dict[Service, set[str]]] = {}
        self.table: Final = RouteTable(zone)
        self.complete = False

    @property
    def _store(self) -> Store:
        return self._store_of(())

    async def fill(self) -> None:
        """Add every service. The store may change meanwhile, if :meth:`applied` and :meth:`update` are called."""
        store = self._store
        async for service in in_slices(all_services(store)):
            await self._track_all(service)
            self.update(service)
        for namespace in filter(sites.is_mirror, store.namespaces()):  # any service may opt in to failover later
            async for name in in_slices(list(store.services(namespace))):
                await self._track_all((namespace, name))
                self.update((sites.split(namespace)[0], name))
        self.complete = True

    async def _track_all(self, service: Service) -> None:
        async for id in in_slices(list(self._store.instances(*service))):
            self._track(service, id, self._store.instance(*service, id))

    def applied(self, change_set: ChangeSet) -> None:
        """Note which of the changed instances have a port for gRPC."""
        for change in change_set.changes:
            if change.resource == "instance":
                record = change.record if isinstance(change.record, InstanceRecord) else None
                self._track((change.namespace, change.service), change.name, record)

    def _track(self, service: Service, id: str, record: InstanceRecord | None) -> None:
        if record is not None and has_grpc_port(record.spec.ports):
            self._grpc_instances.setdefault(service, set()).add(id)
        elif (ids := self._grpc_instances.get(service)) is not None:
            ids.discard(id)
            if not ids:
                del self._grpc_instances[service]

    def update(self, service: Service) -> bool:
        """Update the virtual host of a service. Return whether that changed the table.

        The nodes' API gets no route: a node would give the clients of an Envoy on its host a local client's privileges.
        """
        store = self._store_of([service])
        if not service_exists(store, service):
            return self.table.set(service, None)
        aliases, has_port = tuple[str, ...](), service in self._grpc_instances
        if (record := store.service(*service)) is not None:
            aliases = record.spec.aliases
            if failover := record.spec.failover:
                has_port = any(map(self._grpc_instances.__contains__, _with_failover_sites(store, service, failover)))
            if record.spec.type == "virtual" and record.spec.ports:
                has_port = has_grpc_port(record.spec.ports)
        is_routed = service != OWN_SERVICE and has_cluster(store, service)
        return self.table.set(service, Destination(aliases, has_port and is_routed, is_routed))


class ResourceCache:
    """The subscribed resources of this node.

    Args:
        zone: the DNS suffix served.
        position: the position of this agent, and so of its clients.
        view: replaces the store, for the clients on this host.

    Attributes:
        alias_subscribers: these are notified when the settings of any service change.
    """

    def __init__(self, node: ServedRegistry, zone: str, position: Position, view: HostView | None = None) -> None:
        self._view: Final = view
        self._position: Final = position
        self._node: Final = node
        self.zone: Final = zone
        self._resources: Final[dict[tuple[str, Viewpoint | None], Resource]] = {}
        self._by_service: Final[dict[Service, dict[Resource, None]]] = {}
        self._clusters: Final[dict[ClusterOptions, ClusterSet]] = {}
        self._routes: RouteCache | None = None
        self._route_subscribers: Final[dict[Subscriber, None]] = {}
        self._filling_routes: Final = asyncio.Lock()
        self.alias_subscribers: Final[dict[Subscriber, None]] = {}
        self._changed_services: Final[dict[Service, None]] = {}
        self._settings_changed = False
        self._ignores_marks = False
        self._scheduled = False
        self._replacements = 0
        self._encoding: Final = asyncio.Lock()
        self.subscription_count = 0
        node.waiting.listeners.append(self)
        if view is not None:
            view.listeners.append(partial(self._on_new_edition, view))

    @property
    def ready(self) -> bool:
        """Whether this node has joined a cluster, and so has a history ID.

        Until then it sends nothing: an empty update would remove endpoints.
        """
        return bool(self._node.store.history)

    @property
    def store(self) -> Store:
        """The current store."""
        return self._store_of(())

    def _store_of(self, services: Collection[Service]) -> Store:
        """Return a store that is current for these services, or for all if none is given."""
        return self._node.store if self._view is None else self._view.store_of(services)

    async def yield_turn(self) -> None:
        """Yield to the event loop and to the other streams that have work to do."""
        await read_budget.wait_in_lane("xds")

    # Subscriptions

    def parse(self, name: str, viewpoint: Viewpoint | None = None) -> ResourceName:
        """Parse a resource name for a client with this viewpoint. Raises InvalidInput."""
        resource = self._resources.get((name, viewpoint))
        if resource is not None:
            return resource.query
        return replace(resources.parse("resource_names", name, self.zone), viewpoint=viewpoint)

    def subscribe(self, name: str, query: ResourceName, subscriber: Subscriber) -> Resource:
        """Subscribe to the resource with this name, and return it."""
        resource = self._resources.get((name, query.viewpoint))
        if resource is None:
            resource = self._resources[name, query.viewpoint] = Resource(name, query)
            self._by_service.setdefault((query.namespace, query.service), {})[resource] = None
        resource.subscribers[subscriber] = None
        self.subscription_count += 1
        return resource

    def unsubscribe(self, resource: Resource, subscriber: Subscriber) -> None:
        """Unsubscribe, and drop the resource if it has no subscribers left."""
        del resource.subscribers[subscriber]
        self.subscription_count -= 1
        if resource.subscribers:
            return
        del self._resources[resource.name, resource.query.viewpoint]
        service = (resource.query.namespace, resource.query.service)
        del self._by_service[service][resource]
        if not self._by_service[service]:
            del self._by_service[service]

    def subscribe_clusters(self, options: ClusterOptions, subscriber: Subscriber) -> ClusterSet:
        """Subscribe to the clusters of all services.

        Raises:
            Overloaded: if too many different sources are in use.
        """
        if len({options.source, *(other.source for other in self._clusters)}) > limits.XDS_SOURCES_MAX:
            raise Overloaded(
                f"Envoy clients already reach this node through {limits.XDS_SOURCES_MAX} differently named clusters, "
                "which is the limit: reuse one of those names in your Envoy configuration"
            )
        clusters = self._clusters.setdefault(options, ClusterSet(options))
        clusters.subscribers[subscriber] = None
        return clusters

    def unsubscribe_clusters(self, options: ClusterOptions, subscriber: Subscriber) -> None:
        """Unsubscribe from the clusters, and drop the set if it has no subscribers left."""
        clusters = self._clusters[options]
        del clusters.subscribers[subscriber]
        if not clusters.subscribers:
            del self._clusters[options]

    def subscribe_routes(self, subscriber: Subscriber) -> None:
        """Subscribe to the routes of all services."""
        self._route_subscribers[subscriber] = None

    def unsubscribe_routes(self, subscriber: Subscriber) -> None:
        """Unsubscribe from the routes if subscribed, and drop them if they have no subscribers left."""
        self._route_subscribers.pop(subscriber, None)
        if not self._route_subscribers:
            self._routes = None

    # Encoding

    async def endpoints(self, resource: Resource) -> EncodedAssignment:
        """Return the encoded endpoints. If they changed during encoding, the subscribers have been notified again."""
        if resource.encoded is not None:
            return resource.encoded
        async with self._encoding:
            if resource.encoded is not None:
                return resource.encoded
            changes = resource.changes
            store = self._store_of([(resource.query.namespace, resource.query.service)])
            encoded = await cache_of(store).encode(
                store,
                resource.name,
                resource.query,
                messages.ENCODING,
                self._position,
                ignores_marks=self._ignores_marks,
            )
            if changes == resource.changes:
                resource.encoded = encoded
            return encoded

    async def fill_clusters(self, clusters: ClusterSet) -> None:
        """Add the cluster of every service to the set, unless it is already complete."""
        async with self._encoding:
            while not clusters.complete:
                replacements = self._replacements
                async for service in in_slices(all_services(self.store)):
                    clusters.set(service, has_cluster(self.store, service))
                clusters.complete = replacements == self._replacements

    async def routes(self) -> RouteTable:
        """Return the routes of all services. The caller must be subscribed to them."""
        async with self._filling_routes:
            while self._routes is None or not self._routes.complete:
                self._routes = RouteCache(self._store_of, self.zone)
                await self._routes.fill()
            return self._routes.table

    # Change notifications

    def applied(self, change_set: ChangeSet) -> None:
        """Queue the services changed by ``change_set``."""
        if self._routes is not None:
            self._routes.applied(change_set)
        if self.alias_subscribers and any(change.resource == "service" for change in change_set.changes):
            self._settings_changed = True
        if self._resources or self._clusters or self._routes is not None or self._settings_changed:
            self._queue_changes(self._affected_services(change_set))

    def _affected_services(self, change_set: ChangeSet) -> dict[Service, None]:
        """Return the local services that have changed, and those whose failover sites may have."""
        changed: dict[Service, None] = {}
        indirect: dict[Service, None] = {}
        for change in change_set.changes:
            if change.resource == "key":
                if stale_site(change.name):
                    indirect.update(dict.fromkeys(self._by_service))
            elif sites.SEPARATOR in change.namespace:
                indirect[sites.split(change.namespace)[0], change.service] = None
            else:
                changed[change.namespace, change.service] = None
        if DEFAULTS_SERVICE in changed:  # its min_healthy decides whether suspects are left out
            changed.update(self._services_with_suspects())
        return changed | {service: None for service in indirect if has_failover(self._node.store, service)}

    def _services_with_suspects(self) -> dict[Service, None]:
        services = [(namespace, service) for namespace, service, _ in self.store.suspects]
        for (_, viewpoint), resource in self._resources.items():
            if viewpoint is not None and viewpoint.silent_peers:
                services.append((resource.query.namespace, resource.query.service))
        return dict.fromkeys(services)

    def review_marks(self) -> None:
        """Ignore the marks while this node is stale, because it would not learn of their end."""
        is_stale = self._node.staleness_ms() >= limits.STALE_AFTER_S * 1000
        if is_stale != self._ignores_marks:
            self._ignores_marks = is_stale
            self._queue_changes(self._services_with_suspects())

    def _on_new_edition(self, view: HostView) -> None:
        """Follow what an edition of the view has changed, in the same way as a revision."""
        changes = tuple(map(view.change_at, view.changed))
        self.applied(ChangeSet(revision=0, serial=0, time_ms=0, changes=changes))

    def replaced(self) -> None:
        """Invalidate everything after the store was replaced."""
        self._replacements += 1
        for clusters in self._clusters.values():
            clusters.reset()
            _notify(clusters.subscribers)
        self._routes = None
        _notify([*self._route_subscribers, *self.alias_subscribers])
        self._queue_changes(dict.fromkeys(self._by_service))

    def _queue_changes(self, services: dict[Service, None]) -> None:
        self._changed_services.update(services)
        if self._changed_services and not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._process_changes)

    def _process_changes(self) -> None:
        """Invalidate one batch of the changed services, and schedule the next."""
        self._scheduled = False
        if self._settings_changed:
            self._settings_changed = False
            _notify(self.alias_subscribers)
        for _ in range(min(SERVICES_PER_TURN, len(self._changed_services))):
            service = next(iter(self._changed_services))
            del self._changed_services[service]
            self._invalidate(service)
        self._queue_changes({})

    def _invalidate(self, service: Service) -> None:
        for resource in self._by_service.get(service, ()):
            resource.encoded = None
            resource.changes += 1
            for subscriber in resource.subscribers:
                subscriber.touch(resource)
        for clusters in self._clusters.values():
            if clusters.set(service, has_cluster(self._store_of([service]), service)):
                _notify(clusters.subscribers)
        if self._routes is not None and self._routes.update(service):
            _notify(self._route_subscribers)


def _notify(subscribers: Iterable[Subscriber]) -> None:
    for subscriber in subscribers:
        subscriber.touch(None)
