"""Choose the addresses and ports to register for a container. No I/O.

The first rule that applies wins: addresses given in a label; the host's address, for host networking and published
ports; the network named by a label or by the tracker's settings; the network that the container was started on; the
first network by name. Swarm's ingress network is used only if it is named.

If no network is named, the addresses on the container's other networks follow, and each address names its subnet.
"""

import dataclasses
import ipaddress

import msgspec

from discovery.base import limits
from discovery.base.errors import FieldError
from discovery.base.model import Port, is_host_name
from discovery.base.traffic.networks import subnet_name
from discovery.base.validation import address_rules
from discovery.containers.model import compose
from discovery.containers.model.container import Binding, Container, Network
from discovery.containers.model.labels import HOST, PREFIX, PUBLISHED, ServiceSpec

_WILDCARD_ADDRESSES = ("", "0.0.0.0", "::")  # noqa: S104 -- compared against, not bound
_DEFAULT_MODES = ("default", "bridge", "")


class Endpoint(msgspec.Struct, frozen=True):
    """The addresses and ports at which clients reach a container's service, and a warning if only some can."""

    addresses: tuple[str, ...]
    ports: tuple[Port, ...]
    warning: str = ""
    networks: tuple[str, ...] = ()


class Options(msgspec.Struct, frozen=True):
    """The tracker's address settings.

    Args:
        host_address: the host's address, for host networking and published ports; empty if not configured.
        network: the name of the preferred network; empty for no preference.
        host: the name of this host, which distinguishes its subnets from those of others.
    """

    host_address: str = ""
    network: str = ""
    host: str = ""


def resolve_endpoint(container: Container, spec: ServiceSpec, options: Options) -> Endpoint | FieldError:
    """Return the endpoint of a container's service, or an error that explains why it has none."""
    if spec.addresses:
        return Endpoint(spec.addresses, spec.ports)
    if spec.address_mode == PUBLISHED:
        return _published_endpoint(container, spec, options)
    if spec.address_mode == HOST or container.network_mode == "host":
        return _host_endpoint(spec.ports, options)
    return _network_endpoint(container, spec, options)


def check_endpoint(container: Container, spec: ServiceSpec, port: Port, options: Options) -> Endpoint | FieldError:
    """Return where the tracker probes a container port: the registered endpoint, unless a label gives the address.

    Labels and exposed ports can come from the image, whose author must not choose what the tracker connects to. The
    probe therefore goes to an endpoint that the engine attributes to the container: a labeled address that is its own,
    else its published port, else the address that it would have without the label.
    """
    spec = dataclasses.replace(spec, ports=(port,))
    if not spec.overrides_address and spec.address_mode != PUBLISHED:  # a check's port need not be published
        return resolve_endpoint(container, spec, options)
    own = {address_rules.canonical_address(ip) for network in container.networks for ip in (network.ipv4, network.ipv6)}
    if addresses := tuple(address for address in spec.addresses if address in own):
        return Endpoint(addresses, spec.ports)
    for mode in (PUBLISHED, None):
        endpoint = resolve_endpoint(container, dataclasses.replace(spec, addresses=(), address_mode=mode), options)
        if isinstance(endpoint, Endpoint):
            return endpoint
    rule = (
        f"cannot be run: the tracker knows no address of the container itself, and does not probe {PREFIX}address; "
        "start the tracker with --host-address, attach the container to a network, "
        "or replace the check by a HEALTHCHECK"
    )
    return FieldError(f"{PREFIX}check.* or SERVICE_CHECK_*", rule)


def published_address(container: Container, spec: ServiceSpec, options: Options) -> str:
    """Return the host address that can replace a container's own, or an empty string.

    An address record has no port, so every port must be published under its own number. A service without ports may
    be called on any that the container exposes.
    """
    ports = spec.ports or container.exposed
    if spec.addresses or spec.address_mode or not ports:
        return ""
    per_port = []
    for port in ports:
        bindings = _usable_bindings(container.bindings(port), options.host_address)
        bound = {binding.host_ip for binding in bindings if binding.host_port == port.port}
        per_port.append({options.host_address if ip in _WILDCARD_ADDRESSES else ip for ip in bound})
    with_all_ports = set.intersection(*per_port)
    usable = [ip for ip in with_all_ports if ip and not is_host_name(ip) and not _is_loopback(ip)]
    return address_rules.canonical_address(min(usable)) if usable else ""


def _host_endpoint(ports: tuple[Port, ...], options: Options) -> Endpoint | FieldError:
    if not options.host_address:
        return FieldError(
            f"{PREFIX}address",
            "resolves to the host's address, which is not set: start the tracker with --host-address",
        )
    return Endpoint((options.host_address,), ports)


def _published_endpoint(container: Container, spec: ServiceSpec, options: Options) -> Endpoint | FieldError:
    """Return the published ports. Ports published on a specific host address are registered at that address."""
    if not spec.ports and container.network_mode != "host":
        return _endpoint_without_ports(container, options)
    ports, hosts = [], set()
    for port in spec.ports:
        bindings = _usable_bindings(container.bindings(port), options.host_address)
        if not bindings:
            rule = "must name a port that the container publishes"
            if container.bindings(port):
                rule = "is published only on IPv6, but --host-address is IPv4: publish it on 0.0.0.0 too"
            return FieldError(f"{PREFIX}port", rule, f"{port.port}/{port.protocol}")
        ports.append(msgspec.structs.replace(port, port=bindings[0].host_port))
        hosts.add("" if bindings[0].host_ip in _WILDCARD_ADDRESSES else bindings[0].host_ip)
    if len(hosts) > 1:
        return FieldError(
            f"{PREFIX}address", "requires all ports to be published on the same address", ", ".join(sorted(hosts))
        )
    return _bound_endpoint(next(iter(hosts), ""), tuple(ports), options)


def _endpoint_without_ports(container: Container, options: Options) -> Endpoint | FieldError:
    """Return the address of a container's published ports, for a service that names none of them."""
    published = tuple(binding for bindings in container.published.values() for binding in bindings)
    bindings = _usable_bindings(published, options.host_address)
    if not bindings and not container.network_owner:  # the engine lists the ports only for the network's owner
        rule = "is published, but the container publishes no port, so calls would reach another program; add -p"
        return FieldError(f"{PREFIX}address", rule)
    bound = [binding.host_ip for binding in bindings]
    is_on_host_address = not bound or any(ip in (*_WILDCARD_ADDRESSES, options.host_address) for ip in bound)
    return _bound_endpoint("" if is_on_host_address else bound[0], (), options)


def _bound_endpoint(host_ip: str, ports: tuple[Port, ...], options: Options) -> Endpoint | FieldError:
    """Return the endpoint of ports that are published on one address of the host, or on all if that is empty."""
    if not host_ip:
        return _host_endpoint(ports, options)
    warning = ""
    if _is_loopback(host_ip):
        warning = f"its ports are published on {host_ip}, which other hosts and containers cannot reach"
    return Endpoint((address_rules.canonical_address(host_ip),), ports, warning)


def _usable_bindings(bindings: tuple[Binding, ...], host_address: str) -> list[Binding]:
    """Return the bindings that clients can reach, the best first. Some engines report both families as 0.0.0.0."""
    is_ipv6 = ":" in host_address
    is_ipv4 = bool(host_address) and not is_ipv6 and not is_host_name(host_address)
    usable = [binding for binding in bindings if not (is_ipv4 and binding.host_ip == "::")]
    return sorted(usable, key=lambda binding: (_is_loopback(binding.host_ip), (":" in binding.host_ip) != is_ipv6))


def _is_loopback(text: str) -> bool:
    try:
        return ipaddress.ip_address(text).is_loopback
    except ValueError:
        return False


def _network_endpoint(container: Container, spec: ServiceSpec, options: Options) -> Endpoint | FieldError:
    network = _select_network(container, spec, options)
    if isinstance(network, FieldError):
        return network
    if not (addresses := _addresses(network)):
        return FieldError(f"{PREFIX}network", "names a network on which the container has no address", network.name)
    if spec.network is None and network.name != options.network and network.subnet:
        ordered = [network, *(other for other in container.networks if not other.ingress)]
        subnets = {ip: subnet for each in ordered if (subnet := each.subnet) for ip in _addresses(each)}
        if len(subnets) > len(addresses):
            addresses = tuple(subnets)[: limits.ADDRESSES_PER_INSTANCE_MAX]
            names = tuple(subnet_name(options.host, subnets[address]) for address in addresses)
            return Endpoint(addresses, spec.ports, networks=names)
    return Endpoint(addresses, spec.ports)


def _addresses(network: Network) -> tuple[str, ...]:
    candidates = (address_rules.canonical_address(address) for address in (network.ipv4, network.ipv6) if address)
    return tuple(address for address in candidates if address_rules.address_rule(address) is None)


def _select_network(container: Container, spec: ServiceSpec, options: Options) -> Network | FieldError:
    by_name = {network.name: network for network in container.networks}
    if spec.network is not None:
        project = container.labels.get(compose.STACK) or container.labels.get(compose.PROJECT, "")
        match = by_name.get(spec.network) or by_name.get(f"{project}_{spec.network}")
        available = ", ".join(by_name) or "none"
        return match or FieldError(
            f"{PREFIX}network", f"must be one of the container's networks ({available})", spec.network
        )
    attached = {name: network for name, network in by_name.items() if network.ipv4 or network.ipv6}
    if not attached and container.network_owner:
        rule = "is missing: the container whose network it shares has none, or has stopped since it started"
        return FieldError(f"{PREFIX}address", f"{rule}; start that one, then restart this container")
    if not attached:
        rule = (
            f"is required: the container has no address of its own (network mode {container.network_mode or 'unknown'})"
        )
        return FieldError(f"{PREFIX}address", rule)
    first = "bridge" if container.network_mode in _DEFAULT_MODES else container.network_mode
    ordinary = {name: network for name, network in attached.items() if not network.ingress}
    chosen = attached.get(options.network) or ordinary.get(first) or next(iter(ordinary.values()), None)
    rule = "is required: the task is only on Swarm's ingress network; attach the service to an overlay network"
    return chosen or FieldError(f"{PREFIX}address", rule)
