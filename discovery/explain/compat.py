"""Derive the facts that servers of earlier releases do not report, and name the release that a remedy needs. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from discovery import conditions
from discovery.access import trust

NO_TAG_NAMES: Final = "Upgrade the server. Tag names need version 0.7.0."
ONE_NAME: Final = "Use {name}. Servers of version 0.1.0 know the service only by that name."
NO_SERVICE_ADDRESSES: Final = "If its release is older than 0.11.0, upgrade it."
OVERLAY_RELEASE: Final = "0.10.0"
_CONSUL_TYPES: Final = {
    "serfHealth": "agent",
    "_node_maintenance": "maintenance",
    "_service_maintenance": "maintenance",
}


def conditions_from_fields(agent: Mapping[str, Any]) -> list[conditions.Condition]:
    """Return the one condition that an agent of release 0.8.0 reports, which it does in the field ``ca``."""
    return [conditions.CLIENT_FILES] if agent.get("ca") == trust.UNWRITABLE else []


def conditions_from_metrics(metrics: Mapping[str, Any], cluster: Mapping[str, Any]) -> list[conditions.Condition]:
    """Return the conditions of a host before release 0.9.0, which has only metrics and a list of its processes."""
    samples = ((name.removeprefix("discovery_"), *sample) for name, each in metrics.items() for sample in each)
    children = ((child["name"], child["starts"], child["held"]) for child in cluster.get("processes", ()))
    return [*conditions.of_metrics(samples), *conditions.of_processes(children)]


def results_from_consul_api(entries: Iterable[Any], instances: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the check results by instance ID. A server of release 0.1.0 has them only in ``/v1/health/service``."""
    by_id = {instance["id"]: instance for instance in instances}
    by_endpoint = {
        (instance["addresses"][0], instance["ports"][0]["port"] if instance["ports"] else 0): instance
        for instance in instances
    }
    results = {}
    for entry in entries:
        service = entry["Service"]
        endpoint = service["Address"] or entry["Node"]["Address"], service["Port"]
        instance = by_id.get(service["ID"]) or by_endpoint.get(endpoint)
        if instance is not None and service["ID"] != f"{instance['service']}:{instance['id']}":  # not a native one
            names = {"service": service["Service"], "id": service["ID"], "node": entry["Node"]["Node"]}
            results[instance["id"]] = {"consul": names, "checks": list(map(_check_result, entry["Checks"]))}
    return results


def _check_result(check: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a check of the Consul API to the form of the native API."""
    return {
        "id": check["CheckID"],
        "name": check["Name"],
        "type": _CONSUL_TYPES.get(check["CheckID"].partition(":")[0]) or check.get("Type") or "external",
        "scope": "instance" if check["ServiceID"] else "node",
        "status": check["Status"],
        "output": check["Output"],
        "notes": check["Notes"],
        "agent": None,
        "since": None,
    }
