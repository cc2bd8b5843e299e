r"""The backup file format: a readable header, the state's content and a checksum. No I/O.

Format 1::

    "discovery-snapshot 1\n"
    the header as one line of JSON, terminated by "\n"
    content frames (``CONTENT`` in store/snapshot/writer.py), each prefixed with a big-endian u32 length
    a u32 length of 0, then the SHA-256 of all preceding bytes

Format 2 adds the required feature level to the header. Every new backup has it.

A backup contains namespaces, services, leases, instances, keys, tokens (without secrets), revocations, drains
(statuses set by operators), departures, the audit trail and the ancestry of its history. It does not contain the
change log, events or idempotency results. :mod:`.wrappers` takes it out of a compressed file or an archive.
"""

import hashlib
from collections.abc import Iterator
from typing import Final

import msgspec

from discovery.base import feature_levels, limits
from discovery.base.errors import CorruptData
from discovery.cluster.store.snapshot.reader import frame_decoder
from discovery.cluster.store.snapshot.writer import CONTENT, LENGTH, Snapshot

FORMATS: Final = (1, 2)
MAGIC: Final = b"discovery-snapshot "
_END: Final = LENGTH.pack(0)
SERIALS_PER_S: Final = 100
"""The rate at which the initial serial of a restore advances. It exceeds the long-term rate of zone changes."""
_SERIAL_PERIOD: Final = 2**30
_DIGEST_BYTES: Final = 32
_LINE_BYTES_MAX: Final = 64 * 1024
_FRAME_BYTES_MAX: Final = limits.COMMAND_BYTES_MAX - 4096  # a frame must fit in a command
_ARRAY_32: Final = 0xDD


class Header(msgspec.Struct, frozen=True, kw_only=True):
    """The header of a backup.

    Args:
        version: version of the program that wrote it.
        node, zone: ID and DNS zone of the node that wrote it.
        history, revision, serial: ID of the sequence of revisions, and the state's revision and zone serial.
        time_ms: when it was taken, in Unix ms.
        counts: number of rows in each section.
        level: the feature level required to restore it; 0 in format 1.
        datacenter: that of the node; empty in backups of release 0.7.0 and earlier.
    """

    version: str
    node: str
    zone: str
    history: str
    revision: int
    serial: int
    time_ms: int
    counts: dict[str, int]
    level: int = 0
    datacenter: str = ""

    @property
    def format(self) -> int:
        """The format version of the file."""
        return FORMATS[self.level > 0]


_header_decoder: Final = msgspec.json.Decoder(Header)


def restored_serial(serial: int, now_ms: int) -> int:
    """Return the zone serial for restoring a backup: the first value from ``serial`` on that matches the clock.

    Secondaries accept a zone only if its serial is higher than theirs, which may come from another restore, even of a
    later backup. The initial serial therefore follows the clock instead of the backup. It advances by ``SERIALS_PER_S``
    and wraps after 124 days. With the step that every restore adds, it ends up 2**30 to 2**31 - 1 above the backup's
    serial, which is newer (RFC 1982) than any serial that the zone had after the backup.

    Args:
        serial: the backup's serial.
        now_ms: Unix ms.
    """
    return serial + (now_ms * SERIALS_PER_S // 1000 - serial) % _SERIAL_PERIOD


def header(snapshot: Snapshot, *, version: str, node: str, zone: str, time_ms: int, datacenter: str = "") -> Header:
    """Build the backup header for a snapshot."""
    head = snapshot.head
    return Header(
        version=version,
        node=node,
        zone=zone,
        history=head.history,
        revision=head.revision,
        serial=head.serial,
        time_ms=time_ms,
        counts=snapshot.counts(),
        level=snapshot.level(),
        datacenter=datacenter,
    )


def write(snapshot: Snapshot, head: Header) -> Iterator[bytes]:
    """Yield a backup in chunks of about ``limits.RESTORE_PART_BYTES``. Safe to run in another thread."""
    checksum = hashlib.sha256()
    pending = bytearray(MAGIC + b"%d\n" % head.format + msgspec.json.encode(head) + b"\n")
    for frame in snapshot.content():
        pending += frame
        if len(pending) >= limits.RESTORE_PART_BYTES:
            checksum.update(pending)
            yield bytes(pending)
            pending.clear()
    pending += _END
    checksum.update(pending)
    yield bytes(pending) + checksum.digest()


class Splitter:
    """Splitter of a backup into the parts of ``Stage`` commands. Its methods raise CorruptData for a damaged file."""

    def __init__(self) -> None:
        self._reader = Reader()
        self._pending = bytearray()

    @property
    def header(self) -> Header:
        """The backup's header, available once a part has been returned."""
        assert self._reader.header is not None
        return self._reader.header

    def push(self, data: bytes) -> Iterator[bytes]:
        """Consume the next bytes and yield the parts that they complete."""
        for frame in self._reader.push(data):
            if self._pending and len(self._pending) + len(frame) > limits.RESTORE_PART_BYTES:
                yield bytes(self._pending)
                self._pending.clear()
            self._pending += frame

    def finish(self) -> bytes:
        """Verify that the backup is complete and return its last part."""
        self._reader.finish()
        return bytes(self._pending)


class Reader:
    """Incremental parser of a backup. Its output is unverified until the final checksum has been read.

    Attributes:
        header: set once the header line has been read.
        complete: the end was reached, and the checksum and row counts match.
    """

    def __init__(self) -> None:
        self.header: Header | None = None
        self.complete = False
        self.size = 0
        self._pending = bytearray()
        self._checksum = hashlib.sha256()
        self._counts = dict.fromkeys(CONTENT, 0)
        self._ended = False

    def push(self, data: bytes) -> list[bytes]:
        """Consume the next bytes and return the frames that they complete, each with its length prefix.

        Raises:
            CorruptData: the data is not a backup, or is corrupt.
        """
        self.size += len(data)
        self._pending += data
        if self.header is None and not self._read_header():
            return []
        return self._read_frames()

    def finish(self) -> Header:
        """Verify that the whole backup has been read, and return its header.

        Raises:
            CorruptData: the file is truncated.
        """
        if self.header is None or not self.complete:
            raise CorruptData(f"the snapshot is truncated: the file ends after {self.size} bytes")
        return self.header

    def _consume(self, size: int) -> bytes:
        data = bytes(self._pending[:size])
        self._checksum.update(data)
        del self._pending[:size]
        return data

    def _read_header(self) -> bool:
        """Parse the two header lines. Return False if they are still incomplete."""
        start = bytes(self._pending[: len(MAGIC)])
        if not MAGIC.startswith(start):
            raise CorruptData(
                "the file is not a discovery snapshot: it does not start with the snapshot signature. "
                "If it is encrypted or encoded, undo that first"
            )
        lines = self._pending.split(b"\n", 2)
        if len(lines) < 3:
            if len(self._pending) > _LINE_BYTES_MAX:
                raise CorruptData("the file is not a discovery snapshot: its header is too long")
            return False
        name = lines[0][len(MAGIC) :][:20].decode("ascii", "replace")
        if name.endswith("\r"):
            raise CorruptData("the snapshot is damaged: its line endings were converted; copy it again in binary mode")
        if name not in map(str, FORMATS):
            supported = " and ".join(map(str, FORMATS))
            raise CorruptData(
                f"the snapshot has format {name}, this version reads {supported}: use the version that wrote it"
            )
        try:
            self.header = _header_decoder.decode(lines[1])
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise CorruptData(f"the snapshot is damaged: cannot decode its header: {error}") from error
        if self.header.level > feature_levels.LEVEL:
            raise CorruptData(
                f"the snapshot needs feature level {self.header.level}, but this version supports only up to "
                f"{feature_levels.LEVEL}: use the version that wrote it"
            )
        self._consume(len(lines[0]) + len(lines[1]) + 2)
        return True

    def _read_frames(self) -> list[bytes]:
        frames = []
        while not self._ended and len(self._pending) >= LENGTH.size:
            length = LENGTH.unpack_from(self._pending)[0]
            if length > _FRAME_BYTES_MAX:
                raise self._damaged(f"oversized frame of {length} bytes")
            if not length:
                self._consume(LENGTH.size)
                self._ended = True
            elif len(self._pending) < LENGTH.size + length:
                break
            else:
                frame = self._consume(LENGTH.size + length)
                self._count(frame)
                frames.append(frame)
        if self._ended:
            self._check_end()
        return frames

    def _count(self, frame: bytes) -> None:
        try:
            section, rows = frame_decoder.decode(memoryview(frame)[LENGTH.size :])
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise self._damaged(str(error)) from error
        raw = bytes(memoryview(rows)[:5])
        if section not in self._counts or len(raw) < 5 or raw[0] != _ARRAY_32:
            raise self._damaged(f"invalid section {section!r}")
        self._counts[section] += int.from_bytes(raw[1:], "big")

    def _check_end(self) -> None:
        assert self.header is not None
        if len(self._pending) > _DIGEST_BYTES:
            raise self._damaged("unexpected data after the checksum")
        if len(self._pending) < _DIGEST_BYTES:
            return
        if bytes(self._pending) != self._checksum.digest():
            raise self._damaged("checksum mismatch")
        if self._counts != dict.fromkeys(CONTENT, 0) | self.header.counts:
            raise self._damaged(f"it contains {self._counts}, but its header lists {self.header.counts}")
        self.complete = True

    def _damaged(self, reason: str) -> CorruptData:
        return CorruptData(f"the snapshot is damaged, at or before byte {self.size - len(self._pending)}: {reason}")
