"""The endpoints of Consul's service mesh, which is not implemented: lists are empty, and the rest is refused."""

from aiohttp import web

from discovery.api.consul_wire.request import ConsulRequest
from discovery.cluster.catalog.fields import reject
from discovery.cluster.registry import topics


async def empty_mesh_list(request: ConsulRequest) -> web.Response:
    """Return the empty list of a Consul cluster that does not use the mesh. A blocking query waits to its end."""
    await request.wait(topics.NOTHING)
    return request.respond([], topics.NOTHING)


async def config_entry(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/config/{kind}``, which is an empty list, and ``GET /v1/config/{kind}/{name}``, which is 404."""
    kind, _, name = request.call.parameters["path"].partition("/")
    if not kind:
        reject("Must provide either a kind or both kind and name")
    if name:
        await request.wait(topics.NOTHING)
        reject(f'Config entry not found for "{kind[:60]}" / "{name[:60]}"', 404)
    return await empty_mesh_list(request)


async def refuse_mesh(request: ConsulRequest) -> web.Response:
    """Refuse a request that only a service mesh can serve. The status is not 5xx, on which clients would retry."""
    reject(
        "This endpoint is not supported: Consul's service mesh, peering, namespaces and partitions are not "
        "implemented; look services up through /v1/health/service/NAME or DNS, or see docs/integrations/mesh/guide.md"
    )
