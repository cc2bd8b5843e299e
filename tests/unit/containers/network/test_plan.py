"""When a host has a tunnel, and to whom."""

from ipaddress import IPv4Network

import pytest

from discovery.base.reserved_keys.overlay_blocks import OverlayHost, OverlayHosts
from discovery.containers.model.overlay_files import Membership
from discovery.containers.network.model.host import HostState, Link, Route
from discovery.containers.network.model.plan import closed_bridges, obstacle, plan_tunnel

RANGE = "10.210.0.0/16"
OWN = OverlayHost("n1", "10.0.0.1", "10.210.0.0/24")
STATE = HostState((Link("wg0", subnets={"10.0.0.1": IPv4Network("10.0.0.0/24")}, mtu=1420),))


def with_route(destination, link="eth0"):
    return HostState(STATE.links, (Route(IPv4Network(destination), link),))


def plan_with(address, block="10.210.1.0/24", allows_public=False):
    cluster = OverlayHosts(RANGE, (OWN, OverlayHost("n2", address, block)))
    return plan_tunnel(Membership(OWN, cluster), STATE, RANGE, allows_public)


def test_segments_fit_the_interface_below_the_tunnel():
    tunnel, raised = plan_with("10.0.0.2")
    assert tunnel.mss == 1330
    assert [peer.name for peer in tunnel.peers] == ["n2"]
    assert raised == []


@pytest.mark.parametrize(
    ("address", "block"),
    [
        ("n2.example", "10.210.1.0/24"),
        ("127.0.0.1", "10.210.1.0/24"),
        ("10.0.0.2", "10.0.0.0/8"),
        ("10.0.0.2", OWN.block),
    ],
)
def test_invalid_peer_is_ignored(address, block):
    tunnel, _ = plan_with(address, block, allows_public=True)
    assert tunnel.peers == ()


def test_public_addresses_need_consent():
    tunnel, [condition] = plan_with("198.51.100.2")
    assert tunnel.peers == ()
    assert "--overlay-public" in condition.remedy
    assert plan_with("198.51.100.2", allows_public=True)[0].peers


def test_public_host_has_the_network_but_no_peers_without_consent():
    public = OverlayHost("n2", "198.51.100.1", "10.210.1.0/24")
    state = HostState((Link("eth0", subnets={public.address: IPv4Network("198.51.100.0/24")}),))
    assert obstacle(state, RANGE, public.address) is None

    tunnel, raised = plan_tunnel(Membership(public, OverlayHosts(RANGE, (public,))), state, RANGE, False)
    assert tunnel is not None
    assert raised == []

    with_peer = Membership(public, OverlayHosts(RANGE, (OWN, public)))
    tunnel, [condition] = plan_tunnel(with_peer, state, RANGE, False)
    assert tunnel.peers == ()
    assert "198.51.100.1" in condition.what
    assert plan_tunnel(with_peer, state, RANGE, True)[0].peers == (OWN,)


@pytest.mark.parametrize("membership", [Membership(), Membership(OWN, is_refused=True)])
def test_host_without_a_block_has_no_tunnel(membership):
    assert plan_tunnel(membership, STATE, RANGE, False)[0] is None


@pytest.mark.parametrize(
    ("destination", "link", "overlaps"),
    [
        ("10.0.0.0/8", "eth0", False),
        (RANGE, "eth0", True),
        ("10.210.3.4", "eth0", True),
        ("10.211.0.0/16", "eth0", False),
        ("0.0.0.0/0", "eth0", False),
        ("0.0.0.0/1", "tun0", False),
        (RANGE, "discovery0", False),
    ],
)
def test_range_must_not_overlap_a_route(destination, link, overlaps):
    state = with_route(destination, link)
    assert bool(obstacle(state, RANGE, OWN.address)) == overlaps


def test_internal_bridges_and_those_with_an_uplink_are_closed():
    links = (
        Link("docker0", "bridge"),
        Link("veth1", "veth", master="docker0"),
        Link("internal", "bridge", subnets={"172.18.0.1": IPv4Network("172.18.0.0/16")}),
        Link("lan", "bridge"),
        Link("eth1", master="lan"),
    )
    assert closed_bridges(HostState(links), OWN.address, {"172.18.0.0/16"}) == ("internal", "lan")


def test_remedy_for_an_overlap_fits_a_host_that_is_set_up():
    state = with_route(RANGE)
    assert "`discovery overlay add CIDR`" in obstacle(state, RANGE, OWN.address).remedy
    assert "--overlay=CIDR" in obstacle(state, RANGE, OWN.address, is_new_host=True).remedy


@pytest.mark.parametrize("address", ["127.0.0.1", "0.0.0.0", "224.0.0.1", "fd00::1", "n1.example"])
def test_own_address_must_be_one_that_peers_reach(address):
    assert "set-address" in obstacle(STATE, RANGE, address).remedy
    assert "--address" in obstacle(STATE, RANGE, address, is_new_host=True).remedy


def test_empty_range_is_not_checked():
    assert obstacle(STATE, "", OWN.address) is None


def test_block_of_another_range_gives_no_tunnel():
    assert plan_tunnel(Membership(OWN), STATE, "10.99.0.0/16", False) == (None, [])


def test_obstacle_prevents_the_tunnel():
    tunnel, [condition] = plan_tunnel(Membership(OWN), with_route("10.210.9.0/24"), RANGE, False)
    assert tunnel is None
    assert "10.210.9.0/24" in condition.what


def test_wider_route_is_advice_and_the_tunnel_stays():
    tunnel, [condition] = plan_tunnel(Membership(OWN), with_route("10.0.0.0/8"), RANGE, False)
    assert tunnel is not None
    assert condition.kind == "advice"
    assert "10.0.0.0/8" in condition.what


@pytest.mark.parametrize("destination", ["0.0.0.0/0", "0.0.0.0/1"])
def test_default_route_is_no_reason_for_advice(destination):
    _, raised = plan_tunnel(Membership(OWN), with_route(destination), RANGE, False)
    assert raised == []


def test_attached_network_around_the_range_stops_setup_but_closes_no_tunnel():
    state = HostState((*STATE.links, Link("tun0", subnets={"10.1.2.3": IPv4Network("10.0.0.0/8")})))
    assert "--overlay=CIDR" in obstacle(state, RANGE, OWN.address, is_new_host=True).remedy

    tunnel, [condition] = plan_tunnel(Membership(OWN), state, RANGE, False)

    assert tunnel is not None
    assert condition.kind == "problem"
    assert "10.0.0.0/8" in condition.what


def test_installed_mtu_of_a_path_holds_until_it_is_measured():
    peer = OverlayHost("n2", "10.0.0.2", "10.210.1.0/24")
    membership = Membership(OWN, OverlayHosts(RANGE, (peer,)))
    narrow = HostState(STATE.links, (Route(IPv4Network(peer.block), "discovery0", mtu=1330),))

    assert plan_tunnel(membership, STATE, RANGE, False)[0].path_mtus == {peer.block: 1500}
    assert plan_tunnel(membership, narrow, RANGE, False)[0].path_mtus == {peer.block: 1330}
    assert plan_tunnel(membership, narrow, RANGE, False, {peer.block: 1500})[0].path_mtus == {peer.block: 1500}


def test_invalid_peer_does_not_hide_later_ones_and_a_failed_one_stays():
    former_self = OverlayHost("old", OWN.address, "10.210.3.0/24")
    invalid = OverlayHost("n2", "n2.example", "10.210.1.0/24")
    failed = OverlayHost("n3", "10.0.0.3", "10.210.2.0/24", alive=False)
    tunnel, _ = plan_tunnel(Membership(OWN, OverlayHosts(RANGE, (former_self, invalid, failed))), STATE, RANGE, False)
    assert tunnel.peers == (failed,)


def test_segments_do_not_grow_with_jumbo_frames():
    state = HostState((Link("lo"), Link("eth0", subnets=STATE.links[0].subnets, mtu=9000)))
    tunnel, _ = plan_tunnel(Membership(OWN), state, RANGE, False)
    assert tunnel.mss == 1410
    assert tunnel.underlay == "eth0"


def test_missing_interface_is_reported_and_the_peers_stay():
    peer = OverlayHost("n2", "10.0.0.2", "10.210.1.0/24")
    tunnel, [condition] = plan_tunnel(Membership(OWN, OverlayHosts(RANGE, (peer,))), HostState(), RANGE, False)
    assert tunnel.peers == (peer,)
    assert tunnel.mss == 1410
    assert OWN.address in condition.what


def test_one_internal_subnet_closes_a_bridge():
    subnets = {f"172.{n}.0.1": IPv4Network(f"172.{n}.0.0/16") for n in (17, 18)}
    state = HostState((Link("br0", "bridge", subnets=subnets),))
    assert closed_bridges(state, OWN.address, {"172.18.0.0/16"}) == ("br0",)
    assert closed_bridges(state, OWN.address, {"172.19.0.0/16"}) == ()
