"""The catalog for Traefik: the two Consul requests that its provider sends, below ``/v1/traefik/{project}``.

It has a service ``SERVICE.PROJECT`` for the containers with ``traefik.enable=true``, and their labels as its tags.
A project's middlewares are the instances of ``middlewares:PROJECT``, so that they do not depend on who gets traffic.
Traefik parses each instance by itself, so broken labels affect no other. After an error, it keeps its routes.
"""

from typing import Any, Final, cast

from aiohttp import web

from discovery.api.consul_wire.request import ConsulRequest
from discovery.api.request import suspects
from discovery.api.request.context import Call
from discovery.api.request.pagination import in_slices
from discovery.base import feature_levels
from discovery.base.access import acl
from discovery.base.errors import Unavailable
from discovery.base.traffic import container_meta, selection, traefik
from discovery.base.traffic.health import is_published
from discovery.base.traffic.hosts import seen_from
from discovery.cluster.catalog.fields import reject
from discovery.cluster.registry.topics import ANYTHING
from discovery.cluster.registry.traefik_board import HasTraefikBoard
from discovery.integrations.traefik.projects import Projects, middlewares

RULE: Final = "read:system/traefik"
_MIDDLEWARES: Final = "middlewares:"
_NOWHERE: Final = "127.0.0.1"  # Traefik skips an entry without an address. No router leads to it.


async def services(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/traefik/{project}/v1/catalog/services``."""
    projects = await _admitted(request)
    names = {f"{service}.{namespace}" for namespace, offers in projects.offers.items() for service, _ in offers}
    names.update(_MIDDLEWARES + namespace for namespace in projects.offers)
    tags = {}
    async for name in in_slices(sorted(names)):
        if entries := _entries(request.call, projects, name):
            tags[name] = list(dict.fromkeys(tag for entry in entries for tag in entry["Service"]["Tags"]))
    return request.respond(tags, ANYTHING)


async def service(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/traefik/{project}/v1/health/service/{name}``."""
    projects = await _admitted(request)
    return request.respond(_entries(request.call, projects, request.call.parameters["name"]), ANYTHING)


async def _admitted(request: ConsulRequest) -> Projects:
    """Return the labels, unless the client must not get them or this node may lack some."""
    call = request.call
    is_meant = acl.parse_rule(RULE) in call.access.rules or call.access.allows("operate")
    if not (call.access.name and is_meant):  # a node that checks no tokens knows no name
        reject(f"Labels can hold password hashes: send a token with the rule {RULE} to a node that checks tokens", 403)
    viewpoint = call.viewpoint
    if viewpoint is None or not viewpoint.has_overlay:
        reject("Only a host with the container network can call the containers: run Traefik on one")
    if request.known_index:
        reject("Blocking queries are not supported here: use Traefik's refreshInterval instead of watch")
    await request.admit()

    board = cast(HasTraefikBoard, call.registry).traefik
    if board.lacks_labels():
        raise Unavailable("this node has just started, and lacks the labels of some containers; retry")
    projects = Projects.of(call.store, board.offers, call.registry.level)
    if projects.adoption is None and board.offers and call.registry.level >= feature_levels.ROUTE_NAMES:
        raise Unavailable("the leader has not stored the names of the routes yet; retry")
    board.note_poll(viewpoint.environment, call.parameters["project"])
    return projects


def _entries(call: Call, projects: Projects, name: str) -> list[dict[str, Any]]:
    if name.startswith(_MIDDLEWARES):
        return _middleware_entries(call, projects, name.removeprefix(_MIDDLEWARES))
    service, _, namespace = name.partition(".")
    return _server_entries(call, projects, namespace, service)


def _middleware_entries(call: Call, projects: Projects, namespace: str) -> list[dict[str, Any]]:
    """Return one entry for each definition of a namespace's middlewares."""
    environment = call.viewpoint.environment if call.viewpoint else ""
    containers = [each for each in projects.containers(namespace) if each.environment == environment]
    borrowed = projects.borrowed(namespace)
    entries = []
    for (scope, name), definers in middlewares(containers).items():
        for container in (each for each in definers if call.can_read(namespace, each.offer.service)):
            tags = projects.translator(container, call.parameters["project"], borrowed).middleware_tags(name)
            id = f"{name.protocol}/{name.text}:{scope}/{container.offer.service}"
            entries.append(_entry("", id, _NOWHERE, 0, tags))
    return entries


def _server_entries(call: Call, projects: Projects, namespace: str, name: str) -> list[dict[str, Any]]:
    """Return the instances of a service that Traefik should call."""
    if not call.can_read(namespace, name):
        return []
    store, offers = projects.store, projects.offers.get(namespace, {})
    record = store.service(namespace, name)
    settings = None if record is None else record.spec
    candidates, containers = [], {}
    for each in sorted(store.instances(namespace, name).values(), key=lambda each: -each.create_revision):
        offer = offers.get((name, each.spec.id))
        container = None if offer is None else projects.container(offer)
        if container is None:
            continue
        spec = seen_from(call.viewpoint, each.spec)
        if spec is not None and is_published(spec.status, settings is not None and settings.publish_not_ready):
            candidates.append(spec)
            containers[spec.id] = container
    policy = None if settings is None else settings.policy
    groups = selection.select(candidates, policy, selection.Position(), suspects.min_healthy_ppm(call, namespace, name))
    selected = [spec for spec in candidates if any(spec in group for group in groups.members)]
    if not selected:
        return []

    # Traefik drops a router that two replicas define differently, as during a deployment. So the newest one decides.
    # A stranger in the project's namespace decides only if it is alone.
    newest = min((containers[spec.id] for spec in selected), key=lambda each: each.scope != namespace)
    translator = projects.translator(newest, call.parameters["project"], projects.borrowed(namespace))
    tags = translator.route_tags(projects.left_out(newest))
    entries = []
    for spec in selected:
        container = containers[spec.id]
        port = container.offer.port or min(container_meta.listening_numbers(dict(spec.meta)), default=0)
        if not port and traefik.protocols_without_port(container.offer.labels):
            continue  # as the Docker provider does
        if container.offer.labels == newest.offer.labels:
            entries.append(_entry(spec.host, f"{name}.{namespace}/{spec.id}", spec.addresses[0], port, tags))
    return entries


def _entry(host: str, id: str, address: str, port: int, tags: list[str]) -> dict[str, Any]:
    service = {"ID": id, "Address": address, "Port": port, "Tags": tags}
    return {"Node": {"Node": host}, "Service": service, "Checks": []}
