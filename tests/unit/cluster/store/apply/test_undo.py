"""Which backups a cluster owns, and what the undo of a restore keeps."""

import itertools

import pytest

from discovery.base import feature_levels, limits
from discovery.base.access import host_tokens, token_lifecycle
from discovery.base.command import (
    DropToken,
    Failure,
    Note,
    Put,
    PutToken,
    ReplaceToken,
    SetHostMaintenance,
    Stage,
    StartHistory,
    Switch,
    Written,
)
from discovery.base.model import Token
from discovery.base.reserved_keys import core_keys
from discovery.cluster.store import Store
from discovery.cluster.store.recovery import with_new_history

EDGE = "joined-edge-e1"
_histories = (f"h{number}" for number in itertools.count())


def restore(log, saved, *, is_undo=False):
    """Restore a snapshot as the token ``tester``, and return the state that it replaced."""
    log.time_ms += 1_000
    replaced = log.store.snapshot()
    log(Stage(5, 0, b"".join(saved.content()), saved.level(), True))
    switch = Switch(5, 1, next(_histories), saved.head.revision, 0, True, saved.head.history, is_undo)
    assert isinstance(log(switch), Written)
    log.time_ms += 1_000
    return replaced


def create(log, name, secret=b"1", rules=("read",)):
    log.time_ms += 1
    assert log(PutToken(Token(name, secret * 32, rules))).created


def rotate(log, name, secret):
    old = log.store.token(name)
    assert isinstance(log(ReplaceToken(old, token_lifecycle.rotate(old, secret * 32, None, log.time_ms))), Written)


def secrets(log):
    return {token.name: token.digest[:1] for token in log.store.tokens()}


def owns(log, saved):
    return saved.head.history in log.store.lineage().own_histories(log.store.history)


@pytest.fixture
def production(log):
    log(StartHistory("production"))
    create(log, "tester", rules=("operate",))
    create(log, EDGE, rules=host_tokens.EDGE_RULES)
    create(log, "web")
    create(log, "ci")
    return log


@pytest.fixture
def clone(production, new_log):
    """A cluster that was built from a backup of production."""
    clone = new_log()
    clone.time_ms = production.time_ms
    restore(clone, production.store.snapshot())
    production.time_ms = clone.time_ms + 1_000
    return clone


def test_cluster_owns_its_backups_after_restores_a_recovery_and_a_rebuild(production, new_log):
    backups = [production.store.snapshot()]
    for _ in range(2):
        restore(production, backups[0])
        backups.append(production.store.snapshot())
    production.store = with_new_history(production.store, "recovered", production.time_ms)
    backups.append(production.store.snapshot())
    rebuilt = new_log()
    restore(rebuilt, backups[-1])
    assert [owns(log, saved) for log in (production, rebuilt) for saved in backups] == [True] * 8


def test_backup_of_a_clone_is_foreign_again_after_an_undo(production, clone):
    wrong = clone.store.snapshot()
    assert not owns(production, wrong)
    replaced = restore(production, wrong)
    assert production.store.lineage().replaced_by(production.store.history) == "production"
    restore(production, replaced, is_undo=True)
    assert owns(production, replaced)
    assert not owns(production, wrong)


def test_backup_of_a_clone_locks_out_neither_the_operator_nor_the_hosts(production, clone):
    before = secrets(production)
    for name in ("tester", EDGE, "web"):
        clone(DropToken(name))
    clone(Put(host_tokens.TOMBSTONES + EDGE, b"1"))
    rotate(clone, "ci", b"2")

    replaced = restore(production, clone.store.snapshot())
    assert secrets(production) == {"tester": b"1", EDGE: b"1", "ci": b"2"}
    restore(production, replaced, is_undo=True)
    assert secrets(production) == before
    assert production.store.key(host_tokens.TOMBSTONES + EDGE) is None
    restore(production, production.store.snapshot())
    assert secrets(production) == before


def test_undo_drops_the_access_and_the_holds_of_the_wrong_backup(production, clone):
    before = secrets(production)
    clone(DropToken("web"))
    create(clone, "web", b"2", ("operate",))
    clone(Put(core_keys.ISSUERS + "staging", b"{}"))
    assert isinstance(clone(SetHostMaintenance("w1", True)), Written)

    replaced = restore(production, clone.store.snapshot())
    production(Put(core_keys.ISSUERS + "later", b"{}"))
    production(SetHostMaintenance("w2", True))
    restore(production, replaced, is_undo=True)
    assert secrets(production) == before
    assert [key for key, _ in production.store.keys(core_keys.ALL)] == ["consul/hold/w2", "consul/issuer/later"]


def test_undo_keeps_later_changes_of_tokens_also_when_it_is_repeated(production, clone):
    clone(DropToken("web"))
    replaced = restore(production, clone.store.snapshot())
    rotate(production, "ci", b"2")
    create(production, "new")
    production(DropToken(EDGE))
    restore(production, replaced, is_undo=True)
    assert secrets(production) == {"tester": b"1", "web": b"1", "ci": b"2", "new": b"1"}

    production(DropToken("web"))
    restore(production, replaced, is_undo=True)
    assert secrets(production) == {"tester": b"1", "ci": b"2", "new": b"1"}


def test_source_and_undo_need_their_feature_level(production):
    production.level = feature_levels.UNDO - 1
    production(Stage(5, 0, b"", 0, True))
    assert isinstance(production(Switch(5, 1, "next", 0, 0, True, "production", True)), Failure)
    assert isinstance(production(Switch(5, 1, "next", 0, 0, True)), Written)


def push_out_the_audit_records(log, monkeypatch):
    """Let the operator who ran the restores fill the audit trail."""
    monkeypatch.setattr(limits, "AUDIT_RECORDS_MAX", 16)
    for number in range(64):
        log(Note("cluster", "changed", f"setting-{number}"))
    assert "restored" not in {record.action for record in log.store.audit.records(["cluster"])}


@pytest.mark.parametrize("level", [feature_levels.FLOOR, feature_levels.LEVEL])
def test_ancestry_outlasts_the_audit_trail_a_restart_and_a_rebuild(new_log, monkeypatch, level):
    log = new_log()
    log.level = level
    log(StartHistory("production"))
    first = log.store.snapshot()
    restore(log, first)
    log.store = with_new_history(log.store, "recovered", log.time_ms)

    log.level = feature_levels.LEVEL
    push_out_the_audit_records(log, monkeypatch)
    log.store = Store.load(log.store.snapshot().chunks())
    assert owns(log, first)

    rebuilt = new_log()
    restore(rebuilt, log.store.snapshot())
    assert owns(rebuilt, first)


def test_backup_of_the_previous_release_brings_its_ancestry(new_log, monkeypatch):
    old = new_log()
    old.level = feature_levels.FLOOR
    old(StartHistory("production"))
    first = old.store.snapshot()
    restore(old, first)
    assert old.store.snapshot().level() == feature_levels.FLOOR

    rebuilt = new_log()
    restore(rebuilt, old.store.snapshot())
    push_out_the_audit_records(rebuilt, monkeypatch)
    assert owns(rebuilt, first)


def test_table_keeps_the_newest_origins(production, monkeypatch):
    monkeypatch.setattr(limits, "ORIGINS_MAX", 3)
    replaced = [restore(production, production.store.snapshot()) for _ in range(5)]
    assert [owns(production, each) for each in replaced] == [False, False, True, True, True]


def test_audit_record_makes_no_ancestor(production, clone):
    wrong = clone.store.snapshot()
    production(Note("cluster", "restored", "production", f"backup of revision 1 of history {wrong.head.history}"))
    assert not owns(production, wrong)
