"""Heartbeats, evictions and checkpoints at the leader, with their races, in virtual time."""

import weakref

import pytest

from discovery.base import limits
from discovery.base.command import Checkpoint, Deregister, Evict, Grant, Put, SetService, Stage, Switch
from discovery.base.errors import NotApplied, NotFound, OutcomeUnknown
from discovery.base.model import Service
from discovery.base.reserved_keys.agents import liveness_key
from discovery.cluster.lease import checkpoints, heartbeats
from discovery.cluster.lease.stalls import STALL_GRACE_S, WAIT_S_MAX
from harness.commands import leased, registration
from harness.fakes.container_hosts import container

A = ("default", "web", "a")


def ids(node):
    return set(node.store.instance_ids("default", "web"))


def sizes(node, kind=Evict):
    """Return the number of leases in each proposed command."""
    return [len(command.leases) for command in node.proposals if isinstance(command, kind)]


def expire(node):
    """Register ``a`` with lease 7 and a TTL of 1 s, and wait until the leader has started to evict it."""
    node.apply(leased("a", 1_000, new_lease=7))
    node.wait(1.05)


def set_brake(node, timeout_ms=5_500):
    node.apply(SetService(Service("default", "web", min_healthy_ppm=1_000_000, brake_timeout_ms=timeout_ms)))


# Heartbeats


@pytest.mark.parametrize(
    ("holders", "ttls", "missing", "conflict"),
    [
        ({}, [], "", ""),
        ({"a": 0}, [10_000], "", ""),
        ({"a": 1}, [None], "", "a"),
        ({"x": 7}, [None], "x", ""),
        ({"p": 0}, [None], "", ""),
        ({"p": 7}, [None], "", "p"),
        ({"a": 7, "b": 8}, [10_000, 20_000], "", ""),
        ({"a": 8, "b": 7}, [None, None], "", "ab"),
        ({"a": 0, "b": 7}, [10_000, None], "", "b"),
        ({"x": 0, "a": 0}, [None, 10_000], "x", ""),
        ({"p": 0, "b": 7, "x": 0, "a": 7}, [None, None, None, 10_000], "x", "b"),
    ],
)
def test_each_heartbeat_gets_its_result_and_renews_only_its_own_lease(node, holders, ttls, missing, conflict):
    node.apply(leased("a", 10_000, new_lease=7))
    node.apply(leased("b", 20_000, new_lease=8))
    node.apply(leased("p", None))
    node.wait(1)
    items = [("default", "web", id, holder) for id, holder in holders.items()]
    result = node.finish(node.spawn(node.registry.heartbeat(items)))
    assert result.ttls == ttls
    assert result.missing == [("default", "web", id) for id in missing]
    assert result.conflict == [("default", "web", id) for id in conflict]
    assert result.renewed == len(items) - len(missing + conflict)
    node.wait(9.5)
    assert ("a" in ids(node)) == (10_000 in ttls)


def test_lease_is_renewed_by_its_id(node):
    node.apply(Grant(7, 1_000))
    for _ in range(3):
        assert node.finish(node.spawn(node.registry.renew_lease(7)), 0.8).ttl_ms == 1_000
    with pytest.raises(NotFound):
        node.finish(node.spawn(node.registry.renew_lease(8)))


def test_client_registers_again_if_a_restore_brought_back_its_earlier_lease(node):
    node.apply(leased("a", new_lease=7))
    saved = node.store.snapshot()
    node.apply(Stage(5, 0, b"".join(saved.content()), saved.level(), True))
    node.apply(Switch(5, 1, "h2", saved.head.revision, 0, True))
    assert node.finish(node.beat("a", holder=8)).missing == [A]


def test_heartbeat_is_not_confirmed_by_a_round_that_started_before_it(node):
    node.round_s = 0.2
    canceled = node.beat("a")
    early = node.beat("a")
    node.loop.run(canceled.cancel)
    node.wait(0.1)
    late = node.beat("a")
    node.finish(early, 0.15)
    assert not late.done()
    node.finish(late, 0.1)
    assert node.rounds == 2


def test_large_request_starts_its_round_at_once(node):
    assert node.beat(*["a"] * heartbeats.BATCH_THRESHOLD).done()


def test_heartbeat_is_repeated_if_the_term_changes_during_its_round(node):
    node.round_s = 0.2
    request = node.beat("a")
    node.wait(0.1)
    node.elect()
    node.finish(request, 0.5)
    assert node.rounds == 2


def test_client_learns_why_the_round_failed(node):
    node.round_error = NotApplied("no quorum")
    with pytest.raises(NotApplied, match="no quorum"):
        node.finish(node.beat("a"), 3)


def test_shutdown_fails_unconfirmed_heartbeats(node):
    node.wait(3)
    node.round_s = 10
    request = node.beat("a")
    node.wait(0.1)
    node.spawn(node.registry.stop())
    with pytest.raises(NotApplied):
        node.finish(request, 0.1)


# Evictions


def test_short_lease_expires_on_time_while_the_leader_waits_for_a_long_one(node):
    node.apply(leased("long", 50_000))
    node.wait(1.3)
    for count in (1, 2):
        registered_ms = node.wall_ms()
        node.apply(leased("a", 1_000))
        node.wait(0.99)
        assert "a" in ids(node)
        node.wait(0.06)
        assert ids(node) == {"long"}
        assert node.store.events()[-1].last_heartbeat_ms == registered_ms
        assert node.registry.lead.evicted == count


def test_new_leader_grants_the_full_ttl_and_knows_no_last_heartbeat(node):
    node.apply(leased("a", 1_000))
    node.wait(0.9)
    node.elect()
    node.wait(0.99)
    assert ids(node) == {"a"}
    node.wait(0.06)
    assert ids(node) == set()
    assert node.store.events()[-1].last_heartbeat_ms is None


@pytest.mark.parametrize("fault", ["round_error", "commit_error"])
def test_failed_eviction_is_retried_with_pauses(node, fault):
    setattr(node, fault, NotApplied("no quorum"))
    expire(node)
    node.wait(1)
    assert ids(node) == {"a"}
    assert node.rounds <= 22
    setattr(node, fault, None)
    node.wait(0.1)
    assert ids(node) == set()


def test_round_of_another_term_allows_no_eviction(node):
    node.term += 1
    expire(node)
    assert node.proposals == []


def test_heartbeat_during_the_round_prevents_the_eviction(node):
    node.round_s = 0.2
    expire(node)
    assert node.finish(node.beat("a"), 0.9).renewed == 1
    assert ids(node) == {"a"}
    node.wait(0.4)
    assert ids(node) == set()


@pytest.mark.parametrize("round_s", [0, 20], ids=["round ends first", "eviction ends first"])
def test_heartbeat_during_an_eviction_reports_the_instance_as_missing(node, round_s):
    node.apply(leased("b", 50_000))
    node.commit_s = 15
    expire(node)
    node.round_s = round_s
    canceled = node.beat("a")
    request = node.beat("b", "a")
    node.wait(0.1)
    node.loop.run(canceled.cancel)
    result = node.finish(request, 45)
    assert result.missing == [A]
    assert result.ttls == [50_000, None]
    assert node.registry.evictions.outcome(7) is None


def test_request_waits_for_the_evictions_of_all_its_leases(node):
    node.apply(leased("b", 1_400))
    node.commit_s = 0.5
    expire(node)
    node.wait(0.4)
    node.round_s = 0.1
    assert node.finish(node.beat("a", "b"), 1).renewed == 0


def test_heartbeat_after_an_eviction_is_confirmed_again_for_the_new_lease(node):
    node.commit_s = 0.2
    expire(node)
    node.round_s = 0.1
    request = node.beat("a")
    node.apply(leased("a", 5_000, new_lease=8))
    node.wait(0.2)
    assert not request.done()
    assert node.finish(request, 0.1).ttls == [5_000]


def test_lease_that_an_eviction_skipped_expires_later(node):
    node.commit_s = 0.2
    expire(node)
    node.apply(leased("a", 1_000, holder=7))
    assert node.finish(node.beat("a"), 0.9).renewed == 1
    node.wait(0.4)
    assert ids(node) == set()


def test_unknown_eviction_acknowledges_no_heartbeat_of_its_term(node):
    node.commit_error = OutcomeUnknown("lost")
    expire(node)
    request = node.beat("a")
    node.wait(3)
    assert not request.done()
    node.round_error = NotApplied("no quorum")
    node.elect()
    assert node.registry.evictions.outcome(7) is None
    with pytest.raises(NotApplied):
        node.finish(request, 3)


def test_heartbeat_for_a_held_lease_fails_if_the_leader_steps_down_after_its_round(node):
    node.commit_s = 10
    expire(node)
    request = node.beat("a")
    node.loop.run(node.registry.role, "follower", node.term, None, False)
    with pytest.raises(NotApplied):
        node.finish(request, 3)


@pytest.mark.parametrize(("keys", "expected"), [(0, [4, 1]), (2, [2, 2, 1]), (5, [1] * 5)])
def test_evictions_are_split_by_what_they_remove(node, monkeypatch, keys, expected):
    monkeypatch.setattr(limits, "EVICTIONS_OPEN_MAX", 4)
    for lease in range(1, 6):
        node.apply(Grant(lease, 1_000))
        for number in range(keys):
            node.apply(Put(f"{lease}/{number}", b"", lease))
    node.wait(1.25)
    assert sorted(sizes(node), reverse=True) == expected


@pytest.mark.parametrize("keys", [0, 10])
def test_mass_expiry_leaves_room_for_raft_heartbeats(node, keys):
    """The leader is silent while it applies what has been committed together."""
    leases = 6_000 // max(1, keys)
    for lease in range(1, leases + 1):
        node.apply(Grant(lease, 1_000))
        for number in range(keys):
            node.apply(Put(f"{lease}/{number}", b"", lease))

    node.wait(2)

    assert sizes(node) == [leases // 3] * 3


@pytest.mark.parametrize(("commit_s", "delay_s"), [(0.5, 0.5), (60, 1)])
def test_eviction_waits_for_those_in_flight_but_not_forever(node, monkeypatch, commit_s, delay_s):
    monkeypatch.setattr(limits, "EVICTIONS_OPEN_MAX", 1)
    node.commit_s = commit_s
    node.apply(leased("b", 1_100))
    expire(node)
    node.wait(delay_s - 0.1)
    assert sizes(node) == [1]
    node.wait(0.1)
    assert sizes(node) == [1, 1]


def test_eviction_waits_for_one_lease_with_many_keys(node, monkeypatch):
    monkeypatch.setattr(limits, "EVICTIONS_OPEN_MAX", 4)
    node.commit_s = 0.5
    for lease in (1, 2):
        node.apply(Grant(lease, 1_000))
        for number in range(4):
            node.apply(Put(f"{lease}/{number}", b"", lease))

    node.wait(1.4)
    assert sizes(node) == [1]

    node.wait(0.3)
    assert sizes(node) == [1, 1]


def test_applied_eviction_no_longer_delays_others(node, monkeypatch):
    monkeypatch.setattr(limits, "EVICTIONS_OPEN_MAX", 3)
    for lease in (1, 2, 3):
        node.apply(Grant(lease, 1_000))
    node.wait(1.1)
    node.commit_s = 60
    node.apply(Grant(4, 1_000))
    node.apply(Grant(5, 1_200))

    node.wait(1.4)

    assert sizes(node) == [3, 1, 1]


def test_paused_leader_neither_evicts_nor_spins(node):
    node.apply(leased("a", 1_000))
    node.wait(1.019)
    node.registry.lead.now()
    node.registry.lead.paused = True
    timers = node.world.events
    node.wait(2)
    assert ids(node) == {"a"}
    assert node.world.events - timers < 100
    node.registry.lead.paused = False
    node.wait(0.1)
    assert ids(node) == set()


def test_follower_runs_no_lease_timers(node):
    node.elect()
    node.elect("n2")
    node.wait(2)
    timers = node.world.events
    node.wait(10)
    assert node.world.events == timers


def test_only_stalls_of_a_leader_are_counted_and_none_expires_a_lease(node):
    node.apply(leased("a", 1_000))
    for count in (1, 2):
        node.world.now += 60
        node.registry.lead.now()
        assert node.registry.lead.stalls == count
        node.elect("n2")
        node.wait(5)
        node.elect()
    assert ids(node) == {"a"}


# Brakes


def test_brake_times_out_on_time_although_the_wall_clock_stands_still(node):
    set_brake(node)
    expire(node)
    frozen_ms = node.wall_ms()
    node.wall_ms = lambda: frozen_ms
    node.wait(5.4)
    assert ids(node) == {"a"}
    node.wait(0.15)
    assert ids(node) == set()
    assert sizes(node) == [1, 1]


def test_heartbeat_during_an_eviction_ends_the_brake_that_it_starts(node):
    set_brake(node)
    node.commit_s = 0.2
    expire(node)
    assert node.finish(node.beat("a"), 0.5).renewed == 1
    assert node.store.braked_leases() == set()
    node.wait(1)
    assert node.store.braked_leases() == {7}


def test_end_of_a_brake_is_proposed_until_it_is_recorded(node):
    set_brake(node)
    node.apply(leased("a", 5_000, new_lease=7))
    node.wait(5.1)
    node.commit_error = OutcomeUnknown("lost")
    node.finish(node.beat("a"))
    assert node.store.braked_leases() == {7}
    node.commit_error = None
    node.wait(1.1)
    assert node.store.braked_leases() == set()
    node.proposals.clear()
    node.finish(node.beat("a"), 2)
    assert node.proposals == []


def test_no_heartbeat_is_acknowledged_during_the_eviction_that_ends_a_brake(node):
    set_brake(node)
    expire(node)
    node.commit_s = 1
    node.wait(5.6)
    first = node.beat("a")
    second = node.beat("a")
    assert node.finish(first, 1).missing == [A]
    assert second.result().missing == [A]


def test_refused_eviction_at_the_end_of_a_brake_is_retried(node):
    set_brake(node)
    expire(node)
    node.commit_error = NotApplied("queue full")
    node.wait(6)
    node.commit_error = None
    node.wait(0.1)
    assert ids(node) == set()


def test_obsolete_timeout_does_not_end_a_later_brake(node):
    set_brake(node)
    expire(node)
    node.finish(node.beat("a"), 6.4)
    assert ids(node) == {"a"}
    node.wait(0.2)
    assert ids(node) == set()


def test_braked_lease_expires_once_its_service_no_longer_needs_it(node):
    set_brake(node)
    expire(node)
    node.apply(SetService(Service("default", "web")))
    node.wait(1.1)
    assert ids(node) == set()


def test_brake_holds_if_the_replacement_leaves_before_the_eviction(node):
    set_brake(node)
    expire(node)
    node.commit_s = 1
    node.apply(SetService(Service("default", "web", min_healthy_ppm=500_000, brake_timeout_ms=5_500)))
    node.apply(leased("b", None))
    node.wait(1.1)
    assert sizes(node) == [1, 1]
    node.apply(Deregister("default", "web", "b"))
    node.wait(2)
    assert ids(node) == {"a"}


@pytest.mark.parametrize("election", [False, True])
def test_timeout_of_a_brake_counts_neither_after_a_heartbeat_nor_in_a_later_term(node, election):
    set_brake(node)
    expire(node)
    node.round_s = 2
    node.wait(5.6)
    if election:
        node.elect()
    else:
        node.beat("a")
    node.wait(4.5)
    evictions = [command for command in node.proposals if isinstance(command, Evict)]
    assert [command.overdue for command in evictions] == [(), ()]


def test_finished_rounds_and_evictions_leave_no_tasks(node, monkeypatch):
    tasks = weakref.WeakSet()
    create_task = node.loop.create_task

    def track(work, **options):
        task = create_task(work, **options)
        tasks.add(task)
        return task

    monkeypatch.setattr(node.loop, "create_task", track)
    expire(node)
    node.finish(node.beat("a"))
    assert len(tasks) == 0


# Checkpoints


def checkpoint(node, names="a"):
    """Register instances with a TTL of 60 s, from lease 7 on, and wait for the first checkpoint."""
    for lease, name in enumerate(names, 7):
        node.apply(leased(name, 60_000, new_lease=lease))
    node.wait(30.5)


def test_next_leader_continues_from_the_checkpoint(node):
    checkpoint(node)
    node.elect()
    node.wait(29.5)
    assert ids(node) == {"a"}
    node.wait(1)
    assert ids(node) == set()


def test_heartbeat_waits_until_its_checkpoints_are_cleared(node, monkeypatch):
    checkpoint(node, "abcde")
    monkeypatch.setattr(limits, "EVICTIONS_PER_COMMAND_MAX", 2)
    node.commit_s = 0.1
    canceled = node.beat("a")
    request = node.beat("b", "c", "d")
    node.apply(Deregister("default", "web", "d"))
    node.wait(0.15)
    node.loop.run(canceled.cancel)
    assert not request.done()
    node.finish(request, 0.1)
    node.finish(node.beat("a", "e"), 0.2)
    assert {lease.remaining_ms for lease in node.store.leases()} == {60_000}
    assert sizes(node, Checkpoint) == [5, 2, 1, 1]


@pytest.mark.parametrize("error", [NotApplied, OutcomeUnknown])
def test_checkpoint_that_may_be_in_the_log_must_be_cleared(node, error):
    node.commit_error = error("lost")
    checkpoint(node)
    for _ in range(2):
        with pytest.raises(NotApplied, match="lost"):
            node.finish(node.beat("a"), 0.1)


@pytest.mark.parametrize(("after_s", "terms"), [(0, 0), (0.1, 1)], ids=["before clearing", "while clearing"])
def test_heartbeat_for_a_checkpointed_lease_fails_if_the_leadership_ends(node, after_s, terms):
    checkpoint(node)
    node.commit_s = 0.2
    request = node.beat("a")
    node.wait(after_s)
    node.loop.run(node.registry.role, "follower", node.term + terms, None, False)
    with pytest.raises(NotApplied):
        node.finish(request, 3)


def test_one_batch_of_checkpoints_is_written_per_second(node, monkeypatch):
    monkeypatch.setattr(checkpoints, "BATCH", 5)
    monkeypatch.setattr(checkpoints, "SLICE", 2)
    checkpoint(node, "abcdefg")
    assert sizes(node, Checkpoint) == [2, 2, 1]
    node.wait(1)
    assert sizes(node, Checkpoint) == [2, 2, 1, 2]


# Stalls of the cluster


def stall(node, seconds):
    node.stalled = True
    node.wait(seconds)
    node.stalled = False


@pytest.mark.parametrize(("stall_s", "left_s"), [(1, 2), (2, 2 + STALL_GRACE_S), (600, 2 + STALL_GRACE_S)])
def test_stall_does_not_count_against_a_lease_and_a_long_one_adds_the_grace(node, stall_s, left_s):
    node.apply(leased("a", 3_000))
    node.wait(1)
    stall(node, stall_s)
    node.wait(left_s - 0.1)
    assert ids(node) == {"a"}
    node.wait(0.3)
    assert not ids(node)


def test_heartbeat_after_a_stall_ends_the_grace(node):
    node.apply(leased("a", 3_000))
    stall(node, 10)
    node.wait(0.2)
    node.finish(node.beat("a"))
    node.wait(3.1)
    assert not ids(node)


def test_disk_that_stalls_again_and_again_keeps_no_dead_instance_forever(node):
    node.apply(leased("a", 3_000))
    for _ in range(20):
        stall(node, 3)
        node.wait(0.5)
    assert not ids(node)


@pytest.mark.parametrize(("waited_s", "excused_s"), [(1.5, 1.5), (3_600, WAIT_S_MAX)])
def test_late_connections_at_the_leader_delay_an_expiry_only_by_the_grace(node, waited_s, excused_s):
    node.apply(leased("a", 3_000))
    for _ in range(round((2.9 + excused_s + STALL_GRACE_S) * 10)):
        node.loop.run(node.registry.backlog.report, waited_s)
        node.wait(0.1)
    assert ids(node) == {"a"}
    node.wait(0.3)
    assert not ids(node)


def test_heartbeat_within_a_long_grace_ends_it(node):
    node.apply(leased("a", 3_000))
    node.wait(2.9)
    node.loop.run(node.registry.backlog.report, 3)
    node.wait(0.5)
    node.finish(node.beat("a"))
    node.wait(3.1)
    assert not ids(node)


def test_short_wait_does_not_take_away_the_grace_of_a_long_one(node):
    node.apply(leased("a", 30_000))
    node.wait(25)
    node.loop.run(node.registry.backlog.report, 20)
    node.wait(10)
    node.loop.run(node.registry.backlog.report, 1)
    node.wait(19.9)
    assert ids(node) == {"a"}


def test_late_connections_at_an_edge_keep_no_lease_of_another_host(node, follower):
    for id, agent in {"own": "e1", "other": "e2", "unknown": ""}.items():
        node.apply(registration(container(id, agent, "10.0.0.1"), ttl_ms=3_000))
    keys = ["lock", liveness_key("e1"), liveness_key("e2")]
    for lease, key in enumerate(keys, 101):
        node.apply(Grant(lease, 3_000))
        node.apply(Put(key, b"", lease=lease))
    follower.loop.run(follower.registry.backlog.report, 1.5, "e1")
    follower.deliver(node)
    node.wait(4)
    assert ids(node) == {"own", "unknown"}
    assert list(filter(node.store.key, keys)) == keys[:2]


def test_late_connections_at_a_follower_give_the_grace_too(node, follower):
    node.apply(leased("a", 3_000))
    follower.loop.run(follower.registry.backlog.report, 1.5)
    follower.deliver(node)
    node.wait(2.9 + STALL_GRACE_S)
    assert ids(node) == {"a"}
