"""Idempotency keys: a retry gets the stored result and is not applied again (docs/guarantees.md, guarantee 7)."""

import pytest

from discovery.base import feature_levels, limits
from discovery.base.command import (
    Compare,
    Delete,
    Failure,
    Get,
    Idempotency,
    Meta,
    Put,
    Revoke,
    SetHold,
    SetStatus,
    Txn,
    encode,
)
from discovery.cluster.store import Store


def test_retry_returns_stored_result(log):
    command = log.registration("web-0")
    first = log(command, "key-1")
    again = log.outcome(command, "key-1")
    assert (again.result, again.group, again.leases) == (first, None, ())
    assert log.store.revision == 1


def test_compare_and_swap_is_exactly_once(log):
    first = log(Put("a", b"", if_revision=0), "key-1")
    assert log(Put("a", b"", if_revision=0), "key-1") == first
    assert log(Put("a", b"", if_revision=0), "key-2").code == "precondition_failed"


def test_failure_is_stored_too(log):
    refused = log(Put("a", b"", if_revision=7), "key-1")
    for number in range(7):
        log(Put("a", bytes(number)))
    assert log(Put("a", b"", if_revision=7), "key-1") == refused


def test_transaction_result_is_replayed_completely(log):
    log(Put("a", b"1"))
    first = log(Txn((), (Get("a"), Delete("a")), ()), "key-1")
    assert log(Txn((), (Get("a"), Delete("a")), ()), "key-1") == first


def test_key_reused_for_other_request_is_rejected(log):
    log(Put("a", b"1"), "key-1", b"one")
    refused = log(Put("a", b"2"), "key-1", b"two")
    assert (refused.code, log.store.key("a").value) == ("idempotency_mismatch", b"1")


def test_key_expires_by_log_time(log):
    log(Put("a", b"1"), "key-1", b"one")
    log.time_ms += limits.IDEMPOTENCY_AGE_MS - 1
    assert log(Put("a", b"2"), "key-1", b"two").code == "idempotency_mismatch"
    log.time_ms += 1
    assert log(Put("a", b"2"), "key-1", b"two").changed


def test_log_time_never_decreases(log):
    log(Put("a", b""))
    log.time_ms -= 1_000
    log(Put("a", b""))
    assert log.change_sets[1].time_ms == log.store.time_ms == log.time_ms + 1_000


def test_full_table_rejects_new_keys_without_storing_them(log, monkeypatch):
    monkeypatch.setattr(limits, "IDEMPOTENCY_KEYS_MAX", 2)
    for key in ("1", "2"):
        log(Put("a", b""), key)
    assert log(Put("a", b""), "3").code == "overloaded"
    assert log(Put("a", b""), "2").revision == 2
    assert log(Put("a", b"")).revision == 3, "requests without a key still work"
    log.time_ms += limits.IDEMPOTENCY_AGE_MS
    assert log(Put("a", b""), "3").changed


def test_table_is_bounded_in_bytes(log, monkeypatch):
    monkeypatch.setattr(limits, "IDEMPOTENCY_BYTES_MAX", 10)
    log(Put("a", b""), "1")
    assert log(Put("a", b""), "2").code == "overloaded"


def test_read_only_result_is_not_stored(log):
    log(Put("big", b"x" * 1_000))
    reading = Txn((Compare("big", "version", ">", 1),), (Get("big"),), (Get("big"), Get("none")))
    before = log.store.digest()
    assert log(reading, "key-1").results[0].items[0][1].value == b"x" * 1_000
    assert log.store.digest() == before
    log(Put("big", b"new"))
    assert log(reading, "key-1").succeeded, "a retry must read the current state"


def test_empty_transaction_reserves_its_key(log):
    """A rejected DNS update is recorded this way, so that an eavesdropper cannot replay it later."""
    nothing = Txn((), (), ())
    log(nothing, "key-1")
    revision = log.store.revision
    log(Put("a", b""), "key-1")
    assert log.store.revision == revision


def test_large_results_leave_capacity_for_writes(log, monkeypatch):
    """A few transactions with large results must not block all writes that use an Idempotency-Key."""
    monkeypatch.setattr(limits, "IDEMPOTENCY_BYTES_MAX", 20_000)
    log(Put("big", b"x" * 1_000))
    log.register()
    swap = Txn((Compare("lock", "version", "==", 7),), (Put("lock", b""),), (Get("big"),))
    results = [log(swap, f"swap-{number}") for number in range(30)]
    assert not results[0].succeeded
    assert {log(command, "late").code for command in (swap, SetStatus("default", "web", "web-0", "ready"))} == {
        "overloaded"
    }
    assert log(SetHold("default", "web", "web-0", "weight", "start"), "late").code == "overloaded"
    assert log(swap, "swap-0") == results[0]
    assert log(Put("a", b""), "mine").changed
    assert log(Txn((), (Put("a", b""),), ()), "mine, too").changed


def test_overloaded_failure_is_not_stored(log, monkeypatch):
    monkeypatch.setattr(limits, "KEYS_MAX", 0)
    assert log(Put("a", b""), "1").code == "overloaded"
    monkeypatch.undo()
    assert log(Put("a", b""), "1").changed


def test_keys_and_digests_are_bounded(log):
    for key, digest in (("", b""), ("x" * 256, b""), ("x", bytes(65))):
        refused = log(Put("a", b""), key, digest)
        assert isinstance(refused, Failure)
        assert refused.code == "invalid_input"
    assert log.store.revision == 0


def test_keys_survive_snapshot(log):
    first = log(Put("a", b""), "key-1")
    log.store = Store.load(log.store.snapshot().chunks())
    assert log(Put("a", b""), "key-1") == first


FLOODS = {"bulk": "0af3 {}", "plain": "{}", "named": "client:flood:{}"}


@pytest.mark.parametrize("flood", FLOODS)
@pytest.mark.parametrize(
    "command", [Put("a", b""), Revoke(7), Txn((), (Put("a", b""), Get("a")), ())], ids=["put", "essential", "read"]
)
@pytest.mark.parametrize(("limit", "value"), [("IDEMPOTENCY_KEYS_MAX", 40), ("IDEMPOTENCY_BYTES_MAX", 4_000)])
def test_client_that_fills_the_table_stops_no_other(log, monkeypatch, flood, command, limit, value):
    monkeypatch.setattr(limits, limit, value)
    first, *_ = [log(command, FLOODS[flood].format(number)) for number in range(500)]
    log.store = Store.load(log.store.snapshot().chunks())
    assert log(Txn((), (Put("a", b""), Get("a")), ()), FLOODS[flood].format("more")).code == "overloaded"
    for key in (form.format("other") for name, form in FLOODS.items() if name != flood):
        result = log(Txn((), (Put("b", b""), Get("b")), ()), key)
        assert result.succeeded
        assert log(Txn((), (Put("b", b""), Get("b")), ()), key) == result
    assert log(command, FLOODS[flood].format(0)) == first


def test_any_number_of_clients_cannot_exceed_the_raised_limit(log, monkeypatch):
    monkeypatch.setattr(limits, "IDEMPOTENCY_KEYS_MAX", 40)
    for _ in range(2):
        results = [log(Put("a", b""), f"client:{number}:1") for number in range(200)]
        assert 40 < sum(not isinstance(result, Failure) for result in results) <= 60
        log.time_ms += limits.IDEMPOTENCY_AGE_MS


def test_full_table_refuses_all_clients_below_level_12(monkeypatch):
    monkeypatch.setattr(limits, "IDEMPOTENCY_KEYS_MAX", 4)
    store = Store()
    for index, key in enumerate((*"1234", "client:other:1"), 1):
        outcome = store.apply(encode(Put("a", b""), Idempotency(key, b"")), Meta(index, 1, 1, feature_levels.SITES))
    assert outcome.result.code == "overloaded"
