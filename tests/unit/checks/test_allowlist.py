"""Allowed check targets: private networks by default, and never metadata or other special addresses."""

from __future__ import annotations

import pytest

from discovery.checks.allowlist import Allowlist

EVERYWHERE = ("0.0.0.0/0", "::/0")


@pytest.mark.parametrize("address", ["10.0.0.7", "172.31.0.1", "192.168.1.1", "fd12::7"])
def test_private_networks_are_allowed_by_default(address):
    assert Allowlist().violation(address) is None


@pytest.mark.parametrize("address", ["8.8.8.8", "172.32.0.1", "100.64.0.1", "2001:db8::1"])
def test_other_networks_require_configuration(address):
    assert "checks.allow" in Allowlist().violation(address)
    assert Allowlist(EVERYWHERE).violation(address) is None


@pytest.mark.parametrize(
    "address",
    [
        "169.254.169.254", "169.254.1.1", "fe80::1", "fd00:ec2::254", "fd20:ce::254", "100.100.100.200",
        "168.63.129.16", "192.0.0.192", "0.0.0.7", "255.255.255.255", "::a9fe:a9fe",
        "64:ff9b::a9fe:a9fe", "2002:a9fe:a9fe::1",
    ],
)  # fmt: skip
@pytest.mark.parametrize("loopback", [False, True])
def test_metadata_and_special_addresses_can_never_be_allowed(address, loopback):
    assert "must not be checked" in Allowlist((*EVERYWHERE, "169.254.0.0/16"), loopback=loopback).violation(address)


@pytest.mark.parametrize("address", ["127.0.0.1", "127.8.8.8", "::1"])
def test_loopback_is_allowed_only_on_loopback_nodes(address):
    assert "loopback" in Allowlist(EVERYWHERE).violation(address)
    assert Allowlist(loopback=True).violation(address) is None
    assert "checks.allow" in Allowlist(("10.0.0.0/8",), loopback=True).violation(address)
