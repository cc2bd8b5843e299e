"""The list and the metrics of outages name the worst services, and only those that the client may read."""

from __future__ import annotations

import time

import pytest
from prometheus_client.parser import text_string_to_metric_families

from discovery import limits
from discovery.command import PutToken
from discovery.security import tokens
from harness.api.server import serving


@pytest.fixture(autouse=True)
def current_time(registry):
    """Date the losses today, because reads ignore old ones."""
    registry.now_ms = time.time_ns() // 1_000_000


async def add(client, name, status="ready", id="a"):
    namespace, service = name.split("/")
    path = f"/api/v1/namespaces/{namespace}/services/{service}/instances/{id}"
    await client.request("PUT", path, {"address": "10.0.0.7", "status": status})
    return path


async def crash(client, name):
    await client.request("DELETE", await add(client, name) + "?reason=container_died")


async def series(client, name, headers=None):
    text = (await client.request("GET", "/metrics", headers=headers or {})).body.decode()
    families = text_string_to_metric_families(text)
    samples = (sample for family in families for sample in family.samples if sample.name == f"discovery_{name}")
    return {" ".join(sample.labels.values()): sample.value for sample in samples}


async def test_lost_service_stays_at_zero_until_it_is_dismissed(client):
    await crash(client, "shop/cart")
    assert await series(client, "service_instances") == {"shop cart ready": 0, "shop cart lost": 1}
    [outage] = (await client.request("GET", "/api/v1/outages")).json["services"]
    assert outage["state"] == "down"
    assert outage["lost"] == 1

    assert (await client.request("DELETE", "/api/v1/namespaces/shop/services/cart/lost")).status == 204

    assert await series(client, "service_instances") == {}
    assert (await client.request("GET", "/api/v1/outages")).json["services"] == []


async def test_instances_that_a_drill_lets_die_are_no_outage(client):
    await crash(client, "drill/dead-1")

    assert (await client.request("GET", "/api/v1/outages")).json["services"] == []


async def test_service_with_only_drained_instances_is_listed_but_not_down(client):
    await add(client, "shop/cart", "draining")
    await add(client, "shop/web", "draining")
    await add(client, "shop/web", "ready", "b")

    listed = (await client.request("GET", "/api/v1/outages")).json

    assert [each["service"] for each in listed["services"]] == ["cart"]
    assert listed["services"][0]["state"] == "drained"
    assert listed["down"] == 0


async def test_worst_services_come_first_within_the_limit(client, monkeypatch):
    monkeypatch.setattr(limits, "SURVEY_SERVICES_MAX", 1)
    await add(client, "default/fine")
    await add(client, "default/half")
    await add(client, "default/half", "not_ready", "b")
    await crash(client, "default/lost")

    assert await series(client, "service_state") == {"default lost down": 1}
    assert await series(client, "services") == {"down": 1, "degraded": 1, "drained": 0, "ok": 1}
    assert await series(client, "services_omitted") == {"down": 0, "degraded": 1, "drained": 0, "ok": 1}


async def test_healthy_services_beyond_the_limit_are_counted_once(client, monkeypatch):
    monkeypatch.setattr(limits, "SURVEY_SERVICES_MAX", 2)
    for name in ("default/a", "default/b", "default/c", "default/d", "shop/a", "shop/b", "drill/a"):
        await add(client, name)
    await add(client, "default/c", "draining", "b")
    await add(client, "shop/b", "not_ready", "b")
    await crash(client, "shop/lost")
    assert (await client.request("PUT", "/api/v1/namespaces/shop/services/empty", {})).status == 201

    assert await series(client, "services") == {"down": 1, "degraded": 1, "drained": 0, "ok": 5}


async def test_limited_token_sees_only_its_services_and_cannot_dismiss(registry, client):
    await crash(client, "shop/cart")
    await crash(client, "bank/vault")
    text, token = tokens.generate("shop", ("register:shop",), 0)
    await registry.write(PutToken(token))
    headers = {"Authorization": f"Bearer {text}"}

    async with serving(registry, "none") as secured:
        assert await series(secured, "service_state", headers) == {"shop cart down": 1}
        assert (await secured.request("GET", "/api/v1/outages", headers=headers)).json["down"] == 1
        assert (await secured.request("GET", "/api/v1/outages", headers=headers)).json["is_partial"]
        for path in ("/metrics", "/v1/agent/metrics", "/api/v1/outages"):
            assert b"vault" not in (await secured.request("GET", path, headers=headers)).body
            assert b"vault" not in (await secured.request("GET", path)).body
        dismissal = await secured.request("DELETE", "/api/v1/namespaces/shop/services/cart/lost", headers=headers)
        assert dismissal.status == 403


async def test_crash_loop_is_listed_while_the_service_runs_until_it_is_dismissed(client):
    for _ in range(3):
        await crash(client, "shop/cart")
    await add(client, "shop/cart")
    assert await series(client, "service_crashes") == {"shop cart down": 3}
    [outage] = (await client.request("GET", "/api/v1/outages")).json["services"]
    assert outage["crashes"] == 3

    await client.request("DELETE", "/api/v1/namespaces/shop/services/cart/lost")

    assert await series(client, "service_crashes") == {}


async def test_client_says_whether_a_removal_was_planned(client):
    path = await add(client, "shop/cart")
    assert (await client.request("DELETE", f"{path}?planned=perhaps")).status == 400

    await client.request("DELETE", f"{path}?planned=false")

    assert await series(client, "service_state") == {"shop cart down": 1}
    events = (await client.request("GET", "/api/v1/events")).json["events"]
    assert events[-1]["planned"] is False
