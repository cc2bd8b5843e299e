"""The Traefik labels of a container, and their translation for a proxy that several projects share. No I/O.

Labels can hold password hashes, and every client that may read everything can copy the replicated state. So they are
not stored with the instance: its host repeats them to the nodes, which keep them in memory.
"""

import re
from collections.abc import Collection, Iterable, Mapping
from typing import Final

import msgspec

from discovery.base.traffic import container_meta, reach

PATH: Final = "/api/v1/traefik"
ENABLED: Final = "container.traefik"
"""The key of the metadata that marks the instance for which a host reports labels."""
REPEAT_S: Final = 5.0
BATCH_MAX: Final = 16
_PREFIX: Final = "traefik."
_DEFINITION: Final = re.compile(r"traefik\.(http|tcp|udp)\.(routers|services|middlewares)\.([^.]+)(.*)", re.IGNORECASE)
_MIDDLEWARE_REFERENCES: Final = (".middlewares", ".chain.middlewares")
_OTHER_REFERENCES: Final = (".service", ".errors.service", ".parentrefs")
_LABEL_PROVIDERS: Final = ("", "docker", "swarm", "consulcatalog")


class Offer(msgspec.Struct, frozen=True):
    """The labels of an instance. It is sent between nodes of different versions.

    Args:
        container: the short ID of its container, because another one can take over the instance's ID.
        port: the one to call unless a label names one, or 0.
    """

    namespace: str
    service: str
    id: str
    container: str
    port: int
    labels: dict[str, str]


def labels_of(labels: Mapping[str, str]) -> dict[str, str]:
    """Return the Traefik labels among those of a container, or none unless it has ``traefik.enable=true``."""
    own = {_PREFIX + key[len(_PREFIX) :]: value for key, value in labels.items() if key.lower().startswith(_PREFIX)}
    is_enabled = own.get("traefik.enable", "").lower() == "true"
    return own | {"traefik.enable": "true"} if is_enabled else {}


def is_reachable(meta: Mapping[str, str]) -> bool:
    """Return whether the port numbers in a container's labels lead to it from every host with the overlay."""
    return reach.CLUSTER_ADDRESS in meta or meta.get(container_meta.UNMAPPED) == "host_network"


def middlewares(offers: Iterable[Offer]) -> set[str]:
    """Return the names of the middlewares that some containers define."""
    found = (_DEFINITION.match(key) for offer in offers for key in offer.labels)
    return {match[3] for match in found if match and match[2].lower() == "middlewares"}


def tags(offer: Offer, own_middlewares: Collection[str], proxy: str) -> list[str]:
    """Return labels as Consul tags, with ``:PROJECT`` after each name.

    Traefik would merge two projects' services of one name, and drop both routers of one name.

    Args:
        own_middlewares: those that the container's project defines. Any other is taken from the project ``proxy``.
    """

    def qualified(reference: str, is_middleware: bool) -> str:
        name, _, provider = reference.strip().partition("@")
        if not name or provider not in _LABEL_PROVIDERS:
            return reference
        is_shared = is_middleware and name not in own_middlewares
        return f"{name}:{proxy if is_shared else offer.namespace}"

    result = []
    for key, value in sorted(_with_services(offer).items()):
        if match := _DEFINITION.match(key):
            protocol, kind, name, option = match.groups()
            key = f"{_PREFIX}{protocol}.{kind}.{name}:{offer.namespace}{option}"
            is_middleware = option.lower() in _MIDDLEWARE_REFERENCES
            if is_middleware or option.lower() in _OTHER_REFERENCES:
                value = ",".join(qualified(reference, is_middleware) for reference in value.split(","))
        result.append(f"{key}={value}")
    return result


def _with_services(offer: Offer) -> dict[str, str]:
    """Add the services that Traefik would. It would give ``a-b`` of ``c`` and ``a`` of ``b-c`` the same one."""
    defined = {(match[1].lower(), match[2].lower()) for match in map(_DEFINITION.match, offer.labels) if match}
    labels = dict(offer.labels)
    name = re.sub(r"[-_]+", "-", f"{offer.service}-{offer.namespace}")
    for protocol in {protocol for protocol, _ in defined} or {"http"}:
        if (protocol, "services") not in defined:
            labels[f"{_PREFIX}{protocol}.services.{name}.loadbalancer.server.port"] = ""  # that of the instance
    return labels
