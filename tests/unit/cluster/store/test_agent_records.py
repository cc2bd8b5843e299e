"""The records of agents in the eviction brake, in restores, in quotas and in operations on all keys."""

import random

import msgspec
import pytest

from discovery.base import feature_levels, limits
from discovery.base.command import (
    Batch,
    Delete,
    Evict,
    Failure,
    Get,
    Grant,
    Guards,
    Meta,
    Put,
    PutToken,
    SetService,
    SetStatus,
    Stage,
    StartHistory,
    Switch,
    Txn,
    Written,
    encode,
)
from discovery.base.model import Service, Token
from discovery.base.reserved_keys import catalog_names, core_keys, own_keys
from discovery.base.reserved_keys.agents import NEW_CLUSTER, SETTINGS_KEY, liveness_key
from discovery.cluster.store import Store
from discovery.cluster.store.recovery import with_new_history
from discovery.cluster.store.tables.agent_records import keys_of

SETTINGS = Put(SETTINGS_KEY, msgspec.json.encode(NEW_CLUSTER))


def agent(name, lease, address="10.0.0.1"):
    """Return the registration of an agent."""
    node, check, alive, index, _ = keys_of(name)
    puts = (
        Put(node, msgspec.json.encode({"name": name, "address": address, "role": "edge"})),
        Put(check, b'{"kind":"serf"}'),
        Put(alive, b"", lease),
        Put(index, check.encode()),
    )
    return Batch(Guards(), (Grant(lease, 12_000),), puts, use_reserve=True)


def cluster(new_log, history, **leases):
    log = new_log()
    for command in (StartHistory(history), SETTINGS, *(agent(name, lease) for name, lease in leases.items())):
        assert isinstance(log(command), Written)
    return log


def expire(log, *leases, overdue=()):
    return log(Evict(log.term, tuple((id, log.store.lease(id).version, None) for id in leases), overdue))


def statuses(store):
    return {id: record.spec.status for id, record in store.instances("default", "web").items()}


def restore(log, source, force=False):
    snapshot = source.snapshot()
    result = log(Stage(5, 0, b"".join(snapshot.content()), snapshot.level(), force))
    return result if isinstance(result, Failure) else log(Switch(5, 1, "h9", source.revision, source.serial, force))


@pytest.fixture
def hosts(new_log):
    """Return a cluster with four agents, whose leases are 101 to 104. Each has one local instance."""
    log = cluster(new_log, "h1", e1=101, e2=102, e3=103, e4=104)
    for name in ("e1", "e2", "e3", "e4"):
        log.register(name, ttl_ms=None, node=name, local=True)
    return log


def test_agent_expiry_fails_only_its_local_instances(hosts):
    hosts.register("remote", ttl_ms=None, node="e1")
    hosts.register("drained", ttl_ms=None, node="e1", local=True, status="draining")
    assert hosts.store.lease_weight(101) == 3
    assert expire(hosts, 101).deleted == 1
    changed = {id: status for id, status in statuses(hosts.store).items() if status != "ready"}
    assert changed == {"e1": "not_ready", "drained": "draining"}
    assert hosts.store.events()[-1].detail == "agent e1 stopped renewing its lease"


@pytest.mark.parametrize("reloaded", [False, True])
def test_brake_holds_only_the_instances_that_their_service_needs(hosts, reloaded):
    hosts(SetService(Service("default", "web", min_healthy_ppm=500_000)))
    hosts.register("db", service="db", ttl_ms=None, node="e4", local=True)
    edge = Store.load(hosts.store.snapshot().chunks())
    assert expire(hosts, 101, 102, 103, 104).deleted == 4
    edge.follow(hosts.change_sets[-1:], hosts.store.beside(hosts.change_sets[-1:]))
    if reloaded:
        hosts.store = Store.load(hosts.store.snapshot().chunks())
    for store in (hosts.store, edge):
        assert (store.counts("default", "web"), store.counts("default", "db")) == ((4, 2), (1, 0))
        assert (store.braked("default", "web"), store.key(liveness_key("e4"))) == (2, None)
    held = tuple(hosts.store.braked_leases())
    assert [lease for lease, _ in expire(hosts, *held).braked] == list(held)
    assert hosts.store.unbraked_leases() == []
    hosts(SetStatus("default", "web", "e1", "ready"))
    assert len(hosts.store.unbraked_leases()) == 1
    assert expire(hosts, *held, overdue=held).deleted == 2
    assert hosts.store.counts("default", "web") == (4, 1)
    assert hosts.store.events()[-1].detail.startswith("agent e")


@pytest.mark.parametrize("cause", ["earlier level", "full store"])
def test_brake_holds_the_whole_lease_of_an_agent_if_it_cannot_be_split(hosts, monkeypatch, cause):
    hosts(SetService(Service("default", "web", min_healthy_ppm=500_000)))
    evict = Evict(hosts.term, tuple((id, 1, None) for id in (101, 102, 103, 104)))
    if cause == "full store":
        monkeypatch.setattr(limits, "LEASES_MAX", 1)
        result = hosts(evict)
    else:
        result = hosts.store.apply(encode(evict), Meta(99, hosts.term, hosts.time_ms, feature_levels.SITES)).result
    assert (result.deleted, [lease for lease, _ in result.braked]) == (2, [103, 104])
    assert hosts.store.counts("default", "web") == (4, 2)
    assert hosts.store.key(liveness_key("e3")) is not None
    assert expire(hosts, 103, 104, overdue=(103, 104)).deleted == 2
    assert hosts.store.counts("default", "web") == (4, 0)


@pytest.mark.parametrize("seed", range(5))
def test_index_of_local_instances_equals_a_scan_on_nodes_and_edges(log, seed):
    choose, edge = random.Random(seed).choice, Store()
    for _ in range(200):
        id = choose("abcde")
        if choose((True, False, False)):
            change_set = log.deregister(id).changed
        else:
            change_set = log.register(id, ttl_ms=None, node=choose(("e1", "e2")), local=choose((True, False))).changed
        if change_set:
            edge.follow(log.change_sets[-1:], log.store.beside(log.change_sets[-1:]))
        for name in ("e1", "e2"):
            scan = [item for item in log.store.all_instances() if item.spec.local and item.spec.node == name]
            scan.sort(key=lambda item: item.spec.id)
            assert log.store.local_instances(name) == edge.local_instances(name) == scan


def test_local_instances_of_one_agent_are_bounded(log, refused, monkeypatch):
    monkeypatch.setattr(limits, "AGENT_INSTANCES_MAX", 1)
    log.register("a", node="e1", local=True)
    refused(log.registration("b", node="e1", local=True), "conflict", "agent e1 already has 1 local services")
    assert log.register("a", node="e1", local=True, weight=2).changed
    assert log.register("b", node="e1").created


def test_cluster_with_only_live_and_dead_agents_is_empty(new_log):
    log = cluster(new_log, "h1", n1=101, e1=102)
    expire(log, 102)
    assert log.store.occupied() is None
    log(Put("consul/node/external", b'{"name":"external","address":"10.0.0.9"}'))
    assert "1 key(s):" in log.store.occupied().detail


def test_restore_of_an_older_backup_keeps_live_agents_but_not_the_settings(new_log):
    source, log = new_log(), cluster(new_log, "h2", n1=101, e1=102)
    source(Put("k", b"v"))
    expire(log, 102)
    assert isinstance(restore(log, source.store), Written)
    assert [key for key, _ in log.store.keys("")] == sorted([*keys_of("n1")[:4], "k"])
    assert log.store.lease(101).keys == (liveness_key("n1"),)
    assert Store.load(log.store.snapshot().chunks()).digest() == log.store.digest()


@pytest.mark.parametrize("force", [False, True])
def test_restore_prefers_the_agents_of_the_backup(hosts, new_log, force):
    log = cluster(new_log, "h2", e1=201, e9=209)
    assert isinstance(restore(log, hosts.store, force), Written)
    assert sorted(log.store.lease_terms()) == [101, 102, 103, 104, 209]
    assert log.store.key(SETTINGS_KEY).value == SETTINGS.value
    assert set(statuses(log.store).values()) == {"ready"}
    expire(log, 101)
    assert statuses(log.store)["e1"] == "not_ready"


def test_external_node_with_a_check_named_like_an_agents_is_client_data(log):
    node, check, _, index, _ = keys_of("ext")
    log(Batch(Guards(), (), (Put(node, b'{"name":"ext"}'), Put(check, b"{}"), Put(index, check.encode()))))
    assert log(Delete(catalog_names.CHECKS, prefix=True)).deleted == 1
    assert log(Delete(catalog_names.CHECK_IDS, prefix=True)).deleted == 1
    assert log(Delete(core_keys.NODES, prefix=True)).deleted == 1


def test_recovery_keeps_agents_settings_and_local_instances(hosts):
    store = with_new_history(hosts.store, "h2", hosts.time_ms)
    assert store.keys("") == hosts.store.keys("")
    assert store.local_instances("e1") == hosts.store.local_instances("e1") != []
    assert store.lease(101).keys == (liveness_key("e1"),)


@pytest.mark.parametrize("prefix", ["", "con", "consul/"])
def test_prefix_delete_spares_agents_and_settings(hosts, prefix):
    before = hosts.store.keys("")
    hosts(Put("consul/kv/a/serfHealth", b""))
    assert hosts(Delete(prefix, prefix=True, limit=2)).deleted == 1
    assert hosts.store.keys("") == before
    assert hosts(Delete(SETTINGS_KEY)).deleted == 1


def test_delete_of_their_own_prefix_spares_agents_and_settings(hosts):
    before = hosts.store.keys("")
    hosts(Put("consul/node/external", b'{"name":"external"}'))
    for entry in own_keys.TABLE:
        hosts(Delete(entry.prefix, prefix=True))
    assert hosts.store.keys("") == before


def test_transaction_reads_agents_only_under_their_prefix(hosts):
    everything, records = hosts(Txn((), (Get("", True), Get("consul/", True)), ())).results
    assert (len(everything.items), len(records.items)) == (0, 17)


def test_prefix_delete_below_agents_level_spares_nothing(hosts):
    command = encode(Delete("", prefix=True))
    assert hosts.store.apply(command, Meta(99, 1, 0, feature_levels.AGENTS - 1)).result.deleted == 17


def test_one_token_registers_a_thousand_agents_in_a_full_store(log, monkeypatch):
    monkeypatch.setattr(limits, "CONSUL_RECORDS_MAX", 16_000)
    monkeypatch.setattr(limits, "LEASES_MAX", 4_000)
    log(PutToken(Token("edges", bytes(32), ("register:system/agents",))))
    for number in range(1, 4_001):
        log(Batch(Guards(), (Grant(number, 5_000),), tuple(Put(f"consul/x/{number}{c}", b"", number) for c in "abcd")))
    assert log(Put("consul/x/more", b"")).code == log(Grant(9_999, 5_000)).code == "overloaded"
    for number in range(1_000):
        assert isinstance(log(encode(agent(f"e{number}", 10_000 + number), None, "10.0.0.1 edges")), Written)
