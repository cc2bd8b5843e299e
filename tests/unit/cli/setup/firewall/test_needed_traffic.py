"""The traffic that follows from a host's configuration."""

from ipaddress import ip_address, ip_interface

import msgspec

from discovery.base.config.schema import Config
from discovery.cli.setup.firewall import check
from discovery.cli.setup.firewall.traffic import DOCKER, Subnet, Surroundings, needed

NODE = {"http": {"listen": ["10.0.0.1:8500", "127.0.0.1:8500"]}, "raft": {"listen": "10.0.0.1:8300"}}
EDGE = {"edge": {"follow": ["https://10.0.0.2:8500"]}}


def traffic_of(settings, addresses=("10.0.0.1/24",), nodes=(), edges=(), **more):
    own = [ip_interface(address) for address in addresses]
    subnets = [Subnet(each.ip, each.network, f"eth{number}") for number, each in enumerate(own)]
    around = Surroundings(own[0].ip, subnets, [*map(ip_address, nodes)], [*map(ip_address, edges)], **more)
    return needed(msgspec.convert(settings, Config), around)


def rules(traffic):
    return [(each.what, str(each.source), each.port) for each in traffic]


def test_daemon_on_loopback_needs_nothing():
    assert traffic_of({}) == []


def test_node_admits_its_subnet_and_raft_only_from_nodes_outside_it():
    assert rules(traffic_of(NODE, nodes=["10.0.0.2", "10.0.1.2"], edges=["10.0.2.2"])) == [
        ("the API", "10.0.0.0/24", 8500),
        ("the API", "10.0.1.2/32", 8500),
        ("the API", "10.0.2.2/32", 8500),
        ("Raft", "10.0.0.0/24", 8300),
        ("Raft", "10.0.1.2/32", 8300),
    ]


def test_whole_subnet_must_pass_only_until_another_host_is_known():
    api, raft = traffic_of(NODE, edges=["10.0.0.7"])
    assert [str(packet.source) for packet in api.packets()] == ["10.0.0.7"]
    assert [str(packet.source) for packet in raft.packets()] == ["10.0.0.0", "10.0.0.255"]


def test_address_without_a_subnet_admits_only_known_hosts():
    assert rules(traffic_of(NODE, ["10.0.0.1/32"], edges=["10.0.0.7"])) == [("the API", "10.0.0.7/32", 8500)]


def test_edge_admits_probes_at_the_port_of_the_nodes():
    assert rules(traffic_of(EDGE, nodes=["10.0.0.2"], api_ports=[443])) == [("the nodes' probes", "10.0.0.0/24", 443)]


def test_listener_on_another_interface_admits_only_that_subnet():
    settings = {"xds": {"listen": ["[fd00::1]:8502"]}, "dns": {"tls_listen": ["0.0.0.0:853"]}}
    traffic = traffic_of(settings, ["10.0.0.1/24", "fd00::1/64"], nodes=["fd01::2"])
    assert rules(traffic) == [("DNS over TLS", "10.0.0.0/24", 853), ("xDS", "fd00::/64", 8502)]
    assert traffic[1].interface == "eth1"


def test_containers_need_dns_only_on_port_53():
    def from_containers(listen):
        traffic = traffic_of({"dns": {"listen": [listen]}}, engines=[DOCKER])
        return {(each.interface, each.is_routed) for each in traffic if each.engine}

    assert from_containers("10.0.0.1:8600") == set()
    assert from_containers("10.0.0.1:53") == {("docker0", False), ("docker0", True), ("br-+", False), ("br-+", True)}


def test_overlay_needs_its_tunnel_and_forwarded_calls():
    tunnel, *calls = traffic_of({"containers": {"overlay": "10.210.0.0/16"}}, engines=[DOCKER])
    assert (tunnel.port, tunnel.protocols) == (4790, ("udp",))
    assert [each.interface for each in calls if each.is_routed] == ["discovery0", "docker0", "br-+"]


def test_only_plain_addresses_of_other_hosts_reach_a_command():
    hosts = ["10.0.0.2", "10.0.0.2", "db.example.com", "127.0.0.1", "fe80::1%a b", ""]
    assert check._addresses(hosts) == [ip_address("10.0.0.2")]
