"""Apply the cluster's roles (:mod:`discovery.base.traffic.roles`) to the containers of one host. No I/O."""

from collections.abc import Iterable, Iterator, Mapping

import msgspec
from msgspec.structs import replace

from discovery.base.model import REPLICATED
from discovery.base.naming.environments import namespace_in
from discovery.base.traffic.projects import ContainerService
from discovery.base.traffic.roles import Role, RoleRequest, Roles
from discovery.containers.model import compose


class HostRoles(msgspec.Struct, frozen=True):
    """What a container process has last learned of the projects. It saves this, so fields must keep their names.

    Args:
        boot: the boot in which the process last started.
        doubted: the services that may have been promoted elsewhere while this host was down.
        unverified: its other services in shared projects. A second copy may have been started and promoted meanwhile,
            so they wait too, but only briefly.
        taken: those that an operator has promoted here without the cluster, until the cluster has recorded that.
        is_alone: it has booted while another host was active for a service, and no leader has responded since.
    """

    cluster: Roles = Roles()
    host: str = ""
    environment: str = ""
    boot: str = ""
    doubted: tuple[str, ...] = ()
    unverified: tuple[str, ...] = ()
    taken: tuple[str, ...] = ()
    is_alone: bool = False

    def in_boot(self, boot: str) -> HostRoles:
        """Return the roles at the start of a process."""
        if boot == self.boot:
            return self
        doubted = {*self.doubted, *self.cluster.contested, *self.taken}
        unverified = set(filter(self._can_move_away, self.cluster.active_hosts)) - doubted
        is_alone = any(host not in (self.host, REPLICATED) for host in self.cluster.active_hosts.values())
        return replace(
            self, boot=boot, doubted=tuple(sorted(doubted)), unverified=tuple(sorted(unverified)), is_alone=is_alone
        )

    def _can_move_away(self, name: str) -> bool:
        return self.cluster.active_hosts.get(name) == self.host and self.cluster.is_shared(name.partition("/")[0])

    def taking(self, name: str) -> HostRoles:
        """Return the roles after an operator has promoted this host's copy of a service without the cluster."""
        return replace(
            self,
            doubted=tuple(each for each in self.doubted if each != name),
            unverified=tuple(each for each in self.unverified if each != name),
            taken=tuple(sorted({*self.taken, name})),
        )

    def confirmed(self, *, has_recorded_taken: bool = True) -> HostRoles:
        """Return the roles once a leader has named the active hosts. The taken services stay until it records them."""
        taken = () if has_recorded_taken else self.taken
        doubted = tuple(name for name in self.doubted if name in taken)
        return replace(self, doubted=doubted, unverified=(), taken=taken, is_alone=False)

    def withheld(self, running: Iterable[Mapping[str, str]]) -> list[str]:
        """Return the services whose copies here get no calls, and that no leader has spoken of since the boot."""
        inactive = (self._name(labels) for labels in running if self.is_alone and self.of(labels) == "inactive")
        return sorted({*self.doubted, *inactive})

    @property
    def served_alone(self) -> tuple[str, ...]:
        """The taken services, except those that wait again after a boot."""
        return tuple(name for name in self.taken if name not in self.doubted)

    def of(self, labels: Mapping[str, str]) -> Role:
        """Return the role of a container. One outside the projects is active."""
        names = compose.registered_as(labels, self.environment)
        if names is None:
            return "active"
        is_first_replica = compose.is_replicated(labels) and self.cluster.awaits_host(*names)
        if compose.is_one_off(labels) or is_first_replica:
            return self.cluster.of_project(self.host, names[0])
        role = self.cluster.of_service(self.host, *names)
        name = "/".join(names)
        if role != "apart" and name in self.taken:
            role = "active"
        return "waiting" if role == "active" and (name in self.doubted or name in self.unverified) else role

    def is_copy(self, labels: Mapping[str, str]) -> bool:
        """Return whether a container may be one of several copies of a service, of which only one may get calls."""
        name = self._name(labels)
        if name in self.cluster.contested or name in self.taken:
            return True
        return name not in self.unverified and self.of(labels) in ("inactive", "waiting")

    def may_get_copy(self, labels: Mapping[str, str]) -> bool:
        """Return whether another host could start a copy of a container's service, and get its calls."""
        return self._can_move_away(self._name(labels))

    def _name(self, labels: Mapping[str, str]) -> str:
        return "/".join(compose.registered_as(labels, self.environment) or ())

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
        if names is None or not self.cluster.awaits_host(*names) or self.of(labels) != "waiting":
            return ""
        return f"{names[1]}.{names[0]}" if compose.is_standby(labels) else ""

    def reported(self, services: Iterable[ContainerService]) -> Iterator[ContainerService]:
        """Yield services as the cluster gets them. Those of a project that is not this host's have no names."""
        for service in services:
            if (service.is_in_project or service.is_apart) and self._is_apart(service):
                yield ContainerService(
                    service.namespace,
                    service.name,
                    is_apart=True,
                    is_replicated=service.is_replicated,
                    is_standby=service.is_standby,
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
