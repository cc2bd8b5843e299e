"""What one of Consul's keys holds, and the rules of its locks. Pure.

A key's value is one line of JSON with what Consul knows of it, and then the value as it is: ``discovery kv get`` shows
both. A value that was written otherwise, by ``/api/v1``, is one without flags that nobody holds.
"""

from __future__ import annotations

from typing import Final

import msgspec

from discovery.model import KeyRecord


class _Header(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    flags: int
    lock_index: int
    session: str


class KVEntry(msgspec.Struct, frozen=True):
    """One key.

    Args:
        session: who holds it, empty for nobody.
        lock_index: how often it was locked.
        create, modify: revisions; 0 for those of the transaction that is being made.
    """

    value: bytes
    flags: int = 0
    session: str = ""
    lock_index: int = 0
    create: int = 0
    modify: int = 0

    def same(self, other: KVEntry) -> bool:
        """Whether nothing is to be written."""
        return self.encoded() == other.encoded()

    def encoded(self) -> bytes:
        """The value of the registry's key."""
        return _encode(_Header(self.flags, self.lock_index, self.session)) + b"\n" + self.value


_FLAGS_MAX: Final = 2**64 - 1
_LOCK_INDEX_MAX: Final = 2**53
_encode: Final = msgspec.json.Encoder().encode
_decode: Final = msgspec.json.Decoder(_Header).decode


def read(record: KeyRecord) -> KVEntry:
    """What a key of the registry holds."""
    line, separator, value = record.value.partition(b"\n")
    revisions = record.create_revision, record.mod_revision
    try:
        head = _decode(line) if separator else None
    except (msgspec.MsgspecError, ValueError, RecursionError):
        head = None
    if head is None or not (0 <= head.flags <= _FLAGS_MAX and 0 <= head.lock_index <= _LOCK_INDEX_MAX):
        return KVEntry(record.value, create=revisions[0], modify=revisions[1])
    return KVEntry(value, head.flags, head.session, head.lock_index, *revisions)


def written(old: KVEntry | None, value: bytes, flags: int) -> KVEntry:
    """A plain write: whoever holds the key goes on to hold it, as locks are advice."""
    if old is None:
        return KVEntry(value, flags)
    return msgspec.structs.replace(old, value=value, flags=flags)


def locked(old: KVEntry | None, session: str, value: bytes, flags: int) -> KVEntry | None:
    """The key held by ``session``, which may hold it already; ``None`` when another does."""
    if old is not None and old.session not in ("", session):
        return None
    again = old is not None and old.session == session
    index = (old.lock_index if old is not None else 0) + (not again)
    return msgspec.structs.replace(written(old, value, flags), session=session, lock_index=index)


def unlocked(old: KVEntry | None, session: str, value: bytes, flags: int) -> KVEntry | None:
    """The key let go by ``session``; ``None`` when that does not hold it."""
    if old is None or not session or old.session != session:
        return None
    return msgspec.structs.replace(written(old, value, flags), session="")
