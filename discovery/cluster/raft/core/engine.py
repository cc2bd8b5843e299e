"""The Raft engine of one node: events go in and :class:`Output` comes out. No I/O.

The driver calls :meth:`Engine.step` once per wake-up; each call is a *pass* (see
:mod:`discovery.cluster.raft.protocol.types`). The order within a pass is fixed, and each step depends on the previous
one:

1. Deliver the queued events in order. The log is durable at this point, unless the disk is full.
2. Pre-vote. An expired election deadline starts an attempt. A successful attempt lets PySyncObj campaign.
3. Run PySyncObj's tick: campaign, advance the commit index (the leader counts itself only up to its last sync), step
   down without a quorum, apply committed entries, and pack queued commands into new entries.
4. Handle confirmation rounds, reads, snapshots and forwarding.
5. Return the output. Appends may be sent before the sync because their term is already durable. Votes and
   acknowledgments must wait for the sync.

No pass runs during a sync. Only :meth:`Engine.step_rounds` does, which confirms leadership without touching the log.

``early`` messages are sent before the sync, and ``late`` messages after it. A *round* is a numbered heartbeat that
confirms leadership (:mod:`.read_index`). A *token* is the caller's handle for a result. An *incarnation* is the random
id of a node's data directory. Hazard numbers refer to ``docs/internals/raft.md``.
"""

from collections.abc import Callable, Hashable, Sequence
from random import Random
from typing import Any, Final

from discovery.base import feature_levels
from discovery.base.errors import DiskFull
from discovery.cluster.raft.core import read_index, syncobj_patch
from discovery.cluster.raft.core.conf_change import ConfChanges, LeadershipTransfer
from discovery.cluster.raft.core.currency import Currency
from discovery.cluster.raft.core.disk_full import DiskFullHandler
from discovery.cluster.raft.core.disk_space import DiskSpace
from discovery.cluster.raft.core.install_snapshot import SnapshotInstaller, reconcile, release_covered_entries
from discovery.cluster.raft.core.prevote import PreVoter
from discovery.cluster.raft.core.proposals import NO_LEADER, ForwardedProposals, Proposals
from discovery.cluster.raft.core.read_index import Waiter
from discovery.cluster.raft.core.replication import Replication
from discovery.cluster.raft.core.reverted_disk import RevertedDiskGuard
from discovery.cluster.raft.core.syncobj import CANDIDATE, FOLLOWER, LEADER, Core
from discovery.cluster.raft.core.syncobj_patch import frozen
from discovery.cluster.raft.protocol import entries, messages
from discovery.cluster.raft.protocol.configuration import (
    Change,
    Configuration,
    ConfigurationHistory,
    Member,
    initial_configuration,
)
from discovery.cluster.raft.protocol.types import (
    EngineStatus,
    InstallSnapshot,
    Job,
    Log,
    Machine,
    Output,
    PeerStatus,
    RaftSettings,
    Role,
    SaveSnapshot,
    SnapshotFile,
    SnapshotStore,
    load_snapshot,
)

_ROLES: Final[dict[int, Role]] = {FOLLOWER: "follower", CANDIDATE: "candidate", LEADER: "leader"}
_EPSILON_S: Final = 1e-4
"""Added to timers, because PySyncObj treats a deadline as expired only when the clock is strictly past it."""
_APPLY_MAX: Final = 10_000
"""Limit on commands applied per pass, so that a node that is far behind still responds to its peers."""
_LARGE_ENTRY_BYTES: Final = 16 * 1024  # the eviction of 800 leases, which takes about 10 ms to apply
_STOP_SNAPSHOT_FRACTION: Final = 1 / 8
"""The part of the snapshot interval from which a stopping node saves more replay time than a snapshot takes."""
_NOT_CONFIRMED: Final = "no leader confirmed in time that this node is current"
_MEMBER_ONLY_MESSAGES: Final = (
    messages.NextIndex,
    messages.ResponseVote,
    messages.PreVoteResponse,
    messages.SnapshotAck,
)
"""Responses that count toward a quorum. Only members may send them (hazard 22); requests may come from any peer."""


class Engine:
    """The Raft state and event handlers of one node. The constructor blocks, and may raise CorruptData.

    Args:
        members: the initial configuration; tests may give ``peers`` instead. The snapshot and log take precedence.
        level: the highest feature level that this node supports.
        clock: returns monotonic seconds; all deadlines refer to it.
        random: must be seeded differently in each process, because it also generates the process id in wire ids.
    """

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
        settings: RaftSettings | None = None,
        core_class: type[Core] = Core,
        incarnation: str = "",
        members: Configuration | None = None,
        level: int = feature_levels.LEVEL,
    ) -> None:
        syncobj_patch.verify_source()
        settings = settings or RaftSettings()
        self._settings = settings
        self._clock = clock
        self._wall_ms = wall_ms
        self._random = random
        self._machine = machine
        self._snapshots = snapshots
        self.before_round: Callable[[], None] | None = None
        self.send_now: Callable[[list[tuple[str, messages.RaftMessage]]], None] | None = None
        self._freeze_time()
        self._init_pass_state()

        seed = members or initial_configuration({node: Member("", "") for node in (node_id, *peers)})
        configurations = ConfigurationHistory(seed, level)
        snapshot = snapshots.latest()
        reconcile(wal, snapshot)
        if snapshot is not None:
            release_covered_entries(wal, snapshot.index, settings.startup_retained_bytes)
        core = core_class(node_id, incarnation, configurations, wal, settings)
        self._core = core
        self._installer = SnapshotInstaller(core, snapshots)
        self._snapshot_index = 1
        self._applied_term = 0
        self._restore(snapshot)
        bytes_since_snapshot = sum(len(command) for command, index, _ in wal[:] if index > self._snapshot_index)
        self._bytes_at_snapshot = wal.bytes_written - bytes_since_snapshot
        self._log_end = (core.last_index, core.last_term)

        process_id = random.getrandbits(64)  # tells this process's requests from those before a restart
        self._proposals = Proposals(process_id.to_bytes(8, "big"), settings)
        self._forwarded = ForwardedProposals(settings)
        self._replication = Replication(core, snapshots, settings)
        self._currency = Currency(core, settings, process_id)
        self._guard = RevertedDiskGuard(core, self._currency, settings)
        self._prevote = PreVoter(core, settings, self._guard)
        self._disk_space = DiskSpace()
        self._disk_full = DiskFullHandler(self._disk_space, core, self._prevote, self._proposals)
        self._rounds = read_index.ConfirmationRounds(core.majority)
        self._reads = read_index.PendingReads(process_id >> 16)
        self._changes = ConfChanges(core, settings, self._stamped)
        self._transfer = LeadershipTransfer(core, settings)
        self._handlers = self._message_handlers()
        self._start_core()

    def _init_pass_state(self) -> None:
        """Initialize what one pass leaves for the next. None of it is stored."""
        self._inbox: list[tuple[Callable[..., None], tuple[Any, ...]]] = []  # handlers and their arguments
        self._inbox_scanned = 0  # the number of events that `step_rounds` has read
        self._step_again = True  # the next pass is due at once
        self._awaiting_sync = False
        self._batch_pending = False
        self._timer_at = float("inf")
        self._expected_at = float("inf")  # a pass that starts much later shows that the process has stalled
        self._flush_at = float("inf")  # when the commit index gets a batch of its own

        self._role: tuple[Role, int, str | None, bool] | None = None  # as last reported to the state machine
        self._leaderless_since: float | None = frozen.now
        self._last_contact: dict[str, float] = {}
        self._log_clock = entries.LogClock(0, frozen.now)
        self._log_changed_at = frozen.now

        self._saving = False
        self._stopping = False
        self._jobs: list[Job] = []

        self._confirmed: list[tuple[Hashable, int | Exception]] = []
        self._last_round = (0, 0)  # term and number
        self._echo_due = False  # a follower has seen a round that it has not responded to
        self._rounds_until = float("-inf")  # rounds advance during the current sync until this time

    def _start_core(self) -> None:
        """Set the core's callbacks. A sole voter campaigns in the first pass."""
        core = self._core
        core.on_elected = self._on_elected
        core.on_deposed = self._on_deposed
        core.on_members = self._on_members
        core.on_pack = self._on_pack
        core.on_apply = self._on_apply
        if not core.voters:
            core.election_deadline = frozen.now

    def _restore(self, snapshot: SnapshotFile | None) -> None:
        """Load the snapshot, if there is one, and rebuild the configuration from it and the log."""
        core = self._core
        if snapshot is not None:
            members, state = load_snapshot(snapshot, self._machine, core.configurations.known_level)
            self._machine.install(state)
            self._installer.advance_to(snapshot.index, snapshot.term, members)
            self._snapshot_index = snapshot.index
            self._applied_term = snapshot.term
        else:
            core.configurations.rebuild(None, core.wal, 0)
            core.members_changed()

    def _message_handlers(self) -> dict[type, Callable[[str, Any], None]]:
        core = self._core
        return {
            messages.AppendEntries: self._on_append,
            messages.NextIndex: self._on_next_index,
            messages.RequestVote: self._on_request_vote,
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
            messages.Reminder: self._guard.on_reminder,
        }

    # -- events: queued until the next pass -----------------------------------------------------------------------

    def receive(self, peer: str, message: messages.RaftMessage) -> bool:
        """Accept a message that arrived on the peer's current connection, and return whether it needs a pass."""
        if isinstance(message, messages.NextIndex) and not self._inbox and self._is_surplus(peer, message):
            self._freeze_time()
            self._deliver(peer, message)
            return False
        self._inbox.append((self._deliver, (peer, message)))
        return True

    def _is_surplus(self, peer: str, message: messages.NextIndex) -> bool:
        """Return whether a response comes after those of a majority, so that the leader only has to record it."""
        core = self._core
        if message.term != core.term or core.state != LEADER or peer not in core.voters:
            return False
        may_advance_commit = message.next > core.commit + 1
        if may_advance_commit or message.reset:
            return False
        if self._rounds.awaits(message.round) or self._transfer.active:
            return False
        return core.next[core.nodes[peer]] > core.last_index  # nothing is left to send to the peer

    def connected(self, peer: str, incarnation: str = "") -> None:
        """Queue a new connection to a node of this cluster. It must lose no message: a dropped frame ends it.

        The node counts as a member only if ``incarnation``, that of its data directory, matches the configuration.
        """
        self._inbox.append((self._on_connected, (peer, incarnation)))

    def empty_node_connected(self, peer: str, incarnation: str) -> None:
        """Queue a connection to a node with an empty data directory; valid until it disconnects or joins."""
        self._inbox.append((self._on_empty_node_connected, (peer, incarnation)))

    def level_announced(self, peer: str, level: int) -> None:
        """Record the highest feature level that a peer supports. A rise above the floor needs that of all members."""
        self._inbox.append((self._on_level_announced, (peer, level)))

    def removal_reported(self, index: int) -> None:
        """Record that other nodes applied a configuration at ``index`` that excludes this node."""
        self._inbox.append((self._on_removal_reported, (index,)))

    def change(self, token: Hashable, change: Change) -> None:
        """Request a membership change (leader only). The result appears in ``Output.resolved``."""
        self._inbox.append((self._changes.submit, (token, change)))

    def disconnected(self, peer: str, closed_by_peer: bool = True) -> None:
        """Queue a lost connection. If the peer closed it, its process may be dead."""
        self._inbox.append((self._on_disconnected, (peer, closed_by_peer)))

    def propose(
        self, token: Hashable, command: bytes, deadline: float, term: int | None = None, send_by: float = float("inf")
    ) -> None:
        """Replicate a command of at most COMMAND_BYTES_MAX. The result appears in ``Output.resolved`` under ``token``.

        Args:
            deadline: the ``clock`` time at which it fails with OutcomeUnknown, or NotApplied if that is certain.
            send_by: the ``clock`` time after which it is no longer sent to a leader.
            term: binds the command to this node's leadership of that term. It is never forwarded, and any change of
                role or term fails it with NotApplied.
        """
        self._proposals.submit(token, command, deadline, term, send_by)
        self._step_again = True

    def confirm(self, token: Hashable) -> None:
        """Confirm leadership with a round that starts after this call. The result appears in ``Output.confirmed``."""
        self._rounds.enqueue(read_index.Confirmation(token))
        self._step_again = True

    def read_index(self, token: Hashable, deadline: float) -> None:
        """Start a linearizable read. It appears in ``Output.readable`` once all earlier writes are applied here."""
        self._reads.enqueue(token, deadline)
        self._step_again = True

    def transfer(self, peer: str) -> None:
        """Transfer leadership to ``peer`` (leader only). The attempt times out after ``transfer_s``."""
        self._inbox.append((self._transfer.start, (peer,)))

    def prepare_stop(self) -> None:
        """Make the next pass write the commit index, and start a snapshot if that shortens the next start."""
        self._stopping = True
        self._inbox.append((self._core.wal.flush_commit, ()))

    def request_batch(self) -> None:
        """Make the next pass write a batch, even if nothing has changed."""
        self._inbox.append((self._core.wal.request_batch, ()))

    def applied_state(self) -> SaveSnapshot:
        """Return a job that saves the applied state. Pass its result to :meth:`job_done`."""
        core = self._core
        self._bytes_at_snapshot = core.wal.bytes_written
        members = core.configurations.at(core.applied)
        return SaveSnapshot(core.applied, core.term_at(core.applied), self._machine.snapshot(), members)

    def job_done(self, job: Job, result: Any) -> None:
        """Queue the result of a job: its return value, CorruptData or DiskFull."""
        self._inbox.append((self._on_job_done, (job, result)))

    # -- the pass -------------------------------------------------------------------------------------------------

    def step(self) -> Output:
        """Run one pass.

        Raises:
            RuntimeError: the previous pass was not followed by :meth:`synced` or :meth:`sync_failed`.
            CorruptData: the state is impossible under the protocol; the process must exit.
        """
        if self._awaiting_sync:
            raise RuntimeError("step() was called before the previous pass was synced")

        core = self._core
        self._freeze_time()
        self._disk_space.expire(frozen.now)
        if not self._disk_space.log_blocked:
            core.durable = core.last_index
        core.wal.hard_state_changed = False
        self._step_again = False
        self._disk_full.begin_pass()
        if frozen.now > self._expected_at + self._settings.stall_s:
            self._prevote.on_stall(frozen.now - self._expected_at)

        inbox = self._inbox
        self._inbox = []
        self._inbox_scanned = 0
        for handle, arguments in inbox:
            handle(*arguments)
        self._proposals.drop_bound(core.term if core.state == LEADER else None)

        self._prevote.tick()
        core.tick()
        if self._disk_space.cause:
            self._disk_full.reject_writes()
            self._disk_space.retry_receive(frozen.now, self._installer.request_resend)

        if core.state == LEADER:
            self._leader_step()
        else:
            self._follower_step()
        self._snapshot_if_due()
        self._currency.advance()
        self._expire()
        self._report_role()
        return self._output()

    def step_rounds(self) -> Output | None:
        """Advance confirmation rounds while the last batch is being synced. Return ``None`` if there is nothing to do.

        The queued messages are only read, and the next pass still handles them. The term, vote, role, configuration,
        log and commit index do not change. See "Rounds during a sync" in ``docs/internals/raft.md``.
        """
        core = self._core
        leading = core.state == LEADER
        is_idle_leader = leading and not self._rounds.pending
        if is_idle_leader or self._clock() >= self._rounds_until:
            return None

        self._freeze_time()
        events = self._inbox[self._inbox_scanned :]
        self._inbox_scanned = len(self._inbox)
        for handle, arguments in events:
            if handle == self._deliver:
                self._scan_for_round(*arguments)

        if leading:
            self._advance_rounds()
            self._replication.send_round()
            self._reads.on_applied(core.applied)
        self._echo_round()

        early = core.outbox.early
        core.outbox.early = []
        output = Output(early, confirmed=self._confirmed, readable=self._reads.readable)
        self._confirmed = []
        self._reads.readable = []
        return output

    def _scan_for_round(self, peer: str, message: messages.RaftMessage) -> None:
        """Take the round number from a queued message of the current term."""
        core = self._core
        if message.term != core.term:
            return
        if isinstance(message, messages.NextIndex):
            if core.state == LEADER and peer in core.voters and core.is_member(peer):
                self._rounds.on_ack(peer, message.round)
        elif isinstance(message, messages.AppendEntries) and peer == core.leader:
            self._on_round(message.term, message.round)

    def _echo_round(self) -> None:
        """Respond to a new round ahead of the sync. The response acknowledges no entry and requests none."""
        core = self._core
        term, number = self._last_round
        if self._echo_due and core.leader is not None and term == core.term:
            echo = messages.NextIndex(
                term, core.commit + 1, reset=False, success=False, round=number, applied=core.applied
            )
            core.outbox.early.append((core.leader, echo))
        self._echo_due = False

    def synced(self) -> None:
        """Report that the batch of the last output is durable."""
        self._awaiting_sync = False
        self._rounds_until = float("-inf")
        if self._disk_space.log_blocked and self._batch_pending:
            self._disk_space.log_written()
            self._step_again = True

    def sync_failed(self, cause: str) -> None:
        """Report that the last batch was not written because the disk is full. Drop its ``late`` messages."""
        self._awaiting_sync = False
        self._rounds_until = float("-inf")
        self._core.last_ack = None
        self._disk_space.log.failed(cause, self._clock())
        self._reads.reset_request(None)  # the request may have been among the dropped messages
        self._step_again = True

    def next_deadline(self) -> float:
        """Return the ``clock`` time at which the next pass is due if no event arrives; ``inf`` means never."""
        return self._clock() if self._inbox or self._step_again else self._timer_at

    def _next_timer(self) -> float:
        core = self._core
        if core.state == LEADER:
            timer = min(core.next_append + _EPSILON_S, self._replication.announce_at, self._transfer.next_deadline())
        else:
            timer = core.election_deadline + _EPSILON_S
        if self._reads.waiting:
            timer = min(timer, self._reads.next_deadline(), self._reads.retry_at(frozen.now))
        if self._disk_space.cause:
            timer = min(timer, self._disk_space.next_deadline(frozen.now))
        return min(timer, self._flush_at, self._proposals.next_deadline())

    def _freeze_time(self) -> None:
        frozen.now = self._clock()
        frozen.rng = self._random

    def _leader_step(self) -> None:
        core = self._core
        read = self._reads.take_local()
        if read is not None:
            self._rounds.enqueue(read)
        if self._rounds.pending:
            self._advance_rounds()
        self._transfer.tick()
        if not self._transfer.active:
            self._changes.tick()
        self._changes.on_applied(core.applied)
        self._replication.send_all(due=core.append_due)
        core.append_due = False

    def _advance_rounds(self) -> None:
        # A leader confirms rounds only after the no-op of its term is applied. Until then its commit index may be
        # stale.
        if self._core.ready and self._rounds.start(self._core.commit):
            self._replication.start_round(self._rounds.number)
        while (completed_round := self._rounds.finish()) is not None:
            index, waiters = completed_round
            for waiter in waiters:
                self._complete_waiter(waiter, index)
            if not self._rounds.start(self._core.commit):
                return
            self._replication.start_round(self._rounds.number)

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
        if self._rounds.pending:
            for waiter in self._rounds.abort():
                self._fail_waiter(waiter)
        if not (self._proposals.has_queued or self._reads.waiting):
            return
        leader = core.leader
        if leader is None or leader not in core.links:
            return
        if self._proposals.has_queued:
            self._forward(leader)
        request = self._reads.next_request(leader, core.term, frozen.now)
        if request is not None:
            core.outbox.early.append((leader, request))

    def _forward(self, leader: str) -> None:
        core = self._core
        while items := self._proposals.take(core.term, self._settings.batch_bytes, frozen.now):
            core.outbox.early.append((leader, messages.Propose(core.term, tuple(items))))

    def _expire(self) -> None:
        self._proposals.expire(frozen.now, self._no_leader_reason)
        if self._reads.waiting:
            self._reads.on_applied(self._core.applied)
            self._reads.expire(frozen.now, lambda: self._no_leader_reason(_NOT_CONFIRMED))

    def _no_leader_reason(self, default: str = NO_LEADER) -> str:
        """Explain why no leader accepted a write or confirmed a read."""
        core = self._core
        if self._currency.is_lagging(frozen.now):
            return f"this node is {self._currency.stale_s(frozen.now):.0f} s behind the leader: use another node"
        if self._guard.reported_by and not self._currency.is_known:
            return "this node started from an older copy of its data, and has no leader: see `discovery status`"
        voters = len(core.configurations.active.voters())
        reachable = core.connected_voters()
        if core.member_role != "voter":
            reachable -= 1  # the count includes this node
        if 2 * reachable > voters:
            return default
        verb = "is" if reachable == 1 else "are"
        return f"no quorum: only {reachable} of {voters} voting nodes {verb} reachable"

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
        """Return the next batch to write. The commit index gets its own batch if no other write stores it in time.

        A node that restarts without a quorum applies its log only up to the stored commit index.
        """
        wal = self._core.wal
        flush_at = self._flush_at
        self._flush_at = float("inf")
        if self._disk_space.log_blocked and frozen.now < self._disk_space.log.retry_at:
            return None
        if frozen.now >= flush_at:
            wal.flush_commit()
        batch = wal.take()
        if wal.commit_pending:
            self._flush_at = min(flush_at, frozen.now + self._settings.commit_flush_s)
        return batch

    def _output(self) -> Output:
        """Collect the results of the pass, decide which messages must wait for the sync, and plan the next pass."""
        core = self._core
        _, last_index, last_term = core.wal.entries[-1]
        end = (last_index, last_term)  # an entry may be replaced by another at the same index
        if end != self._log_end:
            self._log_end = end
            self._log_changed_at = frozen.now

        log_blocked = self._disk_space.log_blocked
        batch = self._take_batch()
        self._batch_pending = batch is not None
        if self._batch_pending and not log_blocked and not core.wal.hard_state_changed:
            self._rounds_until = frozen.now + self._settings.sync_rounds_s
            self._echo_round()
        self._echo_due = False

        early, late = core.outbox.take()
        if log_blocked:  # the early messages are still sent: they are a follower's requests and promise nothing
            if not self._batch_pending:
                late = []
            core.last_ack = None
        elif core.wal.hard_state_changed:  # even an append would carry a term that a crash could undo
            late = early + late
            early = []

        jobs = self._jobs
        self._jobs = []
        if not self._saving:  # two jobs never write snapshots at the same time
            jobs += self._installer.take_jobs()
        resolved = self._proposals.resolved + self._changes.resolved
        output = Output(early, batch, late, jobs, resolved, self._confirmed, self._reads.readable)
        self._proposals.resolved = []
        self._confirmed = []
        self._reads.readable = []
        self._changes.resolved = []

        self._awaiting_sync = True
        # A sole voter receives no acknowledgment that would wake it, so it needs another pass after its own sync.
        if not core.voters and core.state == LEADER and core.commit < core.last_index:
            self._step_again = True
        self._timer_at = self._next_timer()
        self._expected_at = self.next_deadline()
        return output

    # -- callbacks from the core ------------------------------------------------------------------------------------

    def _on_elected(self) -> None:
        core = self._core
        self._replication.on_elected()
        self._reads.reset_request(None)
        # Log time continues from the last entry that has one, so that it never decreases.
        times_ms = (entries.time_of(command) for command, _, _ in reversed(core.wal[:]))
        previous_ms = next((time_ms for time_ms in times_ms if time_ms), 0)
        self._log_clock = entries.LogClock(max(previous_ms, self._machine.time_ms), self._log_changed_at)

    def _on_deposed(self) -> None:
        """Refuse forwarded commands and drop those bound to this term: none may outlive the leadership (hazard 17)."""
        self._guard.note_followers()
        self._transfer.reset()
        self._changes.on_deposed()
        for waiter in self._rounds.abort():
            self._fail_waiter(waiter)
        for peer, ids in self._forwarded.clear().items():
            self._core.outbox.late.append((peer, messages.ProposeRefused(self._core.term, tuple(ids))))
        self._proposals.drop_bound(None)

    def _on_pack(self) -> None:
        """Pack queued commands into a few size-limited entries that share one batch (group commit)."""
        core = self._core
        proposals = self._proposals
        forwarded = self._forwarded
        if not (proposals.has_queued or len(forwarded)) or self._transfer.active:
            return
        if core.configurations.active.level < feature_levels.FLOOR:
            return  # the commands wait for the entry that raises the level, so that they are applied under its rules
        budget = self._settings.window_bytes
        entry_limit = self._settings.entry_bytes - 64 * 1024
        while budget > 0 and (proposals.has_queued or len(forwarded)):
            items = forwarded.take(entry_limit // 2)  # leave room for this node's own commands
            used_bytes = sum(len(command) + entries.ITEM_BYTES for _, command in items) if items else 0
            self._append_packed(items + proposals.take(core.term, entry_limit - used_bytes, frozen.now))
            if items:  # a follower's client waits until that follower learns of the commit
                self._replication.announce_promptly(core.last_index)
            budget -= entry_limit
        if not self._step_again:
            self._step_again = proposals.has_queued or len(forwarded) > 0

    def _append_packed(self, items: list[messages.Item]) -> None:
        core = self._core
        entry_limit = self._settings.entry_bytes
        start = size = 0
        for position, (_, command) in enumerate(items):
            item_bytes = len(command) + entries.ITEM_BYTES
            size += item_bytes
            if size > entry_limit:
                core.wal.add(self._stamped(items[start:position]), core.last_index + 1, core.term)
                start = position
                size = item_bytes
        if items:
            core.wal.add(self._stamped(items[start:]), core.last_index + 1, core.term)

    def _stamped(self, items: list[messages.Item]) -> bytes:
        """Return a regular entry with the current log time and the wall clock."""
        wall_ms = self._wall_ms()
        return entries.pack(self._log_clock.stamp(frozen.now, wall_ms), items, wall_ms)

    def _on_apply(self) -> None:
        """Apply committed entries. After about ``_APPLY_MAX`` commands, leave the rest to the next pass."""
        core = self._core
        count = 0
        while core.applied < core.commit and count < _APPLY_MAX:
            index = core.applied + 1
            entry = core.wal.entries[index - core.first_index]
            payload, _, term = entry
            if len(payload) > _LARGE_ENTRY_BYTES and core.state == LEADER and self._replication.commit < index:
                self._announce_now()
            level = core.configurations.at(index).level
            if term > self._applied_term:
                self._applied_term = term
                self._proposals.on_term_applied(term)
            command_count = entries.apply_entry(entry, level, self._machine.apply, self._proposals.on_applied)
            count += 1 + command_count
            core.applied = index
        if core.applied < core.commit:
            self._step_again = True

    def _announce_now(self) -> None:
        """Send the commit index in the middle of a pass, so that all nodes apply a large entry at the same time."""
        core = self._core
        if self.send_now is not None and not core.wal.hard_state_changed:
            self._replication.announce_promptly(core.commit)
            self._replication.send_all(due=False)
            early = core.outbox.early
            core.outbox.early = []
            self.send_now(early)

    # -- messages -------------------------------------------------------------------------------------------------

    def _deliver(self, peer: str, message: messages.RaftMessage) -> None:
        core = self._core
        if peer not in core.links:
            return
        if type(message) in _MEMBER_ONLY_MESSAGES and not core.is_member(peer):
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
            if items := self._proposals.resend(core.term, frozen.now):
                core.outbox.early += [(peer, messages.Propose(core.term, part)) for part in self._split_items(items)]
        elif core.leader is None and core.leader_contact_at < 0 and core.connected_voters() >= core.majority:
            self._prevote.start_soon()  # no leader was seen since startup: do not wait for a full election timeout

    def _update_connected(self) -> None:
        """Mark exactly those linked peers as connected that are members of the active configuration."""
        core = self._core
        for peer in core.links:
            node = core.nodes.get(peer)
            is_connected = node is not None and node in core.connected
            if is_connected and not core.is_member(peer):
                core.mark_disconnected(node)
            elif not is_connected and core.is_member(peer):
                core.mark_connected(node)
                self._guard.remind(peer)
                if core.state == LEADER:
                    self._replication.on_connected(node)

    def _on_members(self) -> None:
        """Propagate a change of the active configuration."""
        core = self._core
        self._replication.members_changed()
        self._changes.members_changed()
        self._currency.members_changed()
        self._guard.members_changed()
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
            _, command = item
            size += len(command) + entries.ITEM_BYTES
        return [tuple(part) for part in parts]

    def _on_disconnected(self, peer: str, closed_by_peer: bool) -> None:
        core = self._core
        self._changes.empty_nodes.pop(peer, None)
        if core.state == LEADER:
            self._guard.note_followers()
        if core.links.pop(peer, None) is None:
            return
        core.mark_disconnected(core.peer(peer))
        self._reads.reset_request(peer)
        if core.state != LEADER and core.leader == peer and closed_by_peer:
            # A closed connection is the fastest sign of a killed process. If the leader is alive after all, the nodes
            # that still receive its heartbeats reject the pre-vote.
            core.leader_contact_at = float("-inf")
            self._prevote.start_soon()

    def _on_append(self, peer: str, message: messages.AppendEntries) -> None:
        self._on_leader_contact(peer, message.term, message.round)
        if message.term == self._core.term:
            self._currency.ask(peer)
            self._guard.note_held(peer, message.commit)
        if self._disk_space.log_blocked:
            self._disk_full.on_append(peer, message)
        else:
            self._core.on_append(peer, message)

    def _on_leader_contact(self, peer: str, term: int, number: int) -> None:
        """Cancel pre-votes, and redirect reads to a new leader."""
        core = self._core
        if term < core.term:
            return
        self._prevote.cancel()
        if core.leader != peer:
            self._reads.reset_request(None)
        self._on_round(term, number)

    def _on_round(self, term: int, number: int) -> None:
        """Record the round number of an append, and call ``before_round`` if it is new."""
        if self._last_round < (term, number):
            self._last_round = (term, number)
            self._echo_due = number > 0
            if self.before_round is not None and number:
                self.before_round()

    def _on_next_index(self, peer: str, message: messages.NextIndex) -> None:
        core = self._core
        if core.on_next_index(peer, message):
            self._replication.on_next_index(core.nodes[peer], message)
            self._currency.on_response(peer)
            if peer in core.voters:  # a learner does not vote, so it cannot rule out another leader
                self._rounds.on_ack(peer, message.round)

    def _on_request_vote(self, peer: str, message: messages.RequestVote) -> None:
        if self._guard.may_vote:
            self._core.on_request_vote(peer, message)

    def _on_propose(self, peer: str, message: messages.Propose) -> None:
        """Accept forwarded commands only as the leader of exactly the term they were sent to (hazard 24)."""
        core = self._core
        if core.state != LEADER or message.term != core.term:
            ids = tuple(wire_id for wire_id, _ in message.items)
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
            core.send_next_index(peer, round_number=0, next_index=core.commit + 1, success=False)
            return
        self._prevote.cancel()
        core.follow(peer)

        if self._disk_space.log_blocked:
            self._on_chunk_dropped(peer, message, self._disk_space.cause)
            core.forget_leader(peer, core.term)
            return
        if self._disk_space.receive.cause and message.offset and not self._installer.receiving:
            return  # this chunk was already in flight when the disk filled up
        self._installer.on_chunk(peer, message)

    def _on_chunk_dropped(self, peer: str, message: messages.SnapshotChunk, cause: str) -> None:
        if message.index <= self._core.applied:
            return  # this snapshot is not needed
        self._disk_space.receive_failed(cause, frozen.now)
        self._installer.abort(peer, message.index, message.size)

    def _on_snapshot_ack(self, peer: str, message: messages.SnapshotAck) -> None:
        core = self._core
        if core.state == LEADER and message.term == core.term:
            self._replication.on_ack(core.nodes[peer], message)

    def _on_read_index(self, peer: str, message: messages.ReadIndex) -> None:
        core = self._core
        waiter = read_index.RemoteRead(peer, message.token)
        if core.state != LEADER or message.term != core.term:
            self._fail_waiter(waiter)
        elif core.ready and core.majority <= 2 and peer in core.voters and core.is_member(peer):
            # The request shows that its sender was in this term after the read started, just as an echo would.
            # The sender and this node are a majority, so no round is needed.
            self._replication.announce_promptly(core.commit)
            self._complete_waiter(waiter, core.commit)
        else:
            self._rounds.enqueue(waiter)

    def _on_read_reply(self, peer: str, message: messages.ReadIndexReply) -> None:
        self._currency.on_reply(message)
        term = self._reads.on_reply(message, frozen.now)
        if term:
            self._core.forget_leader(peer, term)

    def _on_campaign(self, peer: str, message: messages.Campaign) -> None:
        self._transfer.on_campaign(peer, message, self._prevote.take_over)

    # -- snapshots ------------------------------------------------------------------------------------------------

    def _snapshot_if_due(self) -> None:
        core = self._core
        retry = self._disk_space.save
        if self._saving or self._installer.installing or core.applied <= self._snapshot_index:
            return
        is_needed = bool(retry.cause) or self._snapshot_threshold_reached()
        if not is_needed or frozen.now < retry.retry_at:
            return
        if core.configurations.at(core.applied).level < feature_levels.FLOOR:
            return  # the older release must be able to take its data directory back
        self._saving = True
        self._jobs.append(self.applied_state())

    def _snapshot_threshold_reached(self) -> bool:
        """Require as many log bytes as the last snapshot had, so that snapshot cost stays proportional to writes."""
        written = self._core.wal.bytes_written - self._bytes_at_snapshot
        if written < self._settings.snapshot_bytes and not self._stopping:
            return False
        latest = self._snapshots.latest()
        interval = max(self._settings.snapshot_bytes, 0 if latest is None else latest.size)
        if self._stopping and not self._disk_space.cause:
            return written >= interval * _STOP_SNAPSHOT_FRACTION
        return written >= interval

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
            core = self._core
            core.wal.compact(index)
            # For a follower that lacks entries from before the previous snapshot, the new snapshot is less to send.
            core.wal.deleteEntriesTo(max(0, self._snapshot_index - core.first_index))
            core.configurations.compact(index)
            self._snapshot_index = index

    def _install(self, job: InstallSnapshot, members: Configuration | None, state: Any) -> None:
        """Install a snapshot that is newer than the applied state (hazard 18).

        Commands that it may contain fail with OutcomeUnknown.
        """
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
        """Return the Raft state of this node."""
        core = self._core
        now = self._clock()
        leading = core.state == LEADER
        peers = []
        for peer, node in core.nodes.items():
            contact = self._last_contact.get(peer)
            applied = self._replication.progress[node].applied if leading else None
            match = core.match.get(node) if leading else None
            silent_s = None if contact is None else now - contact
            peers.append(PeerStatus(peer, node in core.connected, silent_s, applied, match))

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
            caught_up=self._currency.is_known,
            stale_s=self._currency.stale_s(now),
            lagging=self._currency.is_lagging(now),
            reverted_by=self._guard.reported_by,
        )

    def members(self) -> tuple[Configuration, Configuration]:
        """Return the active configuration (the newest in the log) and the applied one."""
        configurations = self._core.configurations
        return configurations.active, configurations.at(self._core.applied)
