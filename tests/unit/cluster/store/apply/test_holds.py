"""The manual's table of states and events, and the bounds and the upgrade of holds."""

import random
from pathlib import Path

import pytest

from discovery.base import feature_levels, limits
from discovery.base.command import (
    Delete,
    Evict,
    Grant,
    Put,
    PutToken,
    ReportChecks,
    Revoke,
    Sender,
    SetHold,
    SetHostMaintenance,
    SetStatus,
    Stage,
    Switch,
    Written,
    encode,
)
from discovery.base.model import Check, Checks, Mirror, Token, Verdict
from discovery.base.reserved_keys import catalog_names, core_keys
from discovery.base.traffic import holds, meta_keys
from discovery.base.traffic.reach import CONTAINER_ID
from discovery.cluster.store import Store
from discovery.cluster.store.snapshot.writer import NODE_ONLY

WEB = ("default", "web", "web-0")
COLUMNS = {"drain": 1, "host_drain": 1, "maintenance": 2, "host_maintenance": 3, "weight": 4}
CHECKS = Checks("n1", (Check("tcp", 80),))
MIRROR = Mirror("consul/old")
CONTAINER = ((CONTAINER_ID, "c"),)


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
    lease = register(log, holder=record(log).lease, meta=CONTAINER).lease.id
    log.deregister(holder=lease)
    log.deregister(holder=lease)  # the response was lost
    register(log, holder=lease, status="ready", addresses=("10.9.9.9",))


def announce(log):
    register(log, sender=Sender("10.0.0.7", is_new=True))


def repeat(log):
    register(log, status="ready", sender=Sender("10.0.0.7"))
    repeat_permanent(log)


def repeat_permanent(log):
    register(log, ttl_ms=None)
    register(log, ttl_ms=None, status="ready")
    register(log)  # the other events need a lease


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
    log(Stage(1, 0, b"".join(snapshot.content())))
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
    "A [new process](#the-same-process) replaces the registration": announce,
    "A registration is repeated, with any status": repeat,
    "The instance returns after seven days": return_late,
    "The instance restarts on another host": lambda log: restart(log, host="e2"),
    NEIGHBOR: lambda log: register(log, "web-1"),
    "An operator sets `ready` or `not_ready` through the `status` route": lambda log: log(SetStatus(*WEB, "ready")),
    "A backup with the hold is restored": restore,
}


def manual_rows():
    page = (Path(__file__).parents[5] / "docs/reference/holds.md").read_text()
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
    effect = row[COLUMNS[kind]]
    applies = effect in ("stays", "covered", "ends if that route started it")
    applies |= effect == "only the drain ends" and kind == "host_drain"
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
        is_for_whole_host = kind.startswith("host_")
        assert status(log) == (holds.STATUS_OF[kind] if is_for_whole_host else expected)

    def test_leaves_a_stopping_or_paused_container(self, log, kind):
        register(log, status=holds.STATUS_OF[kind], meta=CONTAINER)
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


@pytest.mark.parametrize(
    "value",
    [
        b"",
        b"\xff",
        b'{"holds":["x"]}',
        b'{"holds":["weight"],"weight":-1}',
        b'{"holds":["weight"],"weight":65536}',
        b'{"holds":["drain","drain"]}',
        b'{"holds":["drain"],"since_ms":-1}',
        b'{"holds":["drain"],"since_ms":999999999999999}',
    ],
)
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
        change_sets = [change_set for change_set in log.change_sets if change_set.revision > edge.revision]
        edge.follow(change_sets, log.store.beside(change_sets))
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
    assert record(log).spec == held
    log(Delete("consul/hold/", True))
    assert record(log).spec == free
    log(Grant(77, 60_000))
    log(Put(key, stored.value, 77))
    assert record(log).spec == held
    log(Revoke(77))
    assert record(log).spec == free


def intent(log):
    return log.store.intent(*WEB)


def audit(log):
    return sorted(log.store.audit.records(), key=lambda each: each.id)


def register_through_consul(log, **fields):
    log(Put(core_keys.key(catalog_names.SERVICES, "web", "web-0"), b"{}"))
    return register(log, **fields)


class TestRequests:
    @pytest.mark.parametrize(
        ("command", "code"),
        [
            (SetHold("default", "", "web-0", "drain", "expect"), "invalid_input"),
            (SetHold(*WEB, "host_maintenance", "start"), "invalid_input"),
            (SetHold(*WEB, "weight", "start", -1), "invalid_input"),
            (SetHold(*WEB, "weight", "start", 65536), "invalid_input"),
            (SetHold("default", "web", "unknown", "drain", "start"), "not_found"),
            (SetHostMaintenance("x" * (limits.INSTANCE_NODE_CHARS_MAX + 1), True), "invalid_input"),
        ],
    )
    def test_bad_one_is_refused(self, log, refused, command, code):
        register(log)
        refused(command, code)

    @pytest.mark.parametrize("weight", [0, 65535])
    def test_weight_can_be_changed_and_outlasts_other_holds(self, log, weight):
        register(log)
        change(log, "weight")
        result = log(SetHold(*WEB, "weight", "start", weight))
        assert result.instance == record(log)
        assert result.dns == record(log).mod_revision
        assert result.lease.id == record(log).lease
        assert f"weight={weight}" in audit(log)[-1].detail
        change(log, "drain")
        assert record(log).spec.weight == weight

    def test_condition_is_on_the_latest_revision(self, log):
        change(log, "weight", "expect", if_revision=0)
        first = register(log).instance.mod_revision
        change(log, "drain", if_revision=first)
        assert not isinstance(log(SetHold(*WEB, "drain", "end", if_revision=first)), Written)
        assert status(log) == "draining"

    @pytest.mark.parametrize(
        "command", [SetHold(*WEB, "maintenance", "start"), SetHostMaintenance("e1", True, "10.0.0.1")]
    )
    def test_repeated_one_changes_nothing_even_at_the_limit(self, log, monkeypatch, command):
        monkeypatch.setattr(limits, "MAINTENANCE_MAX", 1)
        register(log)
        log(command)
        assert log.store.held_hosts.get("e1", intent(log)).since_ms == log.time_ms
        log.time_ms += 1
        assert not log(command).changed

    def test_host_maintenance_keeps_its_address_if_a_request_has_none(self, log):
        register(log, host="", addresses=("10.0.0.1",))
        change(log, "host_maintenance", "end", address="10.0.0.1")
        change(log, "host_maintenance", address="10.0.0.1")
        change(log, "host_maintenance")
        assert status(log) == "maintenance"
        change(log, "host_maintenance", "end", is_unready=True)
        assert status(log) == "not_ready"
        assert not log.store.held_hosts
        assert [each.action for each in audit(log) if each.name == "e1"] == ["maintenance", "resumed"]

    def test_end_of_host_maintenance_skips_another_host_with_that_address(self, log):
        register(log, host="e2", addresses=("10.0.0.1",), status="maintenance")
        change(log, "host_maintenance", "end", address="10.0.0.1")
        assert status(log) == "maintenance"

    def test_host_maintenance_ignores_the_case_of_a_consul_node(self, log):
        register(log, host="", node="E1")
        change(log, "host_maintenance")
        assert status(log) == "maintenance"
        log(Delete("consul/hold/e1"))
        assert status(log) == "ready"

    def test_second_spelling_of_a_key_is_no_hold(self, log):
        log(Put("consul/hold/e%", b'{"holds":["host_maintenance"]}'))
        assert not log.store.held_hosts
        log(Put("consul/hold/e%25", b'{"holds":["host_maintenance"]}'))
        assert list(log.store.held_hosts) == ["e%"]

    @pytest.mark.parametrize(
        ("own", "expected"), [("ready", "ready"), ("draining", "not_ready"), ("maintenance", "maintenance")]
    )
    def test_unready_concerns_only_an_instance_that_is_released(self, log, own, expected):
        register(log, status=own)
        change(log, "drain", "end", is_unready=True)
        assert status(log) == expected

    def test_unready_does_not_overrule_the_client(self, log):
        log(SetStatus(*WEB, "draining", register(log).lease.id))
        change(log, "drain", "end", is_unready=True)
        assert status(log) == "draining"

    def test_unready_applies_below_another_hold(self, log):
        register(log)
        change(log, "drain")
        change(log, "maintenance")
        change(log, "drain", "end", is_unready=True)
        change(log, "maintenance", "end")
        assert status(log) == "not_ready"

    @pytest.mark.parametrize(("namespace", "expected"), [("default", "maintenance"), ("shop", "ready")])
    def test_maintenance_of_consul_does_not_end_with_a_hold(self, log, namespace, expected):
        register_through_consul(log, status="maintenance", namespace=namespace)
        assert log(SetHold(namespace, "web", "web-0", "maintenance", "end")).instance.spec.status == expected

    def test_audit_trail_has_the_end_of_maintenance_that_reveals_a_drain(self, log):
        register(log)
        change(log, "drain")
        change(log, "maintenance")
        change(log, "maintenance", "end")
        change(log, "weight")
        log(SetHold(*WEB, "weight", "start", 8))
        assert [each.action for each in audit(log) if each.detail.startswith("holds")] == ["released", "held", "held"]


class TestStatusFromAnOperator:
    @pytest.mark.parametrize(("wanted", "kind"), [("draining", "drain"), ("maintenance", "maintenance")])
    def test_starts_a_hold(self, log, wanted, kind):
        register(log)
        log(SetStatus(*WEB, wanted))
        assert intent(log).holds == (kind,)

    @pytest.mark.parametrize("own", ["ready", "not_ready", "draining", "maintenance"])
    @pytest.mark.parametrize("wanted", ["ready", "not_ready"])
    def test_replaces_the_registered_status(self, log, own, wanted):
        register(log, status=own)
        log(SetStatus(*WEB, wanted))
        assert status(log) == wanted

    @pytest.mark.parametrize(("own", "wanted"), [("ready", "not_ready"), ("not_ready", "ready")])
    def test_ends_a_drain_but_needs_the_client_to_be_ready_too(self, log, own, wanted):
        register(log, status=own)
        change(log, "drain")
        log(SetStatus(*WEB, wanted))
        assert status(log) == "not_ready"

    @pytest.mark.parametrize(("through", "checks"), [(register, CHECKS), (register_through_consul, None)])
    def test_does_not_overrule_failing_checks(self, log, through, checks):
        through(log, status="not_ready", checks=checks)
        log(SetStatus(*WEB, "ready"))
        assert status(log) == "not_ready"

    def test_does_not_overrule_a_client_that_drains(self, log):
        log(SetStatus(*WEB, "draining", register(log).lease.id))
        log(SetStatus(*WEB, "ready"))
        assert status(log) == "draining"


def test_report_of_an_unchanged_status_changes_nothing(log):
    assert not log(SetStatus(*WEB, "ready", register(log).lease.id)).changed


class TestAbsence:
    def test_expected_instance_starts_drained_only_once(self, log):
        change(log, "drain", "expect")
        log.time_ms += limits.DRAIN_RETENTION_MS - 1
        change(log, "drain", "expect")
        log.time_ms += 1
        register(log, status="ready")
        assert status(log) == "draining"
        assert intent(log).absence is None
        reboot(log)
        assert status(log) == "ready"

    def test_end_of_one_hold_does_not_pass_a_drain_to_the_next_process(self, log):
        register(log)
        change(log, "drain")
        expire(log)
        change(log, "weight", "end")
        register(log)
        assert status(log) == "ready"

    def test_expected_instance_keeps_its_last_host(self, log):
        register(log)
        change(log, "maintenance")
        expire(log)
        change(log, "drain", "expect")
        assert intent(log).absence.host == "e1"

    def test_new_hold_does_not_revive_a_lapsed_one(self, log):
        change(log, "drain", "expect")
        log.time_ms += limits.DRAIN_RETENTION_MS
        change(log, "weight", "expect")
        assert intent(log).holds == ("weight",)

    @pytest.mark.parametrize(
        ("before", "after", "address", "expected"),
        [
            ("5", "5", "10.0.0.1", "draining"),
            ("5", "6", "10.0.0.1", "ready"),
            ("5", "5", "10.0.0.2", "ready"),
            ("0", "0", "10.0.0.1", "ready"),
        ],
    )
    def test_eureka_client_is_known_by_its_timestamp_and_address(self, log, before, after, address, expected):
        register(log, meta=((meta_keys.PROCESS_STAMP, before),), addresses=("10.0.0.1",))
        change(log, "drain")
        expire(log)
        register(log, meta=((meta_keys.PROCESS_STAMP, after),), addresses=(address,))
        assert status(log) == expected

    @pytest.mark.parametrize(
        ("meta", "reason", "by_holder", "stays"),
        [
            ((), "check_failed", False, True),
            ((), "deregistered", True, False),
            (CONTAINER, "deregistered", True, True),
            (CONTAINER, "deregistered", False, False),
            (CONTAINER, "container_died", True, False),
        ],
    )
    def test_drain_stays_only_if_the_process_may_return(self, log, meta, reason, by_holder, stays):
        lease = register(log, meta=meta).lease.id
        change(log, "drain")
        log.deregister(reason=reason, holder=lease if by_holder else 0)
        assert bool(intent(log).holds) == stays

    def test_mirror_leaves_the_drain_for_the_client(self, log, refused):
        register(log)
        change(log, "drain")
        lease = expire(log)
        register(log, mirror=MIRROR)
        assert status(log) == "ready"
        refused(SetHold(*WEB, "maintenance", "start"), "conflict")
        assert intent(log).holds == ("drain",)
        change(log, "weight", "expect")
        assert log(SetStatus(*WEB, "not_ready", record(log).lease)).changed
        assert intent(log).absence is not None
        log.deregister()
        register(log, holder=lease)
        assert intent(log).holds == ("drain", "weight")

    def test_intent_follows_the_consul_node(self, log):
        register(log, node="n1")
        change(log, "maintenance")
        assert intent(log).node == "n1"
        restart(log, node="n2")
        assert intent(log).node == "n2"

    def test_oldest_hold_lapses_first(self, log):
        for id in ("c", "b", "a"):
            log(SetHold("default", "web", id, "drain", "expect"))
            log.time_ms += limits.DRAIN_RETENTION_MS // 2
        assert [id for _, _, id in log.store.held_instances()] == ["a", "b"]


class TestSharesOfTokens:
    @pytest.fixture
    def hold(self, log):
        for name in "abc":
            log(PutToken(Token(name, bytes(32), ("register",))))

        def hold(token, id, kind):
            log.time_ms += 1
            command = encode(SetHold("default", "web", id, kind, "expect"), actor=f"10.0.0.1 {token}")
            return isinstance(log(command), Written)

        return hold

    def test_one_token_gets_half_of_all_maintenance(self, hold, monkeypatch):
        monkeypatch.setattr(limits, "MAINTENANCE_MAX", 4)
        assert hold("a", "0", "drain")
        assert hold("a", "1", "maintenance")
        assert hold("a", "2", "maintenance")
        assert hold("b", "2", "drain")  # this must not move the maintenance to b
        assert not hold("a", "3", "maintenance")
        assert hold("b", "3", "maintenance")
        assert hold("b", "4", "maintenance")
        assert not hold("c", "5", "maintenance")

    def test_token_with_the_most_absent_instances_loses_its_oldest(self, log, hold, monkeypatch):
        monkeypatch.setattr(limits, "DRAINS_RETAINED_MAX", 3)
        for id, token in enumerate("baaca"):
            assert hold(token, str(id), "drain")
        assert [id for _, _, id in log.store.held_instances()] == ["0", "3", "4"]


class TestHoldFromBeforeTheUpgrade:
    @pytest.fixture
    def log(self, new_log):
        return new_log(level=feature_levels.HOLDS - 1)

    @pytest.mark.parametrize(
        ("reported", "checks", "expected"),
        [
            ("ready", CHECKS, "not_ready"),
            ("not_ready", None, "not_ready"),
            ("draining", CHECKS, "draining"),
            ("maintenance", None, "maintenance"),
        ],
    )
    def test_reveals_the_report_of_the_client_unless_checks_must_confirm_it(self, log, reported, checks, expected):
        lease = register(log, checks=checks).lease.id
        log(SetStatus(*WEB, "draining"))
        log(SetStatus(*WEB, reported, lease))
        log.level = feature_levels.HOLDS
        change(log, "drain", "end")
        change(log, "maintenance", "end")
        assert status(log) == expected

    def test_outlasts_the_end_of_another_kind(self, log):
        register(log)
        log(SetStatus(*WEB, "maintenance"))
        log.level = feature_levels.HOLDS
        change(log, "drain", "end")
        assert status(log) == "maintenance"

    @pytest.mark.parametrize(
        ("held", "absent_ms", "expected"),
        [
            ("draining", 0, "ready"),
            ("maintenance", limits.DRAIN_RETENTION_MS - 1, "maintenance"),
            ("maintenance", limits.DRAIN_RETENTION_MS, "ready"),
        ],
    )
    def test_applies_to_a_new_process_only_if_it_is_recent_maintenance(self, log, held, absent_ms, expected):
        register(log)
        log(SetStatus(*WEB, held))
        expire(log)
        log.level = feature_levels.HOLDS
        log.time_ms += absent_ms
        register(log, "web-1")  # advances the log time
        register(log)
        assert status(log) == expected


def restore_in_place(log, snapshot):
    log(Stage(1, 0, b"".join(snapshot.content()), force=True))
    assert log(Switch(1, 1, "restored", snapshot.head.revision, 10, force=True)).changed


@pytest.mark.parametrize("kind", holds.STATUS_OF)
def test_restore_keeps_a_hold_that_began_after_the_backup(log, kind):
    register(log)
    backup = log.store.snapshot()
    change(log, kind)

    restore_in_place(log, backup)

    assert status(log) == holds.STATUS_OF[kind]
    change(log, kind, "end")
    assert status(log) == "ready"


@pytest.mark.parametrize("kind", ["maintenance", "host_maintenance"])
@pytest.mark.parametrize("is_in_backup", [False, True])
@pytest.mark.parametrize("is_stopped", [False, True])
def test_maintenance_covers_a_process_that_starts_after_a_restore(log, kind, is_in_backup, is_stopped):
    register(log, "web-0" if is_in_backup else "web-1")
    backup = log.store.snapshot()
    register(log)
    change(log, kind)
    if is_stopped:
        log.deregister(holder=record(log).lease)

    restore_in_place(log, backup)
    register(log, status="ready")

    assert status(log) == "maintenance"


@pytest.mark.parametrize("id_in_backup", ["web-0", "web-1"])
@pytest.mark.parametrize(("is_same_process", "expected"), [(True, "draining"), (False, "ready")])
def test_restore_keeps_the_drain_of_a_process_that_started_after_the_backup(
    log, id_in_backup, is_same_process, expected
):
    register(log, id_in_backup)
    backup = log.store.snapshot()
    log.deregister(id_in_backup)
    lease = register(log).lease.id
    change(log, "drain")

    restore_in_place(log, backup)
    register(log, holder=lease if is_same_process else 0, status="ready")

    assert status(log) == expected


def test_restore_keeps_a_weight_that_was_set_after_the_backup(log):
    register(log)
    backup = log.store.snapshot()
    change(log, "weight")

    restore_in_place(log, backup)

    assert record(log).spec.weight == 7


@pytest.mark.parametrize("kind", ["maintenance", "host_maintenance"])
@pytest.mark.parametrize("backup_level", [feature_levels.HOLDS - 1, feature_levels.HOLDS])
def test_restore_adds_later_maintenance_to_the_drain_of_the_backup(log, kind, backup_level):
    log.level = backup_level
    register(log)
    log(SetStatus(*WEB, "draining"))
    backup = log.store.snapshot()
    log.level = feature_levels.HOLDS
    change(log, "drain", "end")
    change(log, kind)

    restore_in_place(log, backup)

    assert status(log) == "maintenance"
    change(log, kind, "end")
    assert status(log) == "draining"
    change(log, "drain", "end")
    assert status(log) == "ready"


@pytest.mark.parametrize(
    ("level", "expected"), [(feature_levels.HOLDS - 1, "ready"), (feature_levels.HOLDS, "draining")]
)
def test_restore_keeps_a_drain_from_before_the_upgrade_only_at_the_new_level(log, level, expected):
    log.level = feature_levels.HOLDS - 1
    register(log)
    backup = log.store.snapshot()
    log(SetStatus(*WEB, "draining"))
    log.level = level

    restore_in_place(log, backup)

    assert status(log) == expected
