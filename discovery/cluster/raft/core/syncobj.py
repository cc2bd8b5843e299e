"""The PySyncObj subclass. This is the only module that uses the library's private names.

PySyncObj provides the order of a tick, elections and voting, the commit rule, and the leader's step-down without a
quorum. This subclass replaces the rest. Hazard numbers refer to ``docs/internals/raft.md``.

* The write-ahead log is the library's journal, so term and vote are synced with the entries (hazards 1-4).
* Each voter is counted once per term (hazard 11).
* Every message carries a term, and a higher term is always adopted (hazards 10 and 16).
* The follower handles AppendEntries as the Raft paper specifies (hazards 9, 12 and 21).
* The leader ignores stale acknowledgments and resets (hazards 10, 18 and 22).
* The engine applies entries (hazard 13) and handles snapshots (hazards 8 and 19).

``_SyncObj__name`` is Python's mangled spelling of the base class's ``__name``. Defining it here overrides it in the
base class too. A property intercepts every assignment that the base class makes, so none can be missed.

A *pass* is one step of the engine, followed by at most one log sync. ``outbox.early`` is sent before that sync, and
``outbox.late`` after it. An *incarnation* is the random id of a node's data directory.
"""

import zlib
from collections.abc import Callable
from typing import Any, Final

from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.node import Node

from discovery.base.errors import CorruptData
from discovery.cluster.raft.core.syncobj_patch import NoPoller, Outbox, frozen
from discovery.cluster.raft.protocol.configuration import ConfigurationHistory, MemberRole
from discovery.cluster.raft.protocol.entries import NO_OP
from discovery.cluster.raft.protocol.messages import AppendEntries, Entry, NextIndex, RequestVote, ResponseVote
from discovery.cluster.raft.protocol.types import Log, RaftSettings

FOLLOWER: Final = 0
CANDIDATE: Final = 1
LEADER: Final = 2
_NEVER: Final = 10**9


def syncobj_conf(settings: RaftSettings) -> SyncObjConf:
    """Return PySyncObj's configuration: our timeouts, and no thread, files or built-in membership changes."""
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
    """A PySyncObj node with a process-independent hash, so that sets iterate in the same order in every simulation."""

    def __init__(self, id: str) -> None:
        super().__init__(id)
        self._hash = zlib.crc32(id.encode())

    def __hash__(self) -> int:
        return self._hash


class Core(SyncObj):  # type: ignore[misc]
    """The Raft state and rules of one node.

    The time is :data:`.syncobj_patch.frozen`, which stands still during a pass. Outgoing messages collect in
    :attr:`outbox`. The engine sets :attr:`on_elected`, :attr:`on_deposed`, :attr:`on_members`, :attr:`on_pack` and
    :attr:`on_apply` before the first tick.

    PySyncObj counts majorities over its "other nodes", so that set holds the voters. Learners are its "read-only
    nodes".
    """

    def __init__(
        self, node_id: str, incarnation: str, configurations: ConfigurationHistory, wal: Log, settings: RaftSettings
    ) -> None:
        if len(wal) == 0:
            wal.add(NO_OP, 1, 0)
        self.wal = wal
        self._initialized = False  # keeps the base constructor from setting the commit index
        self._entries = wal.entries
        self.commit = 1
        self.applied = 1
        self.state = FOLLOWER
        """FOLLOWER, CANDIDATE or LEADER. It mirrors the base class, which changes it only through ``__setState``."""
        self._SyncObj__newAppendEntriesTime = 0.0
        self.durable = 0
        """Last log index known to be on disk. The leader counts itself toward a quorum only up to this index."""
        self.append_due = False
        self.last_ack: tuple[str, int, int, int] | None = None
        """The last acknowledgment sent, as (peer, term, next, round); ``None`` if it may have been lost."""
        self.suppress_ack_until = float("-inf")
        self.leader_contact_at = float("-inf")
        self.outbox = Outbox()

        self.node_id = node_id
        self.incarnation = incarnation
        self.configurations = configurations
        self.links: dict[str, str] = {}
        """The incarnation of each connected peer, including peers that are not members (hazard 22)."""
        self.removed_at = 0
        """Index of the configuration that removed this node, as reported by other nodes; 0 if there is none."""
        self.nodes: dict[str, Node] = {peer: Peer(peer) for peer in configurations.active.members if peer != node_id}
        self.on_elected: Callable[[], None] = _noop
        self.on_members: Callable[[], None] = _noop
        self.on_deposed: Callable[[], None] = _noop
        self.on_pack: Callable[[], None] = _noop
        self.on_apply: Callable[[], None] = _noop

        super().__init__(Peer(node_id), [], syncobj_conf(settings), transport=self.outbox)
        self._poller = NoPoller()
        # The base constructor accepts no journal object, and has read the term and vote from an empty one.
        self._SyncObj__raftLog = wal
        self._SyncObj__setCurrentTerm(wal.term, wal.voted_for)
        self._initialized = True

        # The base class changes these containers only in place.
        self.connected: set[Node] = self._SyncObj__connectedNodes
        """The connected members."""
        self.match: dict[Node, int] = self._SyncObj__raftMatchIndex
        """Raft's matchIndex: the last index that is verified and durable on each peer (leader only)."""
        self.next: dict[Node, int] = self._SyncObj__raftNextIndex
        """Raft's nextIndex: the next index to send to each peer (leader only)."""
        self.last_response: dict[Node, float] = self._SyncObj__lastResponseTime
        """The time of each peer's last response, adjusted by :meth:`discount_stall` (leader only)."""

        # The stored commit index may point past entries that were lost in a crash (hazard 6).
        self.commit = max(1, min(wal.getRaftCommitIndex(), self.last_index))
        self._votes: set[str] = set()
        self._discounted: set[Node] = set()  # peers already credited by discount_stall()
        self._update_voters()

    # -- members (hazards 15 and 22) --------------------------------------------------------------------------------

    def members_changed(self) -> None:
        """Adopt the active configuration. It takes effect at once, whether or not it is committed."""
        previous = self.nodes
        members = self.configurations.active.members
        self.nodes = {}
        for peer, member in members.items():
            if peer == self.node_id:
                continue
            is_unchanged = peer in previous and self._incarnations.get(peer) == member.incarnation
            self.nodes[peer] = previous[peer] if is_unchanged else Peer(peer)

        for peer, node in previous.items():
            if self.nodes.get(peer) is not node:  # removed, or the same id with a different data directory
                self.connected.discard(node)
                self._discounted.discard(node)
                for table in (self.match, self.next, self.last_response):
                    table.pop(node, None)

        if self.state == LEADER:
            for node in self.nodes.values():
                if node not in self.match:
                    self.match[node] = 0
                    self.next[node] = self.last_index + 1
                    self.last_response[node] = frozen.now
        self._update_voters()
        self.on_members()

    def _update_voters(self) -> None:
        active = self.configurations.active
        self._incarnations = {peer: member.incarnation for peer, member in active.members.items()}
        self.voters = active.voters() - {self.node_id}
        voter_nodes = {self.nodes[peer] for peer in self.voters}
        self._SyncObj__otherNodes = voter_nodes
        self._SyncObj__readonlyNodes = set(self.nodes.values()) - voter_nodes
        voter_count = len(self.voters) + 1  # `voters` omits this node
        self.majority = voter_count // 2 + 1

    @property
    def member_role(self) -> MemberRole:
        """The node's role according to its own log, or to a newer configuration that other nodes reported."""
        active = self.configurations.active
        if self.removed_at > active.index:
            return "removed"
        return active.member_role(self.node_id, self.incarnation)

    def is_member(self, peer: str) -> bool:
        """Return whether the peer's id and incarnation are in the active configuration."""
        return peer in self.nodes and self.links.get(peer) == self._incarnations[peer]

    def peer(self, peer: str) -> Node:
        """Return the node object of a peer, whether or not it is a member."""
        return self.nodes.get(peer) or Peer(peer)

    def connected_voters(self) -> int:
        """Return the number of connected voters, counting this node as one."""
        return len(self._SyncObj__otherNodes & self.connected) + 1

    def append_configuration(self, command: bytes) -> None:
        """Append a configuration entry (leader only). It takes effect immediately."""
        index = self.last_index + 1
        self.wal.add(command, index, self.term)
        if self.configurations.on_append(command, index):
            self.members_changed()

    # -- commit index: every assignment in the base class passes through here ---------------------------------------

    @property
    def _SyncObj__raftCommitIndex(self) -> int:
        return self.commit

    @_SyncObj__raftCommitIndex.setter
    def _SyncObj__raftCommitIndex(self, index: int) -> None:
        """Raise the commit index. It never decreases, and on a leader it never passes :attr:`durable`.

        The base class counts the leader for every entry in its log, even one added in this tick (the no-op of a
        single-node cluster). The clamped index is on a majority of disks, but that commits it only if its term is the
        leader's own (Raft section 5.4.2).
        """
        if not self._initialized:
            return
        if self.state == LEADER and index > self.durable:
            index = self.durable
            if index > self.commit and self.term_at(index) != self.term:
                return
        self.commit = max(self.commit, index)

    # -- accessors ----------------------------------------------------------------------------------------------

    @property
    def term(self) -> int:
        """Current term."""
        return self.wal.term

    @property
    def leader(self) -> str | None:
        """The id of the current leader, which may be this node; ``None`` if no leader is known."""
        node = self._SyncObj__raftLeader
        return None if node is None else node.id

    @property
    def ready(self) -> bool:
        """Whether this node is the leader and has applied the no-op of its term, so that its state is current."""
        return self.state == LEADER and self.applied >= self._SyncObj__noopIDx

    @property
    def election_deadline(self) -> float:
        """The time at which a follower starts an election."""
        deadline: float = self._SyncObj__raftElectionDeadline
        return deadline

    @election_deadline.setter
    def election_deadline(self, deadline: float) -> None:
        self._SyncObj__raftElectionDeadline = deadline

    @property
    def next_append(self) -> float:
        """The time at which a leader sends its next heartbeat."""
        deadline: float = self._SyncObj__newAppendEntriesTime
        return deadline

    def record_response(self, node: Node) -> None:
        """Record that a peer has just responded (leader only)."""
        self.last_response[node] = frozen.now
        self._discounted.discard(node)

    def discount_stall(self, late_s: float) -> None:
        """Do not count a local stall of ``late_s`` seconds as silence of the peers.

        Each peer gets this credit once until it responds again. Otherwise a partitioned leader whose syncs are all slow
        would never step down.
        """
        for node, at in self.last_response.items():
            if node not in self._discounted:
                self._discounted.add(node)
                self.last_response[node] = min(at + late_s, frozen.now)

    # -- log ----------------------------------------------------------------------------------------------------

    @property
    def first_index(self) -> int:
        """Index of the first entry in the log. Its term is known; earlier entries are compacted."""
        _, index, _ = self._entries[0]
        return index

    @property
    def last_index(self) -> int:
        """Index of the last entry."""
        _, index, _ = self._entries[-1]
        return index

    @property
    def last_term(self) -> int:
        """Term of the last entry."""
        _, _, term = self._entries[-1]
        return term

    def term_at(self, index: int) -> int:
        """Return the term of an entry that is in the log."""
        _, first_index, _ = self._entries[0]
        _, _, term = self._entries[index - first_index]
        return term

    def entries_from(self, index: int, bytes_max: int) -> tuple[Entry, ...]:
        """Return the entries from ``index`` on: at least one, and up to about ``bytes_max`` bytes."""
        position = index - self.first_index
        end = position
        size = 0
        for end in range(position, len(self._entries)):
            command, _, _ = self._entries[end]
            size += len(command)
            if size >= bytes_max:
                break
        return tuple(self._entries[position : end + 1])

    def truncate(self, index: int) -> None:
        """Remove the entries from ``index`` on. Call this only for a proven conflict with the leader's log.

        Raises:
            CorruptData: a committed entry would be removed. The protocol rules that out, so the data of this or another
                node is damaged. Continuing would lose acknowledged writes.
        """
        if index <= self.commit:
            raise CorruptData(
                f"the leader's log differs at index {index}, which is committed here (up to {self.commit}): the data "
                f"directory of this node or of {self.leader} was damaged or replaced"
            )
        self.wal.deleteEntriesFrom(index - self.first_index)
        self.durable = min(self.durable, index - 1)
        if self.configurations.truncate(index):
            self.members_changed()

    def reset_log(self, index: int, term: int) -> None:
        """Discard the log and restart it at the last entry of a snapshot."""
        self.wal.clear()
        self.wal.add(NO_OP, index, term)
        self.durable = 0

    # -- terms and votes ----------------------------------------------------------------------------------------

    def adopt_term(self, term: int) -> None:
        """Adopt a higher term, clear the vote and become a follower (Raft section 5.1, hazard 16).

        A node that ignored higher terms could be rejected forever, as a leader in its appends or as a candidate in its
        pre-votes.
        """
        if term > self.term:
            self._SyncObj__setCurrentTerm(term, None)
            self._SyncObj__setState(FOLLOWER)
            self._SyncObj__raftLeader = None

    def forget_leader(self, peer: str | None, term: int) -> None:
        """Forget ``peer`` as the leader of ``term``. A node that stops leading never leads the same term again."""
        if self.state != LEADER and self.leader == peer and term == self.term:
            self._SyncObj__raftLeader = None

    def step_down(self) -> None:
        """Stop leading or campaigning for the rest of this term."""
        self._SyncObj__setState(FOLLOWER)
        self._SyncObj__raftLeader = None
        self.election_deadline = frozen.now + self._SyncObj__generateRaftTimeout()

    def up_to_date(self, last_log_term: int, last_log_index: int) -> bool:
        """Return whether a candidate's log is at least as up to date as this node's (Raft section 5.4.1)."""
        return (last_log_term, last_log_index) >= (self.last_term, self.last_index)

    def on_request_vote(self, peer: str, message: RequestVote) -> None:
        """Let PySyncObj decide the vote. A rejection carries our term, so that a stale candidate catches up."""
        late = self.outbox.late
        before = len(late)
        # Respond to non-members too: this node's log may be the one that is behind (hazard 22).
        self._base_receive(
            self.peer(peer),
            {
                "type": "request_vote",
                "term": message.term,
                "last_log_term": message.last_log_term,
                "last_log_index": message.last_log_index,
            },
        )
        if len(late) == before:  # PySyncObj responds only if it grants the vote
            late.append((peer, ResponseVote(self.term, granted=False)))

    def on_response_vote(self, peer: str, message: ResponseVote) -> None:
        """Count each voter once per term, so that a duplicate response cannot elect a minority (hazard 11)."""
        if not message.granted or message.term != self.term:
            return
        if peer in self._votes or peer not in self.voters:
            return
        self._votes.add(peer)
        self._base_receive(self.nodes[peer], {"type": "response_vote", "term": message.term})

    def _base_receive(self, node: Node, message: dict[str, Any]) -> None:
        SyncObj._SyncObj__onMessageReceived(self, node, message)

    # -- follower -----------------------------------------------------------------------------------------------

    def follow(self, peer: str) -> None:
        """Accept ``peer`` as the leader of the current term and reset the election timer.

        Raises:
            CorruptData: this node leads the same term, so some node voted twice.
        """
        if self.state == LEADER:
            raise CorruptData(f"{peer} and this node both lead term {self.term}: some node lost its stored vote")
        self.leader_contact_at = frozen.now
        self.election_deadline = frozen.now + self._SyncObj__generateRaftTimeout()
        self._SyncObj__raftLeader = self.peer(peer)
        self._SyncObj__setState(FOLLOWER)

    def on_append(self, peer: str, message: AppendEntries) -> None:
        """Handle AppendEntries as in figure 2 of the Raft paper, replacing the handler of the base class.

        Committed and matching entries are never removed, so a late or duplicate message cannot shorten the log
        (hazard 9). A proven conflict is truncated at once. Every probe thus shortens a divergent tail, and the leader
        cannot alternate forever between the conflict and the end of the log (hazard 12). Only entries verified against
        *this* leader are acknowledged or committed (hazard 21).
        """
        if message.term < self.term:
            self.send_next_index(peer, message.round, self.commit + 1, success=False)
            return

        self.follow(peer)
        matches, index = self._match_log(message)
        if not matches:
            self.send_next_index(peer, message.round, index, success=False, reset=True)
            return
        self.advance_commit(min(message.commit, index))

        # Every write is followed by an empty append that carries the new commit index. Repeating the last
        # acknowledgment would only wake the leader, so skip it. Heartbeats are far enough apart to get a response.
        ack = (peer, self.term, index + 1, message.round)
        is_repetition = not message.entries and ack == self.last_ack
        if not is_repetition or frozen.now >= self.suppress_ack_until:
            self.last_ack = ack
            self.suppress_ack_until = frozen.now + self._SyncObj__conf.appendEntriesPeriod / 2
            self.send_next_index(peer, message.round, index + 1, success=True)

    def send_next_index(
        self, peer: str, round_number: int, next_index: int, *, success: bool, reset: bool = False
    ) -> None:
        """Queue an append response. It is sent after the sync, because it promises durable entries and term."""
        reply = NextIndex(self.term, next_index, reset, success, round_number, self.applied)
        self.outbox.late.append((peer, reply))

    def _match_log(self, message: AppendEntries) -> tuple[bool, int]:
        """Reconcile the log with an append.

        Returns:
            ``(True, last index known to match the leader's log)``, or ``(False, index to resend from)``.
        """
        previous = message.prev_index
        if previous > self.last_index:
            return False, self.last_index + 1
        # A compacted entry is committed, so it matches (Leader Completeness). If one that is committed but still in the
        # log differs, a majority has lost it, and `truncate` stops this node before its state forks.
        if previous >= self.first_index and self.term_at(previous) != message.prev_term:
            start = self._start_of_term(previous)
            self.truncate(previous)
            return False, start
        self._merge(message.entries, previous)
        return True, max(previous + len(message.entries), self.commit)

    def _start_of_term(self, index: int) -> int:
        """Return the first uncommitted index of the term at ``index``, so that one probe skips a term (section 5.3)."""
        term = self.term_at(index)
        while index - 1 > self.commit and self.term_at(index - 1) == term:
            index -= 1
        return index

    def _merge(self, entries: tuple[Entry, ...], previous: int) -> None:
        """Append new entries, and truncate only at an entry whose term conflicts."""
        for position, (_, index, term) in enumerate(entries):
            if index != previous + 1 + position:
                raise CorruptData(f"gap in the leader's entries: index {index} follows {previous + position}")
            if index <= self.commit:
                continue
            if index <= self.last_index:
                if self.term_at(index) == term:
                    continue
                self.truncate(index)
            self._extend(entries[position:])
            return

    def _extend(self, entries: tuple[Entry, ...]) -> None:
        members_changed = False
        for command, index, term in entries:
            self.wal.add(command, index, term)
            if self.configurations.on_append(command, index):
                members_changed = True
        if members_changed:
            self.members_changed()

    # -- leader -------------------------------------------------------------------------------------------------

    def on_next_index(self, peer: str, message: NextIndex) -> bool:
        """Record an append response, and return whether it belongs to the current leadership.

        A response from another term says nothing about this term's entries (hazard 10). A follower keeps what it has
        acknowledged on this connection, so a reset at or below its match index is stale or wrong (hazard 18). A
        removed member no longer counts (hazard 22).
        """
        if self.state != LEADER or message.term != self.term or not self.is_member(peer):
            return False
        node = self.nodes[peer]
        self.record_response(node)
        acknowledged = message.next - 1
        if message.success and acknowledged <= self.last_index:
            self.match[node] = max(self.match[node], acknowledged)
            self.next[node] = max(self.next[node], message.next)
        elif message.reset and message.next > self.match[node]:
            self.next[node] = min(message.next, self.last_index + 1)
        return True

    # -- calls into the base class ----------------------------------------------------------------------------------

    def tick(self) -> None:
        """Run one PySyncObj tick: campaign, advance the commit index, check the quorum, apply, and pack proposals."""
        if self.state != LEADER and self.election_deadline >= frozen.now:
            self.on_apply()  # the only step of the tick that concerns this node
        else:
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

    # -- overrides of the base class ------------------------------------------------------------------------------

    def _SyncObj__setState(self, state: int) -> None:
        before = self.state
        self.state = self._SyncObj__raftState = state
        if state == CANDIDATE:  # an election starts, in a new term
            self._votes = set()
        if before == LEADER and state != LEADER:
            self.on_deposed()

    def _SyncObj__onBecomeLeader(self) -> None:
        self._discounted.clear()
        SyncObj._SyncObj__onBecomeLeader(self)
        self.on_elected()

    def _SyncObj__sendAppendEntries(self) -> None:
        """Mark a heartbeat as due. :mod:`.replication` sends all appends together at the end of the pass."""
        self._SyncObj__newAppendEntriesTime = frozen.now + self._SyncObj__conf.appendEntriesPeriod
        self.append_due = True

    def _checkCommandsToApply(self) -> None:
        """Pack queued commands. This runs after the commit rule, so a new entry is counted only after its sync."""
        if self.state == LEADER:
            self.on_pack()

    def _SyncObj__applyLogEntries(self) -> bool:
        self.on_apply()
        return False

    def _SyncObj__onMessageReceived(self, node: Node, message: dict[str, Any]) -> None:
        raise RuntimeError("PySyncObj's message handler must not be called directly")

    def _SyncObj__loadDumpFile(self, clearJournal: bool) -> None:
        # Hazard 19.
        raise RuntimeError("internal error: PySyncObj's snapshot loader was called, and would clear the Raft log")

    def _SyncObj__tryLogCompaction(self) -> None:
        """Do nothing: the engine decides when to take a snapshot."""


def _noop() -> None:
    return None
