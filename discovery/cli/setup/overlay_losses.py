"""Say what a host loses with ``discovery overlay remove``. No I/O."""

from collections.abc import Iterable, Iterator
from typing import Final

from discovery.api.schema.responses.calls import Calls
from discovery.api.schema.responses.projects import ProjectList
from discovery.base.text import brief
from discovery.cli.common import callers
from discovery.client.service_names import Service

LISTED_MAX: Final = 20
_GENERAL: Final = "Calls between this host and containers on other hosts will fail, unless they use published ports."
_LATER_CONTAINERS: Final = (
    "Containers that start later on the networks of those copies will get no calls from their neighbors."
)
UNKNOWN: Final = [_GENERAL, "The cluster does not answer, so the affected services and their callers are unknown."]
FENCE_STAYS: Final = (
    "the rules that keep calls from inactive copies stay, but nothing updates them: a container that starts later "
    "beside such a copy gets no calls from its neighbors, and after a reboot they reach the copy. Retire or promote "
    "each copy, and then run `discovery overlay remove` again"
)


def inactive_copies(host: str, projects: ProjectList) -> list[str]:
    """Return the services of which a host has a copy that must get no calls."""
    return [
        f"{service.name}.{service.namespace}"
        for service in projects.services
        if any(copy.host == host and copy.role in ("inactive", "standby") for copy in service.copies)
    ]


def describe(host: str, services: Iterable[Service], projects: ProjectList, calls: Calls | None) -> list[str]:
    """Return the losses as lines.

    Args:
        services: those that have a container on the host.
        calls: ``None`` if the cluster has not listed them.
    """
    lines = [_GENERAL]
    inactive = inactive_copies(host, projects)
    active = sorted(each for each in services if f"{each.name}.{each.namespace}" not in inactive)
    lines += [f"  active: {_with_callers(each, host, calls)}" for each in active[:LISTED_MAX]]
    if len(active) > LISTED_MAX:
        lines.append(f"  active: {brief(map(str, active[LISTED_MAX:]), LISTED_MAX)}")
    if called := sorted(set(_called_from(host, calls)) - set(active)):
        lines.append(f"  called from {host}: {brief(map(str, called), LISTED_MAX)}")
    if inactive:
        lines.append(f"  inactive: {brief(inactive, LISTED_MAX)} (fenced only until the next reboot)")
        lines.append(_LATER_CONTAINERS)
    if calls is None or calls.silent_hosts:
        lines.append("Some hosts did not name their callers; see `discovery calls`.")
    return lines


def _with_callers(service: Service, host: str, calls: Calls | None) -> str:
    rows = [row for row in calls.calls if callers.callee(row) == service] if calls else []
    from_elsewhere = [row for row in callers.latest_first(rows) if set(row.hosts) != {host}]
    names = dict.fromkeys(map(callers.name, from_elsewhere))
    return f"{service}, called by {brief(names, callers.LISTED_MAX)}" if names else str(service)


def _called_from(host: str, calls: Calls | None) -> Iterator[Service]:
    for row in calls.calls if calls else ():
        if row.service and host in row.hosts:
            yield callers.callee(row)
