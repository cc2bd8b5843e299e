"""The on-disk format of the write-ahead log: segments, frames and batches. No I/O.

A segment is a file of frames. Each write appends one frame, whose payload is one :class:`Batch`. Big endian::

    magic "DWL1" | payload length u32 | sequence u64 | CRC-32 of the payload u32 | CRC-32 of the header u32 | payload

Both checksums are salted with a value that only this data directory knows, so no value that a client stores can be
mistaken for a frame. The separate header checksum lets a reader trust a header whose payload is torn.

A frame is written only after the previous one is synced. An invalid frame that is *followed by a valid later header* is
therefore corruption. An invalid frame at the very end is a write that a crash or power failure interrupted, and it was
never acknowledged (hazard 23 in ``docs/internals/raft.md``).
"""

import struct
import zlib
from collections.abc import Iterator
from typing import Final, NamedTuple

import msgspec

from discovery.base.errors import CorruptData

MAGIC: Final = b"DWL1"
_HEADER: Final = struct.Struct(">4sIQI")
_HEADER_CRC: Final = struct.Struct(">I")
HEADER_BYTES: Final = _HEADER.size + _HEADER_CRC.size
FRAME_BYTES_MAX: Final = 1 << 30
PREFIX: Final = "wal-"
SUFFIX: Final = ".wal"
OLD_SUFFIX: Final = ".log"
"""The suffix below feature level 17, and the only one that older versions read."""

Entry = tuple[bytes, int, int]
"""(command, index, term), in PySyncObj's order."""


class Batch(msgspec.Struct, frozen=True, array_like=True):
    """The payload of a frame. Each part ``(start, entries)`` replaces the log from ``start`` on; 0 replaces it all."""

    term: int
    vote: str | None
    commit: int
    parts: list[tuple[int, list[Entry]]]


class Segment:
    """One log file.

    Attributes:
        sequence: the sequence number of its first frame.
        size: its length in bytes.
        max_index: the highest entry index ever written to it.
        first_index: its lowest entry index that has not been truncated; ``None`` if there is none.
    """

    __slots__ = ("first_index", "max_index", "name", "sequence", "size")

    def __init__(self, sequence: int, suffix: str) -> None:
        self.name = segment_name(sequence, suffix)
        self.sequence = sequence
        self.size = 0
        self.max_index = 0
        self.first_index: int | None = None

    @classmethod
    def from_name(cls, name: str) -> Segment:
        """Return the segment with this file name. Raises CorruptData if the name is invalid."""
        suffix = SUFFIX if name.endswith(SUFFIX) else OLD_SUFFIX
        try:
            return cls(int(name[len(PREFIX) : -len(suffix)], 16), suffix)
        except ValueError:
            raise corruption_error(name, 0, "invalid segment file name") from None


class Header(NamedTuple):
    """A frame header with a valid checksum. ``length`` (in bytes) and ``crc`` describe the payload."""

    length: int
    sequence: int
    crc: int


class Frame(NamedTuple):
    """A valid frame. ``end`` is the offset of the next one."""

    sequence: int
    payload: memoryview
    end: int


def encode(payload: bytes, sequence: int, salt: int) -> bytes:
    """Return the frame for one batch. ``salt`` comes from :func:`derive_salt`."""
    header = _HEADER.pack(MAGIC, len(payload), sequence, zlib.crc32(payload, salt))
    return b"".join((header, _HEADER_CRC.pack(zlib.crc32(header, salt)), payload))


def derive_salt(secret: bytes) -> int:
    """Return the initial value of both checksums."""
    return zlib.crc32(secret)


def header_at(data: memoryview, offset: int, salt: int) -> Header | None:
    """Return the header at ``offset``, or ``None`` if it is incomplete or invalid."""
    end = offset + HEADER_BYTES
    if end > len(data):
        return None
    magic, length, sequence, crc = _HEADER.unpack_from(data, offset)
    if magic != MAGIC or length > FRAME_BYTES_MAX:
        return None
    (header_crc,) = _HEADER_CRC.unpack_from(data, offset + _HEADER.size)
    if header_crc != zlib.crc32(data[offset : offset + _HEADER.size], salt):
        return None
    return Header(length, sequence, crc)


def frame_at(data: memoryview, offset: int, salt: int) -> Frame | None:
    """Return the frame at ``offset``, or ``None`` if it is incomplete or invalid."""
    header = header_at(data, offset, salt)
    if header is None:
        return None
    start = offset + HEADER_BYTES
    end = start + header.length
    if end > len(data):
        return None
    payload = data[start:end]
    if zlib.crc32(payload, salt) != header.crc:
        return None
    return Frame(header.sequence, payload, end)


def frames(data: memoryview, sequence: int, salt: int) -> Iterator[Frame]:
    """Yield valid frames numbered consecutively from ``sequence``, and stop at the first invalid one."""
    offset = 0
    while (frame := frame_at(data, offset, salt)) is not None and frame.sequence == sequence:
        yield frame
        offset = frame.end
        sequence += 1


def has_foreign_frames(data: memoryview, offset: int) -> bool:
    """Return whether two consecutive frames with a *different* salt start at ``offset``.

    A torn tail is at most one frame, and a header is followed by the start of a batch, which no client controls. Two
    consecutive headers thus indicate the log of another data directory, which must not be truncated.
    """
    sequences = []
    for _ in range(2):
        if offset + HEADER_BYTES > len(data):
            return False
        magic, length, sequence, _ = _HEADER.unpack_from(data, offset)
        if magic != MAGIC:
            return False
        sequences.append(sequence)
        offset += HEADER_BYTES + length
    return bool(sequences[1] == sequences[0] + 1)


def find_later_frame(data: memoryview, offset: int, sequence: int, salt: int) -> int | None:
    """Return the offset of a header that proves that the invalid frame at ``offset`` was once complete, or ``None``.

    ``sequence`` is the number expected at ``offset``. A valid header with a higher number shows that, because it was
    written after the invalid frame was synced. So does a valid header with any other number at ``offset`` itself.
    """
    tail = bytes(data[offset:])
    position = tail.find(MAGIC)
    while position >= 0:
        header = header_at(data, offset + position, salt)
        if header is not None and (header.sequence > sequence or (position == 0 and header.sequence != sequence)):
            return offset + position
        position = tail.find(MAGIC, position + 1)
    return None


def segment_name(sequence: int, suffix: str) -> str:
    """Return the file name of the segment that starts with a batch. Names sort by sequence, whatever their suffix."""
    return f"{PREFIX}{sequence:016x}{suffix}"


def is_segment_name(name: str) -> bool:
    """Return whether a file name has the prefix and suffix of a segment."""
    return name.startswith(PREFIX) and name.endswith((SUFFIX, OLD_SUFFIX))


def corruption_error(name: str, offset: int, reason: str) -> CorruptData:
    """Return the error that stops the node. It names the file and the offset."""
    return CorruptData(
        f"{name}: damaged at offset {offset}: {reason}. A crash cannot cause this; acknowledged writes may be missing "
        "on this node"
    )
