"""Failures of the state machine are reworded for users, while the replicated text stays as it is."""

import pytest

from discovery.base import limits
from discovery.base.access import acl
from discovery.base.command import (
    Delete,
    Deregister,
    Get,
    Guarded,
    Meta,
    Put,
    PutToken,
    Register,
    Stage,
    Txn,
    encode,
)
from discovery.base.model import Instance, Token
from discovery.cluster.store import Store
from discovery.cluster.store.failure_text import to_exception

TOKEN = PutToken(Token("web", bytes(32), ("read",)))
SETUP = [Put("a", b"1"), Put("b", b"2"), Register(Instance("n", "s", "i", ("10.0.0.1",)), True, 5_000, True, 0, 0, 7)]


@pytest.mark.parametrize(
    ("command", "stored", "reworded"),
    [
        (Put("a", b"", if_revision=9), "stands at 1", "but the current revision is 1: read it again and retry"),
        (Put("a", b"", 9), "(any more)", "lease 0000000000000009 does not exist or has expired: grant a new one"),
        (Put("c", b""), "its limit: remove", "the registry has reached its limit of 2 keys: remove some first"),
        (Delete("", prefix=True), "would go", "more than 1 keys would be deleted at once"),
        (Txn((), (Get("a"),), ()), "must answer", "return at most 1 bytes: read fewer keys, or read them outside"),
        (Deregister("n", "s", "i", 9), "another lease than", "is held by a lease other than 0000000000000009"),
        (Guarded(Deregister("n", "s", "i"), 0, (("n", "", ""),)), "decided by", "this request depends on has changed"),
        (
            TOKEN,
            "there is a token",
            "token web already exists: use another name, or `discovery tokens change`, `rotate` or `revoke`",
        ),
        (Stage(1, 1, b"", force=True), "given up", "the restore was aborted, or another one has started"),
        (Txn((), (Put("a", b"", if_revision=1),), ()), "a compare of", "add a condition to compare instead"),
        (PutToken(Token("db", bytes(32), ("write",))), "where it holds", acl.RULE_SYNTAX),
        (
            Stage(1, 0, b"\0", force=True),
            "stops in the middle",
            "truncated in the middle of a frame; use an intact copy",
        ),
    ],
    ids=["revision", "lease", "limit", "delete", "get", "holder", "guard", "token", "restore", "txn", "rule", "frame"],
)
def test_failure_is_reworded_outside_the_state_machine(monkeypatch, command, stored, reworded):
    for name, value in (("KEYS_MAX", 2), ("DELETIONS_PER_COMMAND_MAX", 1), ("TXN_RESULT_BYTES_MAX", 1)):
        monkeypatch.setattr(limits, name, value)
    store = Store()
    for step in (*SETUP, TOKEN, command):
        failure = store.apply(encode(step), Meta(1, 1, 1)).result
    error = to_exception(failure)
    assert stored in failure.detail
    assert reworded in error.detail
    assert error.code == failure.code
    assert [field.field for field in error.errors] == ([failure.field] if failure.field else [])
