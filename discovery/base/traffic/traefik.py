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
    own = {PREFIX + key[len(PREFIX) :]: value for key, value in labels.items() if key.lower().startswith(PREFIX)}
    is_enabled = own.get("traefik.enable", "").lower() == "true"
    return own | {"traefik.enable": "true"} if is_enabled else {}


def is_reachable(meta: Mapping[str, str]) -> bool:
    """Return whether the port numbers in a container's labels lead to it from every host with the overlay."""
    return reach.CLUSTER_ADDRESS in meta or meta.get(container_meta.UNMAPPED) == "host_network"


def definitions(labels: Mapping[str, str]) -> Iterator[Definition]:
    """Yield the labels that define routers, services and middlewares."""
    for key, value in labels.items():
        if match := _DEFINITION.fullmatch(key):
            yield Definition(key, Name(match[1].lower(), match[2].lower(), match[3]), match[4], value)
