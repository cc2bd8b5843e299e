"""The addresses that a caller gets, and the host that it is found on."""

import ipaddress

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from discovery.base.traffic import reach
from discovery.base.traffic.hosts import HostNetwork, Hosts, NetworkedHost, SubnetRoute, seen_from
from harness.fakes.container_hosts import DOCKER, container, host

WEB = container("a", "h1", "172.17.0.2")
PROCESS = replace(WEB, meta=())
TWO_DOCKER_HOSTS = (host(1, DOCKER), host(2, DOCKER))


def answer(spec, hosts=TWO_DOCKER_HOSTS, caller="10.0.0.2"):
    seen = seen_from(Hosts(hosts).viewpoint_of_caller(caller), spec)
    return [] if seen is None else list(seen.addresses)


def test_bridge_address_is_withheld_from_another_host_with_that_subnet():
    assert answer(WEB) == []
    assert answer(WEB, caller="10.0.0.1") == ["172.17.0.2"]
    assert answer(WEB, caller="10.0.0.99") == ["172.17.0.2"]


def test_loopback_address_is_withheld_from_other_hosts():
    assert answer(container("a", "h1", "127.0.0.1")) == []
    assert answer(container("a", "h2", "127.0.0.1")) == ["127.0.0.1"]
    assert answer(replace(PROCESS, addresses=("127.0.0.1",))) == []
    assert answer(replace(PROCESS, addresses=("::1", "10.0.0.1"))) == ["10.0.0.1"]
    assert answer(replace(PROCESS, addresses=("127.0.0.1",), host="")) == ["127.0.0.1"]


@pytest.mark.parametrize(("own", "matters"), [("10.0.0.1", True), ("127.0.0.1", False)])
def test_without_containers_only_a_loopback_instance_makes_the_callers_host_matter(own, matters):
    hosts = Hosts()
    hosts.set_own(NetworkedHost("h1", own))
    hosts.note_addresses(["10.0.0.5"])
    assert not hosts.have_viewpoints
    hosts.note_addresses(["::1"])
    assert hosts.have_viewpoints == matters


def test_published_address_replaces_only_a_wrong_one():
    spec = container("a", "h1", "172.17.0.2", published="10.0.0.1")
    assert answer(spec) == ["10.0.0.1"]
    assert answer(spec, caller="10.0.0.1") == ["172.17.0.2"]


def test_address_that_is_published_on_the_bridge_is_no_replacement():
    assert answer(container("a", "h1", "172.17.0.2", published="172.17.0.1")) == []


def test_routed_subnets_keep_their_answers():
    hosts = [host(1, DOCKER), host(2, "172.18.0.0/16")]
    assert answer(WEB, hosts) == ["172.17.0.2"]


def test_routed_ipv6_address_outlasts_the_ipv4_address():
    assert answer(container("a", "h1", "172.17.0.2", "2001:db8:1::2")) == ["2001:db8:1::2"]


def test_second_network_does_not_replace_the_first():
    assert answer(container("a", "h1", "172.17.0.2", "172.30.0.2")) == []


def test_operator_can_keep_all_addresses():
    hosts = [host(1, DOCKER), host(2, DOCKER, keeps_addresses=True)]
    assert answer(WEB, hosts) == ["172.17.0.2"]


def test_application_that_registers_itself_from_a_container_is_withheld():
    assert answer(PROCESS) == []
    assert answer(replace(PROCESS, host="", node="h1", local=True)) == []


def test_registration_on_behalf_of_the_callers_host_is_kept():
    assert answer(PROCESS, [host(1), host(2, DOCKER)]) == ["172.17.0.2"]
    assert answer(replace(PROCESS, host="", node="external")) == ["172.17.0.2"]


@pytest.mark.parametrize("address", ["127.0.0.1", "10.0.0.2", "172.17.0.9"])
def test_agents_on_one_machine_withhold_nothing(address):
    hosts = [NetworkedHost("h1", address), host(2, DOCKER)]
    assert answer(WEB, hosts) == ["172.17.0.2"]


@pytest.mark.parametrize("advertised", [("192.0.2.1", "192.0.2.2"), ("h1.example", "h2.example")])
def test_machines_behind_nat_with_the_same_private_address_withhold_their_containers(advertised):
    network = HostNetwork(("10.0.2.15",), (DOCKER,))
    h1 = NetworkedHost("h1", advertised[0], network)
    h2 = NetworkedHost("h2", advertised[1], network)
    hosts = Hosts([h1, h2])

    assert seen_from(hosts.viewpoint(h2), WEB) is None
    assert seen_from(hosts.viewpoint(h1), WEB) is WEB


def test_container_of_a_host_without_an_agent_is_placed_by_that_hosts_address():
    assert answer(container("a", "", "172.17.0.2", host_address="10.0.0.9")) == []
    assert answer(container("a", "", "172.17.0.2", host_address="10.0.0.2")) == ["172.17.0.2"]
    assert answer(container("a", "", "172.17.0.2")) == ["172.17.0.2"]


def test_only_hosts_with_the_overlay_get_cluster_addresses():
    spec = container("a", "h1", "172.17.0.2", cluster_address="10.210.1.2")
    hosts = [host(1, DOCKER, has_overlay=True), host(2, DOCKER), host(3, DOCKER, has_overlay=True)]
    assert answer(spec, hosts, "10.0.0.1") == ["10.210.1.2"]
    assert answer(spec, hosts, "10.0.0.2") == []
    assert answer(spec, hosts, "10.0.0.3") == ["10.210.1.2"]


def test_route_to_one_hosts_subnet_takes_precedence_over_the_overlay():
    spec = container("a", "h1", "172.17.0.2", cluster_address="10.210.1.2")
    hosts = [host(1, DOCKER), host(2, "172.18.0.0/16", has_overlay=True, routes=(SubnetRoute(DOCKER),))]
    assert answer(spec, hosts) == ["172.17.0.2"]
    assert answer(spec, [*hosts, host(3, DOCKER)]) == ["10.210.1.2"]


def answer_with_summary_route(next_hop, *others):
    spec = container("a", "h1", "10.77.17.2", cluster_address="10.210.1.2")
    caller = host(2, DOCKER, has_overlay=True, routes=(SubnetRoute("10.77.16.0/20", next_hop),))
    return answer(spec, [host(1, DOCKER, "10.77.17.0/24", "fd00::/64"), caller, *others])


def test_summary_route_through_the_containers_host_takes_precedence_over_the_overlay():
    assert answer_with_summary_route("10.0.0.1", host(3, "10.77.32.0/24")) == ["10.77.17.2"]


@pytest.mark.parametrize("next_hop", ["", "10.0.0.254", "10.0.0.3"])
def test_summary_route_through_another_machine_is_not_used(next_hop):
    assert answer_with_summary_route(next_hop, host(3)) == ["10.210.1.2"]


@pytest.mark.parametrize(
    "other",
    [NetworkedHost("h3", "10.77.20.3"), host(3, "10.77.17.0/24"), host(3, "10.77.18.0/24"), host(3, "10.77.0.0/16")],
)
def test_summary_route_that_covers_another_host_or_its_bridge_is_not_used(other):
    assert answer_with_summary_route("10.0.0.1", other) == ["10.210.1.2"]


def test_cluster_address_of_another_site_is_never_used():
    spec = container("a", "h2", "172.17.0.2", cluster_address="10.210.1.2", host_address="10.5.0.2")
    mirrored = replace(spec, namespace="default@east")
    assert answer(mirrored, [host(2, DOCKER, has_overlay=True)]) == []


@pytest.mark.parametrize("text", ["", "example.com", "10.0.0.256", "010.0.0.1", "FD00::1", "fe80::1%eth0"])
def test_malformed_metadata_is_ignored(text):
    spec = container("a", "h1", "172.17.0.2", cluster_address=text, published=text)
    assert answer(spec, [host(2, DOCKER, has_overlay=True)]) == []


@pytest.mark.parametrize("source", ["127.0.0.1", "::1", "172.17.0.5", "10.0.0.2", "::ffff:10.0.0.2"])
def test_own_host_is_known_without_a_registration(source):
    hosts = Hosts([host(1, DOCKER)])
    hosts.set_own(host(2, DOCKER))
    assert hosts.of_caller(source).name == "h2"


def test_address_that_several_hosts_have_identifies_none():
    network = HostNetwork(addresses=("169.254.1.1",))
    hosts = Hosts([NetworkedHost("h1", "10.0.0.1", network), NetworkedHost("h2", "10.0.0.2", network)])
    assert hosts.of_caller("169.254.1.1") is None


subnets = st.lists(st.sampled_from([DOCKER, "172.17.0.0/24", "172.18.0.0/16", "10.88.0.0/16"]), unique=True)


@given(st.lists(st.tuples(st.integers(1, 4), st.none() | subnets)))
def test_after_any_changes_exactly_the_misleading_addresses_are_withheld(changes):
    hosts = Hosts()
    current = {}
    for number, bridges in changes:
        current[number] = None if bridges is None else host(number, *bridges)
        hosts.put(f"h{number}", current[number])
        hosts.viewpoint_of_caller("10.0.0.1")
    members = list(filter(None, current.values()))
    for caller in members:
        viewpoint = hosts.viewpoint_of_caller(caller.address)
        assert viewpoint == Hosts(members).viewpoint(caller)
        assert reach.from_header(viewpoint.to_header()) == viewpoint
        for provider in members:
            for subnet in provider.network.bridges:
                address = ipaddress.ip_network(subnet)[2]
                stays_on_host = any(address in ipaddress.ip_network(own) for own in caller.network.bridges)
                is_withheld = seen_from(viewpoint, container("a", provider.name, str(address))) is None
                assert is_withheld == (stays_on_host and provider != caller)


@pytest.mark.parametrize(
    ("addresses", "meta", "expected", "reason"),
    [
        (("10.0.0.1",), {}, ("10.0.0.1",), "registered"),
        (("172.17.0.2",), {}, (), "bridge"),
        (("127.0.0.2",), {}, (), "loopback"),
        (("::1", "fd00::2", "10.0.0.1"), {}, ("10.0.0.1",), "loopback"),
        (("172.17.0.2", "fd00::2"), {reach.PUBLISHED: "fd00::1"}, ("fd00::1",), "published"),
        (("10.5.0.2", "172.17.0.2"), {reach.PUBLISHED: "10.0.0.1"}, ("10.5.0.2",), "bridge"),
        (("172.17.0.2", "10.9.0.2"), {reach.CLUSTER_ADDRESS: "10.210.1.2"}, ("10.210.1.2",), "overlay"),
        (("web.example",), {}, ("web.example",), "registered"),
        ((), {}, (), "registered"),
    ],
)
def test_first_address_decides_the_replacement_and_the_reason(addresses, meta, expected, reason):
    viewpoint = reach.Viewpoint(("h2",), bridges=(DOCKER,), has_overlay=True, routed_bridges=("10.9.0.0/16",))
    found = reach.decide(viewpoint, addresses, {reach.CONTAINER_ID: "a", **meta}, "h1")
    assert found.addresses == expected
    assert found.reason == reason


def test_host_that_keeps_addresses_still_uses_the_overlay():
    spec = container("a", "h1", "172.17.0.2", cluster_address="10.210.1.2")
    assert answer(spec, [host(2, DOCKER, has_overlay=True, keeps_addresses=True)]) == ["10.210.1.2"]


@pytest.mark.parametrize("flag", ["has_overlay", "keeps_addresses"])
def test_header_carries_every_field(flag):
    viewpoint = reach.Viewpoint(
        ("h1",), ("10.0.0.1",), (DOCKER, "10.8.0.0/16"), (DOCKER,), routed_bridges=("10.9.0.0/16",), **{flag: True}
    )
    assert reach.from_header(viewpoint.to_header()) == viewpoint


@pytest.mark.parametrize("text", ["", "{}", "[]", '{"agents": 1}'])
def test_malformed_header_is_ignored(text):
    assert reach.from_header(text) is None


def test_malformed_subnet_does_not_hide_later_ones():
    assert reach.is_within("172.17.0.2", ("nonsense", DOCKER))
