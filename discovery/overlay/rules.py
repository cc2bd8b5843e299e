"""Write a plan as input for ``nft``, ``ip`` and ``bridge``. No I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from ipaddress import IPv4Network
from string import Template
from typing import Final

from discovery.overlay import access
from discovery.overlay.access import Access
from discovery.overlay.host import INTERFACE, MAIN_TABLE, RULE_PROTOCOL, HostState
from discovery.overlay.plan import MTU, PORT, VNI, KernelPlan, Tunnel, gateway, mac

TABLE: Final = "discovery_overlay"
TABLES: Final = (f"ip {TABLE}", f"ip6 {TABLE}", f"bridge {TABLE}")
ALLOWED_MARK: Final = "0x1000"
"""Marks the forwarded packets that the host's other firewalls should accept. One table cannot overrule another."""
TO_TARGET_MARK: Final = "0x800"
"""Marks the packets that were translated to a container of this host, for the bridge table."""
UNKNOWN_PORT_MARK: Final = "0x400"
"""Marks the calls from a bridge port that is not in the following group."""
KNOWN_PORTS_GROUP: Final = PORT
"""The device group of the bridge ports that may get calls."""
RULE_PRIORITY: Final = 210
"""The priority of the routing rule. It precedes those of strongSwan (220) and Tailscale (5210)."""
_DELETE_TABLES: Final = "".join(f"add table {table}\ndelete table {table}\n" for table in TABLES)
"""Adds each table first, because deleting a missing one would fail the transaction."""

# Each chain with a filter hook costs time for every packet of the host. One with a NAT hook sees only a flow's first.
_RULES: Final = Template("""
table ip discovery_overlay {
    counter offered {}
    counter passed {}
    set peers { type ipv4_addr; $peers }
    set peer_blocks { type ipv4_addr; $peer_blocks }
    set closed_bridges { type ifname; $closed_bridges }
    set translations { type ipv4_addr . ipv4_addr; $translations }
    set neighbors { type ifname . ipv4_addr; $neighbors }
    set ports { type ipv4_addr . inet_proto . inet_service; $ports }
    set multihomed { type ipv4_addr; $multihomed }
    set unisolated { type ipv4_addr; $unisolated }
    set service_blocks { type ipv4_addr; $service_blocks }
    set inner_subnets { type ipv4_addr; flags interval; $inner_subnets }
    map by_bridge { type ifname . ipv4_addr : ipv4_addr; $by_bridge }
    map by_port { type ipv4_addr . inet_proto . inet_service : ipv4_addr; $by_port }
    map by_address { type ipv4_addr : ipv4_addr; $by_address }

    # The following are empty without private projects. The first four have bridge addresses.
    set private { type ipv4_addr; $private }
    set open_to_all { type ipv4_addr; $open_to_all }
    set shared_ports { type ipv4_addr . inet_proto . inet_service; $shared_ports }
    set declared_ports { type ipv4_addr . inet_proto . inet_service; $declared_ports }
    set private_cluster_addresses { type ipv4_addr; $private_cluster_addresses }
    set private_blocks { type ipv4_addr; $private_blocks }
    map sources { type ifname . ipv4_addr : ipv4_addr; $sources }
    map local_callers { type ifname . ipv4_addr : verdict; $local_callers }
    map remote_callers { type ipv4_addr : verdict; $remote_callers }

    # Calls come only from peers and from this host's containers.
    chain guard {
        ct original ip daddr $range goto guard_call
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

    chain translate_forwarded {
        type nat hook prerouting priority -110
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
        ip daddr $block goto translate
    }
    chain translate {
        meta l4proto { tcp, udp, sctp } dnat to ip daddr . meta l4proto . th dport map @by_port
        dnat to ip daddr map @by_address
    }
    # The reply must come back the same way.
    chain translate_source {
        type nat hook postrouting priority 90
        ct original ip daddr $range meta mark & $allowed != 0 counter name "passed"
        oifname $link ip daddr & 255.255.255.0 @private_blocks ip daddr & 0.0.0.255 != 0.0.0.1 goto name_caller
        oifname $link snat to $gateway
        ct original ip daddr $block ip saddr & 255.255.255.0 != @peer_blocks ct status dnat $hide_local_caller
        ct original ip daddr @multihomed masquerade
        ct original ip daddr & 255.255.255.0 @service_blocks goto translate_service_source
    }
    chain name_caller {
        meta iif 0 snat to $host_source
        meta mark & $unknown_port == 0 snat to iifname . ip saddr map @sources
        snat to $unidentified_source
    }
    chain translate_service_source {
        ip daddr @inner_subnets $hide_local_caller
        # A machine outside the overlay has no route to the gateway. The engine translates the calls of containers.
        ip saddr $gateway oifname != "lo" masquerade
    }

    # A container can forge a peer's address, so check the route back. Before Linux 5.19, only this hook can do that.
    chain prerouting {
        type filter hook prerouting priority -10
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
        iifname $link ct direction original goto refuse
    }
    chain tunnel_packet {
        ip daddr != $address drop
        ip saddr != @peers drop
    }

    chain output {
        type filter hook output priority -10
        ct original ip daddr $range ct direction original ct state != related goto own_call
    }
    chain own_call {
        ip daddr $gateway accept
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
    # This sees the final destination, so it also covers the calls to a service address.
    chain private_call {
        ip daddr . meta l4proto . th dport @shared_ports goto allow
        ip daddr @open_to_all goto allow
        iifname $link ip saddr vmap @remote_callers
        meta mark & $unknown_port == 0 iifname . ip saddr vmap @local_callers
        # A container can call before this host has learned who it is. It then repeats its packet.
        drop
    }
    chain from_host {
        ip daddr . meta l4proto . th dport @declared_ports goto allow
        goto refuse_translated
    }
$caller_chains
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
        ct state new meta l4proto tcp reject with tcp reset
        meta l4proto != tcp reject
        drop
    }
}

table ip6 discovery_overlay {
    chain guard {
        type filter hook prerouting priority -150
        iifname $link drop
    }
}

# The next owner of a bridge address has a new bridge port. It gets no call until the overlay process has put that port
# into a group, which it does after it has removed the mappings of dead containers.
table bridge discovery_overlay {
    set targets { type ipv4_addr; $targets }
    chain unknown_ports {
        type filter hook postrouting priority 0
        meta mark & $to_target != 0 ip daddr @targets oifgroup 0 drop
    }
$unknown_callers
}
""")
# For the same reason, the next owner of a bridge address does not get the access of the previous one.
_UNKNOWN_CALLERS: Final = Template("""
    chain unknown_callers {
        type filter hook prerouting priority -300
        iifgroup 0 ip daddr $range meta mark set meta mark | $unknown_port
    }""")
_CALLER_CHAIN: Final = Template("""
    chain $name {
        ip daddr { $addresses } goto allow
        goto refuse_translated
    }""")


def tables(plan: KernelPlan) -> str:
    """Return the transaction that replaces the overlay's tables, and touches no others."""
    elements: defaultdict[str, set[str]] = defaultdict(set)
    chains = _caller_chains(plan.access or Access())
    for name, element in [*_elements(plan), *_access_elements(plan, chains)]:
        elements[name].add(element)
    values: defaultdict[str, object] = defaultdict(str)  # nft has no syntax for an empty list of elements
    for name, members in elements.items():
        listed = ", ".join(sorted(members))
        values[name] = f"elements = {{ {listed} }};"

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
        mss=tunnel.mss,
        allowed=ALLOWED_MARK,
        to_target=TO_TARGET_MARK,
        unknown_port=UNKNOWN_PORT_MARK,
        host_source=access.source(tunnel.own, access.HOST),
        unidentified_source=access.source(tunnel.own, access.UNIDENTIFIED),
        hide_local_caller="masquerade",
    )
    if plan.access is not None:
        # Masquerading would show the gateway of the server's own network, which PostgreSQL's `samenet` trusts.
        values["hide_local_caller"] = f"snat to {gateway(tunnel.own)}"
        values["unknown_callers"] = _UNKNOWN_CALLERS.substitute(values)
        values["caller_chains"] = "".join(
            _CALLER_CHAIN.substitute(name=name, addresses=", ".join(sorted(reached)))
            for reached, name in chains.items()
        )
    return _DELETE_TABLES + _RULES.substitute(values)


def _elements(plan: KernelPlan) -> Iterator[tuple[str, str]]:
    """Yield each element with the name of its set or map."""
    for peer in plan.tunnel.peers:
        yield "peers", peer.address
        yield "peer_blocks", str(IPv4Network(peer.block).network_address)
    for bridge in plan.closed_bridges:
        yield "closed_bridges", _quoted(bridge)
    for block in plan.services.blocks:
        yield "service_blocks", str(IPv4Network(block).network_address)
    for subnet in plan.services.inner_subnets:
        yield "inner_subnets", subnet
    for service_address, bridge_address in plan.services.translations:
        yield "translations", f"{service_address} . {bridge_address}"
    is_masqueraded = plan.access is None  # otherwise the replies follow a container's default route
    for address, target in plan.targets.items():
        default_address = target.attachments[0].address
        yield "by_address", f"{address} : {default_address}"
        for attachment in target.attachments:
            yield "targets", attachment.address
            yield "translations", f"{address} . {attachment.address}"
            if attachment.is_open and target.private is None:
                destination = attachment.address if is_masqueraded else default_address
                yield "neighbors", f"{_quoted(attachment.bridge)} . {address}"
                yield "by_bridge", f"{_quoted(attachment.bridge)} . {address} : {destination}"
        for (port, protocol), bridge_address in target.ports.items():
            yield "ports", f"{address} . {protocol} . {port}"
            if bridge_address != default_address:
                yield "by_port", f"{address} . {protocol} . {port} : {bridge_address}"
        if target.is_multihomed and is_masqueraded:
            yield "multihomed", address
        if target.is_unisolated:
            yield "unisolated", address


def _caller_chains(allowed: Access) -> dict[frozenset[str], str]:
    """Return the name of a chain for each set of private containers that some caller reaches."""
    reached = sorted(filter(None, {*allowed.local.values(), *allowed.remote.values()}), key=sorted)
    return {addresses: f"from_group_{number}" for number, addresses in enumerate(reached)}


def _access_elements(plan: KernelPlan, chains: Mapping[frozenset[str], str]) -> Iterator[tuple[str, str]]:
    """Like :func:`_elements`, for private projects."""
    if plan.access is None:
        return
    for peer in plan.tunnel.peers:
        if peer.has_private_projects:
            yield "private_blocks", str(IPv4Network(peer.block).network_address)
        yield "remote_callers", f"{access.source(peer, access.HOST)} : goto from_host"
    for source, reached in plan.access.remote.items():
        yield "remote_callers", f"{source} : goto {chains.get(reached, 'refuse_translated')}"
    for caller, reached in plan.access.local.items():
        key = f"{_quoted(caller.bridge)} . {caller.address}"
        yield "local_callers", f"{key} : goto {chains.get(reached, 'refuse_translated')}"
        yield "sources", f"{key} : {plan.access.sources[caller]}"
    for address in plan.access.open_to_all:
        yield "open_to_all", address

    for address, target in plan.targets.items():
        if target.private is not None:
            yield "private_cluster_addresses", address
            yield from (("private", attachment.address) for attachment in target.attachments)
        for (port, protocol), bridge_address in target.ports.items():
            # A container outside the projects may share the network of a private one.
            is_shared = target.private is None or f"{port}/{protocol}" in target.private.shared_ports
            yield "shared_ports" if is_shared else "declared_ports", f"{bridge_address} . {protocol} . {port}"


def _quoted(interface: str) -> str:
    """Quote a name. nft has no escape for a quote, so such a name matches no interface."""
    return '"' + interface.replace('"', "/").replace("*", "/") + '"'


def link_commands(tunnel: Tunnel, state: HostState) -> Iterator[str]:
    """Yield the ``ip`` commands that set up the interface and its routes, without disturbing what is correct."""
    own = tunnel.own
    link = state.tunnel
    network = IPv4Network(tunnel.range)
    # glibc prefers the closest address within the caller's subnet. With the range as that subnet, a program on the host
    # would send all its calls to one container.
    subnet = IPv4Network(f"{gateway(own)}/32")
    has_range = any(route.link == INTERFACE and route.network == network for route in state.routes)
    has_addresses = link is not None and link.mac == mac(own) and link.subnets == {gateway(own): subnet}

    if has_addresses and has_range:  # keep the interface, and remove only the peers that have left
        blocks = {peer.block for peer in tunnel.peers}
        for route in state.routes:
            leads_to_peer = route.link == INTERFACE and bool(route.gateway)
            if leads_to_peer and str(route.network) not in blocks:
                yield f"route delete {route.network} dev {INTERFACE}"
                yield f"neighbor flush to {route.gateway} dev {INTERFACE} nud permanent"
    else:
        if link is not None:
            yield f"link delete {INTERFACE}"
        vxlan = f"vxlan id {VNI} dstport {PORT} local {own.address} nolearning"
        yield f"link add {INTERFACE} address {mac(own)} arp off multicast off type {vxlan}"
        yield f"address add {subnet} dev {INTERFACE}"

    yield f"link set {INTERFACE} mtu {MTU} up"
    yield f"route replace {network} dev {INTERFACE} src {gateway(own)}"
    for peer in tunnel.peers:
        yield f"neighbor replace {gateway(peer)} lladdr {mac(peer)} dev {INTERFACE} nud permanent"
        mtu = tunnel.path_mtus.get(peer.block, MTU)
        yield f"route replace {peer.block} via {gateway(peer)} dev {INTERFACE} mtu lock {mtu}"


def rule_commands(tunnel: Tunnel, state: HostState) -> Iterator[str]:
    """Yield the ``ip`` commands that keep a wider route in another table, such as a VPN's, from taking the calls.

    The rule exists only while it is needed, because any rule slows down all of the host's route lookups.
    """
    is_needed = any(route.table != MAIN_TABLE for route in state.wider_routes(tunnel.range))
    wanted = {IPv4Network(tunnel.range)} if is_needed else set()
    rule = f"lookup main priority {RULE_PRIORITY} protocol {RULE_PROTOCOL}"
    for network in wanted.difference(state.ruled_ranges):
        yield f"rule add to {network} {rule}"
    for network in set(state.ruled_ranges) - wanted:
        yield f"rule delete to {network} {rule}"


def forwarding_commands(tunnel: Tunnel, installed: set[str]) -> Iterator[str]:
    """Yield the ``bridge`` commands that send each peer's frames to it, given the MAC addresses with an entry."""
    for stale in sorted(installed - set(map(mac, tunnel.peers))):
        yield f"fdb delete {stale} dev {INTERFACE}"
    for peer in tunnel.peers:
        yield f"fdb replace {mac(peer)} dev {INTERFACE} dst {peer.address}"


def port_commands(plan: KernelPlan, state: HostState) -> Iterator[str]:
    """Yield the ``ip`` commands that open new bridge ports to calls. Run them after :func:`tables`."""
    bridges = {each.bridge for target in plan.targets.values() for each in target.attachments}
    if plan.access is not None:
        bridges.update(caller.bridge for caller in plan.access.local)
    for link in state.links:
        if link.master not in bridges:
            continue
        if not link.group:
            yield f"link set dev {link.name} group {KNOWN_PORTS_GROUP}"
        if not link.has_hairpin:  # for a container that calls itself
            yield f"link set dev {link.name} type bridge_slave hairpin on"
