"""A node without the cluster's state never responds from its empty store."""

from __future__ import annotations

import asyncio
from typing import Any

from discovery.store import Store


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
