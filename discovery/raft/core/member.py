"""A member's reactions to messages, connections, jobs and turns of leadership. The pass is in :mod:`.engine`."""

from __future__ import annotations

import random as random_module
from collections.abc import Callable, Hashable
from typing import Any, Final

from discovery.errors import DiskFull
from discovery.raft.core import read_index
from discovery.raft.core.conf_change import ConfChanges, LeadershipTransfer
from discovery.raft.core.disk_full import DiskFullHandler
from discovery.raft.core.disk_space import DiskSpace
from discovery.raft.core.install_snapshot import SnapshotInstaller, reconcile
from discovery.raft.core.prevote import PreVoter
from discovery.raft.core.proposals import ForwardedProposals, Proposals
from discovery.raft.core.replication import Replication
from discovery.raft.core.syncobj import LEADER, Core
from discovery.raft.core.syncobj_patch import frozen
from discovery.raft.protocol import entries, messages
from discovery.raft.protocol.configuration import Configuration, ConfigurationHistory
from discovery.raft.protocol.types import (
    InstallSnapshot,
    Job,
    Log,
    Machine,
    SaveSnapshot,
    Settings,
    SnapshotStore,
    load_snapshot,
)

_APPLY_MAX: Final = 10_000
"""Commands applied in one pass; the rest follows in the next, so that a node far behind still answers its peers."""
_MEMBER_ONLY_MESSAGES: Final = (messages.NextIndex, messages.ResponseVote, messages.PreVoteResponse, messages.SnapshotAck)
"""What counts, so that it counts from members only (hazard 22). A question is answered whoever asks."""


class Member:
    """State and reactions of a member. Everything here runs inside :meth:`.engine.Engine.step`."""

    def __init__(
        self,
        node_id: str,
        incarnation: str,
        electorate: ConfigurationHistory,
        wal: Log,
        snapshots: SnapshotStore,
        machine: Machine,
        wall_ms: Callable[[], int],
        random: random_module.Random,
        settings: Settings,
        core_class: type[Core],
    ) -> None:
        self._settings, self._machine, self._wall_ms = settings, machine, wall_ms
        snapshot = snapshots.latest()
        reconcile(wal, snapshot)
        self._core = core = core_class(node_id, incarnation, electorate, wal, settings)
        self.before_round: Callable[[], None] | None = None
        self._snapshots = snapshots
        self._installer = SnapshotInstaller(core, snapshots)
        self._snapshot_index, self._applied_term = 1, 0
        if snapshot is not None:
            members, state = load_snapshot(snapshot, machine, electorate.known_level)
            machine.install(state)
            self._installer.advance_to(snapshot.index, snapshot.term, members)
            self._snapshot_index, self._applied_term = snapshot.index, snapshot.term
        else:
            core.configurations.rebuild(None, wal, 0)
            core.members_changed()
        self._bytes_at_snapshot = wal.bytes_written - sum(len(entry[0]) for entry in wal[:] if entry[1] > self._snapshot_index)
        self._saving = False
        self._jobs: list[Job] = []
        process = random.getrandbits(64)
        self._proposals = Proposals(process.to_bytes(8, "big"), settings)
        self._forwarded = ForwardedProposals(settings)
        self._replication = Replication(core, snapshots, settings)
        self._prevote = PreVoter(core, settings)
        self._disk_space = DiskSpace()
        self._disk_full = DiskFullHandler(self._disk_space, core, self._prevote, self._proposals)
        self._rounds = read_index.ConfirmationRounds(core.majority)
        self._reads = read_index.PendingReads(process >> 16)
        self._confirmed: list[tuple[Hashable, int | Exception]] = []
        self._last_contact: dict[str, float] = {}
        self._last_round = (0, 0)
        self._log_clock = entries.LogClock(0, frozen.now)
        self._log_changed_at = frozen.now
        self._changes, self._transfer = ConfChanges(core, settings), LeadershipTransfer(core, settings)
        self._step_again = True
        core.on_elected, core.on_deposed, core.on_members = self._on_elected, self._on_deposed, self._on_members
        core.on_pack, core.on_apply = self._on_pack, self._on_apply
        if not core.voters:
            core.election_deadline = frozen.now
        self._handlers: dict[type, Callable[[str, Any], None]] = {
            messages.AppendEntries: self._on_append,
            messages.NextIndex: self._on_next_index,
            messages.RequestVote: core.on_request_vote,
            messages.ResponseVote: core.on_response_vote,
            messages.PreVote: self._prevote.on_request,
            messages.PreVoteResponse: self._prevote.on_response,
            messages.Propose: self._on_propose,
            messages.ProposeRefused: self._on_refused,
            messages.SnapshotChunk: self._on_chunk,
            messages.SnapshotAck: self._on_snapshot_ack,
            messages.ReadIndex: self._on_read_index,
            messages.ReadIndexReply: self._on_read_reply,
            messages.Campaign: self._on_campaign,
        }

    # -- what the core reports --------------------------------------------------------------------------------------

    def _on_elected(self) -> None:
        core = self._core
        self._replication.on_elected()
        self._reads.reset_request(None)
        stamped = (command for command, _, _ in reversed(core.wal[:]) if command.startswith(entries.REGULAR))
        previous_ms = entries.time_of(next(stamped, entries.NO_OP))
        self._log_clock = entries.LogClock(max(previous_ms, self._machine.time_ms), self._log_changed_at)

    def _on_deposed(self) -> None:
        """Nothing survives its leadership: what was taken is refused, what was decided is dropped (hazard 17)."""
        self._transfer.close()
        self._changes.on_deposed()
        for waiter in self._rounds.abort():
            self._fail_waiter(waiter)
        for peer, ids in self._forwarded.clear().items():
            self._core.outbox.late.append((peer, messages.ProposeRefused(self._core.term, tuple(ids))))
        self._proposals.drop_bound(None)

    def _on_pack(self) -> None:
        """Group commit: everything that waits goes into few entries, capped by bytes, in one batch."""
        if self._transfer.active:
            return
        core, proposals, accepted = self._core, self._proposals, self._forwarded
        budget, cap = self._settings.window_bytes, self._settings.entry_bytes - 64 * 1024
        while budget > 0 and (proposals.has_queued or len(accepted)):
            items = accepted.take(cap // 2)
            used = sum(len(item[1]) + entries.ITEM_BYTES for item in items)
            items += proposals.take(core.term, cap - used)
            self._append_packed(items)
            budget -= cap
        self._step_again = self._step_again or proposals.has_queued or len(accepted) > 0

    def _append_packed(self, items: list[messages.Item]) -> None:
        core, cap = self._core, self._settings.entry_bytes
        time_ms = self._log_clock.stamp(frozen.now, self._wall_ms())
        begin = size = 0
        for position, item in enumerate(items):
            size += len(item[1]) + entries.ITEM_BYTES
            if size > cap:
                core.wal.add(entries.pack(time_ms, items[begin:position]), core.last_index + 1, core.term)
                begin, size = position, len(item[1]) + entries.ITEM_BYTES
        if items:
            core.wal.add(entries.pack(time_ms, items[begin:]), core.last_index + 1, core.term)

    def _on_apply(self) -> None:
        core, count = self._core, 0
        while core.applied < core.commit and count < _APPLY_MAX:
            index = core.applied + 1
            entry = core.wal[index - core.first_index]
            term, level = entry[2], core.configurations.at(index).level
            if term > self._applied_term:
                self._applied_term = term
                self._proposals.on_term_applied(term)
            count += 1 + entries.apply_entry(entry, level, self._machine.apply, self._proposals.on_applied)
            core.applied = index
        self._step_again = self._step_again or core.applied < core.commit

    # -- messages -------------------------------------------------------------------------------------------------

    def _deliver(self, peer: str, message: messages.RaftMessage) -> None:
        core = self._core
        if peer not in core.links or (type(message) in _MEMBER_ONLY_MESSAGES and not core.is_member(peer)):
            return
        self._last_contact[peer] = frozen.now
        core.adopt_term(message.term)
        self._handlers[type(message)](peer, message)

    def _on_connected(self, peer: str, incarnation: str) -> None:
        core = self._core
        core.links[peer] = incarnation
        core.last_ack = None
        self._changes.empty_nodes.pop(peer, None)
        self._update_connected()
        if core.state != LEADER and core.leader == peer:
            if items := self._proposals.resend(core.term):
                core.outbox.early += [(peer, messages.Propose(core.term, part)) for part in self._split_items(items)]
        elif core.leader is None and core.leader_contact_at < 0 and core.connected_voters() >= core.majority:
            self._prevote.start_soon()  # nobody was heard since the start: do not sit out a whole timeout

    def _update_connected(self) -> None:
        """Of those that have a stream, members count: they are sent to, asked and believed."""
        core = self._core
        for peer in core.links:
            node = core.nodes.get(peer)
            counted = node is not None and node in core.connected
            if counted and not core.is_member(peer):
                core._SyncObj__onNodeDisconnected(node)
            elif not counted and core.is_member(peer):
                core._SyncObj__onNodeConnected(node)
                if core.state == LEADER:
                    self._replication.on_connected(node)

    def _on_members(self) -> None:
        """The log or a snapshot says something else about who counts."""
        core = self._core
        self._replication.members_changed()
        self._changes.members_changed()
        self._rounds.members_changed(core.voters, core.majority)
        self._update_connected()
        self._last_contact = {peer: at for peer, at in self._last_contact.items() if peer in core.nodes or peer in core.links}

    def _on_removal_reported(self, index: int) -> None:
        core = self._core
        core.removed_at = max(core.removed_at, index)
        if core.state == LEADER and core.member_role == "removed":  # a sole voter would never lose its quorum
            core.step_down()

    def _on_empty_node_connected(self, peer: str, incarnation: str) -> None:
        self._changes.empty_nodes[peer] = incarnation

    def _on_level_announced(self, peer: str, level: int) -> None:
        self._changes.peer_levels[peer] = level

    def _split_items(self, items: list[messages.Item]) -> list[tuple[messages.Item, ...]]:
        parts: list[list[messages.Item]] = [[]]
        size = 0
        for item in items:
            if size > self._settings.batch_bytes:
                parts.append([])
                size = 0
            parts[-1].append(item)
            size += len(item[1]) + entries.ITEM_BYTES
        return [tuple(part) for part in parts]

    def _on_disconnected(self, peer: str, hint: bool) -> None:
        core = self._core
        self._changes.empty_nodes.pop(peer, None)
        if core.links.pop(peer, None) is None:
            return
        core._SyncObj__onNodeDisconnected(core.peer(peer))
        self._reads.reset_request(peer)
        if core.state != LEADER and core.leader == peer and hint:
            # The best detector of a killed process. Only a hint: whoever still hears the leader refuses the pre-vote.
            core.leader_contact_at = float("-inf")
            self._prevote.start_soon()

    def _on_append(self, peer: str, message: messages.AppendEntries) -> None:
        self._on_leader_contact(peer, message.term, message.round)
        if self._disk_space.log_blocked:
            self._disk_full.on_append(peer, message)
        else:
            self._core.on_append(peer, message)

    def _on_leader_contact(self, peer: str, term: int, number: int) -> None:
        """Somebody leads: attempts are void, reads ask him; a new round is announced before it is answered."""
        core = self._core
        if term < core.term:
            return
        self._prevote.cancel()
        if core.leader != peer:
            self._reads.reset_request(None)
        if self._last_round < (term, number):
            self._last_round = (term, number)
            if self.before_round is not None and number:
                self.before_round()

    def _on_next_index(self, peer: str, message: messages.NextIndex) -> None:
        core = self._core
        if core.on_next_index(peer, message):
            self._replication.on_next_index(core.nodes[peer], message)
            if peer in core.voters:  # a learner elects nobody: it cannot know that nobody else was elected
                self._rounds.on_ack(peer, message.round)

    def _on_propose(self, peer: str, message: messages.Propose) -> None:
        """Only the leader of the very term the proposer aimed at takes it (hazard 24)."""
        core = self._core
        if core.state != LEADER or message.term != core.term:
            ids = tuple(item[0] for item in message.items)
            core.outbox.late.append((peer, messages.ProposeRefused(core.term, ids)))
            return
        refused = self._forwarded.offer(peer, message.items)
        if refused:
            core.outbox.late.append((peer, messages.ProposeRefused(core.term, tuple(refused), overloaded=True)))

    def _on_refused(self, peer: str, message: messages.ProposeRefused) -> None:
        term = self._proposals.on_refused(message.ids, message.overloaded)
        if term and not message.overloaded:
            self._core.forget_leader(peer, term)

    def _on_chunk(self, peer: str, message: messages.SnapshotChunk) -> None:
        core = self._core
        if message.term < core.term:
            core.send_next_index(peer, 0, core.commit + 1, success=False)
            return
        self._prevote.cancel()
        core.follow(peer)
        if self._disk_space.log_blocked:
            self._on_chunk_dropped(peer, message, self._disk_space.cause)
            core.forget_leader(peer, core.term)
            return
        if self._disk_space.receive.cause and message.offset and not self._installer.receiving:
            return  # what was under way when the room ended
        try:
            self._installer.on_chunk(peer, message)
        except DiskFull as error:
            self._on_chunk_dropped(peer, message, error.detail)

    def _on_chunk_dropped(self, peer: str, message: messages.SnapshotChunk, cause: str) -> None:
        if message.index <= self._core.applied:
            return  # nothing is missing
        self._disk_space.receive_failed(cause, frozen.now)
        self._installer.abort(peer, message.index, message.size)

    def _on_snapshot_ack(self, peer: str, message: messages.SnapshotAck) -> None:
        core = self._core
        if core.state == LEADER and message.term == core.term:
            self._replication.on_ack(core.nodes[peer], message)

    def _on_read_index(self, peer: str, message: messages.ReadIndex) -> None:
        core = self._core
        waiter = read_index.RemoteRead(peer, message.token)
        if core.state == LEADER and message.term == core.term:
            self._rounds.enqueue(waiter)
        else:
            self._fail_waiter(waiter)

    def _on_read_reply(self, peer: str, message: messages.ReadIndexReply) -> None:
        term = self._reads.on_reply(message, frozen.now)
        if term:
            self._core.forget_leader(peer, term)

    def _on_campaign(self, peer: str, message: messages.Campaign) -> None:
        self._transfer.on_campaign(peer, message, self._prevote.take_over)

    # -- snapshots ------------------------------------------------------------------------------------------------

    def _snapshot_if_due(self) -> None:
        core, wanted = self._core, self._disk_space.save
        if self._saving or self._installer.installing or core.applied <= self._snapshot_index:
            return
        if not (wanted.cause or self._snapshot_threshold_reached()) or frozen.now < wanted.retry_at:
            return
        self._saving = True
        self._bytes_at_snapshot = core.wal.bytes_written
        members = core.configurations.at(core.applied)
        self._jobs.append(SaveSnapshot(core.applied, core.term_at(core.applied), self._machine.snapshot(), members))

    def _snapshot_threshold_reached(self) -> bool:
        """A large state is written again only when as much was logged: the cost stays in proportion to the writes."""
        written, latest = self._core.wal.bytes_written - self._bytes_at_snapshot, self._snapshots.latest()
        return written >= max(self._settings.snapshot_bytes, 0 if latest is None else latest.size)

    def _on_job_done(self, job: Job, result: Any) -> None:
        if isinstance(job, InstallSnapshot):
            if self._installer.on_job_done(job, result):
                self._install(job, *result)
            if isinstance(result, DiskFull):
                self._disk_space.receive_failed(result.detail, frozen.now)
            return
        self._saving = False
        if isinstance(result, DiskFull):
            self._disk_space.save.failed(result.detail, frozen.now)
            return
        if isinstance(result, Exception):
            raise result
        self._snapshot_saved(job.index)

    def _snapshot_saved(self, index: int) -> None:
        self._disk_space.save.reset()
        if index > self._snapshot_index:
            self._snapshot_index = index
            self._core.wal.compact(index)
            self._core.configurations.compact(index)

    def _install(self, job: InstallSnapshot, members: Configuration | None, state: Any) -> None:
        """Hazard 18: only forward. Callers whose commands may be inside get "outcome unknown"."""
        self._disk_space.receive.reset()
        self._machine.install(state)
        self._installer.advance_to(job.index, job.term, members)
        self._snapshot_saved(job.index)
        self._applied_term = max(self._applied_term, job.term)
        self._proposals.on_snapshot_installed(job.term)
        self._installer.acknowledge(job.index)

    def _fail_waiter(self, waiter: read_index.Waiter) -> None:
        if isinstance(waiter, read_index.Confirmation):
            self._confirmed.append(read_index.confirmation_error(waiter))
        elif isinstance(waiter, read_index.LocalRead):
            self._reads.requeue(waiter)
        else:
            self._core.outbox.late.append((waiter.peer, messages.ReadIndexReply(self._core.term, waiter.token, None)))
