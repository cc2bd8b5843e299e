"""The routes and name servers that a host reports."""

import asyncio
import socket
from ipaddress import IPv4Address, IPv4Network

import pytest

from discovery.api.request.client_place import HostNetworks
from discovery.base.config.schema import Config
from discovery.base.system import netlink
from discovery.base.system.netlink import Address, Link
from discovery.base.traffic.hosts import SubnetRoute
from discovery.daemon.frontend import own_network
from discovery.daemon.frontend.own_network import NetworkWatch, parse_routes
from harness.waiting import until

POOL = "10.77.16.0/20"
NO_GATEWAY = "0.0.0.0"
INTERFACES = HostNetworks(
    [Link(1, ""), Link(2, "bridge")], [Address(1, "10.0.0.2", 24), Address(2, "172.17.0.1", 16)], "10.0.0.2"
)


def line(subnet, gateway="10.0.0.1", link="eth0"):
    network = IPv4Network(subnet)
    addresses = network.network_address, IPv4Address(gateway), network.netmask
    destination, gateway, mask = (f"{socket.htonl(int(each)):08X}" for each in addresses)
    return f"{link}\t{destination}\t{gateway}\t0003\t0\t0\t0\t{mask}\t0\t0\t0"


def test_route_has_its_next_hop():
    assert parse_routes([line(POOL), line("0.0.0.0/0")], INTERFACES) == [SubnetRoute(POOL, "10.0.0.1")]
    assert parse_routes([line(POOL, NO_GATEWAY, "wg0")], INTERFACES) == [SubnetRoute(POOL)]


@pytest.mark.parametrize("subnet", ["0.0.0.0/0", "10.0.0.0/8", "172.16.0.0/12", "10.77.0.1/32"])
def test_route_to_own_networks_or_to_one_address_is_left_out(subnet):
    assert parse_routes([line(subnet)], INTERFACES) == []


@pytest.mark.parametrize("link", ["discovery0", "*"])
def test_overlay_and_rejecting_routes_are_left_out(link):
    assert parse_routes([line(POOL, NO_GATEWAY, link)], INTERFACES) == []


@pytest.mark.parametrize(
    "other", [line("10.77.17.0/24", "10.0.0.9"), line("10.77.16.0/24", NO_GATEWAY, "*"), line(POOL, "10.0.0.9")]
)
def test_subnet_with_a_further_route_inside_has_no_next_hop(other):
    routes = parse_routes([other, line(POOL)], INTERFACES)
    assert {route.next_hop for route in routes if route.subnet == POOL} == {""}


@pytest.mark.parametrize(
    ("agent_address", "listen", "expected"),
    [
        pytest.param("10.88.0.2", "0.0.0.0:53", ("10.88.0.2:53",), id="own address"),
        pytest.param("127.0.0.1", "0.0.0.0:53", ("10.88.0.2:53",), id="loopback"),
        pytest.param("n1.example.com", "0.0.0.0:53", ("10.88.0.2:53",), id="host name"),
        pytest.param("10.0.0.1", "0.0.0.0:53", (), id="container with published ports"),
        pytest.param("10.0.0.1", "10.88.0.2:53", ("10.88.0.2:53",), id="explicit address behind NAT"),
    ],
)
def test_wildcard_listener_is_not_reported_from_behind_nat(monkeypatch, agent_address, listen, expected):
    monkeypatch.setattr(netlink, "links", lambda: [Link(1, "veth")])
    monkeypatch.setattr(netlink, "addresses", lambda lasting: [Address(1, "10.88.0.2", 16)])
    monkeypatch.setattr(netlink, "labels", dict)

    network = NetworkWatch(Config(), [listen]).read(agent_address)

    assert network.name_servers == expected


async def test_network_is_read_again_without_a_notification(monkeypatch):
    silent, other_end = socket.socketpair()
    silent.setblocking(False)
    monkeypatch.setattr(netlink, "subscribe", lambda: silent)
    monkeypatch.setattr(own_network, "FULL_READ_S", 0)
    reads = []

    with other_end:
        task = asyncio.create_task(NetworkWatch(Config(), []).run(lambda: reads.append(True)))
        await until(lambda: len(reads) > 1)
        task.cancel()
        await asyncio.wait([task])
