"""Read from a node's labels and the state which containers count, and which of them defines each middleware. No I/O."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from discovery.base import feature_levels
from discovery.base.model import Handover, named_hosts
from discovery.base.reserved_keys import core_keys, project_keys, route_keys
from discovery.base.traffic import reach, traefik
from discovery.base.traffic.traefik import Name, Offer
from discovery.cluster.registry.traefik_board import has_labels
from discovery.cluster.store import Store
from discovery.integrations.traefik import host_names
from discovery.integrations.traefik.labels import Container, Translator


class Projects(NamedTuple):
    """The labels of all namespaces at one moment.

    Args:
        adoption: ``None`` while the rules from before feature level 17 apply.
    """

    store: Store
    offers: Mapping[str, Mapping[tuple[str, str], Offer]]
    adoption: route_keys.Adoption | None

    @classmethod
    def of(cls, store: Store, offers: Mapping[str, Mapping[tuple[str, str], Offer]], level: int) -> Projects:
        """Return the labels under the rules of a feature level."""
        return cls(store, offers, route_keys.adoption(store.key) if level >= feature_levels.ROUTE_NAMES else None)

    def container(self, offer: Offer) -> Container | None:
        """Return the container of some labels, unless it has gone or Traefik cannot reach it."""
        origin = offer.origin
        record = self.store.instance(offer.namespace, offer.service, offer.id)
        if origin is None or (record is None and not origin.is_expired):
            return None
        if record is not None:
            meta = dict(record.spec.meta)
            if offer.container != meta.get(reach.CONTAINER_ID) or not traefik.is_reachable(meta):
                return None
        scope = offer.namespace
        if not origin.is_member and self.store.key(project_keys.PREFIX + offer.namespace) is not None:
            scope = f"{offer.namespace}:{offer.service}"
        return Container(offer, scope, origin.environment, origin.revision, is_expired=record is None)

    def containers(self, namespace: str) -> list[Container]:
        """Return those that define a namespace's names, newest first. Their status does not matter."""
        offers = self.offers.get(namespace, {}).values()
        active = (each for each in offers if each.origin and self._is_active(namespace, each.service, each.origin.host))
        found = (container for container in map(self.container, active) if container is not None)
        return sorted(found, key=lambda each: (each.revision, each.offer.id), reverse=True)

    def _is_active(self, namespace: str, service: str, host: str) -> bool:
        active_host = self.store.active_hosts.get((namespace, service))
        if handover := Handover.of(active_host):  # it may yet be undone
            active_host = handover.former
        hosts = named_hosts(active_host)
        return not hosts or host in hosts

    def knows_labels(self, namespace: str, service: str) -> bool:
        """Return whether a service is registered, and this node has the labels of all its active containers."""
        records = self.store.instances(namespace, service).values()
        active = [each for each in records if self._is_active(namespace, service, each.spec.agent.lower())]
        for record in filter(has_labels, active):
            offer = self.offers.get(namespace, {}).get((service, record.spec.id))
            if offer is None or self.container(offer) is None:
                return False
        return bool(active)

    def host_name(self, key: str) -> route_keys.HostName | None:
        """Return the record of a host name."""
        stored = self.store.key(key)
        return None if stored is None else core_keys.decode(stored.value, route_keys.HostName)

    def left_out(self, container: Container) -> dict[Name, host_names.Refusal]:
        """Return the routers of a container that Traefik must not get."""
        if self.adoption is None:
            return {}
        found = ((router.name, host_names.refusal(router, self.host_name)) for router in host_names.routers(container))
        return {name: refusal for name, refusal in found if refusal is not None}

    def borrowed(self, namespace: str) -> set[str]:
        """Return the bare names that mean a middleware of Traefik's project. Defining one takes it back."""
        stored = None if self.adoption is None else self.adoption.borrowed.get(namespace, ())
        if stored == ():
            return set()
        containers = self.containers(namespace)
        members = (each for each in containers if each.scope == namespace)
        defined = {name.text for each in members for name in each.names("middlewares")}
        return set(_foreign_references(containers) if stored is None else stored) - defined

    def translator(self, container: Container, proxy: str, borrowed: Collection[str]) -> Translator:
        """Return the translator of a container, given the result of :meth:`borrowed`."""
        own = {name.text for name in container.names("middlewares")} if borrowed else set()
        return Translator(container, proxy, set(borrowed) - own)


def middlewares(containers: Sequence[Container]) -> dict[tuple[str, Name], list[Container]]:
    """Return the containers that define each middleware, by its scope and name. ``containers`` are newest first.

    Of a service's replicas, the newest decides. If two services differ, Traefik gets both and drops the middleware.
    """
    found: dict[tuple[str, Name], list[Container]] = {}
    for container in containers:
        for name in sorted(container.names("middlewares")):
            newer = found.setdefault((container.scope, name), [])
            is_replaced = any(container.is_expired or each.offer.service == container.offer.service for each in newer)
            if not is_replaced:
                newer.append(container)
    return found


def _foreign_references(containers: Iterable[Container]) -> set[str]:
    """Return the bare names of middlewares that a container uses, but does not define."""
    found: set[str] = set()
    for container in containers:
        used = {name for _, name in container.middleware_references() if ":" not in name}
        found |= used - {name.text for name in container.names("middlewares")}
    return found
