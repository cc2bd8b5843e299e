"""The round-robin set and its TTL multiset."""

import random
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.dns.zone.rotation import LINEAR_SEARCH_MAX, SMALL_SET_MAX, RoundRobin, TtlSet

TTL = st.none() | st.integers(0, 5)
KINDS = ["add", "add", "add", "remove", "replace"]  # enough adds to cover both the list and the dictionary lookup
STEPS = st.lists(st.tuples(st.sampled_from(KINDS), st.integers(0, 24), TTL), max_size=120)


@given(STEPS, st.integers(1, 10))
def test_round_robin_behaves_as_multiset(steps: list[tuple[str, int, int | None]], cap: int) -> None:
    rotation: RoundRobin[int] = RoundRobin()
    inside: list[tuple[int, int | None]] = []
    for step, item, ttl in steps:
        if step == "add":
            rotation.add(item, ttl)
            inside.append((item, ttl))
        elif inside and step == "replace":
            old, old_ttl = inside.pop(item % len(inside))
            rotation.replace(old, item, old_ttl, ttl)
            inside.append((item, ttl))
        elif inside:
            rotation.remove(*inside.pop(item % len(inside)))
        selection = rotation.select(cap)
        distinct = {item for item, _ in inside}
        assert len(selection) == len(set(selection)) == min(cap, len(distinct))
        assert set(selection) <= distinct
        assert len(rotation) == len(distinct)
        assert rotation.ttls.minimum(9) == min([9, *(ttl for _, ttl in inside if ttl is not None)])


@given(st.integers(2, 60), st.integers(1, 30))
def test_every_element_comes_first_equally_often(size: int, cap: int) -> None:
    rotation: RoundRobin[int] = RoundRobin()
    for item in range(size):
        rotation.add(item, None)
    firsts = Counter(rotation.select(cap)[0] for _ in range(size * 3))
    assert set(firsts.values()) == {3}
    assert len(firsts) == size


@given(st.integers(SMALL_SET_MAX + 1, 2000))
def test_eight_selections_of_a_third_cover_a_large_set(size: int) -> None:
    """The cache reuses eight selections, so an element that is in none of them would get no load."""
    rotation: RoundRobin[int] = RoundRobin()
    for item in range(size):
        rotation.add(item, None)
    assert {item for _ in range(8) for item in rotation.select(-(-size // 3))} == set(range(size))


def test_selection_rotates_a_fixed_order() -> None:
    rotation: RoundRobin[str] = RoundRobin()
    for item in "abcde":
        rotation.add(item, None)
    assert ["".join(rotation.select(9)) for _ in range(3)] == ["bcdea", "cdeab", "deabc"]
    assert ["".join(rotation.select(2)) for _ in range(3)] == ["ea", "ab", "bc"]


def test_replace_keeps_position() -> None:
    rotation: RoundRobin[str] = RoundRobin()
    for item in "abc":
        rotation.add(item, None)
    rotation.replace("b", "x", None, 3)
    assert "".join(rotation.select(9)) == "xca"
    assert rotation.ttls.minimum(9) == 3


def test_minimum_ttl_changes_when_last_occurrence_is_removed() -> None:
    ttls = TtlSet()
    assert ttls.minimum(5) == 5
    ttls.add(3)
    ttls.add(3)
    ttls.add(None)
    ttls.remove(3)
    assert ttls.minimum(5) == 3
    ttls.remove(3)
    ttls.remove(None)
    assert ttls.minimum(5) == 5


def test_undo_select_repeats_selection() -> None:
    for size in range(4):
        rotation: RoundRobin[int] = RoundRobin()
        for item in range(size):
            rotation.add(item, None)
        for _ in range(5):
            selection = rotation.select(2)
            rotation.undo_select()
            assert rotation.select(2) == selection


@pytest.mark.parametrize("seed", range(5))
def test_large_set_empties_in_any_order_and_fills_again(seed: int) -> None:
    order = random.Random(seed)
    rotation: RoundRobin[int] = RoundRobin()
    inside: set[int] = set()
    for _ in range(3):
        for item in order.sample(range(100), 4 * LINEAR_SEARCH_MAX):
            rotation.add(item, None)
            inside.add(item)
        for item in order.sample(sorted(inside), len(inside) // 2):
            rotation.replace(item, item + 1000, None, None)
            inside ^= {item, item + 1000}
        for item in order.sample(sorted(inside), len(inside)):
            rotation.remove(item, None)
            inside.remove(item)
            assert set(rotation.select(99)) == inside
