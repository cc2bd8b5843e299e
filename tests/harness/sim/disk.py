"""An in-memory disk that loses as much in a crash as a real one may (hazard 23 in ``docs/internals/raft.md``).

Unsynced data is lost or kept block by block, in any combination. Directory changes that were not synced are lost from a
random point on. The running process sees the effect of a call immediately. The effect on the medium is queued until
:meth:`SimDisk.settle`, so a crash can interrupt a longer write at any step.

The disk can be full, in which case an append writes part of its data and fails. A sync can fail as on Linux: some
blocks reach the medium, but the kernel marks all of them clean, so the next sync succeeds without writing the rest.
"""

import errno
import random
from collections.abc import Callable
from typing import Final

from discovery.base.errors import DiskFull

BLOCK_BYTES: Final = 512


class _File:
    """One file: the bytes that the process reads (``visible``), the page ``cache``, and the durable ``medium``.

    The first ``clean_bytes`` bytes of the cache are not dirty.
    """

    __slots__ = ("cache", "clean_bytes", "medium", "visible")

    def __init__(self) -> None:
        self.visible = bytearray()
        self.cache = bytearray()
        self.medium = bytearray()
        self.clean_bytes = 0

    def truncate(self, size: int) -> None:
        """Truncate the cached data."""
        del self.cache[size:]
        self.clean_bytes = min(self.clean_bytes, size)

    def flush(self) -> None:
        """Write the dirty part of the cache to the medium."""
        self.medium.extend(bytes(max(0, self.clean_bytes - len(self.medium))))
        self.medium[self.clean_bytes :] = self.cache[self.clean_bytes :]
        self.clean_bytes = len(self.cache)

    def overwrite(self, offset: int, data: bytes) -> None:
        """Write in place, and mark the file dirty from ``offset`` on."""
        self.cache[offset : offset + len(data)] = data
        self.clean_bytes = min(self.clean_bytes, offset)

    def fail_sync(self, rng: random.Random) -> None:
        """Fail a sync: a random subset of the blocks reaches the medium, and all are marked clean."""
        self.medium = self._partial_flush(rng)
        self.clean_bytes = len(self.cache)

    def crash(self, rng: random.Random) -> None:
        """Simulate a power failure: only a random subset of the dirty blocks survives."""
        surviving = self._partial_flush(rng)
        self.medium, self.cache, self.visible = surviving, bytearray(surviving), bytearray(surviving)
        self.clean_bytes = len(surviving)

    def _partial_flush(self, rng: random.Random) -> bytearray:
        result = bytearray(self.medium)
        if len(self.cache) < len(result) and rng.random() < 0.5:
            del result[len(self.cache) :]
        for start in range(self.clean_bytes - self.clean_bytes % BLOCK_BYTES, len(self.cache), BLOCK_BYTES):
            block = self.cache[start : start + BLOCK_BYTES]
            if rng.random() < 0.5:
                result.extend(bytes(max(0, start + len(block) - len(result))))
                result[start : start + len(block)] = block
        return result


class SimDisk:
    """One node's data directory. Implements ``discovery.cluster.raft.storage.disk.Disk``."""

    def __init__(self, rng: random.Random, *, skip_syncs: bool = False) -> None:
        """Create an empty disk. With ``skip_syncs``, file syncs do nothing, as if the program had omitted them."""
        self._random = rng
        self._skip_syncs = skip_syncs
        self._visible: dict[str, _File] = {}
        self._names: dict[str, _File] = {}
        self._pending_names: list[Callable[[dict[str, _File]], None]] = []
        self._durable_names: dict[str, _File] = {}
        self._queue: list[Callable[[], None]] = []
        self.full = False
        """Whether the disk is full."""
        self.failing = False
        """Whether the next sync of a file fails."""

    # Disk interface

    def list(self) -> list[str]:
        return list(self._visible)

    def read(self, name: str, offset: int = 0, size: int = -1) -> bytes:
        """Read from a file. Raises FileNotFoundError."""
        data = self._file(name).visible
        return bytes(data[offset:] if size < 0 else data[offset : offset + size])

    def size(self, name: str) -> int:
        return len(self._file(name).visible)

    def create(self, name: str) -> None:
        """Create an empty file. Raises DiskFull."""
        self._require_space(name)
        file = self._visible[name] = _File()
        self._queue_name_change(lambda names: names.__setitem__(name, file))

    def append(self, name: str, data: bytes) -> None:
        """Append data. On a full disk, append only part of it and raise DiskFull."""
        file = self._file(name)
        part = data[: self._random.randint(0, len(data) - 1)] if self.full and data else data
        file.visible += part
        self._queue.append(lambda: file.cache.extend(part))
        self._require_space(name)

    def sync(self, name: str) -> None:
        """Queue a flush for the next :meth:`settle`. Raises OSError once after ``failing`` was set."""
        file = self._file(name)
        if self.failing:
            self.failing = False
            self.settle()
            file.fail_sync(self._random)
            raise OSError(errno.EIO, "fsync failed", name)
        if not self._skip_syncs:
            self._queue.append(file.flush)

    def rewrite(self, name: str, offset: int, data: bytes) -> None:
        """Overwrite existing bytes in place."""
        file = self._file(name)
        file.visible[offset : offset + len(data)] = data
        self._queue.append(lambda: file.overwrite(offset, data))

    def truncate(self, name: str, size: int) -> None:
        file = self._file(name)
        del file.visible[size:]
        self._queue.append(lambda: file.truncate(size))

    def rename(self, old: str, new: str) -> None:
        """Rename a file. Raises DiskFull."""
        self._require_space(new)
        self._visible[new] = self._file(old)
        del self._visible[old]

        def move(names: dict[str, _File]) -> None:
            if old in names:
                names[new] = names.pop(old)

        self._queue_name_change(move)

    def remove(self, name: str) -> None:
        self._file(name)
        del self._visible[name]
        self._queue_name_change(lambda names: _remove_name(names, name))

    def free_bytes(self) -> int:
        """Return the free space: none if the disk is full, otherwise 1 TiB."""
        return 0 if self.full else 1 << 40

    def sync_dir(self) -> None:
        """Queue the directory changes to become durable at the next :meth:`settle`."""
        self._queue.append(self._flush_names)

    # Simulator controls

    def settle(self) -> None:
        """Complete all queued operations."""
        for action in self._queue:
            action()
        self._queue.clear()

    def crash(self) -> None:
        """Simulate a power failure at a random point in the queued operations."""
        for action in self._queue[: self._random.randint(0, len(self._queue))]:
            action()
        self._queue.clear()
        for rename in self._pending_names[: self._random.randint(0, len(self._pending_names))]:
            rename(self._durable_names)
        self._pending_names.clear()
        for file in self._durable_names.values():
            file.crash(self._random)
        self._visible = dict(self._durable_names)

    def stop(self) -> None:
        """Simulate a killed process. The page cache survives, with the queued operations up to a random point."""
        for action in self._queue[: self._random.randint(0, len(self._queue))]:
            action()
        self._queue.clear()
        for rename in self._pending_names:
            rename(self._durable_names)
        self._pending_names.clear()
        for file in self._durable_names.values():
            file.visible = bytearray(file.cache)
        self._visible = dict(self._durable_names)

    def wipe(self) -> None:
        """Delete all files."""
        self.__init__(self._random, skip_syncs=self._skip_syncs)  # type: ignore[misc]

    def _require_space(self, name: str) -> None:
        if self.full:
            raise DiskFull(f"the disk is full: {name}")

    def _file(self, name: str) -> _File:
        try:
            return self._visible[name]
        except KeyError:
            raise FileNotFoundError(name) from None

    def _queue_name_change(self, change: Callable[[dict[str, _File]], None]) -> None:
        self._queue.append(lambda: self._pending_names.append(change))

    def _flush_names(self) -> None:
        for change in self._pending_names:
            change(self._durable_names)
        self._pending_names.clear()


def _remove_name(names: dict[str, _File], name: str) -> None:
    names.pop(name, None)
