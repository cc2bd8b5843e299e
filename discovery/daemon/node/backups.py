"""Write a node's backups: one soon after its start, one at each interval, and the state that a restore replaces.

The schedule follows from the file names (:mod:`.backup_files`), so it survives restarts. All encoding and all disk
access happen in a thread.
"""

import asyncio
import contextlib
import copy
import errno
import logging
import shutil
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import BinaryIO, Final

import discovery
from discovery.base import limits
from discovery.base.command import Switch
from discovery.base.conditions import Condition
from discovery.base.config.schema import Config
from discovery.base.errors import RegistryError
from discovery.base.system import atomic_file
from discovery.cluster.feed.frames import Sample
from discovery.cluster.registry.service import Registry
from discovery.cluster.store import Store
from discovery.cluster.store.snapshot import backup
from discovery.cluster.store.snapshot.writer import Snapshot
from discovery.daemon.node import backup_files, surviving_backups
from discovery.daemon.node.backup_copies import BackupCopies
from discovery.daemon.node.backup_files import File

logger: Final = logging.getLogger(__name__)

POLL_S: Final = 1.0
RETRY_S: Final = 30.0
START_DELAY_S: Final = 10.0
"""A node that already has a backup waits this long after its start, when it is busiest or may be about to crash."""
_MIB: Final = 1024 * 1024
_RAFT_COPIES: Final = 3  # of the state, which Raft may yet write: its log, a snapshot, and one from the leader
_HARMLESS_BYTES: Final = _MIB  # a replaced state of this size needs no reserve, so a small disk can take a restore
_REMEDY: Final = "free space on that disk, or set backup.dir to a directory that the daemon can write"
_LIMIT_REMEDY: Final = "raise backup.max_mib, or delete the files named *.replaced.snapshot there"


class OverLimit(OSError):
    """A backup does not fit within ``backup.max_mib``, even without the older ones that may be deleted."""


class Backups:
    """The backups of one node. ``clock`` returns Unix time in seconds."""

    def __init__(self, registry: Registry, config: Config, clock: Callable[[], float] = time.time) -> None:
        self.copies: Final = BackupCopies(config)
        self._registry = registry
        self._config = config
        self._directory = Path(config.backup.dir or Path(config.data_dir, backup_files.DIRECTORY))
        self._clock = clock
        self._lock = asyncio.Lock()  # for the directory
        self._history = ""
        self._scheduled: list[File] = []  # of that history
        self._past: set[str] = set()  # that history, and those that restores have replaced
        self._started_s = clock()
        self._has_written = False
        self._failure: Condition | None = None
        self._state = copy.copy(registry.store)  # it shares the tables, and keeps them when a restore replaces them
        self._replaced: list[Store] = []  # not yet saved
        self._saved_ahead: Snapshot | None = None  # by a restore on this node, until its switch
        self.survivors: list[Path] = []
        """While the cluster has no state, the backups from which an operator can rebuild it, newest first."""

    # The schedule

    async def run(self) -> None:
        """Take backups until canceled."""
        self._state = copy.copy(self._registry.store)
        self._registry.waiting.on_replaced.append(self.replaced)
        failed_at = -RETRY_S
        while True:
            await self.flush()
            if time.monotonic() - failed_at >= min(RETRY_S, self._config.backup.interval) and not await self.step():
                failed_at = time.monotonic()
            await asyncio.sleep(POLL_S)

    async def step(self) -> bool:
        """Take a backup if one is due. Return false after a failure, which is logged and raises a condition."""
        history = self._registry.store.history
        if not history:
            with contextlib.suppress(OSError):  # the restore command reports it, and so does the first backup
                self.survivors = await asyncio.to_thread(surviving_backups.find, self._config)
        try:
            if history != self._history:
                await self._list(history)
                self._started_s = self._clock()
            if history and self._is_due():
                await self._back_up()
                self._failure = None
        except RegistryError as error:  # no quorum, which has alerts of its own; the backup becomes overdue
            logger.debug("scheduled backup postponed: %s", error.detail)
        except OSError as error:
            reason = error.strerror or str(error)
            remedy = _LIMIT_REMEDY if isinstance(error, OverLimit) else _REMEDY
            self._failure = Condition("backup", f"cannot write backups to {self._directory}: {reason}", remedy)
            logger.error("scheduled backup to %s failed: %s", self._directory, reason)
            return False
        return True

    def _is_due(self) -> bool:
        now_s = self._clock()
        is_after_start = not self._has_written and now_s - self._started_s >= START_DELAY_S
        return is_after_start or not 0 < self._due_s() - now_s <= self._config.backup.interval

    def _due_s(self) -> float:
        """Return the time of the next regular backup, or 0 if there has been none."""
        interval_s = self._config.backup.interval
        regular = backup_files.regular(self._scheduled, interval_s)
        return regular[-1].time_s + interval_s if regular else 0.0

    async def _list(self, history: str) -> None:
        files = await asyncio.to_thread(self._files)
        self._history, self._scheduled = history, backup_files.scheduled(files, history, self._clock())

    async def _back_up(self) -> None:
        await self._registry.barrier()  # a partitioned node must not save old data under a new date
        async with self._lock:
            snapshot = self._registry.store.snapshot()
            history = snapshot.head.history
            self._past = self._registry.store.lineage().lived_histories(history)
            file = await asyncio.to_thread(self._write, snapshot, is_replaced=False)
            try:
                await asyncio.to_thread(self._prune, history, file.size)
                await self._list(history)
            finally:  # only now, because the schedule must have seen a file that the command moves away
                self.copies.add(self._path(file))
        self._has_written = True

    def samples(self) -> Iterator[Sample]:
        """Yield the backup metrics."""
        now_s = self._clock()
        if self._scheduled:
            yield Sample("backup_age_seconds", (), max(0.0, now_s - self._scheduled[-1].time_s))
        overdue_s = now_s - max(self._started_s, self._due_s()) if self._history else 0.0
        yield Sample("backup_overdue_seconds", (), max(0.0, overdue_s))
        yield Sample("backup_failing", (), int(self._failure is not None))

    def conditions(self) -> Iterator[Condition]:
        """Yield a condition if the last scheduled backup failed."""
        if self._failure is not None:
            yield self._failure

    # The states that restores replace

    async def save_replaced(self, snapshot: Snapshot) -> None:
        """Save a state that a restore replaces, in place of an earlier copy of its history. Raises OSError."""
        async with self._lock:
            file = await asyncio.to_thread(self._write, snapshot, is_replaced=True)
            await asyncio.to_thread(self._discard, file.history, but=file)
            is_ahead = snapshot.head.history == self._registry.store.history
            self._saved_ahead = snapshot if is_ahead else None

    async def discard_replaced(self, history: str) -> None:
        """Delete the copy of a state that was not replaced after all."""
        async with self._lock:
            self._saved_ahead = None
            if history == self._registry.store.history:
                await asyncio.to_thread(self._discard, history)

    async def open_replaced(self, history: str) -> BinaryIO:
        """Open the saved state of a history. Raises OSError."""

        def open_newest() -> BinaryIO:
            if not (copies := self._copies(history)):
                raise FileNotFoundError(errno.ENOENT, f"{self._directory} has no such file")
            return self._path(max(copies)).open("rb")

        await self.flush()
        async with self._lock:
            return await asyncio.to_thread(open_newest)

    def replaced(self) -> None:
        """Note the exact state that a restore has just replaced. Every node saves it, so that any can undo that."""
        store = self._registry.store
        if isinstance(store.last_command, Switch) and self._state.history:
            self._replaced.append(self._state)  # it changes no more, so its snapshot can wait
        self._state = copy.copy(store)

    async def flush(self) -> None:
        """Save the replaced states that were noted. The node that ran the restore may already have an equal copy."""
        while self._replaced:
            snapshot, saved = self._replaced.pop(0).snapshot(), self._saved_ahead
            self._saved_ahead = None
            if saved is not None and saved.has_content_of(snapshot):
                continue
            try:
                await self.save_replaced(snapshot)
            except OSError as error:
                logger.error("cannot save the state that a restore replaced to %s: %s", self._directory, error)

    # The directory. These methods block.

    def _path(self, file: File) -> Path:
        return self._directory / file.name(self._config.id)

    def _files(self) -> list[File]:
        files = []
        for path in self._directory.iterdir() if self._directory.exists() else ():
            if file := backup_files.parse(path.name, self._config.id):
                with contextlib.suppress(FileNotFoundError):  # an operator has just moved it
                    files.append(file._replace(size=path.stat().st_size))
        return files

    def _counted_files(self) -> list[File]:
        """Return the files that the limits apply to. A namesake in another cluster may share ``backup.dir``."""
        return [file for file in self._files() if file.history in self._past or not self._config.backup.dir]

    def _copies(self, history: str) -> list[File]:
        return [file for file in self._files() if file.is_replaced and file.history == history]

    def _discard(self, history: str, but: File | None = None) -> None:
        with contextlib.suppress(OSError):  # the newest copy counts
            for file in self._copies(history):
                if file != but:
                    self._path(file).unlink()

    def _write(self, snapshot: Snapshot, *, is_replaced: bool) -> File:
        config, time_s = self._config, int(self._clock())
        head = backup.header(
            snapshot,
            version=discovery.__version__,
            node=config.id,
            zone=config.zone,
            time_ms=time_s * 1000,
            datacenter=config.datacenter,
        )
        file = File(time_s, head.history, is_replaced)
        path = self._path(file)
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        chunks = self._leaving_reserve(backup.write(snapshot, head), _HARMLESS_BYTES if is_replaced else 0)
        if not is_replaced:  # the size limit must not stand in the way of a restore
            chunks = self._within_limit(chunks)
        atomic_file.write(path, chunks, temporary=self._directory / f".discovery-{config.id}-{head.history}.part")
        logger.info("saved a backup of revision %d to %s", head.revision, path)
        return file._replace(size=path.stat().st_size)

    def _leaving_reserve(self, chunks: Iterable[bytes], exempt_bytes: int) -> Iterator[bytes]:
        size = 0
        for chunk in chunks:
            size += len(chunk)
            if size > exempt_bytes and self._spare_bytes(size) < len(chunk):
                reserve_mib = _reserve_bytes(size) // _MIB
                raise OSError(errno.ENOSPC, f"the disk would have less than the {reserve_mib} MiB that must stay free")
            yield chunk

    def _within_limit(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        max_mib = self._config.backup.max_mib
        size = sum(file.size for file in backup_files.undoable(self._counted_files(), self._clock()))
        for chunk in chunks:
            size += len(chunk)
            if size > max_mib * _MIB:
                raise OverLimit(f"they would take more than {max_mib} MiB")
            yield chunk

    def _spare_bytes(self, size: int) -> int:
        return shutil.disk_usage(self._directory).free - _reserve_bytes(size)

    def _prune(self, history: str, size: int) -> None:
        """Delete old files. On a small disk, make room for the next backup, which may be twice as large."""
        files, settings = self._counted_files(), self._config.backup
        disk_bytes = sum(file.size for file in files) + self._spare_bytes(2 * size) - 2 * size
        bytes_max = min(settings.max_mib * _MIB, disk_bytes)
        for file in backup_files.surplus(files, history, settings, bytes_max, self._clock()):
            self._path(file).unlink(missing_ok=True)


def _reserve_bytes(size: int) -> int:
    """Return the space that must stay free for Raft and the daemon's log, given the size of a backup."""
    return limits.BACKUP_RESERVE_BYTES + _RAFT_COPIES * size
