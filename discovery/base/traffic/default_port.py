"""Choose the port for a client that asks for none. No I/O."""

from collections.abc import Iterable, Sequence
from typing import Final

from discovery.base import limits
from discovery.base.model import Instance, Port, is_port_name

PREFERRED_NAME: Final = "http"


def default_tcp_port(ports: Sequence[Port]) -> Port | None:
    """Return the TCP port named ``http``, or else the first TCP port."""
    first = None
    for port in ports:
        if port.protocol == "tcp":
            if port.name == PREFERRED_NAME:
                return port
            first = first or port
    return first


def consul_port(spec: Instance) -> Port | None:
    """Return the one port that Consul's clients get, over HTTP and in DNS.

    A Consul registration chooses it, and stores it first. Any other instance has its :func:`default_tcp_port`, or its
    first port if all are UDP.
    """
    ports = spec.ports
    if len(ports) < 2:
        return ports[0] if ports else None
    has_node = spec.node or (spec.mirror is not None and spec.mirror.node)
    is_pinned = ports[0] == Port(None, ports[1].port, ports[1].protocol)
    if has_node or is_pinned:
        return ports[0]
    return default_tcp_port(ports) or ports[0]


def from_consul(default: int, named: Iterable[tuple[str, int]]) -> tuple[Port, ...]:
    """Return the default port of a Consul service, followed by its other ``Ports`` whose names can be SRV labels."""
    numbers = {name.lower(): number for name, number in named}
    ports = [Port(name, number) for name, number in numbers.items() if number and is_port_name(name)]
    first = next((port for port in ports if port.port == default), Port(None, default))
    return (first, *(port for port in ports if port is not first))[: limits.PORTS_PER_INSTANCE_MAX] if default else ()


def pin_first(ports: tuple[Port, ...]) -> tuple[Port, ...]:
    """Make the first port the :func:`consul_port` of an instance without a node, by repeating it without a name.

    DNS workers cannot tell a Consul registration with a cluster-wide ID from a native one in any other way.
    """
    return (Port(None, ports[0].port), *ports) if ports and default_tcp_port(ports) != ports[0] else ports
