"""Keeps a node's files complete: it notices one that was deleted, replaced or truncated, and writes the state again.

A cleanup job or a mistaken ``rm`` damages only the disk, because the running node has the whole state in memory. It
would be lost at the next start, on all nodes if the job runs on all. So each write of the log is followed by a look at
its file, and the other files are checked every second.
"""

import logging
import time
from typing import Final

from discovery.base import feature_levels
from discovery.base.errors import DiskFull
from discovery.cluster.raft.protocol.status import FileLoss
from discovery.cluster.raft.protocol.types import SaveSnapshot, save_snapshot
from discovery.cluster.raft.storage.data_dir import DataDirectory
from discovery.cluster.raft.storage.disk import FileLost, RealDisk
from discovery.cluster.raft.storage.snapshots import SnapshotStore
from discovery.cluster.raft.storage.wal import Wal

logger: Final = logging.getLogger(__name__)


class Keeper:
    """The files of a running member. Its methods block, and only the thread that writes the log may call them.

    Attributes:
        loss: the latest loss since the start, if there was one.
        is_damaged: the files lack part of the state, so nothing may be acknowledged before :meth:`rewrite`.
    """

    def __init__(self, directory: DataDirectory, disk: RealDisk, wal: Wal, snapshots: SnapshotStore) -> None:
        self._directory = directory
        self._disk = disk
        self._wal = wal
        self._snapshots = snapshots
        self.loss: FileLoss | None = None
        self.is_damaged = False

    def write(self, batch: bytes) -> None:
        """Append a batch to the log and sync it. Afterwards, the caller must look at :attr:`is_damaged`.

        Raises:
            DiskFull, OSError: as :meth:`.wal.Wal.write`.
        """
        if self.loss is not None and not self.is_damaged:
            self._note(self._gap())
        if self.is_damaged:
            return
        try:
            self._wal.write(batch)
        except FileLost as error:
            self._note(error.detail)
            return
        # Only a look after the sync proves that the batch is in a file that the next start will read.
        segment = self._wal.segments[-1]
        self._note(self._disk.damage(segment.name, segment.size))

    def check(self) -> None:
        """Look at all files that the next start needs."""
        if self.is_damaged:
            return
        try:
            self._note(self._directory.damage() or self._log_damage() or self._snapshot_damage())
            if not self.is_damaged and self._directory.stored_level >= feature_levels.WAL_SUFFIX:
                self._wal.rename_segments()
        except (OSError, DiskFull) as error:  # such as a lack of descriptors; a failed disk shows at the next write
            logger.debug("cannot check the data directory: %s", error)

    def _log_damage(self) -> str:
        segments = tuple(self._wal.segments)  # the event loop may compact the log meanwhile
        damages = (self._disk.damage(segment.name, segment.size) for segment in segments)
        return next(filter(None, damages), "")

    def _snapshot_damage(self) -> str:
        snapshot = self._snapshots.latest()
        if snapshot is None:
            return ""
        damage = self._disk.damage(snapshot.name, snapshot.size)
        return "" if snapshot.is_replaced else damage  # another thread may just have stored a newer one

    def _gap(self) -> str:
        """Notice that the engine has installed a snapshot which it had loaded before its file was lost."""
        snapshot = self._snapshots.latest()
        covered = 1 if snapshot is None else snapshot.index
        if not self._wal.entries or self._wal.entries[0][1] <= covered:
            return ""
        return f"the leader's snapshot in {self._disk.path} was lost"

    def _note(self, damage: str) -> None:
        if damage:
            logger.error("%s; writing the state again from memory", damage)
            self.loss = FileLoss(damage, time.time())
            self.is_damaged = True

    def rewrite(self, snapshot: SaveSnapshot | None) -> None:
        """Write all files again, including the batch that :meth:`write` was last given.

        Args:
            snapshot: the applied state; ``None`` if the log still starts at its first entry.

        Raises:
            DiskFull: that is impossible for now, for whatever reason. To exit would lose the only good copy.
        """
        assert self.loss is not None
        try:
            self._directory.restore()
            self._disk.restore()
            self._save(snapshot)
            self._wal.rewrite()
        except (OSError, DiskFull) as error:
            # Even a failed sync is safe to repeat here, because each attempt writes new files.
            self._wal.request_batch()
            raise DiskFull(f"{self.loss.what}, and the state cannot be written again: {error}") from error
        logger.warning("wrote the state again from memory; keep cleanup jobs out of %s", self._directory.path)
        self.loss = FileLoss(self.loss.what, self.loss.time_s, is_repaired=True)
        self.is_damaged = False

    def _save(self, snapshot: SaveSnapshot | None) -> None:
        # A snapshot from the leader is newer than the applied state until it is installed, and the store prefers it.
        latest = self._snapshots.latest()
        applied = 1 if snapshot is None else snapshot.index
        if latest is not None and latest.index > applied and self._snapshot_damage():
            self._snapshots.forget()
        if snapshot is None:
            self._snapshots.remove_others()
        else:
            save_snapshot(snapshot, self._snapshots)
