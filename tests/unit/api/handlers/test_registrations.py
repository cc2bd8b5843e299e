"""Bulk registration: each item has the outcome of its single registration."""

import json
import logging
import random
from typing import Any

import pytest

from discovery.api.handlers import instances, registrations
from discovery.base import limits
from discovery.base.command import Grant, PutToken
from discovery.base.credentials import tokens
from discovery.base.errors import NotApplied, OutcomeUnknown, Overloaded, RegistryError
from harness.api.registry import MemoryRegistry
from harness.api.server import serving

PATH = "/api/v1/registrations"
SHARED = "00000000000000aa"
BODIES = [
    {"address": "10.0.0.1", "ports": {"http": 80}, "ttl": 10},
    {"address": "10.0.0.2", "port": "53/udp", "ttl": None, "meta": {"é": 'a"b'}, "dns_ttl": 60},
    {"addresses": ["10.0.0.3", "fd00::3"], "status": "draining", "lease": SHARED},
    {"address": "10.0.0.4", "port": 80, "checks": [{"type": "tcp"}]},
    {"address": "169.254.0.9", "port": 80, "checks": [{"type": "tcp"}]},
    {"address": "10.0.0.5", "lease": {"id": SHARED}, "revision": 3},
    {"address": "10.0.0.6", "lease": "bb"},
    {"address": "10.0.0.7", "port": 70000},
    {"address": "10.0.0.8", "id": "other"},
    {"address": "10.0.0.9", "unknown": 1},
    {},
    [],
]


def item(id: str, service: str = "web", **fields: Any) -> dict[str, Any]:
    return {"namespace": "default", "service": service, "id": id, "body": {"address": "10.0.0.1"}, **fields}


async def post(client: Any, items: Any, headers: dict[str, str] | None = None, query: str = "") -> Any:
    return await client.request("POST", PATH + query, {"instances": items}, headers)


def statuses(response: Any) -> list[int]:
    assert response.status == 200, response.body
    return [result["status"] for result in response.json["results"]]


async def bearer(registry: Any, name: str, *rules: str) -> dict[str, str]:
    text, token = tokens.generate(name, rules)
    await registry.write(PutToken(token))
    return {"Authorization": f"Bearer {text}"}


def fail_after(registry: Any, count: int, error: RegistryError) -> list[Any]:
    """Make every write after the next ``count`` fail. Return the list of attempted commands."""
    write, attempts = registry.write, []

    async def failing(command: Any, **options: Any) -> Any:
        attempts.append(command)
        if len(attempts) > count:
            raise error
        return await write(command, **options)

    registry.write = failing
    return attempts


async def test_items_have_the_results_and_effects_of_single_requests(
    registry: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng, twin, seen = random.Random(1), MemoryRegistry(), set()
    headers = []
    for target in (registry, twin):
        await target.write(Grant(int(SHARED, 16), 30_000))
        headers.append(await bearer(target, "web", "register:default/web", "register:default/api"))
    async with serving(registry, "none") as bulk, serving(twin, "none") as single:
        for number in range(1, 150):
            monkeypatch.setattr(instances, "new_lease_id", lambda number=number: 1000 + number)
            query = rng.choice([{}, {}, {"if_revision": 0}, {"if_revision": 999}, {"lease": SHARED}])
            one = item(rng.choice(["a", "b", "c!"]), rng.choice(["web", "WEB", "api", "db"]), body=rng.choice(BODIES))
            path = f"/api/v1/namespaces/default/services/{one['service']}/instances/{one['id']}?"
            path += "&".join(f"{name}={value}" for name, value in query.items())
            expected = await single.request("PUT", path, one["body"], headers[1])
            response = await post(bulk, [one | query], headers[0])
            failed = expected.status >= 400
            result = {"status": expected.status, "problem" if failed else "instance": expected.json}
            assert response.json == {"failed": int(failed), "results": [result]}
            seen.add(expected.status)
        events = [
            (await client.request("GET", "/api/v1/events", headers=header)).json
            for client, header in zip((bulk, single), headers, strict=True)
        ]
    assert events[0] == events[1]
    assert registry.actors == twin.actors
    assert seen == {200, 201, 400, 403, 404, 412}


async def test_failed_items_do_not_affect_the_others(client: Any, registry: Any) -> None:
    count = limits.REGISTRATIONS_PER_REQUEST_MAX
    items = [item(f"i{number}", if_revision=number % 3) for number in range(count)]
    response = await post(client, items)
    assert statuses(response) == [412 if number % 3 else 201 for number in range(count)]
    created = [result["instance"]["id"] for result in response.json["results"][::3]]
    assert created == [one["id"] for one in items[::3]]
    assert sorted(created) == list(registry.store.instance_ids("default", "web"))
    assert response.json["failed"] == count - len(created)
    assert (await post(client, [])).json == {"failed": 0, "results": []}


@pytest.mark.parametrize(
    ("items", "field"),
    [
        ([item("a"), item("a", "WEB")], "instances[1]"),
        ([item("a"), item("b", ttl=5)], "instances[1].ttl"),
        ([item("a"), item("b", if_revision=-1)], "instances[1].if_revision"),
        ([item("a"), item("b", lease="xyz")], "instances[1].lease"),
        ([item("a"), {"namespace": "default", "service": "web", "id": "b"}], "instances[1].body"),
        ([item("a"), ["default", "web", "b"]], "instances[1]"),
        ([item(f"i{number}") for number in range(limits.REGISTRATIONS_PER_REQUEST_MAX + 1)], "instances"),
    ],
)
async def test_malformed_request_applies_nothing(client: Any, registry: Any, items: Any, field: str) -> None:
    response = await post(client, items)
    assert (response.status, response.errors[0][0]) == (400, field)
    assert not registry.actors


async def test_precondition_header_is_rejected(client: Any) -> None:
    response = await post(client, [item("a")], {"If-None-Match": "*"})
    assert (response.status, response.errors[0][0]) == (400, "If-None-Match")


async def test_overflowing_ttl_does_not_make_an_instance_permanent(client: Any) -> None:
    body = json.dumps({"instances": [item("a", body={"ttl": "TTL"})]}).replace('"TTL"', "1e999")
    assert statuses(await client.request("POST", PATH, body.encode())) == [400]


async def test_item_has_the_size_limit_of_a_single_request(client: Any) -> None:
    large = item("a", body={"notes": "x" * limits.HTTP_BODY_BYTES_MAX})
    assert statuses(await post(client, [large, item("b")])) == [413, 201]


async def test_denials_are_logged_and_foreign_leases_cannot_be_joined(
    registry: Any, caplog: pytest.LogCaptureFixture
) -> None:
    web, db = [await bearer(registry, name, f"register:default/{name}") for name in ("web", "db")]
    async with serving(registry, "read") as client:
        assert (await post(client, [item("a")])).status == 401
        lease = (await post(client, [item("a", "db")], db)).json["results"][0]["instance"]["lease"]["id"]
        joining = [item(id, body={"lease": lease}) for id in "xyz"]
        with caplog.at_level(logging.INFO, "discovery.audit"):
            caplog.clear()
            assert statuses(await post(client, [item("a"), item("b", "db"), *joining], web)) == [201, *[403] * 4]
    assert registry.barriers == 1
    assert [f"127.0.0.1 web POST {PATH}" in line for line in caplog.messages] == [True] * 4
    assert registry.store.instance("default", "db", "b") is None


async def test_denial_of_a_huge_name_is_logged_briefly(registry: Any, caplog: pytest.LogCaptureFixture) -> None:
    web = await bearer(registry, "web", "register:default/web")
    async with serving(registry, "none") as client:
        with caplog.at_level(logging.INFO, "discovery.audit"):
            assert statuses(await post(client, [item("a", "x" * 100_000)], web)) == [403]
    assert 0 < max(map(len, caplog.messages)) < 2_000


async def test_full_quota_fails_only_new_instances(client: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "INSTANCES_MAX", 2)
    monkeypatch.setattr(registrations, "CHUNK_ITEMS", 2)
    assert statuses(await post(client, [item("a")])) == [201]
    assert statuses(await post(client, [item(id) for id in "bcdea"])) == [201, 503, 503, 503, 200]


async def test_full_idempotency_table_fails_only_its_items(client: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "IDEMPOTENCY_KEYS_MAX", 5)
    response = await post(client, [item(id) for id in "abcdef"], {"Idempotency-Key": "k"})
    assert statuses(response) == [201, 201, 201, 201, 503, 503]


async def test_repetition_with_an_idempotency_key_applies_only_the_missing_items(client: Any, registry: Any) -> None:
    items, key = [item(id, if_revision=0) for id in "abc"], {"Idempotency-Key": "k"}
    fail_after(registry, 3, OutcomeUnknown("timed out"))
    first = await post(client, items, key)
    assert first.status == 504
    del registry.write
    second = await post(client, items, key)
    assert statuses(second) == [201, 201, 201]
    assert (await post(client, items, key)).json == second.json
    assert second.revision == first.revision + 1


async def test_idempotency_key_cannot_be_reused_and_belongs_to_its_token(registry: Any) -> None:
    one, other = [await bearer(registry, name, "register") | {"Idempotency-Key": "k"} for name in ("one", "other")]
    async with serving(registry, "none") as client:
        assert statuses(await post(client, [item("a")], one)) == [201]
        assert (await post(client, [item("a"), item("b")], one)).status == 422
        assert (await client.request("PUT", "/api/v1/kv/x", b"", one)).status == 422
        assert statuses(await post(client, [item("a")], other)) == [200]
    assert registry.store.instance("default", "web", "b") is None


@pytest.mark.parametrize("error", [NotApplied("no leader"), Overloaded("queue full"), OutcomeUnknown("timed out")])
async def test_outage_ends_the_request(
    client: Any, registry: Any, monkeypatch: pytest.MonkeyPatch, error: RegistryError
) -> None:
    monkeypatch.setattr(registrations, "CHUNK_ITEMS", 2)
    attempts = fail_after(registry, 3, error)
    assert (await post(client, [item(id) for id in "abcdef"])).status == 504
    assert len(attempts) == 4
    response = await post(client, [item(id) for id in "def"])
    assert (response.status, response.json["type"]) == (error.status, error.type)
    assert error.detail in response.json["detail"]


async def test_response_waits_for_the_last_dns_change(client: Any, registry: Any) -> None:
    waits = []

    async def visible(result: Any, *, cluster: bool) -> tuple[bool, list[str]]:
        waits.append((result.revision, result.dns, cluster))
        return False, ["n2"]

    registry.visible = visible
    response = await post(client, [item("a"), item("b"), item("c", if_revision=7)], query="?visible=cluster")
    assert waits == [(response.revision, response.revision, True)]
    assert (response.headers["X-Registry-Visible"], response.headers["X-Registry-Missing"]) == ("false", "n2")
