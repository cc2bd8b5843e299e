"""Tell the daemon what it needs in order to keep the containers callable while this process is stopped or hangs."""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import cast

from discovery.base.traffic import container_meta, reach
from discovery.base.traffic.hosts import FROM_HOST
from discovery.base.traffic.projects import CallerGroup
from discovery.containers.linux import pidfd
from discovery.containers.model.container import Container
from discovery.containers.model.messages import LeasedInstance, Watched, WatchedContainer
from discovery.containers.tracker.plan import Registered


def describe(
    processes: Iterable[tuple[Container, int]],
    leases: Iterable[tuple[Registered, LeasedInstance]],
    callers: Mapping[str, CallerGroup],
) -> Watched:
    """Return the record for the daemon.

    Args:
        processes: the running containers, each with the identity of its process.
        callers: the group of each source of queries.
    """
    instances: defaultdict[str, list[LeasedInstance]] = defaultdict(list)
    for registration, instance in leases:
        if _has_guarded_address(registration):
            instances[registration.container].append(instance)

    containers = {}
    for container, identity in processes:
        addresses = (address for network in container.networks for address in (network.ipv4, network.ipv6))
        own_callers = {address: callers[address] for address in addresses if address in callers}
        containers[container.id] = WatchedContainer(
            container.pid, identity, tuple(instances[container.id]), own_callers
        )
    shared = {source: group for source, group in callers.items() if source == FROM_HOST or "/" in source}
    return Watched(pidfd.pid_space(), containers, shared)


def _has_guarded_address(registration: Registered) -> bool:
    """Return whether calls can reach no other container. A running one loses its bridge address with its network."""
    meta = cast(Mapping[str, str], registration.body["meta"])
    return reach.CLUSTER_ADDRESS in meta or meta.get(container_meta.UNMAPPED) == "host_network"
