"""The names of services, instances and keys as arguments, and their API paths.

A service is ``SERVICE``, ``NAMESPACE/SERVICE`` or ``SERVICE.NAMESPACE``. An instance is a service and an id, or
``NAMESPACE/SERVICE/ID``, which is how the commands print it. Invalid arguments raise :class:`click.UsageError`.
"""

from __future__ import annotations

from typing import NamedTuple
from urllib.parse import quote

import click
from click.core import ParameterSource

from discovery.client import http


class Service(NamedTuple):
    """The namespace and name of a service."""

    namespace: str
    name: str

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"

    def path(self, *segments: str) -> str:
        """Return the API path of the service, followed by any further segments."""
        return http.path("namespaces", self.namespace, "services", self.name, *segments)


def key_path(key: str) -> str:
    """Return the API path of a key, percent-encoded except for its slashes."""
    return f"{http.API}kv/{quote(key, safe='/', errors=http.ENCODING_ERRORS)}"


def is_qualified(text: str) -> bool:
    """Return whether an argument names its namespace."""
    return "/" in text or "." in text


def instance_or_service(text: str, instance_id: str | None, namespace: str | None) -> tuple[Service, str | None]:
    """Return the service that ``text`` names, and the id in ``text`` or ``instance_id`` if there is one.

    Args:
        namespace: the value of ``--namespace``. If the user gave it, it must agree with ``text``.
    """
    parts = text.strip().split("/")
    if len(parts) == 1:
        labels = parts[0].removesuffix(".").split(".")
        if len(labels) > 2 and labels[2].lower() != "svc":
            raise click.UsageError(f"{text!r} is not a service: use SERVICE or NAMESPACE/SERVICE")
        parts = [labels[1] if len(labels) > 1 else namespace or "default", labels[0]]
    if len(parts) > 3 or not all(parts):
        raise click.UsageError(f"{text!r} must be SERVICE, NAMESPACE/SERVICE or NAMESPACE/SERVICE/ID")
    target = Service(parts[0].lower(), parts[1].lower())
    if namespace and namespace.lower() != target.namespace and has_namespace_flag():
        raise click.UsageError(f"{text!r} is in the namespace {target.namespace!r}, but --namespace is {namespace!r}")
    if instance_id and instance_id.lower().startswith(f"{target}/"):
        instance_id = instance_id[len(f"{target}/") :]
    if len(parts) == 3 and instance_id not in (None, parts[2]):
        raise click.UsageError(f"two instance ids were given: {parts[2]!r} and {instance_id!r}")
    return target, parts[2] if len(parts) == 3 else instance_id or None


def has_namespace_flag() -> bool:
    """Return whether the user gave ``--namespace``."""
    return click.get_current_context().get_parameter_source("namespace") is ParameterSource.COMMANDLINE


def service(text: str, namespace: str | None) -> Service:
    """Return the service that ``text`` names."""
    target, instance_id = instance_or_service(text, None, namespace)
    if instance_id is not None:
        raise click.UsageError(f"{text!r} is an instance, but this command takes a service: use {str(target)!r}")
    return target


def instance(text: str, instance_id: str | None, namespace: str | None) -> tuple[Service, str]:
    """Return the service and the id of an instance."""
    target, instance_id = instance_or_service(text, instance_id, namespace)
    if instance_id is None:
        raise click.UsageError(f"{text!r} names no instance: give SERVICE ID or NAMESPACE/SERVICE/ID")
    return target, instance_id
