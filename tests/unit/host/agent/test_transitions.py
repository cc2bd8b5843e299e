"""Each row of the table of states and events in ``agent.transitions``, with a real store and no agent."""

import itertools
import math
import re
from unittest import mock

import pytest
from msgspec.structs import replace

from discovery.base import feature_levels
from discovery.base.command import (
    Deregister,
    Evict,
    Failure,
    Meta,
    SetHold,
    SetStatus,
    Stage,
    StartHistory,
    Switch,
    encode,
)
from discovery.base.reserved_keys.agents import AgentInfo, Caller
from discovery.base.reserved_keys.catalog_records import NodeRecord
from discovery.base.traffic.reach import CONTAINER_ID
from discovery.cluster.catalog import node_plan, parsing
from discovery.cluster.catalog.planner import CatalogPlan
from discovery.cluster.catalog.scope import AgentScope
from discovery.cluster.store import Store
from discovery.host.agent import commands, decisions, entries, transitions
from discovery.host.agent.entries import Name
from discovery.host.agent.proofs import Proofs
from discovery.host.agent.record import ABSENCE_S, Contents, HostRecord
from harness.commands import leased

AGENT = AgentInfo("h1", "10.0.0.1", "edge", record="id", boot="boot")
WEB = ("default", "web", "web")
TTL_S = 10


class Scene:
    """A store, the record that follows it, and one entry."""

    def __init__(self, *, is_consul):
        self.name = Name("service", "web") if is_consul else Name.of_instance(*WEB)
        self.now = 0.0
        self.store = Store()
        self.proofs = Proofs(lambda: self.store, None)
        self.start(Contents(), absent_s=0)
        self._numbers = itertools.count(1)
        self.apply(StartHistory("first"))
        self.connect()
        self.empty_backup = self.backup()
        self.empty_revision = self.store.revision
        self.empty_serial = self.store.serial

    def start(self, saved, absent_s):
        self.record = HostRecord(AGENT.name, AGENT.record, AGENT.boot, self.proofs.or_default)
        self.record.load(saved, self.store, self.now, absent_s)

    @property
    def row(self):
        return self.record.row(self.name)

    @property
    def stored(self):
        return entries.read(self.store, AGENT.name, self.name)

    @property
    def situation(self):
        return self.record.situation(self.store, self.now)

    def apply(self, command, *, is_seen=True):
        outcome = self.store.apply(encode(command), Meta(next(self._numbers), 1, 0, feature_levels.LEVEL))
        assert not isinstance(outcome.result, Failure), outcome.result
        if outcome.group is not None and is_seen:
            self.record.applied(self.store, outcome.group, self.now)

    def plan(self, change):
        catalog = CatalogPlan(self.store)
        change(catalog)
        catalog.instances.finish()
        if not catalog.plan.empty:
            self.apply(catalog.plan.batch())

    def backup(self):
        snapshot = self.store.snapshot()
        return Stage(1, 0, b"".join(snapshot.content()), snapshot.level(), True)

    def restore(self, backup):
        self.apply(backup)
        self.apply(Switch(1, 1, "second", self.store.revision, self.store.serial, True))
        self.record.replaced(self.store, self.now)
        self.connect()

    def rebuild(self):
        self.store = Store()
        self.apply(StartHistory("empty"))
        self.apply(self.empty_backup)
        self.apply(Switch(1, 1, "second", self.empty_revision, self.empty_serial, True))
        self.record.replaced(self.store, self.now)
        self.connect()

    def connect(self):
        node = NodeRecord(AGENT.name, AGENT.address, role="edge", record=AGENT.record, boot=AGENT.boot)
        self.plan(lambda catalog: node_plan.put_agent(catalog, node))
        self.record.regain_contact(self.store, self.now)

    def corrections(self):
        """Return what is due. If nothing is, let the row settle."""
        self.record.put(transitions.aged(self.row, self.situation))
        if not self.record.in_contact or self.row.is_settled:
            return []
        correction = decisions.due(self.row, self.stored, self.situation)
        if correction is None:
            self.record.put(transitions.reviewed(self.row, self.stored, [], self.situation))
            return []
        return [correction]

    def write(self, command):
        """Give the host a native command that the registry does not get."""
        self.now += 1
        before = self.record.draft(self.store, self.name)
        after = commands.after_command(before, command, self.store)
        self.record.put(transitions.written(before, after, self.proofs.of(""), self.now, self.situation))

    def state(self):
        row = self.row
        if row.declared is not None:
            return "declared"
        if row.must_remove:
            return "stopped"
        if row.copy is None:
            return "undoable" if row.undo else "removed" if row.created else "unknown"
        if row.is_distrusted:
            return "distrusted"
        if row.history != self.store.history:
            return "inherited"
        return "doubted" if row.is_doubted else "agreed"


def container(scene, host=AGENT.name):
    meta = (("container.engine", "/run/docker.sock"), (CONTAINER_ID, "c1"))
    return leased("web", host=host, ttl_ms=TTL_S * 1000, new_lease=scene.store.revision + 1, meta=meta)


def register(scene, host=AGENT.name):
    if scene.name.kind == "instance":
        scene.apply(container(scene, host))
    else:
        body = {"name": "web", "check": {"checkid": "c", "ttl": "1h", "status": "passing"}}
        service = parsing.service(host, body, datacenter="dc1")
        caller = Caller(host, AGENT.address, "127.0.0.1", "host")
        scope = AgentScope(caller, AGENT)
        scene.plan(lambda catalog: scope.register(catalog, service, replace_checks=False))
    scene.full_backup = scene.backup()


def register_without_room(scene):
    with mock.patch("discovery.base.limits.HOST_ENTRIES_MAX", 0):
        register(scene)


def declare(scene):
    scene.write(container(scene))


def stop(scene):
    scene.write(Deregister(*WEB))


def revoke(scene):
    scene.record.put(transitions.unwritten(scene.row, scene.situation))


def deregister(scene):
    scene.apply(Deregister(*WEB))


def deregister_locally(scene):
    scene.record.put(replace(scene.row, is_stopped=True))
    deregister(scene)


def drop(scene):
    scene.apply(Deregister(*WEB, reason="check_failed"))


def expire(scene):
    lease = scene.store.instance(*WEB).lease
    scene.apply(Evict(1, ((lease, scene.store.lease(lease).version, None),)))


def renew(scene):
    scene.now += 1
    scene.record.put(transitions.renewed(scene.row, scene.row.copy.lease, scene.now, scene.situation))


def report(scene):
    scene.record.put(transitions.with_result(scene.row, "c", "critical", "", "pending", scene.now))


def cut(scene):
    scene.record.lose_contact(scene.now)


def wait(scene):
    scene.now += max(TTL_S, transitions.SETTLE_S)


def reboot(scene):
    scene.start(scene.record.contents(), absent_s=math.inf)


def shut_down_at_a_node(scene):
    scene.apply(SetStatus(*WEB, "draining", holder=scene.store.instance(*WEB).lease))
    deregister(scene)


def restore_empty(scene):
    scene.restore(scene.empty_backup)


def correction_ends(outcome, write=lambda scene: None):
    def step(scene):
        [correction] = scene.corrections()
        planned = scene.row
        write(scene)
        scene.record.put(transitions.corrected(scene.row, planned, correction, outcome, scene.now, scene.situation))
        scene.record.refresh(scene.name, scene.situation)

    return step


def let_client_fall_silent(scene):
    wait(scene)
    scene.connect()
    for _ in range(2):  # the declared entry is dropped, and then the doubt about the copy ends
        wait(scene)
        scene.corrections()


STATES = {
    "unknown": [],
    "agreed": [register],
    "doubted": [register, cut],
    "inherited": [register, restore_empty],
    "distrusted": [register, reboot],
    "declared": [register, cut, declare],
    "stopped": [register, cut, stop],
    "removed": [register, deregister_locally],
    "undoable": [register, deregister],
}
CONSUL_EVENTS = {
    "the registry drops it, but its checks pass here": [drop],
    "the agent accepts a TTL report": [report, Scene.connect],
}
EVENTS = CONSUL_EVENTS | {
    "its client registers it": [register],
    "its client registers it while the record is full": [register_without_room],
    "its client registers it during a cut": [cut, declare, Scene.connect],
    "its client deregisters it during a cut": [stop, Scene.connect],
    "its client falls silent": [let_client_fall_silent],
    "its token is revoked": [revoke],
    "its delivery succeeds": [Scene.connect, correction_ends("done", register)],
    "its delivery is refused": [Scene.connect, correction_ends(None)],
    "its removal succeeds": [Scene.connect, correction_ends("done", deregister)],
    "its client deregisters it": [deregister_locally],
    "its client renews the lease": [renew],
    "another host deregisters it": [deregister],
    "its client drains it, and deregisters it at a node": [shut_down_at_a_node],
    "another host registers it": [lambda scene: register(scene, "h2")],
    "contact is lost": [cut],
    "contact returns, and the store agrees": [Scene.connect, wait],
    "it is a container, and the host reboots": [reboot],
    "its lease expires": [expire],
    "its lease expires, but its client still renews it": [expire, renew, Scene.connect],
    "its lease expires, and its client is silent": [expire, Scene.connect, wait],
    "its restoration finds that it was deregistered": [expire, renew, Scene.connect, correction_ends("gone")],
    "its restoration is refused": [expire, renew, Scene.connect, correction_ends(None)],
    "its restoration succeeds": [correction_ends("done", register)],
    "a restored backup lacks it": [restore_empty],
    "a restored backup has it": [lambda scene: scene.restore(scene.full_backup)],
}


def table_rows():
    _, _, body, _ = re.split(r"^=[= ]+\n", transitions.__doc__, flags=re.MULTILINE)
    return [re.split(r" {2,}", line) for line in body.splitlines()]


def test_table_has_every_event():
    assert {event for _, event, *_ in table_rows()} == EVENTS.keys()


@pytest.mark.parametrize("row", table_rows(), ids=": ".join)
def test_row_of_the_table(row):
    state, event, next_state, *actions = row
    scene = Scene(is_consul=event in CONSUL_EVENTS)
    for step in STATES[state]:
        step(scene)
    assert scene.state() == state

    for step in EVENTS[event]:
        step(scene)

    assert [correction.action for correction in scene.corrections()] == actions
    assert scene.state() == next_state


@pytest.mark.parametrize(("absent_s", "is_expected"), [(1, True), (ABSENCE_S + 1, True), (math.inf, False)])
def test_dns_waits_for_the_tracker_after_any_stop_but_not_after_a_reboot(absent_s, is_expected):
    scene = Scene(is_consul=False)
    assert not scene.record.expects_containers
    register(scene)

    scene.start(scene.record.contents(), absent_s)

    assert scene.record.expects_containers is is_expected


def test_restore_into_a_running_cluster_loses_no_hold():
    scene = Scene(is_consul=False)
    register(scene)
    scene.apply(SetHold(*WEB, "maintenance", "start"))
    scene.record.lose_contact(scene.now)
    scene.apply(SetHold(*WEB, "maintenance", "end"), is_seen=False)

    restore_empty(scene)

    assert scene.row.lost_hold is None


def test_undone_deregistration_brings_back_no_drain_that_it_has_ended():
    scene = Scene(is_consul=False)
    register(scene)
    for kind in ("drain", "host_drain", "maintenance"):
        scene.apply(SetHold(*WEB, kind, "start"))
    deregister(scene)

    scene.restore(scene.full_backup)

    assert scene.row.copy.instance.spec.declared.holds == ("maintenance",)


def test_lost_hold_outlasts_its_entry_and_a_restart_until_it_is_put_back():
    scene = Scene(is_consul=False)
    register(scene)
    scene.apply(SetHold(*WEB, "maintenance", "start"))
    scene.rebuild()
    register(scene, host="")
    assert scene.state() == "unknown"

    scene.start(scene.record.contents(), absent_s=0)
    scene.connect()
    (correction,) = scene.corrections()
    assert correction.action == "hold"

    correction_ends("done")(scene)
    assert scene.corrections() == []
