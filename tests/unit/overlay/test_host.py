"""The host's links and routes."""

from ipaddress import IPv4Network

from discovery.overlay import host
from discovery.overlay.host import HostState, Link, Route

DOCKER = Link("docker0", "bridge", subnets={"172.17.0.1": IPv4Network("172.17.0.0/16")})


def test_output_of_ip_is_parsed():
    full = {
        "ifname": "veth1",
        "mtu": 1400,
        "master": "br0",
        "group": "7",
        "address": "02:00:00:00:00:01",
        "linkinfo": {"info_kind": "veth", "info_slave_data": {"hairpin": True}},
        "addr_info": [
            {"family": "inet", "local": "172.17.0.1", "prefixlen": 16},
            {"family": "inet6", "local": "fe80::1", "prefixlen": 64},
        ],
    }
    route = {"dst": "10.1.0.0/16", "dev": "eth0", "gateway": "10.0.0.254"}

    state = host.parse([full], [route])

    assert state.links == (Link("veth1", "veth", "br0", DOCKER.subnets, 1400, full["address"], "7", has_hairpin=True),)
    assert state.routes == (Route(IPv4Network("10.1.0.0/16"), "eth0", "10.0.0.254"),)


def test_default_group_is_empty_in_each_spelling():
    for fields in ({}, {"group": "default"}, {"group": "0"}):
        assert host.parse([{"ifname": "eth0", "mtu": 1500, **fields}], []).links == (Link("eth0"),)


def test_bridge_with_the_hosts_own_address_is_not_for_containers():
    state = HostState((Link("wg0", "wireguard"), DOCKER))
    assert state.container_bridges("10.0.0.1") == [DOCKER]
    assert state.container_bridges("172.17.0.1") == []


def test_address_needs_exactly_one_bridge():
    twin = Link("br1", "bridge", subnets=DOCKER.subnets)
    assert host.bridge_to([DOCKER], "172.17.0.2") == "docker0"
    assert host.bridge_to([DOCKER, twin], "172.17.0.2") == ""
    assert host.bridge_to([DOCKER], "fd00::2") == ""
