"""The names of the containers in one environment, from what its hosts report. No I/O."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from discovery.naming import environments
from discovery.traffic.projects import CallerGroup, ContainerService

NO_PROJECT: Final = CallerGroup("")
"""Stands for the group of a caller outside the projects."""
UNKNOWN_PROJECT: Final = CallerGroup("?")
"""Stands for the group of a caller that a name server cannot identify."""


class Environment(NamedTuple):
    """What the callers of a named environment get in place of the cluster's other services.

    Attributes:
        projects: the namespaces that it has entirely for itself.
        services: the namespace and the name of each service of its containers.
    """

    name: str
    projects: frozenset[bytes]
    services: frozenset[tuple[bytes, bytes]]

    def own_namespace(self, namespace: bytes) -> bytes:
        """Return the namespace in which it has the containers of another one."""
        return environments.namespace_in(self.name, namespace.decode("latin-1")).encode("latin-1")

    def namespace_of(self, namespace: bytes, service: bytes = b"") -> bytes:
        """Return the namespace that its callers mean by a name."""
        is_own = namespace in self.projects or (namespace, service) in self.services
        return self.own_namespace(namespace) if is_own else namespace


class ContainerNames:
    """The names of the running and stopped containers on the hosts of one environment.

    Attributes:
        by_project: for each private project, the services that each of its names stands for.
        hostnames: for each project and service, the names of its single containers.
        networks: for each project and service, the networks of its containers.
        bare: the names of all those projects.
        namespaces: those of all the containers.
        environment: ``None`` for the hosts without one.
    """

    def __init__(self, environment: str, services: Iterable[ContainerService]) -> None:
        services = set(services)
        self.by_project: Final[dict[bytes, dict[bytes, set[bytes]]]] = {}
        self.hostnames: Final[dict[tuple[bytes, bytes], set[bytes]]] = {}
        self.networks: Final[dict[tuple[bytes, bytes], set[str]]] = {}
        for service in services:
            if service.is_in_project:
                key = service.namespace.encode(), service.name.encode()
                self.hostnames.setdefault(key, set()).update(name.encode() for name in service.hostnames)
                self.networks.setdefault(key, set()).update(service.networks)
                names = self.by_project.setdefault(service.namespace.encode(), {})
                for name in (service.name, *service.aliases):
                    names.setdefault(name.encode(), set()).add(service.name.encode())
        self.bare: Final = {name for names in self.by_project.values() for name in names}

        pairs = frozenset((service.namespace.encode(), service.name.encode()) for service in services)
        self.namespaces: Final = {namespace for namespace, _ in pairs}
        self.environment: Final = Environment(environment, frozenset(self.by_project), pairs) if environment else None

    def is_on_network_of(self, caller: CallerGroup, service: bytes) -> bool:
        """Return whether a service of a caller's project shares a network with it, or is not known."""
        networks = self.networks.get((caller.project.encode(), service))
        return networks is None or not networks.isdisjoint(caller.networks)
