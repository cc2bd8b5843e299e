"""The manual's table of states and events, and the bounds and the upgrade of holds."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from discovery import feature_levels, limits
from discovery.command import (
    Delete,
    Evict,
    Grant,
    Put,
    ReportChecks,
    Revoke,
    SetHold,
    SetHostMaintenance,
    SetStatus,
    Stage,
    Switch,
    Written,
)
from discovery.model import CONTAINER_ID, Check, Checks, Verdict
from discovery.store import Store
from discovery.store.snapshot.writer import NODE_ONLY
from discovery.traffic import holds

WEB = ("default", "web", "web-0")
COLUMNS = {"drain": 1, "host_drain": 1, "maintenance": 2, "host_maintenance": 3, "weight": 4}
CHECKS = Checks("n1", (Check("tcp", 80),))


def record(log):
    return log.store.instance(*WEB)


def status(log):
    return record(log).spec.status


def register(log, id="web-0", **fields):
    return log.register(id, **{"host": "e1", **fields})


def change(log, kind, action="start", **fields):
    if kind == "host_maintenance":
        result = log(SetHostMaintenance("e1", action == "start", **fields))
    else:
        result = log(SetHold(*WEB, kind, action, 7, **fields))
    assert isinstance(result, Written), result


def expire(log):
    lease = log.store.lease(record(log).lease)
    log(Evict(1, ((lease.id, lease.version, None),)))
    return lease.id


def judge(log, to):
    log(ReportChecks((Verdict(*WEB, record(log).mod_revision, to),)))


def fail_and_pass(log):
    judge(log, "not_ready")
    judge(log, "ready")


def move_container(log):
    lease = register(log, holder=record(log).lease, meta=((CONTAINER_ID, "c"),)).lease.id
    log.deregister(holder=lease)
    log.deregister(holder=lease)  # the response was lost
    register(log, holder=lease, status="ready", addresses=("10.9.9.9",))


def restart(log, **fields):
    log.deregister(holder=record(log).lease)
    register(log, **fields)


def reboot(log):
    expire(log)
    register(log)


def return_late(log):
    lease = expire(log)
    log.time_ms += limits.DRAIN_RETENTION_MS
    register(log, holder=lease)


def restore(log):
    snapshot = log.store.snapshot()
    log.store = Store()
    log(Stage(1, 0, b"".join(snapshot.content()), snapshot.level()))
    assert log(Switch(1, 1, "restored", snapshot.head.revision, 10)).changed
    register(log, holder=expire(log))


NEIGHBOR = "Another instance starts on the host"
EVENTS = {
    "The client reports a status": lambda log: log(SetStatus(*WEB, "ready", record(log).lease)),
    "A check fails or passes": fail_and_pass,
    "The same process registers again": lambda log: register(log, holder=record(log).lease, status="ready"),
    "The lease expires, and the same process returns": lambda log: register(log, holder=expire(log)),
    "A running container changes its address": move_container,
    "The process stops and deregisters, and starts again": restart,
    "The lease expires, and a new process registers, as after a reboot": reboot,
    "A new process replaces the registration and gives a status": lambda log: register(log, status="ready"),
    "A new process replaces the registration and gives no status": register,
    "The instance returns after seven days": return_late,
    "The instance restarts on another host": lambda log: restart(log, host="e2"),
    NEIGHBOR: lambda log: register(log, "web-1"),
    "An operator sets `ready` or `not_ready` through the `status` route": lambda log: log(SetStatus(*WEB, "ready")),
    "A backup with the hold is restored": restore,
}


def manual_rows():
    page = (Path(__file__).parents[4] / "docs/reference/holds.md").read_text()
    table = page.partition("## States and events\n\n")[2].partition("\n\n")[0]
    return [line.strip("| ").split(" | ") for line in table.splitlines()[2:]]


def test_manual_has_every_event():
    assert [row[0] for row in manual_rows()] == list(EVENTS)


@pytest.mark.parametrize("kind", COLUMNS)
@pytest.mark.parametrize("row", manual_rows(), ids=lambda row: row[0])
def test_event_has_the_effect_that_the_manual_states(log, row, kind):
    register(log)
    change(log, kind)

    EVENTS[row[0]](log)

    spec = log.store.instance("default", "web", "web-1" if row[0] == NEIGHBOR else "web-0").spec
    applies = row[COLUMNS[kind]] in ("stays", "covered")
    assert spec.status == (holds.STATUS_OF.get(kind, "ready") if applies else "ready")
    assert spec.weight == (7 if applies and kind == "weight" else 1)


@pytest.mark.parametrize("ended", COLUMNS)
def test_ending_a_hold_ends_no_other(log, ended):
    register(log)
    for kind in COLUMNS:
        change(log, kind)
    change(log, ended, "end")
    assert set(record(log).spec.declared.holds) == COLUMNS.keys() - {ended}


@pytest.mark.parametrize("kind", holds.STATUS_OF)
class TestEndOfTheLastHold:
    @pytest.mark.parametrize("own", ["ready", "not_ready", "draining", "maintenance"])
    def test_reveals_the_report_of_the_client(self, log, kind, own):
        lease = register(log).lease.id
        change(log, kind)
        log(SetStatus(*WEB, own, lease))
        change(log, kind, "end")
        assert status(log) == own

    def test_reveals_a_check_that_failed_meanwhile(self, log, kind):
        register(log, checks=CHECKS)
        change(log, kind)
        judge(log, "not_ready")
        change(log, kind, "end")
        assert status(log) == "not_ready"

    def test_can_leave_the_instance_unready(self, log, kind):
        register(log)
        change(log, kind)
        change(log, kind, "end", is_unready=True)
        assert status(log) == "not_ready"

    @pytest.mark.parametrize(("checks", "expected"), [(None, "ready"), (CHECKS, "not_ready")])
    def test_releases_an_instance_that_was_registered_with_the_status(self, log, kind, checks, expected):
        register(log, status=holds.STATUS_OF[kind], checks=checks)
        change(log, kind, "end")
        assert status(log) == expected

    def test_leaves_a_stopping_or_paused_container(self, log, kind):
        register(log, status=holds.STATUS_OF[kind], meta=((CONTAINER_ID, "c"),))
        change(log, kind, "end")
        assert status(log) == holds.STATUS_OF[kind]

    @pytest.mark.parametrize("ttl_ms", [None, 15_000])
    def test_works_for_a_hold_from_before_the_upgrade(self, new_log, kind, ttl_ms):
        log = new_log(level=feature_levels.HOLDS - 1)
        register(log, ttl_ms=ttl_ms)
        log(SetStatus(*WEB, holds.STATUS_OF[kind]))
        log.level = feature_levels.HOLDS
        register(log, ttl_ms=ttl_ms, holder=record(log).lease)
        assert status(log) == holds.STATUS_OF[kind]
        change(log, kind, "end")
        assert status(log) == "ready"


@pytest.mark.parametrize("event", [restart, reboot, restore])
def test_maintenance_from_before_the_upgrade_lasts(new_log, event):
    log = new_log(level=feature_levels.HOLDS - 1)
    register(log)
    log(SetStatus(*WEB, "maintenance"))
    log.level = feature_levels.HOLDS
    event(log)
    assert status(log) == "maintenance"


def test_drain_does_not_hide_the_own_maintenance_of_an_instance(log):
    register(log, status="maintenance")
    change(log, "drain")
    assert status(log) == "maintenance"


def test_maintenance_is_refused_at_its_limit_but_a_drain_is_not(log, refused, monkeypatch):
    monkeypatch.setattr(limits, "MAINTENANCE_MAX", 1)
    register(log)
    register(log, "web-1")
    change(log, "maintenance")
    change(log, "host_maintenance")
    refused(SetHold("default", "web", "web-1", "maintenance", "start"), "conflict", "too many instances")
    refused(SetHostMaintenance("e2", True), "conflict", "too many hosts")
    assert log(SetHold("default", "web", "web-1", "drain", "start")).changed


def test_oldest_hold_without_an_instance_makes_room_unless_it_is_maintenance(log, monkeypatch):
    monkeypatch.setattr(limits, "DRAINS_RETAINED_MAX", 1)
    for id, kind in (("c", "maintenance"), ("b", "weight"), ("a", "weight")):
        log.time_ms += 1
        register(log, id)
        log(SetHold("default", "web", id, kind, "start"))
        log.deregister(id)
    assert [names[2] for names in log.store.held_instances()] == ["a", "c"]


def test_audit_trail_has_the_changes_that_no_status_shows(log):
    register(log)
    change(log, "maintenance")
    change(log, "drain")
    log.deregister()
    change(log, "maintenance", "end")
    assert [each.detail for each in sorted(log.store.audit.records(), key=lambda each: each.id)] == [
        "ready -> maintenance",
        "holds maintenance -> drain,maintenance",
        "holds drain,maintenance -> maintenance; the instance was deregistered",
        "holds maintenance -> none",
    ]


@pytest.mark.parametrize("value", [b"", b"\xff", b'{"holds":["x"]}', b'{"holds":["weight"],"weight":-1}'])
def test_damaged_record_counts_as_no_hold(log, value):
    log(Put("consul/hold/default/web/web-0", value))
    assert register(log).instance.spec.declared is None


@pytest.mark.parametrize("seed", range(10))
def test_node_and_edge_always_serve_what_the_holds_imply(log, seed):
    choose = random.Random(seed).choice
    register(log)
    edge = Store.load(log.store.snapshot().chunks(without=NODE_ONLY))
    for _ in range(40):
        change(log, choose(list(COLUMNS)), choose(["start", "end"]))
        choose([event for event in EVENTS.values() if event is not restore])(log)
        groups = [group for group in log.groups if group.revision > edge.revision]
        edge.follow(groups, log.store.beside(groups))
        log.store = Store.load(log.store.snapshot().chunks())
        for stored in log.store.all_instances():
            assert log.store.served(stored.spec) == stored.spec
            assert edge.served(stored.spec) == stored.spec


class Unscannable(dict):
    def __iter__(self):
        raise AssertionError("all holds were scanned")

    items = keys = values = __iter__


@pytest.mark.parametrize("kind", ["drain", "maintenance", "weight"])
@pytest.mark.parametrize("remove", [expire, lambda log: log.deregister()])
def test_removal_does_not_scan_all_holds(log, kind, remove):
    """Otherwise, stopping a drained fleet takes quadratic time."""
    register(log)
    change(log, kind)
    index = log.store._tables.keys.holds
    index.instances = Unscannable(index.instances)
    remove(log)
    change(log, kind, "end")
    assert not log.store.intent(*WEB).holds


def test_hold_lapses_if_the_expected_instance_never_registers(log):
    change(log, "drain", "expect")
    log.time_ms += limits.DRAIN_RETENTION_MS
    log(SetHold("default", "web", "web-1", "drain", "expect"))
    assert log.store.held_instances() == [("default", "web", "web-1")]


def test_repeated_host_maintenance_moves_to_the_new_address(log):
    register(log, host="", addresses=("10.0.0.1",))
    register(log, "web-1", host="", addresses=("10.0.0.2",))
    change(log, "host_maintenance", address="10.0.0.1")
    change(log, "host_maintenance", address="10.0.0.2")
    assert status(log) == "ready"
    assert log.store.instance("default", "web", "web-1").spec.status == "maintenance"


@pytest.mark.parametrize("kind", COLUMNS)
@pytest.mark.parametrize("host", ["e1", ""])
def test_instance_follows_direct_changes_of_a_hold_key(log, kind, host):
    free = register(log, host=host, addresses=("10.0.0.1",)).instance.spec
    change(log, kind, **({"address": "10.0.0.1"} if kind == "host_maintenance" else {}))
    held = record(log).spec
    [(key, stored)] = log.store.keys("consul/hold/")
    log(Delete("consul/", True))
    assert record(log).spec == free
    log(Grant(77, 60_000))
    log(Put(key, stored.value, 77))
    assert record(log).spec == held
    log(Revoke(77))
    assert record(log).spec == free
