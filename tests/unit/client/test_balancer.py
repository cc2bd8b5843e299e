"""Which instances the attempts of a call go to."""

from __future__ import annotations

import random
from collections import Counter
from types import SimpleNamespace

import pytest

from discovery.client import Instance, balancer
from discovery.client.balancer import Balancer, Call
from discovery.client.service_state import ServiceSettings, ServiceState
from discovery.traffic.selection import Position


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
def test_failed_instance_is_avoided_for_a_while(timed_out, duration_s):
    time, start = service(instance("first"), instance("second", priority=1))
    start().retry(was_sent=True, timed_out=timed_out)
    time.now = duration_s - 0.1
    assert target(start()) == "second"
    time.now = duration_s
    assert target(start()) == "first"


def test_avoided_instance_is_the_last_resort():
    _, start = service(instance("only"))
    assert not start().retry(was_sent=False, timed_out=True)
    assert target(start()) == "only"


def test_quick_cancellation_does_not_count_against_an_instance():
    _, start = service(instance("first"), instance("second", priority=1))
    start().abandon()
    assert target(start()) == "first"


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
