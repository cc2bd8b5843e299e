"""Which hosts get commands for their resolver. tests/drills/test_debian_names.py runs those for systemd-networkd."""

from __future__ import annotations

import pytest

from discovery.cli.setup import host_resolver

WITH_VPN = {
    "resolvectl dns": "Global:\nLink 2 (eth0): 10.0.0.254\nLink 3 (vpn0): 10.8.0.1\nLink 4 (docker0):",
    "resolvectl default-route": "Link 2 (eth0): yes\nLink 3 (vpn0): no\nLink 4 (docker0): no",
    "nmcli --escape": "Wired connection 1",
}


@pytest.fixture
def instructions(monkeypatch, tmp_path):
    def for_host(outputs):
        monkeypatch.setattr(host_resolver, "DROP_IN", tmp_path / "discovery.conf")
        monkeypatch.setattr(host_resolver, "_output", lambda *command: outputs.get(" ".join(command[:2]), ""))
        return host_resolver.instructions(["10.0.0.1"], "cluster.local")

    return for_host


def test_only_the_usual_link_claims_the_outside_names(instructions):
    text = instructions(WITH_VPN)
    assert "nmcli connection modify 'Wired connection 1' +ipv4.dns-search '~.'" in text
    assert "vpn0" not in text


@pytest.mark.parametrize(
    "difference",
    [
        {"resolvectl dns": ""},
        {"resolvectl dns": "Global: 192.0.2.53\nLink 2 (eth0): 10.0.0.254"},
        {"nmcli --escape": ""},
    ],
)
def test_host_with_another_resolver_or_manager_is_sent_to_the_manual(instructions, difference):
    assert instructions(WITH_VPN | difference).endswith("see docs/deploy/hosts.md#hosts.")
