"""User events of Consul's API."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest


def index_of(id: str) -> str:
    """As Consul's clients compute it, to find in a list what is new to them."""
    digits = id.replace("-", "")
    return str(int(digits[:16], 16) ^ int(digits[16:], 16))


async def test_an_event_is_listed_and_wakes_who_waits(client: Any) -> None:
    index = (await client.ask("GET", "/v1/event/list")).headers["X-Consul-Index"]
    assert index == "1"
    waiting = asyncio.create_task(client.ask("GET", f"/v1/event/list?name=deploy&index={index}&wait=60s"))
    fired = (await client.ask("PUT", "/v1/event/fire/deploy?service=web", b"42")).json
    assert (fired["Name"], fired["Payload"], fired["ServiceFilter"], fired["LTime"]) == ("deploy", "NDI=", "web", 1)
    assert (await waiting).json == [fired]
    assert (await client.ask("PUT", "/v1/event/fire/other")).json["Payload"] is None
    assert [one["Name"] for one in (await client.ask("GET", "/v1/event/list")).json] == ["deploy", "other"]


async def test_the_index_of_events_is_that_of_the_last_one(client: Any) -> None:
    ids = [(await client.ask("PUT", f"/v1/event/fire/{name}")).json["ID"] for name in ("deploy", "other")]
    last, deployed = [await client.ask("GET", f"/v1/event/list{query}") for query in ("", "?name=deploy")]
    assert [one.headers["X-Consul-Index"] for one in (last, deployed)] == [index_of(ids[1]), index_of(ids[0])]
    waiting = asyncio.create_task(client.ask("GET", f"/v1/event/list?name=deploy&index={index_of(ids[0])}&wait=60s"))
    while not client.server.errors.followers.count:
        await asyncio.sleep(0.002)
    await client.ask("PUT", "/v1/event/fire/other")
    ids.append((await client.ask("PUT", "/v1/event/fire/deploy")).json["ID"])
    answer = await waiting
    assert [one["ID"] for one in answer.json] == [ids[0], ids[2]]
    assert answer.headers["X-Consul-Index"] == index_of(ids[2])


async def test_what_others_put_where_events_are_is_none(client: Any) -> None:
    """Clients in Go panic at an id that is no UUID."""
    await client.ask("PUT", "/api/v1/kv/consul/event/001", b'{"id": "x", "name": "x", "number": 1}')
    assert (await client.ask("GET", "/v1/event/list")).json == []


async def test_the_last_events_are_kept_in_order(client: Any) -> None:
    for number in range(300):
        await client.ask("PUT", f"/v1/event/fire/e{number}")
    found = (await client.ask("GET", "/v1/event/list")).json
    assert [one["LTime"] for one in found] == list(range(45, 301))
    fired = await asyncio.gather(*(client.ask("PUT", "/v1/event/fire/last") for _ in range(20)))
    assert sorted(one.json["LTime"] for one in fired) == list(range(301, 321))


@pytest.mark.parametrize(
    ("path", "body", "status"),
    [("x" * 200, b"", 400), ("a%0A", b"", 400), ("a?node=" + "x" * 200, b"", 400), ("a", b"x" * 9000, 413)],
)
async def test_an_event_that_cannot_be_is_refused(
    client: Any, registry: Any, path: str, body: bytes, status: int
) -> None:
    written = registry.index
    assert (await client.ask("PUT", f"/v1/event/fire/{path}", body)).status == status
    assert registry.index == written
