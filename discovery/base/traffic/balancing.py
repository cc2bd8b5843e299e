"""Decide whether a service gets a service address, and how a host divides the calls to it. No I/O.

The kernel of the caller's host picks one of the *slots* of a port at random. :mod:`.selection` chooses the instances,
and each gets slots in proportion to its share.

Whether an instance can get calls does not depend on the caller's host, because another daemon may answer in place of
that host's.
"""

import math
import zlib
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from fractions import Fraction
from typing import Final, Literal, NamedTuple

from discovery.base import limits
from discovery.base.model import DRILL_NAMESPACE, OWN_SERVICE, Instance, Policy, Service, host_name
from discovery.base.traffic import container_meta, marks, projects, reach, selection
from discovery.base.traffic.selection import Position

Reason = Literal[
    "off", "namespace", "type", "host_name", "ipv6", "networks", "no_ports", "no_cluster_address", "local_address"
]
"""Why a service has no address, or why its address does not reach an instance.

- ``off``: neither the service nor the cluster has turned service addresses on.
- ``namespace``: the service is in ``system``.
- ``type``: the service is virtual or external.
- ``host_name``, ``ipv6``, ``networks``: an instance has a host name, an IPv6 address, or addresses on named networks.
  One such instance rules out the address of its service.
- ``no_ports``: the instance has no open port, or a container has more than its metadata can list.
- ``no_cluster_address``: the instance is a container outside the overlay. One with host networking is reached at its
  host's address, but is no reason to give its service an address.
- ``local_address``: its address is not that of another machine, or lies in a container bridge or the overlay's range.
"""
_OF_WHOLE_SERVICE: Final[tuple[Reason, ...]] = ("host_name", "ipv6", "networks")
_OTHER_LISTENING_PORTS_MAX: Final = 16
NOT_REMOTE: Final = ("0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/3")
"""The addresses to which no call is ever translated."""
ANY_PORT: Final = "any"
"""Stands for the ports that are open at no instance. A private container serves those too, for its project."""


class Endpoint(NamedTuple):
    """Where a service address reaches an instance. A port is written like ``80/tcp``."""

    address: str
    ports: tuple[str, ...]


class Share(NamedTuple):
    """The number of slots that an instance has for one port."""

    instance: Instance
    address: str
    slots: int


def setting_obstacle(namespace: str, settings: Service | None, is_default: bool) -> Reason | None:
    """Return why a service gets no address whatever its instances are. ``is_default`` is the cluster's setting."""
    choice = None if settings is None else settings.service_address
    if choice is None:
        choice = is_default and namespace != DRILL_NAMESPACE  # drills measure when instances leave the answers
    if not choice:
        return "off"
    if namespace == OWN_SERVICE[0]:
        return "namespace"
    if settings is not None and settings.type != "headless":
        return "type"
    return None


def instance_obstacle(instances: Iterable[Instance], inner_subnets: tuple[str, ...]) -> Reason | None:
    """Return why a service with these instances gets no address. Without instances, there is no reason."""
    endpoints = [
        "no_cluster_address" if _has_host_network(spec) else endpoint(spec, inner_subnets) for spec in instances
    ]
    for reason in _OF_WHOLE_SERVICE:
        if reason in endpoints:
            return reason
    reasons = [each for each in endpoints if not isinstance(each, Endpoint)]
    reaches_none = bool(reasons) and len(reasons) == len(endpoints)
    return min(reasons) if reaches_none else None


def endpoint(spec: Instance, inner_subnets: tuple[str, ...]) -> Endpoint | Reason:
    """Return where a service address reaches an instance, or why it does not.

    Args:
        inner_subnets: the overlay's range and the container bridges of its hosts.
    """
    meta = dict(spec.meta)
    ports = tuple(dict.fromkeys([f"{port.port}/{port.protocol}" for port in spec.ports]))
    if _has_host_network(spec):
        ports += (ANY_PORT,)  # as at the host's address, which its callers would get otherwise
    elif reach.CONTAINER_ID in meta and not spec.is_mirrored:
        return _container_endpoint(meta, ports)

    if host_name(spec) is not None:
        return "host_name"
    if any(":" in address for address in spec.addresses):
        return "ipv6"
    if any(spec.networks):
        return "networks"
    for address in plain_addresses([spec]):
        if not reach.is_within(address, NOT_REMOTE) and not reach.is_within(address, inner_subnets):
            return Endpoint(address, ports) if ports else "no_ports"
    return "local_address"


def _has_host_network(spec: Instance) -> bool:
    return (container_meta.UNMAPPED, "host_network") in spec.meta and not spec.is_mirrored


def plain_addresses(instances: Iterable[Instance]) -> Iterator[str]:
    """Yield the addresses at which instances may be reached outside the overlay, in the order of preference."""
    for spec in instances:
        meta = dict(spec.meta)
        if spec.is_mirrored or reach.CONTAINER_ID not in meta or _has_host_network(spec):
            yield from spec.addresses
        published = meta.get(reach.PUBLISHED, "")
        if spec.is_mirrored and reach.is_canonical(published) and ":" not in published:
            yield published  # another site has its own overlay


def _container_endpoint(meta: dict[str, str], registered: tuple[str, ...]) -> Endpoint | Reason:
    """Return the endpoint of a container. One that registers no port serves those that it exposes."""
    address = meta.get(reach.CLUSTER_ADDRESS, "")
    if not reach.is_canonical(address) or ":" in address:
        return "no_cluster_address"
    listed = [port for port in meta.get(reach.CLUSTER_PORTS, "").split(",") if reach.is_port(port)]
    may_be_cut_short = len(listed) >= reach.CLUSTER_PORTS_MAX
    if may_be_cut_short:
        ports = registered
    else:
        ports = tuple([port for port in dict.fromkeys(listed) if not registered or port in registered])
    if projects.PROJECT in meta:
        ports += (ANY_PORT,)
    return Endpoint(address, ports) if ports else "no_ports"


def shares_by_port(
    candidates: Iterable[Instance],
    policy: Policy | None,
    position: Position,
    min_healthy_ppm: int,
    inner_subnets: tuple[str, ...],
) -> dict[str, list[Share]]:
    """Return the shares of each port that a published instance has, sorted by the instances' IDs."""
    candidates = sorted(candidates, key=lambda spec: spec.id)
    endpoints = {spec.id: endpoint(spec, inner_subnets) for spec in candidates}
    reachable = {id: each for id, each in endpoints.items() if isinstance(each, Endpoint)}
    if len(reachable) < len(candidates) and policy is not None and policy.use_priority:
        # A primary that the address cannot reach is still ready, so it must not promote a standby.
        priority = selection.without_idle(candidates, policy)[0].priority
        candidates = [spec for spec in candidates if spec.priority <= priority]

    by_port: dict[str, list[Instance]] = {}
    for spec in candidates:
        for port in reachable[spec.id].ports if spec.id in reachable else ():
            by_port.setdefault(port, []).append(spec)
    shares = {}
    for port, serving in _with_closed_ports(by_port).items():
        slots = _slots(selection.select(serving, policy, position, min_healthy_ppm), policy, position)
        shares[port] = [Share(spec, reachable[spec.id].address, slots[spec.id]) for spec in serving if spec.id in slots]
    return shares


def _with_closed_ports(by_port: dict[str, list[Instance]]) -> dict[str, list[Instance]]:
    """Mark each container for the TCP ports at which only others listen. The selection then treats it as a process.

    A port that is open at no instance gets an entry if the containers differ in it.
    """
    specs = {spec.id: spec for serving in by_port.values() for spec in serving}
    listening = {id: container_meta.listening_ports(dict(spec.meta)) for id, spec in specs.items()}
    listeners = Counter(port for ports in filter(None, listening.values()) for port in ports)
    # Some programs also listen on a random port, so each replica has another.
    usual = sorted(listeners, key=lambda port: (-listeners[port], len(port), port))[:_OTHER_LISTENING_PORTS_MAX]
    marked = dict(by_port)
    for port in {*usual, *(listeners.keys() & by_port.keys())}:
        serving = by_port.get(port) or by_port.get(ANY_PORT, [])
        closed = {spec.id for spec in serving if (ports := listening[spec.id]) is not None and port not in ports}
        if closed:
            marked[port] = [marks.with_port_finding(spec, "port") if spec.id in closed else spec for spec in serving]
    return marked


def _slots(
    selected: selection.SelectedInstances[Instance], policy: Policy | None, position: Position
) -> dict[str, int]:
    """Return the slots of each selected instance, by ID."""
    uses_weight = policy is not None and policy.use_weight
    groups = selected.decision.groups
    group_size_max = limits.SERVICE_SLOTS_MAX // 2 // len(groups)  # this leaves room for rounding
    if len(groups) == 1 and not uses_weight:  # the usual case needs no arithmetic
        return {spec.id: 1 for spec in _subset(selected.members[0], limits.SERVICE_SLOTS_MAX, position)}

    fractions: dict[str, Fraction] = {}
    total_share = sum(group.weight for group in groups)
    for group, members in zip(groups, selected.members, strict=True):
        weighted = [spec for spec in members if spec.weight] if uses_weight else []  # weight 0 would get no slot
        used = _subset(weighted or members, group_size_max, position)
        weights = selection.effective_weights([spec.weight if uses_weight else 1 for spec in used])
        total_weight = sum(weights)
        for spec, weight in zip(used, weights, strict=True):
            fraction = Fraction(group.weight * weight, total_share * total_weight)
            fractions[spec.id] = fractions.get(spec.id, 0) + fraction
    return _whole_numbers(fractions)


def _subset(members: Sequence[Instance], size_max: int, position: Position) -> Sequence[Instance]:
    """Return at most ``size_max`` instances. Each host takes others, so that all of a large service get calls."""
    if len(members) <= size_max:
        return members
    # Multiplying mixes the bits. Checksums alone would order the instances alike on many hosts.
    seed = zlib.crc32(position.agent.encode()) | 1
    return sorted(members, key=lambda spec: zlib.crc32(spec.id.encode()) * seed % 2**32)[:size_max]


def _whole_numbers(fractions: dict[str, Fraction]) -> dict[str, int]:
    """Return slots in the given proportions. They are rounded if exact ones would be too many, but never to 0."""
    total = math.lcm(*[fraction.denominator for fraction in fractions.values()])
    if total > limits.SERVICE_SLOTS_MAX:
        total = limits.SERVICE_SLOTS_MAX - len(fractions)  # rounding adds at most one to each
    return {id: max(1, round(fraction * total)) for id, fraction in fractions.items()}
