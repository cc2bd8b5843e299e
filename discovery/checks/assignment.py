"""Which node runs the checks of which instance, and at what moments. Pure.

Both follow from what all nodes know alike, the state and the list of the living that the leader tells; nobody remembers
who took over what, so that nothing of it can be lost.
"""

from __future__ import annotations

import zlib
from collections.abc import Collection
from typing import Final

FIRST_PROBE_S_MAX: Final = 3.0
_HASH_RANGE: Final = 1 << 32
_MULTIPLIER: Final = 0x9E3779B1  # odd and near 2**32 divided by the golden ratio: neighbours come to lie far apart


def instance_hash(namespace: str, service: str, id: str) -> int:
    """32 bits for an instance, the same on every node."""
    return _mix(zlib.crc32(f"{namespace}/{service}/{id}".encode()))


def _mix(number: int) -> int:
    number = (number ^ number >> 16) * _MULTIPLIER % _HASH_RANGE
    return (number ^ number >> 15) * _MULTIPLIER % _HASH_RANGE


def assigned_node(home: str, number: int, alive: Collection[str]) -> str | None:
    """The node that runs the checks of an instance; ``None``: nobody may.

    The one that took the registration, while it lives; else one of the living, such that the instances of a dead node
    are spread over them, and the end of another moves its own alone (rendezvous hashing, Thaler and Ravishankar 1996).
    """
    if home in alive:
        return home
    return max(alive, key=lambda node: (_mix(number ^ zlib.crc32(node.encode())), node), default=None)


def first_probe_s(now: float, interval: float, number: int) -> float:
    """When a check is tried first: soon, but not together with others that began at the same moment."""
    return now + number / _HASH_RANGE * min(interval, FIRST_PROBE_S_MAX)


def next_probe_s(now: float, interval: float, number: int) -> float:
    """When it is tried again: each has its own moment within the interval, so that all are spread evenly.

    That is at least half an interval after ``now``, and at most one and a half.
    """
    offset = number / _HASH_RANGE * interval
    turns = (now + interval / 2 - offset) // interval + 1
    return offset + turns * interval
