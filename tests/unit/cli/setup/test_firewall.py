"""Which commands an operator must run for ufw. tests/drills/test_debian_names.py uses the real program."""

from __future__ import annotations

import pytest

from discovery.cli.setup import firewall
from discovery.cli.setup.firewall import Traffic

QUERIES = Traffic(53, "172.17.0.0/16", interface="docker0")
TUNNEL = Traffic(4790, "10.0.0.2", "udp")
ROUTED = Traffic(None, "10.88.0.0/16", interface="podman+", is_routed=True)


@pytest.fixture
def ufw(tmp_path, monkeypatch):
    monkeypatch.setattr(firewall, "UFW_DIR", tmp_path)
    monkeypatch.setattr(firewall, "UFW_DEFAULTS", tmp_path / "defaults")

    def install(*rules, enabled="yes", policy="DROP"):
        (tmp_path / "ufw.conf").write_text(f"ENABLED={enabled}\n")
        (tmp_path / "defaults").write_text(f'DEFAULT_INPUT_POLICY="{policy}"\nDEFAULT_FORWARD_POLICY="DROP"\n')
        (tmp_path / "user.rules").write_text("".join(f"### tuple ### {rule}\n" for rule in rules))

    return install


def test_active_ufw_needs_a_command_for_each_kind_of_traffic(ufw):
    ufw()
    assert firewall.instructions("the calls", [QUERIES, TUNNEL, ROUTED]).splitlines() == [
        "ufw blocks the calls. Run:",
        "  ufw allow in on docker0 to any port 53",
        "  ufw allow from 10.0.0.2 to any port 4790 proto udp",
        "  ufw route allow in on podman+",
    ]


def test_missing_disabled_or_open_ufw_needs_no_command(ufw):
    assert firewall.instructions("the calls", [QUERIES]) == ""
    ufw(enabled="no")
    assert firewall.missing_commands([QUERIES]) == []
    ufw(policy="ACCEPT")
    assert firewall.missing_commands([QUERIES, ROUTED]) == [ROUTED.command()]


@pytest.mark.parametrize(
    ("traffic", "rules"),
    [
        (QUERIES, ["allow any 53 0.0.0.0/0 any 0.0.0.0/0 in_docker0"]),
        (QUERIES, ["allow_log any any 0.0.0.0/0 any 0.0.0.0/0 in_docker+ comment=6869"]),
        (QUERIES, ["allow any 53 10.0.0.2 any 172.16.0.0/12 in"]),
        (QUERIES, ["allow any 53 0.0.0.0/0 any 0.0.0.0/0 DNS - in"]),
        (QUERIES, ["allow tcp 22,53 0.0.0.0/0 any 0.0.0.0/0 in", "allow udp 50:60 0.0.0.0/0 any 0.0.0.0/0 in"]),
        (TUNNEL, ["allow any any 0.0.0.0/0 any 10.0.0.0/24 in"]),
        (ROUTED, ["route:allow any any 0.0.0.0/0 any 0.0.0.0/0 in_podman+!out_eth0"]),
    ],
)
def test_rule_of_the_operator_is_recognized(ufw, traffic, rules):
    ufw(*rules)
    assert firewall.missing_commands([traffic]) == []


@pytest.mark.parametrize(
    "rule",
    [
        "allow any any 0.0.0.0/0 any 10.0.0.0/24 in",
        "allow any 53 0.0.0.0/0 any 0.0.0.0/0 in_eth0",
        "allow any 53 0.0.0.0/0 any 0.0.0.0/0 out",
        "allow any 53 ::/0 any ::/0 in",
        "allow tcp 53 0.0.0.0/0 any 0.0.0.0/0 in",
        "allow any 5353 0.0.0.0/0 any 0.0.0.0/0 in",
        "allow any damaged 0.0.0.0/0 any 0.0.0.0/0 in",
        "deny any 53 0.0.0.0/0 any 0.0.0.0/0 in",
        "route:allow any 53 0.0.0.0/0 any 0.0.0.0/0 in",
    ],
)
def test_rule_for_other_traffic_does_not_count(ufw, rule):
    ufw(rule)
    assert firewall.missing_commands([QUERIES]) == [QUERIES.command()]
