"""Decide in which direction to copy one key between Consul and the registry. No I/O.

The sync stores the digest of the value on which both sides last agreed, the *base*. A side that still has the base may
be overwritten with the other side's change. If both have changed, neither is touched.
"""

import hashlib
from collections.abc import Iterable, Mapping
from typing import Final, Literal, NamedTuple

import msgspec

Action = Literal["none", "record", "import", "export", "conflict", "lost"]
"""``record`` only updates the base. ``import`` and ``export`` copy a value, or its deletion, from and to Consul."""

_PENDING_MAX: Final = 4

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


class Base(msgspec.Struct, frozen=True, omit_defaults=True):
    """The value on which both sides last agreed. This is a stored format.

    Args:
        index: the value's modify index in Consul.
        pending: the digests of values that the sync has begun to write to Consul since then.
        is_lost: Consul has gone back to an earlier state, so its value is no change that the registry should follow.
    """

    key: str
    digest: str = ""
    index: int = 0
    pending: tuple[str, ...] = ()
    is_lost: bool = False


def agreed(key: str, value: Value | None) -> Base:
    """Return the base of a key that has Consul's ``value`` on both sides."""
    return Base(key, digest(value), value.revision if value else 0)


def before_export(base: Base, consul: Value | None, local: Value | None) -> Base:
    """Return the base to store before ``local`` replaces ``consul``. With it, the sync recognizes its own write."""
    earlier = [item for item in base.pending if item not in (digest(consul), digest(local))]
    return msgspec.structs.replace(agreed(base.key, consul), pending=(*earlier, digest(local))[-_PENDING_MAX:])


def digest(value: Value | None) -> str:
    """Return the digest of a value and its flags. That of a missing key is empty."""
    return "" if value is None else hashlib.sha256(b"%d " % value.flags + value.data).hexdigest()[:32]


def decide(consul: Value | None, local: Value | None, base: Base, *, imports: bool, exports: bool) -> Action:
    """Return the action for one key.

    A change on a side that is not copied is no conflict until the other side changes too.
    """
    if (consul is not None and consul.is_lock) or (local is not None and local.is_lock):
        return "none"
    in_consul, here = digest(consul), digest(local)
    if in_consul == here:
        return "none" if base == agreed(base.key, consul) else "record"
    if base.is_lost:
        return "lost"
    common = in_consul if in_consul in base.pending else base.digest
    if here == common:
        return "import" if imports else "none"
    if in_consul == common:
        return "export" if exports else "none"
    return "conflict"


def lost_keys(bases: Iterable[Base], consul: Mapping[str, Value], index: int) -> set[str]:
    """Return the keys whose agreed value a restore or a loss of data has just removed from Consul.

    Args:
        consul: the listing of a prefix that covers ``bases``.
        index: the index of that listing, which a deletion advances.
    """
    known = [base for base in bases if base.index and not base.is_lost]
    older = {base.key for base in known if (consul[base.key].revision if base.key in consul else index) < base.index}
    return older | {base.key for base in known if older and base.key not in consul}
