"""What is to be registered for a container: one claim for each service it offers. Pure.

An instance's id is the container's short id, which no other container has, unless a label gives one. Its host name is
the label's, the one the container was started with, its name, or none, whichever is there and a DNS label. In ``meta``
stand the container, its host and its engine, by which an agent finds again what it registered before it was started.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

import msgspec

from discovery.containers.model import address
from discovery.containers.model.container import Container
from discovery.containers.model.labels import InvalidLabels, ServiceSpec
from discovery.containers.model.services import parse_services
from discovery.errors import FieldError
from discovery.model import Status, is_label

Key = tuple[str, str, str]
"""Namespace, service and id of an instance."""

META_ID, META_NAME, META_HOST, META_ENGINE = "container.id", "container.name", "container.host", "container.engine"


class Options(msgspec.Struct, frozen=True):
    """What the agent is told.

    Args:
        host: names this host; no two agents of one engine may share it.
        namespace: for containers that name none.
        ttl_ms: for containers that name none; ``None``: the service's or the registry's default.
    """

    host: str
    address: address.Options = address.Options()
    namespace: str = "default"
    ttl_ms: int | None = None


class Claim(msgspec.Struct, frozen=True):
    """One instance as it is to be registered.

    Args:
        container: its id, whole.
        body: of the registration, without the status.
    """

    key: Key
    container: str
    name: str
    started_at: str
    body: Mapping[str, object]
    status: Status


class DesiredState(msgspec.Struct, frozen=True):
    """What a living container claims, and what is wrong with it."""

    claims: tuple[Claim, ...] = ()
    errors: tuple[FieldError, ...] = ()


def desired_state(container: Container, options: Options, *, stopping: bool = False) -> DesiredState:
    """The claims of a living container.

    Args:
        stopping: it was told to stop.
    """
    if container.infra:
        return DesiredState()
    try:
        wishes = parse_services(container.labels, options.namespace)
    except InvalidLabels as bad:
        return DesiredState(errors=bad.errors)
    claims, faults = [], []
    for wish in wishes:
        place = address.resolve_endpoint(container, wish, options.address)
        if isinstance(place, FieldError):
            faults.append(place)
        else:
            claims.append(
                _build_claim(container, wish, place, options, instance_status(container, wish, stopping=stopping))
            )
    return DesiredState(tuple(claims), tuple(faults))


def instance_status(container: Container, wish: ServiceSpec, *, stopping: bool = False) -> Status:
    """The registry's word for how a living container is."""
    if stopping or container.status == "stopping":
        return "draining"
    if container.status == "paused":
        return "maintenance"
    return "not_ready" if wish.require_healthy and not container.healthy else "ready"


def _build_claim(
    container: Container, wish: ServiceSpec, place: address.Endpoint, options: Options, status: Status
) -> Claim:
    own = {META_ID: container.short_id, META_HOST: options.host, META_ENGINE: container.engine}
    own |= {META_NAME: container.name} if container.name else {}
    settled = dataclasses.replace(
        wish,
        addresses=place.addresses,
        ports=place.ports,
        hostname=_hostname(container, wish),
        meta=tuple(sorted({**dict(wish.meta), **own}.items())),
        ttl_ms=wish.ttl_ms or options.ttl_ms,
    )
    key = (wish.namespace, wish.service, wish.id or container.short_id)
    return Claim(key, container.id, container.name or container.short_id, container.started_at, settled.body(), status)


def _hostname(container: Container, wish: ServiceSpec) -> str | None:
    """The host's own name, which a container on the host's network shows, and the id are nobody's choice."""
    if wish.hostname is not None:
        return wish.hostname
    chosen = (
        "" if container.network_mode == "host" or container.id.startswith(container.hostname) else container.hostname
    )
    return next((name for name in (chosen.lower(), container.name.lower()) if is_label(name)), None)
