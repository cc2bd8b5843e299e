"""Describe the containers of private Compose projects: their names, and whose queries are theirs. No I/O."""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

from msgspec.structs import replace

from discovery.base import limits
from discovery.base.naming import environments
from discovery.base.traffic.container_names import NO_PROJECT, UNKNOWN_PROJECT
from discovery.base.traffic.hosts import FROM_HOST
from discovery.base.traffic.projects import CallerGroup, ContainerService
from discovery.containers.model import compose
from discovery.containers.model.container import Container, EngineNetwork, Inspected, Network
from discovery.containers.model.desired import Options, default_hostname
from discovery.containers.model.project_names import is_on_network_with_names
from discovery.containers.model.selection import select_services

DEFAULT_NETWORK: Final = "bridge"
"""The name under which both engines list their default network. Its containers are rarely in a project."""
_NETWORK_CHARS_MAX: Final = 128
_DNS_NAME: Final = re.compile(r"(?=.{1,253}$)[a-z0-9_-]{1,63}(?:\.[a-z0-9_-]{1,63})*")
_TEMPORARY_NAME: Final = re.compile(r"[0-9a-f]{12}_.+")
"""Compose gives a container such a name while it replaces another."""


def services_of(container: Container, options: Options) -> Iterator[ContainerService]:
    """Yield the services of a running or stopped container. The host's roles decide which of them it reports."""
    member = compose.service_of(container.labels)
    if member is not None and not compose.is_one_off(container.labels):
        aliases = _names(container) - {member[1]}
        hostnames = aliases & {default_hostname(container)}
        yield ContainerService(
            *member,
            is_in_project=True,
            aliases=tuple(sorted(aliases)),
            is_replicated=compose.is_replicated(container.labels),
            is_standby=compose.is_standby(container.labels),
            hostnames=tuple(hostnames),
            networks=network_names(container.networks),
        )
    elif member is not None:  # it has no names, but `discovery status` must tell why it finds none
        yield ContainerService(member[0], "", is_apart=True)
    if options.sources.environment:
        sources = replace(options.sources, environment="")
        for spec in select_services(container, sources, options.namespace).specs:
            yield ContainerService(spec.namespace, spec.service)


def network_names(networks: Iterable[Network]) -> tuple[str, ...]:
    """Return the names by which hosts compare networks. Docker allows some that the registry would refuse."""
    names = []
    for network in networks:
        is_plain = network.name.isprintable() and "," not in network.name and len(network.name) <= _NETWORK_CHARS_MAX
        names.append(network.name if is_plain else environments.shortened("network", network.name))
    return tuple(sorted(names))


def _names(container: Container) -> set[str]:
    """Return the names that the engine resolves to a container, except those that change with each deployment."""
    if container.network_owner or not is_on_network_with_names(container):
        return set()  # its host name may be that of its host or of another container
    aliases = [alias for network in container.networks for alias in network.aliases]
    names = {name.lower() for name in (container.name, container.hostname, *aliases)}
    lasting = (name for name in names if name != container.short_id and not _TEMPORARY_NAME.fullmatch(name))
    return set(filter(_DNS_NAME.fullmatch, lasting))


def group_of(inspected: Inspected) -> CallerGroup | None:
    """Return the identity of a container as a caller, for DNS and for the rules. It is ``None`` outside projects."""
    member = compose.service_of(inspected.container.labels)
    if member is None:
        return None
    allowing_calls = []
    for attached in inspected.container.networks:
        network = inspected.network(attached.name)
        if network is not None and network.has_icc:
            allowing_calls.append(attached)
    return CallerGroup(member[0], network_names(allowing_calls)[: limits.CONTAINER_NETWORKS_MAX])


def query_sources(
    running: Collection[Container], networks: Mapping[str, EngineNetwork], *, is_podman: bool
) -> dict[str, CallerGroup]:
    """Return the group of each source of queries."""
    default = networks.get(DEFAULT_NETWORK)
    callers = dict.fromkeys(default.subnets if default else (), NO_PROJECT)
    callers[FROM_HOST] = UNKNOWN_PROJECT if is_podman else NO_PROJECT  # Podman forwards from the host's address
    for container in sorted(running, key=lambda each: each.started_at):  # the last owner of an address has it
        if container.network_owner:
            continue
        group = group_of(Inspected(container, networks, is_podman))
        for network in container.networks:
            if group or network.name != DEFAULT_NETWORK:
                addresses = filter(None, (network.ipv4, network.ipv6))
                callers.update(dict.fromkeys(addresses, group or NO_PROJECT))
    return callers
