"""User events of the Consul API."""

import asyncio
from typing import Any

import pytest

from discovery.base.command import Put
from harness.waiting import until


def index_of(id: str) -> str:
    """Compute the index of an event as Consul clients do to find their last event in a list."""
    digits = id.replace("-", "")
    return str(int(digits[:16], 16) ^ int(digits[16:], 16))


async def test_fired_event_is_listed_and_wakes_blocking_query(client: Any) -> None:
    await client.register_consul()
    index = (await client.request("GET", "/v1/event/list")).headers["X-Consul-Index"]
    assert index == "1"
    waiting = asyncio.create_task(client.request("GET", f"/v1/event/list?name=deploy&index={index}&wait=60s"))
    fired = (await client.request("PUT", "/v1/event/fire/deploy?service=web", b"42")).json
    assert (fired["Name"], fired["Payload"], fired["ServiceFilter"], fired["LTime"]) == ("deploy", "NDI=", "web", 1)
    assert (await waiting).json == [fired]
    assert (await client.request("PUT", "/v1/event/fire/other")).json["Payload"] is None
    assert [item["Name"] for item in (await client.request("GET", "/v1/event/list")).json] == ["deploy", "other"]


async def test_event_index_is_derived_from_last_event_id(client: Any) -> None:
    """With any other index, ``consul watch -type=event`` runs its handler again for all retained events."""
    ids = [(await client.request("PUT", f"/v1/event/fire/{name}")).json["ID"] for name in ("deploy", "other")]
    last, deployed = [await client.request("GET", f"/v1/event/list{query}") for query in ("", "?name=deploy")]
    assert [item.headers["X-Consul-Index"] for item in (last, deployed)] == [index_of(ids[1]), index_of(ids[0])]
    waiting = asyncio.create_task(
        client.request("GET", f"/v1/event/list?name=deploy&index={index_of(ids[0])}&wait=60s")
    )
    await until(lambda: client.server.app.long_polls.count)
    await client.request("PUT", "/v1/event/fire/other")
    ids.append((await client.request("PUT", "/v1/event/fire/deploy")).json["ID"])
    response = await waiting
    assert [item["ID"] for item in response.json] == [ids[0], ids[2]]
    assert response.headers["X-Consul-Index"] == index_of(ids[2])


async def test_invalid_event_record_is_ignored(client: Any, registry: Any) -> None:
    """Go clients panic on an event ID that is not a UUID."""
    await registry.write(Put("consul/event/001", b'{"id": "x", "name": "x", "number": 1}'))
    assert (await client.request("GET", "/v1/event/list")).json == []


async def test_most_recent_events_are_retained_in_order(client: Any) -> None:
    for number in range(300):
        await client.request("PUT", f"/v1/event/fire/e{number}")
    events = (await client.request("GET", "/v1/event/list")).json
    assert [item["LTime"] for item in events] == list(range(45, 301))
    fired = await asyncio.gather(*(client.request("PUT", "/v1/event/fire/last") for _ in range(20)))
    assert sorted(item.json["LTime"] for item in fired) == list(range(301, 321))


@pytest.mark.parametrize(
    ("path", "body", "status"),
    [("x" * 600, b"", 400), ("a%0A", b"", 400), ("a?node=" + "x" * 200, b"", 400), ("a", b"x" * 9000, 413)],
)
async def test_invalid_event_is_rejected(client: Any, registry: Any, path: str, body: bytes, status: int) -> None:
    index_before = registry.index
    assert (await client.request("PUT", f"/v1/event/fire/{path}", body)).status == status
    assert registry.index == index_before
