"""Apply the cluster's roles (:mod:`discovery.base.traffic.roles`) to the containers of one host. No I/O."""

from collections.abc import Iterable, Iterator, Mapping

import msgspec
from msgspec.structs import replace

from discovery.base.naming.environments import namespace_in
from discovery.base.traffic.projects import ContainerService
from discovery.base.traffic.roles import Role, RoleRequest, Roles
from discovery.containers.model import compose


class HostRoles(msgspec.Struct, frozen=True):
    """What a container process has last learned of the projects. It saves this, so fields must keep their names.

    Args:
        boot: the boot in which the process last started.
        doubted: the services that may have been promoted elsewhere while this host was down.
    """

    cluster: Roles = Roles()
    host: str = ""
    environment: str = ""
    boot: str = ""
    doubted: tuple[str, ...] = ()

    def in_boot(self, boot: str) -> HostRoles:
        """Return the roles at the start of a process. Only a service with a second copy can have moved."""
        if boot == self.boot:
            return self
        return replace(self, boot=boot, doubted=tuple(sorted({*self.doubted, *self.cluster.contested})))

    def of(self, labels: Mapping[str, str]) -> Role:
        """Return the role of a container. One outside the projects is active."""
        names = compose.registered_as(labels, self.environment)
        if names is None:
            return "active"
        is_first_replica = compose.is_replicated(labels) and self.cluster.awaits_host(*names)
        if compose.is_one_off(labels) or is_first_replica:
            return self.cluster.of_project(self.host, names[0])
        role = self.cluster.of_service(self.host, *names)
        return "waiting" if role == "active" and "/".join(names) in self.doubted else role

    def is_copy(self, labels: Mapping[str, str]) -> bool:
        """Return whether a container may be one of several copies of a service, of which only one may get calls."""
        is_contested = "/".join(compose.registered_as(labels, self.environment) or ()) in self.cluster.contested
        return is_contested or self.of(labels) in ("inactive", "waiting")

    def request_for(self, labels: Mapping[str, str]) -> RoleRequest | None:
        """Return what to ask the cluster for a running container."""
        names = compose.registered_as(labels, self.environment)
        if names is None:
            return None
        may_get_service = not (compose.is_one_off(labels) or compose.is_standby(labels))
        service = names[1] if may_get_service else ""
        request = RoleRequest(names[0], service, compose.is_replicated(labels), is_stack=compose.STACK in labels)
        return request if self.cluster.would_change(self.host, request) else None

    def awaited_primary(self, labels: Mapping[str, str]) -> str:
        """Return ``SERVICE.NAMESPACE`` if a container is the standby of a service that has no active host yet."""
        names = compose.registered_as(labels, self.environment)
        if names is None or not self.cluster.awaits_host(*names) or compose.is_one_off(labels):
            return ""
        return f"{names[1]}.{names[0]}" if compose.is_standby(labels) else ""

    def reported(self, services: Iterable[ContainerService]) -> Iterator[ContainerService]:
        """Yield services as the cluster gets them. Those of a project that is not this host's have no names."""
        for service in services:
            if (service.is_in_project or service.is_apart) and self._is_apart(service):
                yield ContainerService(
                    service.namespace, service.name, is_apart=True, is_replicated=service.is_replicated
                )
            elif not service.is_apart:
                yield service

    def outlasts_container(self, service: ContainerService) -> bool:
        """Return whether a service stays listed for a moment after its container is removed.

        It does not if the cluster counts it as a copy, or has said which host's copy its name means.
        """
        if not service.is_in_project:
            return not (service.is_apart and service.name)
        namespace = namespace_in(self.environment, service.namespace)
        is_decided = self.cluster.is_shared(namespace) and f"{namespace}/{service.name}" in self.cluster.active_hosts
        return not (is_decided or self._is_apart(service))

    def _is_apart(self, service: ContainerService) -> bool:
        return self.cluster.of_project(self.host, namespace_in(self.environment, service.namespace)) == "apart"
