"""The PySyncObj subclass. This is the only module that uses the library's private names.

PySyncObj provides the order of a tick, elections and voting, the commit rule, and the leader's step-down without a
quorum. This subclass replaces the rest. Hazard numbers refer to ``docs/internals/raft.md``.

* Term and vote are stored in the write-ahead log (hazards 1-3).
* Each voter is counted once per term (hazard 11).
* Every message carries a term, and a higher term is always adopted (hazards 10 and 16).
* The follower handles AppendEntries as the Raft paper specifies (hazards 9, 12 and 21).
* The leader ignores stale acknowledgments and resets (hazards 10, 18 and 22).
* The engine applies entries (hazard 13) and handles snapshots (hazards 8 and 19).

``_SyncObj__name`` is Python's mangled spelling of the base class's ``__name``. Defining it here overrides it in the
base class too. A property intercepts every assignment that the base class makes, so none can be missed.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable
from typing import Any, Final

from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.node import Node

from discovery.errors import CorruptData
from discovery.raft.core.syncobj_patch import NoPoller, Outbox, frozen
from discovery.raft.protocol.configuration import ConfigurationHistory, MemberRole
from discovery.raft.protocol.entries import NO_OP
from discovery.raft.protocol.messages import AppendEntries, Entry, NextIndex, RequestVote, ResponseVote
from discovery.raft.protocol.types import Log, Settings

FOLLOWER: Final = 0
CANDIDATE: Final = 1
LEADER: Final = 2
_NEVER: Final = 10**9


def syncobj_conf(settings: Settings) -> SyncObjConf:
    """PySyncObj's configuration: no thread, no files, no pickled membership, our times."""
    return SyncObjConf(
        autoTick=False,
        appendEntriesUseBatch=True,
        commandsWaitLeader=False,
        raftMinTimeout=settings.election_min_s,
        raftMaxTimeout=settings.election_max_s,
        appendEntriesPeriod=settings.append_period_s,
        leaderFallbackTimeout=settings.fallback_s,
        connectionTimeout=10 * settings.election_max_s,
        appendEntriesBatchSizeBytes=settings.batch_bytes,
        logCompactionMinEntries=_NEVER,
        logCompactionMinTime=_NEVER,
        dynamicMembershipChange=False,
        journalFile=None,
        fullDumpFile=None,
    )


class Peer(Node):  # type: ignore[misc]
    """A member. Its hash is the same in every process, so that sets of members are walked in one order (simulation)."""

    def __init__(self, id: str) -> None:
        super().__init__(id)
        self._hash = zlib.crc32(id.encode())

    def __hash__(self) -> int:
        return self._hash


class Core(SyncObj):  # type: ignore[misc]
    """One member's Raft state. Time is :data:`.seam.instant`, frozen for a pass; messages gather in :attr:`outbox`.

    The owner sets :attr:`on_elected`, :attr:`on_deposed`, :attr:`on_members`, :attr:`on_pack` and :attr:`on_apply`
    before the first tick.

    PySyncObj's set of other nodes are the voters: its majorities are counted there. Learners are what it calls
    read-only nodes. :mod:`.configuration` says who is what.
    """

    def __init__(
        self, node_id: str, incarnation: str, electorate: ConfigurationHistory, wal: Log, settings: Settings
    ) -> None:
        if len(wal) == 0:
            wal.add(NO_OP, 1, 0)
        self.wal = wal
        self._initialized = (
            False  # until the base class has set its zeroes, hard state and commit index are not touched
        )
        self._commit = 1
        self._SyncObj__newAppendEntriesTime = 0.0
        self.hard_state_changed = False
        """Whether term or vote moved since this flag was cleared: then nothing may be sent before the sync."""
        self.durable = 0
        """Last log index known to be on the disk; the leader counts itself only up to here."""
        self.append_due = False
        self.last_ack: tuple[str, int, int, int] | None = None
        """The acknowledgement given last, (to whom, term, next, round); ``None`` when it may not have arrived."""
        self.suppress_ack_until = float("-inf")
        self.leader_contact_at = float("-inf")
        self.first_append: tuple[int, int] | None = None  # term and commit index of the first append since the start
        self.outbox = Outbox()
        self.node_id, self.incarnation, self.configurations = node_id, incarnation, electorate
        self.links: dict[str, str] = {}
        """Who has a stream to this node, with the incarnation of its data directory: members, and others (22)."""
        self.removed_at = 0
        """Index of the configuration by which, as others say, this node is no member any more."""
        self.nodes: dict[str, Node] = {peer: Peer(peer) for peer in electorate.active.members if peer != node_id}
        self.on_elected: Callable[[], None] = _noop
        self.on_members: Callable[[], None] = _noop
        self.on_deposed: Callable[[], None] = _noop
        self.on_pack: Callable[[], None] = _noop
        self.on_apply: Callable[[], None] = _noop
        super().__init__(Peer(node_id), [], syncobj_conf(settings), transport=self.outbox)
        self._poller = NoPoller()
        self._SyncObj__raftLog = wal
        self._initialized = True
        # Hazard 6: the hint may speak of entries that a crash took.
        self._commit = max(1, min(wal.getRaftCommitIndex(), self.last_index))
        self._votes: set[str] = set()
        self._discounted: set[Node] = set()
        self._update_voters()

    # -- members (hazards 15 and 22) --------------------------------------------------------------------------------

    def members_changed(self) -> None:
        """What snapshot and log say of the members moved: it is in effect at once, whether committed or not."""
        known, members = self.nodes, self.configurations.active.members
        self.nodes = {
            peer: known[peer] if peer in known and self._incarnations.get(peer) == member.incarnation else Peer(peer)
            for peer, member in members.items()
            if peer != self.node_id
        }
        for peer, node in known.items():
            if self.nodes.get(peer) is not node:  # removed, or the same id with another data directory: forget it
                self.connected.discard(node)
                self._discounted.discard(node)
                for table in (self.match, self.next, self.last_response):
                    table.pop(node, None)
        if self.state == LEADER:
            for node in self.nodes.values():
                if node not in self.match:
                    self.match[node], self.next[node] = 0, self.last_index + 1
                    self.last_response[node] = frozen.now
        self._update_voters()
        self.on_members()

    def _update_voters(self) -> None:
        active = self.configurations.active
        self._incarnations = {peer: member.incarnation for peer, member in active.members.items()}
        self.voters = active.voters() - {self.node_id}
        voting = {self.nodes[peer] for peer in self.voters}
        self._SyncObj__otherNodes = voting
        self._SyncObj__readonlyNodes = set(self.nodes.values()) - voting
        self.majority = (len(self.voters) + 1) // 2 + 1

    @property
    def member_role(self) -> MemberRole:
        """What this node is: by its own log, or by what others told of a later configuration."""
        active = self.configurations.active
        if self.removed_at > active.index:
            return "removed"
        return active.member_role(self.node_id, self.incarnation)

    def is_member(self, peer: str) -> bool:
        """Whether the peer, with the data directory it has, is in the configuration in effect."""
        return peer in self.nodes and self.links.get(peer) == self._incarnations[peer]

    def peer(self, peer: str) -> Node:
        """The peer, member or not."""
        return self.nodes.get(peer) or Peer(peer)

    def connected_voters(self) -> int:
        """Voters that this node can ask, itself included."""
        return len(self._SyncObj__otherNodes & self.connected) + 1

    def append_configuration(self, command: bytes) -> None:
        """Leader: change who counts; in effect from this very entry on."""
        index = self.last_index + 1
        self.wal.add(command, index, self.term)
        if self.configurations.on_append(command, index):
            self.members_changed()

    # -- hard state (hazards 1-3): every assignment in the base class passes through here ---------------------------

    @property
    def _SyncObj__raftCurrentTerm(self) -> int:
        return self.wal.term

    @_SyncObj__raftCurrentTerm.setter
    def _SyncObj__raftCurrentTerm(self, term: int) -> None:
        if not self._initialized or term == self.wal.term:
            return
        assert term > self.wal.term, "a term never falls"
        # A vote belongs to one term: both move in one batch, so no crash can pair a new term with an old vote.
        self.wal.term, self.wal.voted_for = term, None
        self._votes = set()
        self.hard_state_changed = True

    @property
    def _SyncObj__votedForNodeId(self) -> str | None:
        return self.wal.voted_for

    @_SyncObj__votedForNodeId.setter
    def _SyncObj__votedForNodeId(self, node_id: str | None) -> None:
        if self._initialized and node_id != self.wal.voted_for:
            self.wal.voted_for = node_id
            self.hard_state_changed = True

    @property
    def _SyncObj__raftCommitIndex(self) -> int:
        return self._commit

    @_SyncObj__raftCommitIndex.setter
    def _SyncObj__raftCommitIndex(self, index: int) -> None:
        """Never falls; at a leader never passes what its own disk holds.

        The base class counts the leader for every entry of its log, also one that it added in this very tick (the no-op
        of a cluster of one). Below the clamp the entry is on a majority of disks, if its term is the leader's own
        (Raft section 5.4.2); otherwise nothing may be concluded.
        """
        if not self._initialized:
            return
        if self._SyncObj__raftState == LEADER and index > self.durable:
            index = self.durable
            if index > self._commit and self.term_at(index) != self.term:
                return
        self._commit = max(self._commit, index)

    # -- plain views --------------------------------------------------------------------------------------------

    @property
    def term(self) -> int:
        """Current term."""
        return self.wal.term

    @property
    def commit(self) -> int:
        """Commit index."""
        return self._commit

    @property
    def state(self) -> int:
        """FOLLOWER, CANDIDATE or LEADER."""
        state: int = self._SyncObj__raftState
        return state

    @property
    def leader(self) -> str | None:
        """The leader this node follows (itself when it leads)."""
        node = self._SyncObj__raftLeader
        return None if node is None else node.id

    @property
    def applied(self) -> int:
        """Last applied index."""
        index: int = self._SyncObj__raftLastApplied
        return index

    @applied.setter
    def applied(self, index: int) -> None:
        self._SyncObj__raftLastApplied = index

    @property
    def ready(self) -> bool:
        """Leader, and the no-op of its own term is committed and applied: only now its state is the newest."""
        return self.state == LEADER and self.applied >= self._SyncObj__noopIDx

    @property
    def election_deadline(self) -> float:
        """When a follower begins to campaign."""
        deadline: float = self._SyncObj__raftElectionDeadline
        return deadline

    @election_deadline.setter
    def election_deadline(self, deadline: float) -> None:
        self._SyncObj__raftElectionDeadline = deadline

    @property
    def next_append(self) -> float:
        """When a leader sends its next heartbeat."""
        deadline: float = self._SyncObj__newAppendEntriesTime
        return deadline

    @property
    def connected(self) -> set[Node]:
        """Peers with a stream."""
        nodes: set[Node] = self._SyncObj__connectedNodes
        return nodes

    @property
    def match(self) -> dict[Node, int]:
        """Leader: last index verified and durable at each peer."""
        indices: dict[Node, int] = self._SyncObj__raftMatchIndex
        return indices

    @property
    def next(self) -> dict[Node, int]:
        """Leader: next index to send to each peer."""
        indices: dict[Node, int] = self._SyncObj__raftNextIndex
        return indices

    @property
    def last_response(self) -> dict[Node, float]:
        """Leader: when each peer last answered, or later by what :meth:`discount_stall` forgave."""
        times: dict[Node, float] = self._SyncObj__lastResponseTime
        return times

    def record_response(self, node: Node) -> None:
        """Leader: a peer answered just now."""
        self.last_response[node] = frozen.now
        self._discounted.discard(node)

    def discount_stall(self, late_s: float) -> None:
        """Forgive peers a silence of so long, in which this node could not hear.

        Once for each until it answers again: else a leader that is cut off, and whose every sync takes long, goes on
        for ever.
        """
        for node, at in self.last_response.items():
            if node not in self._discounted:
                self._discounted.add(node)
                self.last_response[node] = min(at + late_s, frozen.now)

    # -- log ----------------------------------------------------------------------------------------------------

    @property
    def first_index(self) -> int:
        """Index of the first entry in the log; its term is known, the ones before are gone."""
        index: int = self.wal[0][1]
        return index

    @property
    def last_index(self) -> int:
        """Index of the last entry."""
        index: int = self.wal[-1][1]
        return index

    @property
    def caught_up(self) -> bool:
        """Whether all is applied that was committed before the start.

        A new leader's commit index may be old (Raft section 8): an entry of its term must be applied too.
        """
        if self.first_append is None:
            return self.ready
        term, commit = self.first_append
        return self.applied >= commit and self.term_at(self.applied) >= term

    def term_at(self, index: int) -> int:
        """The term of an entry in the log."""
        term: int = self.wal[index - self.first_index][2]
        return term

    def entries_from(self, index: int, bytes_max: int) -> tuple[Entry, ...]:
        """Entries from ``index`` on, at least one, up to about ``bytes_max`` bytes."""
        position = index - self.first_index
        end, size = position, 0
        for end in range(position, len(self.wal)):
            size += len(self.wal[end][0])
            if size >= bytes_max:
                break
        return tuple(self.wal[position : end + 1])

    def truncate(self, index: int) -> None:
        """Remove entries from ``index`` on: only what is proven to differ from the leader's log comes here.

        Raises:
            CorruptData: something committed would be cut; no protocol step leads there, so this node's data or
            another's is
                damaged, and going on would lose acknowledged writes.
        """
        if index <= self.commit:
            raise CorruptData(
                f"the leader's log differs at index {index}, which is committed here (up to {self.commit}): the data "
                f"directory of this node or of {self.leader} was damaged or exchanged"
            )
        self.wal.deleteEntriesFrom(index - self.first_index)
        self.durable = min(self.durable, index - 1)
        if self.configurations.truncate(index):
            self.members_changed()

    def reset_log(self, index: int, term: int) -> None:
        """Begin the log anew behind a snapshot of (index, term)."""
        self.wal.clear()
        self.wal.add(NO_OP, index, term)
        self.durable = 0

    # -- terms and votes ----------------------------------------------------------------------------------------

    def adopt_term(self, term: int) -> None:
        """A peer has seen a higher term: take it, with no vote, and follow (Raft section 5.1; hazard 16).

        Whoever ignores a higher term can be ignored in turn for ever: a leader whose appends are refused, a
        candidate whose pre-votes are refused.
        """
        if term > self.term:
            self._SyncObj__raftCurrentTerm = term
            self._SyncObj__setState(FOLLOWER)
            self._SyncObj__raftLeader = None

    def forget_leader(self, peer: str | None, term: int) -> None:
        """``peer`` said that it does not lead ``term`` (it never will again: a term is led once)."""
        if self.state != LEADER and self.leader == peer and term == self.term:
            self._SyncObj__raftLeader = None

    def step_down(self) -> None:
        """Stop leading, or campaigning, in this term for good."""
        self._SyncObj__setState(FOLLOWER)
        self._SyncObj__raftLeader = None
        self.election_deadline = frozen.now + self._SyncObj__generateRaftTimeout()

    def up_to_date(self, last_log_term: int, last_log_index: int) -> bool:
        """Whether a log with that end may lead us (Raft section 5.4.1)."""
        return (last_log_term, last_log_index) >= (self.wal[-1][2], self.last_index)

    def on_request_vote(self, peer: str, message: RequestVote) -> None:
        """The base class decides; a refusal tells our term, so that a candidate left behind catches up."""
        late = self.outbox.late
        before = len(late)
        # Whoever asks gets an answer, member by our log or not: our log may be the one that is behind (22).
        self._base_receive(
            self.peer(peer),
            {
                "type": "request_vote",
                "term": message.term,
                "last_log_term": message.last_log_term,
                "last_log_index": message.last_log_index,
            },
        )
        if len(late) == before:
            late.append((peer, ResponseVote(self.term, granted=False)))

    def on_response_vote(self, peer: str, message: ResponseVote) -> None:
        """One vote for each (voter, term): a doubled answer must not elect a minority (hazard 11)."""
        if not message.granted or message.term != self.term or peer in self._votes or peer not in self.voters:
            return
        self._votes.add(peer)
        self._base_receive(self.nodes[peer], {"type": "response_vote", "term": message.term})

    def _base_receive(self, node: Node, message: dict[str, Any]) -> None:
        SyncObj._SyncObj__onMessageReceived(self, node, message)

    # -- follower -----------------------------------------------------------------------------------------------

    def follow(self, peer: str) -> None:
        """A message of the leader of our term arrived: its leadership lasts a while longer.

        Raises:
            CorruptData: this node leads the same term; somebody voted twice.
        """
        if self.state == LEADER:
            raise CorruptData(f"{peer} and this node both lead term {self.term}: a vote was forgotten somewhere")
        self.leader_contact_at = frozen.now
        self.election_deadline = frozen.now + self._SyncObj__generateRaftTimeout()
        self._SyncObj__raftLeader = self.peer(peer)
        self._SyncObj__setState(FOLLOWER)

    def on_append(self, peer: str, message: AppendEntries) -> None:
        """The receiver's rules of AppendEntries (Raft figure 2), as written there and not as in the base class.

        Nothing committed and nothing that matches is ever cut: a late or repeated message must not shorten the log
        (hazard 9). A proven mismatch is cut at once, so that each question shortens the wrong tail and "go to the
        mismatch" and "go to my end" cannot chase each other (hazard 12). What is acknowledged or committed was
        verified against *this* leader (21).
        """
        if message.term < self.term:
            self.send_next_index(peer, message.round, self.commit + 1, success=False)
            return
        self.follow(peer)
        self.first_append = self.first_append or (message.term, message.commit)
        matches, index = self._match_log(message)
        if not matches:
            self.send_next_index(peer, message.round, index, success=False, reset=True)
            return
        self.advance_commit(min(message.commit, index))
        # News of the commit index alone come after every write. Who has just been told the same needs no answer to
        # them, which would wake him; heartbeats come rarely enough to get theirs.
        said = (peer, self.term, index + 1, message.round)
        if message.entries or said != self.last_ack or frozen.now >= self.suppress_ack_until:
            self.last_ack, self.suppress_ack_until = said, frozen.now + self._SyncObj__conf.appendEntriesPeriod / 2
            self.send_next_index(peer, message.round, index + 1, success=True)

    def send_next_index(self, peer: str, number: int, following: int, *, success: bool, reset: bool = False) -> None:
        """Acknowledge, after the sync: it says that entries are durable and that a term was adopted."""
        reply = NextIndex(self.term, following, reset, success, number, self.applied)
        self.outbox.late.append((peer, reply))

    def _match_log(self, message: AppendEntries) -> tuple[bool, int]:
        """Bring the log in line; (True, last index known to equal the leader's) or (False, where to continue)."""
        previous = message.prev_index
        if previous > self.last_index:
            return False, self.last_index + 1
        # Below the commit index every log that may lead agrees (Leader Completeness), so nothing is compared there; the
        # entries may not even be in the log any more.
        if previous > self.commit and self.term_at(previous) != message.prev_term:
            start = self._start_of_term(previous)
            self.truncate(previous)
            return False, start
        self._merge(message.entries, previous)
        return True, max(previous + len(message.entries), self.commit)

    def _start_of_term(self, index: int) -> int:
        """First uncommitted index of the run of entries that share the term at ``index``: one question a term (5.3)."""
        term = self.term_at(index)
        while index - 1 > self.commit and self.term_at(index - 1) == term:
            index -= 1
        return index

    def _merge(self, entries: tuple[Entry, ...], previous: int) -> None:
        """Add what is new; cut only where an entry proves to be another one."""
        for position, (_, index, term) in enumerate(entries):
            if index != previous + 1 + position:
                raise CorruptData(f"the leader's entry {index} follows {previous + position}")
            if index <= self.commit:
                continue
            if index <= self.last_index:
                if self.term_at(index) == term:
                    continue
                self.truncate(index)
            self._extend(entries[position:])
            return

    def _extend(self, entries: tuple[Entry, ...]) -> None:
        moved = False
        for command, index, term in entries:
            self.wal.add(command, index, term)
            moved = self.configurations.on_append(command, index) or moved
        if moved:
            self.members_changed()

    # -- leader -------------------------------------------------------------------------------------------------

    def on_next_index(self, peer: str, message: NextIndex) -> bool:
        """Book an acknowledgement; whether it belongs to this leadership.

        One of another term says nothing about entries of this one (hazard 10). What a follower acknowledged in this
        term it keeps: a reset at or below it is late or a lie (hazard 18). Who was removed counts no more (22).
        """
        if self.state != LEADER or message.term != self.term or not self.is_member(peer):
            return False
        node = self.nodes[peer]
        self.record_response(node)
        if message.success and message.next - 1 <= self.last_index:
            self.match[node] = max(self.match[node], message.next - 1)
            self.next[node] = max(self.next[node], message.next)
        elif message.reset and message.next > self.match[node]:
            self.next[node] = min(message.next, self.last_index + 1)
        return True

    # -- calls into the base class ----------------------------------------------------------------------------------

    def tick(self) -> None:
        """Run one PySyncObj tick: campaign, advance the commit index, check the quorum, apply, and pack proposals."""
        self._onTick(0)

    def mark_connected(self, node: Node) -> None:
        """Add a member to :attr:`connected`."""
        self._SyncObj__onNodeConnected(node)

    def mark_disconnected(self, node: Node) -> None:
        """Remove a node from :attr:`connected`."""
        self._SyncObj__onNodeDisconnected(node)

    def advance_commit(self, index: int) -> None:
        """Raise the commit index to ``index`` and include it in the next log batch."""
        self._SyncObj__raftCommitIndex = index
        self.wal.setRaftCommitIndex(self.commit)

    # -- overridden in the base class -----------------------------------------------------------------------------

    def _SyncObj__setState(self, state: int) -> None:
        before = self.state
        self._SyncObj__raftState: int = state
        if before == LEADER and state != LEADER:
            self.on_deposed()

    def _SyncObj__onBecomeLeader(self) -> None:
        self._discounted.clear()
        SyncObj._SyncObj__onBecomeLeader(self)
        self.on_elected()

    def _SyncObj__sendAppendEntries(self) -> None:
        """The base class says when; :mod:`.replication` sends at the end of the pass, all at once."""
        self._SyncObj__newAppendEntriesTime = frozen.now + self._SyncObj__conf.appendEntriesPeriod
        self.append_due = True

    def _checkCommandsToApply(self) -> None:
        """After the commit rule of the same tick: an entry added now is counted in the next pass, behind its sync."""
        if self.state == LEADER:
            self.on_pack()

    def _SyncObj__applyLogEntries(self) -> bool:
        self.on_apply()
        return False

    def _SyncObj__onMessageReceived(self, node: Node, message: dict[str, Any]) -> None:
        raise RuntimeError("messages reach the core through its own handlers only")

    def _SyncObj__loadDumpFile(self, clearJournal: bool) -> None:
        raise RuntimeError("snapshots are installed by the engine: PySyncObj's would clear the log (hazard 19)")

    def _SyncObj__tryLogCompaction(self) -> None:
        """The engine decides when to take a snapshot."""


def _noop() -> None:
    return None
