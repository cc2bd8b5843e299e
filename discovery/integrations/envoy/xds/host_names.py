"""The host names under which Envoy and gRPC clients reach a service. No I/O."""

from collections.abc import Callable

from discovery.base.naming.zones import ancestors

Service = tuple[str, str]
"""Namespace and name."""


def service_names(service: Service, zone: str) -> list[str]:
    """Return the names that a service has without an alias, the shortest first."""
    name = f"{service[1]}.{service[0]}"
    return [name, f"{name}.svc", f"{name}.svc.{zone}"]


def service_of(name: str, zone: str) -> Service | None:
    """Return the service that would have this among its :func:`service_names`."""
    labels = name.split(".", 2)
    return (labels[1], labels[0]) if len(labels) > 1 and labels[2:] in ([], ["svc"], [f"svc.{zone}"]) else None


def match_alias(name: str, owner: Callable[[str], Service | None]) -> Service | None:
    """Return the service that has this alias, or else the longest wildcard that matches, as Envoy does."""
    aliases = [name, *(f"*.{ancestor}" for ancestor in ancestors(name))]
    return next(filter(None, map(owner, aliases)), None)
