"""Which commands an operator must run for ufw. tests/drills/test_debian_names.py uses the real program."""

from ipaddress import ip_address, ip_network

import pytest

from discovery.cli.setup.firewall import check
from discovery.cli.setup.firewall import ufw as module
from discovery.cli.setup.firewall.traffic import DOCKER, PODMAN, UDP, Traffic

QUERIES = Traffic("queries", ip_network("172.17.0.0/16"), "docker0", 53, engine=DOCKER)
TUNNEL = Traffic("the tunnel", ip_network("10.0.0.0/24"), "eth0", 4790, UDP, senders=(ip_address("10.0.0.2"),))
ROUTED = Traffic("queries", ip_network("10.88.0.0/16"), "podman+", 53, engine=PODMAN, is_routed=True)


@pytest.fixture
def ufw(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "DIRECTORY", tmp_path)
    monkeypatch.setattr(module, "DEFAULTS", tmp_path / "defaults")
    monkeypatch.setattr(check, "FIREWALLS", {"ufw": module.read})

    def install(*rules, enabled="yes", policy="DROP"):
        (tmp_path / "ufw.conf").write_text(f"ENABLED={enabled}\n")
        (tmp_path / "defaults").write_text(f'DEFAULT_INPUT_POLICY="{policy}"\nDEFAULT_FORWARD_POLICY="DROP"\n')
        (tmp_path / "user.rules").write_text("".join(f"### tuple ### {rule}\n" for rule in rules))

    return install


def missing_commands(*needed):
    return [command for blocked in check.blocked(needed) for command in blocked.commands]


def test_active_ufw_needs_a_command_for_each_kind_of_traffic(ufw):
    ufw()
    [blocked] = check.blocked([QUERIES, TUNNEL, ROUTED])
    assert blocked.instructions().splitlines() == [
        "ufw lacks rules for queries and the tunnel. Run:",
        "  ufw allow in on docker0 to any port 53",
        "  ufw allow from 10.0.0.0/24 to any port 4790 proto udp",
        "  ufw route allow in on podman+ to any port 53",
    ]


def test_missing_disabled_or_open_ufw_needs_no_command(ufw):
    assert missing_commands(QUERIES) == []
    ufw(enabled="no")
    assert missing_commands(QUERIES) == []
    ufw(policy="ACCEPT")
    assert missing_commands(QUERIES, ROUTED) == ["ufw route allow in on podman+ to any port 53"]


def test_rules_that_cannot_be_read_give_a_warning(ufw, capsys):
    ufw()
    module.DEFAULTS.unlink()
    assert missing_commands(QUERIES) == []
    assert "cannot check the rules of ufw" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("traffic", "rules"),
    [
        (QUERIES, ["allow any 53 0.0.0.0/0 any 0.0.0.0/0 in_docker0"]),
        (QUERIES, ["allow_log any any 0.0.0.0/0 any 0.0.0.0/0 in_docker+ comment=6869"]),
        (QUERIES, ["allow any 53 10.0.0.2 any 172.16.0.0/12 in"]),
        (QUERIES, ["allow any 53 0.0.0.0/0 any 0.0.0.0/0 DNS - in"]),
        (QUERIES, ["allow tcp 22,53 0.0.0.0/0 any 0.0.0.0/0 in", "allow udp 50:60 0.0.0.0/0 any 0.0.0.0/0 in"]),
        (TUNNEL, ["allow any any 0.0.0.0/0 any 10.0.0.0/24 in"]),
        (TUNNEL, ["allow udp 4790 0.0.0.0/0 any 10.0.0.2 in_eth0"]),
        (ROUTED, ["route:allow any any 0.0.0.0/0 any 0.0.0.0/0 in_podman+!out_eth0"]),
    ],
)
def test_rule_of_the_operator_is_recognized(ufw, traffic, rules):
    ufw(*rules)
    assert missing_commands(traffic) == []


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
    assert missing_commands(QUERIES) == ["ufw allow in on docker0 to any port 53"]
