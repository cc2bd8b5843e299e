"""Find the containers behind a name of a private project, and choose among them as one Docker host would. No I/O."""

from collections.abc import Iterable
from typing import NamedTuple

from discovery.base.model import REPLICATED, Instance
from discovery.base.traffic import projects, selection
from discovery.base.traffic.container_names import ContainerNames
from discovery.base.traffic.hosts import Balancer, NetworkedHost, seen_from
from discovery.base.traffic.selection import Position
from discovery.dns.zone.service import ServiceRoster, is_published
from discovery.dns.zone.zone import Zone


class Named(NamedTuple):
    """The containers of one service that have a name. ``some`` is ``None`` if the name is that of them all."""

    service: bytes
    roster: ServiceRoster | None
    some: list[Instance] | None

    def containers(self) -> list[Instance]:
        """Return the registered ones."""
        if self.some is not None:
            return self.some
        return [] if self.roster is None else self.roster.instances()


class ProjectContainers(NamedTuple):
    """One project, as a caller on ``host`` sees it. ``is_member`` says whether that caller is in the project."""

    zone: Zone
    names: ContainerNames
    project: bytes
    host: NetworkedHost
    is_member: bool

    @property
    def namespace(self) -> bytes:
        """The namespace of the project in the caller's environment."""
        environment = self.names.environment
        return self.project if environment is None else environment.own_namespace(self.project)

    def named(self, service: bytes, name: bytes) -> Named:
        """Return the containers of a service that have a name."""
        roster = self.zone.find_any(self.namespace, service)
        registered = [] if roster is None or name == service else roster.instances()
        is_replicated = roster is not None and roster.settings is not None and roster.settings.active_host == REPLICATED
        some = self.names.containers_named(self.project, service, name, registered, is_replicated=is_replicated)
        return Named(service, roster, some)

    def addresses(self, found: Iterable[Named]) -> list[str]:
        """Return the addresses for a name. Health chooses among its containers, but leaves a member at least one."""
        ready: list[Instance] = []
        unready: list[Instance] = []
        service_addresses = {}
        for each in found:
            containers = each.containers()
            settings = None if each.roster is None else each.roster.settings
            published = [spec for spec in containers if is_published(spec, settings)]
            if each.some is None and settings is not None:  # the name of a container reaches it under any policy
                published = selection.without_idle(published, settings.policy)
            best = min((spec.priority for spec in published), default=0)
            ready += [spec for spec in published if spec.priority == best]
            if each.some is None:
                service_addresses[each.service.decode()] = self.service_address(each.service)
            if self.is_member:
                # A caller that names a standby itself wants that container.
                needs_no_primary = each.some is not None or (settings is not None and bool(settings.sole_host))
                unready += projects.last_resorts(containers, has_sole_host=needs_no_primary)
        if not ready:
            return self._seen(unready)

        chosen = selection.select(ready, None, Position(self.host.name, self.host.locality), 0).members[0]
        balanced = filter(None, {service_addresses.get(spec.service) for spec in chosen})
        return [*balanced, *self._seen(spec for spec in chosen if not service_addresses.get(spec.service))]

    def service_address(self, service: bytes, without_daemon: Balancer = "") -> str:
        """Return the address of a service if the kernel of the caller's host balances it, or an empty string."""
        balancer = self.zone.hosts.balancer(self.host)
        if not balancer and self.host.network.has_service_addresses:
            balancer = without_daemon
        if not balancer:
            return ""
        return self.zone.service_addresses.offer((self.namespace, service), balancer).address

    def _seen(self, specs: Iterable[Instance]) -> list[str]:
        viewpoint = self.zone.hosts.viewpoint(self.host)
        seen = filter(None, (seen_from(viewpoint, spec) for spec in specs))
        return [address for spec in seen for address in spec.addresses[:1]]
