"""Lease clocks in virtual time: expiry is never early, at most two buckets late, and restarts after an election."""

from collections.abc import Iterable

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from discovery.base import limits
from discovery.base.model import Lease
from discovery.cluster.lease.lessor import (
    BUCKET_LEASES,
    BUCKETS_PER_S,
    CHECKPOINT_STEP_S,
    ExpiredLease,
    LeaseClock,
    Lessor,
)
from harness.scale import scaled

EPSILON_S = 1e-6


def by_id(leases: Iterable[Lease]) -> dict[int, Lease]:
    return {lease.id: lease for lease in leases}


def lessor(*leases: Lease, now: float = 0.0) -> Lessor:
    clocks = Lessor()
    clocks.promote(now, by_id(leases))
    return clocks


def ids(expired: list[ExpiredLease]) -> list[int]:
    return sorted(due.id for due in expired)


class LessorAgainstNaiveModel(RuleBasedStateMachine):
    """A comparison with a naive model: a dictionary id -> (version, ttl, last renewal) that is fully scanned."""

    @initialize()
    def begin(self):
        self.now = 100.0
        self.lessor = Lessor()
        self.model: dict[int, tuple[int, float, float]] = {}
        self.taken: set[int] = set()
        self.released = 0.0  # time of the last release; released leases are due again within two buckets
        self.leading = False

    @rule(ttls=st.lists(st.integers(1_000, 90_000), max_size=5))
    def promote(self, ttls):
        leases = [Lease(number, ttl_ms) for number, ttl_ms in enumerate(ttls)]
        self.lessor.promote(self.now, by_id(leases))
        self.model = {lease.id: (1, lease.ttl_ms / 1000, self.now) for lease in leases}
        self.taken = set()
        self.leading = True

    @rule()
    def demote(self):
        self.lessor.demote()
        self.model, self.taken, self.leading = {}, set(), False

    @rule(id=st.integers(0, 7), version=st.integers(1, 3), ttl_ms=st.integers(1_000, 90_000))
    def start(self, id, version, ttl_ms):
        self.lessor.start(id, version, ttl_ms, self.now)
        if self.leading:
            self.model[id] = (version, ttl_ms / 1000, self.now)
            self.taken.discard(id)
            self.lessor.release([id], self.now)

    @rule(id=st.integers(0, 7))
    def forget(self, id):
        self.lessor.forget(id)
        self.model.pop(id, None)
        self.taken.discard(id)

    @rule(id=st.integers(0, 7))
    def heartbeat(self, id):
        assert (self.lessor.renew(id, self.now) is not None) == (id in self.model)
        if id in self.model:
            version, ttl_s, _ = self.model[id]
            self.model[id] = (version, ttl_s, self.now)

    @rule()
    def evictions_not_applied(self):
        self.lessor.start_evicting(self.taken)
        assert self.lessor.evicting == self.taken
        self.lessor.release(list(self.taken), self.now)
        self.taken, self.released = set(), self.now

    @rule()
    def evictions_applied(self):
        for id in self.taken:
            self.lessor.forget(id)
            del self.model[id]
        self.taken = set()

    @rule(step_s=st.floats(0, 60))
    def time_passes(self, step_s):
        self.now += step_s
        for due in self.lessor.due(self.now):
            version, ttl_s, renewed = self.model[due.id]
            assert due.id not in self.taken
            assert due.version == version
            assert renewed + ttl_s <= self.now, "early"
            self.taken.add(due.id)
        self.assert_nothing_overdue()

    def assert_nothing_overdue(self):
        for id, (_, ttl_s, renewed) in self.model.items():
            if id not in self.taken:
                assert self.now - max(renewed + ttl_s, self.released) < 2 / BUCKETS_PER_S + EPSILON_S, "late"

    @precondition(lambda self: self.leading)
    @invariant()
    def next_due_is_not_after_first_deadline(self):
        waiting = [renewed + ttl_s for id, (_, ttl_s, renewed) in self.model.items() if id not in self.taken]
        if waiting:
            assert self.lessor.next_due() <= max(min(waiting), self.now) + 2 / BUCKETS_PER_S + EPSILON_S

    @invariant()
    def remaining_matches_model(self):
        for id in range(8):
            left = self.lessor.remaining([id], self.now)[id]
            if id in self.model:
                _, ttl_s, renewed = self.model[id]
                assert left == pytest.approx(max(0, renewed + ttl_s - self.now) * 1000, abs=1)
            else:
                assert left is None


LessorAgainstNaiveModel.TestCase.settings = settings(max_examples=scaled(30, 100), stateful_step_count=40)
TestLessorAgainstNaiveModel = LessorAgainstNaiveModel.TestCase


@given(
    start_s=st.floats(0, 1e6),
    ttl_ms=st.integers(limits.LEASE_TTL_MS_MIN, limits.LEASE_TTL_MS_MAX),
    beats=st.lists(st.floats(0, 0.99), max_size=5),
)
def test_lease_expires_never_early_and_at_most_two_buckets_late(start_s, ttl_ms, beats):
    clocks, now, ttl_s = lessor(Lease(1, ttl_ms), now=start_s), start_s, ttl_ms / 1000
    for share in beats:
        now += share * ttl_s
        assert clocks.due(now) == []
        assert clocks.renew(1, now)
    renewed = now
    while not (expired := clocks.due(now)):
        now = clocks.next_due()
    assert ids(expired) == [1]
    assert ttl_s - EPSILON_S <= now - renewed <= ttl_s + 2 / BUCKETS_PER_S + EPSILON_S


def test_promote_restarts_full_ttl():
    clocks = lessor(Lease(1, 2_000), now=0.0)
    assert ids(clocks.due(1.9)) == []
    clocks.promote(1.9, by_id([Lease(1, 2_000)]))
    assert clocks.due(3.89) == []
    assert clocks.remaining([1], 1.9)[1] == 2_000
    assert ids(clocks.due(3.95)) == [1]


def test_demoted_lessor_has_no_clocks():
    clocks = lessor(Lease(1, 1_000))
    clocks.demote()
    clocks.start(2, 1, 1_000, 0.0)
    assert not clocks.renew(1, 0.5)
    assert clocks.due(100.0) == []
    assert clocks.next_due() is None
    assert len(clocks) == 0


def test_due_returns_thousands_of_simultaneous_expiries():
    clocks = lessor(*(Lease(number, 10_000) for number in range(5_000)))
    assert len(clocks.due(10.04)) == 5_000


def test_due_limits_work_per_call():
    clocks = lessor(*(Lease(number, 10_000) for number in range(25)))
    sizes = []
    while clocks.next_due() is not None and clocks.next_due() <= 10.04:
        sizes.append(len(clocks.due(10.04, work_max=10)))
    assert sizes == [10, 10, 5]


def test_still_due_drops_renewed_lease():
    clocks = lessor(Lease(1, 1_000), Lease(2, 1_000))
    candidates = clocks.due(1.1)
    clocks.renew(1, 1.15)
    assert ids(clocks.still_due(candidates, 1.2)) == [2]
    assert clocks.due(2.1) == []
    assert ids(clocks.due(2.2)) == [1]


def test_still_due_drops_restarted_lease():
    clocks = lessor(Lease(1, 1_000))
    candidates = clocks.due(1.1)
    clocks.start(1, 2, 5_000, 1.1)
    assert clocks.still_due(candidates, 1.2) == []
    assert ids(clocks.due(6.2)) == [1]


def test_held_lease_keeps_heartbeats_after_release():
    clocks = lessor(Lease(1, 1_000))
    assert ids(clocks.due(1.1)) == [1]
    clocks.start_evicting([1, 99])
    assert clocks.evicting == {1}
    assert clocks.renew(1, 1.2)
    clocks.release([1], 1.3)
    assert not clocks.evicting
    assert clocks.due(2.19) == []
    assert ids(clocks.due(2.25)) == [1]


def test_released_lease_is_due_again_in_next_bucket():
    clocks = lessor(Lease(1, 1_000))
    clocks.start_evicting([due.id for due in clocks.due(1.1)])
    clocks.release([1], 1.1)
    assert ids(clocks.due(1.12)) == [1]


def test_ttl_change_takes_effect_immediately():
    clocks = lessor(Lease(1, 60_000), Lease(2, 1_000))
    clocks.start(1, 2, 1_000, 0.5)
    clocks.start(2, 2, 60_000, 0.5)
    assert ids(clocks.due(1.6)) == [1]
    assert clocks.due(60.4) == []
    assert ids(clocks.due(60.6)) == [2]


def test_last_heartbeat_is_unknown_before_first_renewal():
    clocks = lessor(Lease(1, 2_000), Lease(2, 2_000), now=5.0)
    clocks.renew(1, 6.0)
    assert clocks.last_heartbeat(1) == 6.0
    assert clocks.last_heartbeat(2) is None
    assert sorted(clocks.due(9.0), key=lambda due: due.id) == [ExpiredLease(1, 1, 6.0), ExpiredLease(2, 1, None)]


def test_wheel_discards_empty_buckets():
    clocks = lessor()
    for number in range(50_000):
        now = number * 0.02
        clocks.start(number, 1, limits.LEASE_TTL_MS_MAX, now)
        clocks.forget(number)
    assert len(clocks._wheel._order) < 3_000
    assert len(clocks._wheel._buckets) == 0


def test_idle_long_lease_is_checkpointed_for_next_leader():
    clocks = lessor(Lease(1, 60_000))
    assert clocks.take_checkpoints(29.0, 10) == []
    assert clocks.take_checkpoints(31.0, 10) == [(1, 1, 29_000)]
    assert clocks.checkpointed == {1}
    assert clocks.take_checkpoints(32.0, 10) == []
    assert clocks.take_checkpoints(31.0 + CHECKPOINT_STEP_S + 1, 10) == [(1, 1, 13_000)]
    clocks.promote(100.0, by_id([Lease(1, 60_000, 1, 13_000)]))
    assert clocks.due(112.9) == []
    assert ids(clocks.due(113.1)) == [1]


def test_checkpoints_let_lease_expire_despite_frequent_elections():
    lease, now, clocks = Lease(1, 3_600_000), 0.0, Lessor()
    while now < 10_800:
        clocks.promote(now, by_id([lease]))
        for _ in range(600):
            now += 1.0
            for _, _, remaining_ms in clocks.take_checkpoints(now, 10):
                lease.remaining_ms = remaining_ms
            if clocks.due(now):
                assert 3_600 <= now <= 3_600 + 10 * (CHECKPOINT_STEP_S + 300)
                return
    pytest.fail("the lease never expired")


def test_regularly_renewed_lease_is_never_checkpointed():
    clocks = lessor(Lease(1, 90_000))
    for second in range(1_000):
        if second % 30 == 0:
            clocks.renew(1, float(second))
        assert clocks.take_checkpoints(float(second), 10) == []


def test_short_lease_ignores_checkpoints():
    clocks = lessor(Lease(1, 59_000, 1, 5_000))
    assert clocks.take_checkpoints(58.0, 10) == []
    assert clocks.remaining([1], 0.0)[1] == 59_000


def test_checkpoint_is_cleared_only_for_same_version():
    clocks = lessor(Lease(1, 60_000, 4, 5_000))
    assert clocks.checkpointed == {1}
    clocks.mark_checkpoint_cleared(1, 3)
    assert clocks.checkpointed == {1}
    clocks.mark_checkpoint_cleared(1, 4)
    assert not clocks.checkpointed


def test_registration_discards_checkpoint():
    clocks = lessor(Lease(1, 60_000, 1, 5_000))
    clocks.start(1, 2, 60_000, 1.0)
    assert not clocks.checkpointed
    assert clocks.due(60.9) == []


def test_checkpoints_are_batched():
    clocks = lessor(*(Lease(number, 60_000) for number in range(25)))
    assert [len(clocks.take_checkpoints(40.0, 10)) for _ in range(4)] == [10, 10, 5, 0]


def test_checkpoint_scan_is_sliced():
    """Scanning 100,000 leases at once would block the event loop for a tenth of a second."""
    clocks = Lessor()
    clocks.promote(0.0, {id: Lease(id, 60_000) for id in range(1, 1_001)})
    for id in range(1, 1_001):
        clocks.renew(id, 25.0)
    slices = 0
    while clocks.has_due_checkpoints(40.0):
        assert clocks.take_checkpoints(40.0, 10, work_max=100) == []
        slices += 1
    assert slices == 10
    assert not clocks.has_due_checkpoints(54.9)
    assert clocks.has_due_checkpoints(55.0)


def test_expiry_after_election_does_not_scan_all_renewed_leases():
    """If all leases shared one bucket, moving the renewed ones would delay heartbeats and evictions."""
    clocks = lessor(*(Lease(id, 10_000) for id in range(1, 20_001)))
    idle = list(range(1, 20_001, 100))
    for id in set(range(1, 20_001)).difference(idle):
        clocks.renew(id, 3.0)
    clocks.forget(idle.pop())
    expired = []
    while not expired:
        now = clocks.next_due()
        expired = clocks.due(now, work_max=BUCKET_LEASES + len(idle))
        assert clocks.next_due() > now, "one call must finish the bucket"
    assert ids(expired) == idle
    assert 10.0 <= now <= 10.0 + 2 / BUCKETS_PER_S + EPSILON_S


@pytest.mark.parametrize("unsettled", ["evicting", "checkpointed", "braked"])
def test_renew_all_declines_batch_with_pending_lease(unsettled):
    clocks = lessor(Lease(1, 10_000), Lease(2, 20_000), Lease(3, 30_000))
    getattr(clocks, unsettled).add(3)
    assert clocks.renew_all([2, 1], 5.0) == [20_000, 10_000]
    assert clocks.remaining([1], 5.0)[1] == 10_000
    assert clocks.renew_all([1, 3], 5.0) is None
    assert clocks.renew_all([1, 4], 5.0) is None


def test_lease_clock_follows_monotonic_time():
    clock = LeaseClock(10.0)
    assert [clock.now(10.1), clock.now(10.2)] == [pytest.approx(10.1), pytest.approx(10.2)]
    assert clock.stalls == 0


def test_lease_clock_excludes_stalls():
    clock = LeaseClock(10.0)
    before = clock.now(10.1)
    assert clock.now(70.1) == pytest.approx(before)
    assert clock.now(70.2) == pytest.approx(before + 0.1)
    assert clock.stalls == 1


def test_lease_clock_ignores_backward_jump():
    clock = LeaseClock(10.0)
    assert clock.now(9.0) == pytest.approx(10.0)
    assert clock.now(9.1) == pytest.approx(10.1)


@given(st.lists(st.floats(-5, 100), max_size=30))
def test_lease_clock_never_decreases_or_runs_ahead(steps):
    clock, monotonic, last = LeaseClock(100.0), 100.0, 100.0
    for step in steps:
        monotonic += step
        now = clock.now(monotonic)
        assert -EPSILON_S <= now - last <= max(step, 0) + EPSILON_S
        last = now


def test_removed_lease_is_no_longer_braked():
    clocks = lessor(Lease(1, 1_000))
    clocks.start_evicting(ids(clocks.due(60.0)))
    assert (clocks.park(1, 60.0), clocks.braked) == (True, {1})
    clocks.forget(1)
    assert not clocks.braked


def test_only_leases_without_a_renewal_wait_for_their_clients():
    clocks = lessor(Lease(1, 10_000), Lease(2, 10_000), Lease(3, 10_000))
    clocks.is_awaited = lambda id, now: id in {1, 2}
    clocks.renew(1, 5.0)
    assert (ids(clocks.due(14.0)), ids(clocks.due(15.1)), ids(clocks.due(200.0))) == ([3], [1], [])
    clocks.is_awaited = lambda id, now: False
    assert ids(clocks.due(201.1)) == [2]


def test_lessor_starts_no_clock_before_its_first_promotion():
    clocks = Lessor()
    clocks.start(1, 1, 1_000, 0.0)
    assert len(clocks) == 0


@pytest.mark.parametrize("unsettled", ["evicting", "checkpointed", "braked"])
def test_removal_and_election_end_what_was_pending(unsettled):
    clocks = lessor(Lease(1, 60_000), Lease(2, 60_000))
    getattr(clocks, unsettled).update({1, 2})
    clocks.forget(1)
    assert getattr(clocks, unsettled) == {2}
    assert clocks.take_checkpoints(40.0, 10) == ([] if unsettled == "evicting" else [(2, 1, 20_000)])
    clocks.promote(40.0, {})
    assert getattr(clocks, unsettled) == set()
    assert clocks.take_checkpoints(100.0, 10) == []


def test_leases_with_one_ttl_continue_from_their_own_checkpoints():
    checkpoints = {1: None, 2: 5_000, 3: 9_000, 4: None, 5: 70_000}
    clocks = lessor(*(Lease(id, 60_000, 1, left_ms) for id, left_ms in checkpoints.items()))
    assert clocks.remaining(range(1, 7), 6.0) == {1: 54_000, 2: 0, 3: 3_000, 4: 54_000, 5: 54_000, 6: None}
    assert clocks.checkpointed == {2, 3, 5}


def test_lease_that_became_short_is_not_checkpointed():
    clocks = lessor(Lease(1, 60_000))
    clocks.start(1, 2, 59_000, 0.0)
    assert clocks.take_checkpoints(50.0, 10) == []


def test_very_long_lease_is_checkpointed_after_five_minutes():
    assert lessor(Lease(1, 3_600_000)).take_checkpoints(300.0, 10) == [(1, 1, 3_300_000)]


def test_checkpoint_batch_spans_buckets():
    clocks = lessor(Lease(1, 60_000), *(Lease(id, 62_000) for id in range(2, 9)))
    assert len(clocks.take_checkpoints(40.0, 3)) == 3


def test_overdue_lease_gets_a_positive_checkpoint():
    assert lessor(Lease(1, 60_000)).take_checkpoints(61.0, 10) == [(1, 1, 1)]


def test_removed_candidate_does_not_affect_the_others():
    clocks = lessor(Lease(1, 1_000), Lease(2, 1_500))
    candidates = clocks.due(2.0)
    clocks.forget(1)
    assert ids(clocks.still_due(candidates, 2.0)) == [2]
    assert not clocks.park(1, 2.0)
    clocks.mark_checkpoint_cleared(1, 1)
    assert clocks.last_heartbeat(1) is None


@pytest.mark.parametrize("version", [1, 2])
def test_candidate_that_restarted_and_expired_again_is_due_only_once(version):
    clocks = lessor(Lease(1, 1_000))
    candidates = clocks.due(1.1)
    clocks.start(1, version, 1_000, 1.1)
    assert clocks.still_due(candidates, 3.0) == []
    assert not clocks.park(1, 3.0)
    assert clocks.due(3.0) == [ExpiredLease(1, version, 1.1)]


def test_held_lease_is_not_due_again_after_a_registration():
    clocks = lessor(Lease(1, 1_000))
    clocks.start_evicting(ids(clocks.due(1.1)))
    clocks.start(1, 2, 1_000, 1.1)
    assert clocks.due(5.0) == []


def test_parked_lease_is_braked_instead_of_held_until_it_restarts():
    clocks = lessor(Lease(1, 1_000), Lease(2, 1_000))
    clocks.start_evicting(ids(clocks.due(1.1)))
    clocks.renew(2, 1.1)
    assert clocks.park(1, 1.2)
    assert not clocks.park(2, 1.2)
    assert clocks.evicting == set()
    assert ids(clocks.due(5.0)) == [2]
    clocks.start(1, 2, 1_000, 5.0)
    assert clocks.braked == set()


def test_awaited_lease_is_not_due_in_any_bucket():
    clocks = lessor(Lease(1, 1_000))
    clocks.is_awaited = lambda id, now: True
    for _ in range(3):
        assert clocks.due(clocks.next_due()) == []


def test_long_ttl_is_carried_over_exactly_and_never_extended():
    old = lessor(Lease(1, 1_000_000), Lease(2, 1_000_000), Lease(3, 1_000))
    exported = dict(old.export(100.0))
    assert exported == {1: 900_000, 2: 900_000, 3: 0}
    assert old.renew(1, 100.0) is None
    new = lessor(Lease(1, 1_000_000), Lease(2, 5_000))
    new.shorten(exported.items(), 0.0)
    assert new.remaining([1, 2], 0.0) == {1: 900_000, 2: 5_000}


def test_carried_lease_leaves_time_for_a_heartbeat_that_the_transfer_delayed():
    clocks = lessor(Lease(1, 5_000))
    clocks.shorten([(1, 0)], 1.0)
    assert clocks.due(1.2) == []
    assert ids(clocks.due(1.5)) == [1]


@pytest.mark.parametrize("moved", [False, True])
def test_removed_leases_leave_nothing_on_the_wheel(moved):
    leases = range(BUCKET_LEASES + 1)
    clocks = lessor(*(Lease(id, 10_000) for id in leases))
    if moved:
        clocks.renew_all(leases, 9.0)
        assert clocks.due(11.0) == []
    for id in [*leases, 0]:
        clocks.forget(id)
    assert clocks.next_due() is None


def test_every_stall_of_a_third_of_the_shortest_ttl_is_excluded_and_counted():
    clock = LeaseClock(0.0)
    clock.now(0.33)
    assert clock.now(0.66) == pytest.approx(0.0)
    assert clock.stalls == 2
