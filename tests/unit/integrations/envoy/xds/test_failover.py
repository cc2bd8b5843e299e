"""Failover between sites in xDS: what is pushed, and that mirror namespaces are not advertised."""

from typing import Any

from discovery.base.model import Policy
from discovery.integrations.envoy.xds.messages import CLUSTER, ENDPOINTS, ROUTES

EAST, WEST = "default@east", "default@west"


async def test_endpoints_are_those_of_one_site(xds: Any, services: Any, client: Any) -> None:
    async def expect(*hosts: str) -> None:
        response = await envoy.receive()
        envoy.accept(response, "web.default")
        assert [(priority, host) for priority, host, _, _ in response.resources["web.default"]] == [
            (0, host) for host in hosts
        ]

    await services.put("web", "a", "10.1.0.1", namespace=EAST)
    envoy = await xds.envoy()
    envoy.send(ENDPOINTS, "web.default")
    await expect()
    await services.configure("web", policy=Policy(failover=("*",)))
    await expect("10.1.0.1")
    await services.put("web", "a", "10.2.0.1", namespace=WEST)
    assert await envoy.receives_nothing()
    await client.request("PUT", "/api/v1/kv/sync/cluster/east/stale", b"{}")
    await expect("10.2.0.1")
    await services.remove("web", "a", WEST)
    await expect("10.1.0.1")
    await services.put("web", "a", "10.0.0.1")
    await expect("10.0.0.1")


async def test_mirror_namespaces_have_no_clusters_and_no_routes(xds: Any, services: Any) -> None:
    await services.put("web", "a", port="grpc", namespace=EAST)
    await services.put("db", "a", namespace=EAST)
    await services.configure("web", policy=Policy(failover=("east",)))
    envoy = await xds.envoy()
    envoy.send(CLUSTER)
    clusters = await envoy.receive()
    envoy.accept(clusters)
    assert list(clusters.resources) == ["web.default"]
    envoy.send(ROUTES, "discovery")
    routes = await envoy.receive()
    envoy.accept(routes, "discovery")
    [host] = routes.resources["discovery"].virtual_hosts
    assert [route.route.cluster for route in host.routes] == ["_grpc._tcp.web.default", "web.default"]
    await services.put("cache", "a", namespace=WEST)
    assert await envoy.receives_nothing()
    await services.remove("web", "a", EAST)
    [host] = (await envoy.receive()).resources["discovery"].virtual_hosts
    assert [route.route.cluster for route in host.routes] == ["web.default"]


async def test_local_host_names_do_not_prevent_a_failover(xds: Any, services: Any) -> None:
    """EDS cannot carry a host name, so Envoy would otherwise have no endpoint."""
    await services.put("web", "a", "web.example.org")
    await services.put("web", "a", "10.1.0.1", namespace=EAST)
    await services.configure("web", policy=Policy(failover=("east",)))
    envoy = await xds.envoy()
    envoy.send(ENDPOINTS, "web.default")
    assert [host for _, host, _, _ in (await envoy.receive()).resources["web.default"]] == ["10.1.0.1"]
