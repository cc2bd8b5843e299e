"""Snapshot files. They are checksummed per chunk and overall, and replace the previous one only when durable.

A file ``snapshot-INDEX-TERM`` has this layout, big endian::

    "DSS1" | index u64 | term u64 | CRC-32 of these u32
    for each chunk:   length u32 (not 0) | CRC-32 of the chunk u32 | chunk
    at the end:       length 0 u32       | CRC-32 of all chunk checksums u32

A transfer between nodes also carries the SHA-256 of the file. An unreadable snapshot stops the node (hazard 8), because
a node with a silently empty state could become the leader.

Hazard numbers refer to ``docs/internals/raft.md``.
"""

import hashlib
import itertools
import struct
import zlib
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from discovery.base import limits
from discovery.base.errors import CorruptData, DiskFull
lazy from discovery.cluster.raft.protocol import types
lazy from discovery.cluster.raft.storage.disk import Disk

_HEADER: Final = struct.Struct(">4sQQ")
_CHUNK_HEADER: Final = struct.Struct(">II")
_CRC: Final = struct.Struct(">I")
_MAGIC: Final = b"DSS1"
_PREFIX: Final = "snapshot-"
_TEMPORARY_SUFFIX: Final = ".part"
HEADER_BYTES: Final = _HEADER.size + _CRC.size
CHUNK_BYTES_MAX: Final = 4 * limits.SNAPSHOT_CHUNK_BYTES


class SnapshotFile:
    """A complete snapshot whose last entry is (``index``, ``term``). It is readable until a newer one replaces it."""

    def __init__(self, disk: Disk, index: int, term: int, size: int, digest: bytes, name: str = "") -> None:
        self._disk = disk
        self.name = name or file_name(index, term)
        self.index = index
        self.term = term
        self.size = size
        self.digest = digest
        self.is_replaced = False

    def read(self, offset: int, size: int) -> bytes:
        """Return raw bytes for a transfer.

        Raises:
            OSError: another snapshot replaced it, or it was deleted or truncated.
        """
        data = self._disk.read(self.name, offset, size)
        # A snapshot that was written again after its loss has the same name, but maybe not the same bytes.
        if self.is_replaced or len(data) < min(size, self.size - offset):
            raise FileNotFoundError(self.name)
        return data

    def chunks(self) -> Iterator[bytes]:
        """Yield the chunks that were written, verifying each one first.

        Raises:
            CorruptData: the file is damaged; the error names the file and the offset.
            OSError: a newer snapshot replaced it.
        """
        _check_header(self._disk, self.name, self.index, self.term)
        offset, checksum = HEADER_BYTES, 0
        while True:
            length, crc = _read_chunk_header(self._disk, self.name, offset)
            if not length:
                break
            chunk = self._disk.read(self.name, offset + _CHUNK_HEADER.size, length)
            if len(chunk) != length or zlib.crc32(chunk) != crc:
                raise _corrupt(self.name, offset, "chunk checksum mismatch")
            yield chunk
            checksum = zlib.crc32(_CRC.pack(crc), checksum)
            offset += _CHUNK_HEADER.size + length
        if crc != checksum or offset + _CHUNK_HEADER.size != self._disk.size(self.name):
            raise _corrupt(self.name, offset, "the end marker does not match the chunks")


class _PartialFile:
    """A snapshot file that is written under a temporary name and renamed once it is durable."""

    def __init__(self, store: SnapshotStore, index: int, term: int) -> None:
        self._store = store
        self._disk = store.disk
        self._index, self._term = index, term
        self._temporary = f"{file_name(index, term)}.{next(store.temporary_ids)}{_TEMPORARY_SUFFIX}"
        self._disk.create(self._temporary)
        self._sha = hashlib.sha256()
        self._size = 0
        self._open = True

    def _append(self, data: bytes) -> None:
        self._disk.append(self._temporary, data)
        self._sha.update(data)
        self._size += len(data)

    def _commit(self) -> SnapshotFile:
        self._disk.sync(self._temporary)
        try:
            self._disk.rename(self._temporary, file_name(self._index, self._term))
        except DiskFull:
            self.discard()
            raise
        self._disk.sync_dir()
        self._open = False
        file = SnapshotFile(self._disk, self._index, self._term, self._size, self._sha.digest())
        self._store.replace(file)
        return file

    def discard(self) -> None:
        """Delete the partial file."""
        if self._open:
            self._open = False
            self._disk.remove(self._temporary)


class Writer(_PartialFile):
    """A snapshot that is being written from the state's chunks. Every call blocks, so use a thread."""

    def __init__(self, store: SnapshotStore, index: int, term: int) -> None:
        super().__init__(store, index, term)
        self._checksum = 0
        try:
            self._append(_encode_header(index, term))
        except DiskFull:
            self.discard()
            raise

    def append(self, chunk: bytes) -> None:
        """Append a chunk of at most ``CHUNK_BYTES_MAX`` bytes. Empty chunks are skipped."""
        if not chunk:
            return
        if len(chunk) > CHUNK_BYTES_MAX:
            raise ValueError(f"a snapshot chunk of {len(chunk)} bytes exceeds the limit of {CHUNK_BYTES_MAX}")
        crc = zlib.crc32(chunk)
        self._checksum = zlib.crc32(_CRC.pack(crc), self._checksum)
        self._append(_CHUNK_HEADER.pack(len(chunk), crc) + chunk)

    def commit_sync(self) -> SnapshotFile:
        """Make the snapshot durable, and remove older ones (blocking)."""
        self._append(_CHUNK_HEADER.pack(0, self._checksum))
        return self._commit()


class Receiver:
    """A snapshot that is being received from the leader.

    It stays in memory until it is complete, because the chunks arrive in the event loop. The state that is built from
    it afterwards is larger.
    """

    def __init__(self, store: SnapshotStore, index: int, term: int, size: int, digest: bytes) -> None:
        self._create_file = partial(_ReceivedFile, store, index, term)
        self._expected = (size, digest)
        self._chunks: deque[bytes] = deque()

    def append(self, data: bytes) -> None:
        """Append the next raw bytes."""
        self._chunks.append(data)

    def discard(self) -> None:
        """Drop what has arrived."""
        self._chunks.clear()

    def commit_sync(self) -> SnapshotFile:
        """Verify the size, digest and checksums, make the snapshot durable, and remove older ones (blocking).

        Raises:
            CorruptData: the data does not match what the leader announced; it is discarded.
            DiskFull: it does not fit, and is discarded too.
        """
        return self._create_file().commit_sync(self._chunks, self._expected)


class _ReceivedFile(_PartialFile):
    def commit_sync(self, chunks: deque[bytes], expected: tuple[int, bytes]) -> SnapshotFile:
        """Move the chunks into the file, and commit it if it has the expected size and digest."""
        try:
            while chunks:
                self._append(chunks.popleft())
        except DiskFull:
            self.discard()
            raise
        if (self._size, self._sha.digest()) != expected:
            self.discard()
            raise CorruptData(f"snapshot {self._index} arrived damaged (wrong size or digest); it must be resent")
        try:
            _verify(self._disk, self._temporary, self._index, self._term, self._size)
        except CorruptData:
            self.discard()
            raise
        return self._commit()


class SnapshotStore:
    """A node's snapshots: the latest one, at most one being written, and at most one being received."""

    def __init__(self, disk: Disk) -> None:
        """Open the snapshots on ``disk`` and remove partial files left by an interrupted process."""
        self.disk = disk
        self.temporary_ids = itertools.count()
        """Makes temporary names unique, because a partial file may be discarded after the next one was started."""
        for name in disk.list():
            if name.startswith(_PREFIX) and name.endswith(_TEMPORARY_SUFFIX):
                disk.remove(name)
        self._latest: SnapshotFile | None = None
        self._scanned = False

    def latest(self) -> SnapshotFile | None:
        """Return the newest complete snapshot. The first call blocks while it verifies the entire file.

        Raises:
            CorruptData: it is damaged. An older snapshot is never used instead.
        """
        if not self._scanned:
            self._latest = self._load_newest()
            self._scanned = True
        return self._latest

    @property
    def latest_bytes(self) -> int:
        """The size of the newest complete snapshot; 0 if there is none."""
        latest = self.latest()
        return 0 if latest is None else latest.size

    def writer(self, index: int, term: int) -> Writer:
        """Start a snapshot of the state at ``index``."""
        return Writer(self, index, term)

    def receiver(self, index: int, term: int, size: int, digest: bytes) -> Receiver:
        """Start receiving a snapshot file of ``size`` bytes whose SHA-256 is ``digest``."""
        return Receiver(self, index, term, size, digest)

    def reader(self, file: types.SnapshotFile) -> Callable[[int, int], bytes]:
        """Return the function that reads ``file`` for one transfer."""
        return file.read

    def free_bytes(self) -> int:
        """Return the free space on the disk."""
        return self.disk.free_bytes()

    def replace(self, file: SnapshotFile) -> None:
        """Make the durable ``file`` the latest snapshot, unless a newer one exists, and remove all others."""
        previous = self.latest()
        if previous is not None and (previous.index, previous.term) > (file.index, file.term):
            file = previous
        elif previous is not None:
            previous.is_replaced = True
        self._latest = file
        self.remove_others()

    def forget(self) -> None:
        """Give up the latest snapshot because its file is damaged, so that even an older one can replace it."""
        previous = self.latest()
        if previous is not None:
            previous.is_replaced = True
        self._latest = None

    def remove_others(self) -> None:
        """Remove all complete files but that of the latest snapshot."""
        latest = self.latest()
        for name in self._complete_files():
            if latest is None or name != latest.name:
                self.disk.remove(name)

    def _complete_files(self) -> list[str]:
        return sorted(n for n in self.disk.list() if n.startswith(_PREFIX) and not n.endswith(_TEMPORARY_SUFFIX))

    def _load_newest(self) -> SnapshotFile | None:
        names = self._complete_files()
        if not names:
            return None
        index, term = _parse_name(names[-1])
        size = self.disk.size(names[-1])
        _verify(self.disk, names[-1], index, term, size)
        return SnapshotFile(self.disk, index, term, size, _digest(self.disk, names[-1], size))


def file_name(index: int, term: int) -> str:
    """Return the file name of a complete snapshot. Names sort by index, then by term."""
    return f"{_PREFIX}{index:016x}-{term:016x}"


def _parse_name(name: str) -> tuple[int, int]:
    try:
        index, term = (int(part, 16) for part in name.removeprefix(_PREFIX).split("-"))
    except ValueError:
        raise _corrupt(name, 0, "invalid snapshot file name") from None
    return index, term


def _encode_header(index: int, term: int) -> bytes:
    header = _HEADER.pack(_MAGIC, index, term)
    return header + _CRC.pack(zlib.crc32(header))


def _check_header(disk: Disk, name: str, index: int, term: int) -> None:
    if disk.read(name, 0, HEADER_BYTES) != _encode_header(index, term):
        raise _corrupt(name, 0, "the header does not match the file name")


def _read_chunk_header(disk: Disk, name: str, offset: int) -> tuple[int, int]:
    raw = disk.read(name, offset, _CHUNK_HEADER.size)
    if len(raw) < _CHUNK_HEADER.size:
        raise _corrupt(name, offset, "unexpected end of file")
    length, crc = _CHUNK_HEADER.unpack(raw)
    if length > CHUNK_BYTES_MAX:
        raise _corrupt(name, offset, f"a chunk of {length} bytes exceeds the limit of {CHUNK_BYTES_MAX}")
    return length, crc


def _verify(disk: Disk, name: str, index: int, term: int, size: int) -> None:
    """Read the entire file to verify its checksums."""
    for _ in SnapshotFile(disk, index, term, size, b"", name).chunks():
        pass


def _digest(disk: Disk, name: str, size: int) -> bytes:
    sha = hashlib.sha256()
    for offset in range(0, size, CHUNK_BYTES_MAX):
        sha.update(disk.read(name, offset, CHUNK_BYTES_MAX))
    return sha.digest()


def _corrupt(name: str, offset: int, reason: str) -> CorruptData:
    return CorruptData(f"{name}: damaged at offset {offset}: {reason}")
