"""Find the containers behind a name of a private project, and choose among them as one Docker host would. No I/O."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from discovery.dns.zone.service import ServiceRoster, is_published
from discovery.dns.zone.zone import Zone
from discovery.model import Instance
from discovery.traffic import projects
from discovery.traffic.container_names import ContainerNames
from discovery.traffic.hosts import Host, seen_from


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
    host: Host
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
        return Named(service, roster, self.names.containers_named(self.project, service, name, registered))

    def addresses(self, found: Iterable[Named]) -> list[str]:
        """Return the addresses for a name. Health chooses among its containers, but leaves a member at least one."""
        ready: list[str] = []
        unready: list[Instance] = []
        for each in found:
            if each.roster is None:
                continue
            containers = each.containers()
            published = [spec for spec in containers if is_published(spec, each.roster.settings)]
            if published and each.some is None and (address := self.service_address(each.service)):
                ready.append(address)
            elif published:
                best = min(spec.priority for spec in published)
                ready += self._seen(spec for spec in published if spec.priority == best)
            elif self.is_member:
                unready += _last_resorts(each, containers)
        return ready or self._seen(unready)

    def service_address(self, service: bytes) -> str:
        """Return the address of a service if the kernel of the caller's host balances it, even without its daemon."""
        if not self.host.network.has_service_addresses:
            return ""
        balancer = self.zone.hosts.balancer(self.host) or "elsewhere"
        return self.zone.service_addresses.offer((self.namespace, service), balancer).address

    def _seen(self, specs: Iterable[Instance]) -> list[str]:
        viewpoint = self.zone.hosts.viewpoint(self.host)
        seen = filter(None, (seen_from(viewpoint, spec) for spec in specs))
        return [address for spec in seen for address in spec.addresses[:1]]


def _last_resorts(named: Named, containers: list[Instance]) -> list[Instance]:
    settings = None if named.roster is None else named.roster.settings
    # A caller that names a standby itself wants that container.
    needs_no_primary = named.some is not None or (settings is not None and bool(settings.sole_host))
    return [
        spec
        for spec in containers
        if projects.is_last_resort(spec.status, spec.priority, dict(spec.meta), has_sole_host=needs_no_primary)
    ]
