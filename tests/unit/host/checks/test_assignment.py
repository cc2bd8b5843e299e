"""Properties of check assignment and probe timing."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.host.checks.assignment import (
    FIRST_PROBE_S_MAX,
    assigned_node,
    first_probe_s,
    instance_hash,
    next_probe_s,
)

NODES = ["n1", "n2", "n3", "n4", "n5"]
NUMBERS = st.integers(0, 2**32 - 1)
ALIVE = st.lists(st.sampled_from(NODES), unique=True)
TIMES = st.floats(0, 1e7)
INTERVALS = st.floats(1, 3600)


@given(st.sampled_from(NODES), NUMBERS, ALIVE)
def test_home_node_runs_checks_while_alive(home, number, alive):
    node = assigned_node(home, number, alive)
    assert node == home if home in alive else node in alive or (node is None and not alive)


@given(st.sampled_from(NODES), NUMBERS, st.permutations(NODES), st.integers(0, 5))
def test_assignment_does_not_depend_on_node_order(home, number, order, count):
    alive = order[:count]
    assert assigned_node(home, number, alive) == assigned_node(home, number, sorted(alive))


@given(NUMBERS, ALIVE, st.sampled_from(NODES))
def test_node_failure_moves_only_its_own_checks(number, alive, dead):
    before = assigned_node("gone", number, alive)
    assert before == dead or assigned_node("gone", number, [node for node in alive if node != dead]) == before


def test_checks_of_dead_node_are_spread_evenly():
    numbers = [instance_hash("default", "web", f"web-{number}") for number in range(6000)]
    shares = Counter(assigned_node("n1", number, NODES[1:4]) for number in numbers)
    assert all(1800 < share < 2200 for share in shares.values()), shares


@given(TIMES, INTERVALS, NUMBERS)
def test_first_probe_is_soon_and_later_ones_follow_interval(now, interval, number):
    first = first_probe_s(now, interval, number)
    assert now <= first <= now + min(interval, FIRST_PROBE_S_MAX) + 1e-6
    second = next_probe_s(first, interval, number)
    assert interval * 0.499 <= second - first <= interval * 1.501
    late = second + interval * 0.3  # a slow probe must not cause drift
    assert next_probe_s(late, interval, number) == pytest.approx(second + interval, abs=1e-3)


def test_probes_of_many_instances_are_spread_over_interval():
    moments = [next_probe_s(100.0, 10.0, instance_hash("default", "web", f"web-{number}")) for number in range(5000)]
    tenths = Counter(int(moment * 10) for moment in moments)
    assert max(tenths.values()) < 2 * 5000 / 100
