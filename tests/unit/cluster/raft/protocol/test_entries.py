"""Entry encoding and log time, which never decreases and is bounded by the elapsed time (decision 10)."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.base.errors import InvalidInput
from discovery.cluster.raft.protocol import entries
from discovery.cluster.raft.protocol.entries import LogClock
from harness.fakes.raft_network import FakeNetwork

HOUR_MS = 3_600_000


@pytest.mark.parametrize(
    ("previous_ms", "elapsed_s", "wall_ms", "expected_ms"),
    [
        (0, 0.0, 5_000_000, 5_000_000),  # the very first entry
        (1000, 2.0, 3000, 3000),
        (1000, 2.0, 9_000_000, 3500),  # a clock far ahead: 5/4 of the elapsed time
        (1000, 2.0, 10, 2500),  # a clock that is behind: 3/4
        (1000, 2.0, 3400, 3400),
        (1000, 0.0, 9_000_000, 1000),
    ],
)
def test_log_time_follows_the_wall_clock_at_a_bounded_rate(previous_ms, elapsed_s, wall_ms, expected_ms):
    assert LogClock(previous_ms, 100.0).stamp(100.0 + elapsed_s, wall_ms) == expected_ms


STEPS = st.lists(
    st.tuples(
        st.one_of(st.floats(0, 0.002), st.floats(0, 5)),  # seconds since the last entry
        st.integers(-10 * HOUR_MS, 10 * HOUR_MS),  # the error of the leader's wall clock
        st.booleans(),  # whether another leader stamps it
    ),
    min_size=1,
    max_size=60,
)


@given(STEPS)
def test_log_time_stays_within_a_quarter_of_elapsed_time_across_elections(steps):
    now, clock = 1000.0, LogClock(20 * HOUR_MS, 1000.0)
    start, stamps = now, [20 * HOUR_MS]
    for elapsed_s, skew_ms, elected in steps:
        if elected:
            clock = LogClock(stamps[-1], now)
        now += elapsed_s
        stamps.append(clock.stamp(now, 20 * HOUR_MS + int(now * 1000) + skew_ms))
    assert stamps == sorted(stamps)
    assert stamps[-1] - stamps[0] <= 1.25 * (now - start) * 1000 + 1
    elections = sum(elected for _, _, elected in steps)
    assert stamps[-1] - stamps[0] >= 0.75 * (now - start) * 1000 - 1 - elections


@given(st.integers(1, 3000), st.integers(-3000, 3000) | st.integers(-HOUR_MS, HOUR_MS))
def test_log_time_does_not_depend_on_the_number_of_entries(count, skew_ms):
    """The wall clock runs for 10 s at a constant offset. Log time reaches it if the offset is at most 2.5 s."""
    many, few = LogClock(HOUR_MS, 50.0), LogClock(HOUR_MS, 50.0)
    for number in range(1, count + 1):
        elapsed_ms = 10_000 * number // count
        last = many.stamp(50.0 + elapsed_ms / 1000, HOUR_MS + elapsed_ms + skew_ms)
    assert abs(last - few.stamp(60.0, HOUR_MS + 10_000 + skew_ms)) <= 1


def test_log_time_catches_up_a_lag_in_four_times_its_length():
    clock, now = LogClock(HOUR_MS, 0.0), 0.0
    while now < 4 * 3600:
        now += 10
        last = clock.stamp(now, 2 * HOUR_MS + int(now * 1000))
    assert last == 2 * HOUR_MS + int(now * 1000)


def test_log_time_counts_from_the_replacement_of_an_overwritten_entry():
    """Otherwise a follower whose last entry was replaced would count the same minutes twice once it leads."""
    net = FakeNetwork(3)
    net.elect("a")
    net.propose("a", b"first")
    net.settle()
    net.isolate("a")
    for command in (b"to be cut", b"as well"):
        net.propose("a", command)
        net["a"].step()
    net.stopped = {"a"}
    net.run(100)
    net.elect("b")
    assert net.leaders() == ["b"]
    net.stopped = set()
    net.propose("b", b"second")
    net.settle()
    assert net["a"].status.last_index == net["b"].status.last_index
    net.join("a")
    net.run(0.3)
    net["a"].engine._wall_ms = lambda: 10**12
    net.elect("a")
    net.propose("a", b"third")
    net.settle()
    machine = net["c"].machine
    times = {command: meta.time_ms for command, meta in zip(machine.applied, machine.metas, strict=True)}
    assert times[b"third"] - times[b"second"] <= 1250


def test_unpack_rejects_invalid_entries():
    assert entries.unpack(entries.NO_OP) == (0, [])
    assert entries.unpack(entries.pack(7, [(b"id", b"data")])) == (7, [(b"id", b"data")])
    with pytest.raises(InvalidInput, match="cannot decode the commands"):
        entries.unpack(entries.REGULAR + bytes(8) + b"\xff")


def test_entries_carry_a_wall_clock_that_differs_from_log_time():
    net = FakeNetwork(3, voters=3)
    net.elect("a")
    for command in (b"before", b"after"):
        net.propose("a", command)
        net.settle()
        net["a"].engine._wall_ms = lambda: 10**12
    net.run(0.3)
    machine = net["c"].machine
    assert machine.applied == [b"before", b"after"]
    assert [meta.wall_ms for meta in machine.metas] == [0, 10**12]
    assert machine.metas[1].time_ms - machine.metas[0].time_ms < 1000
