"""The settings that all syncs share. No I/O."""

from __future__ import annotations

import math

import msgspec


class Settings(msgspec.Struct, frozen=True):
    """How a sync runs.

    Args:
        ttl_s: the TTL of the leases.
        keep_stale_s: how long the last state of an unreachable source is kept; infinite for no limit.
        once: stop as soon as the registry matches the source.
        dry_run: print the writes instead of sending them. It requires ``once``.
    """

    ttl_s: float
    keep_stale_s: float = math.inf
    once: bool = False
    dry_run: bool = False
