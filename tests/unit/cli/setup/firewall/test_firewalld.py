"""Which commands an operator must run for firewalld. tests/drills/test_debian_firewalls.py uses the real program."""

from dataclasses import replace
from ipaddress import ip_address, ip_network

import pytest

from discovery.cli.setup.firewall import firewalld
from discovery.cli.setup.firewall.traffic import DOCKER, PODMAN, TCP, UDP, Traffic

API = Traffic("the API", ip_network("10.0.0.0/24"), "eth0", 8500, TCP, senders=(ip_address("10.0.0.2"),))
FROM_DOCKER = Traffic("queries", ip_network("172.18.0.0/16"), "br-+", 53, UDP, engine=DOCKER)
FROM_PODMAN = Traffic("queries", ip_network("10.88.0.0/15"), "podman+", 53, UDP, engine=PODMAN)
RULE = "--add-rich-rule='rule family=ipv4 source address=10.0.0.0/24 port port=8500 protocol=tcp accept'"
DESCRIPTIONS = """\
ssh
  ports: 22/tcp
consul
  ports: 8500/tcp 8600/udp
all
  ports:
  includes: consul
cluster
  entries: 10.0.0.2 10.0.0.3
"""


def zone(name="public", rule="", **fields):
    fields = {"target": "default", "interfaces": "", "sources": "", "services": "ssh", "ports": ""} | fields
    lines = [f"{name} (active)", *(f"  {key}: {value}" for key, value in fields.items()), "  rich rules: ", f"\t{rule}"]
    return "\n".join(lines) + "\n\n"


def missing(traffic, running, permanent=None):
    described = firewalld.parse(DESCRIPTIONS)
    zones = firewalld.parse(running), firewalld.parse(permanent or running)
    state = firewalld.Firewalld("public", *zones, lambda _, name: described[name])
    return list(dict.fromkeys(state.missing_commands(traffic)))


def test_rule_is_missing_separately_now_and_after_a_reload():
    now, later = f"firewall-cmd --zone=public {RULE}", f"firewall-cmd --permanent --zone=public {RULE}"
    assert missing(API, zone()) == [now, later]
    assert missing(API, zone(ports="8500/tcp"), zone()) == [later]
    assert missing(API, zone(), zone(ports="8500/tcp")) == [now]


@pytest.mark.parametrize(
    "fields",
    [
        {"target": "ACCEPT"},
        {"ports": "53/udp 8000-9000/tcp"},
        {"services": "ssh all"},
        {"rule": 'rule family="ipv4" source address="10.0.0.2" accept'},
        {"rule": 'rule priority="-1" source ipset="cluster" service name="consul" log prefix="a b" accept'},
        {"rule": 'rule family="ipv4" source address="10.0.0.0/24" port port="8500" protocol="tcp" accept'},
    ],
)
def test_rule_of_the_operator_is_recognized(fields):
    assert missing(API, zone(**fields)) == []


@pytest.mark.parametrize(
    "fields",
    [
        {"ports": "8500/udp"},
        {"rule": 'rule family="ipv4" source address="10.0.0.3" accept'},
        {"rule": 'rule family="ipv4" source NOT address="10.0.0.2" accept'},
        {"rule": 'rule family="ipv6" port port="8500" protocol="tcp" accept'},
        {"rule": 'rule port port="8500" protocol="tcp" reject'},
        {"rule": 'rule protocol value="icmp" accept'},
    ],
)
def test_rule_for_other_traffic_does_not_count(fields):
    assert len(missing(API, zone(**fields))) == 2


@pytest.mark.parametrize("source", ["10.0.0.0/8", "ipset:cluster"])
def test_zone_of_the_source_precedes_that_of_the_interface(source):
    zones = zone("dmz", interfaces="eth0", ports="8500/tcp") + zone("work", sources=source)
    assert missing(API, zones)[0] == f"firewall-cmd --zone=work {RULE}"


def test_zone_that_network_manager_has_assigned_gets_the_permanent_rule_too():
    commands = missing(API, zone() + zone("work", interfaces="eth0"), zone() + zone("work"))
    assert commands[1] == f"firewall-cmd --permanent --zone=work {RULE}"


def test_zone_of_docker_decides_for_its_future_bridges():
    assert missing(FROM_DOCKER, zone() + zone("docker", target="ACCEPT")) == []
    assert missing(FROM_DOCKER, zone() + zone("docker"))[0] == "firewall-cmd --zone=docker --add-port=53/udp"


def test_docker_without_its_zone_must_restart():
    [command] = missing(FROM_DOCKER, zone())
    assert command.startswith("systemctl restart docker  #")
    assert missing(FROM_DOCKER, zone() + zone("trusted", target="ACCEPT", interfaces="docker0")) == []


@pytest.mark.parametrize("traffic", [FROM_PODMAN, replace(FROM_PODMAN, is_routed=True)])
def test_subnet_that_podman_has_added_does_not_last(traffic):
    running = zone() + zone("trusted", target="ACCEPT", sources="10.88.0.0/16")
    assert "firewall-cmd --permanent --zone=trusted --add-interface=podman+" in missing(traffic, running, zone())
    assert missing(traffic, zone() + zone("trusted", target="ACCEPT", interfaces="podman+")) == []
