"""Delete the tracked flows whose translation is out of date, through ctnetlink.

The rules let no packet of such a flow through, but each packet renews it. A UDP sender that keeps its socket would
never reach a restarted container again, and a TCP sender would wait for minutes. Once the flow is gone, the next packet
is translated anew or refused. Neither ``ip`` nor ``nft`` can delete a flow.
"""

import contextlib
import socket
import sys
from collections.abc import Callable, Collection, Iterator
from functools import cache
from ipaddress import IPv4Network
from pathlib import Path
from typing import Final, NamedTuple

from discovery.base.config.upstreams import DNS_PORT
from discovery.base.mappings import changed_keys
from discovery.base.system import netlink
from discovery.base.traffic import reach
from discovery.base.traffic.reach import block_of
from discovery.containers.network.kernel.nftables import NETLINK_NETFILTER
from discovery.containers.network.model import access
from discovery.containers.network.model.plan import KernelPlan, destinations, gateway

_CT_NEW, _CT_GET, _CT_DELETE = 0x100, 0x101, 0x102  # linux/netfilter/nfnetlink_conntrack.h
_ORIGINAL, _REPLY, _PROTOCOL_INFO, _FILTER = 1, 2, 4, 25
_TUPLE_IP, _TUPLE_PROTOCOL = 1, 2
_SOURCE, _DESTINATION = 1, 2
_PROTOCOL_NUMBER, _DESTINATION_PORT = 1, 3
_INFO_TCP, _TCP_STATE, _SYN_SENT = 1, 1, b"\1"
_TIME_WAIT: Final = netlink.attribute(_TCP_STATE, b"\7")
_FILTER_REPLY_FLAGS: Final = 2
_FILTER_FLAG: Final = {_SOURCE: 1, _DESTINATION: 2}
_FILTERS_MAX: Final = 16  # the kernel walks its whole table for each, so one unfiltered dump is faster than more
_SYSCTLS: Final = Path("/proc/sys/net/netfilter")
_PROTOCOLS: Final[dict[int, str]] = {socket.IPPROTO_TCP: "tcp", socket.IPPROTO_UDP: "udp"}
_NESTED: Final = 0x8000
_IPV4: Final = bytes([socket.AF_INET, 0, 0, 0])  # struct nfgenmsg


class Flow(NamedTuple):
    """What decides whether a flow is out of date. A busy host has many flows, but few of these.

    Args:
        called, reached: the destination before and after its translation.
        seen_as: the source after its translation.
        movable_port: the called port and protocol if another instance could take over: a UDP flow, or a TCP connection
            that has got no answer yet.
        source: before its translation.
    """

    called: str
    reached: str
    seen_as: str
    movable_port: tuple[int, str] | None = None
    source: str = ""


def forget_stale_flows(plan: KernelPlan, reached: Collection[str] | None, moved: Collection[str] = ()) -> set[str]:
    """Delete the flows into the range that the plan would translate differently. Raises OSError.

    Args:
        reached: look only at the flows that lead to these addresses, or with ``None`` at all.
        moved: the service addresses that have a new active host.

    Returns:
        The called addresses of the flows that it has looked at.
    """
    if reached is None or len(reached) > _FILTERS_MAX:
        return _forget(plan, b"", moved)
    called = set()
    for address in reached:
        called |= _forget(plan, _reply_filter(_SOURCE, address), moved)
    return called


def forget_unidentified_flows(plan: KernelPlan) -> None:
    """Let the callers that this host had not identified try again under their identity. Raises OSError."""
    _forget(plan, _reply_filter(_DESTINATION, access.source(plan.tunnel.own, access.UNIDENTIFIED)))


def forget_former_sources(before: KernelPlan | None, plan: KernelPlan) -> None:
    """Delete the flows that a container has left under its cluster address. Raises OSError.

    A peer that sends to that address from a fixed UDP port would pass as the reply, to whatever has the bridge address.
    """
    addresses = set(plan.targets)
    if before is not None:
        changed = changed_keys(before.targets, plan.targets)
        addresses = {each for each in changed if _is_private(before, each) or _is_private(plan, each)}
    if not addresses:
        return
    valid = plan.translations() | {(source, caller.address) for caller, source in plan.access.sources.items()}
    filters = [_reply_filter(_DESTINATION, address) for address in addresses]
    for dump_filter in filters if len(filters) <= _FILTERS_MAX else [b""]:
        for original, flow in list(_flows(IPv4Network(plan.tunnel.range), dump_filter)):
            if flow.seen_as in addresses and (flow.seen_as, flow.source) not in valid:
                _delete(original)


def _is_private(plan: KernelPlan, address: str) -> bool:
    return address in plan.targets and plan.targets[address].private is not None


def forget_queries(plan: KernelPlan) -> None:
    """Lead the resolvers that keep their UDP socket, as nginx does, to the current name server. Raises OSError."""
    address = plan.tunnel.own.address
    for original, flow in list(_flows(IPv4Network(address), b"")):
        is_query = flow.called == address and flow.movable_port == (DNS_PORT, "udp")
        if is_query and flow.reached != (plan.stand_in or address):
            _delete(original)


def removed_destinations(before: KernelPlan, after: KernelPlan) -> set[str] | None:
    """Return where the flows lead that a change makes stale, apart from its slots. ``None`` stands for anywhere."""
    has_lost_peer = not {peer.block for peer in before.tunnel.peers} <= {peer.block for peer in after.tunnel.peers}
    has_new_dead_peer = not after.balancing.dead_peers <= before.balancing.dead_peers
    has_lost_block = not before.services.blocks <= after.services.blocks
    has_moved = (before.tunnel.range, before.tunnel.own) != (after.tunnel.range, after.tunnel.own)
    if has_lost_peer or has_new_dead_peer or has_lost_block or has_moved:
        return None
    return {reached for _, reached in before.translations() - after.translations()}


def table_use() -> tuple[int, int]:
    """Return the number of tracked flows, and the limit at which the kernel drops new ones. Raises OSError."""
    count = (_SYSCTLS / "nf_conntrack_count").read_text()
    limit = (_SYSCTLS / "nf_conntrack_max").read_text()
    return int(count), int(limit)


def _reply_filter(end: int, address: str) -> bytes:
    """Return the attributes that limit a dump to the flows whose replies have an address at one end (Linux 5.8)."""
    addresses = netlink.attribute(_TUPLE_IP | _NESTED, netlink.attribute(end, socket.inet_aton(address)))
    flags = netlink.attribute(_FILTER_REPLY_FLAGS, _FILTER_FLAG[end].to_bytes(4, sys.byteorder))
    return netlink.attribute(_REPLY | _NESTED, addresses) + netlink.attribute(_FILTER | _NESTED, flags)


def _forget(plan: KernelPlan, dump_filter: bytes, moved: Collection[str] = ()) -> set[str]:
    flows = list(_flows(IPv4Network(plan.tunnel.range), dump_filter))
    if not flows:
        return set()
    is_stale = cache(staleness(plan, moved))
    for original, flow in flows:
        if is_stale(flow):
            _delete(original)
    return {flow.called for _, flow in flows}


def _delete(original: bytes) -> None:
    body = _IPV4 + netlink.attribute(_ORIGINAL | _NESTED, original)
    with contextlib.suppress(FileNotFoundError):  # it has just expired
        netlink.change(NETLINK_NETFILTER, netlink.message(_CT_DELETE, body))


def staleness(plan: KernelPlan, moved: Collection[str] = ()) -> Callable[[Flow], bool]:
    """Return the test of whether a flow is out of date."""
    tunnel = plan.tunnel
    translations = plan.translations()
    peer_blocks = {peer.block for peer in tunnel.peers}
    dead_places = {place for peer in plan.balancing.dead_peers for place in (peer.block, peer.address)}
    host_of_block = {peer.block: peer.name for peer in tunnel.peers}
    own_address = gateway(tunnel.own)
    unidentified = access.source(tunnel.own, access.UNIDENTIFIED)

    def is_stale_to_container(flow: Flow) -> bool:
        if block_of(flow.reached) in peer_blocks:
            began_without_rules = block_of(flow.seen_as) != tunnel.own.block  # as during a firewall reload
            may_be_identified_now = flow.seen_as == unidentified and flow.movable_port is not None
            return began_without_rules or may_be_identified_now
        return (flow.called, flow.reached) not in translations

    def is_at_active_host(flow: Flow) -> bool:
        if host_of_block.get(block_of(flow.reached)) == plan.balancing.active_hosts.get(flow.called):
            return True
        has_slot = any(flow.reached in each for each in plan.balancing.slots.get(flow.called, {}).values())
        return has_slot or (flow.called, flow.reached) in translations

    def is_stale_to_service(flow: Flow) -> bool:
        if flow.called in moved and not is_at_active_host(flow):
            return True
        if flow.reached in dead_places or block_of(flow.reached) in dead_places:
            return True
        slots = plan.balancing.slots.get(flow.called, {})
        if flow.movable_port is not None and flow.reached not in destinations(slots, flow.movable_port):
            return True
        return reach.is_within(flow.reached, plan.services.inner_subnets) and is_stale_to_container(flow)

    def is_stale(flow: Flow) -> bool:
        if not reach.is_within(flow.called, (tunnel.range,)) or flow.called == own_address:
            return False
        if block_of(flow.called) in plan.services.blocks:
            return is_stale_to_service(flow)
        return is_stale_to_container(flow)

    return is_stale


def _flows(cidr: IPv4Network, dump_filter: bytes) -> Iterator[tuple[bytes, Flow]]:
    """Yield each flow that may lead into a range, after the tuple by which the kernel knows it."""
    destination = netlink.attribute(_DESTINATION, cidr.network_address.packed)
    unknown_bytes = 4 - cidr.prefixlen // 8
    common_start = destination[: len(destination) - unknown_bytes]
    for data in netlink.request(NETLINK_NETFILTER, _CT_GET, _IPV4 + dump_filter):
        for kind, payload in netlink.messages(data):
            # Most flows need no parsing. One that is closed gives way to the next connection by itself.
            if kind == _CT_NEW and common_start in payload and _TIME_WAIT not in payload:
                attributes = _attributes(payload[len(_IPV4) :])
                source, called = _addresses(attributes[_ORIGINAL])
                flow = Flow(called, *_addresses(attributes[_REPLY]), _movable_port(attributes), source)
                yield attributes[_ORIGINAL], flow


def _addresses(flow_tuple: bytes) -> tuple[str, str]:
    """Return the source and the destination."""
    addresses = _attributes(_attributes(flow_tuple)[_TUPLE_IP])
    return socket.inet_ntoa(addresses[_SOURCE]), socket.inet_ntoa(addresses[_DESTINATION])


def _movable_port(flow: dict[int, bytes]) -> tuple[int, str] | None:
    transport = _attributes(_attributes(flow[_ORIGINAL])[_TUPLE_PROTOCOL])
    protocol = _PROTOCOLS.get(transport[_PROTOCOL_NUMBER][0])
    tcp_info = _attributes(_attributes(flow.get(_PROTOCOL_INFO, b"")).get(_INFO_TCP, b""))
    if protocol == "udp" or (protocol == "tcp" and tcp_info.get(_TCP_STATE) == _SYN_SENT):
        return int.from_bytes(transport[_DESTINATION_PORT], "big"), protocol
    return None


def _attributes(data: bytes) -> dict[int, bytes]:
    return dict(netlink.attributes_of(data))
