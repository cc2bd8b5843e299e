"""The keyspace compared with a plain dictionary, using blocks small enough to split and disappear."""

from collections.abc import Iterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.base.model import Change, KeyRecord
from discovery.cluster.store.tables import sorted_index
from discovery.cluster.store.tables.keyspace import Keyspace

KEYS = st.sampled_from([left + right for left in ("", "a", "b", "a/") for right in ("", "1", "2", "/")][1:])
STEPS = st.lists(st.tuples(st.sampled_from(["put", "remove", "read", "compact", "rebuild_index"]), KEYS), max_size=60)


@pytest.fixture(autouse=True, scope="module")
def _small_blocks() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sorted_index, "BLOCK_MAX", 4)
        yield


def deletion(key):
    return Change("delete", "key", "", "", key, None)


@given(STEPS, KEYS)
def test_keyspace_matches_dictionary(steps, after):
    keys, plain, last, floor = Keyspace(), set(), {}, 0
    for revision, (step, key) in enumerate(steps, 1):
        if step == "put":
            keys.put(key, KeyRecord(b"x", 0, revision, revision, 1))
            plain.add(key)
            last[key] = revision
        elif step == "remove" and key in plain:
            keys.remove(key, revision)
            plain.remove(key)
            last[key] = revision
        elif step == "compact":
            floor = revision
            keys.prune_tombstones([deletion(name) for name in last if name not in plain], floor)
            last = {name: changed for name, changed in last.items() if name in plain}
        elif step == "rebuild_index":
            keys.rebuild_index()
        matches = sorted(name for name in plain if name.startswith(key))
        assert list(keys.with_prefix(key)) == matches
        assert list(keys.with_prefix(key, after)) == [name for name in matches if name > after]
        newest = max((changed for name, changed in last.items() if name.startswith(key)), default=0)
        assert keys.prefix_index(key, floor) == max(newest, floor)
    assert list(keys.with_prefix("")) == sorted(plain)
    assert keys.bytes == sum(len(key) + 1 for key in plain)
    assert set(keys.tombstones) == set(last) - plain


def test_deleted_keys_leave_nothing_after_compaction():
    keys = Keyspace()
    for round_ in range(3):
        names = [f"{round_}/{number:05}" for number in range(3000)]
        for name in names:
            keys.put(name, KeyRecord(b"", 0, 1, 1, 1))
        assert list(keys.with_prefix(f"{round_}/")) == names
        for name in names:
            keys.remove(name, 2)
        keys.prune_tombstones([deletion(name) for name in names], 2)
        assert list(keys.with_prefix("")) == []
    assert (keys.bytes, keys.tombstones, len(keys._sorted)) == (0, {}, 0)


@pytest.mark.parametrize("names", [(), ("b",), tuple("abcdefghij")])
def test_loaded_keys_are_sorted_after_rebuild_index(names):
    keys = Keyspace()
    for revision, name in enumerate(reversed(names), 1):
        keys.load(name, KeyRecord(b"", 0, revision, revision, 1))
    keys.restore_tombstones([deletion("bb")], 99)
    keys.rebuild_index()
    assert list(keys.with_prefix("")) == list(names)
    assert (keys.prefix_index("b", 0), keys.prefix_index("x", 7)) == (99, 7)
