"""One member of the cluster without I/O: events in, :class:`Output` out, a pass a wake-up (see :mod:`.types`).

The order of a pass is fixed, and each step rests on the one before:

1. Deliver what was received, in order. Everything in the log is durable now, since the last sync.
2. Pre-vote: an election deadline that is past begins an attempt, a won attempt lets the base class campaign.
3. The base class's tick: elect, move the commit index (self counted up to the last sync), step down without a
   majority, apply what is committed, pack waiting commands into new entries.
4. Rounds, reads, snapshots, forwarding; then send: appends early (their term is durable), all else after the sync.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from random import Random
from typing import Any, Final

from discovery.core import feature_levels
from discovery.errors import DiskFull
from discovery.raft.core import read_index, syncobj_patch
from discovery.raft.core.conf_change import ConfChanges, LeadershipTransfer
from discovery.raft.core.disk_full import DiskFullHandler
from discovery.raft.core.disk_space import DiskSpace
from discovery.raft.core.install_snapshot import SnapshotInstaller, reconcile
from discovery.raft.core.prevote import PreVoter
from discovery.raft.core.proposals import ForwardedProposals, Proposals
from discovery.raft.core.read_index import Waiter
from discovery.raft.core.replication import Replication
from discovery.raft.core.syncobj import CANDIDATE, FOLLOWER, LEADER, Core
from discovery.raft.core.syncobj_patch import frozen
from discovery.raft.protocol import entries, messages
from discovery.raft.protocol.configuration import (
    Change,
    Configuration,
    ConfigurationHistory,
    Member,
    initial_configuration,
)
from discovery.raft.protocol.types import (
    EngineStatus,
    InstallSnapshot,
    Job,
    Log,
    Machine,
    Output,
    PeerStatus,
    Role,
    SaveSnapshot,
    Settings,
    SnapshotFile,
    SnapshotStore,
    load_snapshot,
)

_ROLES: Final[dict[int, Role]] = {FOLLOWER: "follower", CANDIDATE: "candidate", LEADER: "leader"}
_EPSILON_S: Final = 1e-4
"""The base class compares with ``<``: a deadline is past a moment after it."""
_APPLY_MAX: Final = 10_000
"""Commands applied in one pass; the rest follows in the next, so that a node far behind still answers its peers."""
_MEMBER_ONLY_MESSAGES: Final = (
    messages.NextIndex,
    messages.ResponseVote,
    messages.PreVoteResponse,
    messages.SnapshotAck,
)
"""What counts, so that it counts from members only (hazard 22). A question is answered whoever asks."""


class Engine:
    """A member. Public methods: :class:`discovery.raft.protocol.types.EngineAPI`."""

    def __init__(
        self,
        *,
        node_id: str,
        peers: Sequence[str] = (),
        wal: Log,
        snapshots: SnapshotStore,
        machine: Machine,
        clock: Callable[[], float],
        wall_ms: Callable[[], int],
        random: Random,
        settings: Settings | None = None,
        core_class: type[Core] = Core,
        incarnation: str = "",
        members: Configuration | None = None,
        level: int = feature_levels.LEVEL,
    ) -> None:
        syncobj_patch.verify_source()
        self._clock, self._random = clock, random
        self._inbox: list[tuple[Callable[..., None], tuple[Any, ...]]] = []
        self._awaiting_sync = self._batch_pending = False
        self._expected_at = self._flush_at = float("inf")
        self._role: tuple[Role, int, str | None, bool] | None = None
        self._freeze_time()
        self._leaderless_since: float | None = frozen.now
        seed = members or initial_configuration({node: Member("", "") for node in (node_id, *peers)})
        settings = settings or Settings()
        self._settings, self._machine, self._wall_ms = settings, machine, wall_ms
        configurations = ConfigurationHistory(seed, level)
        snapshot = snapshots.latest()
        reconcile(wal, snapshot)
        self._core = core = core_class(node_id, incarnation, configurations, wal, settings)
        self.before_round: Callable[[], None] | None = None
        self._snapshots = snapshots
        self._installer = SnapshotInstaller(core, snapshots)
        self._snapshot_index, self._applied_term = 1, 0
        self._restore(snapshot)
        self._bytes_at_snapshot = wal.bytes_written - sum(
            len(entry[0]) for entry in wal[:] if entry[1] > self._snapshot_index
        )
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
        self._handlers = self._message_handlers()
        self._log_end = (core.last_index, core.wal[-1][2])

    def _restore(self, snapshot: SnapshotFile | None) -> None:
        """Load the snapshot, if there is one, and rebuild the configuration from it and the log."""
        core = self._core
        if snapshot is not None:
            members, state = load_snapshot(snapshot, self._machine, core.configurations.known_level)
            self._machine.install(state)
            self._installer.advance_to(snapshot.index, snapshot.term, members)
            self._snapshot_index, self._applied_term = snapshot.index, snapshot.term
        else:
            core.configurations.rebuild(None, core.wal, 0)
            core.members_changed()

    def _message_handlers(self) -> dict[type, Callable[[str, Any], None]]:
        core = self._core
        return {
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

    # -- events: they only queue ----------------------------------------------------------------------------------

    def receive(self, peer: str, message: messages.RaftMessage) -> None:
        """A message of a member, of its present connection only."""
        self._inbox.append((self._deliver, (peer, message)))

    def connected(self, peer: str, incarnation: str = "") -> None:
        """A stream to and from a node of this cluster begins; whether it counts, the configuration says."""
        self._inbox.append((self._on_connected, (peer, incarnation)))

    def empty_node_connected(self, peer: str, incarnation: str) -> None:
        """A node with an empty data directory is connected, until ``disconnected`` or ``connected``."""
        self._inbox.append((self._on_empty_node_connected, (peer, incarnation)))

    def level_announced(self, peer: str, level: int) -> None:
        """A node announced the highest feature level that it knows."""
        self._inbox.append((self._on_level_announced, (peer, level)))

    def removal_reported(self, index: int) -> None:
        """By the configuration of that index, which others applied, this node was removed."""
        self._inbox.append((self._on_removal_reported, (index,)))

    def change(self, token: Hashable, change: Change) -> None:
        """Leader only: add or remove a member; answered in ``Output.resolved`` (see :class:`.changes.Changes`)."""
        self._inbox.append((self._changes.submit, (token, change)))

    def disconnected(self, peer: str, hint: bool = True) -> None:
        """The stream ended; ``hint``: the peer's side was closed, its process may be dead."""
        self._inbox.append((self._on_disconnected, (peer, hint)))

    def propose(self, token: Hashable, command: bytes, deadline: float, term: int | None = None) -> None:
        """Replicate a command; the answer comes in ``Output.resolved`` (see :class:`.types.EngineAPI`)."""
        self._proposals.submit(token, command, deadline, term)
        self._step_again = True

    def confirm(self, token: Hashable) -> None:
        """Leader only: a round that begins after this call; answered in ``Output.confirmed``."""
        self._rounds.enqueue(read_index.Confirmation(token))
        self._step_again = True

    def read_index(self, token: Hashable, deadline: float) -> None:
        """Any node: answered in ``Output.readable`` once local state holds all acknowledged before this call."""
        self._reads.enqueue(token, deadline)
        self._step_again = True

    def transfer(self, peer: str) -> None:
        """Leader only: hand leadership to ``peer``; given up after ``transfer_s``."""
        self._inbox.append((self._transfer.start, (peer,)))

    def flush_commit(self) -> None:
        """Write the commit index in the next pass instead of within ``commit_flush_s``."""
        self._inbox.append((self._core.wal.flush_commit, ()))

    def job_done(self, job: Job, result: Any) -> None:
        """A job of an output ended with this value (or CorruptData)."""
        self._inbox.append((self._on_job_done, (job, result)))

    # -- the pass -------------------------------------------------------------------------------------------------

    def step(self) -> Output:
        """One pass.

        Raises:
            RuntimeError: the batch of the last pass was not reported as synced.
            CorruptData: no protocol step leads to what was found; end the process.
        """
        if self._awaiting_sync:
            raise RuntimeError("a pass began before the sync of the last one ended")
        core = self._core
        self._freeze_time()
        self._disk_space.expire(frozen.now)
        if not self._disk_space.log_blocked:
            core.durable = core.last_index
        core.hard_state_changed = False
        self._step_again = False
        self._disk_full.begin_pass()
        if frozen.now > self._expected_at + self._settings.stall_s:
            self._prevote.on_stall(frozen.now - self._expected_at)
        inbox, self._inbox = self._inbox, []
        for handle, arguments in inbox:
            handle(*arguments)
        self._proposals.drop_bound(core.term if core.state == LEADER else None)
        self._prevote.tick()
        core.tick()
        self._disk_full.reject_writes()
        self._leader_step() if core.state == LEADER else self._follower_step()
        self._snapshot_if_due()
        self._expire()
        self._report_role()
        return self._output()

    def synced(self) -> None:
        """The batch of the last output is on the disk."""
        self._awaiting_sync = False
        if self._disk_space.log_blocked and self._batch_pending:
            self._disk_space.log_written()
            self._step_again = True

    def sync_failed(self, cause: str) -> None:
        """There was no room for the batch of the last output; its ``late`` messages must be dropped."""
        self._awaiting_sync = False
        self._core.last_ack = None
        self._disk_space.log.failed(cause, self._clock())
        self._reads.reset_request(None)  # the question may have been among what was dropped
        self._step_again = True

    def next_deadline(self) -> float:
        """When to step next although nothing happened (on ``clock``; ``inf``: never)."""
        if self._inbox or self._step_again:
            return self._clock()
        core = self._core
        timer = core.next_append if core.state == LEADER else core.election_deadline
        deadlines = [
            timer + _EPSILON_S,
            self._flush_at,
            self._proposals.next_deadline(),
            self._reads.next_deadline(),
            self._reads.retry_at(frozen.now),
        ]
        return min(*deadlines, self._transfer.next_deadline(), self._disk_space.next_deadline(frozen.now))

    def _freeze_time(self) -> None:
        frozen.now, frozen.rng = self._clock(), self._random

    def _leader_step(self) -> None:
        core = self._core
        read = self._reads.take_local()
        if read is not None:
            self._rounds.enqueue(read)
        # A leader acts only once the no-op of its term is applied: before that its commit index may be an old one.
        if core.ready and self._rounds.start(core.commit):
            self._replication.round = self._rounds.number
        self._finish_rounds()
        self._transfer.tick()
        if not self._transfer.active:
            self._changes.tick()
        self._changes.on_applied(core.applied)
        self._replication.send_all(due=core.append_due)
        core.append_due = False

    def _finish_rounds(self) -> None:
        while (finished := self._rounds.finish()) is not None:
            index, served = finished
            for waiter in served:
                self._complete_waiter(waiter, index)
            if not self._rounds.start(self._core.commit):
                return
            self._replication.round = self._rounds.number

    def _complete_waiter(self, waiter: Waiter, index: int) -> None:
        if isinstance(waiter, read_index.Confirmation):
            self._confirmed.append((waiter.token, self._core.term))
        elif isinstance(waiter, read_index.LocalRead):
            self._reads.set_index(index, waiter.reads)
        else:
            reply = messages.ReadIndexReply(self._core.term, waiter.token, index)
            self._core.outbox.early.append((waiter.peer, reply))

    def _follower_step(self) -> None:
        core = self._core
        core.append_due = False
        for waiter in self._rounds.abort():
            self._fail_waiter(waiter)
        leader = core.leader
        if leader is None or leader not in core.links:
            return
        if self._proposals.has_queued:
            self._forward(leader)
        question = self._reads.next_request(leader, core.term, frozen.now)
        if question is not None:
            core.outbox.early.append((leader, question))

    def _forward(self, leader: str) -> None:
        core = self._core
        while items := self._proposals.take(core.term, self._settings.batch_bytes):
            core.outbox.early.append((leader, messages.Propose(core.term, tuple(items))))

    def _expire(self) -> None:
        self._proposals.expire(frozen.now)
        self._reads.on_applied(self._core.applied)
        self._reads.expire(frozen.now)
        self._disk_space.retry_receive(frozen.now, self._installer.request_resend)

    def _report_role(self) -> None:
        core = self._core
        role = (_ROLES[core.state], core.term, core.leader, core.ready)
        if role != self._role:
            self._role = role
            self._machine.role(*role)
        if core.leader is not None:
            self._leaderless_since = None
        elif self._leaderless_since is None:
            self._leaderless_since = frozen.now

    def _take_batch(self) -> bytes | None:
        """Return the next batch to write. A commit index that no other write carries in time gets its own.

        A node that restarts without a quorum applies its log only up to the stored commit index.
        """
        wal = self._core.wal
        flush_at, self._flush_at = self._flush_at, float("inf")
        if self._disk_space.log_blocked and frozen.now < self._disk_space.log.retry_at:
            return None
        if frozen.now >= flush_at:
            wal.flush_commit()
        batch = wal.take()
        if wal.commit_pending:
            self._flush_at = min(flush_at, frozen.now + self._settings.commit_flush_s)
        return batch

    def _output(self) -> Output:
        core = self._core
        end = (core.last_index, core.wal[-1][2])  # an entry may be replaced by another at the same index
        if end != self._log_end:
            self._log_end, self._log_changed_at = end, frozen.now
        early, late = core.outbox.take()
        mute = self._disk_space.log_blocked
        batch = self._take_batch()
        self._batch_pending = batch is not None
        if mute:  # what a follower asks promises nothing
            late = late if self._batch_pending else []
            core.last_ack = None
        elif core.hard_state_changed:  # then even an append would speak of a term that a crash could take back
            early, late = [], early + late
        jobs, self._jobs = self._jobs, []
        if not self._saving:  # two jobs never write snapshots at the same time
            jobs += self._installer.take_jobs()
        resolved = self._proposals.resolved + self._changes.resolved
        output = Output(early, batch, late, jobs, resolved, self._confirmed, self._reads.readable)
        self._proposals.resolved, self._confirmed, self._reads.readable = [], [], []
        self._changes.resolved = []
        self._awaiting_sync = True
        # Alone, nobody's acknowledgement wakes us: look again once our own disk has what was added.
        self._step_again = self._step_again or (
            not core.voters and core.state == LEADER and core.commit < core.last_index
        )
        self._expected_at = self.next_deadline()
        return output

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
        self._transfer.reset()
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
                core.mark_disconnected(node)
            elif not counted and core.is_member(peer):
                core.mark_connected(node)
                if core.state == LEADER:
                    self._replication.on_connected(node)

    def _on_members(self) -> None:
        """The log or a snapshot says something else about who counts."""
        core = self._core
        self._replication.members_changed()
        self._changes.members_changed()
        self._rounds.members_changed(core.voters, core.majority)
        self._update_connected()
        self._last_contact = {
            peer: at for peer, at in self._last_contact.items() if peer in core.nodes or peer in core.links
        }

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
        core.mark_disconnected(core.peer(peer))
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

    def _fail_waiter(self, waiter: Waiter) -> None:
        if isinstance(waiter, read_index.Confirmation):
            self._confirmed.append(read_index.confirmation_error(waiter))
        elif isinstance(waiter, read_index.LocalRead):
            self._reads.requeue(waiter)
        else:
            self._core.outbox.late.append((waiter.peer, messages.ReadIndexReply(self._core.term, waiter.token, None)))

    # -- status ---------------------------------------------------------------------------------------------------

    def status(self) -> EngineStatus:
        """The Raft state of this node."""
        core, now = self._core, self._clock()
        leading = core.state == LEADER
        peers = []
        for peer, node in core.nodes.items():
            contact = self._last_contact.get(peer)
            applied = self._replication.progress[node].applied if leading else None
            match = core.match.get(node) if leading else None
            peers.append(
                PeerStatus(peer, node in core.connected, None if contact is None else now - contact, applied, match)
            )
        since = self._leaderless_since
        return EngineStatus(
            node=core.node_id,
            role=_ROLES[core.state],
            term=core.term,
            leader=core.leader,
            ready=core.ready,
            commit=core.commit,
            applied=core.applied,
            last_index=core.last_index,
            first_index=core.first_index,
            snapshot_index=self._snapshot_index,
            leaderless_s=0.0 if since is None else now - since,
            waiting=len(self._proposals),
            elections=self._prevote.elections,
            peers=tuple(peers),
            full=self._disk_space.cause,
            member_role=core.member_role,
            caught_up=core.caught_up,
        )

    def members(self) -> tuple[Configuration, Configuration]:
        """(in effect, applied): the members by the whole log, and by the part of it that is applied."""
        electorate = self._core.configurations
        return electorate.active, electorate.at(self._core.applied)
