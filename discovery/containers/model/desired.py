"""Compute the desired registrations of a container: one per service, called a claim. No I/O.

The instance id is the container's short id, unless a label specifies one. The host name is the first valid DNS label
among: the ``discovery.hostname`` label, the host name that the container was started with, and the container's name.
``meta`` records the container, host and engine, so that a restarted tracker can find its registrations.
"""

import dataclasses
from collections.abc import Mapping
from typing import cast

import msgspec

from discovery.base import limits
from discovery.base.errors import FieldError
from discovery.base.model import CONTAINER_HOST, CONTAINER_NAME, Check, Status, is_label
from discovery.base.traffic import projects, reach, traefik
from discovery.base.traffic.reach import CONTAINER_ID
from discovery.containers.model import address, compose
from discovery.containers.model.container import Container
from discovery.containers.model.labels import ServiceSpec
from discovery.containers.model.selection import Sources, select_services

Key = tuple[str, str, str]
"""Namespace, service and id of an instance."""

META_ID = CONTAINER_ID
META_NAME = CONTAINER_NAME
META_HOST = CONTAINER_HOST
META_ENGINE = "container.engine"

MOVED = "the container no longer has this address or port"
"""The detail of the event for a registration that is removed for that reason."""


class Options(msgspec.Struct, frozen=True):
    """The tracker's settings that affect registrations.

    Args:
        host: the name of this host. Two trackers with the same engine socket path must not share it.
        namespace: the default for containers without a namespace label.
        ttl_ms: the default for containers without a TTL label; ``None`` uses the service's or the registry's default.
        sources: the sources of services other than the ``discovery.service`` label.
    """

    host: str
    address: address.Options = address.Options()
    namespace: str = "default"
    ttl_ms: int | None = None
    sources: Sources = Sources()


class Claim(msgspec.Struct, frozen=True):
    """A registration that a running container should have.

    Args:
        container: the full container id.
        name: the container's name, for messages.
        body: the body of the registration request, without the status.
        checks: probes that must also pass for the instance to be ready.
        tcp_ports: the ports in the container that it registers.
        is_compose_service: whether it is for the container's Compose service, and not for a further one.
        serves_any_port: whether it may get calls at the other ports at which its container listens too.
        offer: the container's Traefik labels. They are not in the body, which every reader of the service can see.
        lacks_traefik_switch: it has such labels, but no valid ``traefik.enable``.
    """

    key: Key
    container: str
    name: str
    started_at: str
    body: Mapping[str, object]
    status: Status
    checks: tuple[Check, ...] = ()
    tcp_ports: tuple[int, ...] = ()
    is_compose_service: bool = False
    serves_any_port: bool = False
    offer: traefik.Offer | None = None
    lacks_traefik_switch: bool = False

    @property
    def meta(self) -> dict[str, str]:
        """The metadata in the body."""
        return cast(dict[str, str], self.body["meta"])


class DesiredState(msgspec.Struct, frozen=True):
    """The claims of a running container, and the errors that prevent further claims.

    Args:
        warnings: messages about settings that have no effect, or not the likely intended one.
        skipped: the reason why the container has no claims, if that is not an error.
    """

    claims: tuple[Claim, ...] = ()
    errors: tuple[FieldError, ...] = ()
    warnings: tuple[str, ...] = ()
    skipped: str = ""


def desired_state(container: Container, options: Options, *, stopping: bool = False) -> DesiredState:
    """Return the desired state of a running container.

    Args:
        stopping: whether the container has received its stop signal.
    """
    declared = select_services(container, options.sources, options.namespace)
    claims, errors, warnings = [], list(declared.errors), list(declared.warnings)
    for spec in declared.specs:
        endpoint = address.resolve_endpoint(container, spec, options.address)
        if isinstance(endpoint, FieldError):
            errors.append(endpoint)
            continue
        checks = _checks(container, spec, options.address)
        if isinstance(checks, FieldError):
            errors.append(checks)
            continue
        status = instance_status(container, spec, stopping=stopping)
        claims.append(_build_claim(container, spec, endpoint, options, status, checks))
        warnings += [endpoint.warning] if endpoint.warning else []
    if claims and (labels := traefik.labels_of(container.labels)):
        position = next((position for position, claim in enumerate(claims) if claim.is_compose_service), 0)
        claims[position] = _with_offer(claims[position], container, labels)
    elif claims and traefik.lacks_switch(container.labels):
        claims[0] = msgspec.structs.replace(claims[0], lacks_traefik_switch=True)
    unique_errors = {(error.field, error.rule, str(error.value)): error for error in errors}
    return DesiredState(tuple(claims), tuple(unique_errors.values()), tuple(dict.fromkeys(warnings)), declared.skipped)


def instance_status(container: Container, spec: ServiceSpec, *, stopping: bool = False) -> Status:
    """Return the instance status for a running container."""
    if stopping or container.status == "stopping":
        return "draining"
    if container.status == "paused":
        return "maintenance"
    return "not_ready" if spec.require_healthy and not container.healthy else "ready"


def _checks(container: Container, spec: ServiceSpec, options: address.Options) -> tuple[Check, ...] | FieldError:
    """Return the checks of a service with their targets, or the reason why one has no target."""
    checks = []
    for port, check in spec.checks:
        endpoint = address.check_endpoint(container, spec, port, options)
        if isinstance(endpoint, FieldError):
            return endpoint
        checks.append(msgspec.structs.replace(check, target=endpoint.addresses[0], port=endpoint.ports[0].port))
    return tuple(checks)


def _build_claim(
    container: Container,
    spec: ServiceSpec,
    endpoint: address.Endpoint,
    options: Options,
    status: Status,
    checks: tuple[Check, ...],
) -> Claim:
    tracker_meta = {META_ID: container.short_id, META_HOST: options.host, META_ENGINE: container.engine}
    if options.sources.environment:
        tracker_meta[reach.ENVIRONMENT] = options.sources.environment
    if container.name:
        tracker_meta[META_NAME] = container.name
    room = max(0, limits.META_PAIRS_MAX - len(spec.meta) - len(tracker_meta))
    tracker_meta |= _route_meta(container, spec, options.address)[:room]
    resolved = dataclasses.replace(
        spec,
        addresses=endpoint.addresses,
        ports=endpoint.ports,
        hostname=spec.hostname or default_hostname(container),
        meta=tuple(sorted({**dict(spec.meta), **tracker_meta}.items())),
        ttl_ms=spec.ttl_ms or options.ttl_ms,
    )
    key = (spec.namespace, spec.service, spec.id or container.short_id)
    name = container.name or container.short_id
    body = resolved.body() | ({"networks": list(endpoint.networks)} if endpoint.networks else {})
    tcp_ports = tuple(port.port for port in spec.ports if port.protocol == "tcp")
    is_compose_service = key[:2] == compose.registered_as(container.labels, options.sources.environment)
    # In a shared network, a socket may be another program's.
    shares_network = container.network_mode == "host" or bool(container.network_owner)
    serves_any_port = not shares_network and (is_compose_service or not spec.ports)
    return Claim(
        key,
        container.id,
        name,
        container.started_at,
        body,
        status,
        checks,
        tcp_ports,
        is_compose_service,
        serves_any_port,
    )


def _with_offer(claim: Claim, container: Container, labels: dict[str, str]) -> Claim:
    # Traefik's own choice. A registered port may be one for metrics.
    ports = [port.port for port in container.exposed if port.protocol == "tcp"]
    if traefik.protocols_without_port(labels) == {"udp"}:
        ports = [port.port for port in container.exposed if port.protocol == "udp"] or ports
    port = min(ports, default=0)
    offer = traefik.Offer(*claim.key, container.short_id, port, labels)
    meta = claim.meta | ({traefik.ENABLED: "true"} if len(claim.meta) < limits.META_PAIRS_MAX else {})
    return msgspec.structs.replace(claim, body={**claim.body, "meta": meta}, offer=offer)


def _route_meta(container: Container, spec: ServiceSpec, options: address.Options) -> list[tuple[str, str]]:
    """Return the metadata from which :mod:`discovery.base.traffic.reach` chooses an address for other hosts."""
    pairs = [
        (reach.PUBLISHED, address.published_address(container, spec, options)),
        (reach.HOST_ADDRESS, options.host_address),
        (projects.INTERNAL, "true" if container.is_internal else ""),
    ]
    return [(key, value) for key, value in pairs if value]


def default_hostname(container: Container) -> str | None:
    """Return the host name to register. Names inherited from the host or generated from the id are skipped."""
    configured = (
        "" if container.network_mode == "host" or container.id.startswith(container.hostname) else container.hostname
    )
    return next((name for name in (configured.lower(), container.name.lower()) if is_label(name)), None)
