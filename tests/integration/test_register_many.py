"""``register_many`` of both clients against a real node."""

import asyncio
import inspect
from typing import Any

import pytest

from discovery.client import AsyncClient, Client, InvalidRequest, bulk
from harness.cluster.nodes import Node
from harness.waiting import eventually


async def done(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result


@pytest.mark.parametrize(("kind", "path"), [(Client, bulk.PATH), (AsyncClient, bulk.PATH), (Client, "/api/v1/unknown")])
async def test_group_is_registered_restored_and_removed(
    node: Node, kind: Any, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bulk, "PATH", path)  # an unknown path gets the response of an older node
    monkeypatch.setattr(bulk, "ITEMS_MAX", 2)
    base = "namespaces/default/services/web/instances"

    def stored() -> dict[str, Any]:
        return {item["id"]: item for item in node.request("GET", base).json()["instances"]}

    items = [{"service": "Web", "id": f"i{number}", "address": f"10.0.0.{number}", "port": 80} for number in range(4)]
    client = kind(node.url)
    try:
        group = await done(client.register_many([items[0], {"service": "web", "weight": -1}, *items[1:]], ttl=2))
        assert [type(error) for error in group.failures] == [InvalidRequest]
        assert [getattr(result, "id", None) for result in group.results] == ["i0", None, "i1", "i2", "i3"]
        assert sorted(node.query("web.default").addresses) == [item["address"] for item in items]

        node.request("PUT", f"{base}/i1/status", {"status": "draining"})
        node.request("PUT", f"{base}/i2", {"address": "10.9.9.9", "ttl": 600})
        assert node.request("DELETE", f"leases/{stored()['i0']['lease']['id']}").status == 204
        await asyncio.to_thread(eventually, lambda: len(stored()) == 4)
        assert (stored()["i1"]["status"], stored()["i2"]["addresses"]) == ("draining", ["10.9.9.9"])
    finally:
        await done(client.close())
    assert list(stored()) == ["i2"]
    for id in ("i1", "i2"):
        node.request("DELETE", f"{base}/{id}")
