"""Instances over HTTP: registration, heartbeats, draining, deregistration and lists."""

import asyncio
import random
from typing import Any
from unittest.mock import AsyncMock

import pytest

from discovery.api.handlers import instance_search
from discovery.api.request import pagination
from discovery.base import limits
from discovery.base.command import Deregister
from discovery.base.errors import NotApplied, OutcomeUnknown
from harness.scale import scaled

WEB = "/api/v1/namespaces/default/services/web"
FIRST = f"{WEB}/instances/web-0"
BODY = {
    "address": "10.0.0.7",
    "ports": [{"name": "http", "port": 8080, "protocol": "tcp"}],
    "ttl": 10,
    "hostname": "web-0",
    "weight": 10,
    "priority": 0,
    "dns_ttl": 5,
    "tags": ["v2"],
    "meta": {"version": "2.1"},
    "status": "ready",
}


async def test_registration_returns_201_with_all_fields(client: Any) -> None:
    response = await client.request("PUT", FIRST, BODY)
    lease = response.json["lease"]
    assert response.status == 201
    assert len(lease["id"]) == 16
    assert response.json == {
        "namespace": "default",
        "service": "web",
        "id": "web-0",
        "addresses": ["10.0.0.7"],
        "ports": [{"name": "http", "port": 8080, "protocol": "tcp"}],
        "hostname": "web-0",
        "weight": 10,
        "priority": 0,
        "dns_ttl": 5,
        "tags": ["v2"],
        "meta": {"version": "2.1"},
        "status": "ready",
        "host": "n1",
        "lease": {"id": lease["id"], "ttl": 10, "remaining": 10},
        "created_revision": 1,
        "revision": 1,
        "dns": ["web.default.svc.cluster.local", "web-0.web.default.svc.cluster.local"],
    }


async def test_checks_are_returned_with_their_defaults(client: Any) -> None:
    http_check = {
        "type": "http",
        "port": "http",
        "path": "/health?full=1",
        "interval": "30s",
        "on_failure": "deregister",
    }
    response = await client.request(
        "PUT", FIRST, {**BODY, "checks": [http_check, {"type": "grpc", "port": 9000}, {"type": "tcp"}]}
    )
    common = {"address": "10.0.0.7", "timeout": 2, "success_threshold": 1, "failure_threshold": 3}
    defaults = {**common, "interval": 10, "on_failure": "not_ready"}
    assert response.status == 201
    assert response.json["checks"] == [
        {
            **common,
            "type": "http",
            "port": 8080,
            "path": "/health?<hidden>",
            "interval": 30,
            "on_failure": "deregister",
        },
        {**defaults, "type": "grpc", "port": 9000, "service": ""},
        {**defaults, "type": "tcp", "port": 8080},
    ]
    assert (await client.request("GET", FIRST)).json["checks"] == response.json["checks"]
    assert "checks" not in (await client.request("PUT", FIRST, {**BODY, "checks": []})).json


async def test_address_can_have_a_network(client: Any) -> None:
    addresses = ["10.0.0.7", {"address": "FD00::7", "network": "Blue"}, {"address": "10.1.0.7"}]
    response = await client.request("PUT", FIRST, {"addresses": addresses})
    assert response.status == 201
    assert response.json["addresses"] == ["10.0.0.7", "fd00::7", "10.1.0.7"]
    assert response.json["networks"] == [None, "blue", None]
    assert (await client.request("GET", FIRST)).json["networks"] == [None, "blue", None]
    again = await client.request("PUT", f"{FIRST}?lease={response.json['lease']['id']}", {"addresses": addresses})
    assert (again.status, again.json["revision"]) == (200, response.json["revision"]), "the same body only renews"
    plain = await client.request("PUT", FIRST, {"addresses": [{"address": "10.0.0.7"}]})
    assert "networks" not in plain.json


async def test_every_response_has_the_common_headers(client: Any) -> None:
    written = await client.request("PUT", FIRST, BODY)
    read = await client.request("GET", FIRST)
    for response in (written, read, await client.request("GET", "/nowhere")):
        assert response.headers["X-Registry-Revision"] == "1"
        assert response.headers["X-Registry-History"] == "h1"
        assert response.headers["X-Registry-Node"] == "n1"
        assert response.headers["X-Content-Type-Options"] == "nosniff"
        assert "default-src 'none'" in response.headers["Content-Security-Policy"]
        assert "Content-Type" in response.headers
        assert "Access-Control-Allow-Origin" not in response.headers
    assert written.headers["X-Registry-Visible"] == "true"
    assert "X-Registry-Staleness-Ms" not in written.headers
    assert read.headers["X-Registry-Staleness-Ms"] == "0"
    assert read.headers["X-Registry-Index"] == "1"
    assert "X-Registry-Visible" not in read.headers


async def test_same_registration_with_the_same_lease_only_renews(client: Any) -> None:
    first = await client.request("PUT", FIRST, BODY)
    again = await client.request("PUT", f"{FIRST}?lease={first.json['lease']['id']}", BODY)
    assert (again.status, again.revision) == (200, first.revision)
    assert again.json["lease"] == first.json["lease"]


async def test_registration_without_the_lease_replaces_the_instance(client: Any) -> None:
    first = await client.request("PUT", FIRST, BODY)
    other = await client.request("PUT", FIRST, {**BODY, "address": "10.0.0.8"})
    assert (other.status, other.revision) == (200, 2)
    assert other.json["lease"]["id"] != first.json["lease"]["id"]
    assert other.json["created_revision"] == 1


async def test_names_are_lower_cased_but_ids_are_not(client: Any) -> None:
    response = await client.request(
        "PUT", "/api/v1/namespaces/Default/services/WEB/instances/Web-0", {"address": "10.0.0.7"}
    )
    assert response.status == 201
    assert (response.json["namespace"], response.json["service"], response.json["id"]) == ("default", "web", "Web-0")
    assert (await client.request("GET", f"{WEB}/instances/Web-0")).status == 200
    assert (await client.request("GET", f"{WEB}/instances/web-0")).status == 404


@pytest.mark.parametrize(
    ("body", "field", "expected"),
    [
        ({"address": "2001:DB8:0::1"}, "addresses", ["2001:db8::1"]),
        ({"addresses": ["10.0.0.7", "fd00::7"]}, "addresses", ["10.0.0.7", "fd00::7"]),
        ({"ports": {"http": 8080, "Grpc": 9090}}, "ports", [("http", 8080), ("grpc", 9090)]),
        ({"ports": [{"port": 53, "protocol": "udp"}]}, "ports", [(None, 53)]),
        ({"ports": [{"name": "dns", "port": 53}, {"name": "dns", "port": 53, "protocol": "udp"}]}, "ports", None),
        ({"weight": 65534.0}, "weight", 65534),
        ({"dns_ttl": "5s"}, "dns_ttl", 5),
        ({"dns_ttl": None, "hostname": None}, "hostname", None),
        ({"ttl": "1500ms"}, "lease", 1.5),
        ({"ttl": None}, "lease", None),
        ({}, "lease", 15),
        ({"meta": {"b": "2", "a": ""}}, "meta", {"a": "", "b": "2"}),
        ({"status": "not_ready"}, "status", "not_ready"),
    ],
)
async def test_registration_accepts_alternative_forms(
    client: Any, body: dict[str, Any], field: str, expected: Any
) -> None:
    registration = body if "addresses" in body else {"address": "10.0.0.7", **body}
    response = await client.request("PUT", FIRST, registration)
    assert response.status == 201
    actual = response.json[field]
    if field == "ports" and expected is not None:
        actual = [(port["name"], port["port"]) for port in actual]
    if field == "lease" and actual is not None:
        actual = actual["ttl"]
    if expected is not None or field != "ports":
        assert actual == expected


async def test_service_default_ttl_applies_to_registrations(client: Any) -> None:
    await client.request("PUT", WEB, {"default_ttl": "40s"})
    assert (await client.request("PUT", FIRST, {"address": "10.0.0.7"})).json["lease"]["ttl"] == 40


async def test_instances_can_share_a_lease(client: Any) -> None:
    lease = (await client.request("POST", "/api/v1/leases", {"ttl": 10})).json["id"]
    for number in range(2):
        response = await client.request("PUT", f"{WEB}/instances/{number}", {"address": "10.0.0.7", "lease": lease})
        assert response.json["lease"] == {"id": lease, "ttl": 10, "remaining": 9.98}
    assert (await client.request("DELETE", f"/api/v1/leases/{lease}")).status == 204
    assert (await client.request("GET", f"{WEB}/instances")).json["instances"] == []


async def test_status_is_kept_when_a_replacement_omits_it(client: Any) -> None:
    first = await client.request("PUT", FIRST, BODY)
    holder = first.json["lease"]["id"]
    drained = await client.request("PUT", f"{FIRST}/status?lease={holder}", {"status": "draining"})
    assert (drained.status, drained.json["status"]) == (200, "draining")
    absent = await client.request("PUT", f"{WEB}/instances/none/status", {"status": "draining"})
    assert (absent.status, absent.errors) == (404, [("id", "must exist")])
    body = {name: value for name, value in BODY.items() if name != "status"} | {"weight": 11}
    assert (await client.request("PUT", f"{FIRST}?lease={holder}", body)).json["status"] == "draining"


@pytest.mark.parametrize("api", ["native", "consul"])
async def test_status_is_set_only_at_the_given_revision(client: Any, api: str) -> None:
    if api == "native":
        await client.request("PUT", f"{WEB}/instances/a", {"address": "10.0.0.1"})
    else:
        service = {"Service": "web", "ID": "a"}
        await client.request("PUT", "/v1/catalog/register", {"Node": "h", "Address": "10.0.0.1", "Service": service})
    [instance] = (await client.request("GET", f"{WEB}/instances")).json["instances"]
    path = f"{WEB}/instances/{instance['id']}/status?if_revision={instance['revision']}"
    assert (await client.request("PUT", path, {"status": "maintenance"})).status == 200
    assert (await client.request("PUT", path, {"status": "draining"})).status == 412
    assert (await client.request("GET", f"{WEB}/instances/{instance['id']}")).json["status"] == "maintenance"


async def test_weight_changes_nothing_else(client: Any) -> None:
    lease = (await client.request("PUT", FIRST, BODY)).json["lease"]["id"]
    await client.request("PUT", f"{FIRST}/status", {"status": "draining"})
    before = (await client.request("GET", FIRST)).json

    after = (await client.request("PUT", f"{FIRST}/weight?if_revision={before['revision']}", {"weight": 7})).json

    assert after["weight"] == 7
    assert after["lease"]["id"] == lease
    assert {name for name in before if before[name] != after[name]} <= {"weight", "revision", "lease", "holds"}
    assert (await client.request("PUT", f"{FIRST}/status?lease={lease}", {"status": "ready"})).json[
        "status"
    ] == "draining"
    assert (await client.request("PUT", f"{FIRST}/status", {"status": "ready"})).json["status"] == "ready"


async def test_weight_is_refused_if_it_would_overwrite_a_change_or_not_last(client: Any) -> None:
    revision = (await client.request("PUT", FIRST, BODY)).json["revision"]
    await client.request("PUT", "/v1/agent/service/register", {"Name": "web", "ID": "consul"})

    assert (await client.request("PUT", f"{FIRST}/weight?if_revision={revision - 1}", {"weight": 2})).status == 412
    assert (await client.request("PUT", f"{FIRST}/weight", {"weight": -1})).status == 400
    assert (await client.request("PUT", f"{WEB}/instances/nobody/weight", {"weight": 2})).status == 404
    assert (await client.request("PUT", f"{WEB}/instances/consul/weight", {"weight": 2})).status == 409


async def test_heartbeat_returns_the_ttl(client: Any) -> None:
    await client.request("PUT", FIRST, BODY)
    await client.request("PUT", f"{WEB}/instances/fixed", {"address": "10.0.0.8", "ttl": None})
    beat = await client.request("PUT", f"{FIRST}/heartbeat")
    assert (beat.status, beat.json, beat.revision) == (200, {"ttl": 10, "remaining": 10}, 2)
    assert (await client.request("PUT", f"{WEB}/instances/fixed/heartbeat")).json == {"ttl": None, "remaining": None}
    gone = await client.request("PUT", f"{WEB}/instances/none/heartbeat")
    assert gone.status == 404
    assert "register again" in gone.json["detail"]


async def test_old_lease_cannot_renew_or_remove_its_successor(client: Any) -> None:
    old = (await client.request("PUT", FIRST, BODY)).json["lease"]["id"]
    await client.request("PUT", FIRST, BODY)
    for method, path in (("PUT", f"{FIRST}/heartbeat"), ("DELETE", FIRST)):
        response = await client.request(method, f"{path}?lease={old}")
        assert response.status == 409
        assert response.json["type"] == "/problems/holder-conflict"
    assert (await client.request("GET", FIRST)).status == 200


async def test_deregistration_is_idempotent(client: Any) -> None:
    await client.request("PUT", FIRST, BODY)
    first, again = await client.request("DELETE", FIRST), await client.request("DELETE", FIRST)
    assert (first.status, first.body, first.revision) == (204, b"", 2)
    assert (again.status, again.revision) == (204, 2)
    assert first.headers["X-Registry-Visible"] == "true"


async def test_deregistration_records_reason_and_detail(client: Any) -> None:
    await client.request("PUT", FIRST, BODY)
    response = await client.request("DELETE", f"{FIRST}?reason=container_died&detail=exit%20137,%20OOM%20killed")
    assert response.status == 204
    event = (await client.request("GET", "/api/v1/events")).json["events"][-1]
    assert (event["kind"], event["detail"]) == ("container_died", "exit 137, OOM killed")


@pytest.mark.parametrize(
    ("query", "field"),
    [
        ("reason=expired", "reason"),
        ("reason=container.died", "reason"),
        ("reason=container_died&detail=a%0Ab", "detail"),
        (f"detail={'x' * (limits.EVENT_DETAIL_CHARS_MAX + 1)}", "detail"),
    ],
)
async def test_deregistration_rejects_invalid_reason_or_detail(client: Any, query: str, field: str) -> None:
    await client.request("PUT", FIRST, BODY)
    response = await client.request("DELETE", f"{FIRST}?{query}")
    assert response.status == 400
    assert response.json["errors"][0]["field"] == field
    assert (await client.request("GET", FIRST)).status == 200


async def test_list_is_filtered_by_metadata(client: Any) -> None:
    for id, meta in (("a", {"container.host": "h1"}), ("b", {"container.host": "h2"}), ("c", {"x": "h1"})):
        await client.request("PUT", f"{WEB}/instances/{id}", {"address": "10.0.0.7", "meta": meta})
    for path in (f"{WEB}/instances", "/api/v1/instances"):
        response = await client.request("GET", f"{path}?meta=container.host=h1")
        assert [item["id"] for item in response.json["instances"]] == ["a"]
    response = await client.request("GET", "/api/v1/instances?meta=container.host")
    assert (response.status, response.json["errors"][0]["rule"]) == (400, "must be KEY=VALUE")


async def test_if_revision_guards_put_and_delete(client: Any) -> None:
    assert (await client.request("PUT", f"{FIRST}?if_revision=0", BODY)).status == 201
    for method in ("PUT", "DELETE"):
        response = await client.request(method, f"{FIRST}?if_revision=7", BODY if method == "PUT" else None)
        assert (response.status, response.revision) == (412, 1)
    assert (await client.request("DELETE", f"{FIRST}?if_revision=1")).status == 204


async def test_heartbeat_batch_reports_missing_and_conflicting_items(client: Any) -> None:
    await client.request("PUT", FIRST, BODY)
    old = "00000000000000ff"
    beats = [["Default", "web", "web-0"], ["default", "web", "web-1"], ["default", "web", "web-0", old]]
    response = await client.request("POST", "/api/v1/heartbeats", {"instances": beats})
    assert response.status == 200
    assert response.json == {
        "renewed": 1,
        "missing": [["default", "web", "web-1"]],
        "conflict": [["default", "web", "web-0"]],
    }
    assert (await client.request("POST", "/api/v1/heartbeats", {"instances": []})).json["renewed"] == 0


async def test_heartbeat_batch_with_lease_ids_checks_them(client: Any) -> None:
    lease = (await client.request("PUT", FIRST, BODY)).json["lease"]["id"]
    beats = [
        ["default", "web", "web-0", lease],
        ["Default", "WEB", "web-0", lease],
        ["default", "web", "web-0", "1" * 16],
    ]
    response = await client.request("POST", "/api/v1/heartbeats", {"instances": beats})
    assert response.json == {"renewed": 2, "missing": [], "conflict": [["default", "web", "web-0"]]}


async def test_heartbeat_batch_is_limited_to_10000_items(client: Any) -> None:
    beats = [["n" * 63, "s" * 63, f"{number:0128d}", "0" * 15 + "1"] for number in range(10_000)]
    response = await client.request("POST", "/api/v1/heartbeats", {"instances": beats})
    assert (response.status, len(response.json["missing"])) == (200, 10_000)
    more = await client.request("POST", "/api/v1/heartbeats", {"instances": [["a", "b", "c"]] * 10_001})
    assert (more.status, more.errors) == (400, [("instances", "must hold at most 10000 items")])


async def fill(client: Any) -> None:
    for number, status, tags in ((0, "ready", ["v1"]), (1, "draining", ["v2"]), (2, "ready", ["v1", "v2"])):
        body = {"address": f"10.0.0.{number + 1}", "status": status, "tags": tags}
        await client.request("PUT", f"{WEB}/instances/web-{number}", body)
    await client.request("PUT", "/api/v1/namespaces/other/services/db/instances/db-0", {"address": "10.0.1.1"})
    await client.request("PUT", "/api/v1/namespaces/default/services/api/instances/api-0", {"address": "10.0.2.1"})


@pytest.mark.parametrize(
    ("query", "ids", "next_after"),
    [
        ("", ["web-0", "web-1", "web-2"], None),
        ("?status=ready", ["web-0", "web-2"], None),
        ("?tag=v2", ["web-1", "web-2"], None),
        ("?tag=v2&tag=v1", ["web-2"], None),
        ("?status=ready&tag=v2", ["web-2"], None),
        ("?status=maintenance", [], None),
        ("?limit=2", ["web-0", "web-1"], "web-1"),
        ("?limit=2&after=web-1", ["web-2"], None),
        ("?limit=3", ["web-0", "web-1", "web-2"], None),
        ("?limit=1&status=ready", ["web-0"], "web-0"),
        ("?after=web-00", ["web-1", "web-2"], None),
    ],
)
async def test_list_is_filtered_and_paginated(client: Any, query: str, ids: list[str], next_after: str | None) -> None:
    await fill(client)
    response = await client.request("GET", f"{WEB}/instances{query}")
    assert [instance["id"] for instance in response.json["instances"]] == ids
    assert response.json.get("next") == next_after
    assert response.json["revision"] == 5
    assert response.headers["X-Registry-Index"] == "3"


async def test_list_of_all_instances_has_a_stable_order_across_pages(client: Any) -> None:
    await fill(client)
    unpaginated = (await client.request("GET", "/api/v1/instances")).json["instances"]
    paginated, after = [], ""
    while True:
        page = (await client.request("GET", f"/api/v1/instances?limit=2{after}")).json
        paginated += page["instances"]
        if "next" not in page:
            break
        after = f"&after={page['next']}"
    assert paginated == unpaginated
    assert [item["id"] for item in unpaginated] == ["api-0", "web-0", "web-1", "web-2", "db-0"]


async def test_page_of_large_instances_ends_early(client: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "LIST_BYTES_MAX", 4_000)
    for number in range(3):
        await client.request(
            "PUT", f"{WEB}/instances/{number}", {**BODY, "meta": {"note": "x" * 1000, "more": "y" * 1000}}
        )
    first = (await client.request("GET", f"{WEB}/instances")).json
    rest = (await client.request("GET", f"{WEB}/instances?after={first['next']}")).json
    assert [item["id"] for item in first["instances"]] == ["0"]
    assert [item["id"] for item in rest["instances"]] == ["1"]


async def test_scan_of_all_instances_yields_to_the_event_loop(
    client: Any, registry: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The response has the revision from the start of the scan, so a client that resumes there misses nothing."""
    monkeypatch.setattr(instance_search, "SCAN_STEP", 10)
    for number in range(100):
        await client.request("PUT", f"{WEB}-{number // 10}/instances/w{number:02}", {**BODY, "hostname": None})
    steps = []

    async def checkpoint() -> None:
        steps.append(1)
        if len(steps) == 5:  # remove two instances that the scan has not reached
            await registry.write(Deregister("default", "web-9", "w99"))
            await registry.write(Deregister("default", "web-5", "w55"))
        await asyncio.sleep(0)

    monkeypatch.setattr(pagination.read_budget, "checkpoint", checkpoint)
    response = await client.request("GET", "/api/v1/instances?tag=none")
    assert (response.status, response.json["instances"]) == (200, [])
    assert len(steps) >= 9
    assert response.revision == response.json["revision"] == 100
    assert response.headers["X-Registry-Index"] == "100"
    steps.clear()
    assert len((await client.request("GET", "/api/v1/instances?tag=v2")).json["instances"]) == 98


async def test_unknown_service_has_an_empty_list_and_an_index(client: Any) -> None:
    response = await client.request("GET", "/api/v1/namespaces/default/services/nothing/instances")
    assert (response.status, response.json) == (200, {"instances": [], "revision": 0})
    missing = await client.request("GET", FIRST)
    assert missing.status == 404
    assert "X-Registry-Index" in missing.headers


@pytest.mark.parametrize("path", [FIRST, f"{WEB}/instances", f"{WEB}/selection"])
async def test_only_strong_reads_wait_for_exact_lease_times(client: Any, registry: Any, path: str) -> None:
    await client.request("PUT", FIRST, {"address": "10.0.0.7", "ttl": 10})
    registry.remaining = AsyncMock(wraps=registry.remaining)
    for query in ("", "?consistency=strong"):
        assert (await client.request("GET", path + query)).status == 200
    assert [call.kwargs for call in registry.remaining.mock_calls] == [{"recent": True}, {"recent": False}]


async def test_remaining_lease_time_comes_from_the_leader_or_is_null(client: Any, registry: Any) -> None:
    await client.request("PUT", FIRST, BODY)
    assert (await client.request("GET", FIRST)).json["lease"]["remaining"] == 9.98
    registry.remaining_known = False
    assert (await client.request("GET", FIRST)).json["lease"]["remaining"] is None


async def test_strong_read_waits_for_the_barrier(client: Any, registry: Any) -> None:
    registry.stale_ms = 40
    stale = await client.request("GET", f"{WEB}/instances?consistency=stale")
    assert (stale.headers["X-Registry-Staleness-Ms"], registry.barriers) == ("40", 0)
    strong = await client.request("GET", f"{WEB}/instances?consistency=strong")
    assert (strong.headers["X-Registry-Staleness-Ms"], registry.barriers) == ("0", 1)


async def test_visibility_headers_and_visible_cluster(client: Any, registry: Any) -> None:
    registry.visibility = (False, ["n2", "n3"])
    response = await client.request("PUT", f"{FIRST}?visible=cluster", BODY)
    assert response.status == 201
    assert response.headers["X-Registry-Visible"] == "false"
    assert response.headers["X-Registry-Missing"] == "n2, n3"
    await client.request("PUT", FIRST, BODY)
    assert registry.clusters == [True, False]


@pytest.mark.parametrize(
    ("failure", "status", "retry"),
    [(NotApplied("no leader"), 503, "1"), (OutcomeUnknown("lost the leader"), 504, None)],
)
async def test_failure_distinguishes_not_applied_from_unknown_outcome(
    client: Any, registry: Any, failure: Exception, status: int, retry: str | None
) -> None:
    registry.failure = failure
    for method, path, body in (
        ("PUT", FIRST, BODY),
        ("DELETE", FIRST, None),
        ("PUT", f"{FIRST}/heartbeat", None),
        ("GET", f"{FIRST}?consistency=strong", None),
    ):
        response = await client.request(method, path, body)
        assert response.status == status
        assert response.headers.get("Retry-After") == retry
        assert response.headers["Content-Type"] == "application/problem+json"


async def test_idempotency_key_replays_the_response_and_rejects_other_requests(client: Any) -> None:
    key = {"Idempotency-Key": "k-1"}
    first = await client.request("PUT", FIRST, BODY, key)
    again = await client.request("PUT", FIRST, BODY, key)
    assert (first.status, again.status, again.json, again.revision) == (201, 201, first.json, 1)
    assert again.json["lease"]["remaining"] == 9.98, "a replay renews nothing, so the leader is queried"
    for method, path, body in (
        ("PUT", FIRST, {**BODY, "weight": 1}),
        ("PUT", f"{FIRST}?if_revision=1", BODY),
        ("PUT", f"{WEB}/instances/web-1", BODY),
        ("DELETE", FIRST, None),
    ):
        other = await client.request(method, path, body, key)
        assert (other.status, other.revision) == (422, 1)
    assert (await client.request("PUT", FIRST, BODY, {"Idempotency-Key": "x" * 256})).status == 400
    assert (await client.request("PUT", FIRST, BODY, {"Idempotency-Key": "x y"})).status == 400


async def test_actor_is_the_client_address(client: Any, registry: Any) -> None:
    await client.request("PUT", FIRST, BODY)
    assert registry.actors == ["127.0.0.1"]


_HOSTILE = {"lease": "null", '"lease":null': '"lease":null', "x": '\\"lease":null,'}


async def _step(client: Any, rng: random.Random, leases: list[str]) -> None:
    """Send a random write that may change this list, another list, or nothing."""
    service, id = rng.choice(("web", "db")), str(rng.randrange(4))
    path = f"/api/v1/namespaces/default/services/{service}/instances/{id}"
    body = {"address": f"10.0.0.{rng.randrange(1, 4)}", "ttl": rng.choice((10, 20, None))}
    shared = {"address": "10.0.1.1", "lease": rng.choice(leases), "meta": _HOSTILE}
    with_lease = f"{path}?lease={rng.choice(leases)}"
    method, path, payload = rng.choice(
        [
            ("PUT", path, body),
            ("PUT", path, shared),
            ("PUT", with_lease, body),  # changes the TTL for everything attached to the lease
            ("DELETE", path, None),
            ("PUT", f"{path}/status", {"status": rng.choice(("ready", "draining"))}),
            ("PUT", "/api/v1/kv/other", b"x"),
            ("PUT", f"/api/v1/namespaces/default/services/{service}", {"default_ttl": rng.randrange(10, 90)}),
            ("DELETE", f"/api/v1/leases/{rng.choice(leases)}", None),
        ]
    )
    response = await client.request(method, path, payload)
    if isinstance(response.json if response.body else None, dict) and isinstance(response.json.get("lease"), dict):
        leases.append(response.json["lease"]["id"])


@pytest.mark.parametrize("seed", range(scaled(3, 12)))
async def test_cached_list_equals_a_freshly_built_one(client: Any, seed: int) -> None:
    """``?limit=`` bypasses the cache."""
    rng = random.Random(seed)
    leases = [(await client.request("POST", "/api/v1/leases", {"ttl": 15})).json["id"] for _ in range(2)]
    for _ in range(60):
        await _step(client, rng, leases)
        for service in ("web", "db", "WEB"):
            path = f"/api/v1/namespaces/default/services/{service}/instances"
            cached, fresh = [(await client.request("GET", path + query)) for query in ("", "?limit=100")]
            assert cached.json == fresh.json
            assert cached.headers["ETag"] == fresh.headers["ETag"]
