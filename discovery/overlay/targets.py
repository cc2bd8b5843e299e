"""Decide whether a container gets a cluster address, and who reaches which of its ports there. No I/O."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from discovery.containers.model.address import Endpoint, resolve_endpoint
from discovery.containers.model.container import Container, EngineNetwork
from discovery.containers.model.desired import Key, Options
from discovery.containers.model.labels import ServiceSpec
from discovery.containers.model.selection import select_services
from discovery.model import Port
from discovery.overlay.host import Link, bridge_to
from discovery.reserved_keys.agents import is_loopback


class Inspected(msgspec.Struct, frozen=True):
    """A running container, with the networks of its engine by name."""

    container: Container
    networks: Mapping[str, EngineNetwork]
    is_podman: bool = False

    def network(self, name: str) -> EngineNetwork | None:
        """Return one of the container's networks. Podman lists its default network under Docker's name for that."""
        if self.is_podman and name == "podman" and name not in self.networks:
            name = "bridge"
        return self.networks.get(name)


class Attachment(msgspec.Struct, frozen=True):
    """A container's address on a bridge. ``is_open`` means that the bridge's containers may call each other."""

    bridge: str
    address: str
    is_open: bool = True


class Target(msgspec.Struct, frozen=True):
    """What a cluster address is translated to.

    Args:
        attachments: a caller on one of these bridges reaches the container there, and the host at the first.
        ports: the bridge address for each port number and protocol that all callers reach.
        is_multihomed: the container's default route may lead through another network.
        is_unisolated: its engine may let other bridges of the host reach every port, as Podman does by default.
        declares_port: the container labels, exposes or publishes a port, even if only for its own host.
    """

    attachments: tuple[Attachment, ...]
    ports: dict[tuple[int, str], str] = {}
    instances: tuple[Key, ...] = ()
    is_multihomed: bool = False
    is_unisolated: bool = False
    declares_port: bool = True


def target_of(inspected: Inspected, options: Options, bridges: list[Link]) -> Target | None:
    """Return the target for a container, or ``None`` if it stays out of the overlay."""
    container = inspected.container
    specs = select_services(container, options.sources, options.namespace).specs
    if not all(spec.overlay for spec in specs):
        return None

    attachments: dict[str, Attachment] = {}
    ports: dict[tuple[int, str], str] = {}
    instances = []
    for spec in specs:
        if found := _attachments(inspected, spec, options, bridges):
            attachments |= {each.bridge: each for each in found}
            ports |= {(port.port, port.protocol): found[0].address for port in _open_ports(container, spec)}
            instances.append((spec.namespace, spec.service, spec.id or container.short_id))
    if not instances:
        return None
    return Target(
        attachments=tuple(attachments.values()),
        ports=ports,
        instances=tuple(instances),
        is_multihomed=len(container.networks) > 1,
        is_unisolated=inspected.is_podman,
        declares_port=bool(container.exposed) or any(spec.ports for spec in specs),
    )


def _attachments(inspected: Inspected, spec: ServiceSpec, options: Options, bridges: list[Link]) -> list[Attachment]:
    """Return those of a service's registered addresses that can be mapped."""
    endpoint = resolve_endpoint(inspected.container, spec, options.address)
    has_chosen_address = bool(spec.addresses or spec.address_mode)
    if has_chosen_address or not isinstance(endpoint, Endpoint):
        return []

    networks = {each.ipv4: inspected.network(each.name) for each in inspected.container.networks}
    attachments = []
    for address in endpoint.addresses:
        network = networks.get(address)
        if network is None or network.is_internal:
            continue
        bridge = bridge_to(bridges, address)
        if network.driver != "bridge" or not bridge:
            return []  # the network spans hosts, and a cluster address would take ports from the callers there
        attachments.append(Attachment(bridge, address, network.has_icc))
    return attachments


def _open_ports(container: Container, spec: ServiceSpec) -> tuple[Port, ...]:
    """Return the ports that all callers reach. Publishing a port only on loopback says that it is private."""
    if spec.has_labeled_ports:
        return spec.ports
    return tuple(port for port in container.exposed if not _is_only_on_loopback(container, port))


def _is_only_on_loopback(container: Container, port: Port) -> bool:
    bindings = container.bindings(port) or container.published_by_owner.get(f"{port.port}/{port.protocol}", ())
    return bool(bindings) and all(is_loopback(binding.host_ip) for binding in bindings)
