"""The commands for an nftables ruleset, compared with what the kernel does in a network namespace."""

import socket
import subprocess
from dataclasses import replace
from ipaddress import ip_address, ip_network

import pytest

from discovery.cli.setup.firewall import check, nftables
from discovery.cli.setup.firewall.traffic import DOCKER, TCP, Traffic
from harness.cluster.hosts import NETWORK, hosts, in_namespace, run

CLIENT = f"{NETWORK}.2"
API = Traffic("the API", ip_network(f"{NETWORK}.0/24"), "eth0", 8500, TCP, senders=(ip_address(CLIENT),))
QUERIES = Traffic("queries", ip_network("172.18.0.0/16"), "br-+", 53, engine=DOCKER)
RANGE = ip_network("10.210.0.0/16")
EVERY_FORM = [
    API,
    replace(API, source=ip_network("10.9.9.9"), senders=()),
    replace(API, source=ip_network("fd00::/64"), senders=()),
    QUERIES,
    replace(QUERIES, is_routed=True),
    Traffic("calls", RANGE, "discovery0", is_routed=True, overlay=RANGE),
]
RULESET = """\
flush ruleset
table inet filter {{
    set cluster {{ type ipv4_addr; flags interval; elements = {{ {network}.2-{network}.9 }}; }}
    map ports {{ type inet_service : verdict; elements = {{ 8500 : accept }}; }}
    chain empty {{ }}
    chain api {{ tcp dport 8500 accept; }}
    chain input {{ type filter hook input priority 0; policy drop; {rules}; }}
    chain forward {{ type filter hook forward priority 0; policy drop; }}
}}
"""


@pytest.fixture
def network(require_root, require_tool, tmp_path, monkeypatch):
    """Run the test on the first of two hosts."""
    require_root()
    require_tool("nft", "nftables")
    monkeypatch.setattr(nftables, "FILES", (tmp_path / "nftables.conf",))
    monkeypatch.setattr(check, "FIREWALLS", {"nftables": nftables.read})
    with hosts(2) as network, in_namespace(network.names[0]):
        yield network


def ruleset(rules="counter"):
    return RULESET.format(network=NETWORK, rules=rules)


def load(text=None):
    if text is not None:
        nftables.FILES[0].write_text(text)
    run("nft", "-f", str(nftables.FILES[0]))


def missing_commands(*needed):
    return [command for blocked in check.blocked(needed) for command in blocked.commands]


def apply(*needed):
    commands = missing_commands(*needed)
    assert commands
    run("sh", "-ec", "\n".join(commands))


def connects(network, timeout_s=30.0):
    address = (network.address(0), API.port)
    with socket.create_server(address), in_namespace(network.names[1]), socket.socket() as client:
        client.settimeout(timeout_s)
        return client.connect_ex(address) == 0


@pytest.mark.parametrize(
    "rules",
    [
        "tcp dport { 22, 8000-9000 } counter accept",
        "ct state established,related accept; ct state new ip saddr @cluster accept",
        "ct state vmap { invalid : drop, established : accept }; meta protocol vmap { ip : jump api }",
        'iifname "eth*" goto api',
        "jump empty; tcp dport vmap @ports",
        f"ip saddr . tcp dport {{ {CLIENT} . 8500 }} limit rate 100/second accept",
        f"ip saddr != {NETWORK}.0/24 drop; meta l4proto tcp accept",
    ],
)
def test_rule_of_the_operator_is_recognized(network, rules):
    load(ruleset(rules))
    assert connects(network)
    assert missing_commands(API) == []


@pytest.mark.parametrize(
    "rules",
    [
        "ct state established,related accept; iif lo accept; reject",
        "udp dport 8500 accept; ip6 saddr ::/0 accept",
        "ip saddr @cluster drop; jump api",
        "goto empty; accept",
        "tcp dport 8500 return; accept",
        "tcp sport 1 accept; tcp flags rst accept",
    ],
)
def test_printed_command_admits_what_was_dropped_also_after_a_reload(network, rules):
    load(ruleset(rules))
    assert not connects(network, timeout_s=0.2)

    apply(API)
    assert connects(network)
    assert missing_commands(API) == []

    load()
    assert connects(network)
    assert missing_commands(API) == []


def test_each_chain_that_drops_gets_a_rule(network):
    load(ruleset() + "table ip second { chain in4 { type filter hook input priority 5; tcp dport 8500 drop; }; }")
    apply(API)
    load()
    assert connects(network)


def test_every_form_of_rule_is_found_in_a_saved_listing(network):
    load(ruleset())
    for traffic in EVERY_FORM:
        apply(traffic)
    assert missing_commands(*EVERY_FORM) == []
    load()
    assert missing_commands(*EVERY_FORM) == []

    load("flush ruleset\n" + subprocess.check_output(["nft", "list", "ruleset"], text=True))
    assert missing_commands(*EVERY_FORM) == []


def test_rule_that_is_only_loaded_or_only_saved_gets_the_other_half(network):
    load(ruleset())
    apply(API)
    nftables.FILES[0].write_text(ruleset())
    [save] = missing_commands(API)
    assert " nft " not in save

    apply(API)
    run("nft", "-f", "-", text=ruleset())
    [insert] = missing_commands(API)
    assert insert.startswith("nft 'insert rule")


def test_table_in_an_included_file_gets_a_saved_rule(network, tmp_path):
    (tmp_path / "main.nft").write_text(ruleset())
    load(f'include "{tmp_path}/*.nft"\n')
    apply(API)
    load()
    assert connects(network)


def test_file_that_does_not_declare_the_table_is_left_alone(network):
    text = "# table inet filter { chain input { } }\n"
    load(text)
    run("nft", "-f", "-", text=ruleset())
    assert "also add it to whatever loads this table" in missing_commands(API)[0]

    apply(API)
    assert connects(network)
    assert nftables.FILES[0].read_text() == text


def test_tables_of_other_programs_get_no_rule(network):
    chain = "{ type filter hook input priority 0; policy drop; }"
    load(f"table ip filter {{ chain INPUT {chain}; }}\ntable inet firewalld {{ chain filter_INPUT {chain}; }}\n")
    assert missing_commands(API) == []
