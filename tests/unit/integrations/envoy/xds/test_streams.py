"""xDS streams: which updates are sent and when, and the effects of ACK and NACK."""

import asyncio
import logging
from typing import Any

import pytest

from discovery.base import limits
from discovery.base.command import DropToken, PutToken, Register, SetService, StartHistory
from discovery.base.credentials import tokens
from discovery.base.model import DEFAULTS_SERVICE, Port, Service, Token
from discovery.cluster.store import Store
from discovery.integrations.envoy.xds import server
from discovery.integrations.envoy.xds.messages import CLUSTER, ENDPOINTS
from discovery.integrations.envoy.xds.resource_cache import Resource
from harness.fakes.container_hosts import DOCKER, container, host
from harness.waiting import until

HEALTHY, UNHEALTHY, DRAINING = 1, 2, 3


async def test_endpoints_are_sent_initially_and_on_every_change(xds: Any, services: Any) -> None:
    await services.put("web", "a")
    envoy = await xds.envoy()
    envoy.send(ENDPOINTS, "web.default", "db.default")
    first = await envoy.receive()
    assert (first.type_url, first.nonce, first.node) == (ENDPOINTS, "1", "n1")
    assert first.resources == {"web.default": [(0, "10.0.0.1", 80, HEALTHY)], "db.default": []}
    envoy.accept(first, "web.default", "db.default")
    await services.drain("web", "a")
    second = await envoy.receive()
    assert second.resources == {"web.default": [(0, "10.0.0.1", 80, DRAINING)]}, "only changed resources are sent"
    assert second.version != first.version
    envoy.accept(second, "web.default", "db.default")
    await services.remove("web", "a")
    assert (await envoy.receive()).resources == {"web.default": []}


async def test_changed_service_settings_are_sent(xds: Any, services: Any) -> None:
    await services.put("web", "a", status="not_ready")
    envoy = await xds.envoy()
    envoy.send(ENDPOINTS, "web.default")
    response = await envoy.receive()
    steps: list[tuple[dict[str, Any], list[object]]] = [
        ({"type": "virtual", "virtual_ips": ("10.9.0.1",), "ports": (Port(None, 81),)}, [(0, "10.9.0.1", 81, HEALTHY)]),
        ({"type": "virtual", "virtual_ips": ("10.9.0.2",), "ports": (Port(None, 82),)}, [(0, "10.9.0.2", 82, HEALTHY)]),
        ({"publish_not_ready": True}, [(0, "10.0.0.1", 80, HEALTHY)]),
        ({}, [(0, "10.0.0.1", 80, UNHEALTHY)]),
    ]
    for settings, endpoints in steps:
        envoy.accept(response, "web.default")
        await services.registry.write(SetService(Service("default", "web", **settings)))
        response = await envoy.receive()
        assert response.resources == {"web.default": endpoints}


@pytest.mark.parametrize("names", [(), ("web.default",)])
@pytest.mark.parametrize(
    "kind",
    [
        "config.route.v3.RouteConfiguration",
        "extensions.transport_sockets.tls.v3.Secret",
    ],
)
async def test_type_without_resources_gets_empty_list_and_stream_continues(
    xds: Any, kind: str, names: tuple[str, ...], caplog: pytest.LogCaptureFixture
) -> None:
    type_url = f"type.googleapis.com/envoy.{kind}"
    envoy = await xds.envoy()
    envoy.send(type_url, *names)
    response = await envoy.receive()
    assert (response.type_url, response.resources) == (type_url, {})
    envoy.accept(response, *names)
    assert await envoy.receives_nothing()
    envoy.send(ENDPOINTS, "web.default")
    assert (await envoy.receive()).resources == {"web.default": []}
    assert caplog.text.count("which this server does not provide") == len(names)


@pytest.mark.parametrize(
    "method", ["listener.v3.ListenerDiscoveryService/StreamListeners", "route.v3.RouteDiscoveryService/StreamRoutes"]
)
async def test_listener_and_route_streams_get_empty_list(xds: Any, method: str) -> None:
    envoy = await xds.envoy(f"/envoy.service.{method}")
    envoy.send("")
    response = await envoy.receive()
    envoy.accept(response)
    assert (response.resources, await envoy.receives_nothing(), envoy.ended) == ({}, True, False)


async def test_unknown_type_ends_the_stream(xds: Any) -> None:
    envoy = await xds.envoy()
    envoy.send("type.googleapis.com/envoy.api.v2.Cluster")
    assert ((await envoy.end())["grpc-status"], xds.server.responses) == ("3", {})


async def test_change_to_other_service_sends_nothing(xds: Any, services: Any) -> None:
    envoy = await xds.envoy()
    envoy.send(ENDPOINTS, "web.default")
    envoy.accept(await envoy.receive(), "web.default")
    await services.put("db", "a")
    assert await envoy.receives_nothing()


async def test_concurrent_subscribers_share_one_encoding(xds: Any, services: Any) -> None:
    await services.put("web", "a")
    cache = xds.server.cache
    resource = Resource("web.default", cache.parse("web.default"))
    async with cache._encoding:
        pending = asyncio.gather(cache.endpoints(resource), cache.endpoints(resource))
        await asyncio.sleep(0)
    first, second = await pending
    assert first is second


async def test_one_response_is_in_flight_and_next_has_latest_state(xds: Any, services: Any) -> None:
    envoy = await xds.envoy()
    envoy.send(ENDPOINTS, "web.default")
    first = await envoy.receive()
    for number in range(1, 6):
        await services.put("web", "a", f"10.0.0.{number}")
    assert await envoy.receives_nothing()
    envoy.accept(first, "web.default")
    assert (await envoy.receive()).resources == {"web.default": [(0, "10.0.0.5", 80, HEALTHY)]}


async def test_resource_that_changes_while_a_response_is_built_goes_into_the_next(
    xds: Any, services: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If a response had both versions, Envoy would keep the first."""
    encode_endpoints = xds.server.cache.endpoints

    async def change_web_meanwhile(resource: Resource) -> Any:
        if resource.name == "db.default":
            await services.put("web", "a")
            await asyncio.sleep(0)
        return await encode_endpoints(resource)

    monkeypatch.setattr(xds.server.cache, "endpoints", change_web_meanwhile)
    envoy = await xds.envoy()
    envoy.send(ENDPOINTS, "web.default", "db.default")
    first = await envoy.receive()
    assert first.resources == {"web.default": [], "db.default": []}
    envoy.accept(first, "web.default", "db.default")
    assert (await envoy.receive()).resources == {"web.default": [(0, "10.0.0.1", 80, HEALTHY)]}


async def test_nack_is_logged_and_response_is_not_repeated(
    xds: Any, services: Any, caplog: pytest.LogCaptureFixture
) -> None:
    envoy = await xds.envoy()
    envoy.send(ENDPOINTS, "web.default", node="edge-7")
    first = await envoy.receive()
    with caplog.at_level(logging.WARNING):
        envoy.send(ENDPOINTS, "web.default", nonce=first.nonce, error="malformed IP address: x")
        assert await envoy.receives_nothing()
    [message] = [
        record.getMessage() for record in caplog.records if record.name.startswith("discovery.integrations.envoy.xds")
    ]
    assert "edge-7" in message
    assert "ClusterLoadAssignment" in message
    assert "malformed IP address" in message
    assert xds.server.rejections == {ENDPOINTS: 1}
    await services.put("web", "a")
    assert (await envoy.receive()).resources == {"web.default": [(0, "10.0.0.1", 80, HEALTHY)]}


async def test_rejected_resources_are_resent_one_at_a_time(xds: Any, services: Any) -> None:
    """One service that the client rejects must not hold back the others."""
    names = ["bad.default", "db.default", "web.default"]
    envoy = await xds.envoy()
    envoy.send(ENDPOINTS, *names)
    batches = []
    for _ in range(4):
        response = await envoy.receive()
        batches.append(list(response.resources))
        if "bad.default" in response.resources:
            envoy.send(ENDPOINTS, *names, nonce=response.nonce, error="bad.default is bad")
        else:
            envoy.accept(response, *names)
    assert batches == [names, *([name] for name in names)]
    assert await envoy.receives_nothing()
    await services.put("bad", "a")
    await services.put("web", "a")
    response = await envoy.receive()
    assert list(response.resources) == ["bad.default"], "a rejected resource is still sent alone"
    envoy.send(ENDPOINTS, *names, nonce=response.nonce, error="bad.default is bad")
    assert list((await envoy.receive()).resources) == ["web.default"]


async def test_subscription_follows_changed_resource_names(xds: Any, services: Any) -> None:
    envoy = await xds.envoy()
    envoy.send(ENDPOINTS, "web.default")
    first = await envoy.receive()
    envoy.accept(first, "web.default")
    envoy.accept(first, "db.default")
    second = await envoy.receive()
    assert second.resources == {"db.default": []}
    envoy.accept(second, "db.default")
    await services.put("web", "a")
    assert await envoy.receives_nothing()
    envoy.accept(second, "web.default")
    assert (await envoy.receive()).resources == {"web.default": [(0, "10.0.0.1", 80, HEALTHY)]}


async def test_request_with_stale_nonce_is_ignored(xds: Any, services: Any) -> None:
    envoy = await xds.envoy()
    envoy.send(ENDPOINTS, "web.default")
    first = await envoy.receive()
    envoy.accept(first, "web.default")
    await services.put("web", "a")
    second = await envoy.receive()
    envoy.accept(first, "web.default", "db.default")
    assert await envoy.receives_nothing()
    envoy.accept(second, "web.default", "db.default")
    assert (await envoy.receive()).resources == {"db.default": []}


async def test_repeated_request_resends_resources(xds: Any) -> None:
    """Envoy repeats its request after it recreates a cluster, which has no endpoints until a response arrives."""
    envoy = await xds.envoy()
    envoy.send(ENDPOINTS, "web.default")
    first = await envoy.receive()
    envoy.accept(first, "web.default")
    envoy.accept(first, "web.default")
    assert (await envoy.receive()).resources == {"web.default": []}


async def test_version_depends_only_on_content(xds: Any, services: Any) -> None:
    for name in ("web", "db"):
        await services.put(name, "a")
    stepwise, at_once = await xds.envoy(), await xds.envoy()
    stepwise.send(ENDPOINTS, "web.default")
    first = await stepwise.receive()
    stepwise.accept(first, "web.default", "db.default")
    at_once.send(ENDPOINTS, "db.default", "web.default", version=first.version)
    assert (await stepwise.receive()).version == (await at_once.receive()).version != first.version


async def test_wildcard_sends_one_cluster_per_non_external_service(xds: Any, services: Any) -> None:
    await services.registry.write(SetService(Service("default", "far", type="external", external_name="x.example")))
    await services.put("web", "a")
    envoy = await xds.envoy()
    envoy.send(CLUSTER)
    first = await envoy.receive()
    assert set(first.resources) == {"web.default"}
    envoy.accept(first)
    await services.put("web", "b", "10.0.0.2")
    assert await envoy.receives_nothing(), "an endpoint change does not affect the clusters"
    await services.put("db", "a")
    second = await envoy.receive()
    assert set(second.resources) == {"web.default", "db.default"}
    envoy.accept(second)
    await services.remove("db", "a")
    third = await envoy.receive()
    assert (set(third.resources), third.version) == ({"web.default"}, first.version)


async def test_clusters_can_be_requested_by_name(xds: Any, services: Any) -> None:
    for name in ("web", "db"):
        await services.put(name, "a")
    envoy = await xds.envoy()
    names = ("_http._tcp.web.default", "nothing.default", "no name")
    envoy.send(CLUSTER, *names)
    first = await envoy.receive()
    assert set(first.resources) == {"_http._tcp.web.default"}
    envoy.accept(first, *names)
    await services.put("nothing", "a")
    second = await envoy.receive()
    assert set(second.resources) == {"_http._tcp.web.default", "nothing.default"}
    envoy.accept(second)
    assert (await envoy.receive()).resources == {}, "an empty list after named clusters is not a wildcard"


async def test_single_type_stream_has_default_type_and_rejects_others(xds: Any) -> None:
    path = next(path for path, type_url in server.METHODS.items() if type_url == ENDPOINTS)
    envoy = await xds.envoy(path)
    envoy.send("", "web.default")
    assert (await envoy.receive()).type_url == ENDPOINTS
    envoy.send(CLUSTER)
    trailers = await envoy.end()
    assert trailers["grpc-status"] == "3"
    assert ENDPOINTS in trailers["grpc-message"]


async def test_node_without_history_sends_nothing(xds: Any, registry: Any) -> None:
    store, registry.store = registry.store, Store()
    envoy = await xds.envoy()
    envoy.send(CLUSTER)
    envoy.send(ENDPOINTS, "web.default")
    assert await envoy.receives_nothing()
    registry.store = store
    registry.waiting.replaced()
    assert {(await envoy.receive()).type_url for _ in range(2)} == {CLUSTER, ENDPOINTS}


async def test_replaced_store_sends_only_differences(xds: Any, registry: Any, services: Any) -> None:
    await services.put("web", "a")
    envoy = await xds.envoy()
    names = ("web.default", "db.default")
    envoy.send(ENDPOINTS, *names)
    envoy.accept(await envoy.receive(), *names)
    envoy.send(CLUSTER)
    envoy.accept(await envoy.receive())
    registry.store = Store()
    registry.apply(StartHistory("h2"))
    registry.waiting.replaced()
    responses = [await envoy.receive() for _ in range(2)]
    assert {response.type_url: response.resources for response in responses} == {
        CLUSTER: {},
        ENDPOINTS: {"web.default": []},
    }


async def test_invalid_name_does_not_affect_other_names(xds: Any, caplog: pytest.LogCaptureFixture) -> None:
    envoy = await xds.envoy()
    envoy.send(ENDPOINTS, "web", "web.default")
    assert set((await envoy.receive()).resources) == {"web.default"}
    assert "'web': the name must be SERVICE.NAMESPACE" in caplog.text


async def test_client_receives_only_readable_services(xds_for: Any, services: Any, caplog: Any) -> None:
    for name in ("web", "db"):
        await services.put(name, "a")
    async with xds_for("read:default/web") as xds:
        envoy = await xds.envoy()
        envoy.send(CLUSTER)
        envoy.accept(await envoy.receive(), "db.default", "web.default")
        named = await envoy.receive()
        envoy.send(ENDPOINTS, "db.default", "web.default")
        endpoints = await envoy.receive()
    assert set(named.resources) == set(endpoints.resources) == {"web.default"}
    assert "'db.default': the client lacks permission" in caplog.text


async def test_client_without_read_permission_is_rejected(xds_for: Any) -> None:
    async with xds_for("") as xds:
        envoy = await xds.envoy()
        envoy.send(CLUSTER)
        trailers = await envoy.end()
    assert (trailers["grpc-status"], "a token with permission to read" in trailers["grpc-message"]) == ("16", True)


async def test_token_authenticates_stream_and_revocation_ends_it(xds_for: Any, services: Any) -> None:
    text, token = tokens.generate("envoys", ("read:default/web",))
    await services.registry.write(PutToken(token))
    async with xds_for("") as xds:
        stranger, envoy = await xds.connect(), await xds.connect()
        stranger.open(authorization=f"Bearer {text}x")
        assert (await stranger.end())["grpc-status"] == "16"
        envoy.open(authorization=f"Bearer {text}")
        envoy.send(ENDPOINTS, "web.default", "db.default")
        assert set((await envoy.receive()).resources) == {"web.default"}
        await services.registry.write(DropToken("envoys"))
        trailers = await envoy.end()
    assert (trailers["grpc-status"], "revoked" in trailers["grpc-message"]) == ("16", True)


async def test_imported_secret_authenticates_stream(xds_for: Any, services: Any) -> None:
    secret = "6a1253d2-1785-24fd-91c2-f8e78c745511"
    await services.registry.write(PutToken(Token("imported", tokens.imported_digest(secret), ("read:default/web",))))
    async with xds_for("") as xds:
        envoy = await xds.connect()
        envoy.open(authorization=f"Bearer {secret}")
        envoy.send(ENDPOINTS, "web.default", "db.default")
        assert set((await envoy.receive()).resources) == {"web.default"}


async def test_token_in_node_metadata_authenticates_stream(xds_for: Any, services: Any) -> None:
    text, token = tokens.generate("clients", ("read:default/web",))
    await services.registry.write(PutToken(token))
    async with xds_for("") as xds:
        stranger, client = await xds.envoy(), await xds.envoy()
        stranger.send(ENDPOINTS, "web.default", metadata={"discovery.token": f"{text}x"})
        assert ((await stranger.end())["grpc-status"], stranger.data) == ("16", b"")
        client.send(ENDPOINTS, "web.default", "db.default", metadata={"discovery.token": text})
        assert set((await client.receive()).resources) == {"web.default"}
        await services.registry.write(DropToken("clients"))
        assert (await client.end())["grpc-status"] == "16"


async def test_unauthenticated_streams_leave_buffer_space_for_the_others(
    xds_for: Any, services: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "XDS_UNREAD_BYTES_MAX", 4_000)
    text, token = tokens.generate("clients", ("read",))
    await services.registry.write(PutToken(token))
    async with xds_for("") as xds:
        client = await xds.envoy()
        client.send(ENDPOINTS, "web.default", metadata={"discovery.token": text})
        response = await client.receive()
        for _ in range(4):
            stranger = await xds.envoy()
            stranger.raw(b"\0" + (5_000).to_bytes(4) + bytes(995))
            assert await stranger.receives_nothing()
        client.accept(response, "web.default", "db.default")
        assert set((await client.receive()).resources) == {"db.default"}


async def test_token_in_node_metadata_is_never_logged_or_returned(
    xds_for: Any, services: Any, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG")
    text, token = tokens.generate("clients", ("read",))
    await services.registry.write(PutToken(token))
    async with xds_for("") as xds:
        for value, status in ((text, "3"), (f"{text}\u00e9\n", "16"), ([text], "16")):
            client = await xds.envoy()
            client.send("unknown", metadata={"discovery.token": value})
            assert (await client.end())["grpc-status"] == status
            assert text.partition(".")[2] not in f"{client.trailers}{caplog.text}"


async def test_silent_stream_without_token_is_rejected(xds_for: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "HTTP_HANDSHAKE_S_MAX", 0.01)
    async with xds_for("") as xds:
        assert (await (await xds.envoy()).end())["grpc-status"] == "16"


async def test_large_update_is_split_into_several_responses(
    xds: Any, services: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "XDS_RESPONSE_BYTES", 1_000)
    names = [f"s{number}.default" for number in range(60)]
    envoy = await xds.envoy()
    envoy.send(ENDPOINTS, *names)
    received: list[str] = []
    while len(received) < len(names):
        response = await envoy.receive()
        received += response.resources
        envoy.accept(response, *names)
    assert (sorted(received), int(response.nonce) > 2) == (sorted(names), True)


async def test_stream_without_ack_times_out(xds: Any) -> None:
    envoy = await xds.envoy()
    envoy.send(ENDPOINTS, "web.default")
    await envoy.receive()
    xds.now += limits.XDS_ANSWER_S_MAX
    trailers = await envoy.end()
    assert (trailers["grpc-status"], "no ACK or NACK" in trailers["grpc-message"]) == ("8", True)
    assert xds.server.ends == {"slow_reader": 1}
    assert xds.server.cache.subscription_count == 0


async def test_stream_times_out_while_response_is_partly_sent(xds: Any, services: Any) -> None:
    for number in range(800):
        await services.put(
            "web", f"i{number}", f"10.0.{number // 200}.{number % 200}", hostname=f"{number}".rjust(60, "h")
        )
    envoy = await xds.envoy()
    envoy.reading = False
    envoy.send(ENDPOINTS, "web.default")
    while len(envoy.data) < 65_535:  # the initial flow control window
        await envoy.read_frames()
    assert await envoy.receives_nothing()
    xds.now += limits.XDS_ANSWER_S_MAX
    assert (await envoy.end())["grpc-status"] == "8"


async def test_stale_node_ends_streams_but_serves_new_ones(xds: Any, registry: Any) -> None:
    envoy = await xds.envoy()
    envoy.send(ENDPOINTS, "web.default")
    envoy.accept(await envoy.receive(), "web.default")
    registry.stale_ms = int(limits.XDS_STALE_S_MAX * 1000)
    xds.now += limits.XDS_STALE_S_MAX
    trailers = await envoy.end()
    assert (trailers["grpc-status"], "may be stale" in trailers["grpc-message"]) == ("14", True)
    fresh = await xds.envoy()
    fresh.send(ENDPOINTS, "web.default")
    assert (await fresh.receive()).resources == {"web.default": []}


@pytest.mark.parametrize("type_url", [CLUSTER, ENDPOINTS])
async def test_stale_node_rejects_client_that_has_a_version(
    xds: Any, registry: Any, services: Any, type_url: str
) -> None:
    """The client's state from another node may be newer than that of a node without a leader."""
    await services.put("web", "a")
    registry.stale_ms = int(limits.XDS_STALE_S_MAX * 1000)
    envoy = await xds.envoy()
    envoy.send(type_url, "web.default", version="00000000000000aa")
    assert (await envoy.end())["grpc-status"] == "14"
    assert (envoy.data, xds.server.ends) == (b"", {"stale": 1})
    fresh = await xds.envoy()
    fresh.send(type_url, "web.default")
    assert "web.default" in (await fresh.receive()).resources


async def test_removed_host_ends_and_refuses_streams(xds: Any, registry: Any) -> None:
    envoy = await xds.envoy()
    envoy.send(ENDPOINTS, "web.default")
    await envoy.receive()
    registry.removal = "removed"
    for client in (envoy, await xds.envoy()):
        trailers = await client.end()
        assert (trailers["grpc-status"], trailers["grpc-message"]) == ("14", "removed")


async def test_shutdown_ends_streams_with_unavailable(xds: Any) -> None:
    envoy = await xds.envoy()
    envoy.send(ENDPOINTS, "web.default")
    await envoy.receive()
    await xds.server.stop()
    assert (await envoy.end())["grpc-status"] == "14"


async def test_disconnect_releases_stream_and_subscriptions(xds: Any) -> None:
    envoy = await xds.envoy()
    envoy.send(ENDPOINTS, "web.default")
    envoy.send(CLUSTER)
    await envoy.receive()
    assert (xds.server.stream_count, xds.server.connection_count, xds.server.cache.subscription_count) == (1, 1, 1)
    envoy.writer.close()
    server = xds.server
    await until(lambda: server.stream_count == server.connection_count == server.cache.subscription_count == 0)
    assert xds.server.unread_bytes == 0


async def test_endpoints_follow_the_network_of_the_clients_host(xds, registry):
    spec = container("a", "h1", "172.17.0.2", cluster_address="10.210.1.2")
    await registry.write(Register(spec, True, None, True, 0, 0, 0))
    xds.server.agents.set_own(host(2, DOCKER))
    envoy = await xds.envoy()
    envoy.send(ENDPOINTS, "web.default")
    first = await envoy.receive()
    assert first.resources == {"web.default": []}
    envoy.accept(first, "web.default")
    xds.server.agents.set_own(host(2, DOCKER, has_overlay=True))
    assert (await envoy.receive()).resources == {"web.default": [(0, "10.210.1.2", 80, HEALTHY)]}


async def test_endpoints_follow_the_silent_peers_of_the_clients_host(xds, registry):
    for number, id in enumerate("ab", 1):
        spec = container(id, f"h{number}", "172.17.0.2", cluster_address=f"10.210.{number}.2")
        await registry.write(Register(spec, True, None, True, 0, 0, 0))
    xds.server.agents.set_own(host(3, DOCKER, has_overlay=True))
    envoy = await xds.envoy()
    envoy.send(ENDPOINTS, "web.default")

    async def preferred():
        response = await envoy.receive()
        envoy.accept(response, "web.default")
        endpoints = response.resources["web.default"]
        return sorted(address for priority, address, _, health in endpoints if (priority, health) == (0, HEALTHY))

    assert await preferred() == ["10.210.1.2", "10.210.2.2"]
    xds.server.agents.set_own(host(3, DOCKER, has_overlay=True, silent_peers=("h1",)))
    assert await preferred() == ["10.210.2.2"]
    await registry.write(SetService(Service(*DEFAULTS_SERVICE, min_healthy_ppm=900_000)))
    assert await preferred() == ["10.210.1.2", "10.210.2.2"]
