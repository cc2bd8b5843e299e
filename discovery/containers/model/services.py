"""The services of a container that offers several: its labels parted, one set for each. Pure.

``discovery.service=web,admin`` offers two that differ in nothing else. ``discovery.service.2=admin`` begins a further
one with settings of its own: ``discovery.2.port.http=9000`` counts for that one. Its ports replace what all have, other
settings are put over it. What a single set means says :mod:`discovery.containers.model.labels`.

A container with a fault in any of our labels is not registered at all: half of what somebody meant is worse than
nothing. It runs on, and is told of.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Final

from discovery.containers.model.labels import (
    DEFAULT_NAMESPACE,
    PREFIX,
    SERVICE,
    InvalidLabels,
    ServiceSpec,
    parse_service,
)
from discovery.errors import FieldError

_NUMBERED_SERVICE: Final = re.compile(r"discovery\.service\.([1-9][0-9]?)")
_NUMBERED_SETTING: Final = re.compile(r"discovery\.([1-9][0-9]?)\.(.+)")
_NAMESPACE: Final = f"{PREFIX}namespace"
_PORT: Final = f"{PREFIX}port"

Labels = dict[str, tuple[str, str]]
"""As for a single service: label to the label that was given, and its value."""


def has_discovery_labels(labels: Iterable[str]) -> bool:
    """Whether any label is meant for us."""
    return any(label.startswith(PREFIX) for label in labels)


def parse_services(labels: Mapping[str, str], namespace: str = DEFAULT_NAMESPACE) -> tuple[ServiceSpec, ...]:
    """The services that a container offers, none when it is none of ours.

    Args:
        labels: of the container, also foreign ones.
        namespace: for who names none.

    Raises:
        BadLabels: naming every label at fault, as it was given.
    """
    common, further = _split_labels(labels)
    found: list[ServiceSpec] = []
    faults: list[FieldError] = []
    for one in _label_sets(common, further, faults):
        one.setdefault(_NAMESPACE, (_NAMESPACE, namespace))
        try:
            made = parse_service({label: value for label, (_, value) in one.items()})
        except InvalidLabels as bad:
            faults += [_with_original_label(fault, one) for fault in bad.errors]
            continue
        assert made is not None
        found.append(made)
    if not found and not faults and has_discovery_labels(labels):
        faults.append(FieldError(SERVICE, "is required beside other labels of ours"))
    names = [(one.namespace, one.service) for one in found]
    if len(set(names)) < len(names):
        faults.append(FieldError(SERVICE, "must not name a service twice", ", ".join(service for _, service in names)))
    if faults:
        raise InvalidLabels(tuple({(one.field, one.rule): one for one in faults}.values()))
    return tuple(found)


def _split_labels(labels: Mapping[str, str]) -> tuple[Labels, dict[str, Labels]]:
    """What all services have, and by number what only a further one has."""
    common: Labels = {}
    further: dict[str, Labels] = {}
    for label, value in sorted(labels.items()):
        if (match := _NUMBERED_SERVICE.fullmatch(label)) is not None:
            further.setdefault(match[1], {})[SERVICE] = (label, value)
        elif (match := _NUMBERED_SETTING.fullmatch(label)) is not None:
            further.setdefault(match[1], {})[PREFIX + match[2]] = (label, value)
        elif label.startswith(PREFIX):
            common[label] = (label, value)
    return common, further


def _label_sets(common: Labels, further: Mapping[str, Labels], faults: list[FieldError]) -> Iterable[Labels]:
    """The labels of each service as if it were the only one."""
    label, services = common.pop(SERVICE, ("", ""))
    if label:
        for service in services.split(","):
            yield {**common, SERVICE: (label, service.strip())}
    for number, own in sorted(further.items(), key=lambda one: int(one[0])):
        if SERVICE not in own:
            given = min(label for label, _ in own.values())
            faults.append(FieldError(given, f"needs {SERVICE}.{number}=NAME beside it"))
            continue
        replaced = any(map(_is_port, own))
        kept = {label: given for label, given in common.items() if not (replaced and _is_port(label))}
        yield {**kept, **own}


def _is_port(label: str) -> bool:
    return label == _PORT or label.startswith(f"{_PORT}.")


def _with_original_label(fault: FieldError, one: Labels) -> FieldError:
    """The fault under the label that somebody wrote. A rule of a list or of meta data names its label first."""
    for label in (fault.field, fault.field.split("[")[0]):
        if label in one:
            return FieldError(one[label][0], fault.rule, fault.value)
    return fault
