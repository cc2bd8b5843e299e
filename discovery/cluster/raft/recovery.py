"""Offline recovery from a lost quorum: rewrite one member's data directory as a new cluster of one.

The entire log is applied, committed or not, because the lost majority may have acknowledged any entry. The result is
stored as a snapshot with a single voter, under a new cluster id. The identity is marked ``recovering`` while the files
disagree with it: no node starts on such a directory, and the recovery can be repeated from any point.
"""

import contextlib
import os
import secrets
import shutil
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from discovery.base import feature_levels
from discovery.base.errors import ConfigError, CorruptData
from discovery.cluster.raft.core.install_snapshot import reconcile
from discovery.cluster.raft.protocol import entries
from discovery.cluster.raft.protocol.configuration import (
    Configuration,
    ConfigurationHistory,
    FormerMember,
    Member,
    split_snapshot,
    trim_former,
)
from discovery.cluster.raft.protocol.types import SaveSnapshot, save_snapshot
from discovery.cluster.raft.storage.data_dir import IDENTITY_FILE, DataDirectory, check_level
from discovery.cluster.raft.storage.disk import RealDisk
from discovery.cluster.raft.storage.snapshots import SnapshotStore
from discovery.cluster.raft.storage.wal import Wal
from discovery.cluster.store.recovery import with_new_history
from discovery.cluster.store.store import Store

_SUPERSEDED_MAX: Final = 4  # cluster ids in an announcement, which must fit in a handshake
_NO_STATE: Final = "holds no cluster state; recover another node, or restore a backup (docs/recovery.md)"


class Survivor:
    """A stopped member's data directory with its entire log applied in memory. Use :func:`open_survivor`.

    Attributes:
        store: the state after the last log entry.
        configuration: the members after the last log entry.
        uncommitted: the number of entries that this node did not know to be committed.
    """

    def __init__(self, directory: DataDirectory, disk: RealDisk) -> None:
        self._directory, self._disk = directory, disk
        self.identity = directory.stored_identity()
        check_level(directory.path, self.identity, feature_levels.LEVEL)
        self._wal = Wal.open(disk, self.identity.incarnation.encode())
        if self.identity.bootstrapped and self._wal.blank:
            raise CorruptData(f"{disk.path}: the log is missing; recover another node, or restore a backup")
        self._snapshots = SnapshotStore(disk)
        self.store, self.configuration = self._replay()
        if not self.store.history:  # the history id is empty until the cluster's state is initialized
            raise ConfigError(f"{directory.path} {_NO_STATE}")
        self.uncommitted = self._wal[-1][1] - self._wal.getRaftCommitIndex()

    def _replay(self) -> tuple[Store, Configuration]:
        snapshot, seed = self._snapshots.latest(), self.identity.configuration()
        reconcile(self._wal, snapshot)
        applied = 0 if snapshot is None else snapshot.index
        base, chunks = (None, None) if snapshot is None else split_snapshot(snapshot.chunks())
        configurations = ConfigurationHistory(seed)
        configurations.rebuild(base, self._wal, applied)
        store = Store() if chunks is None else Store.load(chunks)
        for entry in self._wal[:]:
            if entry[1] > applied:
                entries.apply_entry(entry, configurations.at(entry[1]).level, store.apply, lambda wire, result: None)
        return store, configurations.active if configurations.active.index >= seed.index else seed

    @property
    def is_voter(self) -> bool:
        """Whether the node had a vote. A learner or a removed member may lack many writes."""
        identity, configuration = self.identity, self.configuration
        role = configuration.member_role(identity.node, identity.incarnation)
        return role == "voter" and identity.removed_at <= configuration.index

    def recover(self, copy: Path) -> None:
        """Copy the directory to ``copy``, unless an interrupted recovery has made a copy, and then rewrite it.

        Raises:
            DiskFull, OSError: a write failed. The directory is unchanged, or marked as being recovered.
        """
        identity = self.identity
        if not identity.recovering:
            self._copy_to(copy)
            self._directory.store(replace(identity, recovering=str(copy)))
        configuration = self._single_voter()
        self._write_state(configuration)
        self._directory.store(
            replace(
                identity,
                cluster=secrets.token_hex(16),
                members=configuration.members,
                former=configuration.former,
                index=configuration.index,
                level=configuration.level,
                supersedes=(*identity.supersedes, identity.cluster)[-_SUPERSEDED_MAX:],
                removed_at=0,
                fenced_by="",
                copies=(),
                recovering="",
            )
        )

    def unfence(self) -> None:
        """Return a node that another node's recovery fenced off (disabled) to its old cluster.

        This is safe for Raft, because fencing changes neither the log nor the vote.
        """
        self._directory.store(replace(self.identity, fenced_by="", removed_at=0))

    def _copy_to(self, copy: Path) -> None:
        """Make a durable copy. It gets its final name only when it is complete."""
        parent = RealDisk(copy.parent)
        partial = copy.with_name(f"{copy.name}.{secrets.token_hex(4)}.part")
        try:
            _copy_files(self._directory.path, partial)
            _copy_files(self._disk.path, partial / self._disk.path.name)
            parent.rename(partial.name, copy.name)
        except BaseException:
            shutil.rmtree(partial, ignore_errors=True)
            raise
        parent.sync_dir()

    def _single_voter(self) -> Configuration:
        """Return the new configuration. The other members become former ones, so they are dialed and notified."""
        identity, old = self.identity, self.configuration
        members = identity.members | old.members
        all_members = [
            *old.former,
            *(
                FormerMember(node, member.incarnation, member.raft, was_lost=node in old.members)
                for node, member in members.items()
            ),
        ]
        address = next(
            (old_member.raft for old_member in reversed(all_members) if old_member.incarnation == identity.incarnation),
            "",
        )
        former = dict.fromkeys(other for other in all_members if other.incarnation and other.node != identity.node)
        return Configuration(
            {identity.node: Member(address, identity.incarnation)},
            trim_former(former),
            index=max(self._wal[-1][1], identity.index) + 1,
            level=max(old.level, identity.level),
        )

    def _write_state(self, configuration: Configuration) -> None:
        """Write a snapshot past the end of the log and restart the log there, so that new members get the snapshot."""
        wal = self._wal
        # A new history id tells clients that the revisions they know are no longer valid.
        store = with_new_history(self.store, secrets.token_hex(8), time.time_ns() // 1_000_000)
        wal.setCurrentTerm(max(wal.term, wal[-1][2]) + 1, None)
        job = SaveSnapshot(configuration.index, wal.term, store.snapshot().chunks, configuration)
        reconcile(wal, save_snapshot(job, self._snapshots))
        batch = wal.take()
        assert batch is not None
        wal.write(batch)


@contextlib.contextmanager
def open_survivor(path: Path) -> Iterator[Survivor]:
    """Lock and read an existing data directory.

    Raises:
        InUse: a node is running on it.
        ConfigError: it holds no cluster state, belongs to another user, or was written by a later version.
        CorruptData: a file is damaged.
    """
    if not (path / IDENTITY_FILE).is_file():
        raise ConfigError(f"{path} is not the data directory of a node; check --data-dir")
    if (owner := (path / IDENTITY_FILE).stat().st_uid) != os.geteuid():
        raise ConfigError(
            f"{path} belongs to user {owner}, and the node could not read files written by another user; "
            f"run sudo -u '#{owner}' discovery recover"
        )
    with contextlib.closing(DataDirectory(path)) as directory, contextlib.closing(directory.raft()) as disk:
        yield Survivor(directory, disk)


def _copy_files(source: Path, target: Path) -> None:
    with contextlib.closing(RealDisk(target)) as disk:
        for name in RealDisk(source).list():
            disk.create(name)
            shutil.copyfile(source / name, target / name)
            disk.sync(name)
        disk.sync_dir()
