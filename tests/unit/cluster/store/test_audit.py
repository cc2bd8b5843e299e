"""The audit trail records what really changed, stays bounded, and survives snapshots, restores and recoveries."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.base import command as c
from discovery.base import feature_levels, limits
from discovery.base.access import actors, token_lifecycle
from discovery.base.model import Policy, Service, Token, Verdict
from discovery.cluster.feed import edge_frames
from discovery.cluster.store import Store
from discovery.cluster.store.recovery import with_new_history
from discovery.cluster.store.tables.audit import KINDS, AuditTrail, by_id, size_of
from harness.commands import leased

NOW_MS = 1_700_000_000_000
DAY_MS = 86_400_000
OPS = "10.0.0.1 ops"


def apply(store, command, actor=OPS, *, wall_ms=0, level=feature_levels.LEVEL, key=None):
    data = c.encode(command, key and c.Idempotency(key, b""), actor)
    return store.apply(data, c.Meta(1, 1, NOW_MS, level, wall_ms)).result


def trail(store):
    return [(r.kind, r.action, r.name, r.detail) for r in sorted(store.audit.records(), key=by_id)]


def recorded(*commands):
    store = Store()
    for command in commands:
        assert not isinstance(result := apply(store, command), c.Failure), result
    return trail(store)


def token(name="web", **fields):
    return c.PutToken(Token(name, b"D" * 32, ("read", "register:default/web"), **fields))


def test_key_changes_are_recorded_without_values():
    assert recorded(
        c.Put("a", b"secret"),
        c.Txn((), (c.Put("a", b"other"), c.Put("consul/kv/b", b"")), ()),
        c.Delete("a"),
        c.Grant(1, 5_000),
        c.Put("leased", b"", 1),
        c.Revoke(1),
    ) == [
        ("key", "created", "a", ""),
        ("key", "changed", "a", ""),
        ("key", "created", "consul/kv/b", ""),
        ("key", "deleted", "a", ""),
        ("key", "created", "leased", ""),
        ("key", "deleted", "leased", "lease revoked"),
    ]


def test_large_deletion_is_one_record():
    puts = [c.Put(f"app/{number}", b"") for number in range(limits.TXN_OPS_MAX + 1)]
    assert recorded(*puts, c.Delete("ap", prefix=True))[len(puts) :] == [("key", "deleted", "app/*", "129 keys")]


def test_repeats_refusals_checks_and_internal_keys_leave_no_record():
    store = Store()
    settings = c.SetService(Service("default", "web", dns_ttl=3))
    lease = apply(store, leased()).lease.id
    apply(store, settings)
    apply(store, c.Put("a", b"1"), key="once")
    apply(store, c.Put("a", b"2"))
    before = trail(store)
    apply(store, c.Put("a", b"1"), key="once")
    for command in (
        settings,
        c.Put("a", b"2"),
        c.Put("a", b"3", if_revision=0),
        c.Delete("missing"),
        c.DropToken("missing"),
        c.ReportChecks((Verdict("default", "web", "web-0", 1, "not_ready"),)),
        c.SetStatus("default", "web", "web-0", "ready", holder=lease),
        *(c.Put(key, b"{}") for key in ("consul/session/x", "consul/check//n/c", "sync/etcd/x/stale", "sync-kv/x")),
        c.Delete("consul/session/x"),
    ):
        apply(store, command)
    assert trail(store) == before


def test_settings_record_their_old_and_new_values():
    policy = Policy(split=(("v1", 9_050), ("v2", 950)))
    assert recorded(
        c.SetService(Service("default", "web", min_healthy_ppm=500_000, aliases=("a.example",))),
        c.SetService(Service("default", "web", min_healthy_ppm=500_000, default_ttl_ms=1_500, policy=policy)),
        c.Put("consul/settings", b'{"consul_zone": true}'),
    ) == [
        ("setting", "created", "default/web", "min_healthy none -> 50%; aliases none -> a.example"),
        (
            "setting",
            "changed",
            "default/web",
            "default_ttl none -> 1.5s; split none -> v1=90.5%,v2=9.5%; aliases a.example -> none",
        ),
        ("setting", "changed", "cluster", "consul_zone false -> true"),
    ]


def test_holds_and_an_operators_statuses_are_recorded():
    statuses = (c.SetStatus("default", "web", "web-0", status) for status in ("draining", "ready", "not_ready"))
    assert recorded(leased(), *statuses) == [
        ("status", "draining", "default/web/web-0", "ready -> draining"),
        ("status", "resumed", "default/web/web-0", "draining -> ready"),
        ("status", "not_ready", "default/web/web-0", "ready -> not_ready"),
    ]


def test_tokens_record_their_rules_and_expiry():
    assert recorded(token(expires_ms=NOW_MS + DAY_MS), c.DropToken("web")) == [
        ("token", "created", "web", "allow read,register:default/web; expires 2023-11-15T22:13:20Z"),
        ("token", "revoked", "web", ""),
    ]


def test_rotation_says_how_long_the_old_secret_works():
    store = Store()
    apply(store, token())
    for change, argument in (
        (token_lifecycle.rotate, (b"n" * 32, None)),
        (token_lifecycle.retire, (60_000,)),
        (token_lifecycle.retire, (0,)),
    ):
        apply(store, c.ReplaceToken(store.token("web"), change(store.token("web"), *argument, 1000)))
    assert [record[-1] for record in trail(store)[1:]] == [
        "old secrets work until the rotation is finished",
        "old secrets work until 1970-01-01T00:01:01Z",
        "old secrets no longer work",
    ]


def test_edge_is_named_in_the_trail_but_not_in_events_or_quotas():
    store = Store()
    apply(store, token())
    apply(store, leased(), "10.0.0.9 web via e1")
    apply(store, c.Put("a", b""), "10.0.0.9 web via e1")
    assert store.events()[0].actor == "10.0.0.9 web"
    assert {usage.token for usage in store.usage(NOW_MS, feature_levels.LEVEL) if usage.resource == "keys"} == {"web"}
    assert actors.parse(store.audit.records(["key"])[0].actor) == ("web", "10.0.0.9", "e1")


@given(*(st.sampled_from(values) for values in (("::1", "10.0.0.1"), ("", "via", "op@n1"), ("", "via", "10.0.0.4"))))
def test_actor_is_parsed_into_its_parts(address, name, edge):
    actor = actors.request_actor(address, name, edge)
    assert (actors.parse(actor), actors.client_of(actor)) == ((name, address, edge), name or address)


@pytest.mark.parametrize(("level", "expected_ms"), [(11, NOW_MS), (12, NOW_MS + 100 * DAY_MS)])
def test_events_follow_the_wall_clock_from_level_12_and_idempotency_does_not(level, expected_ms):
    store, register = Store(), leased()
    first = apply(store, c.Put("a", b""), key="once", level=level)
    apply(store, register, wall_ms=NOW_MS + 100 * DAY_MS, level=level)
    assert store.events()[0].time_ms == store.last_write_ms() == expected_ms
    assert apply(store, c.Put("a", b""), key="once", wall_ms=NOW_MS + 100 * DAY_MS, level=level) == first
    assert bool(trail(store)) == (level == 12)


def test_flood_displaces_only_its_own_records(monkeypatch):
    monkeypatch.setattr(limits, "AUDIT_KEY_RECORDS_MAX", 64)
    store = Store()
    apply(store, token())
    apply(store, c.Put("config", b""))
    for number in range(500):
        apply(store, c.Put(f"k{number}", b""), f"10.0.1.{number % 200} web", wall_ms=NOW_MS + number)
    names = [name for _, _, name, _ in trail(store)]
    assert names == ["web", "config", *(f"k{number}" for number in range(502 - len(names), 500))]
    assert store.audit.retention("key") == (len(names) - 1, NOW_MS + 501 - len(names))
    assert 60 <= len(names) - 1 <= 64


_ADDITIONS = st.tuples(st.integers(0, 40), st.sampled_from(KINDS[:2]), st.sampled_from([1, 1, 1, 300, 5_000]))


@given(st.lists(_ADDITIONS, min_size=60, max_size=150), st.integers(0, 59))
def test_trail_is_bounded_and_continues_alike_after_a_snapshot(additions, restart):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limits, "AUDIT_KEY_RECORDS_MAX", 48)
        patch.setattr(limits, "AUDIT_RECORDS_MAX", 48)
        running, loaded = AuditTrail(), AuditTrail()
        for number, (client, kind, length) in enumerate(additions):
            if number == restart:
                loaded = AuditTrail()
                for row in sorted(running.rows(), key=by_id):
                    loaded.load(row)
            for each in (running, loaded):
                each.add(number, f"10.0.0.{client % (1 + number)}", kind, "created", "é" * length)
            records = running.records([kind])
            assert max(map(by_id, records)) == number + 1
            assert sum(map(size_of, records)) <= 48 * limits.AUDIT_RECORD_BYTES
        assert sorted(loaded.rows(), key=by_id) == sorted(running.rows(), key=by_id)


def restore(store, frames, source, wall_ms, level=feature_levels.LEVEL):
    staged = apply(store, c.Stage(7, 0, frames, force=True), level=level)
    switch = c.Switch(7, 1, f"h{wall_ms}", source.revision, source.serial, force=True)
    return staged if isinstance(staged, c.Failure) else apply(store, switch, wall_ms=wall_ms, level=level)


def test_restore_keeps_the_records_of_the_cluster_and_of_the_backup_once():
    store, rebuilt = Store(), Store()
    apply(store, c.Put("saved", b""), wall_ms=1)
    frames = b"".join(store.snapshot().content())
    apply(store, c.Put("later", b""), wall_ms=2)
    apply(rebuilt, token("operator"), wall_ms=3)
    restore(rebuilt, frames, store, 4)
    restore(store, frames, store, 5)
    assert [name for _, _, name, _ in trail(store)] == ["saved", "later", "h5"]
    assert [name for _, _, name, _ in trail(rebuilt)] == ["saved", "operator", "h4"]
    assert trail(store)[-1] == ("cluster", "restored", "h5", "backup of revision 2, forced")
    assert "out of place" in restore(Store(), frames, store, 6, level=11).detail, "as release 0.7.0 refuses it"


def test_trail_survives_a_snapshot_and_a_recovery_and_is_not_sent_to_edges():
    store = Store()
    apply(store, c.StartHistory("h1"))
    apply(store, c.Note("member", "removed", "n3"))
    assert trail(Store.load(store.snapshot().chunks())) == [("member", "removed", "n3", "")]
    assert [action for _, action, _, _ in trail(with_new_history(store, "h2", NOW_MS))] == ["removed", "recovered"]
    assert trail(edge_frames.unpack(edge_frames.pack(store.snapshot()))) == []
