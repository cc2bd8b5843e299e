"""Describe an operator's holds, and the commands that end them. No I/O."""

import shlex
from collections.abc import Sequence
from typing import Final

from discovery.api.schema.responses.holds import InstanceHolds
from discovery.base.text import brief
lazy from discovery.api.schema.responses.instances import InstanceView

_COMMANDS: Final = {
    "drain": "discovery undrain {namespace}/{service}/{id}",
    "host_drain": "discovery undrain --host {host}",
    "maintenance": "discovery maintenance off {namespace}/{service}/{id}",
    "host_maintenance": "discovery maintenance off --host {host}",
    "weight": "discovery weight reset {namespace}/{service}/{id}",
}
SET_BY_CLIENT: Final = (
    "its own client has set this status: let it set the status ready, "
    "or register as a new process (docs/guides/http.md)"
)


def end_command(kind: str, instance: InstanceView | InstanceHolds) -> str:
    """Return what ends a hold of an instance."""
    host = instance.host
    if not host and not isinstance(instance, InstanceHolds):
        host = instance.node
    if not host and kind == "host_drain" and instance.addresses:
        host = instance.addresses[0]
    quoted = shlex.quote(host or "HOST")  # a Consul client can give its node any name
    return _COMMANDS[kind].format(namespace=instance.namespace, service=instance.service, id=instance.id, host=quoted)


def end_maintenance_command(host: str) -> str:
    """Return what ends the maintenance of a host."""
    return _COMMANDS["host_maintenance"].format(host=shlex.quote(host))


def describe(kinds: Sequence[str], weight: int | None = None) -> str:
    """Name the holds of an instance. ``weight`` is the value of its hold of that kind."""
    names = (f"weight {weight}" if kind == "weight" else kind for kind in kinds)
    return ", ".join(names).replace("_", " ")


def describe_absence(hosts: Sequence[str], *, is_partly: bool) -> str:
    """Complete a sentence about a service that has, or had, instances on these hosts in maintenance."""
    subject = "has instances that are away" if is_partly else "is away"
    if len(hosts) == 1:
        return f"{subject} with the host {hosts[0]}, which is in maintenance"
    return f"{subject} with the hosts {brief(hosts)}, which are in maintenance"
