"""The container of a Consul snapshot: a gzip-compressed tar file of ``meta.json``, ``state.bin`` and ``SHA256SUMS``.

The ``consul`` CLI verifies the container, and treats the state as opaque. Here the state is a native backup. No I/O.
"""

import hashlib
import zlib
from collections.abc import Callable, Iterable, Iterator
from typing import Final
lazy import tarfile  # few processes ever need it

import msgspec

from discovery.base.errors import CorruptData

STATE: Final = "state.bin"
_META: Final = "meta.json"
_GZIP: Final = 16 + zlib.MAX_WBITS
_BLOCK_BYTES: Final = 512  # of the tar format
_CHUNK_BYTES: Final = 256 * 1024
_OTHER_BYTES_MAX: Final = 1024 * 1024  # everything in an archive except the state


def pack(state: Callable[[], Iterable[bytes]], index: int, term: int, time_ms: int) -> Iterator[bytes]:
    """Yield an archive in chunks, none of them empty.

    Args:
        state: returns the content of ``state.bin``. It is called twice, because its size comes first in the archive.
    """
    packer = zlib.compressobj(1, wbits=_GZIP)
    yield from filter(None, map(packer.compress, _tar(state, index, term, time_ms)))
    yield packer.flush()


def _tar(state: Callable[[], Iterable[bytes]], index: int, term: int, time_ms: int) -> Iterator[bytes]:
    size, digest = 0, hashlib.sha256()
    for chunk in state():
        size += len(chunk)
        digest.update(chunk)
    fields = {"Version": 1, "ID": f"{term}-{index}-{time_ms}", "Index": index, "Term": term, "Size": size}
    meta = msgspec.json.encode(fields) + b"\n"
    sums = f"{hashlib.sha256(meta).hexdigest()}  {_META}\n{digest.hexdigest()}  {STATE}\n".encode()
    for name, length, chunks in ((_META, len(meta), [meta]), (STATE, size, state()), ("SHA256SUMS", len(sums), [sums])):
        header = tarfile.TarInfo(name)
        header.size, header.mode, header.mtime = length, 0o600, time_ms // 1000
        yield header.tobuf(tarfile.GNU_FORMAT)
        yield from chunks
        yield bytes(-length % _BLOCK_BYTES)
    yield bytes(2 * _BLOCK_BYTES)


class Unpacker:
    """Extracts the state from an archive as it arrives. Its methods raise CorruptData.

    The state has a checksum of its own, so ``SHA256SUMS`` is not read.
    """

    def __init__(self) -> None:
        self._gzip = zlib.decompressobj(wbits=_GZIP)
        self._header = b""
        self._state_left = 0  # bytes of the state that are still to come
        self._skip = 0  # bytes before the next header, after those
        self._other_bytes = 0
        self._found = False

    def push(self, data: bytes) -> Iterator[bytes]:
        """Consume the next bytes of the archive, and yield those of the state."""
        while not self._gzip.eof:
            try:
                plain = self._gzip.decompress(data, _CHUNK_BYTES)
            except zlib.error as error:
                raise CorruptData(f"cannot decompress the snapshot: {error}") from error
            data = self._gzip.unconsumed_tail
            if not (plain or data):
                return
            yield from self._read(plain)

    def finish(self) -> None:
        """Verify that the archive was complete."""
        if not self._gzip.eof or self._state_left:
            raise CorruptData("the snapshot is truncated")
        if not self._found:
            raise CorruptData(f"the snapshot has no {STATE}")

    def _read(self, data: bytes) -> Iterator[bytes]:
        while data:
            if self._state_left:
                part, data = data[: self._state_left], data[self._state_left :]
                self._state_left -= len(part)
                yield part
                continue
            size = min(len(data), self._skip or _BLOCK_BYTES - len(self._header))
            self._other_bytes += size
            if self._other_bytes > _OTHER_BYTES_MAX:
                raise CorruptData(f"the snapshot has more than {_OTHER_BYTES_MAX} bytes besides {STATE}")
            if self._skip:
                self._skip -= size
            else:
                self._add_to_header(data[:size])
            data = data[size:]

    def _add_to_header(self, data: bytes) -> None:
        self._header += data
        if len(self._header) < _BLOCK_BYTES:
            return
        block, self._header = self._header, b""
        if not any(block):  # the end of the archive
            return
        try:
            header = tarfile.TarInfo.frombuf(block, "utf-8", "replace")
        except tarfile.HeaderError as error:
            raise CorruptData(f"the snapshot is not a tar file: {error}") from error
        if header.size < 0:
            raise CorruptData("the snapshot is not a tar file: a size is negative")
        self._skip = -header.size % _BLOCK_BYTES
        if header.name == STATE and not self._found:
            self._state_left, self._found = header.size, True
        else:
            self._skip += header.size
