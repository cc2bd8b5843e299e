"""The IDs of new leases."""

import os
import struct
from collections.abc import Iterator
from typing import Final


def new_lease_id() -> int:
    """Return a random, nonzero 63-bit lease ID."""
    return next(_lease_ids)


def _random_ids() -> Iterator[int]:
    """Yield random IDs, read in batches: a system call per ID would slow down registrations."""
    while True:
        yield from (number >> 1 or 1 for number in _RANDOM.unpack(os.urandom(_RANDOM.size)))


_RANDOM: Final = struct.Struct("256Q")


_lease_ids: Final = _random_ids()
