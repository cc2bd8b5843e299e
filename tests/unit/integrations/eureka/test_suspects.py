"""Suspects in Eureka's deltas, and in the read of one instance."""

from collections import Counter

from discovery.integrations.eureka import listing
from tests.unit.api.test_suspects import four_hosts, get, mark, numbers

__all__ = ["four_hosts"]


async def test_eureka_delta_has_a_suspect_that_another_mark_brings_back(client, registry, monkeypatch):
    monkeypatch.setattr(listing, "DELTA_S", 0)
    mark(registry, 1, 2)
    hiding = (await get(client, "/eureka/apps/delta"))["applications"]
    mark(registry, 3)
    serving = (await get(client, "/eureka/apps/delta"))["applications"]

    assert hiding["apps__hashcode"] == "UP_2_"
    assert numbers(
        each["ipAddr"] for each in hiding["application"][0]["instance"] if each["actionType"] == "DELETED"
    ) == {1, 2}
    assert serving["apps__hashcode"] == "UP_4_"
    assert Counter(each["actionType"] for each in serving["application"][0]["instance"]) == {"ADDED": 3}


async def test_suspect_is_up_under_its_own_name(client, registry):
    mark(registry, 1)
    assert (await get(client, "/eureka/apps/WEB/i1"))["instance"]["status"] == "UP"
