"""The names of services, instances and keys as arguments, and their API paths.

A service is ``SERVICE``, ``NAMESPACE/SERVICE`` or ``SERVICE.NAMESPACE``. An instance is a service and an id, or
``NAMESPACE/SERVICE/ID``, which is how the commands print it. Invalid arguments raise :class:`click.UsageError`.
"""

from urllib.parse import quote

import click

from discovery.cli.common.command import as_usage_error, is_given
from discovery.client import http, service_names
from discovery.client.service_names import Service


def key_path(key: str) -> str:
    """Return the API path of a key, percent-encoded except for its slashes."""
    return f"{http.API}kv/{quote(key, safe='/', errors=http.ENCODING_ERRORS)}"


def instance_or_service(text: str, instance_id: str | None, namespace: str | None) -> tuple[Service, str | None]:
    """Return the service that ``text`` names, and the id in ``text`` or ``instance_id`` if there is one.

    Args:
        namespace: the value of ``--namespace``. If the user gave it, it must agree with ``text``.
    """
    with as_usage_error(ValueError):
        target, own_id = service_names.parse(text, namespace or "default")
    if namespace and namespace.lower() != target.namespace and is_given("namespace"):
        raise click.UsageError(f"{text!r} is in the namespace {target.namespace!r}, but --namespace is {namespace!r}")
    if instance_id and instance_id.lower().startswith(f"{target}/"):
        instance_id = instance_id[len(f"{target}/") :]
    if own_id and instance_id not in (None, own_id):
        raise click.UsageError(f"two instance ids were given: {own_id!r} and {instance_id!r}")
    return target, own_id or instance_id or None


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
