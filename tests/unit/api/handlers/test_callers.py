"""The setting ``allow_from`` over HTTP."""

from typing import Any

import pytest

from discovery.base import limits

API = "/api/v1/namespaces/shop/services/api"


@pytest.mark.parametrize(
    ("given", "stored"),
    [
        ("web", ["shop/web"]),
        (["Web", "web", "shop/web", " web.shop "], ["shop/web"]),
        (["ops/*", "Default/my_db"], ["ops/*", "default/my_db"]),
        (["web.default", "db.ops.svc.cluster.local.", "*.ops"], ["default/web", "ops/db", "ops/*"]),
        ("spiffe://discovery/ns/ops/sa/db", ["ops/db"]),
    ],
)
async def test_callers_are_stored_in_one_form(client: Any, given: object, stored: list[str]) -> None:
    assert (await client.request("PUT", API, {"allow_from": given})).json["allow_from"] == stored
    assert (await client.request("GET", API)).json["allow_from"] == stored


@pytest.mark.parametrize(
    ("text", "rule"),
    [
        *[(text, "name each namespace") for text in ("*", "*/*", "*/web", "*.*")],
        *[(text, "SERVICE, NAMESPACE/SERVICE or NAMESPACE/*") for text in ("", "/", "shop/", "/web", "a/b/c", "a b")],
        *[(text, "SERVICE, NAMESPACE/SERVICE or NAMESPACE/*") for text in ("10.0.0.1", "www.example.com", "\u212a")],
        ("web-*", "whole"),
        ("web,db", "one caller"),
        ("shop@east/web", "another site"),
        ("system/discovery", "no identity"),
    ],
)
async def test_invalid_caller_changes_nothing(client: Any, text: str, rule: str) -> None:
    await client.request("PUT", API, {"allow_from": ["web"]})
    response = await client.request("PUT", API, {"allow_from": ["db", "db", text]})
    assert (response.status, response.errors[0][0]) == (400, "allow_from[2]")
    assert rule in response.errors[0][1]
    assert (await client.request("GET", API)).json["allow_from"] == ["shop/web"]


async def test_longest_list_is_accepted(client: Any) -> None:
    callers = [f"{'n' * 63}/{number:063}" for number in range(limits.CALLERS_MAX)]
    assert (await client.request("PUT", API, {"allow_from": callers})).json["allow_from"] == callers
    assert (await client.request("PUT", API, {"allow_from": [*callers, "web"]})).status == 400


async def test_only_an_empty_list_removes_the_callers(client: Any) -> None:
    await client.request("PUT", API, {"allow_from": ["web"]})
    for body in ({}, {"allow_from": None}, {"dns_ttl": 3}):
        assert (await client.request("PUT", API, body)).json["allow_from"] == ["shop/web"]
    assert (await client.request("DELETE", API)).status == 409
    assert (await client.request("PUT", API, {"allow_from": [], "dns_ttl": None})).json["allow_from"] == []
    assert (await client.request("DELETE", API)).status == 204


async def test_watch_tells_whether_its_settings_can_have_callers(client: Any, registry: Any) -> None:
    async with client.watch("?namespace=shop&service=api") as watch:
        assert watch.response.headers["X-Registry-Level"] == str(registry.level)


@pytest.mark.parametrize(
    ("body", "status"),
    [
        ({"allow_from": ["web", "ops/*", "db"]}, 409),
        ({"allow_from": ["shop/*"]}, 409),
        ({"allow_from": ["web", "ops/*"], "dns_ttl": 3}, 200),
        ({"dns_ttl": 3}, 200),
        ({"allow_from": ["ops/db"]}, 200),
        ({"allow_from": []}, 200),
    ],
)
async def test_service_without_a_sidecar_gains_no_caller(client: Any, body: object, status: int) -> None:
    await client.request("PUT", API, {"allow_from": ["web", "ops/*"]})
    await client.request("PUT", f"{API}/instances/a", {"address": "10.0.0.7", "ports": {"envoy-metrics": 9102}})
    assert (await client.request("PUT", API, body)).status == status


async def test_client_with_outdated_settings_is_told_to_read_again(client: Any) -> None:
    before = (await client.request("PUT", API, {"allow_from": ["web"]})).json
    await client.request("PUT", f"{API}/instances/a", {"address": "10.0.0.7"})
    await client.request("PUT", API, {"allow_from": []})
    response = await client.request("PUT", f"{API}?if_revision={before['revision']}", before | {"dns_ttl": 3})
    assert response.status == 412


async def test_external_service_gains_no_caller(client: Any) -> None:
    body = {"type": "external", "external_name": "db.example.net", "allow_from": ["web"]}
    assert (await client.request("PUT", API, body)).status == 409
