"""Describe an operator's holds, and the commands that end them. No I/O."""

import shlex
from collections.abc import Mapping, Sequence
from typing import Any, Final

from discovery.base.text import brief

_COMMANDS: Final = {
    "drain": "discovery undrain {namespace}/{service}/{id}",
    "host_drain": "discovery undrain --host {host}",
    "maintenance": "discovery maintenance off {namespace}/{service}/{id}",
    "host_maintenance": "discovery maintenance off --host {host}",
    "weight": "discovery weight reset {namespace}/{service}/{id}",
}


def end_command(kind: str, instance: Mapping[str, Any]) -> str:
    """Return what ends a hold of an instance, or of an item of ``/api/v1/holds``."""
    host = instance.get("host") or instance.get("node")  # a Consul client can give its node any name
    if not host and kind == "host_drain" and instance.get("addresses"):
        host = instance["addresses"][0]
    return _COMMANDS[kind].format_map({**instance, "host": shlex.quote(host or "HOST")})


def describe(instance: Mapping[str, Any]) -> str:
    """Name the holds of an instance, or of an item of ``/api/v1/holds``."""
    names = (f"weight {instance['weight']}" if kind == "weight" else kind for kind in instance["holds"])
    return ", ".join(names).replace("_", " ")


def describe_absence(hosts: Sequence[str], *, is_partly: bool) -> str:
    """Complete a sentence about a service that has, or had, instances on these hosts in maintenance."""
    subject = "has instances that are away" if is_partly else "is away"
    if len(hosts) == 1:
        return f"{subject} with the host {hosts[0]}, which is in maintenance"
    return f"{subject} with the hosts {brief(hosts)}, which are in maintenance"
