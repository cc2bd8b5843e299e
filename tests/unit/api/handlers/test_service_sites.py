"""The list and the watch of a service at all sites."""

from typing import Any

import pytest

SITES = "/api/v1/namespaces/default/services/web/sites"
WATCH = "?namespace=default&service=web&sites=true"
STALE = "/api/v1/kv/sync/cluster/east/stale"


async def test_sites_are_listed_with_counts_and_stale_marks(client: Any, registry: Any) -> None:
    registry.register("a", namespace="default@west", status="not_ready")
    registry.register("a", namespace="default@east")
    registry.register("a", namespace="default@north", service="db")
    await client.request("PUT", STALE, b"{}")
    assert (await client.request("GET", SITES)).json["sites"] == [
        {"site": "east", "instances": 1, "ready": 1, "stale": True},
        {"site": "west", "instances": 1, "ready": 0, "stale": False},
    ]


async def test_watch_has_the_mirrors_and_stale_marks_but_no_key(client: Any, registry: Any) -> None:
    registry.register("a", namespace="default@east")
    await client.request("PUT", STALE, b'{"since": 1, "reason": "secret"}')
    async with client.watch(WATCH) as watch:
        instance, mark, _ = await watch.take(3)
        assert instance["namespace"] == "default@east"
        assert mark == {"kind": "put", "revision": 2, "resource": "site", "site": "east", "stale": True}
        registry.register("a", namespace="other@east")
        registry.register("a", namespace="default@east", service="db")
        await client.request("PUT", "/api/v1/kv/sync/consul/east/stale", b"{}")
        await client.request("DELETE", STALE)
        registry.register("a", namespace="default")
        changes = await watch.take(2)
        assert (changes[0]["stale"], changes[1]["namespace"]) == (False, "default")
    async with client.watch(f"{WATCH}&since=2") as watch:
        assert await watch.take(2) == changes


@pytest.mark.parametrize(
    "path",
    [
        SITES.replace("default", "default@east"),
        "/api/v1/watch?namespace=default&sites=true",
        "/api/v1/watch?namespace=default@east&service=web&sites=true",
        f"/api/v1/watch{WATCH}&key_prefix=",
    ],
)
async def test_sites_need_a_local_service(client: Any, path: str) -> None:
    assert (await client.request("GET", path)).status == 400


async def test_site_name_may_start_with_an_underscore(client: Any, registry: Any) -> None:
    registry.register("a", namespace="default@_lab")
    registry.register("a", namespace="default@east")
    await client.request("PUT", STALE.replace("east", "_lab"), b"{}")
    events = (await client.request("GET", "/api/v1/events?site=_Lab")).json["events"]
    assert [event["namespace"] for event in events] == ["default@_lab"]
    assert (await client.request("GET", "/api/v1/events?site=a.b")).status == 400
