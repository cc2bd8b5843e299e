"""Conventions of the Consul API: Go durations, folded JSON, plain-text errors, indexes and blocking queries."""

import asyncio
import json
from collections.abc import AsyncIterator, Iterable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.api.consul_wire import request
from discovery.base import errors, limits
from discovery.base.command import Put
from discovery.cluster.catalog.fields import ConsulError, duration_ms, fold, fold_keys
from discovery.cluster.catalog.index import CatalogIndex
from discovery.integrations.consul.api import catalog, catalog_lists, catalog_scans
from discovery.integrations.consul.routes import ROUTES
from harness.waiting import until


@pytest.mark.parametrize(
    ("text", "milliseconds"),
    [("10s", 10_000), ("1m30s", 90_000), ("1.5h", 5_400_000), ("500ms", 500), ("1ns", 1), (".5s", 500), ("0", 0),
     ("0s", 0), (15_000_000_000, 15_000), (0, 0), ("1h0m0s", 3_600_000)],
)  # fmt: skip
def test_duration_is_parsed_as_in_go(text: object, milliseconds: int) -> None:
    assert duration_ms("wait", text) == milliseconds


@pytest.mark.parametrize(
    "text", ["", "10", "s", "-1s", "1x", "1m30", "1.2.3s", None, True, [], -5, "9" * 30 + "h", "..s"]
)
def test_invalid_duration_error_names_the_parameter(text: object) -> None:
    with pytest.raises(ConsulError, match="Invalid wait"):
        duration_ms("wait", text)


@given(st.floats(0.001, 1e6, allow_nan=False), st.sampled_from(["ms", "s", "m", "h"]))
def test_duration_is_monotonic(number: float, unit: str) -> None:
    assert 0 < duration_ms("wait", f"{number:.3f}{unit}") <= duration_ms("wait", f"{number * 2:.3f}{unit}")


def test_field_names_are_folded_but_client_keys_are_not() -> None:
    body = {"Enable_Tag_Override": True, "Check": {"TTL": "1s"}, "Meta": {"Some_Key": "v"}, "Checks": [{"Name": 1}]}
    assert fold_keys(body) == {
        "enabletagoverride": True,
        "check": {"ttl": "1s"},
        "meta": {"Some_Key": "v"},
        "checks": [{"name": 1}],
    }
    assert fold("DeregisterCriticalServiceAfter") == fold("deregister_critical_service_after")


async def test_read_has_index_leader_and_last_contact_headers(client: Any) -> None:
    response = await client.request("GET", "/v1/coordinate/nodes")
    assert (response.status, response.json) == (200, [])
    assert int(response.headers["X-Consul-Index"]) >= 1
    assert response.headers["X-Consul-Knownleader"] == "true"
    assert response.headers["X-Consul-Lastcontact"].isdecimal()
    assert response.headers["Content-Type"] == "application/json"


async def test_blocking_query_returns_on_change(client: Any) -> None:
    await client.request("PUT", "/api/v1/namespaces/system/services/discovery/instances/n1", {"address": "10.0.0.1"})
    index = (await client.request("GET", "/v1/coordinate/nodes")).headers["X-Consul-Index"]
    waiting = asyncio.create_task(client.request("GET", f"/v1/coordinate/nodes?index={index}&wait=30s&stale"))
    await client.request("PUT", "/api/v1/namespaces/default/services/web/instances/a", {"address": "10.0.0.7"})
    assert int((await waiting).headers["X-Consul-Index"]) > int(index)


async def test_blocking_query_timeout_returns_same_index(client: Any) -> None:
    await client.request("PUT", "/api/v1/namespaces/default/services/web/instances/a", {"address": "10.0.0.7"})
    index = (await client.request("GET", "/v1/coordinate/nodes")).headers["X-Consul-Index"]
    response = await client.request("GET", f"/v1/coordinate/nodes?index={index}&wait=1ms")
    assert (response.status, response.headers["X-Consul-Index"]) == (200, index)


@pytest.mark.parametrize(
    ("path", "status", "text"),
    [
        ("/v1/coordinate/nodes?dc=other", 500, "No path to datacenter"),
        ("/v1/coordinate/nodes?index=x", 400, "Invalid index"),
        ("/v1/coordinate/nodes?index=1&wait=long", 400, "Invalid wait"),
        ("/v1/coordinate/nodes?consistent=maybe", 400, "Invalid consistent"),
        ("/v1/coordinate/nodes?" + "&".join("tag=a" for _ in range(40)), 400, "Too many query parameters"),
        ("/v1/acl/tokens", 401, "ACL support disabled"),
    ],
)
async def test_errors_are_plain_text(client: Any, path: str, status: int, text: str) -> None:
    response = await client.request("GET", path)
    assert (response.status, response.headers["Content-Type"]) == (status, "text/plain; charset=utf-8")
    assert text in response.body.decode()


async def test_agent_self_has_fields_that_clients_need(client: Any) -> None:
    agent = (await client.request("GET", "/v1/agent/self")).json
    assert agent["Config"]["Datacenter"] == "dc1"
    assert agent["Config"]["NodeName"] == agent["Member"]["Name"]
    assert agent["Member"]["Status"] == 1
    leader = (await client.request("GET", "/v1/status/leader")).json
    assert agent["Stats"]["consul"]["leader_addr"] == leader
    assert leader in (await client.request("GET", "/v1/status/peers")).json
    assert {"Coord", "DebugConfig", "Meta", "xDS"} <= agent.keys()


async def test_wan_members_have_datacenter_suffix(client: Any) -> None:
    lan = [member["Name"] for member in (await client.request("GET", "/v1/agent/members")).json]
    wan = [member["Name"] for member in (await client.request("GET", "/v1/agent/members?wan=1")).json]
    assert lan == ["n1"]
    assert all(name.endswith(".dc1") for name in wan)


def test_every_route_is_documented() -> None:
    page = (Path(__file__).parents[5] / "docs/integrations/consul/reference.md").read_text()
    assert [route.pattern for route in ROUTES if f"`{route.pattern}`" not in page] == []


LONG = [
    "agent/services", "agent/checks", "catalog/service/web", "catalog/node/discovery",
    "catalog/node-services/discovery", "health/service/web", "health/checks/web", "health/node/discovery",
    "health/state/any", "catalog/services",
]  # fmt: skip
SELECTORS = {"agent/services": "Port==9", "agent/checks": "Name==x", "catalog/services": "ServicePort==9"}


@pytest.mark.parametrize("path", LONG)
async def test_long_lists_are_scanned_in_slices_even_when_filtered(
    client: Any, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    body = {"Name": "web", "Address": "10.0.0.7", "Check": {"TTL": "10s", "Status": "passing"}}
    for number in range(20):
        await client.request("PUT", "/v1/agent/service/register", {**body, "ID": f"web-{number}"})
    examined: list[Any] = []

    async def counted(items: Iterable[Any]) -> AsyncIterator[Any]:
        for item in items:
            examined.append(item)
            yield item

    async def checkpoint() -> None:
        examined.append(None)

    monkeypatch.setattr(request, "in_slices", counted)
    monkeypatch.setattr(catalog, "in_slices", counted)
    monkeypatch.setattr(catalog_lists, "read_budget", SimpleNamespace(checkpoint=checkpoint))
    monkeypatch.setattr(catalog_scans, "read_budget", SimpleNamespace(checkpoint=checkpoint))
    monkeypatch.setattr(catalog_scans, "CHECKPOINT_ITEMS", 1)
    for query in ("", "?tag=none", "?node-meta=a:b", f"?filter={SELECTORS.get(path, '')}", "?passing"):
        examined.clear()
        CatalogIndex.of(client.server.app.registry.waiting).cache.clear()
        CatalogIndex.of(client.server.app.registry.waiting).scans.clear()
        response = await client.request("GET", f"/v1/{path}{query}")
        assert response.status == 200
        assert len(examined) >= 20
        json.loads(response.body)


async def test_identical_blocking_queries_share_one_response(
    client: Any, registry: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    join, calls = catalog.json_array, []

    def counted(*arguments: Any) -> Any:
        calls.append(arguments)
        return join(*arguments)

    monkeypatch.setattr(catalog, "json_array", counted)
    await client.request("PUT", "/api/v1/namespaces/default/services/web/instances/0", {"address": "10.0.0.7"})
    head = {"index": "0"}
    for number in range(3):
        path = f"/v1/catalog/service/web?index={head['index']}&wait=60s"
        requests = [asyncio.create_task(client.request("GET", path)) for _ in range(40 if number else 1)]
        if number:
            await until(lambda: client.server.app.long_polls.count >= 40)
            calls.clear()
            await client.request(
                "PUT", f"/api/v1/namespaces/default/services/web/instances/{number}", {"address": "10.0.0.7"}
            )
        responses = await asyncio.gather(*requests)
        assert len({response.body for response in responses}) == 1
        assert {len(response.json) for response in responses} == {number + 1}
        assert len(calls) == 1
        head["index"] = responses[0].headers["X-Consul-Index"]


async def test_blocking_query_works_on_empty_registry(client: Any, registry: Any) -> None:
    assert registry.store.revision == 0
    index = (await client.request("GET", "/v1/catalog/service/web")).headers["X-Consul-Index"]
    response = await client.request("GET", f"/v1/catalog/service/web?index={index}&wait=10ms")
    assert (response.status, response.headers["X-Consul-Index"], index) == (200, "1", "1")


async def test_index_from_another_history_gets_current_index(
    client: Any, registry: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A client may keep its index from before a new bootstrap, or from a real Consul at the same address."""
    monkeypatch.setattr(limits, "AHEAD_S_MAX", 0.01)
    await client.request("PUT", "/v1/kv/a", b"1")
    response = await client.request("GET", "/v1/kv/a?index=5000&wait=60s")
    assert (response.status, response.headers["X-Consul-Index"], len(response.json)) == (200, "1", 1)
    registry.failure = errors.Unavailable("no leader")
    assert (await client.request("GET", "/v1/kv/a?index=5000&wait=60s")).status == 500


async def test_lagging_node_catches_up_before_treating_index_as_foreign(
    client: Any, registry: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "AHEAD_S_MAX", 0.01)
    await client.request("PUT", "/v1/kv/a", b"1")

    async def barrier() -> None:
        await registry.write(Put("other", b""))

    monkeypatch.setattr(registry, "barrier", barrier)
    waiting = asyncio.create_task(client.request("GET", "/v1/kv/a?index=2&wait=60s"))
    await until(lambda: registry.store.revision >= 2 and client.server.app.long_polls.count)
    await client.request("PUT", "/v1/kv/a", b"2")
    assert (await waiting).headers["X-Consul-Index"] == "3"
