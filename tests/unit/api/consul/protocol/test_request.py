"""The manners of Consul's API: Go's queries, JSON and durations; errors as plain text; indexes that are never 0."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Iterable
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery import errors, limits
from discovery.api.consul import catalog
from discovery.api.consul.protocol import request
from discovery.api.consul.protocol.request import ConsulError, duration_ms, fold, fold_keys
from discovery.api.consul.routes import ROUTES
from discovery.command import Put


@pytest.mark.parametrize(
    ("text", "milliseconds"),
    [("10s", 10_000), ("1m30s", 90_000), ("1.5h", 5_400_000), ("500ms", 500), ("1ns", 1), (".5s", 500), ("0", 0),
     ("0s", 0), (15_000_000_000, 15_000), (0, 0), ("1h0m0s", 3_600_000)],
)  # fmt: skip
def test_durations_are_read_as_go_reads_them(text: object, milliseconds: int) -> None:
    assert duration_ms("wait", text) == milliseconds


@pytest.mark.parametrize(
    "text", ["", "10", "s", "-1s", "1x", "1s ", "1.2.3s", None, True, [], -5, "9" * 30 + "h", "..s"]
)
def test_what_is_no_duration_is_refused_by_name(text: object) -> None:
    with pytest.raises(ConsulError, match="Invalid wait"):
        duration_ms("wait", text)


@given(st.floats(0.001, 1e6, allow_nan=False), st.sampled_from(["ms", "s", "m", "h"]))
def test_a_longer_text_is_a_longer_duration(number: float, unit: str) -> None:
    assert 0 < duration_ms("wait", f"{number:.3f}{unit}") <= duration_ms("wait", f"{number * 2:.3f}{unit}")


def test_names_of_fields_are_folded_and_names_that_clients_chose_are_not() -> None:
    body = {"Enable_Tag_Override": True, "Check": {"TTL": "1s"}, "Meta": {"Some_Key": "v"}, "Checks": [{"Name": 1}]}
    assert fold_keys(body) == {
        "enabletagoverride": True,
        "check": {"ttl": "1s"},
        "meta": {"Some_Key": "v"},
        "checks": [{"name": 1}],
    }
    assert fold("DeregisterCriticalServiceAfter") == fold("deregister_critical_service_after")


async def test_a_reading_has_an_index_a_leader_and_a_last_contact(client: Any) -> None:
    answer = await client.ask("GET", "/v1/coordinate/nodes")
    assert (answer.status, answer.json) == (200, [])
    assert int(answer.headers["X-Consul-Index"]) >= 1
    assert answer.headers["X-Consul-Knownleader"] == "true"
    assert answer.headers["X-Consul-Lastcontact"].isdecimal()
    assert answer.headers["Content-Type"] == "application/json"


async def test_a_reading_waits_for_a_change_of_what_it_is_about(client: Any) -> None:
    await client.ask("PUT", "/api/v1/namespaces/system/services/discovery/instances/n1", {"address": "10.0.0.1"})
    index = (await client.ask("GET", "/v1/coordinate/nodes")).headers["X-Consul-Index"]
    waiting = asyncio.create_task(client.ask("GET", f"/v1/coordinate/nodes?index={index}&wait=30s&stale"))
    await client.ask("PUT", "/api/v1/namespaces/default/services/web/instances/a", {"address": "10.0.0.7"})
    assert int((await waiting).headers["X-Consul-Index"]) > int(index)


async def test_after_the_wait_the_index_is_as_it_was(client: Any) -> None:
    await client.ask("PUT", "/api/v1/namespaces/default/services/web/instances/a", {"address": "10.0.0.7"})
    index = (await client.ask("GET", "/v1/coordinate/nodes")).headers["X-Consul-Index"]
    answer = await client.ask("GET", f"/v1/coordinate/nodes?index={index}&wait=1ms")
    assert (answer.status, answer.headers["X-Consul-Index"]) == (200, index)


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
async def test_a_refusal_is_plain_text(client: Any, path: str, status: int, text: str) -> None:
    answer = await client.ask("GET", path)
    assert (answer.status, answer.headers["Content-Type"]) == (status, "text/plain; charset=utf-8")
    assert text in answer.body.decode()


async def test_the_agent_says_what_clients_look_for_first(client: Any) -> None:
    told = (await client.ask("GET", "/v1/agent/self")).json
    assert told["Config"]["Datacenter"] == "dc1"
    assert told["Config"]["NodeName"] == told["Member"]["Name"]
    assert told["Member"]["Status"] == 1
    leader = (await client.ask("GET", "/v1/status/leader")).json
    assert told["Stats"]["consul"]["leader_addr"] == leader
    assert leader in (await client.ask("GET", "/v1/status/peers")).json
    assert {"Coord", "DebugConfig", "Meta", "xDS"} <= told.keys()


async def test_members_are_named_with_the_datacenter_over_the_wan(client: Any) -> None:
    near = [one["Name"] for one in (await client.ask("GET", "/v1/agent/members")).json]
    far = [one["Name"] for one in (await client.ask("GET", "/v1/agent/members?wan=1")).json]
    assert "discovery" in near
    assert all(name.endswith(".dc1") for name in far)


def test_every_route_stands_on_the_page() -> None:
    page = (Path(__file__).parents[5] / "docs" / "consul.md").read_text()
    assert [route.pattern for route in ROUTES if f"`{route.pattern}`" not in page] == []


LONG = [
    "agent/services", "agent/checks", "catalog/service/web", "catalog/node/discovery",
    "catalog/node-services/discovery", "health/service/web", "health/checks/web", "health/node/discovery",
    "health/state/any", "catalog/services",
]  # fmt: skip
SELECTORS = {"agent/services": "Port==9", "agent/checks": "Name==x", "catalog/services": "ServicePort==9"}


@pytest.mark.parametrize("path", LONG)
async def test_long_lists_are_made_in_slices_also_where_little_of_them_is_wanted(
    client: Any, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    body = {"Name": "web", "Address": "10.0.0.7", "Check": {"TTL": "10s", "Status": "passing"}}
    for number in range(20):
        await client.ask("PUT", "/v1/agent/service/register", {**body, "ID": f"web-{number}"})
    looked_at: list[Any] = []

    async def counted(items: Iterable[Any]) -> AsyncIterator[Any]:
        for item in items:
            looked_at.append(item)
            yield item

    monkeypatch.setattr(request, "in_slices", counted)
    monkeypatch.setattr(catalog, "in_slices", counted)
    for query in ("", "?tag=none", "?node-meta=a:b", f"?filter={SELECTORS.get(path, '')}", "?passing"):
        looked_at.clear()
        answer = await client.ask("GET", f"/v1/{path}{query}")
        assert answer.status == 200
        assert len(looked_at) >= 20
        json.loads(answer.body)


async def test_those_who_wait_for_the_same_get_one_answer_and_can_go_on(
    client: Any, registry: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    entries, made = catalog.service_entries, []

    def counted(*arguments: Any) -> Any:
        made.append(arguments)
        return entries(*arguments)

    monkeypatch.setattr(catalog, "service_entries", counted)
    await client.ask("PUT", "/api/v1/namespaces/default/services/web/instances/0", {"address": "10.0.0.7"})
    head = {"index": "0"}
    for number in range(3):
        path = f"/v1/catalog/service/web?index={head['index']}&wait=60s"
        asked = [asyncio.create_task(client.ask("GET", path)) for _ in range(40 if number else 1)]
        while number and client.server.errors.followers.count < len(asked):
            await asyncio.sleep(0.01)
        if number:
            made.clear()
            await client.ask(
                "PUT", f"/api/v1/namespaces/default/services/web/instances/{number}", {"address": "10.0.0.7"}
            )
        answers = await asyncio.gather(*asked)
        assert len({answer.body for answer in answers}) == 1
        assert {len(answer.json) for answer in answers} == {number + 1}
        assert len(made) == 1
        head["index"] = answers[0].headers["X-Consul-Index"]


async def test_in_a_registry_in_which_nothing_happened_yet_one_can_wait_too(client: Any, registry: Any) -> None:
    assert registry.store.revision == 0
    index = (await client.ask("GET", "/v1/catalog/service/web")).headers["X-Consul-Index"]
    answer = await client.ask("GET", f"/v1/catalog/service/web?index={index}&wait=10ms")
    assert (answer.status, answer.headers["X-Consul-Index"], index) == (200, "1", "1")


async def test_who_knows_an_index_of_another_history_is_told_ours_and_starts_over(
    client: Any, registry: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As clients do that knew a cluster before it was founded anew, or Consul itself in our place."""
    monkeypatch.setattr(limits, "AHEAD_S_MAX", 0.01)
    await client.ask("PUT", "/v1/kv/a", b"1")
    answer = await client.ask("GET", "/v1/kv/a?index=5000&wait=60s")
    assert (answer.status, answer.headers["X-Consul-Index"], len(answer.json)) == (200, "1", 1)
    registry.failure = errors.Unavailable("nobody leads")
    assert (await client.ask("GET", "/v1/kv/a?index=5000&wait=60s")).status == 500


async def test_a_node_that_is_behind_catches_up_before_it_calls_an_index_foreign(
    client: Any, registry: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "AHEAD_S_MAX", 0.01)
    await client.ask("PUT", "/v1/kv/a", b"1")

    async def barrier() -> None:
        await registry.write(Put("other", b""))

    monkeypatch.setattr(registry, "barrier", barrier)
    waiting = asyncio.create_task(client.ask("GET", "/v1/kv/a?index=2&wait=60s"))
    while registry.store.revision < 2 or not client.server.errors.followers.count:
        await asyncio.sleep(0.002)
    await client.ask("PUT", "/v1/kv/a", b"2")
    assert (await waiting).headers["X-Consul-Index"] == "3"
