"""The Batch command applies all of its changes in one revision, or none of them."""

import pytest
from msgspec.structs import replace

from discovery.base import feature_levels, limits
from discovery.base.command import Batch, Delete, Deregister, Grant, Guards, Meta, Put, SetStatus, encode
from discovery.cluster.store import Store
from harness.commands import registration


def permanent(service="web", **fields):
    return registration("new", service=service, **fields)


BATCH = Batch(
    Guards(),
    grants=(Grant(77, 5_000), Grant(78, 5_000)),
    puts=(Put("a", b"1", 77), Put("b", b"2", 78)),
    deletes=("old/1", "absent"),
    instances=(
        Deregister("default", "web", "web-0"),
        SetStatus("default", "web", "web-1", "not_ready"),
        permanent("db"),
        permanent("cache"),
    ),
)


@pytest.fixture(autouse=True)
def _populated(log):
    log.register("web-0")
    log.register("web-1")
    log(Put("old/1", b""))
    log(Put("old/2", b""))


def test_batch_takes_one_revision(log):
    result = log(BATCH)
    assert (result.revision, result.dns) == (5, 5)
    assert [key for key, _ in log.store.keys("")] == ["a", "b", "old/2"]
    statuses = {record.spec.service: record.spec.status for record in log.store.all_instances()}
    assert statuses == {"web": "not_ready", "db": "ready", "cache": "ready"}
    assert Store.load(log.store.snapshot().chunks()).digest() == log.store.digest()


def test_granted_lease_ends_with_its_last_key(log):
    log(BATCH)
    assert log.store.lease(77).keys == ("a",)
    log(Delete("a"))
    assert log.store.lease(77) is None


@pytest.mark.parametrize(
    ("field", "extra", "code"),
    [
        ("instances", permanent(weight=-1), "invalid_input"),
        ("instances", permanent("db"), "invalid_input"),
        ("instances", replace(permanent(), ttl_ms=5_000), "invalid_input"),
        ("instances", Deregister("default", "web", "x", if_revision=3), "invalid_input"),
        ("instances", Deregister("default", "no label", "x"), "invalid_input"),
        ("instances", SetStatus("default", "web", "absent", "ready"), "not_found"),
        ("puts", Put("c", b"", 99), "not_found"),
        ("puts", Put("", b""), "invalid_input"),
        ("deletes", "a", "invalid_input"),
        ("grants", Grant(79, 5_000), "invalid_input"),
    ],
)
def test_one_bad_change_refuses_the_batch(refused, field, extra, code):
    refused(replace(BATCH, **{field: (*getattr(BATCH, field), extra)}), code)


def test_taken_lease_id_refuses_the_batch(log, refused):
    log(Grant(78, 5_000))
    refused(BATCH, "conflict")


@pytest.mark.parametrize(
    ("limit", "value"), [("LEASES_MAX", 3), ("INSTANCES_MAX", 2), ("SERVICES_MAX", 2), ("KEYS_MAX", 2)]
)
def test_limits_apply_to_the_sum_of_all_changes(refused, monkeypatch, limit, value):
    monkeypatch.setattr(limits, limit, value)
    refused(BATCH, "overloaded")


@pytest.mark.parametrize(
    ("guards", "change"),
    [
        (Guards(keys=(("old/1", 3),)), Put("old/1", b"x")),
        (Guards(keys=(("old/1", 3),)), Delete("old/1")),
        (Guards(keys=(("x", 0),)), Put("x", b"")),
        (Guards(prefixes=(("old/", 2, 4),)), Put("old/1", b"x")),
        (Guards(prefixes=(("old/", 2, 4),)), Put("old/3", b"")),
        (Guards(prefixes=(("old/", 2, 4),)), Delete("old/1")),
        (Guards(instances=(("default", "web", "web-0", 1),)), SetStatus("default", "web", "web-0", "draining")),
        (Guards(instances=(("default", "web", "new", 0),)), permanent()),
    ],
)
def test_guard_fails_only_when_its_subject_changed(log, refused, guards, change):
    batch = replace(BATCH, guards=guards)
    log(Put("unrelated", b""))
    log.register("unrelated")
    assert log.store.refusal(batch, "tester", feature_levels.LEVEL) is None
    log(change)
    refused(batch, "precondition_failed")


def test_batch_needs_its_feature_level(log):
    before = log.store.digest()
    assert (
        log.store.apply(encode(BATCH), Meta(9, 1, log.time_ms, feature_levels.ATOMIC - 1)).result.code
        == "invalid_input"
    )
    assert log.store.digest() == before
