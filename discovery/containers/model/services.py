"""Split the labels of a container with several services into one label set per service. No I/O.

``discovery.service=web,admin`` declares two services with identical settings. ``discovery.service.2=admin`` declares a
numbered service, and labels such as ``discovery.2.port.http=9000`` apply only to it. Its ports and its checks
replace the common ones, and its other settings override them one by one.
:mod:`discovery.containers.model.labels` parses each set.

If any ``discovery.`` label is invalid, none of the container's services is registered, because a partial registration
is worse than none. The container keeps running and the error is reported.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from discovery.base.errors import FieldError
from discovery.containers.model import check_labels
from discovery.containers.model.labels import (
    DEFAULT_NAMESPACE,
    PREFIX,
    SERVICE,
    InvalidLabels,
    ServiceSpec,
    parse_service,
)

_NUMBERED_SERVICE: Final = re.compile(r"discovery\.service\.([1-9][0-9]?)")
_NUMBERED_SETTING: Final = re.compile(r"discovery\.([1-9][0-9]?)\.(.+)")
_NAMESPACE: Final = f"{PREFIX}namespace"
_PORT: Final = f"{PREFIX}port"

Labels = dict[str, tuple[str, str]]
"""A mapping from the single-service form of a label to its original name and its value."""


class Declared(NamedTuple):
    """The services that a container provides.

    Args:
        errors: the reasons why further services cannot be registered.
        warnings: messages about settings that have no effect.
        skipped: the reason why the container provides no service, if that is not an error.
    """

    specs: tuple[ServiceSpec, ...] = ()
    errors: tuple[FieldError, ...] = ()
    warnings: tuple[str, ...] = ()
    skipped: str = ""


def names_a_service(labels: Iterable[str]) -> bool:
    """Return whether any label is ``discovery.service`` or belongs to a numbered service."""
    return any(
        label == SERVICE or _NUMBERED_SERVICE.fullmatch(label) or _NUMBERED_SETTING.fullmatch(label) for label in labels
    )


def has_discovery_labels(labels: Iterable[str]) -> bool:
    """Return whether any label has the ``discovery.`` prefix."""
    return any(label.startswith(PREFIX) for label in labels)


def parse_services(labels: Mapping[str, str], namespace: str = DEFAULT_NAMESPACE) -> tuple[ServiceSpec, ...]:
    """Return the services that a container declares. The result is empty if it has no ``discovery.`` labels.

    Args:
        labels: all of the container's labels.
        namespace: the default for services without a namespace label.

    Raises:
        InvalidLabels: a label is invalid. The error lists all of them under their original names.
    """
    common, numbered = _split_labels(labels)
    specs: list[ServiceSpec] = []
    errors = _unused_check_options(common, numbered)
    for label_set in _label_sets(common, numbered, errors):
        label_set.setdefault(_NAMESPACE, (_NAMESPACE, namespace))
        try:
            spec = parse_service({label: value for label, (_, value) in label_set.items()})
        except InvalidLabels as invalid:
            errors += [_with_original_label(error, label_set) for error in invalid.errors]
            continue
        assert spec is not None
        specs.append(spec)
    if not specs and not errors and has_discovery_labels(labels):
        errors.append(FieldError(SERVICE, "is required when other discovery.* labels are set"))
    names = [(spec.namespace, spec.service) for spec in specs]
    if len(set(names)) < len(names):
        errors.append(FieldError(SERVICE, "must not name a service twice", ", ".join(service for _, service in names)))
    if errors:
        raise InvalidLabels(tuple({(error.field, error.rule): error for error in errors}.values()))
    return tuple(specs)


def parse_hook_services(labels: Mapping[str, str]) -> tuple[ServiceSpec, ...]:
    """Parse like :func:`parse_services`, but refuse checks, which the OCI hooks and the CNI plugin cannot run."""
    specs = parse_services(labels)
    kinds = sorted({check.type for spec in specs for _, check in spec.checks})
    if kinds:
        rule = "cannot be run by an OCI hook or the CNI plugin: remove it, or use the container tracker"
        raise InvalidLabels(tuple(FieldError(check_labels.PREFIX + kind, rule) for kind in kinds))
    return specs


def _unused_check_options(common: Labels, numbered: Mapping[str, Labels]) -> list[FieldError]:
    """Return an error for each option without a check. A common option needs one in only one of the services."""
    everywhere = set(common).union(*numbered.values())
    errors = [error for error in check_labels.unused_options(everywhere) if error.field in common]
    for own in numbered.values():
        probes = own.keys() & check_labels.PROBES
        if not probes:  # the service inherits the common checks
            probes = common.keys() & check_labels.PROBES
        errors += [_with_original_label(error, own) for error in check_labels.unused_options({*own, *probes})]
    return errors


def _split_labels(labels: Mapping[str, str]) -> tuple[Labels, dict[str, Labels]]:
    """Return the labels common to all services, and the labels of each numbered service."""
    common: Labels = {}
    numbered: dict[str, Labels] = {}
    for label, value in sorted(labels.items()):
        if (match := _NUMBERED_SERVICE.fullmatch(label)) is not None:
            numbered.setdefault(match[1], {})[SERVICE] = (label, value)
        elif (match := _NUMBERED_SETTING.fullmatch(label)) is not None:
            numbered.setdefault(match[1], {})[PREFIX + match[2]] = (label, value)
        elif label.startswith(PREFIX):
            common[label] = (label, value)
    return common, numbered


def _label_sets(common: Labels, numbered: Mapping[str, Labels], errors: list[FieldError]) -> Iterable[Labels]:
    """Yield each service's labels in single-service form. Errors are appended to ``errors``."""
    label, services = common.pop(SERVICE, ("", ""))
    if label:
        for service in services.split(","):
            yield {**common, SERVICE: (label, service.strip())}
    for number, overrides in sorted(numbered.items(), key=lambda item: int(item[0])):
        if SERVICE not in overrides:
            original = min(label for label, _ in overrides.values())
            errors.append(FieldError(original, f"requires the label {SERVICE}.{number}=NAME"))
            continue
        replaces_ports = any(map(_is_port, overrides))
        inherited = {label: original for label, original in common.items() if not (replaces_ports and _is_port(label))}
        replaces_checks = not overrides.keys().isdisjoint(check_labels.PROBES)
        if replaces_checks:
            inherited = {label: original for label, original in inherited.items() if label not in check_labels.PROBES}
        yield {**inherited, **overrides}


def _is_port(label: str) -> bool:
    return label == _PORT or label.startswith(f"{_PORT}.")


def _with_original_label(error: FieldError, label_set: Labels) -> FieldError:
    """Return the error under the label's original name. A list index in the field name is ignored when matching."""
    for label in (error.field, error.field.split("[")[0]):
        if label in label_set:
            return FieldError(label_set[label][0], error.rule, error.value)
    return error
