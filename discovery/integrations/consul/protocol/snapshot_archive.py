"""The container of a Consul snapshot: a gzip-compressed tar file of ``meta.json``, ``state.bin`` and ``SHA256SUMS``.

The ``consul`` CLI verifies the container, and treats the state as opaque. Here the state is a native backup, so all
readers of backups accept the container (:mod:`discovery.cluster.store.snapshot.wrappers`). No I/O.
"""

import hashlib
import zlib
from collections.abc import Callable, Iterable, Iterator
from typing import Final
lazy import tarfile  # few processes ever need it

import msgspec

from discovery.cluster.store.snapshot.wrappers import STATE, TAR_BLOCK_BYTES

_META: Final = "meta.json"
_GZIP: Final = 16 + zlib.MAX_WBITS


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
        yield bytes(-length % TAR_BLOCK_BYTES)
    yield bytes(2 * TAR_BLOCK_BYTES)
