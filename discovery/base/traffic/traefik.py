"""The Traefik labels of a container, as its host reports them. No I/O.

Labels can hold password hashes, and every client that may read everything can copy the replicated state. So they are
not stored with the instance: its host repeats them to the nodes, which keep them in memory.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

import msgspec

from discovery.base.traffic import container_meta, reach

PATH: Final = "/api/v1/traefik"
ENABLED: Final = "container.traefik"
"""The key of the metadata that marks the instance for which a host reports labels."""
REPEAT_S: Final = 5.0
BATCH_MAX: Final = 16
PREFIX: Final = "traefik."
_ENABLE: Final = "traefik.enable"
_TRUE: Final = ("true", "t", "1")  # as Go reads them
_FALSE: Final = ("false", "f", "0")
_PORT_OPTIONS: Final = (".loadbalancer.server.port", ".loadbalancer.server.url")
_DEFINITION: Final = re.compile(r"traefik\.(http|tcp|udp)\.(routers|services|middlewares)\.([^.]+)(.*)", re.IGNORECASE)


class Origin(msgspec.Struct, frozen=True):
    """What the nodes know of a container from its instance. It outlasts an expired lease.

    Args:
        revision: that of its first registration.
        is_member: it is a container of the Compose project that has its namespace.
    """

    host: str
    environment: str
    revision: int
    is_member: bool
    is_expired: bool = False


class Offer(msgspec.Struct, frozen=True, omit_defaults=True):
    """The labels of an instance. It is sent between nodes of different versions.

    Args:
        container: the short ID of its container, because another one can take over the instance's ID.
        port: the one to call unless a label names one, or 0.
        origin: added by the node that gets the report.
    """

    namespace: str
    service: str
    id: str
    container: str
    port: int
    labels: dict[str, str]
    origin: Origin | None = None


class Name(NamedTuple):
    """A router, a service or a middleware, such as ``("http", "routers", "web")``."""

    protocol: str
    kind: str
    text: str


class Definition(NamedTuple):
    """A label that sets an option, such as ``.rule``, of something with a name."""

    key: str
    name: Name
    option: str
    value: str


def labels_of(labels: Mapping[str, str]) -> dict[str, str]:
    """Return the Traefik labels among those of a container, or none unless it has ``traefik.enable=true``."""
    own = _own(labels)
    return own | {_ENABLE: "true"} if own.get(_ENABLE, "").lower() in _TRUE else {}


def lacks_switch(labels: Mapping[str, str]) -> bool:
    """Return whether a container defines something for Traefik, but neither enables nor disables it."""
    own = _own(labels)
    return any(definitions(own)) and own.get(_ENABLE, "").lower() not in (*_TRUE, *_FALSE)


def _own(labels: Mapping[str, str]) -> dict[str, str]:
    return {PREFIX + key[len(PREFIX) :]: value for key, value in labels.items() if key.lower().startswith(PREFIX)}


def protocols_without_port(labels: Mapping[str, str]) -> set[str]:
    """Return the protocols in which Traefik would call a container at its default port."""
    found = list(definitions(labels))
    services = {label.name for label in found if label.name.kind == "services"}
    with_port = {label.name for label in found if label.option.lower() in _PORT_OPTIONS and label.value}
    protocols = {name.protocol for name in services - with_port}

    # Without a service, its routers get one. Those that name another, such as api@internal, do not use it.
    routers = {label.name for label in found if label.name.kind == "routers"}
    with_service = {label.name for label in found if label.option.lower() == ".service" and "@" in label.value}
    implicit = {name.protocol for name in routers - with_service} if routers or services else {"http"}
    return protocols | (implicit - {name.protocol for name in services})


def is_reachable(meta: Mapping[str, str]) -> bool:
    """Return whether the port numbers in a container's labels lead to it from every host with the overlay."""
    return reach.CLUSTER_ADDRESS in meta or meta.get(container_meta.UNMAPPED) == "host_network"


def definitions(labels: Mapping[str, str]) -> Iterator[Definition]:
    """Yield the labels that define routers, services and middlewares."""
    for key, value in labels.items():
        if match := _DEFINITION.fullmatch(key):
            yield Definition(key, Name(match[1].lower(), match[2].lower(), match[3]), match[4], value)
