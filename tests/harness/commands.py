"""Build the store command that registers an instance."""

import itertools
from typing import Any

import msgspec

from discovery.base.command import Register
from discovery.base.model import Instance, Port

_lease_ids = itertools.count(1 << 40)


def registration(instance: Instance | str = "web-0", **fields: Any) -> Register:
    """Return the command that registers an instance, by default a permanent one.

    Args:
        instance: the instance, or the ID of one in ``default/web`` at 10.0.0.7.
        fields: fields of the instance or of the command.
    """
    if isinstance(instance, str):
        instance = Instance("default", "web", instance, ("10.0.0.7",))
    options = {name: fields.pop(name) for name in Register.__struct_fields__ if name in fields}
    if options.get("join"):
        options["ttl_ms"] = None
    is_permanent = options.get("ttl_ms") is None and options.get("ttl_given", True)
    new_lease = 0 if is_permanent else next(_lease_ids)
    command = Register(msgspec.structs.replace(instance, **fields), True, None, True, 0, 0, new_lease)
    return msgspec.structs.replace(command, **options)


def leased(id: str = "web-0", ttl_ms: int | None = 10_000, **fields: Any) -> Register:
    """Return the registration of a typical instance, which has a lease and an HTTP port."""
    return registration(id, ttl_ms=ttl_ms, **{"ports": (Port("http", 8080),), **fields})
