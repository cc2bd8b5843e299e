from __future__ import annotations

import random
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.dns.zone.rotation import LINEAR_SEARCH_MAX, SMALL_SET_MAX, RoundRobin, TtlSet

TTL = st.none() | st.integers(0, 5)
KINDS = ["add", "add", "add", "remove", "replace"]  # few elements and many: they are found in two ways
STEPS = st.lists(st.tuples(st.sampled_from(KINDS), st.integers(0, 24), TTL), max_size=120)


@given(STEPS, st.integers(1, 10))
def test_a_rotor_is_a_multiset_whatever_came_and_went(steps: list[tuple[str, int, int | None]], cap: int) -> None:
    rotor: RoundRobin[int] = RoundRobin()
    inside: list[tuple[int, int | None]] = []
    for step, item, ttl in steps:
        if step == "add":
            rotor.add(item, ttl)
            inside.append((item, ttl))
        elif inside and step == "replace":
            old, old_ttl = inside.pop(item % len(inside))
            rotor.replace(old, item, old_ttl, ttl)
            inside.append((item, ttl))
        elif inside:
            rotor.remove(*inside.pop(item % len(inside)))
        dealt = rotor.select(cap)
        distinct = {item for item, _ in inside}
        assert len(dealt) == len(set(dealt)) == min(cap, len(distinct))
        assert set(dealt) <= distinct
        assert len(rotor) == len(distinct)
        assert rotor.ttls.minimum(9) == min([9, *(ttl for _, ttl in inside if ttl is not None)])


@given(st.integers(2, 60), st.integers(1, 30))
def test_every_element_comes_first_equally_often(size: int, cap: int) -> None:
    rotor: RoundRobin[int] = RoundRobin()
    for item in range(size):
        rotor.add(item, None)
    firsts = Counter(rotor.select(cap)[0] for _ in range(size * 3))
    assert set(firsts.values()) == {3}
    assert len(firsts) == size


@given(st.integers(SMALL_SET_MAX + 1, 2000))
def test_eight_slices_of_a_third_show_a_large_set_whole(size: int) -> None:
    """As many are kept ready and given again and again: whoever was in none of them would get no load."""
    rotor: RoundRobin[int] = RoundRobin()
    for item in range(size):
        rotor.add(item, None)
    assert {item for _ in range(8) for item in rotor.select(-(-size // 3))} == set(range(size))


def test_an_order_is_kept_but_for_where_it_begins() -> None:
    rotor: RoundRobin[str] = RoundRobin()
    for item in "abcde":
        rotor.add(item, None)
    assert ["".join(rotor.select(9)) for _ in range(3)] == ["bcdea", "cdeab", "deabc"]
    assert ["".join(rotor.select(2)) for _ in range(3)] == ["ea", "ab", "bc"]


def test_who_takes_a_place_keeps_the_order() -> None:
    rotor: RoundRobin[str] = RoundRobin()
    for item in "abc":
        rotor.add(item, None)
    rotor.replace("b", "x", None, 3)
    assert "".join(rotor.select(9)) == "xca"
    assert rotor.ttls.minimum(9) == 3


def test_the_least_ttl_goes_with_the_last_that_had_it() -> None:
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


def test_what_was_dealt_and_not_given_away_is_dealt_again() -> None:
    for size in range(4):
        rotor: RoundRobin[int] = RoundRobin()
        for item in range(size):
            rotor.add(item, None)
        for _ in range(5):
            dealt = rotor.select(2)
            rotor.undo_select()
            assert rotor.select(2) == dealt


@pytest.mark.parametrize("seed", range(5))
def test_a_large_set_empties_in_any_order_and_fills_again(seed: int) -> None:
    order = random.Random(seed)
    rotor: RoundRobin[int] = RoundRobin()
    inside: set[int] = set()
    for _ in range(3):
        for item in order.sample(range(100), 4 * LINEAR_SEARCH_MAX):
            rotor.add(item, None)
            inside.add(item)
        for item in order.sample(sorted(inside), len(inside) // 2):
            rotor.replace(item, item + 1000, None, None)
            inside ^= {item, item + 1000}
        for item in order.sample(sorted(inside), len(inside)):
            rotor.remove(item, None)
            inside.remove(item)
            assert set(rotor.select(99)) == inside
