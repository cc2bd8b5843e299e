"""Write a fence as input for ``nft`` and ``ip``. No I/O.

The bridge table hands a frame to the host with a mark, and the inet table then refuses or forwards it.

Many kernels can neither track nor reject a packet on a bridge, and Docker no longer loads ``br_netfilter``. So the port
tells a call from a reply to the container's own call, and the bridge table has its own list of forwarded connections.

A forwarded packet gets the service address before conntrack sees it, so all rules for service addresses apply. The zone
of its flow keeps the address that was called, which the replies need.

An engine gives a stopped container's address to the next one, also while the container process is frozen. So each new
connection needs a proof that its address has no new owner:

- While the container runs, its bridge port has a route to an unused address, the *witness*. It goes with the port.
- Otherwise the first packet is dropped, and noted in ``waiting``. The container process then looks for new bridge
  ports, and puts the connection into ``approved`` before its caller repeats the packet.
"""

from collections.abc import Iterable, Iterator
from ipaddress import IPv4Address
from string import Template
from typing import Final, NamedTuple

from discovery.base.traffic import reach
from discovery.containers.network.model.fence import Fence
from discovery.containers.network.model.forwarding import Forward
from discovery.containers.network.model.host import RULE_PROTOCOL

TABLE: Final = "discovery_fence"
FORWARDING_CHAIN: Final = "to_owner"
"""Without its rules, the fence only refuses."""
REFUSED_MARK: Final = "0x200"
FORWARDED_MARK: Final = "0x100"
CLIENT_PORT_MIN: Final = 32768  # the default start of net.ipv4.ip_local_port_range
ATTENDED_S: Final = 15
"""For how long the rules for active containers outlast the container process."""
_WITNESSES: Final = IPv4Address("240.0.0.0")  # reserved (RFC 1112)
_FLOW: Final = "ip saddr . ip daddr . meta l4proto . th sport . th dport"
_FLOW_TYPE: Final = "ipv4_addr . ipv4_addr . inet_proto . inet_service . inet_service"
_SYN: Final = "tcp flags & (syn | ack) == syn"
_ONLY_UNTRANSLATED: Final = (
    f"meta mark & {FORWARDED_MARK} == 0 accept",
    "ct status dnat accept",
    "ct original zone 0 accept",
)

# The sets keep their elements when the chains are written again.
_TABLES: Final = Template("""
table bridge $table {
    set open { type $flow_type; flags dynamic, timeout; size 262144; }
    set closing { type $flow_type; flags dynamic, timeout; size 262144; }
    set fragmenting { type ipv4_addr . ipv4_addr; flags dynamic, timeout; size 4096; }
    set asked { type ipv4_addr . ipv4_addr; flags dynamic, timeout; size 4096; }
    set attended { type ether_type; flags timeout; }
    chain prerouting { type filter hook prerouting priority -310; }
    chain to_neighbor {}
    chain to_owner {}
    chain new_connection {}
    chain divert {}
    chain to_host {}
    chain call {}
    chain find_vacant {}
}
table inet $table {
    counter fenced {}
    set refusals { type ipv4_addr . ipv4_addr . inet_proto . inet_service; flags dynamic; size 4096; }
    set waiting { type $flow_type; flags dynamic, timeout; size 8192; }
    set pinned { type $flow_type; flags dynamic, timeout; size 262144; }
    set approved { type $flow_type; flags timeout; }
    chain prerouting { type filter hook prerouting priority -310; }
    chain prove {}
    chain to_service {}
    chain refuse {}
    chain before_overlay { type filter hook forward priority -11; }
    chain after_overlay { type filter hook forward priority -9; }
    chain replies { type filter hook postrouting priority 200; }
}
""")


class Flow(NamedTuple):
    """A connection to a bridge address. ``protocol`` is a number."""

    source: str
    called: str
    protocol: int
    source_port: int
    port: int


def transaction(fence: Fence, pinned: Iterable[Flow] = ()) -> str:
    """Return the input that replaces the rules. They are few, so they are always written whole.

    Args:
        pinned: open connections with the service address that they keep, although their bridge address has another.
    """
    chains = {
        "bridge": {
            "prerouting": _from_bridge(fence),
            "to_neighbor": _to_neighbor(fence),
            FORWARDING_CHAIN: _to_owner(fence),
            "new_connection": _new_connection(fence),
            "divert": _divert(fence),
            "to_host": _to_host(fence),
            "call": _call(fence),
            "find_vacant": _find_vacant(fence),
        },
        "inet": {
            "prerouting": _at_host(fence),
            "prove": _prove(fence),
            "to_service": _to_service(fence),
            "refuse": _refuse(),
            "before_overlay": _before_overlay(fence),
            "after_overlay": _after_overlay(fence),
            "replies": _replies(fence),
        },
    }
    lines = [_TABLES.substitute(table=TABLE, flow_type=_FLOW_TYPE)]
    for family, rules_by_chain in chains.items():
        for chain, rules in rules_by_chain.items():
            lines.append(f"flush chain {family} {TABLE} {chain}")
            lines += (f"add rule {family} {TABLE} {chain} {rule}" for rule in rules)
    if elements := _timed(pinned, "5d"):
        lines.append(f"add element inet {TABLE} pinned {elements}")
    return "".join(f"{line}\n" for line in lines)


def attendance() -> str:
    """Return the input that tells the kernel that the container process runs."""
    elements = _set(f"{protocol} timeout {ATTENDED_S}s" for protocol in ("ip", "arp"))
    return f"flush set bridge {TABLE} attended\nadd element bridge {TABLE} attended {elements}\n"


def approval(flows: Iterable[Flow]) -> str:
    """Return the input that lets waiting connections pass. TCP repeats its first packet after 1 to 4 s."""
    return f"add element inet {TABLE} approved {_timed(flows, '5s')}\n"


def witness_commands(fence: Fence) -> Iterator[str]:
    """Yield the ``ip`` commands that add the witnesses."""
    for each in _with_witness(fence):
        # `ip` takes `if7` for the link with that index. No routing rule, such as a VPN's, precedes the table `local`.
        yield f"route replace {_witness(each)} dev if{each.bridge_port} table local protocol {RULE_PROTOCOL}"


# The bridge


def _from_bridge(fence: Fence) -> Iterator[str]:
    # A frame for the host has another packet type, and one from the host does not pass this hook.
    for match in _destinations((*fence.subnets, *fence.shared_subnets)):
        yield f"meta pkttype other {match} goto to_neighbor"
    if vacant := [each.address for each in fence.forwards if each.is_vacant]:
        yield f"meta pkttype broadcast arp operation request arp daddr ip {_set(vacant)} goto find_vacant"


def _to_neighbor(fence: Fence) -> Iterator[str]:
    if fence.forwards:
        yield f"ip daddr {_set(each.address for each in fence.forwards)} jump to_owner"
    if fence.admitted:
        yield f"ether daddr {_set(fence.admitted)} accept"
    yield f"{_SYN} goto call"
    yield f"meta l4proto {{ tcp, udp, sctp }} th dport < {CLIENT_PORT_MIN} goto call"
    for each in fence.refusals:
        if ports := _like_client_ports(each.ports):
            yield f"ether daddr {each.mac} meta l4proto {{ tcp, udp, sctp }} th dport {ports} goto call"


def _to_owner(fence: Fence) -> Iterator[str]:
    """Decide about a TCP connection at its first packet, and about each datagram."""
    # The caller has used these ports again, so the earlier connection has ended.
    yield f"{_SYN} {_FLOW} @open delete @open {{ {_FLOW} }}"
    yield f"{_SYN} {_FLOW} @closing delete @closing {{ {_FLOW} }}"
    yield f"{_SYN} goto new_connection"
    yield (
        f"tcp flags & (fin | rst) != 0 {_FLOW} @open "
        f"delete @open {{ {_FLOW} }} update @closing {{ {_FLOW} timeout 2m }} goto to_host"
    )
    yield f"{_FLOW} @open update @open {{ {_FLOW} timeout 5d }} goto to_host"  # as long as conntrack keeps it
    yield f"{_FLOW} @closing update @closing {{ {_FLOW} timeout 2m }} goto to_host"
    yield "ip frag-off & 0x1fff != 0 ip saddr . ip daddr @fragmenting goto to_host"  # it has no ports
    yield "ip frag-off & 0x1fff != 0 return"
    for each in filter(lambda each: each.is_open, fence.forwards):
        if each.exposed:
            yield f"ip daddr {each.address} udp dport {_set(map(str, each.exposed))} goto new_connection"
        if each.is_inactive or each.is_vacant:  # an active container may expect a reply at any other port
            yield f"ip daddr {each.address} udp dport < {CLIENT_PORT_MIN} goto new_connection"


def _new_connection(fence: Fence) -> Iterator[str]:
    for each in filter(lambda each: each.is_open, fence.forwards):
        matches = [f"ip daddr {each.address}"]
        if not each.is_inactive:
            # Without the container process, nothing would end this.
            matches.append(f"ip saddr {_set(each.members)} meta protocol @attended")
        elif each.siblings:
            matches.append(f"ip saddr != {_set(each.siblings)}")
        if listed := [f"{protocol} . {number}" for number, protocol in each.ports.listed]:
            matches.append(f"meta l4proto . th dport {'!= ' if each.ports.all_but else ''}{_set(listed)}")
        yield f"{' '.join(matches)} goto divert"


def _divert(fence: Fence) -> Iterator[str]:
    # A new caller may be a sibling, and must not get the access of the previous owner of its address.
    yield "iifgroup 0 drop"
    if known := [*fence.admitted, *(each.mac for each in fence.refusals)]:
        yield f"ether saddr != {_set(known)} drop"
    yield f"meta l4proto tcp add @open {{ {_FLOW} timeout 2m }} goto to_host"
    yield "ip frag-off & 0x2000 != 0 update @fragmenting { ip saddr . ip daddr timeout 1s }"
    yield "meta l4proto udp goto to_host"
    yield "drop"  # the set is full


def _to_host(fence: Fence) -> Iterator[str]:
    for place in sorted({each.place for each in fence.forwards}):
        yield f"ip daddr {place.subnet} {_hand_over(FORWARDED_MARK, place.bridge_mac)}"


def _call(fence: Fence) -> Iterator[str]:
    for each in fence.refusals:
        if each.siblings:
            yield f"ether daddr {each.mac} ip saddr {_set(each.siblings)} accept"
        yield f"ether daddr {each.mac} {_hand_over(REFUSED_MARK, each.bridge_mac)}"
    for match in _destinations(fence.shared_subnets):
        yield f"{match} meta protocol != @attended accept"
    yield "drop"


def _find_vacant(fence: Fence) -> Iterator[str]:
    """Answer for a stopped container if a caller has to repeat its ARP request. A new owner would have answered."""
    pair = "arp saddr ip . arp daddr ip"
    for each in filter(lambda each: each.is_vacant, fence.forwards):
        to_caller = "ether daddr set ether saddr arp daddr ether set arp saddr ether arp daddr ip set arp saddr ip"
        from_owner = f"arp saddr ether set {each.owner.mac} arp saddr ip set {each.address}"
        is_repeated = f"arp daddr ip {each.address} meta protocol @attended {pair} @asked"
        yield f"{is_repeated} arp operation set reply {to_caller} {from_owner} accept"
    yield f"{pair} != @asked arp saddr ip != 0.0.0.0 add @asked {{ {pair} timeout 2s }}"


def _hand_over(mark: str, bridge_mac: str) -> str:
    return f"meta mark set meta mark | {mark} meta pkttype set host ether daddr set {bridge_mac} accept"


# The host


def _at_host(fence: Fence) -> Iterator[str]:
    # Routing would first send a redirect, after which the kernel's rate limit drops the ICMP error.
    for match in _destinations(fence.subnets):
        yield f"meta mark & {REFUSED_MARK} != 0 {match} goto refuse"
    if fence.forwards:
        yield f"meta mark & {FORWARDED_MARK} != 0 ip daddr {_set(each.address for each in fence.forwards)} goto prove"


def _prove(fence: Fence) -> Iterator[str]:
    yield "tcp flags & (syn | ack) != syn goto to_service"
    for each in _with_witness(fence):
        # The route can be looked up only for the packet's own destination.
        witness, restore = _witness(each), f"ip daddr set {each.address}"
        has_witness = f"ip daddr set {witness} fib daddr oif {each.bridge_port}"
        yield f"ip daddr {each.address} {has_witness} {restore} goto to_service"
        yield f"ip daddr {witness} {restore}"
    yield f"{_FLOW} @approved goto to_service"
    yield f"add @waiting {{ {_FLOW} timeout 2s }}"
    yield "drop"


def _to_service(fence: Fence) -> Iterator[str]:
    for each in fence.forwards:
        yield f"ip daddr {each.address} ct original zone set {_zone(each)}"
        for former in each.owner.former:
            yield f"ip daddr {each.address} ip daddr set {former} {_SYN} {_FLOW} @pinned delete @pinned {{ {_FLOW} }}"
            yield f"ip daddr {former} {_FLOW} @pinned update @pinned {{ {_FLOW} timeout 5d }} accept"
            yield f"ip daddr {former} ip daddr set {each.address}"
        yield f"ip daddr {each.address} ip daddr set {each.owner.service_address} accept"


def _refuse() -> Iterator[str]:
    count = 'counter name "fenced" add @refusals { ip saddr . ip daddr . meta l4proto . th dport counter }'
    yield f"{_SYN} {count}"
    yield f"meta l4proto udp {count}"
    yield "meta l4proto tcp reject with tcp reset"
    yield "reject"


def _before_overlay(fence: Fence) -> Iterator[str]:
    """Prepare the refusal of what no instance takes. With br_netfilter, a reset bypasses the chain ``replies``."""
    yield from _ONLY_UNTRANSLATED
    for each in fence.forwards:
        yield f"ct original zone {_zone(each)} ip saddr {each.place.subnet} ip daddr set {each.address}"


def _after_overlay(fence: Fence) -> Iterator[str]:
    """Refuse that too if the overlay has not, as when a firewall has flushed its table."""
    yield from _ONLY_UNTRANSLATED
    for subnet in sorted({each.place.subnet for each in fence.forwards}):
        yield f"ip saddr {subnet} meta l4proto tcp reject with tcp reset"
        yield f"ip saddr {subnet} reject"


def _replies(fence: Fence) -> Iterator[str]:
    yield "ct original zone 0 accept"
    yield "ct direction original accept"
    for each in fence.forwards:
        yield f"ct original zone {_zone(each)} ip daddr {each.place.subnet} ip saddr set {each.address} accept"


def _zone(forward: Forward) -> int:
    """Return a number that tells an address from the others of its subnet. The zone 0 is that of all other flows."""
    return int(IPv4Address(forward.address)) % 0xFFFF + 1


def _with_witness(fence: Fence) -> Iterator[Forward]:
    return (each for each in fence.forwards if each.is_open and each.bridge_port)


def _witness(forward: Forward) -> IPv4Address:
    return _WITNESSES + forward.bridge_port % 2**27


# Syntax


def _destinations(subnets: tuple[str, ...]) -> Iterator[str]:
    """Yield a match for each of some subnets. Older kernels cannot reliably change a set of intervals."""
    for subnet in reach.parse_subnets(subnets):
        yield f"{'ip' if subnet.version == 4 else 'ip6'} daddr {subnet}"


def _like_client_ports(ports: Iterable[int]) -> str:
    return _set(str(port) for port in ports if port >= CLIENT_PORT_MIN)


def _timed(flows: Iterable[Flow], timeout: str) -> str:
    return _set(f"{' . '.join(map(str, flow))} timeout {timeout}" for flow in flows)


def _set(items: Iterable[str]) -> str:
    listed = ", ".join(items)
    return f"{{ {listed} }}" if listed else ""  # nft has no syntax for an empty set
