"""The follower's side of a snapshot transfer: receive the file, make it durable, and install it.

The order matters. A job syncs and renames the file. The state and the log then change in one pass, and the
acknowledgment is sent after that pass's sync. :func:`reconcile` repairs a crash in between at the next start: the
snapshot takes precedence over a log that lacks its last entry.

A *pass* is one step of the engine, followed by at most one log sync. A *job* is blocking work that the driver runs in a
thread. Hazard numbers refer to ``docs/internals/raft.md``.
"""

from typing import Any

from discovery.base.errors import CorruptData, DiskFull
from discovery.cluster.raft.core.syncobj import Core
from discovery.cluster.raft.protocol.configuration import Configuration
from discovery.cluster.raft.protocol.entries import NO_OP
from discovery.cluster.raft.protocol.messages import SnapshotAck, SnapshotChunk
from discovery.cluster.raft.protocol.types import (
    InstallSnapshot,
    Job,
    Log,
    SnapshotFile,
    SnapshotReceiver,
    SnapshotStore,
)


class SnapshotInstaller:
    """The receiver of at most one snapshot transfer at a time."""

    def __init__(self, core: Core, snapshots: SnapshotStore) -> None:
        self._core = core
        self._snapshots = snapshots
        self._receiver: SnapshotReceiver | None = None
        self._snapshot_id: tuple[int, int, int, bytes] | None = None
        self._offset = 0
        self._installing: InstallSnapshot | None = None
        self._sender = ""
        self._missed: tuple[str, int, int] | None = None  # (leader, index, size) of a transfer that did not fit
        self._jobs: list[Job] = []

    @property
    def installing(self) -> bool:
        """Whether a completely received snapshot is being installed."""
        return self._installing is not None

    def take_jobs(self) -> list[Job]:
        """Return and clear the jobs for the driver."""
        jobs, self._jobs = self._jobs, []
        return jobs

    def on_chunk(self, peer: str, message: SnapshotChunk) -> None:
        """Store the chunk if it is the next one, and respond with the offset to continue from.

        A snapshot at or below the applied index is not installed, because it would roll the state back (hazard 18). The
        response is "done", which is correct: everything up to its index is applied here and therefore committed.
        """
        if message.index <= self._core.applied:
            self._send_ack(peer, message.index, message.size, done=True)
            return
        self._sender = peer
        if self._installing is None:
            self._write_chunk(message)
            self._missed = None if self._offset else self._missed
        self._send_ack(peer, message.index, self._offset, done=False)

    def _write_chunk(self, message: SnapshotChunk) -> None:
        identity = (message.index, message.last_term, message.size, message.digest)
        if identity != self._snapshot_id:
            self._discard()
            self._snapshot_id = identity
            self._receiver = self._snapshots.receiver(*identity)
        if message.offset != self._offset or self._receiver is None:
            return
        self._receiver.append(message.data)
        self._offset += len(message.data)
        if self._offset >= message.size:
            self._installing = InstallSnapshot(message.index, message.last_term, self._receiver)
            self._jobs.append(self._installing)

    @property
    def receiving(self) -> bool:
        """Whether part of a snapshot has been received."""
        return self._receiver is not None

    def abort(self, peer: str, index: int, size: int) -> None:
        """Discard a transfer that does not fit on the disk, and remember it for :meth:`request_resend`."""
        self._missed = peer, index, size
        if self._installing is None:  # otherwise a thread is reading the file
            self._discard()

    def request_resend(self) -> bool:
        """Ask the leader to restart an aborted transfer if there now seems to be space. Return whether it was asked."""
        if self._missed is None:
            return False
        peer, index, size = self._missed
        if index <= self._core.applied:
            self._missed = None
            return False
        if peer != self._core.leader or self._snapshots.free_bytes() < size:
            return False
        self._send_ack(peer, index, 0, done=False)
        return True

    def _discard(self) -> None:
        if self._receiver is not None:
            self._receiver.discard()
        self._receiver, self._snapshot_id, self._offset = None, None, 0

    def _send_ack(self, peer: str, index: int, offset: int, *, done: bool) -> None:
        self._core.outbox.late.append((peer, SnapshotAck(self._core.term, index, offset, done)))

    def on_job_done(self, job: InstallSnapshot, result: Any) -> bool:
        """Return whether to install the job's state. After a damaged transfer, the leader's next probe restarts it."""
        self._installing = None
        if isinstance(result, DiskFull) and self._snapshot_id is not None:
            self._missed = self._sender, job.index, self._snapshot_id[2]
        self._receiver, self._snapshot_id, self._offset = None, None, 0
        return not isinstance(result, Exception) and job.index > self._core.applied

    def advance_to(self, index: int, term: int, members: Configuration | None) -> None:
        """Make (index, term) the applied prefix. A log with that entry keeps the entries after it (hazards 18, 19).

        ``members`` is the snapshot's configuration. Later configuration entries in the log still apply (hazard 22).
        """
        core = self._core
        if not has_entry(core.wal, index, term):
            core.reset_log(index, term)
        core.applied = index
        core.advance_commit(index)
        core.configurations.rebuild(members, core.wal, index)
        core.members_changed()

    def acknowledge(self, index: int) -> None:
        """Tell the leader, after this pass's sync, that the snapshot is installed."""
        if self._sender:
            self._send_ack(self._sender, index, 0, done=True)


def has_entry(wal: Log, index: int, term: int) -> bool:
    """Return whether the log contains the entry (index, term)."""
    first, last = wal[0][1], wal[-1][1]
    return bool(first <= index <= last and wal[index - first][2] == term)


def reconcile(wal: Log, snapshot: SnapshotFile | None) -> None:
    """Align the log with the newest snapshot at startup, keeping the retained entries (hazard 19).

    Raises:
        CorruptData: entries are missing between the snapshot and the log, or before a log that has no snapshot.
    """
    if len(wal) == 0:
        wal.add(NO_OP, 1, 0)
    first = wal[0][1]
    if snapshot is None:
        if first > 1:
            raise CorruptData(f"the log begins at entry {first}, but there is no snapshot of the earlier entries")
        return
    if first > snapshot.index:
        raise CorruptData(f"the snapshot ends at entry {snapshot.index}, but the log begins at {first}")
    if not has_entry(wal, snapshot.index, snapshot.term):
        wal.clear()
        wal.add(NO_OP, snapshot.index, snapshot.term)
    wal.setRaftCommitIndex(max(wal.getRaftCommitIndex(), snapshot.index))


def release_covered_entries(wal: Log, index: int, retained_bytes: int) -> None:
    """Compact the log at startup, and keep only about ``retained_bytes`` before the snapshot's ``index`` in memory.

    The previous process may have exited before it could compact. A follower that lacks older entries gets the snapshot.
    """
    wal.compact(index)
    position = index - wal[0][1]
    while position > 0 and retained_bytes > 0:
        position -= 1
        retained_bytes -= len(wal[position][0])
    wal.deleteEntriesTo(position)
