"""Eureka's lists and deltas leave out the instances that get no traffic."""

import random
from types import SimpleNamespace

import pytest

from discovery.integrations.eureka import fetches, listing
from tests.unit.api.test_no_traffic import NO_V2, instance, web
from tests.unit.api.test_suspects import get, numbers

__all__ = ["web"]


def instances_of(applications):
    return [each for application in applications["application"] for each in application["instance"]]


def up(instances):
    return numbers(each["instanceId"] for each in instances if each["status"] == "UP")


@pytest.fixture
def clock(monkeypatch):
    now = SimpleNamespace(seconds=0.0)
    monkeypatch.setattr(fetches, "time", SimpleNamespace(monotonic=lambda: now.seconds))
    return now


@pytest.mark.parametrize("seed", [1, 2])
async def test_client_that_only_applies_deltas_has_the_instances_with_traffic(web, clock, seed):
    rng = random.Random(seed)
    known = {}
    for _ in range(100):
        clock.seconds += listing.DELTA_S + 1  # so that no earlier change hides a missing one
        web.change(rng)

        delta = (await get(web.client, "/eureka/apps/delta"))["applications"]
        for each in instances_of(delta):
            known[each["instanceId"]] = each
            if each["actionType"] == "DELETED":
                del known[each["instanceId"]]
        full = (await get(web.client, "/eureka/apps"))["applications"]

        assert up(known.values()) == web.expected()
        assert up(instances_of(full)) == web.expected()
        assert delta["apps__hashcode"] == full["apps__hashcode"]


async def test_delta_of_a_quiet_service_is_empty(web, clock):
    web.put(instance(1, "v1"), instance(2, "v2"))
    web.set_policy(NO_V2)
    await get(web.client, "/eureka/apps/delta")
    clock.seconds += listing.DELTA_S + 1

    assert instances_of((await get(web.client, "/eureka/apps/delta"))["applications"]) == []


async def test_instance_without_traffic_is_up_under_its_own_name(web):
    web.put(instance(1), instance(2, weight=0))
    assert (await get(web.client, "/eureka/apps/WEB/i2"))["instance"]["status"] == "UP"
