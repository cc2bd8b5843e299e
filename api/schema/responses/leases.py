"""The response types for leases and heartbeats."""

from collections.abc import Sequence

import msgspec


class LeaseView(msgspec.Struct, gc=False):
    """A lease with its TTL and remaining time in seconds. A time is null if it is unknown."""

    id: str
    ttl: float | int | None
    remaining: float | int | None


class Granted(msgspec.Struct, gc=False):
    """A new lease."""

    id: str
    ttl: float | int | None


class LeaseState(msgspec.Struct, gc=False):
    """A lease with its attached instances and keys."""

    id: str
    ttl: float | int | None
    remaining: float | int | None
    instances: Sequence[Sequence[str]]
    keys: Sequence[str]


class InstanceLease(msgspec.Struct, gc=False):
    """The lease of an instance, in seconds. The times are null if it has no lease or they are unknown."""

    service: str
    id: str
    ttl: float | int | None
    remaining: float | int | None


class Remaining(msgspec.Struct, gc=False):
    """The leases of the requested instances."""

    leases: list[InstanceLease]
    revision: int


class Heartbeat(msgspec.Struct, gc=False):
    """A renewed lease, in seconds. Both fields are null for an instance without a lease."""

    ttl: float | int | None
    remaining: float | int | None


class Heartbeats(msgspec.Struct, gc=False):
    """The result of a heartbeat batch.

    ``missing`` and ``conflict`` list [namespace, service, id] of instances that do not exist or have another lease.
    """

    renewed: int
    missing: Sequence[Sequence[str]]
    conflict: Sequence[Sequence[str]]
