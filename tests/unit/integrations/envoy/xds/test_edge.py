"""The xDS server of an edge: missing, replaced and stale state, and the access rules that it inherits."""

import socket
from collections.abc import AsyncIterator
from typing import Any

import pytest

from discovery.api import auth
from discovery.base.command import PutToken
from discovery.base.config.schema import Config, Http
from discovery.base.credentials import tokens
from discovery.base.traffic.selection import Position
from discovery.cluster.feed.server import FeedHub
from discovery.daemon.edge.replica import Replica
from discovery.integrations.envoy import edge as edge_xds
from discovery.integrations.envoy.xds.messages import CLUSTER, ENDPOINTS

HEALTHY = 1
UNAUTHENTICATED = "16"


@pytest.fixture
async def replica(xds: Any) -> AsyncIterator[Replica]:
    """An edge without state. The clients of ``xds`` connect to it."""
    replica = Replica("e1", FeedHub())
    server = edge_xds.create(replica, Config(http=Http(anonymous="inherit")), None, Position("e1", "eu/a"))
    bound = socket.create_server(("127.0.0.1", 0))
    xds.port = bound.getsockname()[1]
    await server.start([bound])
    yield replica
    await server.stop()


@pytest.mark.parametrize("type_url", [CLUSTER, ENDPOINTS])
async def test_edge_sends_nothing_until_it_has_a_state(
    xds: Any, replica: Replica, services: Any, type_url: str
) -> None:
    envoy = await xds.envoy()
    envoy.send(type_url, "web.default")
    assert await envoy.receives_nothing()
    await services.put("web", "a")
    replica.install(services.registry.store)
    assert (await envoy.receive()).resources["web.default"]


async def test_stale_edge_serves_returning_clients_and_then_a_new_state(
    xds: Any, replica: Replica, services: Any
) -> None:
    await services.put("web", "a")
    replica.install(services.registry.store, age_s=3600)
    envoy = await xds.envoy()
    envoy.send(ENDPOINTS, "web.default", version="00000000000000aa")
    first = await envoy.receive()
    assert first.resources == {"web.default": [(0, "10.0.0.1", 80, HEALTHY)]}
    envoy.accept(first, "web.default")

    restored = type(services)(type(services.registry)())
    await restored.put("web", "a", "10.0.0.2")
    replica.install(restored.registry.store)
    assert (await envoy.receive()).resources == {"web.default": [(0, "10.0.0.2", 80, HEALTHY)]}


async def test_edge_requires_a_token_once_its_cluster_does(
    xds: Any, replica: Replica, services: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(auth, "RECHECK_INTERVAL_S", 0.01)
    text, token = tokens.generate("proxy", ("read:default/web",))
    await services.registry.write(PutToken(token))
    await services.put("web", "a")
    await services.put("db", "a")
    replica.install(services.registry.store)
    early = await xds.envoy()
    early.send(CLUSTER)
    assert set((await early.receive()).resources) == {"web.default", "db.default"}

    replica.anonymous = "none"
    late = await xds.envoy()
    late.send(CLUSTER)
    for anonymous in (early, late):
        assert (await anonymous.end())["grpc-status"] == UNAUTHENTICATED
    assert late.data == b""
    authorized = await xds.connect()
    authorized.open(authorization=f"Bearer {text}")
    authorized.send(CLUSTER)
    assert set((await authorized.receive()).resources) == {"web.default"}
