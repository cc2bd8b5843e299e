"""A node without the cluster's state never responds from its empty store."""

import asyncio
from typing import Any

from discovery.cluster.store import Store


async def test_requests_are_rejected_until_the_state_arrives(client: Any, registry: Any) -> None:
    registry.store = Store()
    paths = ["/api/v1/kv/a", "/api/v1/namespaces", "/api/v1/snapshot", "/v1/health/service/web", "/v1/kv/a"]
    responses = await asyncio.gather(
        client.request("PUT", paths[0], b"1"), *(client.request("GET", path) for path in paths)
    )
    assert {response.status for response in responses} == {503}
    assert registry.store.revision == 0
    for path in ("/healthz", "/api/v1/cluster", "/v1/status/leader"):
        assert (await client.request("GET", path)).status == 200


async def test_request_that_waits_for_the_state_is_served_when_it_arrives(client: Any, registry: Any) -> None:
    state, registry.store = registry.store, Store()
    registry.waiting.has_state.clear()
    request = asyncio.create_task(client.request("GET", "/api/v1/namespaces"))
    await asyncio.sleep(0.1)
    assert not request.done()

    registry.store = state
    registry.waiting.replaced()
    async with asyncio.timeout(0.5):
        assert (await request).status == 200
