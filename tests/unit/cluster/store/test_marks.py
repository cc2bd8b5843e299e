"""Marks in the state machine: who gets one, what ends it, and what it must leave alone."""

import msgspec
import pytest
from msgspec.structs import replace

from discovery.base import command as c
from discovery.base import feature_levels, limits
from discovery.base.model import Check, Checks, Instance, Verdict
from discovery.base.reserved_keys import core_keys
from discovery.base.reserved_keys.agents import SETTINGS_KEY, ClusterSettings, liveness_key
from discovery.cluster.store import Store

WEB = Instance("default", "web", "a", ("10.0.0.1",), host="e1", inherits_host=True)
NAMES = ("default", "web", "a")
NODE = core_keys.NODES + "e1"
AGENT_LEASE = 101
BOTH = ("host", "port")
OFF = c.Put(SETTINGS_KEY, ClusterSettings(suspects=False).encode())


def agent(name, lease):
    node = msgspec.json.encode({"name": name, "address": "10.0.0.1", "role": "edge"})
    puts = (c.Put(core_keys.NODES + name, node), c.Put(liveness_key(name), b"", lease))
    return c.Batch(c.Guards(), (c.Grant(lease, 12_000),), puts)


def register(ttl_ms=None, **fields):
    return c.Register(replace(WEB, **fields), True, ttl_ms, True, 0, 0, 7)


def batch(change):
    return c.Batch(c.Guards(), instances=(change,))


def stored(log):
    return log.store.instance(*NAMES)


def closed(log, host="e1"):
    return c.MarkPorts(host, (c.PortState(*NAMES, stored(log).mod_revision, True),))


def mark(log):
    log(c.MarkHost("e1", True, log.store.revision))
    log(closed(log))


def history(store):
    return [f"{event.id} {event.kind} {event.detail}" for event in store.mark_events()]


@pytest.fixture
def log(new_log):
    log = new_log()
    for command in (c.StartHistory("h1"), agent("e1", AGENT_LEASE), agent("e2", 102), register()):
        assert isinstance(log(command), c.Written)
    return log


def report(log, finding):
    return c.MarkPorts("e1", (c.PortState.of(NAMES, stored(log).mod_revision, finding),))


@pytest.mark.parametrize(("finding", "left"), [("port", "port_unconfirmed"), ("queue", ""), ("probe", "")])
def test_only_a_refusal_stays_marked_while_the_agent_is_away(log, finding, left):
    log(report(log, finding))
    assert stored(log).spec.suspect == finding

    log(c.Revoke(AGENT_LEASE))

    assert stored(log).spec.suspect == left
    assert Store.load(log.store.snapshot().chunks()).instance(*NAMES) == stored(log)


def test_agent_that_returns_confirms_the_refusal(log):
    log(report(log, "port"))
    log(c.Revoke(AGENT_LEASE))
    log(agent("e1", 103))
    assert stored(log).spec.suspect == "port_unconfirmed"

    log(report(log, "port"))

    assert stored(log).spec.suspect == "port"


def test_doubt_is_an_ordinary_mark_for_an_older_edge_and_needs_newer_nodes(log):
    command = report(log, "queue")
    log(command)

    assert stored(log).spec.marks == ("port",)
    assert c.format_level(command) == feature_levels.DOUBTS
    assert c.format_level(report(log, "port")) == feature_levels.MARKS


def test_mark_changes_only_the_marks_their_time_and_the_revision(log):
    log(register(ttl_ms=15_000))
    store = log.store
    before = stored(log)
    lease = store.lease(before.lease)
    events = store.events()
    audit = list(store.audit.records())
    serial = store.serial

    mark(log)

    assert stored(log) == replace(
        before, spec=replace(WEB, marks=BOTH), mod_revision=store.revision, marked_ms=log.time_ms
    )
    assert store.lease(before.lease) == lease
    assert store.events() == events
    assert list(store.audit.records()) == audit
    assert store.serial == serial
    assert not store.has_deletable_key(core_keys.SUSPECTS)


@pytest.mark.parametrize(
    ("command", "left"),
    [
        pytest.param(c.MarkHost("e1", False), ("port",), id="host returns"),
        pytest.param(agent("e1", 103), ("port",), id="agent registers"),
        pytest.param(c.Delete(core_keys.SUSPECTS + "e1"), ("port",), id="key is deleted"),
        pytest.param(c.Revoke(AGENT_LEASE), BOTH, id="agent fails"),
        pytest.param(c.Delete(NODE), (), id="agent is removed"),
        pytest.param(c.Put(NODE, b'{"role":"edge","left":true}'), (), id="agent has left"),
        pytest.param(OFF, (), id="setting is turned off"),
        pytest.param(register(ttl_ms=15_000), (), id="new holder"),
        pytest.param(register(tags=("v2",)), (), id="new registration"),
        pytest.param(batch(register(tags=("v2",))), (), id="new Consul registration"),
        pytest.param(register(), ("port",), id="repeated registration"),
        pytest.param(batch(register()), ("port",), id="repeated Consul registration"),
        pytest.param(batch(register(warning=True, marks=BOTH)), BOTH, id="Consul check result"),
        pytest.param(batch(register(addresses=("10.0.0.2",), marks=BOTH)), (), id="inherited address changes"),
        pytest.param(c.SetStatus(*NAMES, "not_ready"), BOTH, id="status"),
        pytest.param(c.SetHold(*NAMES, "weight", "start", 3), BOTH, id="hold"),
        pytest.param(agent("e2", 103), BOTH, id="another agent registers"),
    ],
)
def test_marks_that_are_left_after_a_command(log, command, left):
    mark(log)
    marked_ms = log.time_ms
    log.time_ms += 1

    assert isinstance(log(command), c.Written)

    loaded = Store.load(log.store.snapshot().chunks())
    assert stored(log).spec.marks == left
    assert (NAMES in log.store.suspects) == bool(left)
    assert loaded.instance(*NAMES).marked_ms == (marked_ms if left else 0)
    assert loaded.mark_events()[-1].kind == ("suspect" if left else "cleared")
    assert loaded.digest() == log.store.digest()
    assert loaded.suspects == log.store.suspects
    assert loaded.suspect_hosts == log.store.suspect_hosts
    assert loaded.host_instances("e1") == [stored(log)]


def test_check_result_keeps_marks_and_a_move_ends_them(log):
    mark(log)

    log(c.ReportChecks((Verdict(*NAMES, stored(log).mod_revision, "warning"),)))
    assert stored(log).spec.marks == BOTH

    log(c.Relocate((c.Relocation(*NAMES, stored(log).mod_revision, "e2", ""),)))
    assert stored(log).spec.marks == ()
    assert log.store.host_instances("e1") == []


def test_edge_follows_marks(log):
    edge = Store.load(log.store.snapshot().chunks())
    mark(log)
    change_sets = log.store.changes_since(edge.revision)

    edge.follow(change_sets, log.store.beside(change_sets))

    assert edge.instance(*NAMES) == stored(log)
    assert edge.suspects == {NAMES}
    assert history(edge) == ["a suspect host"]
    assert edge.suspect_hosts == log.store.suspect_hosts


def test_registration_cannot_set_a_mark(log):
    log(register(marks=BOTH, tags=("v2",)))

    assert not log.store.suspects


@pytest.mark.parametrize(
    "fields",
    [{"addresses": ("10.9.9.9",)}, {"host": "", "node": "e1", "inherits_host": False}, {"host": "e2"}],
    ids=["external database", "remote Consul client", "other host"],
)
def test_host_mark_skips_instances_that_run_elsewhere(log, fields):
    log(register(**fields))

    log(c.MarkHost("e1", True, log.store.revision))

    assert list(log.store.suspect_hosts) == ["e1"]
    assert not log.store.suspects


def test_late_marks_are_ignored(log):
    late_host = c.MarkHost("e1", True, log.store.revision)
    late_port = closed(log)
    log(late_host)
    log(c.MarkHost("e1", False))

    assert not log(late_host).changed
    assert not log(late_port).changed


def test_only_a_live_agent_marks_its_own_ports(log):
    assert not log(closed(log, "e2")).changed

    log(c.Revoke(AGENT_LEASE))
    assert not log(closed(log)).changed


def test_nothing_is_marked_while_the_setting_is_off(log):
    log(OFF)

    mark(log)

    assert not log.store.suspects
    assert not log.store.suspect_hosts


def test_restore_brings_back_no_marks(log):
    log(register(ttl_ms=15_000))
    mark(log)
    snapshot = log.store.snapshot()

    log(c.Stage(5, 0, b"".join(snapshot.content()), snapshot.level(), True))
    log(c.Switch(5, 1, "h2", log.store.revision, log.store.serial, True))

    assert log.store.history == "h2"
    assert stored(log).spec == WEB
    assert stored(log).marked_ms == 0
    assert not log.store.suspects
    assert not log.store.suspect_hosts
    assert Store.load(log.store.snapshot().chunks()).digest() == log.store.digest()


@pytest.mark.parametrize(
    ("fields", "is_marked"),
    [
        pytest.param({"ttl_ms": 15_000}, True, id="sends heartbeats"),
        pytest.param({"ttl_ms": 15_000, "checks": Checks("e1", (Check("tcp", 80),))}, False, id="only checked there"),
        pytest.param({"node": "e1", "local": True}, True, id="local Consul client"),
        pytest.param({"follows_host": True}, True, id="follows the host"),
        pytest.param({"inherits_host": False}, True, id="names the host"),
    ],
)
def test_host_mark_of_an_instance_with_another_address(log, fields, is_marked):
    assert log(register(addresses=("10.9.9.9",), **fields)).changed

    log(c.MarkHost("e1", True, log.store.revision))

    assert stored(log).spec.is_suspect == is_marked


@pytest.mark.parametrize("address", ["10.0.0.1", "10.1.0.1"])
def test_host_mark_covers_every_address_of_the_host(log, address):
    node = {"name": "e1", "address": "10.0.0.1", "role": "edge", "network": {"addresses": ["10.1.0.1"]}}
    log(c.Put(NODE, msgspec.json.encode(node)))
    log(register(addresses=("10.9.9.9", address)))

    log(c.MarkHost("e1", True, log.store.revision))

    assert stored(log).spec.is_suspect


def test_host_mark_must_be_newer_than_the_registration_of_the_agent(log):
    late = c.MarkHost("e1", True, log.store.revision)
    log(agent("e1", 103))

    assert not log(late).changed
    assert log(c.MarkHost("e1", True, log.store.revision)).changed


def test_failed_agent_is_marked_once(log):
    log(c.Revoke(AGENT_LEASE))

    log(c.MarkHost("e1", True, log.store.revision))
    assert log.store.suspect_hosts == {"e1": log.time_ms}

    log.time_ms += 1
    assert not log(c.MarkHost("e1", True, log.store.revision)).changed


def test_only_agents_are_marked(log, refused):
    log(c.Put(core_keys.NODES + "external", b'{"name":"external","address":"10.0.0.9"}'))

    assert not log(c.MarkHost("external", True, log.store.revision)).changed
    assert not log(c.MarkHost("unknown", True, log.store.revision)).changed
    refused(c.MarkHost("x" * (limits.INSTANCE_NODE_CHARS_MAX + 1), True), "invalid_input")


def test_last_report_of_a_port_counts_even_after_one_that_is_skipped(log):
    mark(log)
    gone = c.PortState("default", "web", "gone", 1, True)
    [still_closed] = closed(log).ports

    log(c.MarkPorts("e1", (gone, still_closed, replace(still_closed, is_closed=False))))

    assert stored(log).spec.marks == ("host",)


def test_ports_of_one_command_are_bounded(log, refused):
    most = closed(log).ports * limits.VERDICTS_PER_COMMAND_MAX

    refused(c.MarkPorts("e1", most + closed(log).ports), "invalid_input")
    assert log(c.MarkPorts("e1", most)).changed


def test_return_of_an_unmarked_host_changes_nothing(log):
    assert not log(c.MarkHost("e1", False, log.store.revision)).changed


def test_each_change_of_the_reason_is_an_event(log):
    log(closed(log))
    log(c.Revoke(AGENT_LEASE))
    log(register(tags=("v2",)))

    assert history(log.store) == ["a suspect port", "a suspect port_unconfirmed", "a cleared port_unconfirmed"]


def test_flapping_mark_displaces_only_its_own_events(log, monkeypatch):
    monkeypatch.setattr(limits, "MARK_EVENTS_PER_INSTANCE_MAX", 2)
    monkeypatch.setattr(limits, "MARK_EVENTS_MAX", 4)
    log(register(id="b", host="e2"))
    log(c.MarkHost("e2", True, log.store.revision))

    for _ in range(5):
        log(c.MarkHost("e1", True, log.store.revision))
        log(c.MarkHost("e1", False))

    assert history(log.store) == ["b suspect host", "a suspect host", "a cleared host"]


def test_silent_host_with_many_instances_does_not_displace_a_closed_port(log, monkeypatch):
    monkeypatch.setattr(limits, "MARK_EVENTS_MAX", 3)
    for id in "bcdef":
        log(register(id=id, host="e2"))
    log(closed(log))

    log(c.MarkHost("e2", True, log.store.revision))

    assert history(log.store) == ["a suspect port", "e suspect host", "f suspect host"]


def test_events_keep_the_name_of_a_container_through_a_snapshot(log):
    log(register(meta=(("container.name", "shop-web-1"),)))
    mark(log)

    loaded = Store.load(log.store.snapshot().chunks())

    container = ("shop-web-1", WEB.addresses[0])
    assert loaded.events()[-1].container == container
    assert loaded.mark_events()[-1].container == container
