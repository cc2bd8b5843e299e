"""Decide which services a container provides, or why it is skipped. No I/O.

A container with a ``discovery.service`` label provides exactly the services that its labels declare. For any other,
the tracker can derive services from Compose's labels and from Registrator's variables. Its remaining ``discovery.``
labels then override the derived settings. A container of a private project always provides its Compose service too,
because the project's bare names lead there.
"""

import dataclasses
from collections.abc import Mapping
from typing import Final

import msgspec

from discovery.base import limits
from discovery.base.errors import FieldError
from discovery.base.model import Port
from discovery.base.naming import environments
from discovery.base.syntax import inputs
from discovery.containers.model import compose, registrator
from discovery.containers.model.container import Container
from discovery.containers.model.labels import PREFIX, PUBLISHED, SERVICE, InvalidLabels, ServiceSpec
from discovery.containers.model.services import Declared, has_discovery_labels, names_a_service, parse_services
lazy from discovery.base.config.schema import Containers
lazy from discovery.containers.model.settings import TrackerSettings

ENABLE: Final = f"{PREFIX}enable"


class Sources(msgspec.Struct, frozen=True):
    """The sources of services other than the ``discovery.service`` label.

    Args:
        compose: whether each Compose service is registered by its name.
        registrator: whether each port is registered according to Registrator's rules.
        registrator_internal: whether those rules use exposed ports and container addresses instead of published ones.
        registrator_strict: whether a service is refused rather than registered without its Registrator check.
        private_projects: whether Compose projects are private. It implies ``compose``.
        environment: that of the host, which changes the namespace of every service.
    """

    compose: bool = False
    registrator: bool = False
    registrator_internal: bool = False
    registrator_strict: bool = False
    private_projects: bool = False
    environment: str = ""

    @classmethod
    def of(cls, settings: Containers | TrackerSettings) -> Sources:
        """Return the sources that a daemon's or a tracker's settings turn on."""
        return cls(
            compose=settings.compose or settings.private_projects,
            registrator=settings.registrator or settings.registrator_internal or settings.registrator_strict,
            registrator_internal=settings.registrator_internal,
            registrator_strict=settings.registrator_strict,
            private_projects=settings.private_projects,
            environment=settings.environment,
        )


def is_candidate(labels: Mapping[str, str], sources: Sources) -> bool:
    """Return whether a container with these labels may provide a service, and therefore needs an inspection."""
    in_project = sources.compose and compose.service_of(labels) is not None
    needs_all = sources.registrator or sources.private_projects  # the overlay must know every caller
    return needs_all or in_project or has_discovery_labels(labels)


def unlabeled_reason(labels: Mapping[str, str]) -> str:
    """Return why a container without ``discovery.`` labels is skipped."""
    if compose.SWARM_SERVICE in labels:
        return f"it has no {SERVICE} label; in Swarm, only container labels count"
    return f"it has no {SERVICE} label" + (", and the compose option is off" if compose.service_of(labels) else "")


def select_services(container: Container, sources: Sources, namespace: str) -> Declared:
    """Return the services of a running container.

    Args:
        namespace: the default for containers without a namespace label.
    """
    declared = _declared(container, sources, namespace)
    specs = declared.specs
    member = compose.service_of(container.labels) if sources.private_projects else None
    if member and specs and all((spec.namespace, spec.service) != member for spec in specs):
        own = dataclasses.replace(specs[0], namespace=member[0], service=member[1])
        if any(network.ipv4 for network in container.networks):  # the project calls the container's own ports
            own = dataclasses.replace(own, addresses=(), address_mode=None)
        specs += (own,)
    if sources.environment:
        specs = tuple(_in_environment(spec, sources.environment) for spec in specs)
    return declared._replace(specs=specs)


def _in_environment(spec: ServiceSpec, environment: str) -> ServiceSpec:
    return dataclasses.replace(spec, namespace=environments.namespace_in(environment, spec.namespace))


def _declared(container: Container, sources: Sources, namespace: str) -> Declared:
    if container.infra:
        return Declared(skipped="it is the infra container of a pod")
    if compose.is_one_off(container.labels):
        return Declared(skipped="it is a one-off container of `compose run`")
    labels = {label: value for label, value in container.labels.items() if label.startswith(PREFIX)}
    switch = labels.pop(ENABLE, None)
    try:
        if switch is not None and not inputs.boolean(switch):
            return Declared(skipped=f"its {ENABLE} label is false")
    except inputs.InvalidValue as error:
        return Declared(errors=(FieldError(ENABLE, str(error), str(switch)[:128]),))
    member = compose.service_of(container.labels) if sources.compose else None
    try:
        if names_a_service(labels) or not (member or sources.registrator):
            return _with_check_ports(container, _labeled(container, labels, namespace))
        if container.runs_discovery and switch is None:
            return Declared(skipped=f"it runs discovery itself; set the label {ENABLE}=true to register it")
        if container.network_mode == "none" and f"{PREFIX}address" not in labels:
            return Declared(skipped="it has no network")
        parts = []
        if member:
            parts.append(_with_check_ports(container, _compose_service(container, labels, *member)))
    except InvalidLabels as invalid:
        return Declared(errors=invalid.errors)
    if sources.registrator:
        internal, strict = sources.registrator_internal, sources.registrator_strict
        parts.append(registrator.declared_services(container, labels, namespace, internal=internal, strict=strict))
    return _combine(parts)


def _with_check_ports(container: Container, declared: Declared) -> Declared:
    return declared._replace(specs=tuple(spec.with_check_ports(container.exposed) for spec in declared.specs))


def _labeled(container: Container, labels: Mapping[str, str], namespace: str) -> Declared:
    """Return the services that labels declare. Without port labels they get the exposed port, if there is only one."""
    specs = parse_services(labels, namespace)
    if not specs:
        return Declared(skipped=unlabeled_reason(container.labels))
    if any(spec.ports for spec in specs):
        return Declared(specs)
    options = [_reachable_ports(container, spec) for spec in specs]
    several = f"it has several ports, so none is registered; choose with the label {PREFIX}port"
    return Declared(
        tuple(
            dataclasses.replace(spec, ports=ports) if len(ports) == 1 else spec
            for spec, ports in zip(specs, options, strict=True)
        ),
        warnings=(several,) if any(len(ports) > 1 for ports in options) else (),
    )


def _compose_service(container: Container, labels: Mapping[str, str], namespace: str, service: str) -> Declared:
    [spec] = parse_services({**labels, SERVICE: service}, namespace)
    ports = spec.ports or _reachable_ports(container, spec)
    if len(ports) > limits.PORTS_PER_INSTANCE_MAX:
        limit = limits.PORTS_PER_INSTANCE_MAX
        warning = f"it has more than {limit} ports, so none is registered; choose with the label {PREFIX}port"
        return Declared((spec,), warnings=(warning,))
    return Declared((dataclasses.replace(spec, ports=ports),))


def _reachable_ports(container: Container, spec: ServiceSpec) -> tuple[Port, ...]:
    """Return the exposed ports that are known to be reachable at the address that ``spec`` selects."""
    if container.network_mode == "host" and spec.address_mode != PUBLISHED and not spec.addresses:
        return container.exposed
    if spec.address_mode == PUBLISHED:
        return tuple(port for port in container.exposed if container.bindings(port))
    return () if spec.addresses or spec.address_mode else container.exposed


def _combine(parts: list[Declared]) -> Declared:
    """Join the services of several sources. Those with one name and id become one, with all ports and checks."""
    specs: dict[tuple[str, str, str | None], ServiceSpec] = {}
    for spec in (spec for part in parts for spec in part.specs):
        key = (spec.namespace, spec.service, spec.id)
        first = specs.get(key, spec)
        ports = dict.fromkeys(first.ports + spec.ports)
        checks = dict.fromkeys(first.checks + spec.checks)
        labeled = first.has_labeled_ports and spec.has_labeled_ports
        specs[key] = dataclasses.replace(first, ports=tuple(ports), checks=tuple(checks), has_labeled_ports=labeled)
    errors = tuple(error for part in parts for error in part.errors)
    warnings = tuple(warning for part in parts for warning in part.warnings)
    return Declared(tuple(specs.values()), errors, warnings, "" if specs or errors else parts[-1].skipped)
