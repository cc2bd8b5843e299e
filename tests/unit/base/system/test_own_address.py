"""This host's address, chosen by interface or network, in the resolver and in each kind of option."""

import random
import socket
import struct
import subprocess
import sys
from ipaddress import ip_address, ip_network

import pytest

from discovery.base.config.loader import load, load_with_warnings
from discovery.base.config.schema import BY_KEY, value_of
from discovery.base.errors import ConfigError
from discovery.base.syntax.inputs import InvalidValue
from discovery.base.system import netlink, own_address
from discovery.base.system.own_address import Candidate, NoAddress
from harness.cluster.cli import run_cli

HOST = [
    Candidate("eth0", "2001:db8::7"),
    Candidate("eth0", "10.0.0.7"),
    Candidate("eth0", "172.32.0.7", alias="eth0:1"),
    Candidate("eth1.100", "10.1.0.7"),
    Candidate("vpn", "fd00::99", is_transient=True),
    Candidate("vpn", "fd00::7"),
    Candidate("bond0", "192.168.0.7"),
    Candidate("bond0", "192.168.0.8"),
]


@pytest.fixture(autouse=True)
def host(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(own_address, "_candidates", lambda: HOST)
    monkeypatch.setattr(own_address, "_has_interface", {"lo", *(each.interface for each in HOST)}.__contains__)


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("eth0", "10.0.0.7"),
        (" interface:eth0 ", "10.0.0.7"),
        ("eth1.100", "10.1.0.7"),
        ("eth0:1", "172.32.0.7"),
        ("interface:eth0:1", "172.32.0.7"),
        ("vpn", "fd00::7"),
        ("10.1.0.0/16", "10.1.0.7"),
        ("10.0.0.0/255.255.255.0", "10.0.0.7"),
        ("2001:DB8::/32", "2001:db8::7"),
        ("192.168.0.8/24", "192.168.0.8"),
        ("192.168.0.8/32", "192.168.0.8"),
        *((text, text) for text in ("", "10.9.9.9", "fd00::1", "db", "db.example.com", "vpn.", "eth7")),
    ],
)
def test_resolve(text: str, address: str) -> None:
    assert own_address.resolve(text) == address


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("interface:eth7", r"matches no address of this host, which has .*10.0.0.7 \(eth0\)"),
        ("eth0:2", r"matches no address of this host, which has .*172.32.0.7 \(eth0:1\)"),
        ("db:8080", "is read as an interface alias, because an address has no port"),
        ("lo", "matches no address"),
        ("172.16.0.0/12", "matches no address"),
        ("10.0.0.8/24", "matches no address"),  # the address of another host
        ("bond0", r"several addresses: 192.168.0.7 \(bond0\), 192.168.0.8 \(bond0\);"),
        ("10.0.0.0/8", r"several addresses: 10.0.0.7 \(eth0\), 10.1.0.7 \(eth1.100\);"),
        ("10.0.0.0/33", "is not a network"),
        ("eth0/24", "is not a network"),
    ],
)
def test_errors_list_the_addresses(text: str, message: str) -> None:
    with pytest.raises(InvalidValue, match=message):
        own_address.resolve(text)


@pytest.mark.system
def test_alias_of_a_real_interface_is_chosen() -> None:
    program = (
        "from discovery.base.system.own_address import resolve, resolve_endpoint; "
        "print(resolve('v0:1'), resolve('v0'), resolve_endpoint('http://v0:1:8500'))"
    )
    script = (
        "ip link add v0 type veth peer name v1 && ip address add 10.0.0.4/24 dev v0 && "
        'ip address add 10.0.0.5/24 dev v0 label v0:1 && exec "$0" -c "$1"'
    )
    command = ["unshare", "-n", "sh", "-c", script, sys.executable, program]
    result = subprocess.run(command, capture_output=True, text=True, check=True)
    assert result.stdout == "10.0.0.5 10.0.0.4 http://10.0.0.5:8500\n"


@pytest.mark.parametrize("seed", range(3))
def test_network_chooses_only_if_it_has_exactly_one_address(seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(30):
        candidates = [Candidate(f"eth{n}", f"10.0.0.{rng.randrange(16)}") for n in range(rng.randrange(6))]
        network = ip_network(f"10.0.0.{rng.randrange(16)}/{rng.randrange(28, 33)}", strict=False)
        inside = {each.ip for each in candidates if ip_address(each.ip) in network}
        if len(inside) == 1:
            assert {own_address.choose(str(network), candidates)} == inside
        else:
            with pytest.raises(NoAddress, match="several" if inside else "no address"):
                own_address.choose(str(network), candidates)


@pytest.mark.parametrize(("flags", "kept"), [(0x80, 2), (0x01, 1), (0x20, 1)])
def test_only_ipv6_addresses_are_transient(flags: int, kept: int) -> None:
    data = b""
    for family, packed in ((socket.AF_INET, bytes(4)), (socket.AF_INET6, bytes(16))):
        body = struct.pack("=BBBBIHH", family, 24, flags, 0, 2, 4 + len(packed), 1) + packed
        data += struct.pack("=IHHII", 16 + len(body), 20, 0, 0, 0) + body
    assert [each.ip for each in netlink.parse_addresses(data, lasting=True)] == ["0.0.0.0", "::"][:kept]


@pytest.mark.parametrize(
    ("key", "text", "value"),
    [
        ("agent.address", "eth0", "10.0.0.7"),
        ("agent.address", "vpn.", "vpn"),
        ("containers.host_address", "10.1.0.0/16", "10.1.0.7"),
        ("dns.advertise", "interface:vpn", "fd00::7"),
        ("raft.advertise", "eth0:8300", "10.0.0.7:8300"),
        ("raft.advertise", "fd00::/8:8300", "[fd00::7]:8300"),
        ("raft.advertise", "[fd00::1]:8300", "[fd00::1]:8300"),
        ("raft.advertise", "eth0:1:8300", "172.32.0.7:8300"),
        ("http.advertise", "http://interface:eth0:1:8500", "http://172.32.0.7:8500"),
        ("dns.advertise", "eth0:1", "172.32.0.7"),
        ("raft.advertise", "n1:8300", "n1:8300"),
        ("http.advertise", "http://interface:eth0:8500/", "http://10.0.0.7:8500"),
        ("http.advertise", "http://10.1.0.0/16:8500", "http://10.1.0.7:8500"),
        ("http.advertise", "http://n1.example:8500", "http://n1.example:8500"),
    ],
)
def test_configuration_holds_the_address(key: str, text: str, value: str) -> None:
    assert value_of(load(None, {}, {BY_KEY[key].name: text}), key) == value


def test_configuration_error_names_the_source() -> None:
    with pytest.raises(ConfigError, match=r"DISCOVERY_AGENT_ADDRESS: matches several .*\(got 'bond0'\)"):
        load(None, {"DISCOVERY_AGENT_ADDRESS": "bond0"}, {})


def test_host_name_that_looks_like_an_interface_gets_a_warning() -> None:
    config, [warning] = load_with_warnings(None, {"DISCOVERY_AGENT_ADDRESS": "eth7"}, {})
    assert config.agent.address == "eth7"
    assert "has no interface eth7" in warning


@pytest.mark.parametrize(
    ("command", "code"),
    [("register web --address", 2), ("run web --address", 2), ("drain --address", 2), ("track --host-address", 1)],
)
def test_commands_stop_without_a_single_match(command: str, code: int) -> None:
    rest = {"run": ["--", "true"], "track": ["--engine=unix:///nonexistent"]}.get(command.split()[0], [])
    name, *arguments = command.split()
    result = run_cli(name, "--server=http://127.0.0.1:1", *arguments, "bond0", *rest, code=code)
    assert "'bond0' matches several addresses" in result.stderr
