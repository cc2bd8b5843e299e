"""Decide which names belong to the containers of a user-defined network, and for which callers. No I/O.

An engine resolves such a *project name* only while its container runs. Otherwise it forwards the query, and a service
of the same name must not answer. Running containers count too, because a query can arrive before the news of an exit.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import Final

from discovery.base.model import is_label
from discovery.base.naming import environments
from discovery.base.traffic.hosts import FROM_HOST
from discovery.containers.model.container import Container, Network
from discovery.containers.model.desired import Options
from discovery.containers.model.selection import select_services

_WITHOUT_NAMES: Final = frozenset({"bridge", "podman", "host", "none", "pasta", "slirp4netns"})


def callers_by_name(
    containers: Collection[Container], subnets: Mapping[str, Iterable[str]], options: Options, *, is_podman: bool
) -> dict[str, list[str]]:
    """Return the sources of the queries for each project name of one engine.

    Args:
        subnets: those of each existing network.
    """
    if is_podman:  # it lists its default network under Docker's name for that
        subnets = {"podman": subnets.get("bridge", ()), **subnets}

    sources: dict[str, set[str]] = defaultdict(set)
    for container in containers:
        # A query can have the caller's address on any of its networks. One that Podman forwards has the host's.
        own = [subnet for network in container.networks for subnet in subnets.get(network.name, ())]
        if is_podman:
            own.append(FROM_HOST)
        for network in container.networks:
            sources[network.name].update(own)

    callers: dict[str, set[str]] = defaultdict(set)
    for container in containers:
        for network in container.networks:
            if network.name in subnets and network.name not in _WITHOUT_NAMES:
                for name in _names(container, network, options):
                    callers[name] |= sources[network.name]
    return {name: sorted(each) for name, each in callers.items()}


def is_on_network_with_names(container: Container) -> bool:
    """Return whether a container is on a user-defined network, whose containers call each other by name."""
    return any(network.name not in _WITHOUT_NAMES for network in container.networks)


def _names(container: Container, network: Network, options: Options) -> set[str]:
    """Return a container's names, except those of its own services, whose other replicas may stand in for it."""
    specs = select_services(container, options.sources, options.namespace).specs
    default = environments.namespace_in(options.sources.environment, "default")
    services = {spec.service for spec in specs if spec.namespace == default}
    names = {name.lower() for name in (container.name, *network.aliases)}
    return set(filter(is_label, names - services - {container.short_id}))


def subnets_in_use(containers: Iterable[Container]) -> dict[str, set[str]]:
    """Return the subnets of networks as far as the addresses of containers show them."""
    subnets: dict[str, set[str]] = defaultdict(set)
    for container in containers:
        for network in container.networks:
            if subnet := network.subnet:
                subnets[network.name].add(str(subnet))
    return subnets
