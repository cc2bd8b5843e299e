"""The selection policy in the client library: shares, filters and the results that a state remembers."""

import random
from collections import Counter
from typing import Any

import pytest
from msgspec.structs import asdict

from discovery.api.schema import views
from discovery.base import model
from discovery.base.traffic import selection
from discovery.base.traffic.selection import Position
from discovery.client import Instance, Mirror, NoInstances, service_state
from discovery.client.service_state import ServiceSettings, ServiceState


def instance(id: str, *tags: str, **fields: Any) -> Instance:
    return Instance("default", "web", id, ("10.0.0.1",), tags=tags, **fields)


def state(instances: list[Instance], **settings: Any) -> ServiceState:
    return ServiceState("web", instances, ServiceSettings.from_json(settings), Position("n1", "eu/a"))


def picks(service: ServiceState, *tags: str, meta: dict[str, str] | None = None) -> dict[str, int]:
    """Return how many of 1,000 evenly spaced random numbers pick each instance."""
    return Counter(service.pick(tags, meta, (step + 0.5) / 1_000).id for step in range(1_000))


def test_pick_chooses_a_group_by_share_then_by_priority_and_weight() -> None:
    instances = [
        instance("a", "v1", weight=2),
        instance("b", "v1", meta={"rack": "7"}),
        instance("standby", "v1", priority=1),
        instance("idle", "v1", weight=0),
        instance("c", "v2", "eu", priority=5),
        instance("down", "v2", status="draining"),
        instance("other", "eu", "old"),
    ]
    service = state(instances, split={"v1": 90, "v2": 10})
    assert picks(service) == {"a": 600, "b": 300, "c": 100}
    assert picks(service, "eu") == {"c": 1_000}
    assert picks(service, "old") == {"other": 1_000}
    assert picks(service, meta={"rack": "7"}) == {"b": 1_000}
    with pytest.raises(NoInstances):
        service.pick("v3", None, 0.5)
    assert picks(state(instances, split={"v1": 90, "v2": 10}, use_priority=True)) == {"a": 667, "b": 333}


def test_server_that_is_mirrored_and_registered_keeps_the_mirrored_share() -> None:
    mirrors = [instance(id, port=port, priority=10, mirror=Mirror("etcd/old")) for id, port in (("a", 80), ("b", 81))]
    service = state([*mirrors, instance("own", "new", port=9100, ports={"metrics": 9100, "http": 80})])
    assert (picks(service), picks(service, "new")) == ({"a": 500, "b": 500}, {"own": 1_000})


def test_publish_not_ready_counts_only_under_a_policy() -> None:
    instances = [instance("a"), instance("b", status="not_ready"), instance("c", status="maintenance")]
    assert picks(state(instances, publish_not_ready=True)) == {"a": 1_000}
    assert picks(state(instances, use_weight=True)) == {"a": 1_000}
    assert picks(state(instances, publish_not_ready=True, use_weight=True)) == {"a": 500, "b": 500}


def test_settings_survive_the_api_format() -> None:
    rng = random.Random(1)
    for share in (0, 1, 29, 57, 9_999, *rng.sample(range(10_000), 200)):
        prefer = tuple(tier for tier in selection.TIERS if rng.random() < 0.5)
        policy = model.Policy(
            prefer, rng.randint(1, 3), share % 2 == 0, share % 3 == 0, (("a", share), ("b", 10_000 - share))
        )
        parsed = ServiceSettings.from_json(
            asdict(views.settings(model.Service("default", "web", policy=policy)))
        ).policy
        assert parsed is not None
        assert model.Policy(**parsed._asdict()) == policy
    assert (
        ServiceSettings.from_json(asdict(views.settings(model.Service("default", "web"))))
        == ServiceSettings.from_json({})
        == ServiceSettings()
    )


def test_results_are_remembered_for_a_bounded_number_of_filters() -> None:
    service = state([instance("a", "v1", "eu")], prefer=["zone"])
    first = service.select(["v1", "eu"], None)
    assert service.select(iter(["eu", "v1"]), {}) is first
    for number in range(service_state.FILTERS_MAX):
        assert service.select(str(number), None).groups == ()
    assert service.select(["v1", "eu"], None) is not first
