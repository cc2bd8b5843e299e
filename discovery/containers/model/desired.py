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
from discovery.containers.model.labels import BadLabels, Wanted
from discovery.containers.model.services import read
from discovery.errors import FieldError
from discovery.model import Status, is_label

Key = tuple[str, str, str]
"""Namespace, service and id of an instance."""

ID, NAME, HOST, ENGINE = "container.id", "container.name", "container.host", "container.engine"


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


class Verdict(msgspec.Struct, frozen=True):
    """What a living container claims, and what is wrong with it."""

    claims: tuple[Claim, ...] = ()
    faults: tuple[FieldError, ...] = ()


def judge(container: Container, options: Options, *, stopping: bool = False) -> Verdict:
    """The claims of a living container.

    Args:
        stopping: it was told to stop.
    """
    if container.infra:
        return Verdict()
    try:
        wishes = read(container.labels, options.namespace)
    except BadLabels as bad:
        return Verdict(faults=bad.faults)
    claims, faults = [], []
    for wish in wishes:
        place = address.place(container, wish, options.address)
        if isinstance(place, FieldError):
            faults.append(place)
        else:
            claims.append(_claim(container, wish, place, options, status_of(container, wish, stopping=stopping)))
    return Verdict(tuple(claims), tuple(faults))


def status_of(container: Container, wish: Wanted, *, stopping: bool = False) -> Status:
    """The registry's word for how a living container is."""
    if stopping or container.status == "stopping":
        return "draining"
    if container.status == "paused":
        return "maintenance"
    return "not_ready" if wish.health and not container.healthy else "ready"


def _claim(container: Container, wish: Wanted, place: address.Place, options: Options, status: Status) -> Claim:
    own = {ID: container.short, HOST: options.host, ENGINE: container.engine}
    own |= {NAME: container.name} if container.name else {}
    settled = dataclasses.replace(
        wish,
        addresses=place.addresses,
        ports=place.ports,
        hostname=_hostname(container, wish),
        meta=tuple(sorted({**dict(wish.meta), **own}.items())),
        ttl_ms=wish.ttl_ms or options.ttl_ms,
    )
    key = (wish.namespace, wish.service, wish.id or container.short)
    return Claim(key, container.id, container.name or container.short, container.started_at, settled.body(), status)


def _hostname(container: Container, wish: Wanted) -> str | None:
    """The host's own name, which a container on the host's network shows, and the id are nobody's choice."""
    if wish.hostname is not None:
        return wish.hostname
    chosen = (
        "" if container.network_mode == "host" or container.id.startswith(container.hostname) else container.hostname
    )
    return next((name for name in (chosen.lower(), container.name.lower()) if is_label(name)), None)
