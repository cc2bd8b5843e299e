"""Allowed check targets: private networks by default, and never metadata or other special addresses."""

import pytest

from discovery.base.reserved_keys.agents import Caller
from discovery.cluster.catalog.checks.allowlist import Allowlist, Privileges

EVERYWHERE = ("0.0.0.0/0", "::/0")


@pytest.mark.parametrize("address", ["10.0.0.7", "172.31.0.1", "192.168.1.1", "fd12::7"])
def test_private_networks_are_allowed_by_default(address):
    assert Allowlist().violation(address) is None


@pytest.mark.parametrize("address", ["8.8.8.8", "172.32.0.1", "100.64.0.1", "2001:db8::1"])
def test_other_networks_require_configuration(address):
    assert "checks.allow" in Allowlist().violation(address)
    assert Allowlist(EVERYWHERE).violation(address) is None


def test_default_list_has_the_shared_range_while_the_host_is_in_it():
    is_inside = False
    default = Allowlist(is_in_shared_range=lambda: is_inside)
    assert "checks.allow" in default.violation("100.64.7.7")
    is_inside = True
    assert default.violation("100.64.7.7") is default.violation("100.127.255.254") is None
    for address in ("100.63.255.255", "100.128.0.0", "100.96.0.96", "100.100.100.100"):
        assert "checks.allow" in default.violation(address)
    assert "metadata" in default.violation("100.100.100.200", Privileges(own_address="100.100.100.200"))
    assert "checks.allow" in Allowlist(["10.0.0.0/8"], is_in_shared_range=lambda: True).violation("100.64.7.7")


@pytest.mark.parametrize("address", ["fd7a:115c:a1e0::53", "fd7a:115c:a1e0::53%eth0", "100.100.100.100"])
def test_local_service_of_tailscale_needs_an_explicit_list(address):
    default = Allowlist(is_in_shared_range=lambda: True)
    assert "checks.allow" in default.violation(address)
    assert default.violation("fd7a:115c:a1e0::54") is None
    assert Allowlist(["fd7a:115c:a1e0::/48", "100.64.0.0/10"]).violation(address) is None


@pytest.mark.parametrize(
    "address",
    [
        "169.254.169.254", "169.254.1.1", "fe80::1", "fd00:ec2::254", "fd20:ce::254", "100.100.100.200",
        "fd00:a9fe:a9fe::1", "fd00:42::42", "fd00:c1::a9fe:a9fe", "fd00:42::42%eth0",
        "168.63.129.16", "192.0.0.192", "0.0.0.7", "255.255.255.255", "::a9fe:a9fe",
        "64:ff9b::a9fe:a9fe", "2002:a9fe:a9fe::1", "::ffff:a9fe:a9fe", "::ffff:127.0.0.1", "fe80::1%lo",
    ],
)  # fmt: skip
@pytest.mark.parametrize("loopback", [False, True])
def test_metadata_and_special_addresses_can_never_be_allowed(address, loopback):
    allowlist = Allowlist((*EVERYWHERE, "169.254.0.0/16"), loopback=loopback)
    assert "must not be checked" in allowlist.violation(address, Privileges(loopback, own_address=address))
    assert allowlist.registration_violation(address, Caller("e1", address, "127.0.0.1", "host"), "n1")


@pytest.mark.parametrize("address", ["127.0.0.1", "127.8.8.8", "::1"])
def test_loopback_needs_the_privilege_and_an_entry(address):
    assert "loopback" in Allowlist(EVERYWHERE).violation(address)
    assert "loopback" in Allowlist(EVERYWHERE).violation(address, Privileges(own_address=address))
    assert Allowlist().violation(address, Privileges(loopback=True)) is None
    assert "checks.allow" in Allowlist(("10.0.0.0/8",)).violation(address, Privileges(loopback=True))


@pytest.mark.parametrize(
    ("host", "agent", "allowed"),
    [
        ("127.0.0.1", "n1", {"host"}),
        ("localhost", "n1", {"host"}),
        ("app.localhost", "e1", {"host"}),
        ("203.0.113.1", "n1", {"host", "container"}),
        ("203.0.113.2", "n1", set()),
        ("203.0.113.2", "e1", {"host", "container", "remote"}),
        ("db.example", "n1", {"host", "container", "remote"}),
    ],
)
def test_registration_depends_on_locality_and_leaves_networks_of_an_edge_to_it(host, agent, allowed):
    callers = [Caller(agent, "203.0.113.1", "10.0.0.9", locality) for locality in ("host", "container", "remote")]
    accepted = [caller for caller in callers if Allowlist().registration_violation(host, caller, "n1") is None]
    assert {caller.place for caller in accepted} == allowed
