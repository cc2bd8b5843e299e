"""What the neighbors of an inactive copy get, with the real rules."""

import socket

import pytest

from discovery.containers.network.kernel import control, nftables
from discovery.containers.network.model.fence import Fence, Refusal
from harness.containers.bridges import DROPPED, REFUSED, SILENCE_S
from harness.containers.overlay_site import overlay_site

BRIDGE_MAC = "02:42:00:00:00:01"
COPY, NEIGHBOR, NEWCOMER = "172.17.0.2", "172.17.0.3", "172.17.0.4"


def mac(address):
    return "02:42:" + socket.inet_aton(address).hex(":")


@pytest.mark.parametrize("br_netfilter", [0, 1])
def test_only_the_neighbors_calls_to_the_copy_are_refused(require_root, require_tool, br_netfilter):
    with overlay_site(require_tool) as site:
        host, copy = site.here, site.web
        host.set_sysctl("bridge/bridge-nf-call-iptables", br_netfilter)
        host.shell("iptables -A FORWARD -i br0 -o br0 -j ACCEPT")  # as Docker does
        neighbor = host.start("neighbor", "br0", NEIGHBOR)
        host.start("newcomer", "br0", NEWCOMER)
        assert neighbor.call(COPY) == "web"

        with host.inside():
            control.set_fence(Fence(("172.17.0.0/24",), (mac(NEIGHBOR),), (Refusal(mac(COPY), BRIDGE_MAC, (40000,)),)))
            assert nftables.has_fence()

        assert neighbor.call(COPY) == REFUSED
        assert neighbor.send(COPY) == REFUSED
        assert neighbor.call(NEWCOMER, timeout_s=SILENCE_S) == DROPPED
        assert host.call(COPY) == "web"
        assert copy.call(NEIGHBOR) == "neighbor"
        assert copy.send(NEIGHBOR) == "neighbor"

        with host.inside():
            control.set_fence(Fence())
            assert not nftables.has_fence()
        assert neighbor.call(COPY) == "web"
