"""The handler with which a container tracker reports Traefik labels (:mod:`discovery.base.traffic.traefik`)."""

from typing import Final, cast

from aiohttp import web
from msgspec.structs import replace

from discovery.api.request.context import ALREADY_VISIBLE, JSON, Call
from discovery.api.request.token_access import speaks_for
from discovery.api.schema.types import TEXT, Body, Field, integer_range, list_of, map_of
from discovery.base import limits
from discovery.base.model import Instance
from discovery.base.naming.environments import namespace_in
from discovery.base.reserved_keys.agents import PERMISSION_TARGET
from discovery.base.traffic import projects, reach
from discovery.base.traffic.traefik import BATCH_MAX, Offer
from discovery.cluster.registry.traefik_board import HasTraefikBoard, origin_of


async def report(call: Call) -> web.StreamResponse:
    """Report the Traefik labels of a host's containers. Those of other hosts or unknown instances are ignored."""
    if not speaks_for(call.access, None):  # a label can attract the requests for any host name
        call.require("register", PERMISSION_TARGET)
    offers = []
    for offer in BODY.read(call.body)["containers"]:
        record = call.store.instance(offer.namespace, offer.service, offer.id)
        if record is not None and speaks_for(call.access, record.spec.host):
            origin = origin_of(record, is_member=_is_member(call, record.spec))
            offers.append(replace(offer, origin=origin))
    await cast(HasTraefikBoard, call.registry).traefik.publish(offers)
    return call.responses.build(204, None, JSON, ALREADY_VISIBLE)


def _is_member(call: Call, spec: Instance) -> bool:
    """Return whether a container has its namespace from its Compose project, and not merely from a label."""
    meta = dict(spec.meta)
    environment = meta.get(reach.ENVIRONMENT, "")
    if private := projects.from_meta(meta):
        return namespace_in(environment, private.group.project) == spec.namespace
    # With host networking, it has no such metadata.
    host = call.app.agents.hosts.named(spec.agent.lower())
    services = (each for each in host.network.container_services if each.is_in_project) if host else ()
    return (spec.namespace, spec.service) in (
        (namespace_in(environment, each.namespace), each.name) for each in services
    )


_OFFER: Final = Body(
    {
        **{name: Field(TEXT, "Of the instance", required=True) for name in ("namespace", "service", "id")},
        "container": Field(TEXT, "The metadata container.id of the instance", required=True),
        "port": Field(integer_range(0, 65_535), "The exposed port to call by default, or 0", required=True),
        "labels": Field(map_of(TEXT, limits.TRAEFIK_LABELS_MAX), required=True),
    }
)
BODY: Final = Body({"containers": Field(list_of(_OFFER.kind_of(Offer), BATCH_MAX), required=True)})
