"""Take a backup out of its wrappers as it arrives: compression, and the archive of ``GET /v1/snapshot``. No I/O.

The content identifies a wrapper, so file names do not matter and pipes work. Whatever is left after the last wrapper
goes to :class:`~discovery.cluster.store.snapshot.backup.Reader`, which verifies it.
"""

import re
import zlib
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, NamedTuple
lazy import bz2  # few processes ever need these, and a Python can be built without them
lazy import lzma
lazy import tarfile
lazy from compression import zstd

from discovery.base.errors import CorruptData
from discovery.cluster.store.snapshot.backup import MAGIC

STATE: Final = "state.bin"
"""The member of an archive that holds the backup."""
TAR_BLOCK_BYTES: Final = 512
_TAR_SIGNATURE: Final = re.compile(rb"ustar[\0 ]")
_TAR_SIGNATURE_OFFSET: Final = 257
_CHUNK_BYTES: Final = 256 * 1024  # of output, so that a small file cannot fill the memory
_XZ_MEMORY_BYTES_MAX: Final = 256 * 1024 * 1024  # four times what `xz -9` needs
_OTHER_BYTES_MAX: Final = 1024 * 1024  # everything in an archive except the state
_DEPTH_MAX: Final = 4  # the archive has two wrappers, and a job may add its own
_EXTRACT: Final = "extract the backup with `tar -xf FILE`, and use that file"
_OF_CONSUL: Final = (
    "cannot restore a snapshot that Consul itself wrote; nothing was changed. Copy its keys with `consul kv export` "
    "and `consul kv import`, and let the services register again"
)


class _Format(NamedTuple):
    """A wrapper other than tar.

    Args:
        signature: a regular expression for the start of a file.
        command: unwraps such a file.
        start: returns a decompressor and the class of its errors; ``None`` if only the command can unwrap it.
    """

    name: str
    signature: bytes
    command: str
    start: Callable[[], tuple[Any, type[Exception]]] | None = None


_FORMATS: Final = (
    _Format("gzip", rb"\x1f\x8b", "gzip -dc FILE", lambda: (zlib.decompressobj(16 + zlib.MAX_WBITS), zlib.error)),
    _Format("bzip2", rb"BZh[1-9]1AY&SY", "bzip2 -dc FILE", lambda: (bz2.BZ2Decompressor(), OSError)),
    _Format(
        "xz",
        rb"\xfd7zXZ\0|\]\0\0",  # the second is the older format .lzma
        "xz -dc FILE",
        lambda: (lzma.LZMADecompressor(memlimit=_XZ_MEMORY_BYTES_MAX), lzma.LZMAError),
    ),
    _Format(
        "zstd",
        rb"\(\xb5/\xfd|[\x50-\x5f]\*M\x18",  # pzstd starts with a skippable frame
        "zstd -dc --long=31 FILE",
        lambda: (zstd.ZstdDecompressor(), zstd.ZstdError),
    ),
    _Format("zip", rb"PK\x03\x04", "unzip FILE"),  # its directory is at the end, so it cannot be read as it arrives
    _Format("7z", rb"7z\xbc\xaf\x27\x1c", "7z x FILE"),
    _Format("lz4", rb'\x04"M\x18', "lz4 -dc FILE"),
    _Format("age", rb"age-encryption\.org/|-----BEGIN AGE ENCRYPTED", "age --decrypt -i KEY FILE"),
    _Format("OpenPGP", rb"\A[\x84\x85\x8c]|-----BEGIN PGP MESSAGE", "gpg --decrypt FILE"),
    _Format("OpenSSL's encryption", rb"Salted__", "openssl enc -d OPTIONS -in FILE"),
    _Format("rclone's encryption", rb"RCLONE\0\0", "rclone cat CRYPT_REMOTE:FILE"),
)


def unwrap(blocks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the backup in a file, which may have no wrapper. Raises CorruptData."""
    unwrapper = Unwrapper()
    for data in blocks:
        yield from unwrapper.push(data)
    yield from unwrapper.finish()


def find_start(data: bytes) -> int | None:
    """Return where a backup or its wrapper starts in data that may begin with PEM text, or ``None``."""
    starts = [found.start() for each in _FORMATS if (found := re.search(each.signature, data))]
    if MAGIC in data:
        starts.append(data.index(MAGIC))
    if found := _TAR_SIGNATURE.search(data, _TAR_SIGNATURE_OFFSET):
        starts.append(found.start() - _TAR_SIGNATURE_OFFSET)
    return min(starts, default=None)


class Unwrapper:
    """Removes all wrappers of a file. Its methods yield no empty chunk, and raise CorruptData.

    Attributes:
        is_plain: the file has turned out to have no wrapper.
    """

    def __init__(self, depth: int = 0) -> None:
        self.is_plain = False
        self._depth = depth
        self._start = b""  # held back until it shows the format
        self._layers: tuple[_Decompressor | _Tar, Unwrapper] | None = None  # the outermost, and those inside it

    def push(self, data: bytes) -> Iterator[bytes]:
        """Consume the next bytes of the file, and yield those of the backup."""
        if self.is_plain or self._layers is not None:
            yield from self._pass_on(data)
            return
        self._start += data
        if self._start.startswith(MAGIC) or len(self._start) >= TAR_BLOCK_BYTES:
            yield from self._identify()

    def finish(self) -> Iterator[bytes]:
        """Yield the rest of the backup, and verify that each wrapper was complete."""
        if self._start:
            yield from self._identify()
        if self._layers is not None:
            outer, inner = self._layers
            outer.finish()
            yield from inner.finish()

    def _identify(self) -> Iterator[bytes]:
        start, self._start = self._start, b""
        outer = _outer_layer(start)
        if outer is None:
            self.is_plain = True
        elif self._depth == _DEPTH_MAX:
            raise CorruptData(f"the file has more than {_DEPTH_MAX} wrappers: unpack it, and use the result")
        else:
            self._layers = outer, Unwrapper(self._depth + 1)
        yield from self._pass_on(start)

    def _pass_on(self, data: bytes) -> Iterator[bytes]:
        if self._layers is not None:
            outer, inner = self._layers
            for chunk in outer.push(data):
                yield from inner.push(chunk)
        elif data:
            yield data


def _outer_layer(start: bytes) -> _Decompressor | _Tar | None:
    if start.startswith(MAGIC):
        return None
    for format in _FORMATS:
        if re.match(format.signature, start):
            return _Decompressor(format)
    return _Tar() if _TAR_SIGNATURE.match(start, _TAR_SIGNATURE_OFFSET) else None


class _Decompressor:
    """Decompresses a file of one or more streams, as parallel compressors write them."""

    def __init__(self, format: _Format) -> None:
        self._format = format
        self._stream, self._error = self._start_stream()

    def _start_stream(self) -> tuple[Any, type[Exception]]:
        name, _, command, start = self._format
        remedy = f"unpack it with `{command}`, and use the result"
        if start is None:
            raise CorruptData(f"the file is wrapped in {name}: {remedy}")
        try:
            return start()
        except ImportError as error:
            raise CorruptData(f"the file is compressed with {name}, which this Python lacks: {remedy}") from error

    def push(self, data: bytes) -> Iterator[bytes]:
        while True:
            if self._stream.eof:
                data = data.lstrip(b"\0")  # padding
                if not data:
                    return
                self._stream, _ = self._start_stream()
            plain = self._decompress(data)
            # Only zlib hands back the input that it has not used yet. The others keep it.
            data = self._stream.unused_data if self._stream.eof else getattr(self._stream, "unconsumed_tail", b"")
            if not (plain or data):
                return
            yield plain

    def _decompress(self, data: bytes) -> bytes:
        try:
            plain: bytes = self._stream.decompress(data, _CHUNK_BYTES)
        except self._error as error:
            name, _, command, _ = self._format
            raise CorruptData(f"cannot decompress the {name} file ({error}): check it with `{command}`") from error
        return plain

    def finish(self) -> None:
        if not self._stream.eof:
            raise CorruptData(f"the snapshot is truncated: its {self._format.name} data ends early")


class _Tar:
    """Extracts the state from an archive. The state has a checksum of its own, so ``SHA256SUMS`` is not read."""

    def __init__(self) -> None:
        self._header = b""
        self._state_start = b""
        self._state_left = 0  # bytes of the state that are still to come
        self._skip = 0  # bytes before the next header, after those
        self._other_bytes = 0
        self._found = False

    def push(self, data: bytes) -> Iterator[bytes]:
        while data:
            if self._state_left:
                part, data = data[: self._state_left], data[self._state_left :]
                self._state_left -= len(part)
                self._check_state(part)
                yield part
                continue
            size = min(len(data), self._skip or TAR_BLOCK_BYTES - len(self._header))
            self._other_bytes += size
            if self._other_bytes > _OTHER_BYTES_MAX:
                raise CorruptData(f"the tar archive has more than {_OTHER_BYTES_MAX} bytes besides {STATE}: {_EXTRACT}")
            if self._skip:
                self._skip -= size
            else:
                self._add_to_header(data[:size])
            data = data[size:]

    def finish(self) -> None:
        if self._state_left:
            raise CorruptData("the snapshot is truncated: its tar archive ends early")
        if not self._found:
            raise CorruptData(f"the file is a tar archive with no {STATE}: {_EXTRACT}")

    def _check_state(self, part: bytes) -> None:
        self._state_start += part[: len(MAGIC) - len(self._state_start)]
        if not MAGIC.startswith(self._state_start):
            raise CorruptData(_OF_CONSUL)

    def _add_to_header(self, data: bytes) -> None:
        self._header += data
        if len(self._header) < TAR_BLOCK_BYTES:
            return
        block, self._header = self._header, b""
        if not any(block):  # the end of the archive
            return
        try:
            header = tarfile.TarInfo.frombuf(block, "utf-8", "replace")
        except tarfile.HeaderError as error:
            raise CorruptData(f"the tar archive is damaged: {error}") from error
        if header.size < 0:
            raise CorruptData("the tar archive is damaged: a size is negative")
        self._skip = -header.size % TAR_BLOCK_BYTES
        if header.name == STATE and not self._found:
            self._state_left, self._found = header.size, True
        else:
            self._skip += header.size
