"""The store's memory per instance, and checks that no operation is quadratic.

CPU times are printed (``pytest -s``) and loosely bounded. They catch a wrong order of growth, not a slow machine.
"""

import gc
import random
import time
import tracemalloc

import pytest

from discovery.base import limits
from discovery.base.command import Deregister, Evict, Get, Grant, Meta, Put, Revoke, Txn, encode
from discovery.base.model import Instance, InstanceRecord, Port
from discovery.cluster.store import Store
from discovery.cluster.store.tables.arrivals import Arrivals
from discovery.cluster.store.tables.catalog import Catalog
from discovery.cluster.store.tables.interning import Interner

INSTANCES = 20_000


def registrations(log, count):
    for number in range(count):
        yield encode(
            log.registration(
                f"web-{number:06}",
                service=f"web{number % 20}",
                addresses=(f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}",),
                ports=(Port("http", 8080),),
                tags=("v2",),
                meta=(("version", "2.1"),),
                new_lease=(number + 1) << 40,
            )
        )


def apply_all(commands):
    store = Store()
    for index, command in enumerate(commands):
        store.apply(command, Meta(index, 1, 1_700_000_000_000 + index))
    return store


@pytest.fixture(scope="module")
def commands(new_log):
    return list(registrations(new_log(), INSTANCES))


class Timed:
    def __init__(self, label, limit_s):
        self.label, self.limit_s = label, limit_s

    def __enter__(self):
        gc.collect()
        self.start = time.process_time()

    def __exit__(self, *_):
        elapsed = time.process_time() - self.start
        print(f"{self.label}: {elapsed * 1e3:.1f} ms")
        assert elapsed < self.limit_s


@pytest.mark.long
def test_instance_takes_at_most_685_bytes(commands):
    """This covers record, lease and indexes. The bounded logs are measured separately, since they do not scale."""
    gc.collect()
    tracemalloc.start()
    try:
        before = tracemalloc.get_traced_memory()[0]
        store = apply_all(commands)
        gc.collect()
        total = tracemalloc.get_traced_memory()[0] - before
        tables = store._tables
        tables.arrivals = Arrivals()
        tables.log.change_sets.clear()
        tables.events.events.clear()
        gc.collect()
        bare = tracemalloc.get_traced_memory()[0] - before
    finally:
        tracemalloc.stop()
    print(f"bytes per instance: {bare / INSTANCES:.0f}, with the full logs {total / INSTANCES:.0f}")
    assert bare / INSTANCES <= 685
    assert (total - bare) <= 8 * 1024 * 1024


def test_registering_copying_loading_and_evicting_are_linear(commands):
    with Timed(f"apply of {INSTANCES} registrations", 5.0):
        store = apply_all(commands)
    with Timed("copy", 0.5):
        snapshot = store.snapshot()
    with Timed("chunks", 2.0):
        chunks = list(snapshot.chunks())
    with Timed("load", 5.0):
        Store.load(chunks)
    command = encode(Evict(1, tuple((lease.id, lease.version, None) for lease in store.leases())))
    with Timed(f"eviction of {INSTANCES}", 1.0):
        outcome = store.apply(command, Meta(1, 1, 0))
    assert outcome.result.deleted == INSTANCES


def test_key_page_cost_is_independent_of_key_count():
    puts = tuple(Put(f"k/{number * 7919 % 100_000:05}", b"") for number in range(100_000))
    store = apply_all(encode(Txn((), puts[start : start + 100], ())) for start in range(0, len(puts), 100))
    for label, state in (("is live", store), ("was loaded", Store.load(store.snapshot().chunks()))):
        with Timed(f"page of a state that {label}", 0.02):
            page = state.keys("k/", "k/50000", 1000)
        assert [page[0][0], page[-1][0]] == ["k/50001", "k/51000"]
        with Timed(f"index of a prefix of a state that {label}", 0.02):
            assert state.index_of_prefix("k/") == 1000


def test_oversized_transaction_read_is_rejected_quickly():
    store = apply_all(encode(Put(f"{number}/{'k' * 400}", b"")) for number in range(5_000))
    with Timed("refusal", 0.1):
        outcome = store.apply(encode(Txn((), (Get("", prefix=True),) * 128, ())), Meta(1, 1, 0))
    assert outcome.result.code == "too_large"


def test_lease_with_many_keys_is_not_quadratic(log):
    log(Grant(5, 10_000))
    with Timed("10,000 keys on one lease", 5.0):
        for number in range(10_000):
            log(Put(f"k/{number}", b"", 5))
    with Timed("prefix read", 0.5):
        assert len(log.store.keys("k/")) == 10_000
    with Timed("revocation", 1.0):
        log(Revoke(5))
    assert log.store.keys("") == []


def test_interner_forgets_the_values_of_removed_instances(log, monkeypatch):
    monkeypatch.setattr(limits, "SHARED_VALUES_MIN", 10)
    for number in range(100):
        log(log.registration("a", meta=(("build", str(number)),)))
        log(Deregister("default", "web", "a", 0))
    pool = log.store._tables.interner.meta
    assert len(pool._young) + len(pool._old) <= 20


def test_interner_shares_as_many_values_as_there_are_instances(log, monkeypatch):
    monkeypatch.setattr(limits, "SHARED_VALUES_MIN", 10)
    for id in "ab":
        for number in range(100):
            log(log.registration(id, service=f"s{number}", meta=(("build", str(number)),)))
    for number in range(100):
        first, second = (log.store.instance("default", f"s{number}", id).spec for id in "ab")
        assert first.meta is second.meta


def test_large_metadata_is_not_retained_by_interner():
    """Old metadata must not accumulate in the interner, however often a client changes it."""
    shared = Interner(lambda: 0)
    tracemalloc.start()
    try:
        for number in range(300):
            spec = Instance("default", "web", "a", ("10.0.0.1",), meta=(("k", f"{number}" + "x" * 50_000),))
            shared.instance(spec, "default", "web", [])
        assert tracemalloc.get_traced_memory()[0] < 1_000_000
    finally:
        tracemalloc.stop()


class CountedName(str):
    comparisons = 0

    def __lt__(self, other):
        CountedName.comparisons += 1
        return str.__lt__(self, other)


def record_of(service, id):
    spec = Instance("default", service, id, ("10.0.0.1",))
    return InstanceRecord(spec=spec, lease=0, create_revision=1, mod_revision=1, version=1)


def test_one_new_name_does_not_sort_the_others_again(monkeypatch):
    monkeypatch.setattr(
        "discovery.cluster.store.tables.catalog.instance_size", lambda spec: 0
    )  # it rejects a CountedName
    catalog = Catalog()
    for numbers in (range(1_000), [1_000]):
        for name in map(CountedName, numbers):
            catalog.put_instance(record_of("web", name))
            catalog.put_instance(record_of(name, "a"))
        CountedName.comparisons = 0
        catalog.service_names("default")
        catalog.instance_ids("default", "web")
    assert CountedName.comparisons < 50


def test_sorted_names_follow_changes_and_earlier_lists_stay_intact():
    catalog, draw = Catalog(), random.Random(0).choice
    for _ in range(100):
        earlier = catalog.instance_ids("default", "web")
        expected = earlier.copy()
        for _ in range(draw([1, 5, 200])):
            names = draw([("web", draw("abcdefgh")), (draw("abcdefgh"), "a")])
            if record := catalog.instance("default", *names):
                catalog.remove_instance(record, 1)
            else:
                catalog.put_instance(record_of(*names))
        services = {state.name: state.instances for state in catalog.all_services()}
        assert catalog.service_names("default") == sorted(services)
        assert catalog.instance_ids("default", "web") == sorted(services.get("web", ()))
        assert earlier == expected
