"""Address mismatches, and the configuration change that corrects them."""

import pytest
from msgspec.structs import replace

from discovery.cluster.raft.protocol.addresses import is_mismatch
from discovery.cluster.raft.protocol.configuration import Update
from harness.fakes.raft_network import FakeNetwork


@pytest.mark.parametrize(
    ("stored", "advertised", "expected"),
    [
        ("10.0.0.1:8300", "10.0.0.1:8300", False),
        ("10.0.0.1:8300", "10.0.1.1:8300", True),
        ("10.0.0.1:8300", "10.0.0.1:8301", True),
        ("[fd00:0::1]:8300", "[FD00::1]:8300", False),
        ("n1.example:8300", "10.0.0.1:8300", False),
        ("n1.example:8300", "N1.example:8300", False),
        ("n1.example:8300", "n1.test:8300", True),
        ("10.0.0.1:8300", "n1.example:8300", True),
        ("10.0.0.1:8300", "127.0.0.1:8300", False),
        ("127.0.0.1:8300", "10.0.0.1:8300", True),
    ],
)
def test_is_mismatch(stored, advertised, expected):
    assert is_mismatch(stored, advertised) is expected


@pytest.mark.parametrize("name", ["a", "b"])
def test_update_changes_only_the_addresses_and_survives_a_restart(name):
    net = FakeNetwork(3)
    net.elect("a")
    before = net["a"].engine.members()[0].members
    after = net.change("a", Update(name, "10.0.1.1:8300", "http://10.0.1.1:8500"))
    assert after.members == {**before, name: replace(before[name], raft="10.0.1.1:8300", http="http://10.0.1.1:8500")}
    assert net.change("a", Update(name, "10.0.1.1:8300", "")) == after
    net["c"].restart(power=True)
    assert net["c"].engine.members()[0] == after
    assert net.leaders() == ["a"]
