"""Decide which node runs the checks of an instance, and when. No I/O.

Both follow from data that all nodes share: the store and the leader's list of live nodes. No assignment is recorded, so
none can be lost.
"""

import zlib
from collections.abc import Collection
from typing import Final

FIRST_PROBE_S_MAX: Final = 3.0
_HASH_RANGE: Final = 1 << 32
# odd and close to 2**32 divided by the golden ratio, so similar inputs end up far apart
_MULTIPLIER: Final = 0x9E3779B1


def instance_hash(namespace: str, service: str, id: str) -> int:
    """Return a 32-bit hash of an instance that is the same on every node."""
    return _mix(zlib.crc32(f"{namespace}/{service}/{id}".encode()))


def _mix(number: int) -> int:
    number = (number ^ number >> 16) * _MULTIPLIER % _HASH_RANGE
    return (number ^ number >> 15) * _MULTIPLIER % _HASH_RANGE


def assigned_node(home: str, hashed: int, alive: Collection[str]) -> str | None:
    """Return the node that runs the checks of an instance, or ``None`` if no node is known to be alive.

    This is ``home``, the node that accepted the registration, while it is alive. Otherwise rendezvous hashing picks a
    live node (Thaler and Ravishankar, 1996). That spreads the instances of a failed node evenly, and a further failure
    moves only the instances of the node that failed.
    """
    if home in alive:
        return home
    return max(alive, key=lambda node: (_mix(hashed ^ zlib.crc32(node.encode())), node), default=None)


def first_probe_s(now: float, interval: float, hashed: int) -> float:
    """Return the time of a check's first probe: soon, but staggered against checks that start at the same time."""
    return now + hashed / _HASH_RANGE * min(interval, FIRST_PROBE_S_MAX)


def next_probe_s(now: float, interval: float, hashed: int) -> float:
    """Return the time of a check's next probe, between half an interval and one and a half intervals after ``now``.

    Each instance has a fixed offset within the interval, which spreads the probes evenly.
    """
    offset = hashed / _HASH_RANGE * interval
    periods = (now + interval / 2 - offset) // interval + 1
    return offset + periods * interval
