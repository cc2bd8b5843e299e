"""Which tracked flows the overlay deletes. The messages follow linux/netfilter/nfnetlink_conntrack.h."""

import struct
from socket import IPPROTO_TCP, IPPROTO_UDP, inet_aton

import pytest

from discovery.base.reserved_keys.overlay_blocks import OverlayHost
from discovery.base.system import netlink
from discovery.containers.network.kernel import conntrack
from discovery.containers.network.model.plan import KernelPlan, Tunnel
from discovery.containers.network.model.targets import Attachment, Target

PEER = OverlayHost("n2", "10.0.0.2", "10.210.2.0/24")
TUNNEL = Tunnel("10.210.0.0/16", OverlayHost("n1", "10.0.0.1", "10.210.1.0/24"), (PEER,))
PLAN = KernelPlan(TUNNEL, {"10.210.1.2": Target((Attachment("br0", "172.17.0.2"), Attachment("br1", "172.18.0.2")))})
CALLER = "172.17.0.9"
NEW, DELETE = 0x100, 0x102
NESTED = 0x8000
IPV4 = b"\2\0\0\0"


def attribute(kind, value):
    return struct.pack("=HH", 4 + len(value), kind) + value + bytes(-len(value) % 4)


def flow_tuple(direction, source, destination, protocol):
    addresses = attribute(NESTED | 1, attribute(1, inet_aton(source)) + attribute(2, inet_aton(destination)))
    transport = attribute(1, bytes([protocol])) + attribute(3, (80).to_bytes(2))
    return attribute(NESTED | direction, addresses + attribute(NESTED | 2, transport))


def message(body):
    return struct.pack("=IHHII", 16 + len(body), NEW, 0, 1, 0) + body


@pytest.mark.parametrize(
    ("called", "reached", "seen_as", "is_stale"),
    [
        pytest.param("10.210.1.2", "172.17.0.2", CALLER, False, id="current"),
        pytest.param("10.210.1.2", "172.18.0.2", CALLER, False, id="second network"),
        pytest.param("10.210.1.2", "172.17.0.3", CALLER, True, id="container has moved"),
        pytest.param("10.210.1.3", "172.17.0.2", CALLER, True, id="container has stopped"),
        pytest.param("10.210.2.2", "10.210.2.2", "10.210.1.1", False, id="to a peer"),
        pytest.param("10.210.2.2", "10.210.2.2", CALLER, True, id="to a peer without translation"),
        pytest.param("10.210.3.2", "10.210.3.2", "10.210.1.1", True, id="to a former peer"),
        pytest.param("10.210.1.1", "10.210.1.1", CALLER, False, id="to the host itself"),
        pytest.param("10.0.0.53", "10.0.0.53", CALLER, False, id="outside the overlay"),
    ],
)
@pytest.mark.parametrize("protocol", [IPPROTO_TCP, IPPROTO_UDP])
def test_only_stale_flows_are_deleted(monkeypatch, protocol, called, reached, seen_as, is_stale):
    original = flow_tuple(1, CALLER, called, protocol)
    dump = message(IPV4 + original + flow_tuple(2, reached, seen_as, protocol))
    sent = []

    def change(protocol, data):
        sent.extend(netlink.messages(data))
        raise FileNotFoundError("the flow has just expired")

    monkeypatch.setattr(netlink, "request", lambda *arguments: [dump])
    monkeypatch.setattr(netlink, "change", change)

    conntrack.forget_stale_flows(PLAN, None)

    assert sent == ([(DELETE, IPV4 + original)] if is_stale else [])
