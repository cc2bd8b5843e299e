"""File access for the log and the snapshots: one flat directory, with every sync explicit."""

import contextlib
import errno
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final, Protocol

from discovery.base.errors import DiskFull
from discovery.base.system.atomic_file import sync_directory

_DISK_FULL_REMEDIES: Final = {
    errno.ENOSPC: "Free space on its file system (see df -h and df -i)",
    errno.EDQUOT: "Raise the quota of the daemon's user, or free space within it",
    errno.EFBIG: "Raise the file size limit (ulimit -f, LimitFSIZE=)",
}
"""The errors that count as a full disk, with their remedies. They are temporary and damage nothing."""


class FileLost(DiskFull):
    """A write failed because its file or directory is gone. Like a full disk, that must not end the process."""


class Disk(Protocol):
    """A flat directory of files. A crash may lose any subset of the blocks that are not synced.

    :meth:`create`, :meth:`append` and :meth:`rename` raise :class:`DiskFull` if there is no space; an append may then
    be partly written. Every other failure, including any failed sync, raises :class:`OSError`.
    """

    def list(self) -> list[str]:
        """Return the file names, in no particular order."""

    def read(self, name: str, offset: int = 0, size: int = -1) -> bytes:
        """Return up to ``size`` bytes from ``offset``; -1 reads to the end."""

    def size(self, name: str) -> int:
        """Return the file size in bytes."""

    def create(self, name: str) -> None:
        """Create an empty file, replacing any file with that name."""

    def append(self, name: str, data: bytes) -> None:
        """Append to an existing file."""

    def sync(self, name: str) -> None:
        """Make the file's content and size durable."""

    def rewrite(self, name: str, offset: int, data: bytes) -> None:
        """Overwrite bytes with the same content, so that the next :meth:`sync` treats their pages as dirty."""

    def truncate(self, name: str, size: int) -> None:
        """Truncate the file to ``size`` bytes."""

    def rename(self, old: str, new: str) -> None:
        """Rename atomically, replacing any file named ``new``."""

    def remove(self, name: str) -> None:
        """Remove the file."""

    def sync_dir(self) -> None:
        """Make creations, renames and removals durable."""

    def free_bytes(self) -> int:
        """Return the free space that the file system reports, ignoring quotas."""


class RealDisk:
    """The :class:`Disk` implementation for a real directory.

    Files that are appended to stay open until :meth:`close` or :meth:`remove`. Content is durable only
    after :meth:`sync`, and names only after :meth:`sync_dir`. All methods block.
    """

    def __init__(self, path: Path) -> None:
        """Use the directory ``path``. If it is missing, create it durably with mode 0700."""
        self.path = path
        self._descriptors: dict[str, int] = {}
        self._inodes: dict[str, int] = {}
        self.restore()

    def restore(self) -> None:
        """Create the directory if it is missing, and close the files that are no longer in it, to free their space."""
        missing = [directory for directory in (self.path, *self.path.parents) if not directory.exists()]
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        for directory in missing:
            sync_directory(directory.parent)
        for name in self._inodes.keys() - set(self.list()):
            self._forget(name)

    def damage(self, name: str, size: int | None = None) -> str:
        """Say what another program has done to a file that should have ``size`` bytes; "" if it is intact."""
        try:
            status = os.stat(f"{self.path}/{name}")
        except FileNotFoundError, NotADirectoryError:
            return f"{self.path / name} was deleted"
        if self._inodes.setdefault(name, status.st_ino) != status.st_ino:
            return f"{self.path / name} was replaced"
        if size is None or status.st_size == size:
            return ""
        return f"{self.path / name} was {'truncated' if status.st_size < size else 'changed'}"

    def list(self) -> list[str]:
        """Return the file names, in no particular order."""
        with self._translate_disk_full(""):
            return [entry.name for entry in os.scandir(self.path) if entry.is_file(follow_symlinks=False)]

    def read(self, name: str, offset: int = 0, size: int = -1) -> bytes:
        """Return up to ``size`` bytes from ``offset``; -1 reads to the end."""
        with (self.path / name).open("rb") as file:
            file.seek(offset)
            return file.read(size)

    def size(self, name: str) -> int:
        """Return the file size in bytes."""
        return (self.path / name).stat().st_size

    def create(self, name: str) -> None:
        """Create an empty file, replacing any file with that name."""
        self._forget(name)
        self._open(name, os.O_CREAT | os.O_TRUNC)

    def append(self, name: str, data: bytes) -> None:
        """Append to an existing file."""
        descriptor = self._descriptor(name)
        try:
            written = os.write(descriptor, data)
            while written < len(data):  # a short write means a signal or a full disk; the next write shows which
                written += os.write(descriptor, memoryview(data)[written:])
        except OSError:
            with self._translate_disk_full(name):  # entered only on failure, because every commit passes here
                raise

    def sync(self, name: str) -> None:
        """Make the file's content and size durable."""
        descriptor = self._descriptor(name)
        try:
            os.fdatasync(descriptor)
        except OSError as error:
            raise OSError(error.errno, f"fsync failed: {error.strerror}", str(self.path / name)) from error

    def rewrite(self, name: str, offset: int, data: bytes) -> None:
        """Overwrite bytes with the same content, so that the next :meth:`sync` treats their pages as dirty."""
        descriptor = os.open(self.path / name, os.O_WRONLY | os.O_CLOEXEC)  # O_APPEND would override the offset
        try:
            with self._translate_disk_full(name):
                while data:
                    written = os.pwrite(descriptor, data, offset)
                    offset, data = offset + written, data[written:]
        finally:
            os.close(descriptor)

    def truncate(self, name: str, size: int) -> None:
        """Truncate the file to ``size`` bytes."""
        descriptor = self._descriptor(name)
        if os.fstat(descriptor).st_size > size:  # to fill a shorter file with zeros would hide its damage
            os.ftruncate(descriptor, size)

    def rename(self, old: str, new: str) -> None:
        """Rename atomically, replacing any file named ``new``."""
        self._forget(new)
        with self._translate_disk_full(new):
            (self.path / old).rename(self.path / new)
        if old in self._inodes:
            self._inodes[new] = self._inodes.pop(old)
        if old in self._descriptors:  # the next write to the log must not need a free descriptor
            self._descriptors[new] = self._descriptors.pop(old)

    def remove(self, name: str) -> None:
        """Remove the file."""
        self._forget(name)
        (self.path / name).unlink(missing_ok=True)

    def sync_dir(self) -> None:
        """Make creations, renames and removals durable."""
        try:
            sync_directory(self.path)
        except FileNotFoundError as error:
            raise FileLost(f"{self.path} was deleted") from error

    def free_bytes(self) -> int:
        """Return the free space available to this user; 0 if there are no free inodes."""
        try:
            stats = os.statvfs(self.path)
        except FileNotFoundError:
            return 0
        return stats.f_bavail * stats.f_frsize if stats.f_favail or not stats.f_files else 0

    def close(self) -> None:
        """Close all files. The object remains usable."""
        for name in tuple(self._descriptors):
            self._close_file(name)

    @contextlib.contextmanager
    def _translate_disk_full(self, name: str) -> Iterator[None]:
        try:
            yield
        except (FileNotFoundError, NotADirectoryError) as error:
            raise FileLost(f"{error.filename} was deleted") from error
        except OSError as error:
            if error.errno not in _DISK_FULL_REMEDIES:
                raise
            raise DiskFull(
                f"the disk is full: {self.path / name}: {error.strerror}. {_DISK_FULL_REMEDIES[error.errno]}. This "
                f"node resumes automatically when space is available; other nodes are not blocked"
            ) from error

    def _descriptor(self, name: str) -> int:
        if name not in self._descriptors:
            self._open(name)
        return self._descriptors[name]

    def _open(self, name: str, flags: int = 0) -> None:
        with self._translate_disk_full(name):
            descriptor = os.open(self.path / name, os.O_WRONLY | os.O_APPEND | os.O_CLOEXEC | flags, 0o600)
        self._descriptors[name] = descriptor
        self._inodes.setdefault(name, os.fstat(descriptor).st_ino)

    def _forget(self, name: str) -> None:
        self._close_file(name)
        self._inodes.pop(name, None)

    def _close_file(self, name: str) -> None:
        descriptor = self._descriptors.pop(name, None)
        if descriptor is not None:
            os.close(descriptor)
