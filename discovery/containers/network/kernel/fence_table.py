"""Write a fence as input for ``nft``. No I/O.

Many kernels can neither track nor reject a packet on a bridge, and Docker no longer loads ``br_netfilter``. So the port
tells a call from a reply to the container's own call, and the bridge hands a refused packet to the host.
"""

from collections.abc import Iterable
from string import Template
from typing import Final

from discovery.base.traffic import reach
from discovery.containers.network.model.fence import Fence

TABLE: Final = "discovery_fence"
REFUSED_MARK: Final = "0x200"
CLIENT_PORT_MIN: Final = 32768  # the default start of net.ipv4.ip_local_port_range

_RULES: Final = Template("""
add table bridge $table
delete table bridge $table
add table inet $table
delete table inet $table

table bridge $table {
    set ipv4 { type ipv4_addr; flags interval; auto-merge; $ipv4 }
    set ipv6 { type ipv6_addr; flags interval; auto-merge; $ipv6 }
    set admitted { type ether_addr; $admitted }

    # A frame for the host has another packet type, and one from the host does not pass this hook.
    chain prerouting {
        type filter hook prerouting priority -310
        meta pkttype other ip daddr @ipv4 goto to_neighbor
        meta pkttype other ip6 daddr @ipv6 goto to_neighbor
    }
    chain to_neighbor {
        ether daddr @admitted accept
        tcp flags & (syn | ack) == syn goto call
        meta l4proto { tcp, udp, sctp } th dport < $client_port goto call
        $exposed
    }
    chain call {
        $refusals
        drop
    }
}

table inet $table {
    set ipv4 { type ipv4_addr; flags interval; auto-merge; $ipv4 }
    set ipv6 { type ipv6_addr; flags interval; auto-merge; $ipv6 }

    # Routing would first send a redirect, after which the kernel's rate limit drops the ICMP error.
    chain prerouting {
        type filter hook prerouting priority -310
        meta mark & $refused != 0 ip daddr @ipv4 goto refuse
        meta mark & $refused != 0 ip6 daddr @ipv6 goto refuse
    }
    chain refuse {
        meta l4proto tcp reject with tcp reset
        reject
    }
}
""")


def transaction(fence: Fence) -> str:
    """Return the input that replaces the tables. They are small, so they are always written whole."""
    subnets = reach.parse_subnets(fence.subnets)
    exposed = []
    refusals = []
    for each in fence.refusals:
        if ports := ", ".join(str(port) for port in each.ports if port >= CLIENT_PORT_MIN):
            exposed.append(f"ether daddr {each.mac} meta l4proto {{ tcp, udp, sctp }} th dport {{ {ports} }} goto call")
        to_host = f"meta pkttype set host ether daddr set {each.bridge_mac}"
        refusals.append(f"ether daddr {each.mac} meta mark set meta mark | {REFUSED_MARK} {to_host} accept")
    return _RULES.substitute(
        table=TABLE,
        refused=REFUSED_MARK,
        client_port=CLIENT_PORT_MIN,
        ipv4=_elements(str(subnet) for subnet in subnets if subnet.version == 4),
        ipv6=_elements(str(subnet) for subnet in subnets if subnet.version == 6),
        admitted=_elements(fence.admitted),
        exposed="\n".join(exposed),
        refusals="\n".join(refusals),
    )


def _elements(items: Iterable[str]) -> str:
    listed = ", ".join(items)
    return f"elements = {{ {listed} }};" if listed else ""  # nft has no syntax for an empty list
