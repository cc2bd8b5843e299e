"""The cluster-wide default of ``min_healthy``, which is stored as the settings of ``system/defaults``."""

import pytest

from discovery.base import feature_levels
from discovery.base.command import DeleteService, Deregister, Evict, Meta, ReportChecks, SetService, Unbrake, encode
from discovery.base.model import Service, Verdict
from discovery.cluster.store import Store


@pytest.fixture(autouse=True)
def six_instances(log):
    log(SetService(Service("system", "defaults", min_healthy_ppm=500_000, brake_timeout_ms=60_000)))
    for number in range(6):
        log.register(f"web-{number}")


def expire_all(log):
    return Evict(1, tuple((lease.id, lease.version, None) for lease in log.store.leases()))


def test_default_applies_to_each_service_separately(log):
    for number in range(2):
        log.register(f"db-{number}", service="db")
    result = log(expire_all(log))
    assert (log.store.counts("default", "web"), log.store.counts("default", "db")) == ((3, 3), (1, 1))
    assert {left_ms for _, left_ms in result.braked} == {60_000}
    assert log.store.unbraked_leases() == []


@pytest.mark.parametrize(("ppm", "remaining"), [(None, 3), (0, 0), (1_000_000, 6)])
def test_service_setting_overrides_default(log, ppm, remaining):
    log(SetService(Service("default", "web", min_healthy_ppm=ppm)))
    log(expire_all(log))
    assert log.store.counts("default", "web") == (remaining, remaining)


def test_default_does_not_keep_dead_nodes(log):
    log.register("n1", namespace="system", service="discovery")
    log(expire_all(log))
    assert log.store.counts("system", "discovery") == (0, 0)


def test_default_is_ignored_below_its_feature_level(log):
    log.store.apply(encode(expire_all(log)), Meta(99, 1, log.time_ms, feature_levels.RETENTION - 1))
    assert log.store.counts("default", "web") == (0, 0)


def test_default_covers_failing_checks(log):
    records = log.store.instances("default", "web").values()
    log(
        ReportChecks(
            tuple(Verdict("default", "web", record.spec.id, record.mod_revision, "not_ready") for record in records)
        )
    )
    assert log.store.counts("default", "web") == (6, 3)


def test_removing_the_default_releases_held_leases(log):
    log(expire_all(log))
    log(DeleteService("system", "defaults"))
    assert log.store.unbraked_leases() == [4, 5, 6]


def test_hold_and_release_reach_readers_and_edges_without_changing_dns(log):
    log(Evict(1, expire_all(log).leases[:3]))
    edge, serial = Store.load(log.store.snapshot().chunks()), log.store.serial
    for command, held in ((expire_all(log), 3), (Unbrake(1, (4,)), 2), (Unbrake(1, (5, 6)), 0)):
        change_set = log.outcome(command).group
        edge.follow([change_set], log.store.beside([change_set]))
        for store in (log.store, edge):
            assert store.braked("default", "web") == held
            assert (store.index_of_service("default", "web"), store.serial) == (change_set.revision, serial)
    assert [event.id for event in edge.events() if event.kind == "braked"] == ["web-3", "web-4", "web-5"]


def test_renewal_of_a_held_instance_returns_its_current_revision(log):
    log(expire_all(log))
    result = log.register("web-4", holder=5)
    assert result.instance == log.store.instance("default", "web", "web-4")
    assert log.store.braked("default", "web") == 2


@pytest.mark.parametrize("ending", ["timeout", "deregistration"])
def test_brake_state_is_removed_with_the_service(log, ending):
    log(expire_all(log))
    assert log.store._tables.brakes.services
    if ending == "timeout":
        log.time_ms += 60_000
        log(expire_all(log))
    else:
        for number in range(6):
            log(Deregister("default", "web", f"web-{number}"))
    assert log.store.counts("default", "web") == (0, 0)
    assert not log.store._tables.brakes.services
