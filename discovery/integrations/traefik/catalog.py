"""The catalog for Traefik: the two Consul requests that its provider sends, below ``/v1/traefik/{project}``.

It has a service ``SERVICE.PROJECT`` for the containers with ``traefik.enable=true``, and their labels as its tags.
Traefik parses each instance by itself, so broken labels affect no other. After an error, it keeps its routes.
"""

from typing import Any, Final, cast

from aiohttp import web

from discovery.api.consul_wire.request import ConsulRequest
from discovery.api.handlers.instance_search import Filters, in_namespaces
from discovery.api.request import suspects
from discovery.api.request.context import Call
from discovery.api.request.pagination import in_slices
from discovery.base.access import acl
from discovery.base.errors import Unavailable
from discovery.base.model import Instance
from discovery.base.traffic import container_meta, reach, selection, traefik
from discovery.base.traffic.health import is_published
from discovery.base.traffic.hosts import seen_from
from discovery.cluster.catalog.fields import reject
from discovery.cluster.registry.topics import ANYTHING
from discovery.cluster.registry.traefik_board import HasTraefikBoard, TraefikBoard

RULE: Final = "read:system/traefik"


async def services(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/traefik/{project}/v1/catalog/services``."""
    board = await _admitted(request)
    names = {(namespace, service) for namespace, project in board.offers.items() for service, _ in project}
    tags = {}
    async for namespace, name in in_slices(sorted(names)):
        if entries := _entries(request.call, board, namespace, name):
            tags[f"{name}.{namespace}"] = entries[0]["Service"]["Tags"]
    return request.respond(tags, ANYTHING)


async def service(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/traefik/{project}/v1/health/service/{name}``."""
    board = await _admitted(request)
    name, _, namespace = request.call.parameters["name"].partition(".")
    return request.respond(_entries(request.call, board, namespace, name), ANYTHING)


async def _admitted(request: ConsulRequest) -> TraefikBoard:
    """Return the labels, unless the client must not get them or this node may lack some."""
    call = request.call
    is_meant = acl.parse_rule(RULE) in call.access.rules or call.access.allows("operate")
    if not (call.access.name and is_meant):  # a node that checks no tokens knows no name
        reject(f"Labels can hold password hashes: send a token with the rule {RULE} to a node that checks tokens", 403)
    if call.viewpoint is None or not call.viewpoint.has_overlay:
        reject("Only a host with the container network can call the containers: run Traefik on one")
    if request.known_index:
        reject("Blocking queries are not supported here: use Traefik's refreshInterval instead of watch")
    await request.admit()

    board = cast(HasTraefikBoard, call.registry).traefik
    if not board.is_warm:
        marked = Filters(None, frozenset(), (traefik.ENABLED, "true"))
        async for record in in_slices(in_namespaces(call, marked, list(call.store.namespaces()))):
            spec = record.spec
            is_due = traefik.is_reachable(dict(spec.meta)) and not spec.is_mirrored
            if is_due and (spec.service, spec.id) not in board.offers.get(spec.namespace, ()):
                raise Unavailable("this node has just started, and lacks the labels of some containers; retry")
    return board


def _entries(call: Call, board: TraefikBoard, namespace: str, name: str) -> list[dict[str, Any]]:
    """Return the instances of a service that Traefik should call."""
    if not call.can_read(namespace, name):
        return []
    store, project = call.store, board.offers.get(namespace, {})
    record = store.service(namespace, name)
    settings = None if record is None else record.spec
    candidates = []
    for each in sorted(store.instances(namespace, name).values(), key=lambda each: -each.create_revision):
        offer, meta = project.get((name, each.spec.id)), dict(each.spec.meta)
        if offer is None or offer.container != meta.get(reach.CONTAINER_ID) or not traefik.is_reachable(meta):
            continue
        spec = seen_from(call.viewpoint, each.spec)
        if spec is not None and is_published(spec.status, settings is not None and settings.publish_not_ready):
            candidates.append(spec)
    policy = None if settings is None else settings.policy
    groups = selection.select(candidates, policy, selection.Position(), suspects.min_healthy_ppm(call, namespace, name))
    selected = [spec for spec in candidates if any(spec in group for group in groups.members)]
    if not selected:
        return []

    # Traefik drops a router that two replicas define differently, as during a deployment. So the newest one decides.
    newest = project[name, selected[0].id]
    tags = traefik.tags(newest, traefik.middlewares(project.values()), call.parameters["project"])
    alike = [spec for spec in selected if project[name, spec.id].labels == newest.labels]
    return [_entry(spec, project[name, spec.id].port, tags) for spec in alike]


def _entry(spec: Instance, exposed: int, tags: list[str]) -> dict[str, Any]:
    port = exposed or min(container_meta.listening_numbers(dict(spec.meta)), default=0)
    service = {"ID": f"{spec.service}.{spec.namespace}/{spec.id}", "Address": spec.addresses[0], "Port": port}
    return {"Node": {"Node": spec.host}, "Service": service | {"Tags": tags}, "Checks": []}
