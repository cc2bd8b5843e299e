"""Read and publish backup files. All functions block."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

BLOCK_BYTES: Final = 256 * 1024


def read_blocks(file: Path) -> Iterator[bytes]:
    """Yield the contents of a file. Raises OSError."""
    with file.open("rb") as source:
        while data := source.read(BLOCK_BYTES):
            yield data


def write_atomically(file: Path, temporary: Path, chunks: Iterable[bytes]) -> None:
    """Write a file with mode 0600 by way of ``temporary``, replacing any left by a crash. Raises OSError."""
    temporary.unlink(missing_ok=True)
    try:
        with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as target:
            target.writelines(chunks)
            target.flush()
            os.fsync(target.fileno())
        publish(temporary, file)
    finally:
        temporary.unlink(missing_ok=True)


def publish(temporary: Path, file: Path) -> None:
    """Rename a synced file and make the new name durable. Raises OSError."""
    temporary.rename(file)
    descriptor = os.open(file.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
