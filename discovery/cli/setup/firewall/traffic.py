"""The traffic that the firewall of a node or an edge must admit. No I/O.

docs/deploy/hosts.md describes the same traffic for operators.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_network
from typing import Final, NamedTuple

from discovery.base.config.addresses import WILDCARDS, is_loopback, listen_address
from discovery.base.config.schema import Config
from discovery.base.traffic.hosts import OVERLAY_INTERFACE
from discovery.containers.network.model import plan

Address = IPv4Address | IPv6Address
Network = IPv4Network | IPv6Network

TCP: Final = ("tcp",)
UDP: Final = ("udp",)
TCP_AND_UDP: Final = ("tcp", "udp")
DNS_PORT: Final = 53  # containers cannot use another
RAFT: Final = "Raft"
DOCKER: Final = "Docker"
PODMAN: Final = "Podman"
BRIDGES: Final = {
    DOCKER: {"docker0": IPv4Network("172.17.0.0/16"), "br-+": IPv4Network("172.18.0.0/16")},
    PODMAN: {"podman+": IPv4Network("10.88.0.0/15")},
}
"""The bridges of each engine, with the usual addresses of their containers. A final ``+`` matches any ending."""


class Packet(NamedTuple):
    """The first packet of a connection, with which a firewall's rules are tried."""

    source: Address
    protocol: str


@dataclass(frozen=True)
class Traffic:
    """Connections that one firewall rule can admit.

    Args:
        what: their name in messages.
        source: the addresses that the rule admits. With ``engine``, these are only the usual ones.
        interface: where they arrive.
        port: their destination port, or ``None`` for all.
        senders: the known hosts in ``source``. A narrower rule of the operator is enough if it admits these.
        engine: set if they come from its containers. A rule then names the interface instead of ``source``.
        is_routed: whether the host forwards them instead of receiving them.
        overlay: set for calls to this range. The overlay marks those that it allows.
    """

    what: str
    source: Network
    interface: str
    port: int | None = None
    protocols: tuple[str, ...] = TCP_AND_UDP
    senders: tuple[Address, ...] = ()
    engine: str = ""
    is_routed: bool = False
    overlay: IPv4Network | None = None

    def packets(self) -> list[Packet]:
        """Return the packets that must all pass."""
        sources = self.senders or (self.source[0], self.source[-1])
        return [Packet(source, protocol) for source in sources for protocol in self.protocols]


class Subnet(NamedTuple):
    """An address of this host, with its network and its interface."""

    address: Address
    network: Network
    interface: str


@dataclass(frozen=True)
class Surroundings:
    """What decides the traffic of a host, besides its configuration.

    Args:
        address: the address at which other hosts reach it.
        subnets: all its addresses.
        nodes, edges: the addresses of the cluster's other hosts.
        api_ports: the ports of the nodes' API, at which they also probe edges.
        engines: the keys of ``BRIDGES`` whose containers it serves.
    """

    address: Address | None
    subnets: Sequence[Subnet]
    nodes: Sequence[Address] = ()
    edges: Sequence[Address] = ()
    api_ports: Sequence[int] = ()
    engines: Sequence[str] = ()


def needed(config: Config, around: Surroundings) -> list[Traffic]:
    """Return all the traffic that must pass the firewall of a host."""
    hosts = [*around.nodes, *around.edges]
    is_edge = bool(config.edge.follow)
    listeners = [
        ("the API", config.http.listen, TCP, hosts),
        (RAFT, () if is_edge else (config.raft.listen,), TCP, around.nodes),
        ("DNS from other hosts", config.dns.listen, TCP_AND_UDP, hosts),
        ("DNS over TLS", config.dns.tls_listen, TCP, hosts),
        ("DNS over HTTPS", config.dns.https_listen, TCP, hosts),
        ("xDS", config.xds.listen, TCP, hosts),
        ("the container tracker's metrics", (config.containers.listen,), TCP, hosts),
    ]
    traffic: list[Traffic] = []
    for what, texts, protocols, senders in listeners:
        for ip, port in _open_listeners(texts):
            own = str(around.address) if ip in WILDCARDS else ip
            traffic += _from_hosts(what, own, port, protocols, senders, around)

    if is_edge:
        for port in around.api_ports:
            traffic += _from_hosts("the nodes' probes", str(around.address), port, TCP, around.nodes, around)
    if any(port == DNS_PORT for _, port in _open_listeners(config.dns.listen)):
        traffic += _container_queries(around.engines)
        if config.containers.overlay:
            overlay = IPv4Network(config.containers.overlay)
            traffic.append(Traffic("DNS from the containers of other hosts", overlay, OVERLAY_INTERFACE, DNS_PORT))
    if config.containers.overlay:
        if plan.may_tunnel(str(around.address), config.containers.overlay_public):
            traffic += _from_hosts("the overlay's tunnel", str(around.address), plan.PORT, UDP, hosts, around)
        traffic += _overlay_calls(IPv4Network(config.containers.overlay), around.engines)
    return traffic


def _open_listeners(texts: Sequence[str]) -> list[tuple[str, int]]:
    """Return the address and the port of each listener that is not on loopback."""
    listeners = [listen_address(text) for text in texts if not is_loopback(text)]
    return [listener for listener in listeners if listener]


def _from_hosts(
    what: str, own: str, port: int, protocols: tuple[str, ...], senders: Sequence[Address], around: Surroundings
) -> Iterator[Traffic]:
    """Yield the traffic to the address ``own``: from its subnet, where later hosts may join, and from other senders."""
    subnet = next((each for each in around.subnets if str(each.address) == own), None)
    if subnet is None:
        return
    if subnet.network.num_addresses > 1:
        neighbors = tuple(sender for sender in senders if sender in subnet.network)
        yield Traffic(what, subnet.network, subnet.interface, port, protocols, neighbors)
    if subnet.address != around.address:  # the cluster does not use this address
        return
    for sender in senders:
        if sender.version == subnet.address.version and sender not in subnet.network:
            yield Traffic(what, ip_network(sender), subnet.interface, port, protocols, (sender,))


def _container_queries(engines: Sequence[str]) -> Iterator[Traffic]:
    """Yield the queries to this host, and those that it forwards to another while its daemon is stopped."""
    for engine in engines:
        for bridge, usual in BRIDGES[engine].items():
            for is_routed in (False, True):
                yield Traffic("DNS from containers", usual, bridge, DNS_PORT, engine=engine, is_routed=is_routed)


def _overlay_calls(overlay: IPv4Network, engines: Sequence[str]) -> Iterator[Traffic]:
    what = "calls to cluster addresses"
    yield Traffic(what, overlay, OVERLAY_INTERFACE, is_routed=True, overlay=overlay)
    for engine in engines:
        for bridge, usual in BRIDGES[engine].items():
            yield Traffic(what, usual, bridge, engine=engine, is_routed=True, overlay=overlay)


# What the rules of all firewalls have in common


def has_interface(pattern: str, interface: str) -> bool:
    """Return whether a name, which may end in a wildcard, matches an interface."""
    if pattern.endswith(("+", "*")):
        return interface.startswith(pattern[:-1])
    return interface == pattern


def has_address(network: str, address: Address) -> bool:
    """Return whether an address or a CIDR range includes an address. Any other text includes none."""
    try:
        return address in ip_network(network, strict=False)
    except ValueError:
        return False


def has_port(ports: str, port: int | None) -> bool:
    """Return whether a list such as ``53,8000:8100`` or ``8000-8100`` includes a port."""
    for each in ports.split(","):
        ends = each.replace(":", "-").split("-")
        if port is not None and all(map(str.isdecimal, ends)) and int(ends[0]) <= port <= int(ends[-1]):
            return True
    return False
