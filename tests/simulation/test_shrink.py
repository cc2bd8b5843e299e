"""Reducing the fault list of a failing run."""

from hypothesis import given
from hypothesis import strategies as st

from harness.sim.shrink import failure_signature, shrink


@given(st.integers(1, 40).flatmap(lambda count: st.tuples(st.just(count), st.sets(st.integers(1, count), max_size=4))))
def test_shrink_leaves_exactly_the_required_faults(case):
    count, required = case
    assert shrink(range(1, count + 1), lambda numbers: required <= set(numbers), 1000) == sorted(required)


def test_shrink_stops_at_the_run_limit():
    attempts = []
    shrink(range(100), lambda numbers: bool(attempts.append(numbers)), 7)
    assert len(attempts) == 7


def test_failure_signature_ignores_names_and_numbers():
    assert failure_signature(ValueError("n1 lost 3 writes")) == failure_signature(ValueError("n2 lost 17 writes"))
    assert failure_signature(ValueError("n1 lost 3 writes")) != failure_signature(ValueError("n1 committed 3"))
