"""The causes of a cheap restore: replaced tables die at once, and the switch does little for each instance."""

import gc
import weakref

import pytest

from discovery.base.command import Put, Stage, StartHistory, Switch, Written
from discovery.base.model import Registrant
from discovery.cluster.store import Store
from discovery.cluster.store.snapshot import backup
from harness.bench.call_counts import counting

INSTANCES = 300


class Marker:
    """An object that accepts a weak reference, as the tables do not."""


@pytest.fixture
def without_collector():
    gc.disable()
    yield
    gc.enable()


@pytest.fixture
def filled(log):
    log(StartHistory("h1"))
    log(Put("key", b"value"))
    for number in range(INSTANCES):
        log.register(f"web-{number}")
    for state in log.store._tables.catalog.all_services():
        for id, record in state.instances.items():
            state.instances[id] = record.__replace__(registrant=Registrant("10.0.0.1"))
    return log


def stage(log, saved):
    """Stage a backup of a store, and return the command that switches to it."""
    snapshot = saved.snapshot()
    head = backup.header(snapshot, version="1.0", node="n1", zone="cluster.local", time_ms=1)
    splitter = backup.Splitter()
    parts = [*splitter.push(b"".join(backup.write(snapshot, head))), splitter.finish()]
    for position, part in enumerate(parts):
        assert isinstance(log(Stage(5, position, part, head.level, True)), Written)
    return Switch(5, len(parts), f"{log.store.history}0", head.revision, head.serial, True)


def mark(store, table):
    """Return a weak reference that lives as long as a table of the store."""
    marker = Marker()
    tables = store._tables
    rows = {"instances": tables.catalog.tombstones, "keys": tables.keys.tombstones, "others": tables.losses.away}
    rows[table][object()] = marker
    return weakref.ref(marker)


@pytest.mark.parametrize("table", ["instances", "keys", "others"])
def test_tables_from_a_restore_die_with_the_next_one(filled, without_collector, table):
    filled(stage(filled, filled.store))
    switch = stage(filled, filled.store)
    replaced = mark(filled.store, table)

    filled(switch)

    assert replaced() is None


@pytest.mark.parametrize("table", ["instances", "keys", "others"])
def test_tables_from_a_snapshot_die_with_their_store(filled, without_collector, table):
    replaced = mark(Store.load(filled.store.snapshot().chunks()), table)

    assert replaced() is None


def test_switch_calls_no_function_for_each_unchanged_instance(filled):
    switch = stage(filled, filled.store)

    with counting() as calls:
        filled(switch)

    assert calls.total() < INSTANCES


def test_restore_keeps_one_copy_of_an_unchanged_instance(filled):
    before = filled.store.instance("default", "web", "web-0")

    filled(stage(filled, filled.store))

    assert filled.store.instance("default", "web", "web-0").spec is before.spec


def test_switch_leaves_the_replaced_state_as_it_was(filled):
    switch = stage(filled, filled.store)
    replaced = filled.store.snapshot()
    digest = replaced.digest()

    filled(switch)

    assert replaced.digest() == digest
