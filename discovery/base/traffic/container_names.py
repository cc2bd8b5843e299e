"""The names of the containers in one environment, from what its hosts report. No I/O."""

import re
from collections import Counter
from collections.abc import Iterable, Sequence, Set
from typing import Final, NamedTuple

from discovery.base.model import CONTAINER_NAME, Instance
from discovery.base.naming import environments
from discovery.base.traffic import reach
from discovery.base.traffic.projects import CallerGroup, ContainerService

NO_PROJECT: Final = CallerGroup("")
"""Stands for the group of a caller outside the projects."""
UNKNOWN_PROJECT: Final = CallerGroup("?")
"""Stands for the group of a caller that a name server cannot identify."""
_SHORT_ID: Final = re.compile(rb"[0-9a-f]{12}")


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
        by_project: for each private project, the services whose containers have each of its names.
        networks: for each project and service, the networks of its containers.
        bare: the names of all those projects.
        namespaces: those of all the containers.
        environment: ``None`` for the hosts without one.
    """

    def __init__(self, environment: str, services: Iterable[ContainerService]) -> None:
        services = list(services)
        self._host_counts: Final = Counter((each.namespace, each.name) for each in services if each.is_in_project)
        self.by_project: Final[dict[bytes, dict[bytes, set[bytes]]]] = {}
        self._hostnames: Final[dict[tuple[bytes, bytes], set[str]]] = {}
        self.networks: Final[dict[tuple[bytes, bytes], set[str]]] = {}
        for service in set(services):
            if service.is_in_project:
                key = service.namespace.encode(), service.name.encode()
                self._hostnames.setdefault(key, set()).update(service.hostnames)
                self.networks.setdefault(key, set()).update(service.networks)
                names = self.by_project.setdefault(service.namespace.encode(), {})
                for name in (service.name, *service.aliases):
                    names.setdefault(name.encode(), set()).add(service.name.encode())
        self.bare: Final = {name for names in self.by_project.values() for name in names}

        pairs = frozenset((service.namespace.encode(), service.name.encode()) for service in services)
        self.namespaces: Final = {namespace for namespace, _ in pairs}
        self.environment: Final = Environment(environment, frozenset(self.by_project), pairs) if environment else None

    def spans_hosts(self, project: str, service: str) -> bool:
        """Return whether several hosts have a container of a service. Only those of a shared project can."""
        return self._host_counts[project, service] > 1

    def services_named(self, project: bytes, name: bytes) -> Set[bytes]:
        """Return the services whose containers may have a name. IDs change too often for the hosts to report them."""
        names = self.by_project.get(project, {})
        if name not in names and _SHORT_ID.fullmatch(name):
            return set().union(*names.values())
        return names.get(name, {name})

    def containers_named(
        self,
        project: bytes,
        service: bytes,
        name: bytes,
        registered: Sequence[Instance],
        *,
        is_replicated: bool = False,
    ) -> list[Instance] | None:
        """Return the registered containers of a service that have a name, or ``None`` if it is that of them all."""
        if name == service:
            return None
        text = name.decode("latin-1")
        named = [spec for spec in registered if text in _own_names(spec)]
        hostnames = self._hostnames.get((project, service), ())
        is_reported = service in self.by_project.get(project, {}).get(name, ())
        # The next replica may have another host name, and a caller may keep the answer.
        may_differ = len(hostnames) > 1 or (is_replicated and len(registered) <= 1)
        is_one_of_several = (text in hostnames and may_differ) or 0 < len(named) < len(registered)
        return None if is_reported and not is_one_of_several else named

    def is_on_network_of(self, caller: CallerGroup, service: bytes) -> bool:
        """Return whether a service of a caller's project shares a network with it, or is not known."""
        networks = self.networks.get((caller.project.encode(), service))
        return networks is None or not networks.isdisjoint(caller.networks)


def _own_names(spec: Instance) -> tuple[str | None, ...]:
    meta = dict(spec.meta)
    return spec.hostname, meta.get(CONTAINER_NAME, "").lower(), meta.get(reach.CONTAINER_ID)
