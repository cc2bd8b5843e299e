"""The index of the cluster's hosts."""

import pytest
from msgspec.structs import replace

from discovery.base import limits
from discovery.base.model import Check, Checks, InstanceRecord
from discovery.base.traffic.hosts import (
    HostNetwork,
    Hosts,
    NetworkedHost,
    SubnetRoute,
    record_seen_from,
    with_addresses,
)
from harness.fakes.container_hosts import DOCKER, container, host


@pytest.mark.parametrize(
    "network", [HostNetwork(bridges=(DOCKER,)), HostNetwork(has_overlay=True), HostNetwork(tracks_containers=True)]
)
def test_callers_differ_only_while_a_host_has_containers(network):
    hosts = Hosts([NetworkedHost("h1", "10.0.0.1")])
    assert hosts.viewpoint_of_caller("10.0.0.1") is None
    hosts.put("h2", NetworkedHost("h2", "10.0.0.2", network))
    assert hosts.viewpoint_of_caller("10.0.0.1").agents == ("h1",)
    hosts.put("h2", None)
    assert not hosts.have_containers
    hosts.set_own(NetworkedHost("h2", "10.0.0.2"))
    assert not hosts.have_containers
    hosts.set_own(NetworkedHost("h2", "10.0.0.2", network))
    assert hosts.have_containers


def test_version_grows_with_each_change_and_only_then():
    hosts = Hosts()
    for change in (lambda: hosts.put("h1", host(1)), lambda: hosts.set_own(host(2)), hosts.clear):
        before = hosts.version
        change()
        after = hosts.version
        change()
        assert before < after == hosts.version


def test_each_change_of_undelivered_instances_is_a_new_version():
    hosts = Hosts()
    assert not hosts.have_undelivered
    for are_left in (True, True, False):
        before = hosts.version
        hosts.set_undelivered(are_left)
        assert hosts.version > before
        assert hosts.have_undelivered == are_left


def test_caller_is_found_by_each_address_until_its_host_is_removed():
    both = NetworkedHost("h1", "10.0.0.1", HostNetwork(("fe80::1",)))
    hosts = Hosts([both])
    assert hosts.of_caller("10.0.0.1") == both
    assert hosts.of_caller("fe80::1%eth0") == both
    assert hosts.viewpoint(both).addresses == ("10.0.0.1", "fe80::1")
    hosts.clear()
    assert hosts.of_caller("10.0.0.1") is None
    assert hosts.named("h1") is None
    assert hosts.caller_ranges() == []


def test_ranges_of_callers_have_no_bridge_of_another_host():
    hosts = Hosts([host(1, "172.18.0.0/16")])
    hosts.set_own(NetworkedHost("h2", "10.0.0.2", HostNetwork(("10.1.0.2",), (DOCKER,))))
    assert set(hosts.caller_ranges()) == {"10.0.0.1", "10.0.0.2", "10.1.0.2", DOCKER}


def test_own_description_replaces_the_registered_one():
    hosts = Hosts([host(1), host(2)])
    assert hosts.viewpoint(host(2)).bridges == ()
    hosts.set_own(host(2, DOCKER))
    assert hosts.viewpoint(host(2)).bridges == (DOCKER,)
    assert hosts.named("h1") == host(1)
    assert hosts.of_caller("10.0.0.1") == host(1)


def test_shared_address_belongs_to_the_host_that_advertises_it():
    other = NetworkedHost("h2", "10.0.0.2", HostNetwork(("10.0.0.1",), has_overlay=True))
    assert Hosts([host(1), other]).of_caller("10.0.0.1") == host(1)


def test_agent_that_reports_most_stands_for_its_machine():
    networks = {
        "y": HostNetwork(),
        "z": HostNetwork(),
        "b": HostNetwork(bridges=(DOCKER,)),
        "a": HostNetwork(has_overlay=True),
    }
    hosts = Hosts()
    for name, network in networks.items():
        hosts.put(name, NetworkedHost(name, "10.0.0.1", network))
        assert hosts.of_caller("10.0.0.1").name == name


def test_agents_with_the_same_interfaces_share_a_machine():
    first = host(1, DOCKER)
    twin = NetworkedHost("twin", "twin.example", first.network)
    hosts = Hosts([first, twin])

    for viewpoint in map(hosts.viewpoint, [first, twin]):
        assert viewpoint.agents == ("h1", "twin")
        assert viewpoint.shared_bridges == ()


def test_bridge_is_shared_if_it_overlaps_any_of_another_machine():
    own = host(1, DOCKER, "172.18.0.0/16")
    hosts = Hosts([own, host(2, "172.17.5.0/24", "172.19.0.0/16")])
    assert hosts.viewpoint(own).shared_bridges == (DOCKER,)
    hosts.put("h2", host(2))
    assert hosts.viewpoint(own).shared_bridges == ()


def test_machine_with_too_many_agents_withholds_nothing():
    hosts = Hosts(replace(host(1), name=f"a{number}") for number in range(limits.HOST_AGENTS_MAX))
    assert not hosts.viewpoint_of_caller("10.0.0.1").keeps_addresses
    hosts.put("h1", host(1))
    assert hosts.viewpoint_of_caller("10.0.0.1").keeps_addresses


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(host(1), id="bridge is gone"),
        pytest.param(NetworkedHost("h3", "10.77.0.0"), id="host at the first address"),
        pytest.param(NetworkedHost("h3", "10.77.255.255"), id="host at the last address"),
        pytest.param(replace(host(1, "10.77.1.0/24"), name="h3"), id="ambiguous next hop"),
    ],
)
def test_summary_route_is_judged_again_after_a_change(change):
    caller = host(2, routes=(SubnetRoute("10.77.0.0/16", "10.0.0.1"),))
    hosts = Hosts([host(1, "10.77.1.0/24"), caller])
    assert hosts.viewpoint(caller).routed_bridges == ("10.77.0.0/16",)
    hosts.put(change.name, change)
    assert hosts.viewpoint(caller).routed_bridges == ()


def test_remaining_address_keeps_its_network_but_no_check():
    spec = container("a", "h1", "172.17.0.2", "fd00::2")
    spec = replace(spec, networks=("front", "back"), checks=Checks("h1", (Check("tcp", 80),)))
    assert with_addresses(spec, ("fd00::2",)).networks == ("back",)
    assert with_addresses(spec, ("10.210.1.2", "fd00::2")).networks == (None, "back")
    assert with_addresses(spec, ("10.210.1.2",)).networks == ()
    assert with_addresses(spec, ("fd00::2",)).checks is None


def test_record_is_kept_changed_or_withheld_like_its_instance():
    hosts = Hosts([host(1, DOCKER), host(2, DOCKER), host(3, has_overlay=True)])
    own, other, overlay = (hosts.viewpoint_of_caller(f"10.0.0.{number}") for number in (1, 2, 3))
    record = InstanceRecord(container("a", "h1", "172.17.0.2", cluster_address="10.210.1.2"), 0, 1, 1, 1)
    assert record_seen_from(None, record) is record
    assert record_seen_from(own, record) is record
    assert record_seen_from(own, None) is None
    assert record_seen_from(other, record) is None
    assert record_seen_from(overlay, record).spec.addresses == ("10.210.1.2",)
