"""The listeners (LDS) and clusters of gRPC clients without a proxy."""

from typing import Any

import pytest
from envoy.extensions.filters.network.http_connection_manager.v3.http_connection_manager_pb2 import (
    HttpConnectionManager,
)
from envoy.extensions.transport_sockets.tls.v3.tls_pb2 import UpstreamTlsContext

from discovery.base import limits
from discovery.base.model import Policy
from discovery.integrations.envoy import bootstrap
from discovery.integrations.envoy.endpoints.resources import split_prefix
from discovery.integrations.envoy.xds.messages import CLUSTER, ENDPOINTS, IDENTITY_KEY, LISTENER
from harness.waiting import until

TARGETS = {
    "web.default": "_proxyless.web.default",
    "web": "_proxyless.web.default",
    "Web.Default.svc.cluster.local.": "_proxyless.web.default",
    "web.default:50051": "_proxyless.web.default",
    "web.default:admin": "_proxyless._admin._tcp.web.default",
    "_admin._tcp.web.default": "_proxyless._admin._tcp.web.default",
    "_instances.web.default": "_proxyless._instances.web.default",
    "unknown.prod": "_proxyless.unknown.prod",
    "www.cluster.local:admin": "_proxyless._admin._tcp.web.default",
    "a.b.shop.cluster.local": "_proxyless.web.default",
    "a.db.shop.cluster.local": "_proxyless.db.default",
    "shop.cluster.local": "",
    "_admin._tcp.web.default:other": "",
    "..": "",
}


async def clusters(client: Any, *names: str) -> dict[str, str]:
    """Accept the next response, and return the cluster of each listener, or an empty string if it has no route."""
    response, result = await client.receive(), {}
    client.accept(response, *names)
    for name, listener in response.resources.items():
        hosts = HttpConnectionManager.FromString(listener.api_listener.api_listener.value).route_config.virtual_hosts
        result[name] = hosts[0].routes[0].route.cluster if hosts else ""
    return result


async def test_target_selects_cluster(xds: Any, services: Any) -> None:
    await services.configure("web", aliases=("www.cluster.local", "*.shop.cluster.local"))
    await services.configure("db", aliases=("*.db.shop.cluster.local",))
    client = await xds.envoy()
    client.send(LISTENER, *TARGETS)
    assert await clusters(client, *TARGETS) == TARGETS


@pytest.mark.parametrize("names", [(), ("*",), ("grpc/server?xds.resource.listening_address=0.0.0.0:9000",)])
async def test_wildcard_and_server_listeners_get_empty_list(xds: Any, services: Any, names: tuple[str, ...]) -> None:
    await services.put("web", "a")
    client = await xds.envoy()
    client.send(LISTENER, *names)
    assert await clusters(client, *names) == {}


async def test_listener_follows_alias_until_a_service_has_that_name(xds: Any, services: Any) -> None:
    name = "db.internal"
    client = await xds.envoy()
    client.send(LISTENER, name)
    assert await clusters(client, name) == {name: "_proxyless.db.internal"}
    await services.configure("web", aliases=(name,))
    assert await clusters(client, name) == {name: "_proxyless.web.default"}
    await services.put("db", "a", namespace="internal")
    assert await clusters(client, name) == {name: "_proxyless.db.internal"}
    await services.remove("db", "a", namespace="internal")
    assert await clusters(client, name) == {name: "_proxyless.web.default"}
    client.writer.close()
    await until(lambda: not xds.server.cache.subscription_count and not xds.server.cache.alias_subscribers)


async def test_listener_has_one_weighted_cluster_per_tag_with_a_share(xds: Any, services: Any) -> None:
    client = await xds.envoy()

    async def split(*shares: tuple[str, int]) -> dict[str, int]:
        await services.configure("web", policy=Policy(split=tuple(sorted(shares))))
        response = await client.receive()
        client.accept(response, "web:admin")
        manager = HttpConnectionManager.FromString(response.resources["web:admin"].api_listener.api_listener.value)
        action = manager.route_config.virtual_hosts[0].routes[0].route
        return {item.name: item.weight.value for item in action.weighted_clusters.clusters} or {action.cluster: 1}

    client.send(LISTENER, "web:admin")
    await clusters(client, "web:admin")
    v1, v2 = (f"_proxyless.{split_prefix(tag)}_admin._tcp.web.default" for tag in ("v1", "V.2"))
    assert await split(("v1", 9000), ("V.2", 1000), ("v3", 0)) == {v1: 9000, v2: 1000}
    assert await split(("V.2", 9999), ("v1", 1)) == {v1: 1, v2: 9999}
    assert await split(("v1", 10_000), ("V.2", 0)) == {"_proxyless._admin._tcp.web.default": 1}


async def test_listener_does_not_reveal_an_unreadable_service(xds_for: Any, services: Any) -> None:
    await services.configure("db", aliases=("db.cluster.local",))
    names = ("db.cluster.local", "db.default", "web.default")
    async with xds_for("read:default/web") as xds:
        client = await xds.envoy()
        client.send(LISTENER, *names)
        assert list((await clusters(client, *names)).values()) == ["", "", "_proxyless.web.default"]
        client.send(CLUSTER, "_proxyless.db.default", "_proxyless.web.default")
        assert set((await client.receive()).resources) == {"_proxyless.web.default"}


async def test_cluster_of_a_grpc_client_outlives_its_service(xds: Any, services: Any) -> None:
    client = await xds.envoy()
    client.send(CLUSTER, "_proxyless.web.default")
    response = await client.receive()
    assert set(response.resources) == {"_proxyless.web.default"}
    client.accept(response, "_proxyless.web.default")
    await services.put("web", "a")
    await services.remove("web", "a")
    assert await client.receives_nothing()


@pytest.mark.parametrize("split", ["", split_prefix("v1")])
@pytest.mark.parametrize(("user_agent", "nothing"), [("gRPC Java", [("127.0.0.1", 0)]), ("gRPC Go", []), ("envoy", [])])
async def test_only_java_gets_an_unreachable_endpoint_instead_of_none(
    xds: Any, services: Any, split: str, user_agent: str, nothing: list[tuple[str, int]]
) -> None:
    name, client = f"_proxyless.{split}web.default", await xds.envoy()

    async def endpoints() -> list[tuple[str, int]]:
        response = await client.receive()
        client.accept(response, name)
        return [(host, port) for _, host, port, _ in response.resources[name]]

    if split:
        await services.configure("web", policy=Policy(split=(("v1", 5000), ("v2", 5000))))
    client.send(ENDPOINTS, name, user_agent=user_agent)
    assert await endpoints() == nothing
    for withdraw in (services.drain, services.remove):
        await services.put("web", withdraw.__name__, tags=("v2",))
        assert await endpoints() == [("10.0.0.1", 80)]
        await withdraw("web", withdraw.__name__)
        assert await endpoints() == nothing


async def test_listeners_count_toward_the_subscription_limit(xds: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "XDS_FOLLOWED_MAX", 1)
    client = await xds.envoy()
    client.send(LISTENER, "web.default", "db.default")
    assert ((await client.end())["grpc-status"], xds.server.cache.subscription_count) == ("8", 0)


@pytest.mark.parametrize("has_identity", [True, False])
async def test_mesh_port_pins_the_server_for_a_client_with_an_identity(xds: Any, has_identity: bool) -> None:
    mesh = ["_proxyless._mesh-grpc._tcp.api.prod", f"_proxyless.{split_prefix('v1')}_mesh-grpc._tcp.api.prod"]
    client = await xds.envoy()
    client.send(CLUSTER, *mesh, "_proxyless._grpc._tcp.api.prod", metadata={IDENTITY_KEY: has_identity})
    clusters = (await client.receive()).resources
    sockets = {name: item.transport_socket for name, item in clusters.items() if item.HasField("transport_socket")}
    assert (len(clusters), sorted(sockets)) == (3, sorted(mesh) if has_identity else [])
    for socket in sockets.values():
        tls = UpstreamTlsContext.FromString(socket.typed_config.value).common_tls_context
        peer = tls.validation_context
        assert [match.exact for match in peer.match_subject_alt_names] == ["spiffe://discovery/ns/prod/sa/api"]
        providers = tls.tls_certificate_provider_instance, peer.ca_certificate_provider_instance
        assert [provider.instance_name for provider in providers] == [bootstrap.PROVIDER] * 2
