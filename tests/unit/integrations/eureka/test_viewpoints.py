"""Eureka's deltas have the addresses that the caller's host reaches."""

import random

import msgspec
import pytest

from discovery.base.command import Deregister, Register
from harness.api.reads import describe, get
from harness.fakes.container_hosts import DOCKER, container, host
from tests.unit.api.test_viewpoints import containers

__all__ = ["containers"]


async def test_eureka_delta_deletes_a_withheld_instance_and_does_not_count_it(client):
    delta = (await get(client.remote("10.0.0.2"), "/eureka/apps/delta"))["applications"]
    actions = {each["instanceId"]: each["actionType"] for each in delta["application"][0]["instance"]}
    assert actions == {"a": "DELETED", "b": "ADDED", "c": "ADDED"}
    assert delta["apps__hashcode"] == "UP_2_"


async def test_eureka_delta_has_the_instances_whose_address_a_new_viewpoint_changes(client, monkeypatch):
    monkeypatch.setattr("discovery.integrations.eureka.listing.DELTA_S", 0)
    h2 = client.remote("10.0.0.2")
    await get(h2, "/eureka/apps")
    await describe(client, host(2, DOCKER, has_overlay=True))
    [application] = (await get(h2, "/eureka/apps/delta"))["applications"]["application"]
    assert [each["ipAddr"] for each in application["instance"]] == ["10.210.1.2"]


@pytest.mark.parametrize("delta_s", [0, 180])
async def test_eureka_delta_counts_what_the_full_list_has_after_random_writes(client, registry, monkeypatch, delta_s):
    monkeypatch.setattr("discovery.integrations.eureka.listing.DELTA_S", delta_s)
    rng = random.Random(1)
    callers = [client.remote(address) for address in ("10.0.0.1", "10.0.0.2", "10.9.9.9")]
    for _ in range(60):
        service = rng.choice(["web", "db"])
        spec = container(rng.choice("abc"), rng.choice(["h1", "h2"]), "172.17.0.2")
        if rng.random() < 0.4:
            registry.apply(Deregister("default", service, spec.id))
        else:
            spec = msgspec.structs.replace(spec, service=service, status=rng.choice(["ready", "not_ready"]))
            await registry.write(Register(spec, True, None, True, 0, 0, 0))
        caller = rng.choice(callers)
        delta = (await get(caller, "/eureka/apps/delta"))["applications"]
        everything = (await get(caller, "/eureka/apps"))["applications"]
        assert delta["apps__hashcode"] == everything["apps__hashcode"]
