"""Tokens in the state: unique names, no revisions, expiry, and restores."""

import sys

import pytest
from msgspec.structs import replace

from discovery.base import feature_levels, limits
from discovery.base.access import host_tokens, join_token, token_lifecycle
from discovery.base.command import (
    DropToken,
    Failure,
    Meta,
    Put,
    PutToken,
    ReplaceToken,
    Stage,
    StartHistory,
    Switch,
    Written,
    encode,
)
from discovery.base.model import Token
from discovery.cluster.store import Store
from discovery.cluster.store.snapshot import backup
from discovery.cluster.store.snapshot.writer import NODE_ONLY
from discovery.cluster.store.tables.state import Tables


def token(name="web", expires_ms=0, **fields):
    return Token(name, bytes(32), fields.get("rules", ("read",)), 0, expires_ms)


def test_put_and_drop_token_keep_revision(log):
    log(StartHistory("h1"))
    revision = log.store.revision
    assert log(PutToken(token())).created
    assert log.store.token("web").created_ms == log.store.time_ms
    assert [stored.name for stored in log.store.tokens()] == ["web"]
    assert log(DropToken("web")).deleted == 1
    assert log(DropToken("web")).deleted == 0
    assert (log.store.token("web"), log.store.revision) == (None, revision)


def test_token_name_is_reserved_until_expiry(log):
    log(PutToken(token(expires_ms=log.time_ms + 1_000)))
    duplicate = log(PutToken(token()))
    assert isinstance(duplicate, Failure)
    assert duplicate.code == "conflict"
    log.time_ms += 1_000
    assert isinstance(log(PutToken(token())), Written)


@pytest.mark.parametrize(
    "bad",
    [
        token("A"),
        token("a@b"),
        token(rules=("write",)),
        token(rules=("read",) * (limits.TOKEN_RULES_MAX + 1)),
        token(rules=("read:key:" + "k" * limits.TOKEN_RULE_CHARS_MAX,)),
        token(expires_ms=-1),
        Token("web", b"short", ("read",)),
    ],
)
def test_invalid_token_is_rejected(bad, log):
    assert log(PutToken(bad)).code == "invalid_input"
    assert log.store.tokens() == []


def test_token_count_is_limited(log, monkeypatch):
    monkeypatch.setattr(limits, "TOKENS_MAX", 1)
    log(PutToken(token()))
    assert log(PutToken(token("b"))).code == "overloaded"


def test_put_token_is_a_no_op_below_tokens_level():
    store = Store()
    result = store.apply(encode(PutToken(token())), Meta(1, 1, 5_000, feature_levels.TOKENS - 1)).result
    assert isinstance(result, Failure)
    assert store.digest() == Store().digest()


def head_of(store):
    return backup.header(store.snapshot(), version="1", node="n1", zone="cluster.local", time_ms=1)


@pytest.mark.parametrize(("level", "both"), [(feature_levels.EXACT, "read"), (feature_levels.CHECKS, "operate")])
def test_restore_merges_tokens_and_level_decides_name_clash(new_log, level, both):
    """The backup's token wins because many clients may hold it. Older versions kept the restoring cluster's."""
    saved, fresh = new_log(level=level), new_log(level=level)
    for log, names in ((saved, ("web", "both")), (fresh, ("operator", "both"))):
        log(StartHistory(f"h{len(names[0])}"))
        for name in names:
            log(PutToken(token(name, rules=("read",) if log is saved else ("operate",))))
    head = head_of(saved.store)
    assert head.counts["tokens"] == 2
    reader = backup.Reader()
    frames = b"".join(frame for chunk in backup.write(saved.store.snapshot(), head) for frame in reader.push(chunk))
    assert reader.finish() == head
    assert isinstance(fresh(Stage(5, 0, frames)), Written)
    switch = encode(Switch(5, 1, "h9", head.revision, head.serial))
    assert isinstance(fresh.store.apply(switch, Meta(99, 1, fresh.time_ms, level)).result, Written)
    assert {stored.name: stored.rules for stored in fresh.store.tokens()} == {
        "web": ("read",),
        "operator": ("operate",),
        "both": (both,),
    }


def test_restore_keeps_the_access_of_operators_and_hosts_and_revives_no_removed_host(new_log):
    saved, running = new_log(), new_log()
    rules = {"web": ("read",), "admin": ("operate",), "operator-n1": host_tokens.NODE_RULES}
    rules |= dict.fromkeys(map(host_tokens.of_edge, ("joined", "removed", "back", "unknown")), host_tokens.EDGE_RULES)
    for log, history in ((saved, "h1"), (running, "h2")):
        log(StartHistory(history))
        log(Put(f"{host_tokens.TOMBSTONES}joined-edge-back", b"1000"))  # it joined again before the backup
    running(Put(f"{host_tokens.TOMBSTONES}joined-edge-removed", b"2000"))
    for name in rules:
        saved(PutToken(Token(name, b"s" * 32, rules[name])))
    for name in ("web", "admin", "operator-n1", "joined-edge-joined"):
        running(PutToken(Token(name, b"r" * 32, rules[name])))
    head = head_of(saved.store)
    frames = b"".join(backup.Reader().push(b"".join(backup.write(saved.store.snapshot(), head))))
    for history in ("h3", "h4"):
        force = history == "h4"  # tombstones do not make a cluster occupied, and survive a restore
        running(Stage(5, 0, frames, head.level, force))
        assert isinstance(running(Switch(5, 1, history, head.revision, head.serial, force)), Written)
        assert {stored.name: stored.digest[:1] for stored in running.store.tokens()} == {
            **dict.fromkeys(("admin", "operator-n1", "joined-edge-joined"), b"r"),
            **dict.fromkeys(("web", "joined-edge-back", "joined-edge-unknown"), b"s"),
        }


def restore(log, saved):
    """Restore a snapshot of a store by force."""
    assert isinstance(log(Stage(5, 0, b"".join(saved.content()), force=True)), Written)
    assert isinstance(log(Switch(5, 1, f"h{log.store.revision}", saved.head.revision, 0, True)), Written)


def create(log, name="web", secret=b"1", rules=("read",), ttl_ms=0):
    log.time_ms += 1_000
    assert log(PutToken(Token(name, secret * 32, rules, 0, ttl_ms and log.time_ms + ttl_ms))).created


def rotate(log, ttl_ms=None):
    old = log.store.token("web")
    new = token_lifecycle.retire(token_lifecycle.rotate(old, b"2" * 32, ttl_ms, log.time_ms), 0, log.time_ms)
    assert isinstance(log(ReplaceToken(old, new)), Written)


def secrets(log):
    return {secret.name: secret.digest[:1] for secret in token_lifecycle.secrets_of(log.store.tokens())}


@pytest.mark.parametrize(
    ("name", "rules"),
    [
        ("web", ("register:default/web",)),
        ("admin", ("operate",)),
        ("join-node-1", (join_token.RULES["node"],)),
        ("joined-edge-e1", host_tokens.EDGE_RULES),
    ],
)
def test_revoked_token_stays_out_after_restarts_and_repeated_restores(log, name, rules):
    create(log, name, rules=rules)
    saved = log.store.snapshot()
    log(DropToken(name))
    for _ in range(2):
        log.store = Store.load(log.store.snapshot().chunks())
        restore(log, saved)
        assert secrets(log) == {}


def test_restore_keeps_the_token_that_took_the_name_of_a_revoked_one(log):
    create(log)
    saved = log.store.snapshot()
    log(DropToken("web"))
    create(log, secret=b"2")
    restore(log, saved)
    assert secrets(log) == {"web": b"2"}


def test_restore_keeps_the_token_that_took_the_name_of_an_expired_one(log):
    create(log, ttl_ms=500)
    saved = log.store.snapshot()
    create(log, secret=b"2")
    restore(log, saved)
    assert secrets(log) == {"web": b"2"}


def test_restore_keeps_a_token_that_was_created_again_within_a_millisecond(log):
    create(log)
    saved = log.store.snapshot()
    log(DropToken("web"))
    log(PutToken(Token("web", b"2" * 32, ("read",))))
    restore(log, saved)
    assert secrets(log) == {"web": b"2"}


def test_restore_does_not_bring_back_the_old_secret_of_a_rotated_token(log):
    create(log)
    saved = log.store.snapshot()
    rotate(log)
    restore(log, saved)
    assert secrets(log) == {"web~1": b"2"}


def test_backup_has_both_secrets_of_a_rotation_in_progress(log, new_log):
    create(log)
    old = log.store.token("web")
    log(ReplaceToken(old, token_lifecycle.rotate(old, b"2" * 32, None, log.time_ms)))
    rebuilt = new_log()
    restore(rebuilt, log.store.snapshot())
    assert secrets(rebuilt) == {"web": b"1", "web~1": b"2"}


def test_old_secret_stays_out_after_its_rotated_token_has_expired(log):
    create(log)
    saved = log.store.snapshot()
    rotate(log, ttl_ms=500)
    create(log, "other")  # this removes the expired token
    restore(log, saved)
    assert secrets(log) == {"other": b"1"}


def test_revocation_does_not_depend_on_the_clock(log):
    create(log)
    saved = log.store.snapshot()
    log.store.apply(encode(DropToken("web")), Meta(9, 1, log.time_ms, wall_ms=log.time_ms - 86_400_000))
    restore(log, saved)
    assert secrets(log) == {}


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_backup_carries_its_revocations_into_a_rebuilt_cluster(log, new_log, order):
    create(log)
    backups = [log.store.snapshot()]
    log(DropToken("web"))
    backups.append(log.store.snapshot())
    rebuilt = new_log()
    for position in order:
        restore(rebuilt, backups[position])
    assert secrets(rebuilt) == {}


def test_restore_adds_the_tokens_of_another_cluster_except_its_join_tokens(log, new_log):
    create(log)
    create(log, "join-node-1", rules=(join_token.RULES["node"],))
    rebuilt = new_log()
    rebuilt.time_ms += 60_000
    create(rebuilt, secret=b"2")
    rebuilt(DropToken("web"))  # another token of that name
    create(rebuilt, "join-edge-1", rules=(join_token.RULES["edge"],))
    restore(rebuilt, log.store.snapshot())
    assert secrets(rebuilt) == {"web": b"1", "join-edge-1": b"1"}


def test_restore_keeps_a_revocation_from_before_the_upgrade(new_log):
    log = new_log(level=feature_levels.AUDIT)
    create(log)
    create(log, "db")
    saved = log.store.snapshot()
    log(DropToken("web"))
    log.level = feature_levels.LEVEL
    restore(log, saved)
    assert secrets(log) == {"db": b"1"}


def test_revocations_are_not_stored_below_their_level(new_log):
    log = new_log(level=feature_levels.AUDIT)
    create(log)
    log(DropToken("web"))
    assert b"revocations" not in b"".join(log.store.snapshot().chunks())


def test_full_table_of_revocations_does_not_grow(monkeypatch):
    monkeypatch.setattr(limits, "REVOCATIONS_MAX", 5_000)
    tables = Tables()
    for number in range(5_000):
        tables.revocations.append(("web", number))
    full = sys.getsizeof(tables.revocations)

    for number in range(5_000, 20_000):
        tables.revocations.append(("web", number))
    assert sys.getsizeof(tables.revocations) < 1.1 * full


def test_only_the_latest_revocations_are_stored_and_edges_get_none(new_log, monkeypatch):
    monkeypatch.setattr(limits, "REVOCATIONS_MAX", 2)
    log = new_log()
    for name in ("a", "b", "c"):
        create(log, name)
        log(DropToken(name))
    assert log.store.snapshot().counts()["revocations"] == 2
    assert b"revocations" not in b"".join(log.store.snapshot().chunks(NODE_ONLY))


def revocations(log):
    return log.store.snapshot().counts().get("revocations", 0)


@pytest.mark.parametrize("race", [lambda log: log(DropToken("web")), rotate], ids=["revocation", "rotation"])
def test_rotation_that_loses_a_race_changes_nothing(log, race):
    create(log)
    old = log.store.token("web")
    race(log)
    before = secrets(log)
    result = log(ReplaceToken(old, token_lifecycle.rotate(old, b"3" * 32, None, log.time_ms)))
    assert secrets(log) == before
    assert result.code == "precondition_failed"


@pytest.mark.parametrize("change", [{"name": "admin"}, {"rules": ("write",)}])
def test_replacement_must_be_valid_and_keep_the_name(log, change):
    create(log)
    old = log.store.token("web")
    assert isinstance(log(ReplaceToken(old, replace(old, **change))), Failure)
    assert log.store.tokens() == [old]


def test_each_change_gives_edges_a_new_table_and_keeps_the_other_tokens(log):
    create(log, "other")
    for change in (create, rotate, lambda log: log(DropToken("web"))):
        table = log.store.token_table
        change(log)
        assert log.store.token_table != table
        assert "other" in log.store.token_table


@pytest.mark.parametrize(
    ("level", "creator", "renewed_ms"),
    [(feature_levels.CONVERGENCE, "tester", 5), (feature_levels.CONVERGENCE - 1, "", 0)],
)
def test_newer_fields_are_stored_from_their_level(new_log, level, creator, renewed_ms):
    log = new_log(level=level)
    log(PutToken(replace(token(), creator="forged", renewed_ms=5)))
    assert log.store.token("web").creator == creator
    assert log.store.token("web").renewed_ms == renewed_ms


@pytest.mark.parametrize(
    ("log_ahead_ms", "wall_ahead_ms", "limit", "names"),
    [(0, 900, 2, {"web", "new"}), (900, 0, 2, {"web", "new"}), (900, 900, 2, {"new"}), (0, 900, 1, {"new"})],
)
def test_token_is_removed_if_both_clocks_agree_or_the_table_is_full(
    log, monkeypatch, log_ahead_ms, wall_ahead_ms, limit, names
):
    monkeypatch.setattr(limits, "TOKENS_MAX", limit)
    create(log, ttl_ms=500)
    meta = Meta(9, 1, log.time_ms + log_ahead_ms, wall_ms=log.time_ms + wall_ahead_ms)
    log.store.apply(encode(PutToken(token("new"))), meta)
    assert set(secrets(log)) == names
    assert log.store.token("new").created_ms == meta.wall_ms
    assert revocations(log) == 0


@pytest.mark.parametrize("successor", ["web", "other"])
@pytest.mark.parametrize(("level", "count"), [(feature_levels.REVOCATIONS, 1), (feature_levels.REVOCATIONS - 1, 0)])
def test_rotated_token_leaves_a_revocation_only_when_it_is_removed(new_log, level, count, successor):
    log = new_log(level=level)
    create(log)
    rotate(log, ttl_ms=1_500)
    create(log, "early")
    assert revocations(log) == 0
    create(log, successor)
    assert revocations(log) == count


@pytest.mark.parametrize(
    ("level", "actor", "expires_ms", "count"),
    [
        (feature_levels.LOGOUTS, "jwt:ci", 2**41, 0),
        (feature_levels.LOGOUTS, "admin", 2**41, 1),
        (feature_levels.LOGOUTS, "jwt:ci", 0, 1),
        (feature_levels.REVOCATIONS, "jwt:ci", 2**41, 1),
    ],
)
def test_only_a_logout_leaves_no_revocation(new_log, level, actor, expires_ms, count):
    log = new_log(level=level)
    name = "jwt-ci-0123456789ab-01234567"
    log(encode(PutToken(token(name, expires_ms)), None, "jwt:ci"))
    assert log(encode(DropToken(name), None, actor)).deleted == 1
    assert revocations(log) == count
