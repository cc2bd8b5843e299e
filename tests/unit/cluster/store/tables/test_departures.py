"""The store remembers the removals that an agent must not undo."""

import pytest

from discovery.base import feature_levels, limits
from discovery.base.command import Deregister, Evict, Put, SetStatus, Stage, Switch, Written
from discovery.base.reserved_keys.agents import liveness_key
from discovery.cluster.store import Store
from discovery.cluster.store.snapshot.writer import NODE_ONLY


def add_on_host(log, id="web-0", host="e1"):
    return log.register(id, host=host).instance


def expire(log, record):
    assert log(Evict(term=1, leases=((record.lease, log.store.lease(record.lease).version, None),))).deleted == 1


def test_deregistration_is_remembered_until_the_next_registration(log):
    spec = add_on_host(log).spec
    log(Deregister("default", "web", "web-0"))
    assert log.store.departure(spec) == "deregistered"
    expire(log, add_on_host(log))
    assert log.store.departure(spec) is None


def test_deregistration_of_an_expired_instance_is_remembered(log):
    expire(log, record := add_on_host(log))
    log(Deregister("default", "web", "web-0"))
    assert log.store.departure(record.spec) == "deregistered"


@pytest.mark.parametrize("status", ["draining", "maintenance"])
def test_status_of_an_expired_instance_is_remembered(log, status):
    record = add_on_host(log)
    log(SetStatus("default", "web", "web-0", status, record.lease))
    expire(log, record)
    assert log.store.departure(record.spec) == status


def test_churn_on_live_hosts_does_not_displace_the_departures_of_a_failed_one(log, monkeypatch):
    monkeypatch.setattr(limits, "DEPARTURES_MAX", 2)
    log(Put(liveness_key("alive"), b""))
    specs = [add_on_host(log, f"web-{number}", "alive" if number else "failed").spec for number in range(4)]
    for spec in specs:
        log(Deregister("default", "web", spec.id))
    assert [bool(log.store.departure(spec)) for spec in specs] == [True, False, True, True]


def test_departures_are_in_snapshots_but_not_at_edges(log):
    spec = add_on_host(log).spec
    log(Deregister("default", "web", "web-0"))
    snapshot = log.store.snapshot()
    assert Store.load(snapshot.chunks()).departure(spec) == "deregistered"
    assert Store.load(snapshot.chunks(NODE_ONLY)).departure(spec) is None


def restore(log, saved):
    assert isinstance(log(Stage(5, 0, b"".join(saved.content()), saved.level(), True)), Written)
    assert isinstance(log(Switch(5, 1, f"h{log.store.revision}", saved.head.revision, 0, True)), Written)


def departure(log, record):
    return log.store.departure(record.spec, record.create_revision)


@pytest.mark.parametrize("has_expired", [False, True])
def test_backup_carries_a_departure_that_spares_a_later_registration(log, new_log, has_expired):
    earlier = add_on_host(log)
    if has_expired:
        expire(log, earlier)
    log(Deregister("default", "web", "web-0"))
    saved = log.store.snapshot()
    later = add_on_host(log)
    rebuilt = new_log()
    restore(rebuilt, saved)
    assert departure(rebuilt, earlier) == "deregistered"
    assert departure(rebuilt, later) is None


def test_restore_undoes_only_the_deregistrations_of_instances_in_the_backup(log):
    saved_instance = add_on_host(log, "web-0")
    saved = log.store.snapshot()
    later_instance = add_on_host(log, "web-1")
    for id in ("web-0", "web-1"):
        log(Deregister("default", "web", id))
    restore(log, saved)
    assert departure(log, saved_instance) is None
    assert departure(log, later_instance) == "deregistered"


def test_departure_from_another_cluster_spares_a_registered_instance(log, new_log):
    for _ in range(3):
        add_on_host(log)
        log(Deregister("default", "web", "web-0"))
    other = new_log()
    registered = add_on_host(other)
    restore(other, log.store.snapshot())
    assert departure(other, registered) is None


def test_departure_from_before_the_upgrade_is_in_no_backup_but_survives_a_restore(new_log):
    log = new_log(level=feature_levels.CONVERGENCE)
    record = add_on_host(log)
    log(Deregister("default", "web", "web-0"))
    saved = log.store.snapshot()
    assert "departures" not in saved.counts()
    log.level = feature_levels.LEVEL
    restore(log, saved)
    assert departure(log, record) == "deregistered"
