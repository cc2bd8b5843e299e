"""Each row of the table of states and events in :mod:`discovery.agent.record`, with a real store and no agent."""

from __future__ import annotations

import itertools
import math
import re
from unittest import mock

import msgspec
import pytest

from discovery import feature_levels
from discovery.agent import record as record_module
from discovery.agent.entries import Name
from discovery.agent.record import SETTLE_S, Contents, HostRecord
from discovery.command import Deregister, Evict, Failure, Meta, SetHold, Stage, StartHistory, Switch, encode
from discovery.consul import parsing
from discovery.consul.planner import CatalogPlan
from discovery.consul.scope import AgentScope
from discovery.model import CONTAINER_ID
from discovery.reserved_keys.agents import AgentInfo, Caller
from discovery.reserved_keys.consul_records import NodeRecord
from discovery.store import Store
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
        self.record = HostRecord(AGENT.name, AGENT.record, AGENT.boot, Contents(), self.now)
        self._numbers = itertools.count(1)
        self.apply(StartHistory("first"))
        self.connect()
        self.empty_backup = self.backup()

    def apply(self, command):
        outcome = self.store.apply(encode(command), Meta(next(self._numbers), 1, 0, feature_levels.LEVEL))
        assert not isinstance(outcome.result, Failure), outcome.result
        if outcome.group is not None:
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
        self.apply(StartHistory("second"))
        self.record.replaced(self.store, self.now)
        self.connect()

    def connect(self):
        node = NodeRecord(AGENT.name, AGENT.address, role="edge", record=AGENT.record, boot=AGENT.boot)
        self.plan(lambda catalog: catalog.put_agent(node))
        assert self.record.regain_contact(self.store, self.now)

    def corrections(self):
        return self.record.corrections(self.store, self.now) if self.record.in_contact else []

    def state(self):
        contents = self.record.contents()
        if removal := dict(contents.removed).get(self.name):
            if removal.pending:
                return "withdrawn"
            return "undoable" if removal.undo else "removed"
        if self.record.is_left_out(self.store, self.name):
            return "left out"
        if self.name not in self.record.items:
            return "unknown"
        if self.name in contents.stopped:
            return "distrusted"
        if self.record.items[self.name].is_inherited:
            return "inherited"
        return "copied" if self.record.is_settled else "in doubt"


def register(scene, host=AGENT.name):
    if scene.name.kind == "instance":
        lease = scene.store.revision + 1
        scene.apply(leased("web", host=host, ttl_ms=TTL_S * 1000, new_lease=lease, meta=((CONTAINER_ID, "c1"),)))
    else:
        body = {"name": "web", "check": {"checkid": "c", "ttl": "1h", "status": "passing"}}
        service = parsing.service(host, body, datacenter="dc1")
        caller = Caller(host, AGENT.address, "127.0.0.1", "host")
        scope = AgentScope(caller, AGENT, per_agent=True, level=feature_levels.LEVEL)
        scene.plan(lambda catalog: scope.register(catalog, service, replace_checks=False))
    scene.full_backup = scene.backup()


def register_without_room(scene):
    with mock.patch("discovery.limits.HOST_ENTRIES_MAX", 0):
        register(scene)


def refill(scene):
    scene.record.refill(scene.store, scene.now)


def deregister(scene):
    scene.apply(Deregister(*WEB))


def deregister_locally(scene):
    scene.record.deregistered(scene.name)
    deregister(scene)


def drop(scene):
    scene.apply(Deregister(*WEB, reason="check_failed"))


def expire(scene):
    lease = scene.store.instance(*WEB).lease
    scene.apply(Evict(1, ((lease, scene.store.lease(lease).version, None),)))


def renew(scene):
    assert scene.record.renewing(scene.name, lease=0, at_s=scene.now)


def report(scene):
    scene.record.report("c", "critical", "", scene.now, is_acknowledged=False)


def withdraw(scene):
    scene.record.withdraw(scene.name)


def cut(scene):
    scene.record.lose_contact(scene.now)


def wait(scene):
    scene.now += max(TTL_S, SETTLE_S)


def reboot(scene):
    scene.record = HostRecord(AGENT.name, AGENT.record, "next", scene.record.contents(), scene.now, math.inf)


def restore_empty(scene):
    scene.restore(scene.empty_backup)


def correction_ends(outcome, write=lambda scene: None):
    def step(scene):
        [correction] = scene.corrections()
        write(scene)
        scene.record.corrected(scene.store, correction, outcome, scene.now)

    return step


STATES = {
    "unknown": [],
    "left out": [register_without_room],
    "copied": [register],
    "in doubt": [register, cut],
    "inherited": [register, restore_empty],
    "distrusted": [register, reboot],
    "withdrawn": [register, cut, withdraw],
    "removed": [register, deregister_locally],
    "undoable": [register, deregister],
}
CONSUL_EVENTS = {
    "the registry drops it, but its checks pass here": [drop],
    "the agent accepts a TTL report": [report, Scene.connect],
    "the agent accepts its deregistration": [withdraw, Scene.connect],
    "its removal succeeds": [Scene.connect, correction_ends("done", deregister)],
}
EVENTS = CONSUL_EVENTS | {
    "its client registers it": [register],
    "its client registers it while the record is full": [register_without_room],
    "the record has room again": [refill],
    "its client deregisters it": [deregister_locally],
    "its client renews the lease": [renew],
    "another host deregisters it": [deregister],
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
    _, _, body, _ = re.split(r"^=[= ]+\n", record_module.__doc__, flags=re.MULTILINE)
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


def test_lost_hold_outlasts_its_entry_and_a_restart_until_it_is_put_back():
    scene = Scene(is_consul=False)
    register(scene)
    scene.apply(SetHold(*WEB, "maintenance", "start"))
    scene.rebuild()
    register(scene, host="")
    assert scene.state() == "unknown"

    saved = msgspec.json.decode(msgspec.json.encode(scene.record.contents()), type=Contents)
    scene.record = HostRecord(AGENT.name, AGENT.record, AGENT.boot, saved, scene.now)
    scene.connect()
    (correction,) = scene.corrections()
    assert correction.action == "hold"

    scene.record.corrected(scene.store, correction, "changed", scene.now)
    assert scene.corrections() == [correction]

    scene.record.corrected(scene.store, correction, "done", scene.now)
    assert scene.corrections() == []
