"""Log replication on the leader: windowed appends, heartbeats, and snapshots for followers that are too far behind.

This replaces PySyncObj's ``__sendAppendEntries``, which sends an entire backlog at once, resends in-flight entries on
each acknowledgment, and pickles long entries. A connection loses no message unless it ends (see
``Engine.connected``), so entries are resent only after a reset or a reconnect.

A *round* is a numbered heartbeat that confirms leadership (:mod:`.read_index`). Messages in ``outbox.early`` are sent
without waiting for the leader's own log sync. Hazard numbers refer to ``docs/internals/raft.md``.
"""

from collections import deque
from collections.abc import Callable

import msgspec
from pysyncobj.node import Node

from discovery.base.errors import CorruptData
from discovery.cluster.raft.core.syncobj import Core
from discovery.cluster.raft.core.syncobj_patch import frozen
from discovery.cluster.raft.protocol.messages import AppendEntries, NextIndex, SnapshotAck, SnapshotChunk
from discovery.cluster.raft.protocol.types import RaftSettings, SnapshotFile, SnapshotStore

_TRANSFER_TIMEOUT_S = 10.0
"""A snapshot transfer restarts if the follower does not respond for this long."""
_ANNOUNCE_BURST = 16
"""After a quiet period, this many commits are announced at once before ``announce_period_s`` applies."""


class SnapshotTransfer:
    """A snapshot that is being sent to one follower.

    ``acked`` is the number of bytes that the follower has, and ``offset`` the number sent. On each new connection a
    single chunk probes for the offset to continue from.
    """

    def __init__(self, file: SnapshotFile, read: Callable[[int, int], bytes]) -> None:
        self.file = file
        self.read = read
        self.acked = 0
        self.offset = 0
        self.probe_sent = False
        self.offset_confirmed = False
        self.last_ack_at = frozen.now

    def rewind(self, offset: int) -> None:
        """Probe again from ``offset``, limited so that the probe carries at least one byte."""
        self.acked = self.offset = max(0, min(offset, self.file.size - 1))
        self.probe_sent = self.offset_confirmed = False
        self.last_ack_at = frozen.now

    def on_ack(self, offset: int) -> None:
        """Record that the follower has ``offset`` bytes. Its first response on a connection sets the send offset.

        Responses arrive in order, so a lower offset means that the follower discarded its data because its disk was
        full.
        """
        offset = min(offset, self.file.size)
        if self.offset_confirmed and (offset == 0 or offset < self.acked):
            self.rewind(offset)
        elif self.offset_confirmed:
            self.acked = offset
        else:
            self.acked = self.offset = offset
            self.offset_confirmed = True
        self.last_ack_at = frozen.now

    def can_send(self, bytes_max: int) -> bool:
        """Return whether another chunk may be sent: one probe at first, then up to ``bytes_max`` in flight."""
        if self.offset >= self.file.size:
            return False
        return self.offset - self.acked < bytes_max if self.offset_confirmed else not self.probe_sent


class Progress(msgspec.Struct):
    """The replication state of one follower.

    Attributes:
        batches, bytes: the (last index, size) of each append in flight, and their total size.
        commit, round: the values last sent.
        applied: the applied index that the follower last reported.
    """

    batches: deque[tuple[int, int]]
    bytes: int = 0
    commit: int = -1
    round: int = -1
    applied: int | None = None
    transfer: SnapshotTransfer | None = None

    def reset(self) -> None:
        """Forget the appends in flight after a lost connection."""
        self.batches.clear()
        self.bytes, self.commit, self.round = 0, -1, -1

    def acknowledge(self, index: int) -> None:
        """Release the in-flight appends up to ``index``."""
        while self.batches and self.batches[0][0] <= index:
            self.bytes -= self.batches.popleft()[1]


class Replication:
    """The sender of a leader's appends and snapshots.

    Attributes:
        round: the confirmation round that every append carries.
        commit: the commit index that every append carries. In a steady stream of writes it advances once per
            ``announce_period_s``, so that followers apply entries in batches.
        announce_at: the time at which ``commit`` must catch up; ``inf`` if it is current.
    """

    def __init__(self, core: Core, snapshots: SnapshotStore, settings: RaftSettings) -> None:
        self._core = core
        self._snapshots = snapshots
        self._settings = settings
        self.round = self.commit = 0
        self.announce_at = float("inf")
        self._next_announcement = float("-inf")
        self._prompt_until = 0
        self.progress: dict[Node, Progress] = {}
        self.on_elected()

    def on_elected(self) -> None:
        """Reset the state of all followers for a new leadership."""
        self.progress = {node: Progress(deque()) for node in self._core.nodes.values()}
        self.announce_promptly(self._core.last_index)

    def start_round(self, number: int) -> None:
        """Put a new round number on the appends. They also carry the current commit index, which is its read index."""
        self.round, self.commit = number, self._core.commit

    def announce_promptly(self, index: int) -> None:
        """Announce every commit without delay until ``index`` is announced, because a follower waits for it."""
        self._prompt_until = max(self._prompt_until, index)

    def _announce_commit(self) -> None:
        """Advance :attr:`commit`, or set the time for that if there were many announcements lately."""
        self.announce_at = float("inf")
        if self.commit == self._core.commit:
            return
        if self.commit >= self._prompt_until:
            if frozen.now < self._next_announcement:
                self.announce_at = self._next_announcement
                return
            period_s = self._settings.announce_period_s
            self._next_announcement = max(self._next_announcement, frozen.now - _ANNOUNCE_BURST * period_s) + period_s
        self.commit = self._core.commit

    def members_changed(self) -> None:
        """Drop the state of removed members and create it for new ones."""
        nodes = self._core.nodes.values()
        node_identities = {id(node) for node in nodes}
        existing = {node: progress for node, progress in self.progress.items() if id(node) in node_identities}
        self.progress = {node: existing.get(node) or Progress(deque()) for node in nodes}

    def on_connected(self, node: Node) -> None:
        """Resume after the match index on a new connection, because messages in flight were lost.

        The follower must acknowledge that index again, because its disk may have been reverted (hazard 26).
        """
        core = self._core
        progress = self.progress[node]
        progress.reset()
        self.announce_promptly(core.commit)
        if core.match.get(node):
            core.next[node], core.match[node] = core.match[node] + 1, 0
        if progress.transfer is not None:
            progress.transfer.rewind(progress.transfer.acked)

    def on_next_index(self, node: Node, message: NextIndex) -> None:
        """Update the window for an append response that the core has accepted."""
        progress = self.progress[node]
        progress.applied = message.applied
        if message.success:
            progress.acknowledge(message.next - 1)
        elif message.reset:
            progress.batches.clear()
            progress.bytes = 0

    def send_all(self, *, due: bool) -> None:
        """Send each connected follower what it needs, and at least a heartbeat if ``due``."""
        self._announce_commit()
        shared: dict[int, AppendEntries] = {}
        connected = self._core.connected
        for node, progress in self.progress.items():
            if node in connected:
                self._send(node, progress, shared, due=due)

    def send_round(self) -> None:
        """Send a heartbeat to each connected follower that has not been sent the current round."""
        core = self._core
        for node, progress in self.progress.items():
            if progress.round != self.round and node in core.connected:
                next_index = core.next[node] if core.next[node] > core.first_index else core.last_index + 1
                self._send_append(node, progress, self._build_append(next_index, {}, empty=True))

    def _send(self, node: Node, progress: Progress, shared: dict[int, AppendEntries], *, due: bool) -> None:
        core = self._core
        next_index, last_index = core.next[node], core.last_index
        if next_index <= core.first_index:
            self._send_snapshot(node, progress)
            # Heartbeats continue during a transfer. They carry rounds and prevent an election (hazard 25).
            if due or progress.round != self.round:
                self._send_append(node, progress, self._build_append(last_index + 1, {}, empty=True))
            return
        progress.transfer = None
        sent = False
        while next_index <= last_index and progress.bytes < self._settings.window_bytes:
            message = self._build_append(next_index, shared)
            size = sum(len(entry[0]) for entry in message.entries)
            last = message.entries[-1][1]
            next_index = core.next[node] = last + 1
            progress.batches.append((last, size))
            progress.bytes += size
            self._send_append(node, progress, message)
            sent = True
        if not sent and (due or progress.commit != self.commit or progress.round != self.round):
            self._send_append(node, progress, self._build_append(next_index, {}, empty=True))

    def _build_append(self, next_index: int, shared: dict[int, AppendEntries], *, empty: bool = False) -> AppendEntries:
        """Return the append that starts at ``next_index``. Followers at the same index share one object."""
        message = shared.get(next_index)
        if message is None:
            core = self._core
            entries = () if empty else core.entries_from(next_index, self._settings.batch_bytes)
            previous = next_index - 1
            term = core.term_at(previous)
            message = AppendEntries(core.term, previous, term, self.commit, self.round, entries)
            shared[next_index] = message
        return message

    def _send_append(self, node: Node, progress: Progress, message: AppendEntries) -> None:
        progress.commit, progress.round = message.commit, message.round
        self._core.outbox.early.append((node.id, message))

    # -- snapshots ----------------------------------------------------------------------------------------------

    def _send_snapshot(self, node: Node, progress: Progress) -> None:
        transfer = progress.transfer
        if transfer is None:
            file = self._latest_snapshot()
            transfer = progress.transfer = SnapshotTransfer(file, self._snapshots.reader(file))
        if frozen.now - transfer.last_ack_at > _TRANSFER_TIMEOUT_S:
            transfer.rewind(0)
        bytes_max = self._settings.chunk_bytes * self._settings.chunks_in_flight
        while transfer.can_send(bytes_max):
            if not self._send_chunk(node, progress, transfer):
                return

    def _send_chunk(self, node: Node, progress: Progress, transfer: SnapshotTransfer) -> bool:
        file = transfer.file
        try:
            data = transfer.read(transfer.offset, self._settings.chunk_bytes)
        except TimeoutError:  # the disk is slow; a pass follows with the next heartbeat at the latest
            return False
        except OSError:  # a newer snapshot replaced the file
            progress.transfer = None
            return False
        transfer.probe_sent = True
        chunk = SnapshotChunk(self._core.term, file.index, file.term, transfer.offset, file.size, file.digest, data)
        self._core.outbox.early.append((node.id, chunk))
        transfer.offset += len(data)
        return True

    def _latest_snapshot(self) -> SnapshotFile:
        file = self._snapshots.latest()
        if file is None or file.index < self._core.first_index:
            raise CorruptData(f"the log begins at {self._core.first_index}, but no snapshot has the earlier entries")
        return file

    def on_ack(self, node: Node, message: SnapshotAck) -> None:
        """Handle a follower's report of a partial or complete snapshot transfer."""
        core, progress = self._core, self.progress[node]
        core.record_response(node)
        if message.done:
            progress.transfer = None
            progress.acknowledge(message.index)
            core.match[node] = max(core.match[node], message.index)
            core.next[node] = max(core.next[node], message.index + 1)
            return
        transfer = progress.transfer
        if transfer is None or transfer.file.index != message.index:
            return
        transfer.on_ack(message.offset)
