"""The DNS addresses that hosts publish, and which of them a client uses."""

import pytest
from msgspec.structs import replace

from discovery.base.traffic.hosts import HostNetwork
from discovery.base.traffic.name_servers import NameServer, of_agents, of_listeners
from harness.api import cluster_views as views


def agent(addresses, *servers):
    return views.agent("e1", network=HostNetwork(addresses=tuple(addresses), name_servers=servers))


def test_wildcard_falls_back_to_loopback_and_is_published_once():
    listeners = [("0.0.0.0", 53), ("127.0.0.1", 53), ("::", 54)]
    assert of_listeners(listeners, [], "") == ("127.0.0.1:53", "[::1]:54")


def test_unusable_reports_do_not_hide_later_ones():
    good = agent(["fd00::1"], "nonsense", "[fd00::1]:0", "[fd00::1]:53")
    agents = [replace(good, status="left"), replace(good, network=HostNetwork(has_overlay=True)), good]
    assert list(of_agents(agents, {"10.0.0.2"})) == [NameServer("e1", "fd00::1", 53)]


@pytest.mark.parametrize(
    ("reported", "own", "is_local"),
    [
        ([], set(), True),
        ([], {"10.0.0.1"}, False),
        (["10.0.0.1"], set(), False),
        (["10.0.0.1"], {"10.0.0.1"}, True),
        (["10.0.0.1", "10.0.0.2"], {"10.0.0.1"}, False),
    ],
)
def test_loopback_is_used_only_by_a_client_with_all_addresses_of_the_host(reported, own, is_local):
    found = list(of_agents([agent(reported, "127.0.0.1:53")], own))
    assert found == ([NameServer("e1", "127.0.0.1", 53, is_local=True)] if is_local else [])


@pytest.mark.parametrize("address", ["169.254.1.1", "192.168.122.1"])
def test_link_local_or_shared_address_does_not_lead_to_another_host(address):
    remote = agent(["10.0.0.1", address], f"{address}:53")
    assert not list(of_agents([remote], {"10.0.0.2", "192.168.122.1"}))
