"""Envoy's routes (RDS): the domains and clusters of each service, and when they are sent."""

import random
from typing import Any

import pytest
from envoy.config.route.v3.route_pb2 import RouteConfiguration
from envoy.extensions.upstreams.http.v3.http_protocol_options_pb2 import HttpProtocolOptions

from discovery.base.command import DeleteService, StartHistory
from discovery.base.model import Port
from discovery.base.traffic.hosts import HostNetwork, NetworkedHost
from discovery.cluster.registry.agent_directory import AgentDirectory
from discovery.cluster.store import Store
from discovery.host.agent.view import HostView
from discovery.integrations.envoy.xds.messages import CLUSTER, ROUTES
from discovery.integrations.envoy.xds.routes import Destination, RouteTable

WEB_NAMES = ["web.default", "web.default.svc", "web.default.svc.cluster.local"]
USES_ROUTES = {"discovery.routes": True}


class Routes:
    """A client that subscribes to the route configuration."""

    def __init__(self, envoy: Any) -> None:
        self.envoy = envoy
        envoy.send(ROUTES, "discovery")

    async def next(self) -> dict[str, tuple[list[str], list[str]]]:
        """Accept the next response, and return the domains and the clusters of each virtual host."""
        response = await self.envoy.receive()
        self.envoy.accept(response, "discovery")
        return {
            host.name: (list(host.domains), [route.route.cluster for route in host.routes])
            for host in response.resources["discovery"].virtual_hosts
        }


async def test_routes_follow_services_and_aliases(xds: Any, services: Any) -> None:
    routes = Routes(await xds.envoy())
    assert await routes.next() == {}
    await services.put("web", "a")
    assert await routes.next() == {"web.default": (WEB_NAMES, ["web.default"])}
    aliases = ("www.cluster.local", "*.shop.cluster.local")
    await services.configure("web", aliases=aliases)
    assert await routes.next() == {"web.default": ([*WEB_NAMES, *aliases], ["web.default"])}
    await services.remove("web", "a")
    await services.registry.write(DeleteService("default", "web"))
    assert await routes.next() == {}


async def test_names_of_an_external_service_do_not_fall_to_a_wildcard(xds: Any, services: Any) -> None:
    await services.configure("web", type="external", external_name="x.example", aliases=("www.shop.cluster.local",))
    assert await Routes(await xds.envoy()).next() == {"web.default": ([*WEB_NAMES, "www.shop.cluster.local"], [])}


async def test_api_of_the_nodes_has_no_route(xds: Any, services: Any) -> None:
    """A node would take the clients of an Envoy on its host for local ones."""
    await services.put("discovery", "n1", namespace="system")
    assert (await Routes(await xds.envoy()).next())["discovery.system"][1] == []


async def test_instance_change_does_not_encode_or_send_routes(
    xds: Any, services: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    await services.put("web", "a")
    routes = Routes(await xds.envoy())
    await routes.next()
    encoded: list[object] = []
    monkeypatch.setattr(RouteTable, "_encode", lambda _, service: encoded.append(service))
    await services.put("web", "b", "10.0.0.2")
    await services.drain("web", "a")
    await services.remove("web", "a")
    assert await routes.envoy.receives_nothing()
    assert encoded == []


async def test_grpc_route_exists_while_an_instance_has_a_grpc_port(xds: Any, services: Any) -> None:
    await services.put("web", "a")
    await services.put("web", "b", port="grpc")
    routes = Routes(await xds.envoy())
    assert (await routes.next())["web.default"][1] == ["_grpc._tcp.web.default", "web.default"]
    await services.put("web", "c", port="grpc")
    await services.remove("web", "b")
    assert await routes.envoy.receives_nothing()
    await services.put("web", "c")
    assert (await routes.next())["web.default"][1] == ["web.default"]
    await services.configure("web", type="virtual", virtual_ips=("10.9.0.1",), ports=(Port("grpc", 81),))
    assert (await routes.next())["web.default"][1] == ["_grpc._tcp.web.default", "web.default"]


async def test_routes_of_a_local_client_follow_the_view_of_its_host(xds: Any, services: Any) -> None:
    await services.put("web", "a")
    await services.put("web", "b", port="grpc")
    AgentDirectory.of(services.registry).set_own(NetworkedHost("n1", "10.0.0.1", HostNetwork()))
    view = HostView.of(services.registry)
    routes = Routes(await xds.envoy())
    stored = await routes.next()

    view.show({("default", "web", "b"): None})
    assert (await routes.next())["web.default"][1] == ["web.default"]
    view.show({("default", "web", "a"): None, ("default", "web", "b"): None})
    assert await routes.next() == {}
    view.show({})
    assert await routes.next() == stored


def http_options(cluster: Any) -> Any:
    [packed] = cluster.typed_extension_protocol_options.values()
    return HttpProtocolOptions.FromString(packed.value)


async def test_grpc_clusters_are_sent_only_on_request(xds: Any, services: Any) -> None:
    await services.put("web", "a")
    plain, routing = await xds.envoy(), await xds.envoy()
    plain.send(CLUSTER)
    routing.send(CLUSTER, metadata=USES_ROUTES)
    for envoy in (plain, routing):
        response = await envoy.receive()
        assert set(response.resources) == {"web.default"}
        envoy.accept(response)
    await services.put("web", "b", port="grpc")
    clusters = (await routing.receive()).resources
    assert set(clusters) == {"web.default", "_grpc._tcp.web.default"}
    web, grpc = http_options(clusters["web.default"]), http_options(clusters["_grpc._tcp.web.default"])
    assert web.explicit_http_config.HasField("http_protocol_options")
    assert web.common_http_protocol_options.idle_timeout.seconds == 1
    assert grpc.explicit_http_config.HasField("http2_protocol_options")
    assert await plain.receives_nothing()


async def test_routes_and_their_clusters_have_only_readable_services(xds_for: Any, services: Any) -> None:
    for name in ("web", "db"):
        await services.put(name, "a", port="grpc")
    await services.configure("db", aliases=("db.cluster.local",))
    async with xds_for("read:default/web") as xds:
        routes, envoy = Routes(await xds.envoy()), await xds.envoy()
        assert set(await routes.next()) == {"web.default"}
        envoy.send(CLUSTER, metadata=USES_ROUTES)
        assert set((await envoy.receive()).resources) == {"web.default", "_grpc._tcp.web.default"}
        await services.put("mail", "a")
        assert await routes.envoy.receives_nothing()


async def test_routes_are_rebuilt_for_a_replaced_store(xds: Any, registry: Any, services: Any) -> None:
    await services.put("web", "a")
    routes = Routes(await xds.envoy())
    await routes.next()
    registry.store = Store()
    registry.apply(StartHistory("h2"))
    registry.waiting.replaced()
    assert await routes.next() == {}
    await services.put("db", "a")
    assert set(await routes.next()) == {"db.default"}


def domains(table: RouteTable) -> list[tuple[str, str]]:
    hosts = RouteConfiguration.FromString(b"".join(host.data for host in table.hosts.values())).virtual_hosts
    return sorted((domain, host.name) for host in hosts for domain in host.domains)


@pytest.mark.parametrize("seed", range(5))
def test_domains_are_unique_and_do_not_depend_on_the_order_of_changes(seed: int) -> None:
    """The aliases may be the names of services, and two services may have the same alias."""
    rng = random.Random(seed)
    candidates = [("corp", "db"), ("corp", "web"), ("default", "web"), ("default", "db")]
    aliases = ["db.corp", "web.corp.svc", "web.default.svc.cluster.local", "*.corp", "shop.corp"]
    table, state = RouteTable("cluster.local"), dict[tuple[str, str], Destination | None]()
    for _ in range(100):
        service = rng.choice(candidates)
        destination = Destination(tuple(rng.sample(aliases, rng.randrange(4))), rng.random() < 0.5)
        state[service] = destination if rng.random() < 0.7 else None
        table.set(service, state[service])
        owners = dict(domains(table))
        assert len(owners) == len(domains(table))
        fresh = RouteTable("cluster.local")
        for (namespace, name), current in sorted(state.items()):
            fresh.set((namespace, name), current)
            if current is not None:
                assert owners[f"{name}.{namespace}"] == owners[f"{name}.{namespace}.svc"] == f"{name}.{namespace}"
                assert set(current.aliases) <= set(owners)
        assert (domains(table), table.version) == (domains(fresh), fresh.version)
