"""Which containers do not resolve names through their host's daemon."""

import pytest

from discovery.containers.model import resolvers
from discovery.containers.model.container import EngineNetwork, Inspected, parse_inspection
from discovery.containers.model.releases import Release

OWN = "10.0.0.1"
SEARCH = "search dns.discovery svc.cluster.local\n"
OLD_SEARCH = "search default.svc.cluster.local svc.cluster.local\n"
DOCKER = "nameserver 127.0.0.11\n"
PODMAN = "nameserver 10.89.0.1\n"
STUB = "nameserver 127.0.0.53\n"


@pytest.mark.parametrize(
    ("text", "host_config", "expected"),
    [
        (f"nameserver {OWN}\n{SEARCH}", {}, None),
        (f"nameserver {OWN}\n{OLD_SEARCH}", {}, "search"),
        (f"nameserver 192.0.2.1\n{SEARCH}", {}, "servers"),
        (f"nameserver 192.0.2.1\nnameserver {OWN}\n{SEARCH}", {}, "servers"),
        (DOCKER + SEARCH, {"Dns": ["192.0.2.1", OWN]}, "servers"),
        (f"{PODMAN}nameserver {OWN}\n{SEARCH}", {}, None),
        ("", {}, "servers"),
        (f"{DOCKER}{SEARCH}# ExtServers: [{OWN} 10.0.0.2]\n", {}, None),
        (f"{DOCKER}{SEARCH}# ExtServers: [host(192.0.2.1)]\n", {}, "servers"),
        (DOCKER + SEARCH, {}, None),
        (DOCKER, {}, "servers"),
        (DOCKER + SEARCH, {"Dns": ["192.0.2.1"]}, "servers"),
        (PODMAN + SEARCH, {"Dns": [OWN]}, None),
        (PODMAN + "search dns.podman", {}, "servers"),
        (STUB + OLD_SEARCH, {"NetworkMode": "host"}, None),
        (STUB, {"NetworkMode": "host"}, "servers"),
    ],
)
def test_flaw_of_a_resolv_conf(text, host_config, expected):
    networks = {"Networks": {"project": {"Gateway": "10.89.0.1"}}}
    container = parse_inspection("engine", {"Id": "a", "HostConfig": host_config, "NetworkSettings": networks})
    assert resolvers.flaw(container, text, {OWN}) == expected


@pytest.mark.parametrize(
    ("product", "host_config", "expected"),
    [
        ("Docker", {}, None),
        ("Docker", {"Dns": [OWN, "192.0.2.1"]}, None),
        ("Docker", {"Dns": ["192.0.2.1", OWN]}, "servers"),
        ("Docker", {"Dns": ["127.0.0.53"]}, None),
        ("Podman", {"Dns": ["192.0.2.1"]}, "servers"),
        ("Docker", {"DnsSearch": ["default.svc.cluster.local"]}, "search"),
        ("Docker", {"DnsSearch": ["example.com", "DNS.discovery."]}, None),
        ("Docker", {"DnsSearch": ["example.com"], "NetworkMode": "host"}, None),
        ("Podman", {"DnsSearch": ["example.com"]}, None),
    ],
)
def test_flaw_of_the_options(product, host_config, expected):
    container = parse_inspection("engine", {"Id": "a", "HostConfig": host_config})
    assert resolvers.flaw_of_options(container, Release(product), {OWN}) == expected


def test_many_containers_are_one_piece_of_advice():
    [condition] = resolvers.conditions((f"c{number}", "servers") for number in range(7))
    assert condition.kind == "advice"
    assert condition.what.endswith(": c0, c1, c2, c3, c4 and 2 more")


@pytest.mark.parametrize(
    ("address", "port", "conflicts"),
    [("", "53", True), (OWN, "53", True), ("10.0.0.53", "53", False), ("", "5300", False)],
)
def test_published_port_conflicts_with_the_name_server(address, port, conflicts):
    bindings = {"53/udp": [{"HostIp": address, "HostPort": port}]}
    container = parse_inspection("engine", {"Id": "a", "HostConfig": {"PortBindings": bindings}})
    assert resolvers.wants_dns_port(container, {OWN}) == conflicts


NETWORKS = {
    "bridge": (EngineNetwork("bridge", subnets=("172.17.0.0/16",)), "172.17.0.2"),
    "lan": (EngineNetwork("macvlan", subnets=("10.0.0.0/24",)), "10.0.0.7"),
    "other-lan": (EngineNetwork("ipvlan", subnets=("10.1.0.0/24",)), "10.1.0.7"),
    "six": (EngineNetwork("bridge", subnets=("fd00::/64",)), ""),
    "closed": (EngineNetwork("bridge", is_internal=True, subnets=("172.18.0.0/16",)), "172.18.0.2"),
    "unlisted": (None, "172.19.0.2"),
}


@pytest.mark.parametrize(
    ("product", "names", "expected"),
    [
        ("Docker", "bridge", False),
        ("Docker", "lan", True),
        ("Docker", "other-lan", True),
        ("Docker", "six", True),
        ("Docker", "six bridge", False),
        ("Docker", "other-lan bridge", False),
        ("Docker", "lan bridge", True),
        ("Docker", "other-lan closed", True),
        ("Docker", "closed", False),
        ("Docker", "unlisted", False),
        ("Podman", "lan", True),
        ("Podman", "lan bridge", False),
        ("Podman", "six", False),
    ],
)
def test_networks_that_cut_a_container_off_from_its_host(product, names, expected):
    attached = {name: {"IPAddress": NETWORKS[name][1], "IPPrefixLen": 24} for name in names.split()}
    container = parse_inspection("engine", {"Id": "a", "NetworkSettings": {"Networks": attached}})
    inspected = Inspected(container, {name: network for name, (network, _) in NETWORKS.items() if network})
    assert resolvers.is_cut_off(inspected, Release(product), OWN) is expected
