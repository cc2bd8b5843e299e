"""The list and the metrics of outages name the worst services, and only those that the client may read."""

import time

import pytest
from prometheus_client.parser import text_string_to_metric_families

from discovery.base import limits
from discovery.base.command import MarkHost, MarkPorts, PortState, PutToken
from discovery.base.credentials import tokens
from discovery.cluster.feed import edge_frames
from discovery.cluster.registry.outages import Survey
from discovery.cluster.store import Store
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


async def test_survey_reads_only_the_impaired_instances(client, registry):
    reads = []

    class CountingDict(dict):
        def get(self, id):
            reads.append(id)
            return super().get(id)

    for service in range(10):
        for number in range(10):
            await add(client, f"shop/s{service}", "ready" if number else "not_ready", f"i{number}")
    for state in registry.store.service_states("shop"):
        state.instances = CountingDict(state.instances)

    assert (await get(client, "outages"))["degraded"] == 10
    assert reads == ["i0"] * 10


async def test_survey_counts_an_instance_that_fails_during_a_pause(client, registry):
    await add(client, "shop/cart")
    survey = Survey(registry.store, registry.now_ms)
    await add(client, "shop/cart", "not_ready")

    survey.add(*registry.store.service_states("shop"), None)

    assert survey.totals["down"] == 1


@pytest.mark.parametrize(
    ("query", "has_services"), [("", True), ("per_service=true", True), ("per_service=false", False)]
)
async def test_metrics_can_leave_out_the_services(client, query, has_services):
    await add(client, "shop/cart")

    response = await client.request("GET", f"/metrics?{query}")

    assert response.status == 200
    assert (b'service="cart"' in response.body) == has_services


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


@pytest.fixture
async def mail(client, agent_scope):
    """Register the only instance of default/mail on the host w1, and return its path."""
    await client.request("PUT", "/api/v1/agents/w1", {"address": "10.0.0.7"})
    path = "/api/v1/namespaces/default/services/mail/instances/a"
    await client.request("PUT", path, {"address": "10.0.0.7", "host": "w1"})
    return path


@pytest.fixture
def pass_reload(monkeypatch):
    """Return a function after which every mark has outlasted a reload, without a change of the state."""
    monkeypatch.setattr(limits, "SUSPECT_FAILED_MS", 3_600_000)
    return lambda: monkeypatch.setattr(limits, "SUSPECT_FAILED_MS", -3_600_000)


def close_port(registry):
    revision = registry.store.instance("default", "mail", "a").mod_revision
    registry.apply(MarkPorts("w1", (PortState("default", "mail", "a", revision, True),)))


async def get(client, path):
    response = await client.request("GET", f"/api/v1/{path}")
    assert response.status == 200, response.body
    return response.json


async def outages(client):
    return (await get(client, "outages"))["services"]


async def test_suspect_counts_as_failed_once_its_mark_has_outlasted_a_reload(client, registry, mail, pass_reload):
    close_port(registry)
    assert await outages(client) == []
    assert await series(client, "service_instances") == {"default mail ready": 1}

    pass_reload()

    [outage] = await outages(client)
    assert outage["state"] == "down"
    assert outage["ready"] == 0
    assert outage["suspect"] == 1
    assert await series(client, "service_instances") == {"default mail ready": 0, "default mail suspect": 1}
    await add(client, "default/mail", id="b")
    assert await series(client, "service_state") == {"default mail degraded": 1}


@pytest.mark.parametrize("search", ["suspect", "status:suspect", "closed"])
async def test_search_finds_a_suspect(client, registry, mail, search):
    path = f"instances?overview=instances&search={search}"
    assert (await get(client, path))["instances"] == []

    close_port(registry)

    assert len((await get(client, path))["instances"]) == 1


async def test_overview_shows_a_suspect_as_critical_after_a_reload(client, registry, mail, pass_reload):
    close_port(registry)
    assert (await get(client, "instances?overview=instances"))["totals"]["warning"] == 1

    pass_reload()

    overview = await get(client, "instances?overview=instances")
    assert overview["totals"] == {"passing": 0, "warning": 0, "critical": 1, "drained": 0, "failed": 0}
    assert overview["instances"][0]["has_failed"]
    assert (await get(client, "instances?overview=instances&search=status:critical"))["instances"]
    assert (await get(client, "instances?overview=hosts"))["critical_hosts"] == {"w1": 1}
    assert "has_failed" not in (await client.request("GET", mail)).json


@pytest.mark.parametrize("status", ["draining", "maintenance"])
async def test_suspect_that_is_out_of_service_is_no_outage(client, registry, mail, pass_reload, status):
    close_port(registry)
    await client.request("PUT", f"{mail}/status", {"status": status})

    pass_reload()

    [outage] = await outages(client)
    assert outage["state"] == "drained"
    assert outage["suspect"] == 0
    assert (await get(client, "instances?overview=instances"))["totals"]["critical"] == 0


async def test_only_readers_that_ask_get_the_events_of_marks(client, registry, mail):
    before = (await get(client, "events"))["events"]
    registry.apply(MarkHost("w1", True, registry.store.revision))
    registry.apply(MarkHost("w1", False))

    assert (await get(client, "events"))["events"] == before
    registered, started, ended = (await get(client, "events?marks=true&service=mail"))["events"]
    assert started["kind"] == "suspect"
    assert started["detail"] == "its host does not respond"
    assert ended["kind"] == "cleared"
    assert ended["suspect"] == "host"
    assert (await get(client, "events?marks=true&limit=1"))["events"] == [registered, ended]
    assert (await get(client, f"events?marks=true&since={started['revision']}"))["events"] == [ended]
    assert (await get(client, "events?marks=true&service=other"))["events"] == []


async def test_state_for_an_edge_has_the_events_of_marks(client, registry, mail):
    close_port(registry)

    response = await client.request("GET", "/api/v1/feed", headers={edge_frames.LEVEL_HEADER: str(registry.level)})

    assert len(edge_frames.unpack([response.body]).mark_events()) == 1


@pytest.mark.parametrize("end", ["hosts/w1/maintenance", "namespaces/default/services/mail/lost"])
async def test_service_that_is_away_with_its_host_is_listed_until(client, registry, mail, end):
    await client.request("PUT", "/api/v1/hosts/w1/maintenance", {})
    [outage] = await outages(client)
    assert outage["maintenance_hosts"] == ["w1"]

    await client.request("DELETE", f"{mail}?reason=container_died")

    [outage] = await outages(client)
    assert outage["state"] == "drained"
    assert outage["maintenance"] == 0
    assert outage["maintenance_hosts"] == ["w1"]
    assert await series(client, "service_state") == {"default mail drained": 1}
    assert Store.load(registry.store.snapshot().chunks()).away_with("default", "mail") == ("w1",)

    await client.request("DELETE", f"/api/v1/{end}")

    assert await outages(client) == []
