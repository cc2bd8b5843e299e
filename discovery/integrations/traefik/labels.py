"""Translate a container's labels to Consul tags, with ``:PROJECT`` after each name. No I/O.

Traefik would merge two projects' services of one name, and drop both routers of one name. What a reference means
follows from the container's own labels and from stored records, never from which other containers run.
"""

import re
from collections.abc import Collection, Iterator, Mapping
from typing import Final, NamedTuple

from discovery.base.naming import environments
from discovery.base.traffic.traefik import PREFIX, Name, Offer, definitions

_MIDDLEWARE_REFERENCES: Final = (".middlewares", ".chain.middlewares")
_SERVICE_REFERENCES: Final = (".service", ".errors.service")
_REFERRED_KINDS: Final = {
    **dict.fromkeys(_MIDDLEWARE_REFERENCES, "middlewares"),
    **dict.fromkeys(_SERVICE_REFERENCES, "services"),
    ".parentrefs": "routers",
}
_LABEL_PROVIDERS: Final = ("", "docker", "swarm", "consulcatalog")
_CONFIGURATION: Final = re.compile(r"traefik\.(http|tcp|udp|tls)\.", re.IGNORECASE)
# Traefik gives an entry without a router a default one, which has no login, unless the entry has several services.
_NO_DEFAULT_ROUTER: Final = tuple(
    f"{PREFIX}http.services.unused-{number}.loadbalancer.server.port=1" for number in "12"
)


class Container(NamedTuple):
    """A container whose labels count.

    Args:
        scope: the suffix of the names that it defines. That is its namespace, unless it is a stranger in a project's.
        revision: orders the containers by their first registration.
        is_expired: its lease has expired, so it only still defines its middlewares.
    """

    offer: Offer
    scope: str
    environment: str = ""
    revision: int = 0
    is_expired: bool = False

    def names(self, kind: str) -> set[Name]:
        """Return its routers, services or middlewares."""
        return {label.name for label in definitions(self.offer.labels) if label.name.kind == kind}

    def middleware_references(self) -> Iterator[tuple[Name, str]]:
        """Yield each of its routers and chains with each middleware that it takes from labels, without the provider."""
        for label in definitions(self.offer.labels):
            if label.option.lower() in _MIDDLEWARE_REFERENCES:
                yield from ((label.name, name) for name in map(_in_labels, label.value.split(",")) if name)


class Translator(NamedTuple):
    """The tags of one container.

    Args:
        proxy: the namespace of the Traefik that asks.
        borrowed: the bare names that mean a middleware of ``proxy``.
    """

    container: Container
    proxy: str
    borrowed: Collection[str] = ()

    def route_tags(self, left_out: Collection[Name] = ()) -> list[str]:
        """Return the tags of everything but its middlewares and some of its routers."""
        labels = _with_services(self.container.offer)
        found = definitions(labels)
        omitted = {label.key for label in found if label.name.kind == "middlewares" or label.name in left_out}
        tags = self._tags({key: value for key, value in labels.items() if key not in omitted})
        http_routers = {name for name in self.container.names("routers") if name.protocol == "http"}
        has_lost_all = bool(http_routers) and http_routers.issubset(left_out)
        return [*tags, *_NO_DEFAULT_ROUTER] if has_lost_all else tags

    def middleware_tags(self, name: Name) -> list[str]:
        """Return the tags of an entry that has only one of its middlewares."""
        labels = self.container.offer.labels
        own = {label.key: label.value for label in definitions(labels) if label.name == name}
        # Traefik's option `constraints` may ask for these.
        general = {key: value for key, value in labels.items() if not _CONFIGURATION.match(key)}
        return [*self._tags(general | own), *_NO_DEFAULT_ROUTER]

    def qualified(self, kind: str, name: str) -> str:
        """Return Traefik's name for a reference to a router, a service or a middleware."""
        container = self.container
        bare, has_project, project = name.partition(":")
        if has_project:
            return f"{bare}:{namespace_of(project, container.environment)}"
        if kind == "middlewares" and name in self.borrowed:
            return f"{name}:{self.proxy}"
        namespace = container.offer.namespace
        if container.scope == namespace:
            return f"{name}:{namespace}"
        defined = (label.name for label in definitions(_with_services(container.offer)))
        is_own = any(each.kind == kind and each.text == name for each in defined)
        return f"{name}:{container.scope if is_own else namespace}"

    def _tags(self, labels: Mapping[str, str]) -> list[str]:
        translated = dict(labels)
        for label in definitions(labels):
            value = translated.pop(label.key)
            if kind := _REFERRED_KINDS.get(label.option.lower()):
                value = ",".join(self._reference(kind, reference) for reference in value.split(","))
            translated[f"{label.key.removesuffix(label.option)}:{self.container.scope}{label.option}"] = value
        return [f"{key}={value}" for key, value in sorted(translated.items())]

    def _reference(self, kind: str, reference: str) -> str:
        name = _in_labels(reference)
        return self.qualified(kind, name) if name else reference


def namespace_of(project: str, environment: str) -> str:
    """Return the namespace of a project that a label names, with or without its environment."""
    if project.startswith(environment + environments.SEPARATOR):
        return project
    return environments.namespace_in(environment, project)


def _in_labels(reference: str) -> str:
    """Return the name in a reference, or nothing if it belongs to a provider such as ``file``."""
    name, _, provider = reference.strip().partition("@")
    return name if provider in _LABEL_PROVIDERS else ""


def _with_services(offer: Offer) -> dict[str, str]:
    """Add the services that Traefik would. It would give ``a-b`` of ``c`` and ``a`` of ``b-c`` the same one."""
    defined = {(label.name.protocol, label.name.kind) for label in definitions(offer.labels)}
    labels = dict(offer.labels)
    name = re.sub(r"[-_]+", "-", f"{offer.service}-{offer.namespace}")
    for protocol in {protocol for protocol, _ in defined} or {"http"}:
        if (protocol, "services") not in defined:
            labels[f"{PREFIX}{protocol}.services.{name}.loadbalancer.server.port"] = ""  # that of the instance
    return labels
