"""Read backup files, and replace files atomically. All functions block."""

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


def replace(file: Path, content: bytes, writer: str = "new") -> None:
    """Replace a file or the target of a link, keeping its mode. A new file gets mode 0600. Raises OSError.

    Args:
        writer: names the temporary file, and must differ between processes that may write at the same time.
    """
    file = file.resolve()
    mode = file.stat().st_mode & 0o777 if file.exists() else 0o600
    write_atomically(file, file.with_name(f".{file.name}.{writer}"), [content], mode)


def write_atomically(file: Path, temporary: Path, chunks: Iterable[bytes], mode: int = 0o600) -> None:
    """Write a file by way of ``temporary``, replacing any left by a crash. Raises OSError."""
    temporary.unlink(missing_ok=True)
    try:
        with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as target:
            if mode != 0o600:
                os.fchmod(target.fileno(), mode)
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
