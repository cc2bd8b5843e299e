"""The interfaces between the Raft packages, and the structs that they exchange.

The engine (:mod:`discovery.cluster.raft.core.engine`) does no I/O: events go in and :class:`Output` comes out. Its
driver, which is the event loop or the simulator, runs exactly this loop::

    output = engine.step()              # one pass
    send(output.early)                  # appends and forwarded proposals: their term is already durable
    resolve(output.confirmed, output.readable)
    for job in output.jobs:
        start(job)                      # run_job(job) in a thread, then engine.job_done(job, result)
    if output.batch is not None:
        wal.write(output.batch)         # in a thread; after each event meanwhile, call engine.step_rounds()
    engine.synced()                     # always, even without a batch
    send(output.late)                   # votes and acknowledgments: their content is now durable
    resolve(output.resolved)
    wait for an event, or until engine.next_deadline()

If the write raises DiskFull, the driver calls ``engine.sync_failed`` instead of ``synced`` and drops ``output.late``.
If it raises anything else, the driver ends the process at once.

Events (``receive``, ``connected``, ``disconnected``, ``propose``, ``confirm``, ``read_index``,
``job_done``) are only queued. They may arrive at any time, even during the sync, and each requires another pass. The
exception is a response that a leader no longer needs for a majority, which ``receive`` records at once.

The engine's ``before_round`` callback runs inside ``step`` or ``step_rounds`` before a round is acknowledged. Anything
that it sends precedes the acknowledgment on the connection. Its ``send_now`` gets early messages that should not wait
for the end of ``step``. The driver drops the messages of ``step_rounds`` to a peer whose connection has changed since
the last ``step``.

A *round* is a numbered heartbeat that confirms leadership. A *token* is the caller's handle for a result. An
*incarnation* is the random id of a node's data directory. Hazard numbers refer to ``docs/internals/raft.md``.
"""

from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Any, Protocol

import msgspec

from discovery.base import feature_levels, limits
from discovery.base.command import Meta
from discovery.base.errors import DiskFull
from discovery.cluster.raft.protocol.configuration import Configuration, prepend_configuration, split_snapshot
from discovery.cluster.raft.protocol.messages import Entry, RaftMessage
from discovery.cluster.raft.protocol.status import CertificateStatus as CertificateStatus
from discovery.cluster.raft.protocol.status import DiskStatus as DiskStatus
from discovery.cluster.raft.protocol.status import EngineStatus as EngineStatus
from discovery.cluster.raft.protocol.status import MemberStatus as MemberStatus
from discovery.cluster.raft.protocol.status import PeerStatus as PeerStatus
from discovery.cluster.raft.protocol.status import RaftStatus as RaftStatus
from discovery.cluster.raft.protocol.status import Role as Role


class Machine(Protocol):
    """The replicated state machine, as the engine sees it."""

    @property
    def time_ms(self) -> int:
        """The log time of the last applied command, or 0. The next leader's log time never falls below it."""

    def apply(self, command: bytes, meta: Meta) -> object:
        """Apply a committed command and return the proposer's result. Must be deterministic and total (hazard 13)."""

    def snapshot(self) -> Callable[[], Iterator[bytes]]:
        """Take a cheap copy, and return a function that yields it in chunks of at most SNAPSHOT_CHUNK_BYTES.

        The function may run in another thread.
        """

    def load(self, chunks: Iterator[bytes]) -> Any:
        """Build a state from a snapshot's chunks without changing the current one. May run in another thread.

        Raises:
            CorruptData: the chunks are not a valid state.
        """

    def install(self, state: Any) -> None:
        """Replace the current state with one that :meth:`load` built."""

    def role(self, role: Role, term: int, leader: str | None, ready: bool) -> None:
        """Handle a change of any argument. ``ready`` means that this node leads and has applied its term's no-op."""


class Log(Protocol):
    """The write-ahead log as the engine sees it: PySyncObj's journal interface plus hard state and batching."""

    hard_state_changed: bool
    """Whether the term or vote changed in this pass. If so, nothing may be sent before the sync."""

    @property
    def term(self) -> int:
        """The current term."""

    @property
    def voted_for(self) -> str | None:
        """The node that this node voted for in the current term."""

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:
        """Set the term and vote. They are written with the next batch."""

    @property
    def entries(self) -> Sequence[Entry]:
        """The entries in memory. It is always the same object."""

    def add(self, command: bytes, idx: int, term: int) -> None:
        """Append one entry."""

    def clear(self) -> None:
        """Remove all entries."""

    def deleteEntriesFrom(self, entryFrom: int) -> None:
        """Remove the entries from a list *position* on."""

    def deleteEntriesTo(self, entryTo: int) -> None:
        """Drop the entries before a list *position* from memory."""

    def __getitem__(self, item: Any) -> Any: ...
    def __len__(self) -> int: ...
    def getRaftCommitIndex(self) -> int:
        """Return the stored commit index, which is only a hint."""

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:
        """Set the commit index. It is written with the next batch."""

    @property
    def commit_pending(self) -> bool:
        """Whether the commit index has advanced since the last batch."""

    def flush_commit(self) -> None:
        """Make the next :meth:`take` return a batch even if only the commit index has advanced."""

    def request_batch(self) -> None:
        """Make the next :meth:`take` return a batch even if nothing has changed."""

    def take(self) -> bytes | None:
        """Return the changes since the last call as one batch, or ``None``."""

    def compact(self, index: int) -> None:
        """Release entries that a durable snapshot at ``index`` covers, except entry ``index`` itself."""

    @property
    def bytes_retained(self) -> int:
        """The size of the log on disk."""

    @property
    def bytes_written(self) -> int:
        """The total bytes written since startup."""


class SnapshotFile(Protocol):
    """A complete snapshot. After a newer one replaces it, reads either still succeed or raise OSError."""

    @property
    def index(self) -> int:
        """The index of its last log entry."""

    @property
    def term(self) -> int:
        """The term of that entry."""

    @property
    def size(self) -> int:
        """The file size in bytes."""

    @property
    def digest(self) -> bytes:
        """The SHA-256 of the file."""

    def read(self, offset: int, size: int) -> bytes:
        """Return raw bytes of the file, for a transfer."""

    def chunks(self) -> Iterator[bytes]:
        """Yield the chunks that were written, verifying their checksums. Raises CorruptData."""


class SnapshotWriter(Protocol):
    """A snapshot that is being written locally."""

    def append(self, chunk: bytes) -> None:
        """Add a chunk."""

    def commit_sync(self) -> SnapshotFile:
        """Sync and rename the file, sync the directory, and remove older snapshots (blocking)."""

    def discard(self) -> None:
        """Delete the partial file."""


class SnapshotReceiver(Protocol):
    """A snapshot file that is being received from the leader."""

    def append(self, data: bytes) -> None:
        """Append the next raw bytes."""

    def commit_sync(self) -> SnapshotFile:
        """Verify size, SHA-256 and checksums, then commit like :class:`SnapshotWriter`. Raises CorruptData."""

    def discard(self) -> None:
        """Delete the partial file."""


class SnapshotStore(Protocol):
    """The snapshots of one node."""

    def latest(self) -> SnapshotFile | None:
        """Return the newest complete snapshot. Raises CorruptData if it is damaged, which stops the node (hazard 8)."""

    def writer(self, index: int, term: int) -> SnapshotWriter:
        """Start a snapshot of the state at ``index``."""

    def receiver(self, index: int, term: int, size: int, digest: bytes) -> SnapshotReceiver:
        """Start receiving a snapshot file."""

    def reader(self, file: SnapshotFile) -> Callable[[int, int], bytes]:
        """Return a function like ``file.read`` for one transfer. After a TimeoutError, call it again later."""

    def free_bytes(self) -> int:
        """Return the free space that the file system reports."""


class SaveSnapshot(msgspec.Struct, frozen=True, eq=False):
    """A job that writes a snapshot of the state and configuration at ``index``."""

    index: int
    term: int
    produce: Callable[[], Iterator[bytes]]
    members: Configuration = Configuration({})


class InstallSnapshot(msgspec.Struct, frozen=True, eq=False):
    """A job that makes a received snapshot durable and builds its state."""

    index: int
    term: int
    receiver: SnapshotReceiver


Job = SaveSnapshot | InstallSnapshot


def load_snapshot(
    snapshot: SnapshotFile, machine: Machine, known_level: int = feature_levels.LEVEL
) -> tuple[Configuration | None, Any]:
    """Return a snapshot's configuration (``None`` for the initial one) and its state.

    Raises:
        CorruptData: the snapshot is damaged.
        UnsupportedFeatureLevel: its feature level is above ``known_level``.
    """
    members, chunks = split_snapshot(snapshot.chunks())
    if members is not None:
        feature_levels.check(members.level, known_level, "the snapshot belongs to a cluster")
    return members, machine.load(chunks)


def run_job(job: Job, snapshots: SnapshotStore, machine: Machine) -> Any:
    """Do a job's blocking work in a thread. Pass the result to ``engine.job_done``.

    Raises:
        OSError: the disk failed; the process must exit.
        CorruptData: a received snapshot is damaged; pass the exception to ``engine.job_done``.
        DiskFull: the partial file was removed; pass the exception to ``engine.job_done``.
    """
    if isinstance(job, InstallSnapshot):
        return load_snapshot(job.receiver.commit_sync(), machine)
    save_snapshot(job, snapshots)
    return None


def save_snapshot(job: SaveSnapshot, snapshots: SnapshotStore) -> SnapshotFile:
    """Write a snapshot durably (blocking). On DiskFull the partial file is removed."""
    writer = snapshots.writer(job.index, job.term)
    try:
        for chunk in prepend_configuration(job.members, job.produce()):
            writer.append(chunk)
        return writer.commit_sync()
    except DiskFull:
        writer.discard()
        raise


class Output(msgspec.Struct, eq=False):
    """The work that a pass hands to the driver.

    Args:
        early: messages that may be sent before the sync. Several peers may share one message object; encode it once.
        batch: bytes for ``wal.write``, or ``None``.
        late: messages that must be sent after the sync, in this order.
        jobs: blocking work to run concurrently in a thread.
        resolved: (``propose`` token, result of ``apply`` or an exception), to be delivered after the sync.
        confirmed: (``confirm`` token, term or NotApplied).
        readable: (``read_index`` token, applied index or Unavailable).
    """

    early: list[tuple[str, RaftMessage]] = []
    batch: bytes | None = None
    late: list[tuple[str, RaftMessage]] = []
    jobs: list[Job] = []
    resolved: list[tuple[Hashable, object]] = []
    confirmed: list[tuple[Hashable, int | Exception]] = []
    readable: list[tuple[Hashable, int | Exception]] = []


class RaftSettings(msgspec.Struct, frozen=True):
    """Raft timeouts in seconds and sizes in bytes. Double the timeouts for slow disks or loaded hosts.

    Args:
        append_period_s: the leader's heartbeat interval.
        announce_period_s: in a steady stream of writes, how often a leader sends followers its commit index.
        currency_period_s: the least time between a follower's questions whether it is current.
        fallback_s: a leader steps down after this long without responses from a majority.
        hint_min_s, hint_max_s: the delay before a pre-vote when a closed connection hints that the leader is dead.
        retry_min_s, retry_max_s: the delay between pre-vote attempts.
        stall_s: a pass that is this late counts as a local stall, not as silence of the peers.
        sync_rounds_s: how long into a sync a node still takes part in confirmation rounds. After that it is silent, so
            that a leader whose disk hangs is replaced.
        transfer_s: the timeout of a leadership transfer.
        commit_flush_s: the longest time for which a new commit index stays unwritten.
        batch_bytes, window_bytes: the size of one append, and of all appends in flight to one follower.
        snapshot_bytes: the minimum amount of log between two snapshots.
        startup_retained_bytes: the amount of log before the snapshot that a starting node keeps in memory.
        waiting_max, waiting_bytes_max: the limits on pending proposals.
    """

    election_min_s: float = 0.5
    election_max_s: float = 1.0
    append_period_s: float = 0.1
    announce_period_s: float = 0.01
    currency_period_s: float = 0.15
    fallback_s: float = 1.0
    hint_min_s: float = 0.010
    hint_max_s: float = 0.160
    retry_min_s: float = 0.125
    retry_max_s: float = 0.25
    stall_s: float = 0.25
    sync_rounds_s: float = 0.5
    transfer_s: float = 1.0
    commit_flush_s: float = 0.5
    batch_bytes: int = 1024 * 1024
    entry_bytes: int = limits.ENTRY_BYTES_MAX
    window_bytes: int = 4 * 1024 * 1024
    chunk_bytes: int = limits.SNAPSHOT_CHUNK_BYTES
    chunks_in_flight: int = 4
    snapshot_bytes: int = limits.SNAPSHOT_LOG_BYTES_MIN
    startup_retained_bytes: int = 1024 * 1024
    waiting_max: int = limits.PROPOSALS_WAITING_MAX
    waiting_bytes_max: int = limits.PROPOSALS_WAITING_BYTES_MAX
