"""A record that is rebuilt from encoded differences equals the original."""

import random

import msgspec
import pytest

from discovery.base.system.differences import Difference, difference, patched
from harness.scale import scaled


class Record(msgspec.Struct, frozen=True):
    number: int = 0
    first: dict[str, tuple[int, ...]] = {}
    second: dict[str, tuple[int, ...]] = {}


class LaterRecord(Record, frozen=True):
    third: dict[str, int] = {}


def transmitted(before, after):
    return msgspec.json.decode(msgspec.json.encode(difference(before, after)), type=Difference[Record])


def random_entries(rng):
    return {key: (rng.randrange(2),) for key in rng.sample("abcde", rng.randint(0, 5))}


@pytest.mark.parametrize("seed", range(scaled(5, 100)))
def test_only_changed_entries_travel_and_the_others_stay_the_same_objects(seed):
    rng = random.Random(seed)
    sent = Record(1, random_entries(rng), random_entries(rng))
    copy = patched(None, transmitted(None, sent))
    for _ in range(50):
        record = Record(rng.randrange(2), random_entries(rng), random_entries(rng))
        unchanged = {key for key, value in record.first.items() if sent.first.get(key) == value}

        change = transmitted(sent, record)
        rebuilt = patched(copy, change)

        assert rebuilt == record
        assert copy == sent
        assert change.changed.first.keys() == record.first.keys() - unchanged
        assert all(rebuilt.first[key] is copy.first[key] for key in unchanged)
        sent, copy = record, rebuilt


def test_dictionary_of_a_later_release_is_ignored():
    before, after = LaterRecord(1, {"a": (1,)}, third={"x": 1}), LaterRecord(2, {"a": (1,)})

    copy = patched(None, transmitted(None, before))

    assert patched(copy, transmitted(before, after)) == Record(2, {"a": (1,)})
