"""Picking an instance, and default instance ids."""

import random
from collections import Counter

import pytest

from discovery.base import model
from discovery.base.traffic.selection import Position
from discovery.client.instance import Instance, unique_id
from discovery.client.service_state import ServiceSettings, ServiceState


@pytest.mark.parametrize("seed", range(50))
def test_pick_is_proportional_to_weight_within_the_lowest_priority(seed: int) -> None:
    rng = random.Random(seed)
    instances = [
        Instance("default", "web", str(number), ("10.0.0.1",), weight=rng.randrange(4), priority=rng.randrange(3))
        for number in range(rng.randint(1, 8))
    ]
    best = [instance for instance in instances if instance.priority == min(other.priority for other in instances)]
    expected = +Counter({instance: instance.weight for instance in best}) or Counter(best)
    total = expected.total()
    state = ServiceState("web", instances, ServiceSettings(), Position())
    assert Counter(state.pick((), None, (step + 0.5) / total) for step in range(total)) == expected
    assert {state.pick((), None, fraction) for fraction in (0.0, 1 - 2**-53)} <= set(expected)


def test_default_ids_differ_by_host_and_port() -> None:
    hosts = ["web.a.example", "web.b.example", "x" * 62 + "a", "x" * 62 + "b", "10.0.0.1", "fd00::1", "ü", "ö", ""]
    ids = [unique_id(host, port) for host in hosts for port in (None, 80, 8080)]
    assert len(set(ids)) == len(ids)
    assert all(map(model.is_label, ids))
    assert unique_id("Web-1", 80) == "web-1-80"
