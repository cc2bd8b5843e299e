"""Compute the desired registrations of a container: one per service, called a claim. No I/O.

The instance id is the container's short id, unless a label specifies one. The host name is the first valid DNS label
among: the ``discovery.hostname`` label, the host name that the container was started with, and the container's name.
``meta`` records the container, host and engine, so that a restarted agent can find its registrations.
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
    """The agent's settings that affect registrations.

    Args:
        host: the name of this host. Two agents with the same engine socket path must not share it.
        namespace: the default for containers without a namespace label.
        ttl_ms: the default for containers without a TTL label; ``None`` uses the service's or the registry's default.
    """

    host: str
    address: address.Options = address.Options()
    namespace: str = "default"
    ttl_ms: int | None = None


class Claim(msgspec.Struct, frozen=True):
    """A registration that a running container should have.

    Args:
        container: the full container id.
        name: the container's name, for messages.
        body: the body of the registration request, without the status.
    """

    key: Key
    container: str
    name: str
    started_at: str
    body: Mapping[str, object]
    status: Status


class DesiredState(msgspec.Struct, frozen=True):
    """The claims of a running container, and the errors that prevent further claims."""

    claims: tuple[Claim, ...] = ()
    errors: tuple[FieldError, ...] = ()


def desired_state(container: Container, options: Options, *, stopping: bool = False) -> DesiredState:
    """Return the desired state of a running container.

    Args:
        stopping: whether the container has received its stop signal.
    """
    if container.infra:
        return DesiredState()
    try:
        specs = parse_services(container.labels, options.namespace)
    except InvalidLabels as invalid:
        return DesiredState(errors=invalid.errors)
    claims, errors = [], []
    for spec in specs:
        endpoint = address.resolve_endpoint(container, spec, options.address)
        if isinstance(endpoint, FieldError):
            errors.append(endpoint)
        else:
            claims.append(
                _build_claim(container, spec, endpoint, options, instance_status(container, spec, stopping=stopping))
            )
    return DesiredState(tuple(claims), tuple(errors))


def instance_status(container: Container, spec: ServiceSpec, *, stopping: bool = False) -> Status:
    """Return the instance status for a running container."""
    if stopping or container.status == "stopping":
        return "draining"
    if container.status == "paused":
        return "maintenance"
    return "not_ready" if spec.require_healthy and not container.healthy else "ready"


def _build_claim(
    container: Container, spec: ServiceSpec, endpoint: address.Endpoint, options: Options, status: Status
) -> Claim:
    agent_meta = {META_ID: container.short_id, META_HOST: options.host, META_ENGINE: container.engine}
    agent_meta |= {META_NAME: container.name} if container.name else {}
    resolved = dataclasses.replace(
        spec,
        addresses=endpoint.addresses,
        ports=endpoint.ports,
        hostname=_hostname(container, spec),
        meta=tuple(sorted({**dict(spec.meta), **agent_meta}.items())),
        ttl_ms=spec.ttl_ms or options.ttl_ms,
    )
    key = (spec.namespace, spec.service, spec.id or container.short_id)
    return Claim(key, container.id, container.name or container.short_id, container.started_at, resolved.body(), status)


def _hostname(container: Container, spec: ServiceSpec) -> str | None:
    """Return the host name to register. Names inherited from the host or generated from the id are skipped."""
    if spec.hostname is not None:
        return spec.hostname
    configured = (
        "" if container.network_mode == "host" or container.id.startswith(container.hostname) else container.hostname
    )
    return next((name for name in (configured.lower(), container.name.lower()) if is_label(name)), None)
