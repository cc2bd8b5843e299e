"""Lease commands (grant, revoke, evict, checkpoint) and StartHistory."""

import pytest

from discovery.base import limits
from discovery.base.command import Checkpoint, Evict, Grant, Put, Revoke, StartHistory


def effects(outcome):
    return [(effect.kind, effect.id) for effect in outcome.leases]


def test_grant_starts_lease_without_new_revision(log, refused):
    outcome = log.outcome(Grant(5, 10_000))
    assert (outcome.result.created, outcome.result.changed, outcome.result.lease.id) == (True, False, 5)
    assert effects(outcome) == [("started", 5)]
    refused(Grant(5, 10_000), "conflict", "exists already")
    assert refused(Grant(6, 0), "invalid_input").field == "ttl"
    assert refused(Grant(-6, 10_000), "invalid_input").field == "id"


def test_lease_count_is_limited(log, refused, monkeypatch):
    monkeypatch.setattr(limits, "LEASES_MAX", 1)
    log(Grant(5, 10_000))
    refused(Grant(6, 10_000), "overloaded")


def test_revoke_removes_attachments_in_sorted_order(log):
    log(Grant(5, 10_000))
    log(Put("b", b"", 5))
    log.register("web-1", join=5)
    log(Put("a", b"", 5))
    log.register("web-0", join=5)
    outcome = log.outcome(Revoke(5))
    assert [(change.name, change.reason) for change in outcome.group.changes] == [
        ("web-0", "revoked"),
        ("web-1", "revoked"),
        ("a", "revoked"),
        ("b", "revoked"),
    ]
    assert (outcome.result.deleted, effects(outcome)) == (1, [("gone", 5)])
    assert [event.kind for event in log.store.events()][-2:] == ["revoked", "revoked"]
    assert (log.store.lease(5), log.store.keys(""), log.store.namespaces()) == (None, [], [])
    assert log(Revoke(5)).deleted == 0


def test_granted_lease_survives_without_attachments(log):
    log(Grant(5, 10_000))
    log.register("web-0", join=5)
    log.deregister("web-0")
    assert log.store.lease(5).instances == ()


def test_thousands_expire_in_one_revision(log):
    leases = [log.register(f"web-{number:04}").lease for number in range(1000)]
    outcome = log.outcome(Evict(1, tuple((lease.id, lease.version, 123) for lease in leases)))
    assert (outcome.result.deleted, outcome.result.revision, len(outcome.group.changes)) == (1000, 1001, 1000)
    assert {change.reason for change in outcome.group.changes} == {"expired"}
    event = log.store.events()[-1]
    assert (event.kind, event.last_heartbeat_ms, event.revision) == ("expired", 123, 1001)
    assert log.store.counts("default", "web") == (0, 0)


def test_eviction_from_other_term_is_skipped(log):
    lease = log.register("web-0").lease
    outcome = log.outcome(Evict(2, ((lease.id, lease.version, None),)))
    assert (outcome.result.changed, effects(outcome)) == (False, [("kept", lease.id)])
    assert log.store.instance("default", "web", "web-0") is not None


def test_eviction_skips_lease_with_new_version(log):
    moved, other = log.register("a").lease, log.register("b").lease
    log.register("a", holder=moved.id)
    outcome = log.outcome(Evict(1, ((moved.id, moved.version, None), (other.id, other.version, None), (999, 1, None))))
    assert effects(outcome) == [("kept", moved.id), ("gone", other.id)]
    assert outcome.leases[0].version == moved.version + 1
    assert log.store.instance_ids("default", "web") == ["a"]


def test_duplicate_lease_in_eviction_expires_once(log):
    lease = log.register("a").lease
    outcome = log.outcome(Evict(1, ((lease.id, 1, None), (lease.id, 1, None))))
    assert (outcome.result.deleted, effects(outcome)) == (1, [("gone", lease.id)])


def test_eviction_and_checkpoint_size_is_limited(log, refused, monkeypatch):
    monkeypatch.setattr(limits, "EVICTIONS_PER_COMMAND_MAX", 1)
    refused(Evict(1, ((1, 1, None), (2, 1, None))), "invalid_input", "several commands")
    refused(Checkpoint(1, ((1, 1, 1), (2, 1, 1))), "invalid_input", "several commands")


@pytest.mark.parametrize(
    ("term", "version", "remaining_ms", "expected"),
    [(1, 1, 30_000, 30_000), (2, 1, 30_000, None), (1, 2, 30_000, None), (1, 1, -1, None), (1, 1, 60_001, None)],
)
def test_checkpoint_records_only_valid_entries(log, term, version, remaining_ms, expected):
    log(Grant(5, 60_000))
    written = log(Checkpoint(term, ((5, version, remaining_ms), (6, 1, 1))))
    assert written.changed is False
    assert (log.store.lease(5).remaining_ms, log.store.lease(5).version) == (expected, 1)


def test_checkpoint_skips_short_leases_and_is_reset_by_registration(log):
    log(Grant(5, 59_999))
    log(Checkpoint(1, ((5, 1, 100),)))
    assert log.store.lease(5).remaining_ms is None
    lease = log.register("web-0", ttl_ms=60_000).lease
    log(Checkpoint(1, ((lease.id, 1, 100),)))
    assert log.store.lease(lease.id).remaining_ms == 100
    log.register("web-0", ttl_ms=60_000, holder=lease.id)
    assert log.store.lease(lease.id).remaining_ms is None


def test_history_starts_only_once(log, refused):
    assert refused(StartHistory(""), "invalid_input").field == "history"
    assert log(StartHistory("h1")).created is True
    assert log(StartHistory("h2")).created is False
    assert (log.store.history, log.store.revision) == ("h1", 0)
