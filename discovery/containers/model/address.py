"""Where a container is reached: which of its networks counts, or its host. Pure.

In this order: an address in the label; the host, for ``host`` networking and for published ports; the network that a
label or the agent names; the container's first network (the one it was started on), else the first by name.
"""

from __future__ import annotations

import msgspec

from discovery.containers.model.container import Container, Network
from discovery.containers.model.labels import HOST, PREFIX, PUBLISHED, ServiceSpec
from discovery.core import validation
from discovery.errors import FieldError
from discovery.model import Port

_COMPOSE_PROJECT = "com.docker.compose.project"
_WILDCARD_ADDRESSES = ("", "0.0.0.0", "::")  # noqa: S104 -- recognised, not bound
_DEFAULT_MODES = ("default", "bridge", "")


class Endpoint(msgspec.Struct, frozen=True):
    """Addresses and ports under which others reach a service of a container."""

    addresses: tuple[str, ...]
    ports: tuple[Port, ...]


class Options(msgspec.Struct, frozen=True):
    """What the agent is told about addresses.

    Args:
        host_address: of this host, for containers that are reached by it; ``""``: not said.
        network: name of the network to prefer; ``""``: none.
    """

    host_address: str = ""
    network: str = ""


def resolve_endpoint(container: Container, wish: ServiceSpec, options: Options) -> Endpoint | FieldError:
    """Where the wished service is reached, or why nobody can say."""
    if wish.addresses:
        return Endpoint(wish.addresses, wish.ports)
    if wish.address_mode == PUBLISHED:
        return _published_endpoint(container, wish, options)
    if wish.address_mode == HOST or container.network_mode == "host":
        return _host_endpoint(wish.ports, options)
    return _network_endpoint(container, wish, options)


def _host_endpoint(ports: tuple[Port, ...], options: Options) -> Endpoint | FieldError:
    if not options.host_address:
        return FieldError(f"{PREFIX}address", "is the host's, and the agent was not told it: give it --host-address")
    return Endpoint((options.host_address,), ports)


def _published_endpoint(container: Container, wish: ServiceSpec, options: Options) -> Endpoint | FieldError:
    """Ports as they are published. Those published on one address of the host are reached there."""
    ports, hosts = [], set()
    for port in wish.ports:
        bindings = container.published.get(f"{port.port}/{port.protocol}", ())
        if not bindings:
            return FieldError(f"{PREFIX}port", "must be published", f"{port.port}/{port.protocol}")
        ports.append(msgspec.structs.replace(port, port=bindings[0].host_port))
        hosts.add("" if bindings[0].host_ip in _WILDCARD_ADDRESSES else bindings[0].host_ip)
    if len(hosts) > 1:
        return FieldError(
            f"{PREFIX}address", "needs ports that are published on the same address", ", ".join(sorted(hosts))
        )
    only = next(iter(hosts), "")
    return (
        Endpoint((validation.canonical_address(only),), tuple(ports)) if only else _host_endpoint(tuple(ports), options)
    )


def _network_endpoint(container: Container, wish: ServiceSpec, options: Options) -> Endpoint | FieldError:
    network = _select_network(container, wish, options)
    if isinstance(network, FieldError):
        return network
    given = tuple(validation.canonical_address(one) for one in (network.ipv4, network.ipv6) if one)
    addresses = tuple(one for one in given if validation.address_rule(one) is None)
    if not addresses:
        return FieldError(f"{PREFIX}network", "has no address of this container", network.name)
    return Endpoint(addresses, wish.ports)


def _select_network(container: Container, wish: ServiceSpec, options: Options) -> Network | FieldError:
    by_name = {network.name: network for network in container.networks}
    if wish.network is not None:
        project = container.labels.get(_COMPOSE_PROJECT, "")
        found = by_name.get(wish.network) or by_name.get(f"{project}_{wish.network}")
        there = ", ".join(by_name) or "none"
        return found or FieldError(
            f"{PREFIX}network", f"must be one of the container's networks ({there})", wish.network
        )
    attached = {name: one for name, one in by_name.items() if one.ipv4 or one.ipv6}
    if not attached:
        rule = (
            f"is needed: the container has no address of its own (network mode {container.network_mode or 'unknown'})"
        )
        return FieldError(f"{PREFIX}address", rule)
    first = "bridge" if container.network_mode in _DEFAULT_MODES else container.network_mode
    return attached.get(options.network) or attached.get(first) or next(iter(attached.values()))
