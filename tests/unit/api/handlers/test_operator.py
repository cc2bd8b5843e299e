"""Events, cluster status, health, readiness, metrics and DNS lookups over HTTP."""

from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

from discovery.api.schema import views
from discovery.base import feature_levels, limits
from discovery.base.command import MarkHost
from discovery.base.model import Instance
from discovery.cluster.registry.readiness import Problem

WEB = "/api/v1/namespaces/default/services/web"


async def fill(client: Any) -> None:
    await client.request("PUT", f"{WEB}/instances/0", {"address": "10.0.0.1"})
    await client.request("PUT", "/api/v1/namespaces/default/services/api/instances/1", {"address": "10.0.0.2"})
    await client.request("PUT", "/api/v1/namespaces/zoo/services/web/instances/2", {"address": "10.0.0.3"})
    await client.request("DELETE", f"{WEB}/instances/0")


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("", [("registered", "0"), ("registered", "1"), ("registered", "2"), ("deregistered", "0")]),
        ("?namespace=Default", [("registered", "0"), ("registered", "1"), ("deregistered", "0")]),
        ("?namespace=default&service=web", [("registered", "0"), ("deregistered", "0")]),
        ("?since=2", [("registered", "2"), ("deregistered", "0")]),
        ("?since=4", []),
        ("?limit=1", [("deregistered", "0")]),
    ],
)
async def test_events_are_filtered(client: Any, query: str, expected: list[tuple[str, str]]) -> None:
    await fill(client)
    response = await client.request("GET", f"/api/v1/events{query}")
    assert response.status == 200
    assert [(event["kind"], event["id"]) for event in response.json["events"]] == expected


async def test_events_limit_formats_only_the_returned_events(client: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    await fill(client)
    formatted, format_event = [], views.event
    monkeypatch.setattr(views, "event", lambda event: formatted.append(event.id) or format_event(event))
    response = await client.request("GET", "/api/v1/events?limit=2")
    assert [event["id"] for event in response.json["events"]] == ["2", "0"]
    assert sorted(formatted) == ["0", "2"]


async def test_event_has_the_documented_fields(client: Any) -> None:
    await fill(client)
    event = (await client.request("GET", "/api/v1/events")).json["events"][0]
    assert event == {
        "kind": "registered",
        "namespace": "default",
        "service": "web",
        "id": "0",
        "revision": 1,
        "time": "2023-11-14T22:13:20.000Z",
        "actor": "127.0.0.1",
        "last_heartbeat": None,
        "planned": None,
        "detail": "",
    }


async def test_events_since_a_future_revision_is_503(client: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "AHEAD_S_MAX", 0.01)
    response = await client.request("GET", "/api/v1/events?since=9")
    assert (response.status, response.headers["Retry-After"]) == (503, "1")


async def test_cluster_status_is_this_nodes_view(client: Any) -> None:
    response = await client.request("GET", "/api/v1/cluster")
    assert response.json == {
        "node": "n1",
        "token": None,
        "datacenter": "dc1",
        "leader": "n1",
        "term": 1,
        "revision": 0,
        "history": "h1",
        "level": feature_levels.LEVEL,
        "braked": 0,
        "conditions": [],
        "systemd": False,
        "processes": [{"name": "node", "starts": 1, "held": 0.0}],
        "suspects": {"count": 0, "instances": []},
        "dns_workers": [
            {"worker": 0, "revision": 0, "in_step": True},
            {"worker": 1, "revision": None, "in_step": False},
        ],
        "members": [
            {
                "id": "n1",
                "raft": "127.0.0.1:8300",
                "raft_mismatch": None,
                "external_url": None,
                "http": "http://127.0.0.1:8500",
                "role": "leader",
                "alive": True,
                "empty": False,
                "last_contact_ms": 0,
                "applied": 7,
                "problem": None,
                "level": feature_levels.LEVEL,
                "version": "0.1",
            }
        ],
    }


async def test_resolve_uses_the_resolver(client: Any) -> None:
    response = await client.request("GET", "/api/v1/resolve?name=web.default.svc.cluster.local&type=srv")
    record = {"name": "web.default.svc.cluster.local", "type": "SRV", "ttl": 5, "data": "10.0.0.1"}
    assert response.json == {"rcode": "NOERROR", "answers": [record], "stale": False}
    assert (await client.request("GET", "/api/v1/resolve?name=x")).json["answers"][0]["type"] == "A"
    for query, field in (("", "name"), ("?name=x&type=%20", "type"), (f"?name={'x' * 1025}", "name")):
        rejected = await client.request("GET", f"/api/v1/resolve{query}")
        assert (rejected.status, rejected.errors[0][0]) == (400, field)


@pytest.mark.parametrize(
    ("query", "client_ip"),
    [("", "127.0.0.1"), ("&client=10.1.0.20", "10.1.0.20"), ("&client=FD01::20", "fd01::20"), ("&client=x", None)],
)
async def test_resolve_uses_the_requester_or_the_client_parameter(
    client: Any, query: str, client_ip: str | None
) -> None:
    response = await client.request("GET", f"/api/v1/resolve?name=web{query}")
    if client_ip is None:
        assert (response.status, response.errors[0][0]) == (400, "client")
    else:
        assert client.server.app.resolver.client == client_ip


async def test_healthz_succeeds_while_not_ready(client: Any, registry: Any) -> None:
    registry.unready = [Problem("leader", "no leader is known", frozenset({"writes"}))]
    response = await client.request("GET", "/healthz?from=docker")
    assert (response.status, response.json) == (200, {"status": "ok"})


@pytest.mark.parametrize(("query", "status"), [("", 503), ("?for=writes", 503), ("?for=dns", 200), ("?for=reads", 200)])
async def test_readyz_names_the_problems(client: Any, registry: Any, query: str, status: int) -> None:
    assert (await client.request("GET", f"/readyz{query}")).status == 200
    registry.unready = [Problem("leader", "no leader is known", frozenset({"writes"}))]
    response = await client.request("GET", f"/readyz{query}")
    assert response.status == status
    if status == 503:
        assert response.errors == [("leader", "no leader is known")]
        assert "no leader is known" in response.json["detail"]


async def test_readyz_rejects_an_unknown_function(client: Any) -> None:
    response = await client.request("GET", "/readyz?for=tea")
    assert (response.status, response.errors) == (400, [("for", "must be one of dns, reads, writes")])


async def test_metrics_are_prometheus_text_with_bounded_labels(client: Any) -> None:
    await fill(client)
    await client.request("GET", "/evil/name")
    await client.request("PROPFIND", "/healthz")
    response = await client.request("GET", "/metrics")
    assert response.headers["Content-Type"].startswith("text/plain; version=0.0.4")
    families = {family.name: family for family in text_string_to_metric_families(response.body.decode())}
    assert families["discovery_registry_revision"].samples[0].value == 4
    assert all(name.startswith(("discovery_", "process_", "python_")) for name in families)
    requests = {
        (sample.labels["route"], sample.labels["method"], sample.labels["status"]): sample.value
        for sample in families["discovery_http_requests"].samples
    }
    assert requests[("instance", "PUT", "201")] == 3
    assert requests[("unmatched", "GET", "404")] == 1
    assert requests[("healthz", "other", "405")] == 1
    durations = families["discovery_http_request_duration_seconds"].samples
    assert {sample.labels["route"] for sample in durations} >= {"instance", "unmatched"}
    assert b"evil" not in response.body


async def test_instance_in_maintenance_is_not_among_the_suspects(client, registry):
    await client.request("PUT", "/api/v1/agents/h1", {"address": "10.0.0.1"})
    registry.register(Instance("default", "web", "a", ("10.0.0.1",), host="h1", status="maintenance"))
    registry.apply(MarkHost("h1", True, registry.store.revision))
    assert registry.store.suspects

    suspects = (await client.request("GET", "/api/v1/cluster")).json["suspects"]

    assert suspects == {"count": 0, "instances": []}


async def test_cluster_counts_all_suspects_and_lists_a_few(client: Any, registry: Any) -> None:
    await client.request("PUT", "/api/v1/agents/h1", {"address": "10.0.0.1"})
    for number in range(25):
        registry.register(Instance("default", "web", f"i{number}", ("10.0.0.1",), (), host="h1"))
    registry.apply(MarkHost("h1", True, registry.store.revision))

    suspects = (await client.request("GET", "/api/v1/cluster")).json["suspects"]

    assert suspects["count"] == 25
    assert len(suspects["instances"]) == 20
    assert suspects["instances"][0] == {"namespace": "default", "service": "web", "id": "i0", "suspect": "host"}
