"""Let OpenSSL, which loads keys only from paths, read PEM files that have byte order marks or indentation."""

import contextlib
import os
import sys
from collections.abc import Iterator
from pathlib import Path
lazy import tempfile  # it is slow, and every command loads this module

from discovery.base.system import syscalls, user_files


@contextlib.contextmanager
def normalized(path: user_files.UserPath) -> Iterator[str]:
    """Yield the path of a file with the same PEM blocks in standard form. A copy exists only in memory.

    An unreadable file yields its own path, so that OpenSSL reports the error. So does any file outside Linux.

    Raises:
        OSError: the file has another encoding or is too large.
    """
    try:
        path = user_files.expand(path)
        content = user_files.read_pem(path).encode()
        needs_copy = content != user_files.read_bytes(path)
    except user_files.InvalidFile as error:
        if not isinstance(error.__cause__, OSError):
            raise OSError(error.reason) from error
        needs_copy = False
    if not needs_copy or not _has_memory_files():
        yield os.fspath(path)
        return
    with in_memory(content) as copy:
        yield copy


@contextlib.contextmanager
def in_memory(content: bytes) -> Iterator[str]:
    """Yield a path from which OpenSSL can read ``content``. Outside Linux, it is a private temporary file."""
    if _has_memory_files():
        with open(syscalls.memfd_create("pem"), "wb") as copy:
            copy.write(content)
            copy.flush()
            yield f"/proc/self/fd/{copy.fileno()}"
    else:
        with tempfile.TemporaryDirectory() as directory:
            path = Path(directory, "pem")
            path.write_bytes(content)
            yield str(path)


def _has_memory_files() -> bool:
    return sys.platform == "linux" and os.path.isdir("/proc/self/fd")
