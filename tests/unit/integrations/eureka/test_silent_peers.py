"""Eureka's deltas follow the containers that the caller's tunnel reaches."""

import pytest

from harness.api.reads import describe, get
from tests.unit.api.test_silent_peers import caller, containers

__all__ = ["containers"]


@pytest.mark.parametrize("delta_s", [0, 180])
async def test_eureka_delta_removes_and_restores_a_container_on_a_silent_peer(client, monkeypatch, delta_s):
    monkeypatch.setattr("discovery.integrations.eureka.listing.DELTA_S", delta_s)
    h3 = client.remote("10.0.0.3")

    async def delta():
        body = (await get(h3, "/eureka/apps/delta"))["applications"]
        actions = [each["actionType"] for each in body["application"][0]["instance"] if each["instanceId"] == "a"]
        return actions, body["apps__hashcode"]

    await get(h3, "/eureka/apps")
    await describe(client, caller("h1"))
    assert await delta() == (["DELETED"], "UP_1_")
    await describe(client, caller())
    assert await delta() == (["ADDED"], "UP_2_")
