"""The store remembers the removals that an agent must not undo."""

from __future__ import annotations

import pytest

from discovery import limits
from discovery.command import Deregister, Evict, Put, SetStatus
from discovery.keys.agents import liveness_key
from discovery.store import Store
from discovery.store.snapshot.writer import NODE_ONLY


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
    log(SetStatus("default", "web", "web-0", status))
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
    assert b"departures" not in b"".join(snapshot.content())
