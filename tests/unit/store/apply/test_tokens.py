"""Tokens in the state: unique names, no revisions, expiry, and restores."""

from __future__ import annotations

import pytest

from discovery import feature_levels, limits
from discovery.access import host_tokens
from discovery.command import DropToken, Failure, Meta, Put, PutToken, Stage, StartHistory, Switch, Written, encode
from discovery.model import Token
from discovery.store import Store
from discovery.store.snapshot import backup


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
        assert "tokens" not in head_of(log.store).counts, "older versions read a backup without tokens"
        for name in names:
            log(PutToken(token(name, rules=("read",) if log is saved else ("operate",))))
    head = head_of(saved.store)
    assert (head.level, head.counts["tokens"]) == (feature_levels.TOKENS, 2)
    reader = backup.Reader()
    frames = b"".join(frame for chunk in backup.write(saved.store.snapshot(), head) for frame in reader.push(chunk))
    assert reader.finish() == head
    assert isinstance(fresh(Stage(5, 0, frames, head.level)), Written)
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
