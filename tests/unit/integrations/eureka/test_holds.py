"""Eureka's status overrides as holds."""

import pytest

from discovery.base.command import Revoke
from tests.unit.api.agents.test_holds import DRAIN, edge, lose_hold, put_back, register_eureka, send, set_status, status

__all__ = ["edge"]


@pytest.mark.parametrize(
    ("heartbeat", "timestamp", "address", "expected"),
    [
        (None, 2000, "10.0.0.1", "ready"),
        (None, 1000, "10.0.0.2", "ready"),
        (2**50, 2**50, "10.0.0.1", "ready"),
        (None, 1000, "10.0.0.1", "draining"),
        (1000, 2000, "10.0.0.1", "draining"),
    ],
)
async def test_eureka_override_returns_only_with_its_process(
    client, edge, registry, heartbeat, timestamp, address, expected
):
    await register_eureka(edge)
    await send(client, "PUT", "/eureka/apps/WEB/web/status?value=OUT_OF_SERVICE")
    await registry.write(Revoke(registry.store.instance("default", "web", "web").lease))
    if heartbeat:
        assert (await edge.request("PUT", f"/eureka/apps/WEB/web?lastDirtyTimestamp={heartbeat}")).status == 404
    await register_eureka(edge, timestamp, address)
    assert await status(client) == expected


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
async def test_eureka_override_does_not_end_maintenance(client, edge, method):
    await register_eureka(edge)
    await set_status(client, "maintenance")
    await send(client, method, "/eureka/apps/WEB/web/status?value=UP")
    assert await status(client) == "maintenance"


@pytest.mark.parametrize(("timestamp", "expected"), [(1000, "draining"), (2000, "ready")])
async def test_lost_drain_reaches_only_the_same_eureka_process(client, edge, registry, timestamp, expected):
    entry = await lose_hold(client, edge, registry, DRAIN, "eureka")
    await register_eureka(client, timestamp)

    assert await put_back(client, registry, entry) == 200

    assert await status(client) == expected
