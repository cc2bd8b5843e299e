"""Which instances the attempts of a call go to."""

import random
from collections import Counter
from types import SimpleNamespace

import pytest

from discovery.base.traffic.selection import Position
from discovery.client import Instance, balancer
from discovery.client.balancer import Balancer, Call
from discovery.client.service_state import ServiceSettings, ServiceState


def instance(id, **fields):
    return Instance("default", "web", id, (id,), 80, **fields)


def service(*instances, **settings):
    """Return a clock that the test sets, and a function that starts a call."""
    time = SimpleNamespace(now=0.0)
    shared = Balancer(lambda: time.now, random.Random(1).random)
    state = ServiceState("web", instances, ServiceSettings.from_json(settings), Position("n1", "eu/a"))
    return time, lambda: Call(shared, lambda: state)


def target(call):
    return call.endpoint("http", None)[0]


def targets_of(start, calls=100):
    return {target(start()) for _ in range(calls)}


def test_port_is_that_of_the_url_or_the_scheme_or_the_instance():
    _, start = service(instance("a", ports={"https": 8443}))
    assert start().endpoint("https", 9000) == ("a", 9000)
    assert start().endpoint("https", None) == ("a", 8443)
    assert start().endpoint("http", None) == ("a", 80)


def test_calls_follow_the_split_and_the_weights():
    old = instance("heavy", tags=("v1",), weight=3), instance("light", tags=("v1",))
    _, start = service(*old, instance("new", tags=("v2",)), split={"v1": 80, "v2": 20})
    counts = Counter(target(start()) for _ in range(5000))
    assert counts == pytest.approx({"heavy": 3000, "light": 1000, "new": 1000}, rel=0.1)


def test_retry_widens_the_locality_one_tier_at_a_time():
    places = {"zone": "eu/a", "region": "eu/b", "far": "us/a"}
    _, start = service(*(instance(id, locality=place) for id, place in places.items()), prefer=["zone", "region"])
    call, targets = start(), []
    while targets.append(target(call)) or call.retry(was_sent=False, timed_out=False):
        pass
    assert targets == ["zone", "region", "far"]


@pytest.mark.parametrize(("timed_out", "duration_s"), [(False, balancer.AVOID_S), (True, balancer.AVOID_SILENT_S)])
def test_unreachable_instance_counts_as_absent_for_a_while(timed_out, duration_s):
    time, start = service(instance("first"), instance("second", priority=1))
    start().retry(was_sent=False, timed_out=timed_out)
    time.now = duration_s - 0.1
    assert target(start()) == "second"
    time.now = duration_s
    assert target(start()) == "first"


@pytest.mark.parametrize(("timed_out", "duration_s"), [(False, balancer.AVOID_S), (True, balancer.AVOID_SILENT_S)])
def test_instance_that_gave_no_response_is_avoided_for_a_while(timed_out, duration_s):
    time, start = service(instance("a"), instance("b"))
    call = start()
    call.retry(was_sent=True, timed_out=timed_out)
    time.now = duration_s - 0.1
    assert target(call) not in targets_of(start)
    time.now = duration_s
    assert target(call) in targets_of(start)


def test_broken_connection_sends_only_its_own_call_to_the_standby():
    _, start = service(instance("first"), instance("second", priority=1))
    call = start()
    call.may_repeat = True
    assert call.retry(was_sent=True, timed_out=False)
    assert target(call) == "second"
    assert target(start()) == "first"


def test_failure_does_not_count_against_the_same_id_in_another_service():
    shared = Balancer(lambda: 0.0, random.Random(1).random)
    web = ServiceState("web", [instance("a")], ServiceSettings(), Position())
    others = [Instance("default", "db", id, (id,), 80) for id in ("a", "b")]
    db = ServiceState("db", others, ServiceSettings(), Position())
    Call(shared, lambda: web).retry(was_sent=False, timed_out=False)
    assert targets_of(lambda: Call(shared, lambda: db)) == {"a", "b"}


def test_avoided_instance_is_the_last_resort():
    _, start = service(instance("only"))
    assert not start().retry(was_sent=False, timed_out=True)
    assert target(start()) == "only"


@pytest.mark.parametrize(("waited_s", "remaining"), [(0, 2), (balancer.SILENT_AFTER_S, 1)])
def test_only_a_late_cancellation_counts_against_an_instance(waited_s, remaining):
    time, start = service(instance("a"), instance("b"))
    call = start()
    time.now = waited_s
    call.abandon()
    assert len(targets_of(start)) == remaining


@pytest.mark.parametrize("seed", range(50))
def test_attempts_are_bounded_and_go_to_different_instances(seed):
    rng = random.Random(seed)
    _, start = service(*(instance(f"i{number}") for number in range(rng.randint(1, 20))))
    call, targets, deliveries = start(), [], 0
    call.may_repeat = rng.random() < 0.5
    while True:
        was_sent = rng.random() < 0.2
        targets.append(target(call))
        deliveries += was_sent
        if not call.retry(was_sent=was_sent, timed_out=False):
            break
    assert len(set(targets)) == len(targets) <= balancer.ATTEMPTS_MAX
    assert deliveries <= (balancer.DELIVERIES_MAX if call.may_repeat else 1)


def test_suspect_gets_a_retry_but_not_the_calls_after_it():
    _, start = service(instance("a"), instance("b", suspect="host"))
    call = start()
    assert target(call) == "a"
    assert call.retry(was_sent=False, timed_out=False)
    assert target(call) == "b"
    assert target(start()) == "a"


def test_slow_response_does_not_send_the_next_calls_to_suspects():
    _, start = service(instance("a"), instance("b", suspect="host"), instance("c", suspect="host"))
    call = next(call for call in iter(start, None) if target(call) == "a")
    call.abandon(timed_out=True)
    assert "a" in targets_of(start)


def test_new_attempts_of_the_application_take_turns_within_the_group():
    _, start = service(*map(instance, "abc"), instance("standby", priority=1))
    call, targets = start(), []
    for _ in range(20):
        targets.append(target(call))
        call.start_over()
    assert set(targets[:3]) == set("abc")
    assert "standby" not in targets


def test_each_attempt_of_the_application_has_three_deliveries():
    _, start = service(*map(instance, "abcde"))
    call = start()
    call.may_repeat = True
    for _ in range(3):
        assert [call.retry(was_sent=True, timed_out=False) for _ in range(3)] == [True, True, False]
        call.start_over()


def random_service(rng):
    """Return instances whose ids begin with their tag, and a policy."""
    instances = [
        instance(
            f"{tag}{number}",
            tags=(tag,),
            priority=rng.choice([0, 0, 0, 1]),
            weight=rng.choice([0, 1, 1, 1]),
            locality=rng.choice(["eu/a", "eu/a", "eu/b"]),
            suspect=rng.choice(["", "", "", "host"]),
        )
        for tag in "xy"
        for number in range(rng.randint(1, 5))
    ]
    share = rng.choice([50, 100])
    settings = {
        "split": {"x": share, "y": 100 - share},
        "prefer": rng.choice([[], ["zone"]]),
        "use_priority": rng.random() < 0.5,
    }
    return instances, settings


@pytest.mark.parametrize("seed", range(40))
def test_timeouts_keep_the_shares_and_half_of_each_group(seed):
    rng = random.Random(seed)
    instances, settings = random_service(rng)
    time, start = service(*instances, **settings)
    before = [target(start()) for _ in range(500)]

    for _ in range(rng.randint(1, 8)):
        call = start()
        call.may_repeat = rng.random() < 0.5
        tag = target(call)[0]
        time.now += 1
        if rng.random() < 0.3:
            call.abandon()
            continue
        while call.retry(was_sent=True, timed_out=True):
            assert target(call) in before
            assert target(call).startswith(tag)

    after = [target(start()) for _ in range(500)]
    assert set(after) <= set(before)
    for tag in "xy":
        old = Counter(id for id in before if id.startswith(tag))
        new = Counter(id for id in after if id.startswith(tag))
        assert 2 * len(new) >= len(old)
        assert new.total() == pytest.approx(old.total(), abs=50)


@pytest.mark.parametrize("seed", range(40))
def test_refused_call_goes_where_the_policy_would_without_those_instances(seed):
    instances, settings = random_service(random.Random(seed))
    _, start = service(*instances, **settings)
    call = start()
    while instances := [each for each in instances if each.id != target(call)]:
        assert call.retry(was_sent=False, timed_out=False)
        _, start_without = service(*instances, **settings)
        assert target(call) in targets_of(start_without)
