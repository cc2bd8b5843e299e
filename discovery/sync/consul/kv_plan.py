"""Decide in which direction to copy one key between Consul and the registry. No I/O.

The sync stores the digest of the value on which both sides last agreed, the *base*. A side that still has the base may
be overwritten with the other side's change. If both have changed, neither is touched, so no write is ever lost.
"""

from __future__ import annotations

import hashlib
from typing import Final, Literal, NamedTuple

Action = Literal["none", "record", "import", "export", "conflict"]
"""``record`` only updates the base. ``import`` and ``export`` copy a value, or its deletion, from and to Consul."""

# The flags with which Consul's client library marks the keys of locks and semaphores.
_LOCK_FLAGS: Final = frozenset({0x2DDCCBC058A50C18, 0xE0F69A2BAA414DE0})


class Value(NamedTuple):
    """A key on one side. ``revision`` is its revision or modify index there."""

    data: bytes
    flags: int = 0
    session: str = ""
    revision: int = 0

    @property
    def is_lock(self) -> bool:
        """Whether a session holds the key, or it belongs to a lock or semaphore."""
        return bool(self.session) or self.flags in _LOCK_FLAGS


def digest(value: Value | None) -> str:
    """Return the base for a value. That of a missing key is empty."""
    return "" if value is None else hashlib.sha256(b"%d " % value.flags + value.data).hexdigest()[:32]


def decide(consul: Value | None, local: Value | None, base: str, *, imports: bool, exports: bool) -> Action:
    """Return the action for one key.

    A change on a side that is not copied is no conflict until the other side changes too.
    """
    if (consul is not None and consul.is_lock) or (local is not None and local.is_lock):
        return "none"
    in_consul, here = digest(consul), digest(local)
    if in_consul == here:
        return "none" if base == here else "record"
    if here == base:
        return "import" if imports else "none"
    if in_consul == base:
        return "export" if exports else "none"
    return "conflict"
