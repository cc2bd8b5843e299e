"""When the overlay changes the kernel's configuration. The programs that it runs are stand-ins."""

import json
from ipaddress import IPv4Network
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from discovery.base.reserved_keys.overlay_blocks import OverlayHost
from discovery.containers.network.kernel import conntrack, control, nftables, routing, rules
from discovery.containers.network.model.host import HostState, Link, Route
from discovery.containers.network.model.plan import KernelPlan, Tunnel
from discovery.containers.network.model.targets import Attachment, Target

TUNNEL = Tunnel("10.210.0.0/16", OverlayHost("n1", "10.0.0.1", "10.210.1.0/24"))
PLAN = KernelPlan(TUNNEL, {"10.210.1.2": Target((Attachment("docker0", "172.17.0.2"),))})
ACCEPT = "-m mark --mark 0x1000/0x1000 -m conntrack --ctorigdst 10.210.0.0/16 -j ACCEPT"

FORWARDING = "bridge -json fdb show dev discovery0"
FIREWALL = "iptables -w 5 -S"
SET_TABLES = "nft -f -"
SET_PORTS = "ip -force -batch -"
SET_LINK = "ip -batch -"
SET_FORWARDING = "bridge -batch -"
FORGET_FLOWS = "conntrack"


class Programs:
    """Stand-ins that answer queries from ``outputs``, and record every other command with its input."""

    def __init__(self):
        self.kernel = control.Kernel()
        self.contents = "rules"
        self.generation = None  # without one, each change checks the tables
        self.outputs = {FORWARDING: "[]", FIREWALL: f"-A FORWARD {ACCEPT}\n"}
        self.count(offered=0, passed=0)
        self.state = HostState()
        self.failing = set()
        self.changes = {}

    def count(self, offered, passed):
        self.counters = {"offered": offered, "passed": passed, "called": 0}

    def add_port(self):
        self.state = HostState((Link("veth1", master="docker0"),))

    def run(self, command, stdin=""):
        if command in self.failing:
            raise control.CommandFailed(command)
        if command in self.outputs:
            return self.outputs[command]
        self.changes[command] = stdin
        return ""

    def apply(self, plan=PLAN):
        self.changes = {}
        self.kernel.apply(plan, control.observe())
        return list(self.changes)


@pytest.fixture
def programs(monkeypatch):
    programs = Programs()
    monkeypatch.setattr(control, "_run", programs.run)
    monkeypatch.setattr(control, "_find", lambda program: "/nowhere/xtables-nft-multi")
    monkeypatch.setattr(routing, "observe", lambda: programs.state)
    monkeypatch.setattr(nftables, "counters", lambda: programs.counters)
    monkeypatch.setattr(nftables, "delete_service_table", lambda: None)
    monkeypatch.setattr(
        conntrack, "forget_stale_flows", lambda plan, reached, moved=(): programs.run(FORGET_FLOWS, reached)
    )
    monkeypatch.setattr(conntrack, "_flows", lambda cidr, dump_filter: iter(()))  # every dump of flows needs root
    monkeypatch.setattr(nftables, "contents", lambda: programs.contents)
    monkeypatch.setattr(nftables, "generation", lambda: programs.generation)
    monkeypatch.setattr(nftables, "has_guard", lambda: bool(programs.contents))
    return programs


def test_rules_are_in_place_before_ports_and_the_tunnel_open(programs):
    programs.add_port()
    programs.outputs[FORWARDING] = json.dumps([{"mac": "former", "dst": "10.0.0.9"}, {"mac": "own"}])
    assert programs.apply() == [SET_TABLES, FORGET_FLOWS, SET_PORTS, SET_LINK, SET_FORWARDING]
    assert programs.changes[SET_TABLES] == rules.transaction(None, rules.ruleset(PLAN))
    assert programs.changes[SET_FORWARDING] == "fdb delete former dev discovery0\n"


def test_only_what_the_plan_changes_is_applied(programs):
    programs.apply()
    programs.count(offered=5, passed=5)
    assert programs.apply() == []
    assert programs.apply(KernelPlan(TUNNEL)) == [SET_TABLES, FORGET_FLOWS]
    assert programs.changes[FORGET_FLOWS] == {"172.17.0.2"}
    assert programs.apply() == [SET_TABLES]

    peer = OverlayHost("n2", "10.0.0.2", "10.210.2.0/24")
    assert SET_LINK in programs.apply(KernelPlan(replace(TUNNEL, peers=(peer,))))


def test_flows_are_read_when_a_peer_leaves_but_not_when_its_agent_fails(programs):
    peer = OverlayHost("n2", "10.0.0.2", "10.210.2.0/24")
    programs.apply(KernelPlan(replace(TUNNEL, peers=(peer,))))

    assert FORGET_FLOWS not in programs.apply(KernelPlan(replace(TUNNEL, peers=(replace(peer, alive=False),))))
    assert FORGET_FLOWS in programs.apply(KernelPlan(TUNNEL))


def test_reload_of_the_firewall_is_repaired(programs):
    programs.apply()
    programs.outputs[FIREWALL] = ""
    assert programs.apply() == [f"iptables -w 5 -I FORWARD {ACCEPT}", SET_TABLES, FORGET_FLOWS]


@pytest.mark.parametrize(
    ("state", "repair"),
    [
        (HostState((Link("discovery0", mtu=1000),)), [SET_LINK]),
        (HostState(routes=(Route(IPv4Network("10.210.9.0/24"), "discovery0"),)), [SET_LINK]),
        (HostState(routes=(Route(IPv4Network("10.9.9.0/24"), "eth0"),)), []),
    ],
)
def test_change_of_the_interface_is_repaired(programs, state, repair):
    programs.apply()
    programs.state = state
    assert programs.apply() == repair


def test_changed_table_is_restored(programs):
    programs.apply()
    programs.contents = "fewer rules"
    assert programs.apply() == [SET_TABLES, FORGET_FLOWS]
    assert programs.changes[FORGET_FLOWS] is None


def test_rules_that_vanish_at_once_do_not_count_as_installed(programs):
    programs.contents = ""
    with pytest.raises(OSError, match="removed the new rules"):
        programs.apply()


@pytest.mark.parametrize("next_plan", [PLAN, KernelPlan(TUNNEL)])
def test_tables_are_replaced_after_a_change_that_failed_halfway(programs, next_plan):
    programs.apply()
    programs.failing = {FORGET_FLOWS}
    with pytest.raises(control.CommandFailed):
        programs.apply(KernelPlan(TUNNEL))
    programs.failing = set()
    assert programs.apply(next_plan) == [SET_TABLES, FORGET_FLOWS]


def test_missing_iptables_and_a_vanished_port_are_not_failures(programs):
    programs.add_port()
    programs.failing = {FIREWALL, SET_PORTS}
    assert SET_LINK in programs.apply()
    assert programs.apply() == []


def test_each_dropped_call_counts_once(programs):
    programs.apply()
    for offered, dropped in [(11, 0), (12, 2), (12, 2), (15, 5), (15, 5)]:
        programs.count(offered, passed=10)
        programs.kernel.poll()
        assert programs.kernel.dropped_calls == dropped

    programs.apply(KernelPlan(replace(TUNNEL, mss=1000)))  # new tables have new counters
    programs.count(offered=2, passed=0)
    programs.kernel.poll()
    assert programs.kernel.dropped_calls == 7


def test_drops_during_a_reload_ask_for_a_repair_and_do_not_count(programs):
    programs.apply()
    programs.outputs[FIREWALL] = ""
    programs.count(offered=9, passed=0)

    assert programs.kernel.poll()
    assert programs.kernel.dropped_calls == 0


def test_only_legacy_iptables_is_polled(programs, monkeypatch):
    programs.generation = 1
    programs.apply()
    programs.apply()
    programs.outputs[FIREWALL] = ""
    assert not programs.kernel.poll()

    monkeypatch.setattr(control, "_find", lambda program: "/nowhere/xtables-legacy-multi")

    assert programs.kernel.poll()
    assert f"iptables -w 5 -I FORWARD {ACCEPT}" in programs.apply()


def test_rules_stay_while_the_tunnel_cannot_be_closed(monkeypatch):
    delete_tables = Mock()
    monkeypatch.setattr(routing, "delete_interface", Mock(side_effect=PermissionError))
    monkeypatch.setattr(nftables, "delete_tables", delete_tables)

    with pytest.raises(PermissionError):
        control.remove()

    delete_tables.assert_not_called()


def test_missing_program_is_reported_with_its_package(programs, monkeypatch):
    assert control.missing_program() is None
    monkeypatch.setattr(control, "_find", {"ip": "ip", "bridge": "bridge"}.get)
    assert "nftables" in control.missing_program().remedy


@pytest.mark.parametrize(
    ("script", "message"),
    [
        (None, "cannot run ip"),
        ("echo not permitted >&2; exit 1", "failed: not permitted"),
        ("exit 3", "failed: exit status 3"),
        ("kill -SEGV $$", "ended by a signal: Segmentation fault"),
        ("printf 'Error: Unknown device type.\\nCommand failed -:2\\n' >&2; exit 1", "`second`: Unknown device type"),
    ],
)
def test_failure_of_a_program_has_its_reason(tmp_path, monkeypatch, script, message):
    program = tmp_path / "ip"
    monkeypatch.setattr(control, "_find", lambda name: str(program))
    if script:
        program.write_text(f"#!/bin/sh\nulimit -c 0\n{script}\n")
        program.chmod(0o700)

    with pytest.raises(control.CommandFailed, match=message):
        control._batch("ip", ["first", "second"])


def test_forwarding_entries_are_set_again_although_no_event_reports_their_loss(programs, monkeypatch):
    plan = KernelPlan(replace(TUNNEL, peers=(OverlayHost("n2", "10.0.0.2", "10.210.2.0/24"),)))
    programs.apply(plan)
    assert not programs.kernel.poll()

    monkeypatch.setattr(control, "LINK_REFRESH_S", 0)

    assert programs.kernel.poll()
    assert SET_FORWARDING in programs.apply(plan)
