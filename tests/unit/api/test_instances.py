"""Instances over HTTP: registering, renewing, draining, removing, listing."""

from __future__ import annotations

import asyncio
import random
from typing import Any

import pytest

from discovery import limits
from discovery.api.handlers import instances as instance
from discovery.api.request import pagination
from discovery.command import Deregister
from discovery.errors import NotApplied, OutcomeUnknown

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


async def test_a_registration_answers_201_with_all_that_was_registered(client: Any) -> None:
    answer = await client.request("PUT", FIRST, BODY)
    lease = answer.json["lease"]
    assert answer.status == 201
    assert len(lease["id"]) == 16
    assert answer.json == {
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
        "lease": {"id": lease["id"], "ttl": 10, "remaining": 10},
        "created_revision": 1,
        "revision": 1,
        "dns": ["web.default.svc.cluster.local", "web-0.web.default.svc.cluster.local"],
    }


async def test_checks_are_shown_with_what_they_do_where_nothing_was_said(client: Any) -> None:
    given = {"type": "http", "port": "http", "path": "/health?full=1", "interval": "30s", "on_failure": "deregister"}
    answer = await client.request(
        "PUT", FIRST, {**BODY, "checks": [given, {"type": "grpc", "port": 9000}, {"type": "tcp"}]}
    )
    common = {"address": "10.0.0.7", "timeout": 2, "success_threshold": 1, "failure_threshold": 3}
    usual = {**common, "interval": 10, "on_failure": "not_ready"}
    assert answer.status == 201
    assert answer.json["checks"] == [
        {**common, "type": "http", "port": 8080, "path": "/health?full=1", "interval": 30, "on_failure": "deregister"},
        {**usual, "type": "grpc", "port": 9000, "service": ""},
        {**usual, "type": "tcp", "port": 8080},
    ]
    assert (await client.request("GET", FIRST)).json["checks"] == answer.json["checks"]
    assert "checks" not in (await client.request("PUT", FIRST, {**BODY, "checks": []})).json


async def test_an_address_may_name_the_network_that_it_is_on(client: Any) -> None:
    places = ["10.0.0.7", {"address": "FD00::7", "network": "Blue"}, {"address": "10.1.0.7"}]
    answer = await client.request("PUT", FIRST, {"addresses": places})
    assert answer.status == 201
    assert answer.json["addresses"] == ["10.0.0.7", "fd00::7", "10.1.0.7"]
    assert answer.json["networks"] == [None, "blue", None]
    assert (await client.request("GET", FIRST)).json["networks"] == [None, "blue", None]
    again = await client.request("PUT", f"{FIRST}?lease={answer.json['lease']['id']}", {"addresses": places})
    assert (again.status, again.json["revision"]) == (200, answer.json["revision"]), "the same body only renews"
    plain = await client.request("PUT", FIRST, {"addresses": [{"address": "10.0.0.7"}]})
    assert "networks" not in plain.json


async def test_every_answer_says_revision_history_and_node_and_guards_the_browser(client: Any) -> None:
    written = await client.request("PUT", FIRST, BODY)
    read = await client.request("GET", FIRST)
    for answer in (written, read, await client.request("GET", "/nowhere")):
        assert answer.headers["X-Registry-Revision"] == "1"
        assert answer.headers["X-Registry-History"] == "h1"
        assert answer.headers["X-Registry-Node"] == "n1"
        assert answer.headers["X-Content-Type-Options"] == "nosniff"
        assert "default-src 'none'" in answer.headers["Content-Security-Policy"]
        assert "Content-Type" in answer.headers
        assert "Access-Control-Allow-Origin" not in answer.headers
    assert written.headers["X-Registry-Visible"] == "true"
    assert "X-Registry-Staleness-Ms" not in written.headers
    assert read.headers["X-Registry-Staleness-Ms"] == "0"
    assert read.headers["X-Registry-Index"] == "1"
    assert "X-Registry-Visible" not in read.headers


async def test_the_same_body_from_the_same_holder_only_renews(client: Any) -> None:
    first = await client.request("PUT", FIRST, BODY)
    again = await client.request("PUT", f"{FIRST}?lease={first.json['lease']['id']}", BODY)
    assert (again.status, again.revision) == (200, first.revision)
    assert again.json["lease"] == first.json["lease"]


async def test_another_holder_replaces_and_gets_a_new_lease(client: Any) -> None:
    first = await client.request("PUT", FIRST, BODY)
    other = await client.request("PUT", FIRST, {**BODY, "address": "10.0.0.8"})
    assert (other.status, other.revision) == (200, 2)
    assert other.json["lease"]["id"] != first.json["lease"]["id"]
    assert other.json["created_revision"] == 1


async def test_names_are_lower_cased_on_entry_but_ids_are_not(client: Any) -> None:
    answer = await client.request("PUT", "/api/v1/namespaces/Default/services/WEB/instances/Web-0", {"address": "10.0.0.7"})
    assert answer.status == 201
    assert (answer.json["namespace"], answer.json["service"], answer.json["id"]) == ("default", "web", "Web-0")
    assert (await client.request("GET", f"{WEB}/instances/Web-0")).status == 200
    assert (await client.request("GET", f"{WEB}/instances/web-0")).status == 404


@pytest.mark.parametrize(
    ("body", "field", "shown"),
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
async def test_bodies_may_be_written_in_several_ways(client: Any, body: dict[str, Any], field: str, shown: Any) -> None:
    given = body if "addresses" in body else {"address": "10.0.0.7", **body}
    answer = await client.request("PUT", FIRST, given)
    assert answer.status == 201
    found = answer.json[field]
    if field == "ports" and shown is not None:
        found = [(port["name"], port["port"]) for port in found]
    if field == "lease" and found is not None:
        found = found["ttl"]
    if shown is not None or field != "ports":
        assert found == shown


async def test_the_services_default_ttl_holds_for_registrations_without_one(client: Any) -> None:
    await client.request("PUT", WEB, {"default_ttl": "40s"})
    assert (await client.request("PUT", FIRST, {"address": "10.0.0.7"})).json["lease"]["ttl"] == 40


async def test_instances_can_share_a_lease(client: Any) -> None:
    lease = (await client.request("POST", "/api/v1/leases", {"ttl": 10})).json["id"]
    for number in range(2):
        answer = await client.request("PUT", f"{WEB}/instances/{number}", {"address": "10.0.0.7", "lease": lease})
        assert answer.json["lease"] == {"id": lease, "ttl": 10, "remaining": 9.98}
    assert (await client.request("DELETE", f"/api/v1/leases/{lease}")).status == 204
    assert (await client.request("GET", f"{WEB}/instances")).json["instances"] == []


async def test_status_stays_on_a_replace_that_names_none(client: Any) -> None:
    first = await client.request("PUT", FIRST, BODY)
    holder = first.json["lease"]["id"]
    drained = await client.request("PUT", f"{FIRST}/status?lease={holder}", {"status": "draining"})
    assert (drained.status, drained.json["status"]) == (200, "draining")
    absent = await client.request("PUT", f"{WEB}/instances/none/status", {"status": "draining"})
    assert (absent.status, absent.errors) == (404, [("id", "must exist")])
    body = {name: value for name, value in BODY.items() if name != "status"} | {"weight": 11}
    assert (await client.request("PUT", f"{FIRST}?lease={holder}", body)).json["status"] == "draining"


async def test_heartbeats_say_how_long_they_last(client: Any) -> None:
    await client.request("PUT", FIRST, BODY)
    await client.request("PUT", f"{WEB}/instances/fixed", {"address": "10.0.0.8", "ttl": None})
    beat = await client.request("PUT", f"{FIRST}/heartbeat")
    assert (beat.status, beat.json, beat.revision) == (200, {"ttl": 10, "remaining": 10}, 2)
    assert (await client.request("PUT", f"{WEB}/instances/fixed/heartbeat")).json == {"ttl": None, "remaining": None}
    gone = await client.request("PUT", f"{WEB}/instances/none/heartbeat")
    assert gone.status == 404
    assert "register again" in gone.json["detail"]


async def test_an_old_process_cannot_renew_or_remove_its_successor(client: Any) -> None:
    old = (await client.request("PUT", FIRST, BODY)).json["lease"]["id"]
    await client.request("PUT", FIRST, BODY)
    for method, path in (("PUT", f"{FIRST}/heartbeat"), ("DELETE", FIRST)):
        answer = await client.request(method, f"{path}?lease={old}")
        assert answer.status == 409
        assert answer.json["type"] == "/problems/holder-conflict"
    assert (await client.request("GET", FIRST)).status == 200


async def test_a_deregistration_answers_204_also_when_it_was_gone(client: Any) -> None:
    await client.request("PUT", FIRST, BODY)
    first, again = await client.request("DELETE", FIRST), await client.request("DELETE", FIRST)
    assert (first.status, first.body, first.revision) == (204, b"", 2)
    assert (again.status, again.revision) == (204, 2)
    assert first.headers["X-Registry-Visible"] == "true"


async def test_a_deregistration_may_say_why(client: Any) -> None:
    await client.request("PUT", FIRST, BODY)
    answer = await client.request("DELETE", f"{FIRST}?reason=container_died&detail=exit%20137,%20OOM%20killed")
    assert answer.status == 204
    event = (await client.request("GET", "/api/v1/events")).json["events"][-1]
    assert (event["kind"], event["detail"]) == ("container_died", "exit 137, OOM killed")


@pytest.mark.parametrize(
    ("query", "field"),
    [
        ("reason=expired", "reason"),
        ("reason=Container_died", "reason"),
        ("reason=container_died&detail=a%0Ab", "detail"),
        (f"detail={'x' * (limits.EVENT_DETAIL_CHARS_MAX + 1)}", "detail"),
    ],
)
async def test_why_is_one_of_a_few_reasons_and_a_short_line(client: Any, query: str, field: str) -> None:
    await client.request("PUT", FIRST, BODY)
    answer = await client.request("DELETE", f"{FIRST}?{query}")
    assert answer.status == 400
    assert answer.json["errors"][0]["field"] == field
    assert (await client.request("GET", FIRST)).status == 200


async def test_lists_are_filtered_by_a_pair_of_meta_data(client: Any) -> None:
    for id, meta in (("a", {"container.host": "h1"}), ("b", {"container.host": "h2"}), ("c", {"x": "h1"})):
        await client.request("PUT", f"{WEB}/instances/{id}", {"address": "10.0.0.7", "meta": meta})
    for path in (f"{WEB}/instances", "/api/v1/instances"):
        answer = await client.request("GET", f"{path}?meta=container.host=h1")
        assert [one["id"] for one in answer.json["instances"]] == ["a"]
    answer = await client.request("GET", "/api/v1/instances?meta=container.host")
    assert (answer.status, answer.json["errors"][0]["rule"]) == (400, "must be KEY=VALUE")


async def test_a_condition_on_the_revision_guards_put_and_delete(client: Any) -> None:
    assert (await client.request("PUT", f"{FIRST}?if_revision=0", BODY)).status == 201
    for method in ("PUT", "DELETE"):
        answer = await client.request(method, f"{FIRST}?if_revision=7", BODY if method == "PUT" else None)
        assert (answer.status, answer.revision) == (412, 1)
    assert (await client.request("DELETE", f"{FIRST}?if_revision=1")).status == 204


async def test_a_batch_of_heartbeats_sorts_its_items(client: Any) -> None:
    await client.request("PUT", FIRST, BODY)
    old = "00000000000000ff"
    beats = [["Default", "web", "web-0"], ["default", "web", "web-1"], ["default", "web", "web-0", old]]
    answer = await client.request("POST", "/api/v1/heartbeats", {"instances": beats})
    assert answer.status == 200
    assert answer.json == {
        "renewed": 1,
        "missing": [["default", "web", "web-1"]],
        "conflict": [["default", "web", "web-0"]],
    }
    assert (await client.request("POST", "/api/v1/heartbeats", {"instances": []})).json["renewed"] == 0


async def test_a_batch_in_which_all_name_their_lease_is_judged_by_them(client: Any) -> None:
    lease = (await client.request("PUT", FIRST, BODY)).json["lease"]["id"]
    beats = [
        ["default", "web", "web-0", lease],
        ["Default", "WEB", "web-0", lease],
        ["default", "web", "web-0", "1" * 16],
    ]
    answer = await client.request("POST", "/api/v1/heartbeats", {"instances": beats})
    assert answer.json == {"renewed": 2, "missing": [], "conflict": [["default", "web", "web-0"]]}


async def test_a_batch_holds_ten_thousand_heartbeats(client: Any) -> None:
    beats = [["n" * 63, "s" * 63, f"{number:0128d}", "0" * 15 + "1"] for number in range(10_000)]
    answer = await client.request("POST", "/api/v1/heartbeats", {"instances": beats})
    assert (answer.status, len(answer.json["missing"])) == (200, 10_000)
    more = await client.request("POST", "/api/v1/heartbeats", {"instances": [["a", "b", "c"]] * 10_001})
    assert (more.status, more.errors) == (400, [("instances", "must hold at most 10000 items")])


async def fill(client: Any) -> None:
    for number, status, tags in ((0, "ready", ["v1"]), (1, "draining", ["v2"]), (2, "ready", ["v1", "v2"])):
        body = {"address": f"10.0.0.{number + 1}", "status": status, "tags": tags}
        await client.request("PUT", f"{WEB}/instances/web-{number}", body)
    await client.request("PUT", "/api/v1/namespaces/other/services/db/instances/db-0", {"address": "10.0.1.1"})
    await client.request("PUT", "/api/v1/namespaces/default/services/api/instances/api-0", {"address": "10.0.2.1"})


@pytest.mark.parametrize(
    ("query", "ids", "following"),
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
async def test_lists_are_filtered_and_paged(client: Any, query: str, ids: list[str], following: str | None) -> None:
    await fill(client)
    answer = await client.request("GET", f"{WEB}/instances{query}")
    assert [instance["id"] for instance in answer.json["instances"]] == ids
    assert answer.json.get("next") == following
    assert answer.json["revision"] == 5
    assert answer.headers["X-Registry-Index"] == "3"


async def test_all_instances_are_listed_page_by_page_in_one_order(client: Any) -> None:
    await fill(client)
    whole = (await client.request("GET", "/api/v1/instances")).json["instances"]
    found, after = [], ""
    while True:
        page = (await client.request("GET", f"/api/v1/instances?limit=2{after}")).json
        found += page["instances"]
        if "next" not in page:
            break
        after = f"&after={page['next']}"
    assert found == whole
    assert [one["id"] for one in whole] == ["api-0", "web-0", "web-1", "web-2", "db-0"]


async def test_a_page_of_large_instances_ends_early(client: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "LIST_BYTES_MAX", 4_000)
    for number in range(3):
        await client.request("PUT", f"{WEB}/instances/{number}", {**BODY, "meta": {"note": "x" * 1000, "more": "y" * 1000}})
    first = (await client.request("GET", f"{WEB}/instances")).json
    rest = (await client.request("GET", f"{WEB}/instances?after={first['next']}")).json
    assert [one["id"] for one in first["instances"]] == ["0"]
    assert [one["id"] for one in rest["instances"]] == ["1"]


async def test_who_looks_through_all_instances_lets_others_have_their_turn(
    client: Any, registry: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """And is told of what changed meanwhile if he goes on from what his answer bears."""
    monkeypatch.setattr(instance, "SCAN_STEP", 10)
    for number in range(100):
        await client.request("PUT", f"{WEB}-{number // 10}/instances/w{number:02}", {**BODY, "hostname": None})
    steps = []

    async def turn() -> None:
        steps.append(1)
        if len(steps) == 5:  # who was to come goes, and one comes that was passed by
            await registry.write(Deregister("default", "web-9", "w99"))
            await registry.write(Deregister("default", "web-5", "w55"))
        await asyncio.sleep(0)

    monkeypatch.setattr(pagination.read_budget, "checkpoint", turn)
    answer = await client.request("GET", "/api/v1/instances?tag=none")
    assert (answer.status, answer.json["instances"]) == (200, [])
    assert len(steps) >= 9
    assert answer.revision == answer.json["revision"] == 100
    assert answer.headers["X-Registry-Index"] == "100"
    steps.clear()
    assert len((await client.request("GET", "/api/v1/instances?tag=v2")).json["instances"]) == 98


async def test_an_unknown_service_has_an_empty_list_and_an_index(client: Any) -> None:
    answer = await client.request("GET", "/api/v1/namespaces/default/services/nothing/instances")
    assert (answer.status, answer.json) == (200, {"instances": [], "revision": 0})
    missing = await client.request("GET", FIRST)
    assert missing.status == 404
    assert "X-Registry-Index" in missing.headers


async def test_what_remains_of_a_lease_is_the_leaders_word_or_null(client: Any, registry: Any) -> None:
    await client.request("PUT", FIRST, BODY)
    assert (await client.request("GET", FIRST)).json["lease"]["remaining"] == 9.98
    registry.remaining_known = False
    assert (await client.request("GET", FIRST)).json["lease"]["remaining"] is None


async def test_a_strong_read_waits_for_the_barrier(client: Any, registry: Any) -> None:
    registry.stale_ms = 40
    stale = await client.request("GET", f"{WEB}/instances?consistency=stale")
    assert (stale.headers["X-Registry-Staleness-Ms"], registry.barriers) == ("40", 0)
    strong = await client.request("GET", f"{WEB}/instances?consistency=strong")
    assert (strong.headers["X-Registry-Staleness-Ms"], registry.barriers) == ("0", 1)


async def test_visibility_is_told_and_may_be_asked_of_the_cluster(client: Any, registry: Any) -> None:
    registry.visibility = (False, ["n2", "n3"])
    answer = await client.request("PUT", f"{FIRST}?visible=cluster", BODY)
    assert answer.status == 201
    assert answer.headers["X-Registry-Visible"] == "false"
    assert answer.headers["X-Registry-Missing"] == "n2, n3"
    await client.request("PUT", FIRST, BODY)
    assert registry.clusters == [True, False]


@pytest.mark.parametrize(
    ("failure", "status", "retry"),
    [(NotApplied("no leader"), 503, "1"), (OutcomeUnknown("lost the leader"), 504, None)],
)
async def test_no_silent_maybe(client: Any, registry: Any, failure: Exception, status: int, retry: str | None) -> None:
    registry.failure = failure
    for method, path, body in (
        ("PUT", FIRST, BODY),
        ("DELETE", FIRST, None),
        ("PUT", f"{FIRST}/heartbeat", None),
        ("GET", f"{FIRST}?consistency=strong", None),
    ):
        answer = await client.request(method, path, body)
        assert answer.status == status
        assert answer.headers.get("Retry-After") == retry
        assert answer.headers["Content-Type"] == "application/problem+json"


async def test_a_repeated_key_gives_the_first_answer_and_another_body_is_refused(client: Any) -> None:
    key = {"Idempotency-Key": "k-1"}
    first = await client.request("PUT", FIRST, BODY, key)
    again = await client.request("PUT", FIRST, BODY, key)
    assert (first.status, again.status, again.json, again.revision) == (201, 201, first.json, 1)
    assert again.json["lease"]["remaining"] == 9.98, "a repeated answer renews nothing: the leader is asked"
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


async def test_the_callers_address_is_the_actor(client: Any, registry: Any) -> None:
    await client.request("PUT", FIRST, BODY)
    assert registry.actors == ["127.0.0.1"]


_HOSTILE = {"lease": "null", '"lease":null': '"lease":null', "x": '\\"lease":null,'}


async def _step(client: Any, chance: random.Random, leases: list[str]) -> None:
    """Something that changes a list, or another one, or nothing."""
    service, id = chance.choice(("web", "db")), str(chance.randrange(4))
    path = f"/api/v1/namespaces/default/services/{service}/instances/{id}"
    body = {"address": f"10.0.0.{chance.randrange(1, 4)}", "ttl": chance.choice((10, 20, None))}
    shared = {"address": "10.0.1.1", "lease": chance.choice(leases), "meta": _HOSTILE}
    held = f"{path}?lease={chance.choice(leases)}"
    method, path, sent = chance.choice(
        [
            ("PUT", path, body),
            ("PUT", path, shared),
            ("PUT", held, body),  # who holds a lease of his own gives it another TTL, for all that hangs on it
            ("DELETE", path, None),
            ("PUT", f"{path}/status", {"status": chance.choice(("ready", "draining"))}),
            ("PUT", "/api/v1/kv/other", b"x"),
            ("PUT", f"/api/v1/namespaces/default/services/{service}", {"default_ttl": chance.randrange(10, 90)}),
            ("DELETE", f"/api/v1/leases/{chance.choice(leases)}", None),
        ]
    )
    answer = await client.request(method, path, sent)
    if isinstance(answer.json if answer.body else None, dict) and isinstance(answer.json.get("lease"), dict):
        leases.append(answer.json["lease"]["id"])


@pytest.mark.parametrize("seed", range(12))
async def test_a_list_that_is_kept_as_text_is_always_that_of_now(client: Any, seed: int) -> None:
    """``?limit=`` has the list made anew."""
    chance = random.Random(seed)
    leases = [(await client.request("POST", "/api/v1/leases", {"ttl": 15})).json["id"] for _ in range(2)]
    for _ in range(60):
        await _step(client, chance, leases)
        for service in ("web", "db", "WEB"):
            path = f"/api/v1/namespaces/default/services/{service}/instances"
            kept, anew = [(await client.request("GET", path + query)) for query in ("", "?limit=100")]
            assert kept.json == anew.json
            assert kept.headers["ETag"] == anew.headers["ETag"]
