"""The conversion of SkyDNS records."""

import json
import random

import pytest

from discovery.integrations.syncs.engine.adapter import Malformed, Record
from discovery.integrations.syncs.engine.model import Owner
from discovery.integrations.syncs.engine.records import normalize
from discovery.integrations.syncs.etcd.convert import Keyspace, Layout, convert, path_of, root_of
from harness.sources.fuzz import mutated

FLAT, NESTED = Layout("/r/", "default"), Layout("/r/", None)


def entry(key, layout=FLAT, **fields):
    return convert(layout, f"/r/{key}", json.dumps({"host": "10.0.0.1", **fields}).encode())


@pytest.mark.parametrize(
    ("prefix", "domain", "root"),
    [("/skydns", "a.b", "/skydns/b/a/"), ("dns/x/", "a", "/dns/x/a/"), ("/skydns", "", "/skydns/"), ("/", "", "/")],
)
def test_root_is_the_reversed_domain_below_the_prefix(prefix, domain, root):
    assert root_of(prefix, domain) == root


@pytest.mark.parametrize(
    ("layout", "key", "service", "id", "hostname", "tags"),
    [
        (FLAT, "web", ("default", "web"), "web", None, []),
        (FLAT, "my_db/X1", ("default", "my_db"), "X1", "x1", []),
        (FLAT, "web/eu/west/1", ("default", "web"), "1.west.eu", "1-west-eu", ["eu", "west"]),
        (FLAT, "web/_udp/_dns/a", ("default", "web"), "a._dns._udp", "a", []),
        (NESTED, "shop/web/x1", ("shop", "web"), "x1", "x1", []),
    ],
)
def test_key_gives_the_names(layout, key, service, id, hostname, tags):
    record = entry(key, layout)
    assert (record.key, record.id, record.body.get("hostname"), record.body["tags"]) == (service, id, hostname, tags)


def test_fields_are_converted():
    body = entry("web/_udp/_dns/a", Host="DB.Example.com.", PORT=53, priority=1, weight=2, ttl=7, text="é").body
    assert (body["addresses"], body["ports"]) == (["db.example.com"], [{"name": "dns", "protocol": "udp", "port": 53}])
    assert (body["priority"], body["weight"], body["dns_ttl"], body["meta"]) == (1, 2, 7, {"text": "é"})


def resolved(records):
    """Return the priority and weight of each key below ``web``, or why it is skipped."""
    changes = [(f"/r/web/{key}".encode(), json.dumps({"host": "::1", **v}).encode()) for key, v in records.items()]
    entries, _ = Keyspace(FLAT).apply(changes)
    return [e.reason if isinstance(e, Malformed) else (e.body["priority"], e.body["weight"]) for e in entries]


def test_empty_fields_count_as_absent():
    body = entry("web", port=0, priority=None, weight=0, ttl=0, text="x" * 2000).body
    assert (body["ports"], body["priority"], body["meta"]) == ([], 10, {})
    assert not {"dns_ttl", "weight"} & body.keys()


@pytest.mark.parametrize(
    ("a", "b", "expected"),
    [
        ({}, {}, [(0, 1), (0, 1)]),
        ({"priority": 5}, {"priority": 5}, [(0, 1), (0, 1)]),
        ({}, {"priority": 20}, [(0, 1), (10, 1)]),
        ({}, {"priority": 1}, [(9, 1), (0, 1)]),
        ({}, {"weight": 10}, [(0, 100), (0, 10)]),
    ],
)
def test_shares_are_those_of_coredns_with_the_defaults_of_a_registration(a, b, expected):
    assert resolved({"a": a, "b": b}) == expected


def test_record_of_another_group_is_skipped_and_has_no_effect():
    records = {"a": {"group": "live"}, "old/b": {"group": "retired", "priority": 1, "weight": 5}, "old/c": {}}
    a, b, c = resolved(records)
    assert (a, c) == ((0, 1), (0, 1))
    assert "with the group live, not retired" in b
    assert resolved({"a": {"group": "live"}, "b": {"group": "retired"}}) == [(0, 1), (0, 1)]


@pytest.mark.parametrize(
    ("key", "layout", "fields", "reason"),
    [
        ("Web/a", FLAT, {}, "the service in the key must be a lower-case"),
        ("*", FLAT, {}, "the service in the key"),
        ("shop", NESTED, {}, "names no service"),
        ("shop@east/web", NESTED, {}, "the namespace in the key"),
        ("web", FLAT, {"port": "80"}, "port must be a whole number"),
        ("web", FLAT, {"weight": True}, "weight must be a whole number"),
        ("web", FLAT, {"host": "10.0.0.256"}, "host must be"),
        ("web", FLAT, {"host": None}, "host is missing"),
        ("web", FLAT, {"host": "", "text": "owner"}, "TXT record"),
        ("web", FLAT, {"mail": True}, "MX record"),
    ],
)
def test_malformed_record_has_a_reason(key, layout, fields, reason):
    assert reason in entry(key, layout, **fields).reason


def test_any_keys_and_values_give_valid_distinct_instances_or_malformed():
    rng, paths, kinds = random.Random(1), {}, set()
    labels = [b"web", b"a", b"b", b"a.b", b"b.a", b"_tcp", b"_http", b"", b"..", b"A", b"\xff", b"\\xff", b"x" * 300]
    sample = {"host": "10.0.0.1", "port": 80, "priority": 1, "weight": 1, "ttl": 1, "text": "t", "group": "g"}
    for _ in range(4000):
        key = b"/r/" + b"/".join([b"web"] * rng.randrange(3) + rng.choices(labels, k=rng.randrange(4)))
        layout = rng.choice((FLAT, NESTED))
        result = convert(layout, path_of(key), mutated(rng, sample))
        kinds.add(type(result))
        if isinstance(result, Record):
            assert not isinstance(normalize(result, Owner("etcd", kind="etcd")), Malformed), result
            if layout.split(result.path)[1]:
                assert paths.setdefault((result.key, result.id), key) == key
    assert kinds == {Record, Malformed}


@pytest.mark.parametrize("seed", range(5))
def test_changes_give_the_keys_that_are_not_hidden(seed):
    rng, keyspace, stored, shown = random.Random(seed), Keyspace(FLAT), set(), set()
    keys = [b"/r/", b"/r/web", b"/r/web/", b"/r/web/a", b"/r/web/a/b", b"/r/web-2", b"/r/db", b"/r/db/a"]
    for _ in range(200):
        changes = [(rng.choice(keys), rng.choice((None, None, b"", b'{"host": "::1"}'))) for _ in range(3)]
        for key, value in changes:
            (stored.discard if value is None else stored.add)(key.decode())
        entries, deleted = keyspace.apply(changes)
        shown = (shown | {entry.path for entry in entries}) - set(deleted)
        hidden = {name for name in ("/r/web", "/r/db") if any(key.startswith(f"{name}/") for key in stored)}
        assert (shown, len(keyspace)) == (stored - hidden, len(stored))


@pytest.mark.parametrize("seed", range(3))
def test_changes_give_the_same_entries_as_a_listing(seed):
    rng, keyspace, stored, shown = random.Random(seed), Keyspace(FLAT), {}, {}
    keys = [b"/r/web", b"/r/web/a", b"/r/web/b", b"/r/web/a/b", b"/r/web/c/d"]
    fields = ({}, {"priority": 5}, {"weight": 2}, {"group": "x"}, {"group": "y", "priority": 1}, {"port": "bad"})
    values = [None, None, None, *(json.dumps({"host": "::1", **item}).encode() for item in fields)]
    for _ in range(100):
        changes = [(rng.choice(keys), rng.choice(values)) for _ in range(2)]
        stored.update(changes)
        entries, deleted = keyspace.apply(changes)
        shown = {path: item for path, item in shown.items() if path not in deleted} | {e.path: e for e in entries}
        assert shown == {item.path: item for item in Keyspace(FLAT).apply(stored.items())[0]}
