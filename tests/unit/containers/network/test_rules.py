"""The input for ``nft``, ``ip`` and ``bridge``. ``tests/drills/test_overlay_kernel.py`` gives it to a real kernel."""

import re
from ipaddress import IPv4Network

import pytest
from msgspec.structs import replace

from discovery.base.reserved_keys.overlay_blocks import OverlayHost
from discovery.containers.network.kernel import links, rules
from discovery.containers.network.model.host import HostState, Link, Route
from discovery.containers.network.model.plan import KernelPlan, Tunnel
from discovery.containers.network.model.targets import Attachment, Target

OWN = OverlayHost("n1", "10.0.0.1", "10.210.1.0/24")
PEER = OverlayHost("n2", "10.0.0.2", "10.210.2.0/24")
TUNNEL = Tunnel("10.210.0.0/16", OWN, (PEER,), mss=1330, underlay="wg0")
WEB = Target((Attachment("br0", "172.17.0.2"),), {(80, "tcp"): "172.17.0.2"})
LINK = Link("discovery0", "vxlan", subnets={"10.210.1.1": IPv4Network("10.210.1.1/32")}, mac="02:d2:0a:00:00:01")
RANGE_ROUTE = Route(IPv4Network(TUNNEL.range), "discovery0")
CREATE = [
    "link add discovery0 address 02:d2:0a:00:00:01 arp off multicast off "
    "type vxlan id 210 dstport 4790 srcport 49152 49184 local 10.0.0.1 nolearning",
    "address add 10.210.1.1/32 dev discovery0",
]
UPDATE = [
    "link set discovery0 mtu 1500 up",
    "route replace 10.210.0.0/16 dev discovery0 src 10.210.1.1",
    "neighbor replace 10.210.2.1 lladdr 02:d2:0a:00:00:02 dev discovery0 nud permanent",
    "route replace 10.210.2.0/24 via 10.210.2.1 dev discovery0 mtu lock 1500",
]


def elements(target, closed_bridges=()):
    """Return the elements of each set and map that has any."""
    text = rules.transaction(None, rules.ruleset(KernelPlan(TUNNEL, {"10.210.1.2": target}, closed_bridges)))
    return {name: listed.split(", ") for name, listed in re.findall(r"add element \w+ \w+ (\w+) { (.*) }", text)}


def test_tables_have_the_peers_and_the_open_ports():
    assert elements(WEB) == {
        "peers": ["10.0.0.2"],
        "peer_blocks": ["10.210.2.0"],
        "targets": ["172.17.0.2"],
        "translations": ["10.210.1.2 . 172.17.0.2"],
        "ports": ["10.210.1.2 . tcp . 80"],
        "open_ports": ["172.17.0.2 . tcp . 80"],
        "neighbors": ['"br0" . 10.210.1.2'],
        "by_bridge": ['"br0" . 10.210.1.2 : 172.17.0.2'],
        "by_address": ["10.210.1.2 : 172.17.0.2"],
    }


def test_port_on_a_second_network_leads_there():
    attachments = (*WEB.attachments, Attachment("br1", "172.18.0.2"))
    found = elements(Target(attachments, WEB.ports | {(53, "udp"): "172.18.0.2"}))
    assert found["by_address"] == ["10.210.1.2 : 172.17.0.2"]
    assert found["by_port"] == ["10.210.1.2 . udp . 53 : 172.18.0.2"]
    assert found["by_bridge"] == ['"br0" . 10.210.1.2 : 172.17.0.2', '"br1" . 10.210.1.2 : 172.17.0.2']
    assert found["translations"] == ["10.210.1.2 . 172.17.0.2", "10.210.1.2 . 172.18.0.2"]
    assert found["targets"] == ["172.17.0.2", "172.18.0.2"]


def test_bridge_without_icc_has_no_neighbors():
    found = elements(replace(WEB, attachments=(Attachment("br0", "172.17.0.2", is_open=False),)))
    assert elements(WEB).keys() - found.keys() == {"neighbors", "by_bridge"}


def test_unisolated_target_is_listed():
    assert elements(replace(WEB, is_unisolated=True)) == elements(WEB) | {"unisolated": ["10.210.1.2"]}


def test_name_of_a_bridge_is_neither_syntax_nor_a_wildcard():
    assert elements(WEB, ('a"b', "br*", "lan"))["closed_bridges"] == ['"a/b"', '"br/"', '"lan"']


def test_transaction_deletes_each_table_before_it_defines_it():
    text = rules.ruleset(KernelPlan(TUNNEL)).frame
    tables = re.findall(r"(?m)^table (.*) {", text)
    tables.remove(f"ip {rules.CALLS_TABLE}")  # it keeps its counts
    assert tables == list(rules.TABLES)
    for table in tables:
        assert text.index(f"add table {table}") < text.index(f"delete table {table}") < text.index(f"\ntable {table}")


def test_change_names_only_the_elements_that_differ():
    others = {f"10.210.1.{n}": Target((Attachment("br0", f"172.17.0.{n}"),)) for n in range(10, 200)}
    before = rules.ruleset(KernelPlan(TUNNEL, others | {"10.210.1.2": WEB}))
    after = rules.ruleset(KernelPlan(TUNNEL, others | {"10.210.1.2": replace(WEB, ports={(81, "tcp"): "172.17.0.2"})}))

    assert rules.transaction(before, after).splitlines() == [
        "delete element ip discovery_overlay open_ports { 172.17.0.2 . tcp . 80 }",
        "delete element ip discovery_overlay ports { 10.210.1.2 . tcp . 80 }",
        "add element ip discovery_overlay open_ports { 172.17.0.2 . tcp . 81 }",
        "add element ip discovery_overlay ports { 10.210.1.2 . tcp . 81 }",
    ]


def test_missing_interface_is_created():
    assert list(links.link_commands(TUNNEL, HostState())) == CREATE + UPDATE


@pytest.mark.parametrize(
    ("link", "route"),
    [
        pytest.param(replace(LINK, mac="02:d2:0a:00:00:09"), RANGE_ROUTE, id="host has moved"),
        pytest.param(replace(LINK, subnets={"10.210.9.1": IPv4Network("10.210.9.1/32")}), RANGE_ROUTE, id="new block"),
        pytest.param(LINK, replace(RANGE_ROUTE, network=IPv4Network("10.210.0.0/20")), id="new range"),
        pytest.param(LINK, replace(RANGE_ROUTE, link="eth0"), id="route of another interface"),
    ],
)
def test_outdated_interface_is_replaced(link, route):
    commands = links.link_commands(TUNNEL, HostState((link,), (route,)))
    assert list(commands) == ["link delete discovery0", *CREATE, *UPDATE]


def test_correct_interface_loses_only_the_routes_of_former_peers():
    routes = (
        RANGE_ROUTE,
        Route(IPv4Network(PEER.block), "discovery0", "10.210.2.1"),
        Route(IPv4Network("10.210.3.0/24"), "discovery0", "10.210.3.1"),
        Route(IPv4Network("192.168.0.0/24"), "eth0", "10.0.0.254"),
    )
    assert list(links.link_commands(TUNNEL, HostState((Link("eth0"), LINK), routes))) == [
        "route delete 10.210.3.0/24 dev discovery0",
        "neighbor flush to 10.210.3.1 dev discovery0 nud permanent",
        *UPDATE,
    ]


def test_frames_go_only_to_current_peers():
    assert list(links.forwarding_commands(TUNNEL, {"02:d2:0a:00:00:02", "02:d2:0a:00:00:03"})) == [
        "fdb delete 02:d2:0a:00:00:03 dev discovery0",
        "fdb replace 02:d2:0a:00:00:02 dev discovery0 dst 10.0.0.2",
    ]


def test_only_new_ports_on_the_bridges_of_targets_are_opened():
    ports = (
        Link("elsewhere", master="br1"),
        Link("new", master="br0"),
        Link("grouped", master="br0", group=7),
        Link("done", master="br0", group=4790, has_hairpin=True),
    )
    assert list(links.port_commands(KernelPlan(TUNNEL, {"10.210.1.2": WEB}), HostState(ports))) == [
        "link set dev new group 4790",
        "link set dev new type bridge_slave hairpin on",
        "link set dev grouped type bridge_slave hairpin on",
    ]


def test_reverse_path_is_checked_only_where_old_kernels_allow_it():
    chains = rules.ruleset(KernelPlan(TUNNEL)).frame.split("    chain ")
    [checking] = [chain for chain in chains if " fib " in chain]
    assert "hook prerouting" in checking


def test_rules_have_the_values_of_the_tunnel():
    text = rules.ruleset(KernelPlan(TUNNEL)).frame
    assert 'oifname "discovery0" snat to 10.210.1.1\n' in text
    assert "ip daddr != 10.0.0.1 drop" in text
    assert "ip daddr 10.210.0.0/16 drop" in text
    assert "ip daddr 10.210.1.0/24 dnat" in text
    assert 'iifname "wg0" ip daddr 10.0.0.1 accept' in text
    assert "maxseg size set 1330" in text
    assert "udp dport 4790 @th,96,24 210 drop" in text
    assert "meta mark | 0x1000 | 0x800" in text
