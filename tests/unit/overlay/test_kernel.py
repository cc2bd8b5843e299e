"""When the overlay changes the kernel's configuration. The programs that it runs are stand-ins."""

from __future__ import annotations

import json

import pytest
from msgspec.structs import replace

from discovery.overlay import conntrack, kernel, rules
from discovery.overlay.plan import Plan, Tunnel
from discovery.overlay.targets import Attachment, Target
from discovery.reserved_keys.overlay_blocks import OverlayHost

TUNNEL = Tunnel("10.210.0.0/16", OverlayHost("n1", "10.0.0.1", "10.210.1.0/24"))
PLAN = Plan(TUNNEL, {"10.210.1.2": Target((Attachment("docker0", "172.17.0.2"),))})
ACCEPT = "-m mark --mark 0x1000/0x1000 -m conntrack --ctorigdst 10.210.0.0/16 -j ACCEPT"

LINKS = "ip -json -details address show"
ROUTES = "ip -json -4 route show table all"
FORWARDING = "bridge -json fdb show dev discovery0"
FIREWALL = "iptables -w 5 -S"
TABLE = "nft list table ip discovery_overlay"
SET_TABLES = "nft -f -"
SET_PORTS = "ip -force -batch -"
SET_LINK = "ip -batch -"
SET_FORWARDING = "bridge -batch -"
FORGET_FLOWS = "conntrack"


class Programs:
    """Stand-ins that answer queries from ``outputs``, and record every other command with its input."""

    def __init__(self):
        self.kernel = kernel.Kernel()
        self.outputs = {f"nft list table {table}": "" for table in rules.TABLES}
        self.outputs |= {LINKS: "[]", ROUTES: "[]", FORWARDING: "[]", FIREWALL: f"-A FORWARD {ACCEPT}\n"}
        self.count(offered=0, passed=0)
        self.failing = set()
        self.changes = {}

    def count(self, offered, passed):
        self.outputs[TABLE] = f"offered packets {offered} bytes 0 passed packets {passed} bytes 0"

    def set_links(self, **groups):
        links = [{"ifname": name, "mtu": 1500, "master": "docker0", "group": group} for name, group in groups.items()]
        self.outputs[LINKS] = json.dumps(links)

    def run(self, command, stdin=""):
        if command in self.failing:
            raise kernel.CommandFailed(command)
        if command == SET_TABLES:
            self.failing.discard(TABLE)
        if command in self.outputs:
            return self.outputs[command]
        self.changes[command] = stdin
        return ""

    def apply(self, plan=PLAN):
        self.changes = {}
        self.kernel.apply(plan, kernel.observe())
        return list(self.changes)


@pytest.fixture
def programs(monkeypatch):
    programs = Programs()
    monkeypatch.setattr(kernel, "_run", programs.run)
    monkeypatch.setattr(kernel, "_find", lambda program: program)
    monkeypatch.setattr(conntrack, "forget_stale_flows", lambda plan: programs.run(FORGET_FLOWS))
    return programs


def test_rules_are_in_place_before_ports_and_the_tunnel_open(programs):
    programs.set_links(veth1="default")
    programs.outputs[FORWARDING] = json.dumps([{"mac": "former", "dst": "10.0.0.9"}, {"mac": "own"}])
    assert programs.apply() == [SET_TABLES, FORGET_FLOWS, SET_PORTS, SET_LINK, SET_FORWARDING]
    assert programs.changes[SET_TABLES] == rules.tables(PLAN)
    assert programs.changes[SET_FORWARDING] == "fdb delete former dev discovery0\n"


def test_only_what_the_plan_changes_is_applied(programs):
    programs.apply()
    programs.count(offered=5, passed=5)
    assert programs.apply() == []
    assert programs.apply(Plan(TUNNEL)) == [SET_TABLES, FORGET_FLOWS]

    peer = OverlayHost("n2", "10.0.0.2", "10.210.2.0/24")
    assert SET_LINK in programs.apply(Plan(replace(TUNNEL, peers=(peer,))))


@pytest.mark.parametrize(
    ("query", "output", "repair"),
    [
        (TABLE, "", [SET_TABLES, FORGET_FLOWS]),
        (FIREWALL, "", [f"iptables -w 5 -I FORWARD {ACCEPT}", SET_TABLES, FORGET_FLOWS]),
        (LINKS, '[{"ifname": "discovery0", "mtu": 1000}]', [SET_LINK]),
        (ROUTES, '[{"dst": "10.210.9.0/24", "dev": "discovery0"}]', [SET_LINK]),
        (ROUTES, '[{"dst": "10.9.9.0/24", "dev": "eth0"}]', []),
    ],
)
def test_change_by_another_program_is_repaired(programs, query, output, repair):
    programs.apply()
    programs.outputs[query] = output
    assert programs.apply() == repair


def test_deleted_table_is_restored(programs):
    programs.apply()
    programs.failing = {TABLE}
    assert programs.apply() == [SET_TABLES, FORGET_FLOWS]


@pytest.mark.parametrize("next_plan", [PLAN, Plan(TUNNEL)])
def test_tables_are_replaced_after_a_change_that_failed_halfway(programs, next_plan):
    programs.apply()
    programs.failing = {FORGET_FLOWS}
    with pytest.raises(kernel.CommandFailed):
        programs.apply(Plan(TUNNEL))
    programs.failing = set()
    assert programs.apply(next_plan) == [SET_TABLES, FORGET_FLOWS]


def test_missing_iptables_and_a_vanished_port_are_not_failures(programs):
    programs.set_links(veth1="default")
    programs.failing = {FIREWALL, SET_PORTS}
    assert SET_LINK in programs.apply()
    assert programs.apply() == []


def test_accept_rule_moves_to_dockers_chain_without_a_gap(programs):
    programs.outputs[FIREWALL] += "-A FORWARD -j DOCKER-USER\n-A FORWARD -j ACCEPT\n"
    changes = [command for command in programs.apply() if command.startswith("iptables")]
    assert changes == [f"iptables -w 5 -I DOCKER-USER {ACCEPT}", f"iptables -w 5 -D FORWARD {ACCEPT}"]


def test_each_dropped_call_counts_once(programs):
    programs.apply()
    for offered, dropped in [(11, 0), (12, 2), (12, 2), (15, 5), (15, 5)]:
        programs.count(offered, passed=10)
        programs.apply()
        assert programs.kernel.dropped_calls == dropped

    programs.apply(Plan(TUNNEL))  # new tables have new counters
    programs.count(offered=2, passed=0)
    programs.apply(Plan(TUNNEL))
    assert programs.kernel.dropped_calls == 7


def test_removal_closes_the_tunnel_before_it_deletes_the_rules(programs):
    programs.set_links(discovery0="default")
    kernel.remove()
    assert list(programs.changes) == ["ip link delete discovery0", f"iptables -w 5 -D FORWARD {ACCEPT}", SET_TABLES]
    assert programs.changes[SET_TABLES] == rules.DELETE_TABLES


def test_removal_resets_only_the_device_group_of_the_overlay(programs):
    programs.set_links(veth1="4790", veth2="7", veth3="default")
    kernel.remove()
    assert programs.changes[SET_PORTS] == "link set dev veth1 group 0\n"
    assert "ip link delete discovery0" not in programs.changes


def test_missing_program_is_reported_with_its_package(programs, monkeypatch):
    assert kernel.missing_program() is None
    monkeypatch.setattr(kernel, "_find", {"ip": "ip", "bridge": "bridge"}.get)
    assert "nftables" in kernel.missing_program().remedy


def test_failure_of_a_program_has_its_message(tmp_path, monkeypatch):
    script = tmp_path / "ip"
    monkeypatch.setattr(kernel, "_find", lambda program: str(script))
    with pytest.raises(kernel.CommandFailed, match="cannot run ip"):
        kernel.observe()

    script.write_text("#!/bin/sh\necho not permitted >&2\nexit 1\n")
    script.chmod(0o700)
    with pytest.raises(kernel.CommandFailed, match="not permitted"):
        kernel.observe()
