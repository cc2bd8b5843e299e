"""Keep the route table in step with the store while a client subscribes to it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from discovery.api.request.pagination import in_slices
from discovery.api.xds.host_names import Service
from discovery.api.xds.routes import Destination, RouteTable, has_grpc_port
from discovery.model import OWN_SERVICE, Group, InstanceRecord
from discovery.naming import sites
from discovery.store import Store
from discovery.traffic import selection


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
    """The routes of one store. After :meth:`fill`, a change of an instance takes constant time.

    Attributes:
        complete: whether every service has been added.
    """

    def __init__(self, store: Store, zone: str) -> None:
        self._store: Final = store
        self._grpc_instances: Final[dict[Service, set[str]]] = {}
        self.table: Final = RouteTable(zone)
        self.complete = False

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

    def applied(self, group: Group) -> None:
        """Note which of the changed instances have a port for gRPC."""
        for change in group.changes:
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
        if not service_exists(self._store, service):
            return self.table.set(service, None)
        aliases, has_port = tuple[str, ...](), service in self._grpc_instances
        if (record := self._store.service(*service)) is not None:
            aliases = record.spec.aliases
            if failover := record.spec.failover:
                has_port = any(
                    map(self._grpc_instances.__contains__, _with_failover_sites(self._store, service, failover))
                )
            if record.spec.type == "virtual" and record.spec.ports:
                has_port = has_grpc_port(record.spec.ports)
        is_routed = service != OWN_SERVICE and has_cluster(self._store, service)
        return self.table.set(service, Destination(aliases, has_port and is_routed, is_routed))
