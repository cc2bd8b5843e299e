"""The response types for a bulk registration."""

import msgspec
from msgspec import UNSET, UnsetType

from discovery.api.schema.responses.instances import InstanceView
from discovery.api.schema.responses.problems import ProblemView


class RegistrationResult(msgspec.Struct, gc=False):
    """The status that a single registration would have had, with its instance or its error."""

    status: int
    instance: InstanceView | UnsetType = UNSET
    problem: ProblemView | UnsetType = UNSET


class Registrations(msgspec.Struct, gc=False):
    """The results of a bulk registration, in the order of its items. ``failed`` counts those with a problem."""

    failed: int
    results: list[RegistrationResult]
