"""Policies, aliases, hosts and localities, which need feature level 10."""

import msgspec
import pytest
from msgspec.structs import replace

from discovery.base import command as c
from discovery.base import limits
from discovery.base.feature_levels import NAMES, POLICIES
from discovery.base.model import Policy, Service, Token
from discovery.cluster.store import Store
from discovery.cluster.store.snapshot import reader
from harness.commands import registration

SPLIT = Policy(split=(("v1", 9_000), ("v2", 1_000)))


def with_aliases(name, *aliases, retained=()):
    return c.SetService(Service("default", name, aliases=aliases), None, retained)


def apply_at(store, command, level):
    return store.apply(c.encode(command), c.Meta(store.revision + 1, 1, 1_000, level)).result


def catalog_bytes(store):
    return next(usage.used for usage in store.usage(0, POLICIES) if usage.resource == "catalog_bytes")


WRITES = [
    registration(host="h1"),
    registration(locality="eu/a"),
    registration(inherits_locality=True),
    registration(inherits_host=True),
    registration(locality="eu", hostname="needs_level_9"),
    c.Guarded(registration(host="h1"), 9, ()),
    c.Batch(c.Guards(), instances=(registration(host="h1"),)),
    c.SetService(Service("default", "web", policy=SPLIT)),
    with_aliases("proj_db", "db.example"),
    c.PutToken(Token("ci", bytes(32), ("read", "operate:alias:*.example"))),
]


@pytest.mark.parametrize("command", WRITES)
def test_write_is_refused_below_its_level(command):
    store = Store()
    assert apply_at(store, command, NAMES).code == "invalid_input"
    assert store.digest() == Store().digest()


@pytest.mark.parametrize("command", WRITES)
def test_backup_restores_only_at_its_level(command):
    store, target = Store(), Store()
    assert isinstance(apply_at(store, command, POLICIES), c.Written)
    snapshot = store.snapshot()
    assert Store.load(snapshot.chunks()).digest() == store.digest()
    stage = c.Stage(1, 0, b"".join(snapshot.content()))
    assert apply_at(target, stage, NAMES).code == "invalid_input"
    apply_at(target, stage, POLICIES)
    assert apply_at(target, c.Switch(1, 1, "h2", store.revision, 0), POLICIES).changed
    assert list(target.snapshot().content()) == list(snapshot.content())


def test_digest_covers_every_new_field():
    digests = set()
    plain = [registration(), registration(node="n1"), with_aliases("web")]
    for command in [
        *plain,
        *WRITES[:4],
        registration(node="n1", host="h1"),
        WRITES[7],
        with_aliases("web", "a.example"),
    ]:
        store = Store()
        apply_at(store, command, POLICIES)
        digests.add(store.digest())
    assert len(digests) == 10


@pytest.mark.parametrize(
    ("command", "field"),
    [
        (registration(host="H 1"), "host"),
        (registration(locality="eu/a/b"), "locality"),
        (registration(locality="eu/"), "locality"),
        (with_aliases("web", "A.example"), "aliases[0]"),
        (with_aliases("web", "a.example", "a.example"), "aliases[1]"),
        *(
            (c.SetService(Service("default", "web", policy=policy)), field)
            for policy, field in [
                (Policy(), "policy"),
                (Policy(("rack",)), "prefer[0]"),
                (Policy(("zone",), 0), "prefer_min"),
                (Policy(split=(("v2", 5_000), ("v1", 5_000))), "split"),
                (Policy(split=(("v1", 5_000), ("v1", 5_000))), "split"),
                (Policy(split=(("v1", -1), ("v2", 10_001))), "split.v1"),
                (Policy(split=(("v1", 2**63),)), "split.v1"),
            ]
        ),
    ],
)
def test_apply_validates_the_new_fields(refused, command, field):
    assert refused(command, "invalid_input").field == field


def test_alias_belongs_to_one_service_until_it_is_released(log, refused):
    log(with_aliases("web", "a.example", "b.example"))
    failure = refused(with_aliases("db", "c.example", "b.example"), "conflict", "b.example")
    assert (failure.field, "web" in failure.detail) == ("aliases[1]", False)
    log.store = Store.load(log.store.snapshot().chunks())
    refused(with_aliases("db", "a.example"), "conflict")
    log(with_aliases("web", "b.example"))
    assert log(with_aliases("db", "a.example", "*.example")).changed
    log(c.DeleteService("default", "web"))
    assert log(with_aliases("db", "b.example")).changed
    assert (len(log.store.aliases), log.store.aliases.owner("b.example")) == (1, ("default", "db"))


def test_retained_alias_cannot_be_added_again(log, refused):
    keep = with_aliases("web", "a.example", "b.example", retained=("a.example",))
    log(with_aliases("web", "a.example"))
    assert log(keep).changed
    log(with_aliases("web"))
    refused(keep, "conflict", "a.example was removed")


def test_aliases_are_bounded_in_total(log, refused, monkeypatch):
    log(with_aliases("web", "a.example", "b.example"))
    monkeypatch.setattr(limits, "ALIASES_MAX", 3)
    refused(with_aliases("db", "c.example", "d.example"), "overloaded", "3 aliases")
    assert log(with_aliases("db", "c.example")).changed
    monkeypatch.setattr(limits, "ALIASES_MAX", 1)
    assert log(with_aliases("web", "a.example", "e.example")).changed, "a replacement needs no capacity"


def test_backup_with_an_alias_on_two_services_is_refused(log, refused):
    log(with_aliases("web", "a.example"))
    log(with_aliases("db", "b.example"))
    frames = b"".join(log.store.snapshot().content()).replace(b"b.example", b"a.example")
    refused(c.Stage(1, 0, frames, force=True), "invalid_input", "alias twice")


def test_new_fields_count_in_the_quota_but_shares_do_not(log):
    sizes = []
    shifted = Policy(split=(("v1", 1), ("v2", 9_999)))
    for command in (
        with_aliases("web"),
        c.SetService(Service("default", "web", policy=SPLIT)),
        c.SetService(Service("default", "web", policy=shifted)),
        c.SetService(Service("default", "web", policy=shifted, aliases=("a.example",))),
        registration(),
        registration(host="h1", locality="eu/a"),
    ):
        log(command)
        sizes.append(catalog_bytes(log.store))
    assert sizes[0] < sizes[1] == sizes[2] < sizes[3]
    assert sizes[5] - sizes[4] == len("h1eu/a")
    assert catalog_bytes(Store.load(log.store.snapshot().chunks())) == sizes[5]


def test_change_log_counts_the_bytes_of_aliases(log, monkeypatch):
    monkeypatch.setattr(limits, "CHANGE_LOG_BYTES_MAX", 5_000)
    for version in "ab":
        log(with_aliases("web", *(f"{version * 60}.n{number}.example" for number in range(60))))
    assert log.store.floor == 1


def test_stored_result_of_plain_settings_has_no_new_fields(log):
    """Its size counts toward the idempotency table's limit, on which all versions must agree."""
    first = log(with_aliases("web"), "key")
    sections = dict(map(msgspec.msgpack.decode, reader.frames(log.store.snapshot().chunks())))
    [(_, (_, _, stored))] = sections["dedup"]
    assert len(msgspec.msgpack.decode(stored)[8][0]) == 11
    assert log(with_aliases("web"), "key") == first
    routed = c.SetService(replace(first.service.spec, policy=SPLIT, aliases=("a.example",)))
    assert log(routed, "other") == log(routed, "other")


def test_hosts_and_localities_are_shared(log):
    for name in "ab":
        log.register(name, host="h1", locality="eu/a")
    for store in (log.store, Store.load(log.store.snapshot().chunks())):
        first, second = (record.spec for record in store.all_instances())
        assert first.host is second.host
        assert first.locality is second.locality


@pytest.mark.parametrize("revision", [0, 1])
def test_conditional_deletion_of_settings_needs_the_level(revision):
    store, command = Store(), c.DeleteService("default", "web", revision)
    apply_at(store, c.SetService(Service("default", "web")), NAMES)
    assert (c.format_level(command), apply_at(store, command, NAMES).code) == (POLICIES, "invalid_input")
    apply_at(store, command, POLICIES)
    assert (store.service("default", "web") is None) == (revision == 1)
