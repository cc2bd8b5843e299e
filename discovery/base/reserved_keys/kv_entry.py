"""The stored form of a Consul key, and the rules for locking it. No I/O.

The stored value is one line of JSON with Consul's metadata, followed by the raw value. The native API returns
both. A value without that header, written through ``/api/v1``, has no flags and is not locked.
"""

from typing import Final

import msgspec

from discovery.base.model import KeyRecord


class _Header(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The JSON line that precedes a stored value."""

    flags: int
    lock_index: int
    session: str


class KVEntry(msgspec.Struct, frozen=True):
    """The value and metadata of a Consul key.

    Args:
        session: the ID of the session that holds the lock, or empty.
        lock_index: how many times the lock was acquired.
        create, modify: revisions; 0 stands for the revision of the pending transaction.
    """

    value: bytes
    flags: int = 0
    session: str = ""
    lock_index: int = 0
    create: int = 0
    modify: int = 0

    def same(self, other: KVEntry) -> bool:
        """Return whether both entries have the same stored form."""
        return self.encoded() == other.encoded()

    def encoded(self) -> bytes:
        """Return the stored form."""
        return _encode(_Header(self.flags, self.lock_index, self.session)) + b"\n" + self.value


_FLAGS_MAX: Final = 2**64 - 1
_LOCK_INDEX_MAX: Final = 2**53
_encode: Final = msgspec.json.Encoder().encode
_decode: Final = msgspec.json.Decoder(_Header).decode


def read(record: KeyRecord) -> KVEntry:
    """Decode a stored key."""
    line, separator, value = record.value.partition(b"\n")
    revisions = record.create_revision, record.mod_revision
    try:
        header = _decode(line) if separator else None
    except msgspec.MsgspecError, ValueError, RecursionError:
        header = None
    if header is None or not (0 <= header.flags <= _FLAGS_MAX and 0 <= header.lock_index <= _LOCK_INDEX_MAX):
        return KVEntry(record.value, create=revisions[0], modify=revisions[1])
    return KVEntry(value, header.flags, header.session, header.lock_index, *revisions)


def written(old: KVEntry | None, value: bytes, flags: int) -> KVEntry:
    """Return the entry after a plain write. Locks are advisory, so the holder keeps its lock."""
    if old is None:
        return KVEntry(value, flags)
    return msgspec.structs.replace(old, value=value, flags=flags)


def locked(old: KVEntry | None, session: str, value: bytes, flags: int) -> KVEntry | None:
    """Return the entry locked by ``session``, which may already hold it, or ``None`` if another session holds it."""
    if old is not None and old.session not in ("", session):
        return None
    already_held = old is not None and old.session == session
    index = (old.lock_index if old is not None else 0) + (not already_held)
    return msgspec.structs.replace(written(old, value, flags), session=session, lock_index=index)


def unlocked(old: KVEntry | None, session: str, value: bytes, flags: int) -> KVEntry | None:
    """Return the entry released by ``session``, or ``None`` if that session does not hold the lock."""
    if old is None or not session or old.session != session:
        return None
    return msgspec.structs.replace(written(old, value, flags), session="")
