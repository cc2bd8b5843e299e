"""The selection of a service over HTTP."""

import asyncio
import random
from typing import Any

import pytest

from discovery.api.handlers import selection
from discovery.api.http import read_budget
from discovery.api.request import candidate_cache
from discovery.base import limits
from discovery.base.command import Deregister, SetService
from discovery.base.model import Policy, Port, Service
from discovery.base.reserved_keys.agents import AgentInfo
from harness.api.server import serving
from harness.waiting import until

SELECTION = "/api/v1/namespaces/default/services/web/selection"
CANARY = (("v1", 9_000), ("v2", 1_000))


async def configure(registry: Any, publish_not_ready: bool = False, **rules: Any) -> None:
    policy = Policy(**rules) if rules else None
    await registry.write(SetService(Service("default", "web", publish_not_ready=publish_not_ready, policy=policy)))


async def groups(client: Any, query: str = "") -> list[tuple[str | None, float, str | None, list[str]]]:
    response = await client.request("GET", SELECTION + query)
    assert response.status == 200, response.body
    return [
        (group["tag"], group["percent"], group["tier"], [instance["id"] for instance in group["instances"]])
        for group in response.json["groups"]
    ]


def agent(name: str, locality: str) -> AgentInfo:
    return AgentInfo(name, "127.0.0.1", locality=locality)


async def test_unknown_service_has_no_groups(client: Any) -> None:
    response = await client.request("GET", SELECTION)
    assert response.json == {
        "position": {"host": "n1", "locality": ""},
        "site": None,
        "stale": False,
        "groups": [],
        "steps": [],
        "revision": 0,
    }


async def test_candidates_are_the_published_instances(client: Any, registry: Any) -> None:
    for status in ("ready", "not_ready", "draining", "maintenance"):
        registry.register(status, status=status)
    assert await groups(client) == [(None, 100, None, ["ready"])]
    await configure(registry, publish_not_ready=True)
    assert await groups(client) == [(None, 100, None, ["not_ready", "ready"])]


async def test_filters_apply_before_the_split(client: Any, registry: Any) -> None:
    registry.register("a", tags=("v1", "eu"), ports=(Port("http", 80),))
    registry.register("b", tags=("v1",), meta=(("rack", "7"),))
    registry.register("c", tags=("v2", "eu"), ports=(Port("grpc", 90),))
    registry.register("d")
    await configure(registry, split=CANARY)
    assert await groups(client) == [("v1", 90, None, ["a", "b"]), ("v2", 10, None, ["c"])]
    assert await groups(client, "?tag=eu") == [("v1", 90, None, ["a"]), ("v2", 10, None, ["c"])]
    for query in ("?tag=eu&tag=v2", "?port=GRPC", "?port=90"):
        assert await groups(client, query) == [("v2", 100, None, ["c"])]
    assert await groups(client, "?meta=rack=7") == [("v1", 100, None, ["b"])]
    assert await groups(client, "?tag=v3") == []
    steps = (await client.request("GET", SELECTION)).json["steps"]
    assert steps == [{"rule": "split", "detail": "Traffic goes 90% to v1, 10% to v2."}]


async def test_position_is_the_agents_unless_the_query_has_one(registry: Any) -> None:
    registry.register("a", host="n1", locality="eu/a")
    registry.register("b", host="n2", locality="eu/b")
    registry.register("c", host="n3", locality="us/a")
    await configure(registry, prefer=("host", "zone", "region"))
    async with serving(registry, agent=agent("n1", "eu/a")) as client:
        assert await groups(client) == [(None, 100, "host", ["a"])]
        assert await groups(client, "?host=n3") == [(None, 100, "host", ["c"])]
        assert await groups(client, "?locality=EU/b") == [(None, 100, "zone", ["b"])]
        assert await groups(client, "?host=n9&locality=eu/c") == [(None, 100, "region", ["a", "b"])]
        assert await groups(client, "?locality=") == [(None, 100, None, ["a", "b", "c"])]


@pytest.mark.parametrize("query", ["locality=eu/a/1", "locality=eu/", "host=a%0Ab", "id=a,,b", "limit=0"])
async def test_invalid_parameter_is_rejected_before_blocking(client: Any, query: str) -> None:
    response = await client.request("GET", f"{SELECTION}?{query}&index=0&wait=10m")
    assert (response.status, response.errors[0][0]) == (400, query.partition("=")[0])


async def test_etag_matches_only_at_the_same_position(registry: Any) -> None:
    registry.register("a")
    async with serving(registry, agent=agent("n1", "eu/a")) as client:
        headers = {"If-None-Match": (await client.request("GET", SELECTION)).headers["ETag"]}
        assert (await client.request("GET", SELECTION, headers=headers)).status == 304
    for other in (agent("n2", "eu/a"), agent("n1", "eu/b")):
        async with serving(registry, agent=other) as client:
            assert (await client.request("GET", SELECTION, headers=headers)).status == 200


async def test_policy_change_ends_a_blocking_query(client: Any, registry: Any) -> None:
    registry.register("a", tags=("v1",))
    registry.register("b", tags=("v2",))
    blocked = asyncio.create_task(groups(client, f"?index={registry.store.revision}&wait=1m"))
    await until(lambda: client.server.app.long_polls.count)
    await configure(registry, split=(("v1", 0), ("v2", 10_000)))
    assert await asyncio.wait_for(blocked, 30) == [("v2", 100, None, ["b"])]


async def test_outcomes_are_those_of_the_named_candidates(client: Any, registry: Any) -> None:
    registry.register("a", tags=("v1",), weight=2)
    registry.register("b", tags=("v1",))
    registry.register("c", tags=("v2",), status="draining")
    registry.register("d", tags=("v2",))
    registry.register("e")
    await configure(registry, split=CANARY, use_weight=True)
    found = (await client.request("GET", f"{SELECTION}?limit=1&id=e,b,c,zz")).json["outcomes"]
    assert [(each["id"], each["tags"], each["percent"], each["rule"]) for each in found] == [
        ("b", ["v1"], 30, None),
        ("e", [], 0, "split"),
    ]


async def test_each_group_has_its_own_page(client: Any, registry: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    for id in "abcd":
        registry.register(id, tags=("v2" if id == "d" else "v1",))
    await configure(registry, split=CANARY)
    first, second = (await client.request("GET", f"{SELECTION}?limit=2")).json["groups"]
    assert (first["size"], len(first["instances"]), first["next"]) == (3, 2, "b")
    assert (second["size"], len(second["instances"]), "next" in second) == (1, 1, False)
    assert [group[3] for group in await groups(client, "?limit=2&after=b")] == [["c"], ["d"]]
    monkeypatch.setattr(limits, "LIST_BYTES_MAX", 2_000)  # three instances, or one for each of two groups
    assert [group[3] for group in await groups(client)] == [["a"], ["d"]]


async def test_large_service_is_scanned_in_slices(client: Any, registry: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    for number in range(1_000):
        registry.register(f"web-{number}", priority=1_000 - number)
    await configure(registry, use_priority=True)
    profile, counts = selection.selection.profile, [0]

    def count_profile(*arguments: Any) -> Any:
        counts[-1] += 1
        return profile(*arguments)

    async def checkpoint() -> None:
        counts.append(0)

    monkeypatch.setattr(selection.selection, "profile", count_profile)
    monkeypatch.setattr(read_budget, "checkpoint", checkpoint)
    assert await groups(client) == [(None, 100, None, ["web-999"])]
    assert sum(counts) == 1_000
    assert max(counts) <= selection.SLICE
    registry.register("web-5", priority=0)
    assert await groups(client) == await groups(client, "?limit=1") == [(None, 100, None, ["web-5"])]
    assert sum(counts) == 1_001, "later requests read only the changed instance"


@pytest.mark.parametrize("limit", ["", "CHANGE_LOG_CHANGES_MAX"], ids=["logged", "compacted"])
async def test_cached_candidates_equal_a_new_scan(
    client: Any, registry: Any, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    async def read(query: str, instances_min: int) -> Any:
        monkeypatch.setattr(candidate_cache, "INSTANCES_MIN", instances_min)
        return (await client.request("GET", f"{SELECTION}?id=a,b,c,d,e,f&{query}")).json

    monkeypatch.setattr(client.server.app, "candidate_cache", candidate_cache.CandidateCache(200_000))
    if limit:
        monkeypatch.setattr(limits, limit, 8)
    draw = random.Random(1).choice
    for step in range(200):
        if step % 50 == 0:
            await configure(registry, step == 100, prefer=("zone",), use_weight=True, split=CANARY if step else ())
        fields = {"tags": (draw(["v1", "v2"]),), "locality": draw(["eu/a", "eu/b"]), "weight": draw([0, 1, 5])}
        fields |= {"ports": (Port("http", draw([80, 81])),), "meta": (("k", draw("12")),)}
        registry.register(draw("abcdef"), status=draw(["ready", "ready", "not_ready"]), **fields)
        if step % 3 == 0:
            await registry.write(Deregister("default", "web", draw("abcdef"), 0))
        query = draw(["limit=2", "tag=v1", "locality=eu/a", "port=80", "meta=k=1"])
        assert await read(query, 0) == await read(query, 100), (step, query)
        assert 0 < client.server.app.candidate_cache.bytes <= 200_000


@pytest.mark.parametrize("query", ["", "?limit=5"], ids=["cached", "paged"])
async def test_list_has_settings_and_position_only_under_a_policy(registry: Any, query: str) -> None:
    registry.register("a")
    path = SELECTION.replace("selection", "instances") + query
    async with serving(registry, agent=agent("n7", "eu/a")) as client:
        for split in ({}, {"100%b": 100}, {"100%b": 100}, {}):
            await client.request("PUT", SELECTION.removesuffix("/selection"), {"split": split, "dns_ttl": 1})
            response = await client.request("GET", path)
            assert [instance["id"] for instance in response.json["instances"]] == ["a"]
            assert response.json["settings"]["split"] == split if split else "settings" not in response.json
            assert response.headers.get("X-Registry-Position") == ("n7 eu/a" if split else None)
        async with client.watch("?namespace=default&service=web") as watch:
            assert watch.response.headers["X-Registry-Position"] == "n7 eu/a"


async def test_split_is_previewed_without_being_stored(client: Any, registry: Any) -> None:
    registry.register("a", tags=("v1",))
    registry.register("b", tags=("v2",))
    registry.register("c", tags=("v2",), priority=1)
    await configure(registry, split=CANARY, use_priority=True)
    assert await groups(client, "?split=%7B%22v2%22:100%7D") == [("v2", 100, None, ["b"])]
    assert await groups(client, "?split=%7B%7D") == [(None, 100, None, ["a", "b"])]
    assert await groups(client) == [("v1", 90, None, ["a"]), ("v2", 10, None, ["b"])]


async def test_weight_is_previewed_without_being_stored(client: Any, registry: Any) -> None:
    registry.register("a")
    registry.register("b", weight=2)
    for query, percent in {"&weight=6": 75, "&weight=0": 0, "&weight=2": 50, "&weight=1": 33.33, "": 50}.items():
        response = await client.request("GET", f"{SELECTION}?id=a{query}")
        assert response.json["outcomes"][0]["percent"] == percent, query


@pytest.mark.parametrize("query", ["split=v1", "split=%7B%22v1%22:90%7D", "weight=65536", "weight=-1"])
async def test_invalid_preview_is_rejected(client: Any, query: str) -> None:
    assert (await client.request("GET", f"{SELECTION}?{query}")).status == 400
