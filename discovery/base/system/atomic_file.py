"""Replace files atomically: a reader, or a restart after a crash, finds the old content or the new one.

All functions block and raise :class:`OSError`. The supervisor and the container hooks use this module, so it imports
little. The client library uses it on other operating systems too. Raft has its own disk, which tests can simulate.
"""

import contextlib
import os
from collections.abc import Iterable, Iterator
from typing import Final

PUBLIC: Final = 0o644
PRIVATE: Final = 0o600

type AnyPath = str | os.PathLike[str]


def write(
    path: AnyPath,
    content: bytes | Iterable[bytes],
    mode: int | None = PRIVATE,
    *,
    owner: tuple[int, int] | None = None,
    temporary: AnyPath | None = None,
    durable: bool = True,
) -> None:
    """Create or replace a file. After an error, it is unchanged and no temporary file remains.

    Args:
        mode: no other user can read the file before it has this mode. ``None`` leaves the mode to the umask.
        owner: a user id and a group id.
        temporary: the name under which to write. By default it is unique, so that writers may race. A single writer
            should fix it, so that crashes leave at most one such file.
        durable: make the file survive a power failure.
    """
    if temporary is None:
        directory, name = os.path.split(path)
        temporary = os.path.join(directory, f".{name}.{os.urandom(6).hex()}")
    with staged(temporary, content, mode, owner=owner, durable=durable):
        publish(temporary, path, durable=durable)


def rewrite(path: AnyPath, content: bytes, writer: str = "new") -> None:
    """Replace a file or the target of a link, keeping its mode. A new file is private.

    Args:
        writer: names the temporary file, and must differ between processes that may write at the same time.
    """
    path = os.path.realpath(path)
    mode = os.stat(path).st_mode & 0o777 if os.path.exists(path) else PRIVATE
    directory, name = os.path.split(path)
    write(path, content, mode, temporary=os.path.join(directory, f".{name}.{writer}"))


@contextlib.contextmanager
def staged(
    temporary: AnyPath,
    content: bytes | Iterable[bytes],
    mode: int | None = PRIVATE,
    *,
    owner: tuple[int, int] | None = None,
    durable: bool = True,
) -> Iterator[None]:
    """Write a temporary file for the block to :func:`publish`, and otherwise remove it afterwards."""
    with contextlib.suppress(FileNotFoundError):
        os.unlink(temporary)  # left by a crash, perhaps with another mode
    create(temporary, content, mode, owner=owner, durable=durable)
    try:
        yield
    finally:
        with contextlib.suppress(OSError):
            os.unlink(temporary)


def create(
    path: AnyPath,
    content: bytes | Iterable[bytes],
    mode: int | None = PRIVATE,
    *,
    owner: tuple[int, int] | None = None,
    durable: bool = True,
) -> None:
    """Write a file that must not exist, or remove it after an error. Its name is not yet durable."""
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | getattr(os, "O_BINARY", 0)
    descriptor = os.open(path, flags, 0o666 if mode is None else PRIVATE)
    try:
        with open(descriptor, "wb") as file:
            file.writelines([content] if isinstance(content, bytes) else content)
            file.flush()
            if owner is not None:
                os.fchown(descriptor, *owner)
            if mode is not None and mode != PRIVATE:  # some file systems have no modes
                os.chmod(descriptor if os.chmod in os.supports_fd else path, mode)
            if durable:
                os.fsync(descriptor)
    except BaseException:
        with contextlib.suppress(OSError):
            os.unlink(path)
        raise


def publish(temporary: AnyPath, path: AnyPath, *, durable: bool = True) -> None:
    """Give a complete file its name. To be durable, its content must already be synced."""
    os.replace(temporary, path)
    if durable:
        sync_directory(os.path.dirname(path) or ".")


def sync_directory(directory: AnyPath) -> None:
    """Make the names in a directory durable. Windows has no such operation."""
    if hasattr(os, "O_DIRECTORY"):
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
