"""Decide what one round of the container process puts into the kernel, and what it reports. No I/O.

:func:`plan` makes that decision. Its facts include the ledger, which must be on disk before the kernel uses an address.
So a round first takes a :func:`census` of the containers, which says who needs an address, and saves the ledger.
"""

import itertools
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from discovery.base.naming.environments import namespace_in
from discovery.base.reserved_keys.overlay_blocks import OverlayHost, OverlayHosts
from discovery.base.traffic.container_meta import Unmapped
from discovery.base.traffic.container_names import UNKNOWN_PROJECT
from discovery.base.traffic.projects import CallerGroup, GroupAddress
from discovery.base.traffic.roles import Role
from discovery.containers.model import compose
from discovery.containers.model.container import EngineNetwork, Inspected
from discovery.containers.model.desired import Options
from discovery.containers.model.host_roles import HostRoles
from discovery.containers.model.overlay_files import BalancedService, ClusterAddress, Services
from discovery.containers.network.model import access, services, sources
from discovery.containers.network.model.calls import Situation
from discovery.containers.network.model.host import HostState, Link
from discovery.containers.network.model.ledger import Ledger
from discovery.containers.network.model.plan import KernelPlan, Tunnel, closed_bridges
from discovery.containers.network.model.targets import Caller, Target, callers_of, target_of


class Cache:
    """The results of the last round, which keep an idle round cheap. A new cache gives the same results."""

    def __init__(self) -> None:
        self.services = services.Planner()
        self.targets: dict[str, tuple[object, Target | Unmapped | None]] = {}  # by container, after its inputs
        self.access = access.Access()
        self.access_inputs: object = None


class Census(NamedTuple):
    """The running containers of a host. All mappings but ``callers`` are by the container's ID.

    Args:
        bridges: those that lead only to containers.
        targets: the containers that may have a cluster address.
        unmapped: why others may not. One without services, or of a project that is apart, is in neither.
        callers: each source of calls, with its group if it is in a project.
    """

    containers: Mapping[str, Inspected]
    roles: Mapping[str, Role]
    bridges: list[Link]
    targets: Mapping[str, Target]
    unmapped: Mapping[str, Unmapped]
    callers: Mapping[Caller, CallerGroup | None]

    def address_holders(self) -> dict[str, str]:
        """Return what needs a position in the ledger, each with its replica. No successor inherits from a group."""
        groups = filter(None, self.callers.values())
        holders = dict.fromkeys(map(access.ledger_id, groups), "")
        return holders | {id: target.replica for id, target in self.targets.items()}

    def projects(self) -> dict[str, str]:
        """Return the project of each target that is in one."""
        members = {id: compose.service_of(self.containers[id].container.labels) for id in self.targets}
        return {id: member[0] for id, member in members.items() if member is not None}


class Facts(NamedTuple):
    """All that a plan depends on.

    Args:
        networks: those of all engines.
        has_podman: one of the engines is Podman.
        has_old_addresses: a container in the census may have given up an address since.
        stopped: the IDs in the ledger whose addresses are in quarantine.
        wanted: the service addresses, as the daemon has sent them.
        dead_peers: those that both the cluster and this host's probes miss.
        known_sources: the source addresses of this host that every running peer has learned.
        announced: the source addresses in the last report.
        stand_in: the address that gets the queries for this host's name server, or empty.
        now_s: the Unix time.
    """

    census: Census
    tunnel: Tunnel
    state: HostState
    ledger: Ledger
    cluster: OverlayHosts
    wanted: Services
    now_s: float
    environment: str = ""
    networks: Collection[EngineNetwork] = ()
    has_podman: bool = False
    has_old_addresses: bool = False
    stopped: Collection[str] = ()
    dead_peers: Collection[OverlayHost] = ()
    known_sources: Collection[GroupAddress] = ()
    announced: Collection[GroupAddress] = ()
    stand_in: str = ""


class Installation(NamedTuple):
    """What to do in a round.

    Args:
        state: the links to which the plan is applied.
        situation: what names the calls that are counted under the plan.
        entries: what to report of each container, by its ID, once the kernel has the plan.
        group_addresses: the source addresses to announce then.
    """

    kernel: KernelPlan
    state: HostState
    situation: Situation
    entries: dict[str, ClusterAddress]
    group_addresses: tuple[GroupAddress, ...]


# Before the ledger is saved


def census(
    containers: Mapping[str, Inspected], host_roles: HostRoles, bridges: list[Link], options: Options, cache: Cache
) -> Census:
    """Return the role of each container, whether it can be called, and from where it calls."""
    roles = {id: host_roles.of(each.container.labels) for id, each in containers.items()}
    # The names of a project that is apart belong to another host's containers.
    members = {id: each for id, each in containers.items() if roles[id] != "apart"}
    found = _find_targets(members, bridges, options, cache)
    targets = {id: each for id, each in found.items() if isinstance(each, Target)}
    unmapped = {id: each for id, each in found.items() if isinstance(each, str)}

    callers: dict[Caller, CallerGroup | None] = {}
    for id, inspected in containers.items():
        for caller, group in callers_of(inspected, bridges):
            # One that is apart is no member, but a stand-in must not take it for a caller outside the projects.
            callers[caller] = group if id in members else UNKNOWN_PROJECT
    return Census(containers, roles, bridges, targets, unmapped, callers)


def _find_targets(
    containers: Mapping[str, Inspected], bridges: list[Link], options: Options, cache: Cache
) -> dict[str, Target | Unmapped | None]:
    """Return each container's target. Parsing all labels in each round would cost more than the rest."""
    before, cache.targets = cache.targets, {}
    for id, inspected in containers.items():
        inputs = (inspected, bridges)
        if id in before and before[id][0] == inputs:
            cache.targets[id] = before[id]
        else:
            cache.targets[id] = inputs, target_of(inspected, options, bridges)
    return {id: target for id, (_, target) in cache.targets.items()}


# Afterwards


def plan(facts: Facts, cache: Cache) -> Installation:
    """Return what the kernel should have, and what to report once it has."""
    census, tunnel, ledger = facts.census, facts.tunnel, facts.ledger
    block = tunnel.own.block
    groups = tuple(access.group_addresses(ledger, block))
    # A container is missing from the ledger if the block is full, or the disk has refused its address.
    addresses = {id: ledger.address(block, id) for id in census.targets if id in ledger.positions}
    # An inactive copy has its address for a promotion, but nothing leads from there to the container.
    active = {id: address for id, address in addresses.items() if census.roles[id] == "active"}
    targets = {address: census.targets[id] for id, address in active.items()}

    # The last resorts and the namesakes below follow from this step.
    rules, balancing = cache.services.plan(facts.wanted, tunnel, facts.state, targets, facts.dead_peers, facts.now_s)
    # The engine keeps an internal network from calling out, and the overlay must be no way around that.
    internal = {subnet for network in facts.networks if network.is_internal for subnet in network.subnets}
    kernel = KernelPlan(
        tunnel=tunnel,
        targets=targets,
        closed_bridges=closed_bridges(facts.state, tunnel.own.address, internal),
        services=rules,
        balancing=balancing,
        access=_plan_access(facts, groups, targets.values(), _own_sources(facts, active), cache),
        namesakes=frozenset(_namesakes(facts, cache.services)),
        last_resorts=_last_resorts(facts, cache.services),
        stand_in=facts.stand_in,
    )

    state = facts.state
    if facts.has_old_addresses:  # as after a freeze: a new container would get the calls for the address's last owner
        state = state.without_new_ports()
    situation = Situation(
        plan=kernel,
        containers=census.containers,
        targets=census.targets,
        callers=census.callers,
        services=facts.wanted.by_address,
        openings=facts.cluster.openings,
        inactive=dict(_inactive_copies(facts)),
    )
    entries = {id: _entry(census, id, addresses.get(id, "")) for id in census.containers}
    return Installation(kernel, state, situation, entries, _announced(facts, groups, targets))


def _own_sources(facts: Facts, active: Mapping[str, str]) -> dict[Caller, str]:
    """Return the callers that may use their own cluster address. A peer would drop the calls from an unknown one."""
    own_sources = {}
    for id, address in active.items():
        for caller, group in callers_of(facts.census.containers[id], facts.census.bridges):
            if group is not None and GroupAddress(address, group) in facts.known_sources:
                own_sources[caller] = address
    return own_sources


def _plan_access(
    facts: Facts,
    groups: tuple[GroupAddress, ...],
    targets: Iterable[Target],
    own_sources: Mapping[Caller, str],
    cache: Cache,
) -> access.Access:
    # The ends of the tunnel lack their source addresses, so take the peers from the cluster's list.
    blocks = {peer.block for peer in facts.tunnel.peers}
    peers = [host for host in facts.cluster.hosts if host.block in blocks]
    own = replace(facts.tunnel.own, group_addresses=groups)
    inputs = (own, peers, list(targets), facts.census.callers, facts.cluster.openings, own_sources)
    if inputs != cache.access_inputs:  # planning is too slow for each idle round in a large cluster
        cache.access, cache.access_inputs = access.plan_access(*inputs), inputs
    return cache.access


def _namesakes(facts: Facts, planned: services.Planner) -> Iterator[tuple[Caller, str]]:
    """Yield each caller whose project is apart, with each address of the other project of that name."""
    for id, inspected in facts.census.containers.items():
        if facts.census.roles[id] != "apart":
            continue
        if names := compose.registered_as(inspected.container.labels, facts.environment):
            callers = [caller for caller, _ in callers_of(inspected, facts.census.bridges)]
            yield from itertools.product(callers, planned.addresses_in(names[0]))


def _last_resorts(facts: Facts, planned: services.Planner) -> dict[str, frozenset[Caller]]:
    """Return each service address that leads to unready instances, with the callers of its own project."""
    members: defaultdict[str, set[Caller]] = defaultdict(set)
    for caller, group in facts.census.callers.items():
        if group is not None:
            members[namespace_in(facts.environment, group.project)].add(caller)
    return {address: frozenset(members[namespace]) for address, namespace in planned.last_resorts.items()}


def _inactive_copies(facts: Facts) -> Iterator[tuple[str, BalancedService]]:
    """Yield each bridge address of an inactive copy, with its service."""
    for id, inspected in facts.census.containers.items():
        if facts.census.roles[id] != "inactive":
            continue
        if names := compose.registered_as(inspected.container.labels, facts.environment):
            yield from ((network.ipv4, BalancedService(*names)) for network in inspected.container.networks)


def _entry(census: Census, id: str, address: str) -> ClusterAddress:
    """Describe what the overlay has done for a container."""
    started_at, role = census.containers[id].container.started_at, census.roles[id]
    target = census.targets.get(id)
    if target is None:
        return ClusterAddress(started_at, role=role, unmapped=census.unmapped.get(id))
    if not address:
        return ClusterAddress(started_at, role=role, unmapped="full")
    ports = tuple(f"{port}/{protocol}" for port, protocol in sorted(target.ports))
    return ClusterAddress(started_at, address, ports, target.instances, target.private, role)


def _announced(facts: Facts, groups: Iterable[GroupAddress], targets: Mapping[str, Target]) -> tuple[GroupAddress, ...]:
    """Return this host's source addresses."""
    own, ledger = facts.tunnel.own, facts.ledger
    fixed = sources.fixed(own, has_podman=facts.has_podman)
    # The address of a stopped replica stays announced, so that its successor calls from it at once.
    resting = {ledger.address(own.block, id) for id in facts.stopped if id in ledger.replicas}
    return sources.announced([*fixed, *groups], targets, facts.announced, resting)
