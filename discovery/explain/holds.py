"""Describe an operator's holds, and the commands that end them. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

_COMMANDS: Final = {
    "drain": "discovery undrain {namespace}/{service}/{id}",
    "host_drain": "discovery undrain --host {host}",
    "maintenance": "discovery maintenance off {namespace}/{service}/{id}",
    "host_maintenance": "discovery maintenance off --host {host}",
    "weight": "DELETE /api/v1/namespaces/{namespace}/services/{service}/instances/{id}/holds/weight",
}


def end_command(kind: str, instance: Mapping[str, Any]) -> str:
    """Return what ends a hold of an instance, or of an item of ``/api/v1/holds``."""
    return _COMMANDS[kind].format_map({**instance, "host": instance.get("host") or "HOST"})


def describe(instance: Mapping[str, Any]) -> str:
    """Name the holds of an instance, or of an item of ``/api/v1/holds``."""
    names = (f"weight {instance['weight']}" if kind == "weight" else kind for kind in instance["holds"])
    return ", ".join(names).replace("_", " ")
