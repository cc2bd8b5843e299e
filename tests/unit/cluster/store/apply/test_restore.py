"""A restore stages a backup invisibly, then either switches to it in one step or leaves the cluster unchanged."""

import contextlib

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.base import feature_levels, limits
from discovery.base.command import (
    Delete,
    Evict,
    Failure,
    Grant,
    Put,
    Register,
    SetService,
    Stage,
    StartHistory,
    Switch,
    Unstage,
    Written,
    format_level,
)
from discovery.base.errors import Compacted, CorruptData
from discovery.base.model import Instance, Port, Service
from discovery.cluster.store import Store
from discovery.cluster.store.apply.restore import STEP
from discovery.cluster.store.snapshot import backup
from discovery.cluster.store.snapshot.writer import LENGTH
from harness.scale import scaled

ID = 5


def node_registration(node="n1", lease=901, address="127.0.0.1"):
    """Return a node's own registration."""
    spec = Instance("system", "discovery", node, (address,), hostname=node)
    return Register(spec, True, 15_000, True, 0, 0, lease)


def fill(log):
    log(StartHistory("h1"))
    log(node_registration("n1", 700, "10.0.0.1"))
    log(node_registration("n9", 701, "10.0.0.9"))
    for number in range(1_500):
        log.register(f"web-{number}", tags=("v2",), meta=(("a", "b" * 700),), new_lease=1_000 + number)
        log(Put(f"k/{number % 50}", b"value", 1_000 + number))
    log(Grant(777, 60_000))
    log.register("joined", join=777)
    log.register("permanent", ttl_ms=None, status="maintenance")
    log(SetService(Service("default", "db", "virtual", ("10.9.9.9",), (Port("db", 5432),))))
    log.deregister("web-4")
    return log


@pytest.fixture(scope="module")
def saved(new_log):
    return fill(new_log()).store


@pytest.fixture
def empty(new_log):
    """Return a new cluster that contains only its nodes' own registrations."""
    log = new_log()
    log(StartHistory("h2"))
    log(node_registration("n1", 901))
    log(node_registration("n2", 902))
    return log


def file_of(store, **fields):
    snapshot = store.snapshot()
    head = backup.header(snapshot, version="1.0", node="n1", zone="cluster.local", time_ms=1_700_000_000_000)
    return b"".join(backup.write(snapshot, msgspec.structs.replace(head, **fields)))


def parts_of(store):
    """Split a backup into parts as a node does."""
    reader, parts, pending = backup.Reader(), [], b""
    data = file_of(store)
    for start in range(0, len(data), 65_536):
        for frame in reader.push(data[start : start + 65_536]):
            if len(pending) + len(frame) > limits.RESTORE_PART_BYTES:
                parts, pending = [*parts, pending], b""
            pending += frame
    reader.finish()
    return [*parts, pending] if pending else parts


def staged(log, parts, id=ID):
    for position, part in enumerate(parts):
        result = log(Stage(id, position, part))
        assert isinstance(result, Written), result
    return log


def switch_of(store, parts, **fields):
    return Switch(
        **{"id": ID, "parts": len(parts), "history": "h3", "revision": store.revision, "serial": store.serial, **fields}
    )


def restored(log, store):
    parts = parts_of(store)
    result = staged(log, parts)(switch_of(store, parts))
    assert isinstance(result, Written), result
    return result


def instances(store):
    return {(r.spec.namespace, r.spec.service, r.spec.id): r.spec for r in store.all_instances()}


def test_staged_data_appears_only_after_switch(saved, empty):
    parts = parts_of(saved)
    assert len(parts) > 2
    before = (empty.store.revision, instances(empty.store), empty.store.keys(""))
    staged(empty, parts)
    assert (empty.store.revision, instances(empty.store), empty.store.keys("")) == before
    empty(switch_of(saved, parts))
    store = empty.store
    expected = instances(saved)
    expected["system", "discovery", "n1"] = node_registration("n1").instance
    expected["system", "discovery", "n2"] = node_registration("n2").instance
    assert instances(store) == expected
    assert store.keys("") == saved.keys("")
    assert store.service("default", "db") == saved.service("default", "db")
    assert store.lease(777).instances == saved.lease(777).instances
    assert store.namespaces() == saved.namespaces()


def test_restore_starts_new_history_with_older_revisions_compacted(saved, empty):
    result = restored(empty, saved)
    store = empty.store
    assert (result.revision, result.dns, result.changed) == (store.revision, store.revision, True)
    assert (store.history, store.revision, store.floor) == ("h3", saved.revision + STEP, saved.revision + STEP)
    assert store.serial == saved.serial + STEP
    assert store.events() == []
    assert store.changes_since(store.revision) == []
    for revision in (0, saved.revision, store.revision - 1):
        with pytest.raises(Compacted):
            store.changes_since(revision)
    indexes = [
        store.index_of_catalog(),
        store.index_of_prefix(""),
        store.index_of_prefix("k/"),
        store.index_of_key("k/1"),
        store.index_of_namespace("default"),
        store.index_of_service("default", "web"),
        store.index_of_instance("default", "web", "web-1"),
    ]
    assert indexes == [store.revision] * len(indexes)


def test_writes_continue_after_restore(saved, empty):
    restored(empty, saved)
    revision = empty.store.revision
    assert empty.register("new").revision == revision + 1
    assert empty(Put("k/1", b"2")).revision == revision + 2
    assert [change_set.revision for change_set in empty.store.changes_since(revision)] == [revision + 1, revision + 2]


def test_restored_leases_have_full_ttl_and_attachments(saved, empty):
    restored(empty, saved)
    assert {lease.id: lease.remaining_ms for lease in empty.store.leases()}[777] is None
    empty(Evict(1, tuple((id, empty.store.lease(id).version, None) for id in (777, 1_007))))
    assert empty.store.instance("default", "web", "joined") is None
    assert empty.store.instance("default", "web", "web-7") is None


def test_restore_keeps_registrations_of_running_nodes(saved, empty):
    restored(empty, saved)
    leases = {i: empty.store.instance("system", "discovery", i).lease for i in ("n1", "n2", "n9")}
    assert leases == {"n1": 901, "n2": 902, "n9": 701}
    assert empty.store.lease(700) is None
    assert empty.store.lease(901).instances == (("system", "discovery", "n1"),)


def test_restored_state_survives_snapshot(saved, empty):
    restored(empty, saved)
    loaded = Store.load(empty.store.snapshot().chunks())
    assert loaded.digest() == empty.store.digest()
    assert loaded.index_of_key("k/1") == empty.store.index_of_key("k/1")


def test_node_loaded_from_snapshot_during_staging_reaches_same_state(saved, empty, new_log):
    parts = parts_of(saved)
    staged(empty, parts[:2])
    other = new_log(Store.load(empty.store.snapshot().chunks()))
    assert other.store.digest() == empty.store.digest()
    for log in (empty, other):
        for position, part in enumerate(parts[2:], 2):
            assert isinstance(log(Stage(ID, position, part)), Written)
        assert isinstance(log(switch_of(saved, parts)), Written)
    assert other.store.digest() == empty.store.digest()


def test_former_attachment_on_node_lease_does_not_affect_restore(saved, empty, new_log):
    """A node that has since loaded a snapshot must decide the same way, or it would stay in the old history."""
    empty(Put("k", b"", 901))
    empty(Delete("k"))
    other = new_log(Store.load(empty.store.snapshot().chunks()))
    for log in (empty, other):
        restored(log, saved)
    assert other.store.digest() == empty.store.digest()
    assert empty.store.history != "h2"


OCCUPANTS = [
    lambda log: log.registration("a"),
    lambda log: Put("k", b"v"),
    lambda log: Grant(9, 10_000),
    lambda log: SetService(Service("default", "web")),
    lambda log: SetService(Service("system", "discovery")),
    lambda log: Register(Instance("system", "discovery", "x", ("10.0.0.1",)), True, None, True, 901, 0, 0),
]


@pytest.mark.parametrize("occupant", OCCUPANTS)
def test_restore_requires_empty_cluster(saved, empty, refused, occupant):
    parts = parts_of(saved)
    staged(empty, parts)
    assert isinstance(empty(occupant(empty)), Written)
    before = empty.store.digest()
    for command in (Stage(6, 0, parts[0]), switch_of(saved, parts)):
        failure = empty(command)
        assert isinstance(failure, Failure)
        assert failure.code == "conflict"
        assert "not empty" in failure.detail
    assert empty.store.digest() == before


def test_unordered_foreign_or_missing_parts_are_rejected(saved, empty):
    parts = parts_of(saved)
    staged(empty, parts[:2])
    wrong = [
        Stage(ID, 1, parts[1]),
        Stage(ID, 3, parts[2]),
        Stage(6, 2, parts[2]),
        switch_of(saved, parts),
        switch_of(saved, parts[:2], id=6),
    ]
    assert [empty(command).code for command in wrong] == ["conflict"] * len(wrong)
    staged(empty, parts, id=6)  # a new restore replaces the staged one
    assert empty(Stage(ID, 2, parts[2])).code == "conflict"
    assert isinstance(empty(switch_of(saved, parts, id=6)), Written)


def test_unstage_leaves_cluster_unchanged(saved, empty):
    before = empty.store.digest()
    staged(empty, parts_of(saved)[:2])
    assert empty.store.digest() != before
    assert empty(Unstage(6)).deleted == 0
    assert empty(Unstage(ID)).deleted == 1
    assert empty.store.digest() == before


def test_stalled_restore_expires(saved, empty):
    parts = parts_of(saved)
    staged(empty, parts[:1])
    empty.time_ms += limits.RESTORE_AGE_MS + 1
    empty(node_registration("n3", 903))
    assert empty(Stage(ID, 1, parts[1])).code == "conflict"


def test_corrupt_part_changes_nothing_and_restore_can_continue(saved, empty):
    parts = parts_of(saved)
    staged(empty, parts[:1])
    before = empty.store.digest()
    for bad in (parts[1][:-1], parts[1] + parts[0], parts[0], b"\0\0\0\1\xc1"):
        assert isinstance(empty(Stage(ID, 1, bad)), Failure)
        assert empty.store.digest() == before
    for position, part in enumerate(parts[1:], 1):
        assert isinstance(empty(Stage(ID, position, part)), Written)
    assert isinstance(empty(switch_of(saved, parts)), Written)
    assert len(instances(empty.store)) == len(instances(saved)) + 1


def frame(section, *rows):
    body = msgspec.msgpack.encode(section)
    items = b"".join(map(msgspec.msgpack.encode, rows))
    data = b"\x92" + body + b"\xdd" + len(rows).to_bytes(4, "big") + items
    return LENGTH.pack(len(data)) + data


def instance(**fields):
    spec = {"namespace": "default", "service": "web", "id": "a", "addresses": ("10.0.0.1",), **fields}
    return [msgspec.to_builtins(Instance(**spec)), 0, 1, 1, 1]


HOME = frame("namespaces", ["default", 1]) + frame("services", ["default", "web", 1, None])


@pytest.mark.parametrize(
    ("part", "text"),
    [
        (frame("head", [1]), "out of place"),
        (frame("events"), "out of place"),
        (frame("instances", instance()), "does not hold"),
        (HOME + frame("instances", instance(addresses=("x!",))), "must be an IPv4 address, an IPv6 address or"),
        (HOME + frame("instances", instance(id="a b")), "id must be"),
        (HOME + frame("instances", instance(), instance()), "twice"),
        (HOME + HOME, "out of place"),
        (frame("namespaces", ["A", 1]), "lower-case"),
        (frame("leases", [0, 10_000, 1, None, True]), "lease id"),
        (frame("leases", [1, 10, 1, None, True]), "ttl must be"),
        (frame("leases", [1, 10_000, 1, None, True], [1, 10_000, 1, None, True]), "twice"),
        (frame("keys", ["..", [b"", 0, 1, 1, 1]]), "segment"),
        (frame("keys", ["k", [b"", 7, 1, 1, 1]]), "does not hold"),
        (frame("keys", ["k", [b"", 0, 1, 1, 1]], ["k", [b"", 0, 1, 1, 1]]), "twice"),
    ],
)
def test_stage_validates_every_value(empty, part, text):
    failure = empty(Stage(ID, 0, part))
    assert isinstance(failure, Failure)
    assert text in failure.detail


@pytest.mark.parametrize(
    ("part", "revision"),
    [(HOME, 9), (frame("namespaces", ["default", 1]), 9), (frame("keys", ["k", [b"", 0, 1, 10, 1]]), 9)],
)
def test_inconsistent_backup_is_rejected_at_switch(empty, part, revision):
    assert isinstance(empty(Stage(ID, 0, part)), Written)
    failure = empty(Switch(ID, 1, "h3", revision, 0))
    assert failure.code == "invalid_input"
    assert "contradicts itself" in failure.detail


def test_oversized_backup_is_rejected(empty, monkeypatch):
    monkeypatch.setattr(limits, "RESTORE_BYTES_MAX", len(HOME))
    assert isinstance(empty(Stage(ID, 0, HOME)), Written)
    assert empty(Stage(ID, 1, frame("keys", ["k", [b"", 0, 1, 1, 1]]))).code == "too_large"


@pytest.mark.parametrize("fields", [{"history": ""}, {"history": "h2"}, {"revision": -1}, {"serial": 2**63 - 1}])
def test_switch_validates_its_fields(saved, empty, fields):
    parts = parts_of(saved)
    staged(empty, parts)
    assert empty(switch_of(saved, parts, **fields)).code == "invalid_input"


def test_switch_is_idempotent_with_key(saved, empty):
    parts = parts_of(saved)
    staged(empty, parts)
    first = empty(switch_of(saved, parts), "key")
    assert empty(Switch(1, 0, "h4", 0, 0), "key") == first
    assert empty(Switch(1, 0, "h4", 0, 0), "other").code == "conflict"


@settings(max_examples=scaled(10, 100))
@given(st.integers(1, 100_000))
def test_backup_reader_accepts_any_chunk_size(saved, size):
    data, reader = file_of(saved), backup.Reader()
    frames = [frame for start in range(0, len(data), size) for frame in reader.push(data[start : start + size])]
    assert reader.finish().revision == saved.revision
    assert b"".join(frames) == b"".join(parts_of(saved))


def test_backup_header_describes_content(saved):
    first, second = file_of(saved).split(b"\n")[:2]
    assert first == b"discovery-snapshot 2"
    head = msgspec.json.decode(second)
    assert (head["history"], head["revision"], head["zone"]) == ("h1", saved.revision, "cluster.local")
    assert (head["level"], head["counts"].pop("audit")) == (feature_levels.FLOOR, len(saved.audit.records()))
    assert head["counts"] == {"namespaces": 2, "services": 3, "leases": 1_502, "instances": 1_503, "keys": 50}


def test_backup_keeps_the_networks_of_addresses(new_log):
    log = new_log()
    log(StartHistory("h1"))
    log.register("a", addresses=("10.0.0.1", "10.1.0.1"), networks=(None, "blue"))
    fresh = new_log()
    fresh(StartHistory("h2"))
    restored(fresh, log.store)
    assert fresh.store.instance("default", "web", "a").spec.networks == (None, "blue")


def test_backup_with_unsupported_level_is_rejected(saved):
    with pytest.raises(CorruptData, match="needs feature level 99, but this version supports only up to"):
        read(file_of(saved, level=99))


def read(data):
    reader = backup.Reader()
    reader.push(data)
    return reader.finish()


@given(st.data())
def test_backup_with_changed_missing_or_extra_byte_is_rejected(saved, data):
    content = bytearray(file_of(saved))
    offset = data.draw(st.integers(0, len(content) - 1))
    match data.draw(st.sampled_from(["change", "cut", "add"])):
        case "change":
            content[offset] ^= data.draw(st.integers(1, 255))
        case "cut":
            del content[offset:]
        case "add":
            content += b"\0"
    with pytest.raises(CorruptData, match="snapshot"):
        read(bytes(content))


@pytest.mark.parametrize(
    ("data", "text"),
    [
        (b"", "ends after 0 bytes"),
        (b"PK\x03\x04", "not a discovery snapshot: it does not start with the snapshot signature"),
        (b"discovery-snapshot 3\n{}\n", "format 3, this version reads 1 and 2"),
        (b"discovery-snapshot 1\n{}\n", "cannot decode its header"),
        (b"discovery-snapshot 1\n" + b"x" * 70_000, "header is too long"),
    ],
)
def test_non_backup_file_is_rejected_with_clear_message(data, text):
    with pytest.raises(CorruptData, match=text):
        read(data)


def test_row_counts_must_match_header(saved):
    with pytest.raises(CorruptData, match="its header lists"):
        read(file_of(saved, counts={"keys": 1}))


@given(st.binary(max_size=200))
def test_random_backup_bytes_raise_only_corrupt_data(data):
    with contextlib.suppress(CorruptData):
        read(b"discovery-snapshot 1\n" + data)


def force(log, store, **fields):
    parts = parts_of(store)
    for position, part in enumerate(parts):
        assert isinstance(log(Stage(ID, position, part, force=True)), Written)
    assert isinstance(log(switch_of(store, parts, force=True, **fields)), Written)


def test_forced_restore_replaces_the_state_and_raises_every_revision(empty):
    empty(Put("k", b"saved"))
    empty(SetService(Service("default", "web")))
    empty.register("a")
    saved = Store.load(empty.store.snapshot().chunks())
    empty(Put("k", b"later"))
    empty(Put("on a node's lease", b"", 902))
    empty.register("b")
    store, seen = empty.store, empty.store.revision
    force(empty, saved)
    assert [(key, record.value) for key, record in store.keys("")] == [("k", b"saved")]
    assert store.instance_ids("default", "web") == ["a"]
    assert store.instance_ids("system", "discovery") == ["n1", "n2"]
    assert not store.lease(902).keys
    assert all(item.mod_revision > seen for item in (store.key("k"), *store.all_instances(), *store.all_services()))
    assert min(store.index_of_prefix("k"), store.index_of_instance("default", "web", "b")) > seen
    assert Store.load(store.snapshot().chunks()).digest() == store.digest()


def test_eviction_in_flight_does_not_remove_a_restored_lease(empty):
    empty(Grant(7, 60_000))
    eviction = Evict(1, ((7, empty.store.lease(7).version, None),))
    force(empty, empty.store)
    assert empty(eviction).deleted == 0
    assert empty(Evict(1, ((7, empty.store.lease(7).version, None),))).deleted == 1


@given(serials=st.lists(st.integers(0, 2**34), min_size=1, max_size=4))
def test_forced_restore_always_advances_the_soa_serial(new_log, serials):
    log = new_log()
    log(Put("k", b""))
    for number, serial in enumerate(serials):
        previous = log.store.serial
        force(log, log.store, serial=serial, history=f"h{number}")
        assert 0 < log.store.serial - previous < 2**31


@pytest.mark.parametrize("command", [Stage(ID, 0, b"", force=True), Switch(ID, 1, "h3", 0, 0, force=True)])
def test_forced_restore_needs_the_recovery_level(command):
    assert format_level(command) == feature_levels.RECOVERY
