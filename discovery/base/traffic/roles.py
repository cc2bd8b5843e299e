"""Decide which role a host has in a Compose project, and in each of its services. No I/O.

A project belongs to the first host that runs it, until an operator shares it. In a shared project, the first host that
runs a service, other than as a standby, becomes its ``active_host``. Only an operator changes either.
"""

from typing import Literal

import msgspec

from discovery.base.model import REPLICATED

Role = Literal["active", "inactive", "waiting", "apart"]
"""What a host does with its containers of a service.

- ``active``: they are registered, and get calls.
- ``inactive``: the service has another active host. They are registered, but get no calls.
- ``waiting``: only the cluster can tell which of those two holds. They are not registered, and get no calls.
- ``apart``: the project is not this host's, so they run as they would without discovery.
"""


class Project(msgspec.Struct, frozen=True, omit_defaults=True):
    """A Compose project. It is a stored format.

    Args:
        host: the host that it belongs to; empty if it is shared.
        unconfirmed: the services that ran on several hosts before the cluster had these rules. Each counts as
            replicated until it gets an ``active_host``.
        unused_s: the Unix time since which its host has had none of its containers, or 0.
        seen: if a host has put the record back after a rebuild, the lost revision at which it has seen it.
    """

    host: str = ""
    unconfirmed: tuple[str, ...] = ()
    unused_s: int = 0
    seen: int = 0

    def includes(self, host: str) -> bool:
        """Return whether a host's containers of this name are part of the project."""
        return self.host in ("", host)


class RoleRequest(msgspec.Struct, frozen=True, order=True, omit_defaults=True):
    """A host's request for the project and the service of a container that it runs.

    Args:
        service: empty for a one-off container or a standby, which must not get its service.
        is_replicated: the container is declared as a replica.
        is_stack: it belongs to a Swarm stack, which spans hosts by its nature.
    """

    namespace: str
    service: str = ""
    is_replicated: bool = False
    is_stack: bool = False


class Roles(msgspec.Struct, frozen=True):
    """What one host must know of the projects, at one revision. A service is written ``NAMESPACE/SERVICE``.

    Args:
        is_enforced: false until the upgrade has ended. A project without a record then spans all hosts.
        projects: by namespace.
        active_hosts: those of the projects' services.
        contested: the services that have a copy on another host, and that a promotion could take from this one.
        has_disputes: every node can record that a host has taken a service without the cluster.
    """

    history: str = ""
    revision: int = 0
    is_enforced: bool = False
    projects: dict[str, Project] = {}
    active_hosts: dict[str, str] = {}
    contested: tuple[str, ...] = ()
    has_disputes: bool = False

    def of_project(self, host: str, namespace: str) -> Role:
        """Return the role of a container that is no copy of a service."""
        project = self.projects.get(namespace)
        is_member = not self.is_enforced if project is None else project.includes(host)
        return "active" if is_member else "apart"

    def of_service(self, host: str, namespace: str, service: str) -> Role:
        """Return the role of a host's copy of a service."""
        if self.of_project(host, namespace) == "apart":
            return "apart"
        if self.awaits_host(namespace, service):
            return "waiting"
        active_host = self.active_hosts.get(f"{namespace}/{service}", REPLICATED)
        return "active" if active_host in (REPLICATED, host) else "inactive"

    def would_change(self, host: str, request: RoleRequest) -> bool:
        """Return whether the cluster would grant a host's request something."""
        if request.namespace not in self.projects:
            return self.is_enforced
        if not request.service:
            return False
        if request.is_replicated and self.is_shared(request.namespace):
            return self.active_hosts.get(f"{request.namespace}/{request.service}", host) == host
        return self.awaits_host(request.namespace, request.service)

    def is_shared(self, namespace: str) -> bool:
        """Return whether a project's record says that it spans hosts."""
        return namespace in self.projects and not self.projects[namespace].host

    def awaits_host(self, namespace: str, service: str) -> bool:
        """Return whether the next host that runs a service becomes its active host."""
        if not self.is_shared(namespace) or f"{namespace}/{service}" in self.active_hosts:
            return False
        return service not in self.projects[namespace].unconfirmed
