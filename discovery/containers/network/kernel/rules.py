"""Write a plan, or the change from one plan to the next, as input for ``nft``. No I/O."""

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from ipaddress import IPv4Network
from itertools import groupby
from operator import itemgetter
from string import Template
from typing import Final, NamedTuple

from discovery.containers.network.model import access
from discovery.containers.network.model.access import Access
from discovery.containers.network.model.host import INTERFACE
from discovery.containers.network.model.plan import PORT, VNI, KernelPlan, gateway

TABLE: Final = "discovery_overlay"
TABLES: Final = (f"ip {TABLE}", f"ip6 {TABLE}", f"bridge {TABLE}")
ALLOWED_MARK: Final = "0x1000"
"""Marks the forwarded packets that the host's other firewalls should accept. One table cannot overrule another."""
TO_TARGET_MARK: Final = "0x800"
"""Marks the packets that were translated to a container of this host, for the bridge table."""
UNKNOWN_PORT_MARK: Final = "0x400"
"""Marks the calls from a bridge port that is not in the group of known ports."""
GUARD_CHAINS: Final = frozenset({"prerouting", "input", "tunnel_packet", "forward", "guard", "guard_call"})
"""Without their rules, any machine could send through the tunnel to the host and its containers."""
CALLS_TABLE: Final = "discovery_calls"
COUNTING_SETS: Final = {CALLS_TABLE: "calls", TABLE: "refusals"}
"""By their tables. The kernel adds their elements, each of which counts from one address to a port of another."""
CALLS_MAX: Final = 8192
_DELETE_TABLES: Final = "".join(f"add table {table}\ndelete table {table}\n" for table in TABLES)
"""Adds each table first, because deleting a missing one would fail the transaction."""

# Each chain with a filter hook costs time for every packet of the host. One with a NAT hook sees only a flow's first.
_RULES: Final = Template("""
table ip discovery_overlay {
    counter offered {}
    counter passed {}
    counter refused {}
    set refusals { type ipv4_addr . ipv4_addr . inet_proto . inet_service; flags dynamic; size $calls_max; }
    set peers { type ipv4_addr; }
    set peer_blocks { type ipv4_addr; }
    set closed_bridges { type ifname; }
    set translations { type ipv4_addr . ipv4_addr; }
    set neighbors { type ifname . ipv4_addr; }
    set ports { type ipv4_addr . inet_proto . inet_service; }
    set unisolated { type ipv4_addr; }
    set service_blocks { type ipv4_addr; }
    set inner_subnets { type ipv4_addr; flags interval; $inner_subnets }
    map by_bridge { type ifname . ipv4_addr : ipv4_addr; }
    map by_port { type ipv4_addr . inet_proto . inet_service : ipv4_addr; }
    map by_address { type ipv4_addr : ipv4_addr; }
    map stand_in { type ipv4_addr : ipv4_addr; }

    # The first three have bridge addresses.
    set private { type ipv4_addr; }
    set open_to_all { type ipv4_addr; }
    set open_ports { type ipv4_addr . inet_proto . inet_service; }
    set private_cluster_addresses { type ipv4_addr; }
    set namesakes { type ifname . ipv4_addr . ipv4_addr; }
    set last_resorts { type ipv4_addr; }
    set members { type ifname . ipv4_addr . ipv4_addr; }
    map sources { type ifname . ipv4_addr : ipv4_addr; }
    map local_callers { type ifname . ipv4_addr : verdict; }
    map remote_callers { type ipv4_addr : verdict; }

    # Calls come only from peers and from this host's containers.
    chain guard {
        ct original ip daddr $range goto guard_call
        # A query for this host's name server, on its way to a stand-in or back.
        ct original ip daddr $address ct reply ip saddr $range meta l4proto $tcp_udp ct original proto-dst 53 accept
        iifname $link drop
        ip daddr $range drop
    }
    chain guard_call {
        iifname $link ct direction reply return
        iifname $link ip saddr & 255.255.255.0 @peer_blocks return
        iifname "lo" return
        ct direction reply ct original ip daddr & 255.255.255.0 @service_blocks return
        iifname @closed_bridges drop
        meta iifkind "bridge" return
        drop
    }

    # Only the caller's host counts a refusal.
    chain count_refusal {
        ip saddr & 255.255.255.0 @peer_blocks return
        tcp flags & (syn | ack) != syn return
        counter name "refused" add @refusals { ip saddr . ct original ip daddr . meta l4proto . tcp dport counter }
    }
    # Another host or the server has refused a call if a reset answers before the handshake is complete.
    chain count_reset {
        ct original ip saddr & 255.255.255.0 @peer_blocks return
        tcp sport $port return
        ct direction reply ct state established ct status & assured == 0 counter name "refused" \
            add @refusals { ct original ip saddr . ct original ip daddr . meta l4proto . tcp sport counter }
    }

    chain translate_forwarded {
        type nat hook prerouting priority -110
        meta l4proto $tcp_udp th dport 53 jump translate_query
        ip daddr $block dnat to iifname . ip daddr map @by_bridge
        # A refused call stays untranslated, because br_netfilter would not translate its reset back.
        ip daddr . meta l4proto . th dport @ports goto translate
        iifname != $link ip daddr @unisolated goto translate
        ip daddr @private_cluster_addresses goto translate
        # Refuse a peer's other calls in the input chain. On their way back into the tunnel, Linux 5.10 would send an
        # ICMP redirect, whose rate limit would then hold back the refusal.
        iifname $link ip daddr $block ip daddr != $gateway dnat to $gateway
    }
    chain translate_own {
        type nat hook output priority -110
        # The container process asks from loopback whether this host's name server is back.
        meta l4proto $tcp_udp th dport 53 ip saddr != 127.0.0.1 dnat to ip daddr map @stand_in
        ip daddr $block goto translate
    }
    chain translate_query {
        iifname $link ip daddr $gateway dnat to $address
        meta iifkind "bridge" iifname != @closed_bridges dnat to ip daddr map @stand_in
    }
    chain translate {
        meta l4proto { tcp, udp, sctp } dnat to ip daddr . meta l4proto . th dport map @by_port
        dnat to ip daddr map @by_address
    }
    # The reply must come back the same way. Masquerading a local call would show the gateway of the server's own
    # network, which PostgreSQL's `samenet` trusts.
    chain translate_source {
        type nat hook postrouting priority 90
        ct original ip daddr $range meta mark & $allowed != 0 counter name "passed"
        oifname $link ip daddr & 255.255.255.0 @peer_blocks ip daddr & 0.0.0.255 != 0.0.0.1 goto name_caller
        oifname $link ct original ip daddr $address goto name_caller
        oifname $link snat to $gateway
        ct original ip daddr $block ip saddr & 255.255.255.0 != @peer_blocks ct status dnat snat to $gateway
        ct original ip daddr & 255.255.255.0 @service_blocks goto translate_service_source
    }
    chain name_caller {
        meta iif 0 snat to $host_source
        meta mark & $unknown_port == 0 snat to iifname . ip saddr map @sources
        snat to $unidentified_source
    }
    chain translate_service_source {
        ip daddr @inner_subnets snat to $gateway
        # A machine outside the overlay has no route to the gateway. The engine translates the calls of containers.
        ip saddr $gateway oifname != "lo" masquerade
    }

    # A container can forge a peer's address, so check the route back. Before Linux 5.19, only this hook can do that.
    chain prerouting {
        type filter hook prerouting priority -10
        tcp flags & rst == rst ct original ip daddr $range jump count_reset
        udp dport $port ip saddr @peers fib saddr . iif oif missing goto unexpected_interface
    }
    chain unexpected_interface {
        iifname $underlay ip daddr $address accept
        drop
    }

    chain input {
        type filter hook input priority -10
        udp dport $port goto tunnel_packet
        jump guard
        # A query for which this host is the stand-in. No other call is translated in this way.
        iifname $link ct original ip daddr $gateway ip daddr $address accept
        iifname $link ct direction original goto refuse
    }
    chain tunnel_packet {
        ip daddr != $address drop
        ip saddr != @peers drop
    }

    chain output {
        type filter hook output priority -10
        ct original ip daddr $range ct direction original ct state != related goto own_call
        tcp flags & rst == rst ct original ip daddr $range oifname != "lo" jump count_reset
    }
    chain own_call {
        ip daddr $gateway accept
        ct original ip daddr @last_resorts ct state new goto refuse
        ip daddr & 255.255.255.0 @peer_blocks accept
        ct original ip daddr . ip daddr @translations meta mark set meta mark | $to_target accept
        ct original ip daddr & 255.255.255.0 @service_blocks ip daddr != @inner_subnets accept
        goto refuse
    }

    chain forward {
        type filter hook forward priority -10
        ct original ip daddr $range ct state established tcp flags & syn == 0 jump open_connection
        jump guard
        # The engine would give a container's packet this host's address. Only a peer's may be routed on.
        udp dport $port ip saddr @peers accept
        udp dport $port @th,96,24 $vni drop
        ct original ip daddr $range goto forwarded_call
        oifname $link drop
    }
    # Most packets end here. The caller and the port were checked when the connection was opened.
    chain open_connection {
        oifname $link meta mark set meta mark | $allowed accept
        iifname != $link return
        ct direction reply meta mark set meta mark | $allowed accept
        ct original ip daddr . ip daddr @translations meta mark set meta mark | $allowed | $to_target accept
    }
    chain forwarded_call {
        tcp flags & syn == syn tcp option maxseg size > $mss tcp option maxseg size set $mss
        # The route to a peer has a lower MTU if the path is narrow. This rule never raises the size.
        tcp flags & syn == syn tcp option maxseg size set rt mtu
        ct direction reply goto allow
        ct state related goto allow
        iifname . ip saddr . ct original ip daddr @namesakes goto refuse_translated
        ct original ip daddr @last_resorts jump last_resort_call
        iifname != $link ip daddr & 255.255.255.0 @peer_blocks goto allow
        # The host's firewall decides about a call to a machine outside the overlay, as if it were made directly.
        ct original ip daddr & 255.255.255.0 @service_blocks ip daddr != @inner_subnets accept
        # Each packet is checked, because a flow outlives its container.
        ct original ip daddr . ip daddr != @translations goto refuse
        meta mark set meta mark | $to_target
        ip daddr @private goto private_call
        ct original ip daddr . meta l4proto . th dport @ports goto allow
        ct original ip daddr & 255.255.255.0 @service_blocks goto allow
        iifname . ct original ip daddr @neighbors goto allow
        # Without the mark, the engine's own rules decide.
        iifname != $link ct original ip daddr @unisolated accept
        goto refuse
    }
    chain last_resort_call {
        meta l4proto tcp ct state established return
        iifname . ip saddr . ct original ip daddr != @members goto refuse_translated
    }
    # This sees the final destination, so it also covers the calls to a service address.
    chain private_call {
        ip daddr . meta l4proto . th dport @open_ports goto allow
        ip daddr @open_to_all goto allow
        iifname $link ip saddr vmap @remote_callers
        meta mark & $unknown_port == 0 iifname . ip saddr vmap @local_callers
        # A container can call before this host has learned who it is. It then repeats its packet.
        drop
    }

    chain allow {
        meta mark set meta mark | $allowed
        # A first packet that is offered to the other firewalls, but has not passed, was dropped by one.
        ct status & confirmed == 0 counter name "offered"
    }

    # With br_netfilter, a reset bypasses the translation back, so it must come from the called address.
    chain refuse_translated {
        meta l4proto tcp ip daddr set ct original ip daddr
        goto refuse
    }
    chain refuse {
        ct state new meta l4proto tcp jump count_refusal
        ct state new meta l4proto tcp reject with tcp reset
        meta l4proto != tcp reject
        drop
    }
}

# This one keeps its counts when the rules are replaced. nftables 0.9.8 crashes if a whole table is flushed first.
table ip discovery_calls {
    counter called {}
    set calls { type ipv4_addr . ipv4_addr . inet_proto . inet_service; flags dynamic; size $calls_max; }
    # These come before any translation, after which no other NAT chain runs.
    chain count_forwarded { type nat hook prerouting priority -130; }
    chain count_own { type nat hook output priority -130; }
    chain count_call {}
}
flush chain ip discovery_calls count_forwarded
flush chain ip discovery_calls count_own
flush chain ip discovery_calls count_call
add rule ip discovery_calls count_forwarded ip daddr $range meta iifkind "bridge" goto count_call
add rule ip discovery_calls count_own ip daddr $range goto count_call
add rule ip discovery_calls count_call tcp dport $port return
add rule ip discovery_calls count_call tcp flags & (syn | ack) != syn return
add rule ip discovery_calls count_call meta l4proto != $tcp_udp return
add rule ip discovery_calls count_call counter name "called" \
    add @calls { ip saddr . ip daddr . meta l4proto . th dport counter }

table ip6 discovery_overlay {
    chain guard {
        type filter hook prerouting priority -150
        iifname $link drop
    }
}

# The next owner of a bridge address has a new bridge port. It gets no call until the overlay process has put that port
# into a group, which it does after it has removed the mappings of dead containers.
table bridge discovery_overlay {
    set targets { type ipv4_addr; }
    chain unknown_ports {
        type filter hook postrouting priority 0
        meta mark & $to_target != 0 ip daddr @targets oifgroup 0 drop
    }
    # For the same reason, it does not get the access of the previous owner.
    chain unknown_callers {
        type filter hook prerouting priority -300
        iifgroup 0 ip daddr $range meta mark set meta mark | $unknown_port
        iifgroup 0 ip daddr $address meta l4proto $tcp_udp th dport 53 meta mark set meta mark | $unknown_port
    }
}
""")


class Ruleset(NamedTuple):
    """The overlay's tables.

    Args:
        frame: the transaction that replaces them, without the following, and touches no other table.
        chains: the private containers that each chain for callers allows, by its name.
        elements: each element, after the name of its set or map.
    """

    frame: str
    chains: Mapping[str, frozenset[str]] = {}
    elements: frozenset[tuple[str, str]] = frozenset()


def ruleset(plan: KernelPlan) -> Ruleset:
    """Return the tables for a plan."""
    names = _chain_names(plan.access)
    elements = frozenset([*_elements(plan), *_access_elements(plan, names)])
    return Ruleset(_frame(plan), {name: reached for reached, name in names.items()}, elements)


def transaction(before: Ruleset | None, after: Ruleset) -> str:
    """Return the input that turns one ruleset into another. ``None`` stands for any."""
    commands = []
    if before is None or before.frame != after.frame:
        before = Ruleset(after.frame)
        commands.append(after.frame)

    # An element can lead only to a chain that exists.
    for name in sorted(after.chains.keys() - before.chains.keys()):
        addresses = ", ".join(sorted(after.chains[name]))
        commands.append(f"add chain ip {TABLE} {name}\n")
        commands.append(f"add rule ip {TABLE} {name} ip daddr {{ {addresses} }} goto allow\n")
        commands.append(f"add rule ip {TABLE} {name} goto refuse_translated\n")
    removed_keys = ((name, element.partition(" : ")[0]) for name, element in before.elements - after.elements)
    commands += _element_commands("delete", removed_keys)
    commands += _element_commands("add", after.elements - before.elements)
    for name in sorted(before.chains.keys() - after.chains.keys()):
        commands.append(f"flush chain ip {TABLE} {name}\n")
        commands.append(f"delete chain ip {TABLE} {name}\n")
    return "".join(commands)


def _element_commands(verb: str, elements: Iterable[tuple[str, str]]) -> Iterator[str]:
    for name, members in groupby(sorted(elements), itemgetter(0)):
        family = "bridge" if name == "targets" else "ip"
        listed = ", ".join(member for _, member in members)
        yield f"{verb} element {family} {TABLE} {name} {{ {listed} }}\n"


def _frame(plan: KernelPlan) -> str:
    values: defaultdict[str, object] = defaultdict(str)
    # Older kernels cannot reliably change a set of intervals in place. nft has no syntax for an empty list.
    if subnets := ", ".join(plan.services.inner_subnets):
        values["inner_subnets"] = f"elements = {{ {subnets} }};"

    tunnel = plan.tunnel
    values.update(
        range=tunnel.range,
        block=tunnel.own.block,
        gateway=gateway(tunnel.own),
        address=tunnel.own.address,
        link=_quoted(INTERFACE),
        underlay=_quoted(tunnel.underlay),
        port=PORT,
        vni=VNI,
        calls_max=CALLS_MAX,
        tcp_udp="{ tcp, udp }",
        mss=tunnel.mss,
        allowed=ALLOWED_MARK,
        to_target=TO_TARGET_MARK,
        unknown_port=UNKNOWN_PORT_MARK,
        host_source=access.source(tunnel.own, access.HOST),
        unidentified_source=access.source(tunnel.own, access.UNIDENTIFIED),
    )
    return _DELETE_TABLES + _RULES.substitute(values)


def _elements(plan: KernelPlan) -> Iterator[tuple[str, str]]:
    """Yield each element with the name of its set or map."""
    for peer in plan.tunnel.peers:
        yield "peers", peer.address
        yield "peer_blocks", str(IPv4Network(peer.block).network_address)
    if plan.stand_in:
        yield "stand_in", f"{plan.tunnel.own.address} : {plan.stand_in}"
    for bridge in plan.closed_bridges:
        yield "closed_bridges", _quoted(bridge)
    for block in plan.services.blocks:
        yield "service_blocks", str(IPv4Network(block).network_address)
    for called, bridge_address in plan.translations():
        yield "translations", f"{called} . {bridge_address}"
    for address, target in plan.targets.items():
        default_address = target.attachments[0].address  # the replies follow the container's default route
        yield "by_address", f"{address} : {default_address}"
        for attachment in target.attachments:
            yield "targets", attachment.address
            if attachment.is_open and target.private is None:
                yield "neighbors", f"{_quoted(attachment.bridge)} . {address}"
                yield "by_bridge", f"{_quoted(attachment.bridge)} . {address} : {default_address}"
        for (port, protocol), bridge_address in target.ports.items():
            yield "ports", f"{address} . {protocol} . {port}"
            if bridge_address != default_address:
                yield "by_port", f"{address} . {protocol} . {port} : {bridge_address}"
        if target.is_unisolated:
            yield "unisolated", address


def _chain_names(allowed: Access) -> dict[frozenset[str], str]:
    """Name a chain for each set of private containers that some caller reaches. No other set affects that name."""
    names = {}
    for addresses in filter(None, {*allowed.local.values(), *allowed.remote.values()}):
        digest = hashlib.sha256(" ".join(sorted(addresses)).encode()).hexdigest()
        names[addresses] = f"to_{digest[:24]}"
    return names


def _access_elements(plan: KernelPlan, chains: Mapping[frozenset[str], str]) -> Iterator[tuple[str, str]]:
    """Like :func:`_elements`, for private projects."""
    for source, reached in plan.access.remote.items():
        yield "remote_callers", f"{source} : goto {chains.get(reached, 'refuse_translated')}"
    for caller, reached in plan.access.local.items():
        key = f"{_quoted(caller.bridge)} . {caller.address}"
        yield "local_callers", f"{key} : goto {chains.get(reached, 'refuse_translated')}"
        yield "sources", f"{key} : {plan.access.sources[caller]}"
    for address in plan.access.open_to_all:
        yield "open_to_all", address
    for caller, address in plan.namesakes:
        yield "namesakes", f"{_quoted(caller.bridge)} . {caller.address} . {address}"
    for address, members in plan.last_resorts.items():
        yield "last_resorts", address
        yield from (("members", f"{_quoted(each.bridge)} . {each.address} . {address}") for each in members)

    for address, target in plan.targets.items():
        if target.private is not None:
            yield "private_cluster_addresses", address
            yield from (("private", attachment.address) for attachment in target.attachments)
        for (port, protocol), bridge_address in target.ports.items():
            # A container outside the projects may share the network of a private one.
            if target.private is None or f"{port}/{protocol}" in target.private.open_ports:
                yield "open_ports", f"{bridge_address} . {protocol} . {port}"


def _quoted(interface: str) -> str:
    """Quote a name. nft has no escape for a quote, so such a name matches no interface."""
    return '"' + interface.replace('"', "/").replace("*", "/") + '"'
