"""The results of the checks of a service's instances."""

from typing import Annotated, Literal, get_args

import msgspec

from discovery.api.schema.responses.enums import known

ResultStatus = Literal["passing", "warning", "critical", "unknown"]


class CheckResult(msgspec.Struct):
    """The result of one check. ``agent`` runs it, and ``since`` is the time of its status, if that is known."""

    id: str
    name: str
    type: str
    scope: Annotated[str, known("instance", "node")]
    status: Annotated[str, known(*get_args(ResultStatus))]
    output: str
    notes: str
    agent: str | None
    since: str | None


class ConsulNames(msgspec.Struct):
    """The service name, service ID and node of an instance in the Consul API."""

    service: str
    id: str
    node: str


class InstanceResults(msgspec.Struct):
    """The checks that count for an instance.

    ``braked`` is true if only ``min_healthy`` keeps its expired lease. ``undelivered`` is present if the caller's host
    serves the instance at an address or port that the cluster has not committed.
    """

    id: str
    status: str
    consul: ConsulNames | None
    braked: bool
    checks: list[CheckResult]
    undelivered: bool | msgspec.UnsetType = msgspec.UNSET


class CheckResults(msgspec.Struct):
    """A page of instances with their check results. ``next`` is present only if there are more."""

    instances: list[InstanceResults]
    revision: int
    next: str | msgspec.UnsetType = msgspec.UNSET
