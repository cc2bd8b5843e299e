"""Who runs which check, and when: properties over all instances and nodes."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.checks.assignment import FIRST_PROBE_S_MAX, assigned_node, first_probe_s, instance_hash, next_probe_s

NODES = ["n1", "n2", "n3", "n4", "n5"]
NUMBERS = st.integers(0, 2**32 - 1)
ALIVE = st.lists(st.sampled_from(NODES), unique=True)
TIMES = st.floats(0, 1e7)
INTERVALS = st.floats(1, 3600)


@given(st.sampled_from(NODES), NUMBERS, ALIVE)
def test_the_node_that_took_the_registration_runs_its_checks_while_it_lives(home, number, alive):
    found = assigned_node(home, number, alive)
    assert found == home if home in alive else found in alive or (found is None and not alive)


@given(st.sampled_from(NODES), NUMBERS, st.permutations(NODES), st.integers(0, 5))
def test_all_nodes_agree_whatever_order_they_know_them_in(home, number, order, count):
    alive = order[:count]
    assert assigned_node(home, number, alive) == assigned_node(home, number, sorted(alive))


@given(NUMBERS, ALIVE, st.sampled_from(NODES))
def test_the_end_of_a_node_moves_its_own_checks_alone(number, alive, dead):
    before = assigned_node("gone", number, alive)
    assert before == dead or assigned_node("gone", number, [node for node in alive if node != dead]) == before


def test_what_a_dead_node_ran_is_spread_over_the_living():
    numbers = [instance_hash("default", "web", f"web-{number}") for number in range(6000)]
    shares = Counter(assigned_node("n1", number, NODES[1:4]) for number in numbers)
    assert all(1800 < share < 2200 for share in shares.values()), shares


@given(TIMES, INTERVALS, NUMBERS)
def test_a_check_comes_soon_and_then_once_an_interval(now, interval, number):
    first = first_probe_s(now, interval, number)
    assert now <= first <= now + min(interval, FIRST_PROBE_S_MAX) + 1e-6
    second = next_probe_s(first, interval, number)
    assert interval * 0.499 <= second - first <= interval * 1.501
    late = second + interval * 0.3  # its answer took a while: no drift
    assert next_probe_s(late, interval, number) == pytest.approx(second + interval, abs=1e-3)


def test_the_checks_of_thousands_that_began_together_do_not_come_together():
    moments = [next_probe_s(100.0, 10.0, instance_hash("default", "web", f"web-{number}")) for number in range(5000)]
    tenths = Counter(int(moment * 10) for moment in moments)
    assert max(tenths.values()) < 2 * 5000 / 100
