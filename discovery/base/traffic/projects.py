"""Decide who may call the containers of a private Compose project. No I/O.

The host of the called container decides, because only that host knows the container. The caller's host says who calls:
it gives each :class:`CallerGroup` an address of its block, and uses that as the source of the group's calls.
"""

from collections.abc import Iterable, Mapping
from typing import Final, Literal

import msgspec

from discovery.base import limits
from discovery.base.model import Instance

EVERY: Final = "*"
"""Stands for all projects, or for all callers."""
PROJECT: Final = "container.project"
"""The key of the metadata that marks a private container. Its value is ``SERVICE.PROJECT``."""
INTERNAL: Final = "container.internal"
"""The key that marks a container whose networks are all internal, on a host with private projects."""
_NETWORKS: Final = "container.project_networks"
_OPEN_PORTS: Final = "container.shared_ports"
_OPEN_TO: Final = "container.open_to"

Verdict = Literal["member", "opened", "open_port", "other_network", "private"]
"""Why a call is allowed or refused.

- ``member``: the caller is in the same project, and shares a network with the container.
- ``opened``: a label or ``discovery overlay open`` has opened the container to the caller.
- ``open_port``: the port is labeled, or published beyond loopback.
- ``other_network``: refused; the caller is in the same project, but shares no network with the container.
- ``private``: refused; the caller is anything else, including another host itself.
"""
ALLOWING: Final[frozenset[Verdict]] = frozenset({"member", "opened", "open_port"})


class CallerGroup(msgspec.Struct, frozen=True, order=True):
    """The containers of a project that are on the same networks, and so have the same access.

    Args:
        networks: their names, sorted. Those whose containers may not call each other are left out.
    """

    project: str
    networks: tuple[str, ...] = ()


class GroupAddress(msgspec.Struct, frozen=True):
    """The source address of the calls that a group makes from one host to others."""

    address: str
    group: CallerGroup


class Opening(msgspec.Struct, frozen=True, order=True):
    """A permission for a project to call every port of other containers.

    Args:
        target: ``PROJECT``, ``SERVICE.PROJECT`` or :data:`EVERY`.
        caller: a project, or :data:`EVERY` for all containers and hosts.
    """

    target: str
    caller: str


class ContainerService(msgspec.Struct, frozen=True, omit_defaults=True):
    """A service of which a host has a container, running or stopped.

    Args:
        namespace: without the host's environment.
        is_in_project: whether the namespace is a private project, and the name that of its Compose service.
        aliases: the further names by which the project's containers call it.
        hostnames: those of the aliases that name an instance in DNS, and so may mean one container among several.
        networks: those of its containers. Its bare names exist only for the callers on one of them.
        is_apart: it is a Compose service, but another host has the project, or none does. Without a name, it stands
            for a one-off container.
        is_replicated: a container is declared as a replica.
        is_standby: all its containers are declared as standbys.
    """

    namespace: str
    name: str
    is_in_project: bool = False
    aliases: tuple[str, ...] = ()
    hostnames: tuple[str, ...] = ()
    networks: tuple[str, ...] = ()
    is_apart: bool = False
    is_replicated: bool = False
    is_standby: bool = False


class PrivateContainer(msgspec.Struct, frozen=True):
    """A container of a private project. A port is written like ``80/tcp``.

    Args:
        service: its Compose service.
        open_ports: those that it labels, or publishes beyond loopback.
        open_to: the callers in its label ``discovery.open_to``.
    """

    service: str
    group: CallerGroup
    open_ports: tuple[str, ...] = msgspec.field(default=(), name="shared_ports")
    open_to: tuple[str, ...] = ()

    def is_open_to(self, project: str, openings: Iterable[Opening]) -> bool:
        """Return whether a label or a command opens the container to a project. :data:`EVERY` asks about all."""
        targets = (EVERY, self.group.project, f"{self.service}.{self.group.project}")
        callers = {*self.open_to, *(opening.caller for opening in openings if opening.target in targets)}
        return EVERY in callers or project in callers

    def has_member(self, caller: CallerGroup) -> bool:
        """Return whether a caller is in the container's project and on one of its networks."""
        return caller.project == self.group.project and not set(caller.networks).isdisjoint(self.group.networks)

    def opens_every_port(self, caller: CallerGroup | None, openings: Iterable[Opening]) -> Verdict | None:
        """Return why a caller reaches every port, or ``None``. The kernel's rules and ``explain`` both follow this."""
        if caller is not None and self.has_member(caller):
            return "member"
        return "opened" if self.is_open_to(EVERY if caller is None else caller.project, openings) else None

    def to_meta(self) -> dict[str, str]:
        """Return the metadata from which ``discovery explain`` tells who may call. Long lists are cut short."""
        lists = {_NETWORKS: self.group.networks, _OPEN_PORTS: self.open_ports, _OPEN_TO: self.open_to}
        meta = {PROJECT: f"{self.service}.{self.group.project}"}
        for key, items in lists.items():
            if items:
                meta[key] = ",".join(items)[: limits.META_VALUE_CHARS_MAX]
        return meta


def from_meta(meta: Mapping[str, str]) -> PrivateContainer | None:
    """Return the container that an instance's metadata describes, or ``None`` if it is not private."""
    if PROJECT not in meta:
        return None

    def items(key: str) -> tuple[str, ...]:
        return tuple(filter(None, meta.get(key, "").split(",")))

    service, _, project = meta[PROJECT].partition(".")
    group = CallerGroup(project, items(_NETWORKS))
    return PrivateContainer(service, group, items(_OPEN_PORTS), items(_OPEN_TO))


def is_last_resort(status: str, priority: int, meta: Mapping[str, str], *, has_sole_host: bool) -> bool:
    """Return whether an instance gets its own project's calls while none is ready, as it would on one host.

    A cluster whose health check needs a quorum could not form otherwise. A standby that was promoted keeps its label.
    """
    is_standby = priority > 0 and not has_sole_host
    return status == "not_ready" and PROJECT in meta and not is_standby


def last_resorts(specs: Iterable[Instance], *, has_sole_host: bool) -> list[Instance]:
    """Return those of a service's instances for which :func:`is_last_resort` holds."""
    return [
        each
        for each in specs
        if is_last_resort(each.status, each.priority, dict(each.meta), has_sole_host=has_sole_host)
    ]


def decide(caller: CallerGroup | None, target: PrivateContainer, port: str, openings: Iterable[Opening]) -> Verdict:
    """Return whether a call is allowed, as the overlay's rules decide it. The container's own host reaches every port.

    Args:
        caller: ``None`` for another host itself, a container outside the projects, and any caller on a host without
            private projects.
    """
    if verdict := target.opens_every_port(caller, openings):
        return verdict
    if port in target.open_ports:
        return "open_port"
    is_in_project = caller is not None and caller.project == target.group.project
    return "other_network" if is_in_project else "private"
