"""The evidence that NAT is why a tunnel fails."""

import pytest

from discovery.base import limits
from discovery.base.traffic import nat
from discovery.base.traffic.hosts import HostNetwork

OWN = "192.168.1.2"
GATEWAY = "10.0.0.9"
NETWORK = HostNetwork(addresses=(OWN, "10.5.0.2"), bridges=("172.17.0.0/16",))


@pytest.mark.parametrize(
    ("source", "expected"),
    [(GATEWAY, True), (OWN, False), ("10.5.0.2", False), ("172.17.0.1", False), ("2001:db8::2", False), ("", False)],
    ids=["gateway", "own", "second interface", "own bridge", "IPv6", "load balancer"],
)
def test_only_a_foreign_source_is_translated(source, expected):
    assert nat.is_translated(source, OWN, NETWORK) is expected


def test_host_with_more_addresses_than_it_lists_is_not_judged():
    addresses = tuple(f"10.6.{number // 256}.{number % 256}" for number in range(limits.HOST_ADDRESSES_MAX))
    assert not nat.is_translated(GATEWAY, OWN, HostNetwork(addresses=addresses))


@pytest.mark.parametrize(
    ("silent_peers", "expected"),
    [
        ({}, False),
        ({"n1": "10.0.0.1"}, True),
        ({"n1": "192.168.1.1"}, True),
        ({"far": "192.168.10.3"}, True),
        ({"neighbor": "192.168.1.3"}, False),
    ],
    ids=["tunnel works", "the node", "the node in an equal subnet", "another network", "same gateway"],
)
def test_nat_explains_only_a_silent_tunnel_through_it(silent_peers, expected):
    assert (nat.condition("n1", GATEWAY, OWN, silent_peers) is not None) is expected
