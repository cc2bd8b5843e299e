"""Decide whether a container gets a cluster address, and who reaches which of its ports there. No I/O."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import msgspec

from discovery.base.model import Port
from discovery.base.reserved_keys.agents import is_loopback
from discovery.base.traffic.container_meta import Unmapped
from discovery.base.traffic.projects import CallerGroup, PrivateContainer
from discovery.containers.model import compose
from discovery.containers.model.address import Endpoint, resolve_endpoint
from discovery.containers.model.container import Binding, Container, Inspected
from discovery.containers.model.desired import Key, Options
from discovery.containers.model.labels import ServiceSpec
from discovery.containers.model.private_projects import group_of
from discovery.containers.model.selection import select_services
from discovery.containers.network.model.host import Link, bridge_to


class Attachment(msgspec.Struct, frozen=True):
    """A container's address on a bridge. ``is_open`` means that the bridge's containers may call each other."""

    bridge: str
    address: str
    is_open: bool = True


class Caller(NamedTuple):
    """The source of a container's calls. A container could send with another's address, but not on another's bridge."""

    bridge: str
    address: str


class Target(msgspec.Struct, frozen=True):
    """What a cluster address is translated to.

    Args:
        attachments: a caller on one of these bridges reaches the container there, and the host at the first.
        ports: the bridge address for each port number and protocol that other hosts reach.
        is_unisolated: its engine may let other bridges of the host reach every port, as Podman does by default.
        replica: what the container has in common with those that may inherit its cluster address.
        private: who may call it, if it is in a private project. Other containers then reach only some of ``ports``.
    """

    attachments: tuple[Attachment, ...]
    ports: dict[tuple[int, str], str] = {}
    instances: tuple[Key, ...] = ()
    is_unisolated: bool = False
    replica: str = ""
    private: PrivateContainer | None = None


def target_of(inspected: Inspected, options: Options, bridges: list[Link]) -> Target | Unmapped | None:
    """Return the target for a container, or why it stays out of the overlay. One without services has neither."""
    container = inspected.container
    specs = select_services(container, options.sources, options.namespace).specs
    if not all(spec.overlay for spec in specs):
        return "label_overlay"

    attachments: dict[str, Attachment] = {}
    ports: dict[tuple[int, str], str] = {}
    instances = []
    reason = None
    for spec in specs:
        found = _attachments(inspected, spec, options, bridges)
        if isinstance(found, str):
            reason = found
        else:
            attachments |= {each.bridge: each for each in found}
            mapped = labeled_or_exposed_ports(container, spec)
            ports |= {(port.port, port.protocol): found[0].address for port in mapped}
            instances.append((spec.namespace, spec.service, spec.id or container.short_id))
    if not instances:
        return reason
    private = private_container(inspected, specs) if options.sources.private_projects else None
    if private is not None:
        first = next(iter(attachments.values())).address
        ports = {(port.port, port.protocol): first for port in _published_ports(container)} | ports
    return Target(
        attachments=tuple(attachments.values()),
        ports=ports,
        instances=tuple(instances),
        is_unisolated=inspected.is_podman,
        replica=_replica(container, specs),
        private=private,
    )


def _replica(container: Container, specs: Sequence[ServiceSpec]) -> str:
    """Name a container's services and its place among their containers."""
    services = {f"{spec.service}.{spec.namespace}" for spec in specs}
    if place := compose.replica_of(container.labels):
        return " ".join([*sorted(services), place])
    # Jobs have random names, and would fill the block. No caller has a reason to tell them apart.
    is_job = not container.exposed and not any(spec.ports for spec in specs)
    return " ".join([*sorted(services), "" if is_job else container.name])


def private_container(inspected: Inspected, specs: Sequence[ServiceSpec]) -> PrivateContainer | None:
    """Return who may call a container with these services if its project is private, or ``None`` if it is in none."""
    container = inspected.container
    member = compose.service_of(container.labels)
    group = group_of(inspected)
    if member is None or group is None:
        return None
    labeled = [port for spec in specs if spec.has_labeled_ports for port in spec.ports]
    open_ports = [*labeled, *_published_ports(container)]
    open_to = sorted({project for spec in specs for project in spec.open_to})
    return PrivateContainer(member[1], group, _texts(open_ports), tuple(open_to))


def callers_of(inspected: Inspected, bridges: list[Link]) -> Iterator[tuple[Caller, CallerGroup | None]]:
    """Yield each source of a container's calls, with its group if it is in a project."""
    container = inspected.container
    if container.network_owner:  # its calls are those of the owner
        return
    group = group_of(inspected)
    for attached in container.networks:
        network = inspected.network(attached.name)
        is_routed_bridge = network is not None and network.driver == "bridge" and not network.is_internal
        if is_routed_bridge and (bridge := bridge_to(bridges, attached.ipv4)):
            yield Caller(bridge, attached.ipv4), group


def _texts(ports: Sequence[Port]) -> tuple[str, ...]:
    return tuple(f"{number}/{protocol}" for number, protocol in sorted({(each.port, each.protocol) for each in ports}))


def _attachments(
    inspected: Inspected, spec: ServiceSpec, options: Options, bridges: list[Link]
) -> list[Attachment] | Unmapped:
    """Return those of a service's registered addresses that can be mapped, or why none can."""
    container = inspected.container
    if container.network_mode == "host" and not spec.addresses:
        return "host_network"
    if spec.addresses or spec.address_mode:
        return "label_address"
    endpoint = resolve_endpoint(container, spec, options.address)
    registered = endpoint.addresses if isinstance(endpoint, Endpoint) else ()
    networks = {each.ipv4: inspected.network(each.name) for each in container.networks}
    ipv4 = [address for address in registered if address in networks]
    if not ipv4:
        return "no_ipv4"

    attachments = []
    for address in ipv4:
        network = networks[address]
        if network is None or network.is_internal:
            continue
        bridge = bridge_to(bridges, address)
        if network.driver != "bridge" or not bridge:
            return "spanning_network"  # a cluster address would take ports from the callers there
        attachments.append(Attachment(bridge, address, network.has_icc))
    if not attachments:
        return "internal" if any(map(networks.get, ipv4)) else "no_rules"
    # A call that keeps a source outside the container's subnets should arrive where the replies leave.
    default_bridge = bridge_to(bridges, inspected.default_gateway)
    return sorted(attachments, key=lambda each: each.bridge != default_bridge)


def labeled_or_exposed_ports(container: Container, spec: ServiceSpec) -> tuple[Port, ...]:
    """Return the ports that are open unless the container is private. One published only on loopback is not."""
    if spec.has_labeled_ports:
        return spec.ports
    return tuple(port for port in container.exposed if not _is_only_on_loopback(container, port))


def _published_ports(container: Container) -> list[Port]:
    """Return the ports that are published beyond loopback."""
    published = [port for port in container.exposed if _bindings(container, port)]
    return [port for port in published if not _is_only_on_loopback(container, port)]


def _is_only_on_loopback(container: Container, port: Port) -> bool:
    bindings = _bindings(container, port)
    return bool(bindings) and all(is_loopback(binding.host_ip) for binding in bindings)


def _bindings(container: Container, port: Port) -> tuple[Binding, ...]:
    return container.bindings(port) or container.published_by_owner.get(f"{port.port}/{port.protocol}", ())
