"""Describe the hosts of the services in ``/api/v1/projects``, and the commands that change their roles. No I/O."""

from typing import Final

from discovery.base.model import REPLICATED, Handover, contenders, in_force
lazy from discovery.api.schema.responses.projects import ServiceHosts

STILL_RUNS: Final = "An inactive copy keeps running its own work, and its host and its published ports still reach it."
DISPUTE_CAUSES: Final = "after `promote --local` or a rebuild"
_RETIRE: Final = "back up its data before you retire it (docs/guides/compose.md#retire-a-copy)"


def mode(service: ServiceHosts) -> str | None:
    """Return a service's active host, or why it has none."""
    if service.is_unconfirmed:
        return "unconfirmed"
    return "replicated" if service.active_host == REPLICATED else service.active_host


def describe(service: ServiceHosts) -> str:
    """List a service's hosts, each with its role and status."""
    described = []
    for copy in service.copies:
        status = copy.status or "not running"
        state = copy.role if copy.role == "apart" else f"{copy.role}, {status.replace('_', ' ')}"
        described.append(f"{copy.host or 'no host'} ({state})")
    return ", ".join(described) or "none"


def is_undecided(active_host: str | None) -> bool:
    """Return whether every copy is inactive, during a promotion or a dispute."""
    return bool(contenders(active_host) or Handover.of(in_force(active_host)))


def _promotion(name: str, host: str, has_leader: bool) -> str:
    if has_leader:
        return f"`discovery service promote {name} --host {host}`"
    return f"`discovery service promote {name} --local` on {host} as root, once the other copies are down"


def ways_out(namespace: str, service: str, host: str, *, has_active_copy: bool, has_leader: bool) -> str:
    """Return what an operator can do with an inactive copy.

    That is never a removal: a real primary whose standby or empty twin has started first looks just like a mistake.
    """
    name = f"{service}.{namespace}"
    promote = _promotion(name, host, has_leader)
    if not has_active_copy:
        return f"start it on the active host or, if the copy on {host} has the data and takes writes, run {promote}"
    return (
        f"first check which copy has the current data. If it is the one on {host}, run {promote}; "
        "if that one is a standby, give it the label discovery.priority=1; "
        f"if the service keeps no data and every copy should get calls, run `discovery service set {name} --replicated`"
        f"; otherwise, {_RETIRE}"
    )


def unregistered_remedy(host: str) -> str:
    """Return what to do about a copy without an instance. Only an instance shows that a copy is a standby."""
    return (
        f"if it is a standby, start it; if it runs, the other findings about {host} say why it is not registered; "
        f"otherwise, {_RETIRE}"
    )


def apart_remedy(namespace: str, host: str) -> str:
    """Return what to do about a host's containers that only have the name of a project."""
    return (
        f"if they should be one project, run `discovery project share {namespace}`; "
        f"if it has moved, run `discovery project release {namespace} --host {host}`; "
        "otherwise, one of them needs another name (`docker compose -p NAME`, which starts with new volumes)"
    )


def dispute_remedy(name: str) -> str:
    """Return what to do about a service that a host has taken without the cluster, while that named another."""
    return f"compare the data of the copies, and run `discovery service promote {name} --host HOST` for the right one"
