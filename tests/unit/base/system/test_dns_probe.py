"""The outside check of name servers: which addresses it queries, and what it makes of the responses."""

import socket
from concurrent.futures import ThreadPoolExecutor

import dnslib
import pytest
from msgspec.structs import replace

from discovery.base.system import dns_probe
from discovery.base.traffic.hosts import HostNetwork
from discovery.base.traffic.name_servers import NameServer, of_agents, of_listeners
from harness.api import cluster_views as views


@pytest.fixture
def sock():
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as bound:
        bound.bind(("127.0.0.1", 0))
        bound.settimeout(30)
        yield bound


def respond_as(sock, name, lost):
    for _ in range(lost + 1):
        query, client = sock.recvfrom(512)
    reply = dnslib.DNSRecord.parse(query).reply()
    reply.add_answer(dnslib.RR("id.server", dnslib.QTYPE.TXT, rdata=dnslib.TXT(name)))
    sock.sendto(reply.pack(), client)


@pytest.mark.parametrize(
    ("name", "lost", "reason"), [("n1", 0, None), ("n1", 1, None), ("other", 0, "another server responds")]
)
def test_server_must_answer_one_query_as_its_host(sock, name, lost, reason):
    server = NameServer("n1", *sock.getsockname())
    with ThreadPoolExecutor() as pool:
        pool.submit(respond_as, sock, name, lost)
        assert dns_probe.failures([server], 5).get(server) == reason


def test_closed_port_is_reported(sock):
    server = NameServer("n1", *sock.getsockname())
    sock.close()
    assert dns_probe.failures([server], 30) == {server: "Connection refused"}


def test_thousand_silent_servers_are_all_reported(sock):
    servers = [NameServer(f"e{number}", *sock.getsockname()) for number in range(1_000)]
    assert dns_probe.failures(servers, 0.3) == dict.fromkeys(servers, "no response within 0.3 s")


def test_wildcard_is_published_only_as_an_address_that_the_host_has():
    own = ["fd00::1", "10.0.0.1", "10.0.0.2"]
    assert of_listeners([("0.0.0.0", 53)], own, "10.0.0.2") == ("10.0.0.2:53",)
    assert of_listeners([("0.0.0.0", 53)], own, "203.0.113.9") == ("10.0.0.1:53",)
    assert of_listeners([("::", 53)], own, "10.0.0.2") == ("[fd00::1]:53",)
    assert of_listeners([("127.0.0.1", 53)], own, "10.0.0.2") == ("127.0.0.1:53",)


def test_private_addresses_are_queried_only_from_their_own_host():
    servers = ["127.0.0.1:53", "172.17.0.1:53", "10.0.0.1:53", "example.com:53", "10.0.0.1:x", "10.9.9.9:53"]
    agent = views.agent("e1", network=HostNetwork(addresses=("10.0.0.1",), name_servers=tuple(servers)))
    assert [each.address for each in of_agents([agent], {"10.0.0.1", "172.17.0.1"})] == servers[:3]
    assert list(of_agents([agent], {"10.0.0.2", "172.17.0.1"})) == [NameServer("e1", "10.0.0.1", 53)]
    assert not list(of_agents([replace(agent, status="failed")], {"10.0.0.1"}))
    assert not list(of_agents([replace(agent, network=None)], {"10.0.0.1"}))
