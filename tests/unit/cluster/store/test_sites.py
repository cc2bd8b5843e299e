"""Mirror namespaces, mirrored instances and failover lists, which need feature level 11."""

import random

import pytest
from msgspec.structs import replace

from discovery.base import command as c
from discovery.base import limits
from discovery.base.feature_levels import POLICIES, SITES
from discovery.base.model import Check, Checks, Mirror, MirroredCheck, Policy, Service, Token
from discovery.base.naming import sites
from discovery.base.reserved_keys.sync_keys import site_sync, stale_key
from discovery.cluster.registry import topics
from discovery.cluster.store import Store
from harness.commands import registration

SERF = MirroredCheck("serfHealth", "Serf Health Status", "passing", True)
ORIGIN = Mirror("consul/old", "Host 1", "10.0.0.1", (("rack", "7"),), "web:80", "Web", (SERF,))
LONG = "x" * (limits.INSTANCE_NODE_CHARS_MAX + 1)


def failover(*names, **fields):
    return c.SetService(Service("default", "web", policy=Policy(failover=names), **fields))


def apply_at(store, command, level=SITES):
    return store.apply(c.encode(command), c.Meta(store.revision + 1, 1, 1_000, level)).result


def catalog_bytes(store):
    return next(usage.used for usage in store.usage(0, SITES) if usage.resource == "catalog_bytes")


WRITES = [
    registration(namespace="shop@east"),
    registration(mirror=ORIGIN),
    c.Guarded(registration(namespace="shop@east"), 9, ()),
    c.Guarded(registration(mirror=ORIGIN), 9, ()),
    c.Batch(c.Guards(), instances=(registration(namespace="shop@east"),)),
    c.Batch(c.Guards(), instances=(registration(mirror=ORIGIN),)),
    failover("east", "*"),
    c.PutToken(Token("sync", bytes(32), ("register:*@east",))),
]


@pytest.mark.parametrize("command", [*WRITES, c.Deregister("shop@east", "web", "web-0")])
def test_write_is_refused_below_its_level(command):
    store = Store()
    assert apply_at(store, command, POLICIES).code == "invalid_input"
    assert store.digest() == Store().digest()


@pytest.mark.parametrize("command", WRITES)
def test_backup_restores_only_at_its_level(command):
    store, target = Store(), Store()
    assert isinstance(apply_at(store, command), c.Written)
    snapshot = store.snapshot()
    assert Store.load(snapshot.chunks()).digest() == store.digest()
    stage = c.Stage(1, 0, b"".join(snapshot.content()))
    assert apply_at(target, stage, POLICIES).code == "invalid_input"
    apply_at(target, stage)
    assert apply_at(target, c.Switch(1, 1, "h2", store.revision, 0)).changed
    assert list(target.snapshot().content()) == list(snapshot.content())
    assert target.sites("shop") == store.sites("shop")


def test_digest_covers_every_new_field():
    origins = [None, ORIGIN, replace(ORIGIN, checks=(replace(SERF, status="critical"),))]
    commands = [*(registration(host="h1", mirror=origin) for origin in origins), failover("east"), failover("west")]
    stores = [Store() for _ in commands]
    for store, command in zip(stores, commands, strict=True):
        apply_at(store, command)
    assert len({store.digest() for store in stores}) == len(commands)


@pytest.mark.parametrize(
    ("command", "field"),
    [
        *[
            (registration(namespace=name), "namespace")
            for name in ("shop@", "@east", "shop@east@west", "shop@*", "shop@East")
        ],
        (registration(namespace="shop@" + "e" * 64), "namespace"),
        (registration(service="web@east"), "service"),
        *[(registration(mirror=Mirror(sync)), "mirror.sync") for sync in ("", "consul", "consul/", "a/b/c", "a/b c")],
        *[
            (registration(mirror=replace(ORIGIN, **{name: LONG})), f"mirror.{name}")
            for name in ("node", "node_address", "id", "name")
        ],
        (registration(mirror=replace(ORIGIN, node_meta=(("b", ""), ("a", "")))), "mirror.node_meta"),
        (registration(mirror=replace(ORIGIN, checks=(replace(SERF, name=LONG),))), "mirror.checks[0].name"),
        (registration(mirror=replace(ORIGIN, checks=(SERF,) * (limits.MIRROR_CHECKS_MAX + 1))), "mirror.checks"),
        (registration(namespace="shop@east", checks=Checks("n1", (Check("tcp", 80),))), "checks"),
        (registration(mirror=ORIGIN, checks=Checks("n1", (Check("tcp", 80),))), "checks"),
        (registration(namespace="shop@east", node="n1"), "node"),
        (
            registration(checks=Checks("n1", (Check("alias", 0, alias=("a@b", "web", "")),))),
            "checks[0].alias.namespace",
        ),
        (c.SetService(Service("shop@east", "web")), "namespace"),
        (failover("east", "east"), "failover[1]"),
        (failover("*", "*"), "failover[1]"),
        (failover("ea*"), "failover[0]"),
        (failover(""), "failover[0]"),
        (failover(*(f"s{number}" for number in range(limits.FAILOVER_SITES_MAX + 1))), "failover"),
        (failover("east", type="external", external_name="example.org"), "failover"),
    ],
)
def test_invalid_write_names_its_field(refused, command, field):
    assert refused(command, "invalid_input").field == field


def test_origin_and_failover_count_in_the_quota_but_a_check_result_does_not(log):
    sizes = []
    for origin in (None, ORIGIN, replace(ORIGIN, checks=(replace(SERF, status="critical"),)), None):
        log(registration(mirror=origin))
        sizes.append(catalog_bytes(log.store))
    assert sizes[0] == sizes[3] < sizes[1] - 50
    assert sizes[1] == sizes[2]
    log(failover("e"))
    before = catalog_bytes(log.store)
    log(failover("east"))
    assert catalog_bytes(log.store) == before + 3


def test_large_origins_are_compacted_out_of_the_change_log(log, monkeypatch):
    monkeypatch.setattr(limits, "CHANGE_LOG_BYTES_MAX", 10_000)
    for number in range(10):
        log(registration(f"i{number}", mirror=replace(ORIGIN, node=LONG[1:], id=LONG[1:])))
    assert log.store.floor > 0


def test_equal_origins_and_node_data_are_shared(log):
    for id, origin in (("a", ORIGIN), ("b", ORIGIN), ("c", replace(ORIGIN, id="web:81"))):
        log(registration(id, mirror=origin))
    for store in (log.store, Store.load(log.store.snapshot().chunks())):
        first, second, third = (store.instance("default", "web", id).spec.mirror for id in "abc")
        assert first is second
        for name in ("sync", "node", "node_address", "node_meta", "name", "checks"):
            assert getattr(first, name) is getattr(third, name)


def test_change_in_a_mirror_namespace_waits_for_dns_but_keeps_the_serial(log):
    assert log(registration(namespace="shop@east")).dns == 1
    assert log(c.Deregister("shop@east", "web", "web-0")).dns == 2
    assert log.store.serial == 0
    log(registration(mirror=ORIGIN))
    assert log.store.serial == 1


@pytest.mark.parametrize(("fields", "left"), [({}, 1), ({"namespace": "shop@east"}, 0), ({"mirror": ORIGIN}, 0)])
def test_brake_holds_no_mirrored_instance(log, fields, left):
    log(c.SetService(Service("system", "defaults", min_healthy_ppm=1_000_000)))
    lease = log.register(**fields).lease
    log(c.Evict(1, ((lease.id, lease.version, None),)))
    assert log.store.totals().instances == left


def test_only_its_sync_sets_the_status_of_a_mirrored_instance(log, refused):
    lease = log.register(mirror=ORIGIN).lease.id
    drain = c.SetStatus("default", "web", "web-0", "draining")
    refused(drain, "conflict", "consul/old")
    refused(c.Batch(c.Guards(), instances=(drain,)), "conflict", "consul/old")
    assert log(replace(drain, holder=lease)).instance.spec.status == "draining"


def test_retained_drain_skips_a_mirrored_instance_and_waits_for_its_client(log):
    lease = log.register().lease.id
    log(c.SetStatus("default", "web", "web-0", "draining"))
    log(c.Revoke(lease))
    assert log.register(mirror=ORIGIN, holder=77).instance.spec.status == "ready"
    assert log.register(holder=lease).instance.spec.status == "draining"


def test_takeover_does_not_keep_the_status_of_the_mirrored_instance(log):
    log.register(mirror=ORIGIN, status="not_ready")
    assert log.register(mirror=ORIGIN).instance.spec.status == "not_ready"
    assert log.register().instance.spec.status == "ready"


def test_only_stale_keys_mark_a_site(log):
    for key in ("sync/cluster/east/stale", "sync/cluster/a/b/stale", "sync/cluster/west/stale/x", "sync/etcd/x/stale"):
        log(c.Put(key, b"{}"))
    assert log.store.stale_sites == {"east"}


def random_command(rng):
    namespace = rng.choice(("shop", "shop@east", "shop@west", "other@east"))
    names = namespace, rng.choice(("web", "db")), rng.choice("ab")
    key = rng.choice((stale_key(site_sync("east")), stale_key(site_sync("west")), "sync/cluster/east/other"))
    return rng.choice(
        [
            registration(names[2], namespace=names[0], service=names[1], weight=rng.randrange(9)),
            *[c.Deregister(*names)] * 2,
            c.Put(key, b"{}"),
            c.Delete(key),
            *[c.Put("unrelated", b"")] * 4,
        ]
    )


def content(store, namespace):
    """Return all that the topic of ``web`` covers, found without the indexes of the store."""
    names = [name for name in store.namespaces() if namespace in (name, sites.split(name)[0])]
    instances = {name: dict(records) for name in names if (records := store.instances(name, "web"))}
    return instances, {key: record for key, record in store.all_keys() if key.endswith("/stale")}


@pytest.mark.parametrize("namespace", ["shop", "shop@east"])
@pytest.mark.parametrize("seed", range(3))
def test_sites_topic_advances_and_wakes_with_its_content(log, monkeypatch, seed, namespace):
    monkeypatch.setattr(limits, "CHANGE_LOG_CHANGES_MAX", 8)
    rng, store, topic = random.Random(seed), log.store, topics.service_sites(namespace, "web")
    subscribers = topics.TopicIndex()
    subscribers.add(topic, "client")
    for _ in range(300):
        before, index = content(store, namespace), topics.index_of(store, topic)
        change_set = log.outcome(random_command(rng)).group
        has_changed = content(store, namespace) != before
        assert has_changed == (change_set is not None and topic in subscribers.touched(change_set.changes))
        expected = store.revision if has_changed else max(index, store.floor)
        mirrors = [name for name in store.namespaces() if name.startswith("shop@")]
        for copy in (store, Store.load(store.snapshot().chunks())):
            assert topics.index_of(copy, topic) == expected
            assert copy.sites("shop") == [name[5:] for name in mirrors]
            assert copy.service_sites("shop", "web") == [name[5:] for name in mirrors if store.instances(name, "web")]
            assert copy.stale_sites == {key.split("/")[2] for key in content(store, namespace)[1]}
