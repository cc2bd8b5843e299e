"""Below level 14, an operator's drain outlasts the lease and the status reports of the instance's own client."""

import pytest

from discovery.base import feature_levels, limits
from discovery.base.command import Evict, Meta, Revoke, SetStatus, Stage, Switch, encode
from discovery.cluster.store import Store
from discovery.cluster.store.snapshot.reader import load
from discovery.cluster.store.snapshot.writer import NODE_ONLY


@pytest.fixture
def log(new_log):
    return new_log(level=feature_levels.HOLDS - 1)


def set_status(log, status, id="web-0", holder=0):
    return log(SetStatus("default", "web", id, status, holder)).instance.spec.status


def registered_status(log, id="web-0", **fields):
    return log.register(id, **fields).instance.spec.status


def expire(log, id="web-0"):
    lease = log.store.lease(log.store.instance("default", "web", id).lease)
    assert log(Evict(term=1, leases=((lease.id, lease.version, None),))).deleted == 1
    return lease.id


def drained(log, id="web-0"):
    lease = log.register(id).lease.id
    set_status(log, "maintenance", id)
    return lease


@pytest.mark.parametrize("fields", [{}, {"status": "ready"}, {"status": "not_ready", "if_revision": 0}])
def test_drain_survives_repeated_lease_loss(log, fields):
    lease = drained(log)
    log(Revoke(lease))
    assert registered_status(log, holder=lease, **fields) == "maintenance"
    assert registered_status(log, holder=expire(log), **fields) == "maintenance"
    assert "operator" in list(log.store.events(since=0))[-1].detail
    assert set_status(log, "ready") == fields.get("status", "ready")


@pytest.mark.parametrize("fields", [{}, {"status": "ready"}])
def test_new_process_does_not_inherit_a_retained_drain(log, fields):
    drained(log)
    expire(log)
    assert registered_status(log, **fields) == "ready"
    assert registered_status(log, holder=expire(log), **fields) == "ready"


def test_drain_survives_a_retried_registration(log):
    lease = drained(log)
    expire(log)
    assert [registered_status(log, status="ready", holder=lease) for _ in range(2)] == ["maintenance"] * 2


def test_status_reported_by_the_holder_applies_when_the_drain_ends(log):
    lease = drained(log)
    assert [set_status(log, status, holder=lease) for status in ("ready", "not_ready")] == ["maintenance"] * 2
    assert set_status(log, "draining") == "draining"
    assert set_status(log, "ready") == "not_ready"
    assert set_status(log, "ready", holder=lease) == "ready"


def test_instance_that_was_not_ready_before_the_drain_stays_out_of_service(log):
    lease = log.register("web-0").lease.id
    set_status(log, "not_ready", holder=lease)
    assert [set_status(log, status) for status in ("draining", "maintenance", "ready")][-1] == "not_ready"
    set_status(log, "draining")
    set_status(log, "ready", holder=lease)
    assert set_status(log, "ready") == "ready"


def test_drain_by_the_holder_ends_with_the_lease(log):
    set_status(log, "draining", holder=log.register().lease.id)
    assert registered_status(log, holder=expire(log)) == "ready"


@pytest.mark.parametrize(
    "end",
    [
        lambda log: (set_status(log, "ready"), expire(log)),
        lambda log: (registered_status(log, status="ready"), expire(log)),
        lambda log: log.deregister(),
        lambda log: (expire(log), log.deregister()),
    ],
    ids=["status", "replacement", "deregistration", "deregistration after expiry"],
)
def test_drain_can_be_ended(log, end):
    lease = drained(log)
    end(log)
    assert registered_status(log, holder=lease) == "ready"


def test_refused_registration_keeps_the_drain(log, refused):
    drained(log)
    refused(log.registration(status="ready", join=999), "not_found")


def test_drains_of_absent_instances_are_bounded_in_number_and_time(log, monkeypatch):
    monkeypatch.setattr(limits, "DRAINS_RETAINED_MAX", 2)
    leases = {"present": drained(log, "present")}
    for id in "cba":
        leases[id] = drained(log, id)
        expire(log, id)
        log.store = Store(load(log.store.snapshot().chunks()))
    assert [registered_status(log, id, holder=leases[id]) for id in "cb"] == ["ready", "maintenance"]
    log.time_ms += limits.DRAIN_RETENTION_MS
    expire(log, "present")
    assert [registered_status(log, id, holder=leases[id]) for id in ("a", "present")] == ["ready", "maintenance"]


def test_drains_are_in_backups_but_not_sent_to_edges(new_log):
    log = new_log(level=feature_levels.SITES)
    drained(log)
    snapshot = log.store.snapshot()
    assert b"drains" not in b"".join(snapshot.chunks(without=NODE_ONLY)), "an older edge rejects unknown sections"
    assert snapshot.counts()["drains"] == 1
    restored = new_log()
    restored(Stage(1, 0, b"".join(snapshot.content())))
    assert restored(Switch(id=1, parts=1, history="restored", revision=10, serial=10)).changed
    assert registered_status(restored, holder=expire(restored)) == "maintenance"


def test_drain_is_not_retained_below_its_feature_level(log):
    first = log.registration()
    commands = [first, SetStatus("default", "web", "web-0", "draining"), Revoke(first.new_lease)]
    commands.append(log.registration(holder=first.new_lease))
    for index, command in enumerate(commands, 1):
        log.store.apply(encode(command), Meta(index, 1, 0, level=feature_levels.RETENTION - 1))
    assert log.store.instance("default", "web", "web-0").spec.status == "ready"
