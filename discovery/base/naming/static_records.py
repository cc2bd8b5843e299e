"""Static DNS records in the form that the supervisor passes to its children. No I/O.

The supervisor parses the hosts files and zone files (:mod:`discovery.base.config.static_names`) and saves the result as
a *snapshot*. Its children read only that, so a child that restarts while a file is broken gets the last valid records.
Children of another version read it too, so fields may only be added.
"""

from bisect import bisect_left
from typing import Final

import msgspec

A: Final = 1
NS: Final = 2
CNAME: Final = 5
SOA: Final = 6
PTR: Final = 12
AAAA: Final = 28


class RecordSet(msgspec.Struct, gc=False, array_like=True):
    """The records of one name and type.

    Args:
        data: the RDATA of each record, uncompressed and prefixed with its length.
        turn: the index of the record that comes first in the next answer.
    """

    ttl: int
    data: list[bytes]
    turn: int = 0

    def select(self, count_max: int) -> list[bytes]:
        """Return up to ``count_max`` records, starting with a different one each time."""
        start, self.turn = self.turn, (self.turn + 1) % len(self.data)
        records = self.data[start : start + count_max]
        return records + self.data[: min(start, count_max - len(records))]


class StaticRecords(msgspec.Struct, frozen=True):
    """The records of all files.

    Args:
        names: the record sets by owner and type. An owner is in lower case, as ``name_text.join`` writes it.
        zones: the owners of the SOA records.
        mirrored: the owners spelled backward and sorted, which puts the names below any name next to each other.
    """

    names: dict[str, dict[int, RecordSet]] = {}
    zones: tuple[str, ...] = ()
    mirrored: tuple[str, ...] = ()

    def has_below(self, name: str) -> bool:
        """Return whether an owner lies strictly below a name."""
        prefix = f"{name[::-1]}."
        index = bisect_left(self.mirrored, prefix)
        return index < len(self.mirrored) and self.mirrored[index].startswith(prefix)

    def has_address(self, name: str) -> bool:
        """Return whether a name has an A, AAAA or CNAME record. Such a name ignores an alias."""
        sets = self.names.get(name, ())
        return A in sets or AAAA in sets or CNAME in sets


NONE: Final = StaticRecords()
_DECODER: Final = msgspec.msgpack.Decoder(StaticRecords)


def encode(names: dict[str, dict[int, RecordSet]]) -> bytes:
    """Return the snapshot of the record sets ``names``."""
    zones = tuple(name for name, sets in names.items() if SOA in sets)
    return msgspec.msgpack.encode(StaticRecords(names, zones, tuple(sorted(name[::-1] for name in names))))


def decode(snapshot: bytes) -> StaticRecords:
    """Return the records of a snapshot. Raises msgspec.DecodeError."""
    return _DECODER.decode(snapshot)
