"""The pre-vote phase (Raft dissertation, section 9.6).

A node that cannot win must not raise the term, because that would depose a healthy leader. PySyncObj campaigns whenever
its election deadline has passed, so this module postpones the deadline until a majority grants the current attempt.

A *pass* is one step of the engine, followed by at most one log sync. ``frozen.now`` is the monotonic time at the start
of the pass. Hazard numbers refer to ``docs/internals/raft.md``.
"""

from discovery.cluster.raft.core.reverted_disk import RevertedDiskGuard
from discovery.cluster.raft.core.syncobj import LEADER, Core
from discovery.cluster.raft.core.syncobj_patch import frozen
from discovery.cluster.raft.protocol.messages import PreVote, PreVoteResponse
from discovery.cluster.raft.protocol.types import RaftSettings

_EXPIRED_DEADLINE = -1.0
"""An election deadline in the past, which makes PySyncObj campaign in this pass."""

_TIE_BREAK_S = 0.05
"""For this long after starting an attempt, a node rejects lower-ranked candidates. This avoids split votes."""


class PreVoter:
    """A node's numbered pre-vote attempts. Any append or change of term cancels the current one (hazard 16)."""

    def __init__(self, core: Core, settings: RaftSettings, guard: RevertedDiskGuard) -> None:
        self._core = core
        self._guard = guard
        self._settings = settings
        self._attempt = 0
        self._term: int | None = None
        self._granted: set[str] = set()
        self._tie_break_until = float("-inf")
        self._won = False
        self._transfer_term: int | None = None
        self.elections = 0
        self.may_campaign = True
        self.may_vote = True

    def cancel(self) -> None:
        """Cancel the current attempt, for example because a leader made contact."""
        self._term = None
        self._won = False

    def tick(self) -> None:
        """Start an attempt, or a real election after a successful one, if the election deadline has passed."""
        core = self._core
        if self._transfer_term == core.term:
            self.campaign()
        self._transfer_term = None
        won, self._won = self._won, False
        if core.state == LEADER or core.election_deadline > frozen.now:
            return
        may_campaign = self.may_campaign and self._guard.may_vote and core.member_role == "voter"
        if may_campaign and (won or not core.voters):
            self.elections += 1
            core.election_deadline = _EXPIRED_DEADLINE
            return
        # Leave time for the responses, because the next attempt invalidates them.
        core.election_deadline = frozen.now + self._random_delay(self._settings.retry_min_s, self._settings.retry_max_s)
        core.forget_leader(core.leader, core.term)
        if may_campaign and core.connected_voters() >= core.majority:
            self._send_requests()

    def _send_requests(self) -> None:
        core = self._core
        self._attempt += 1
        self._term = core.term
        self._granted = set()
        self._tie_break_until = frozen.now + _TIE_BREAK_S
        # This node has adopted every term it has seen, so the next one is higher than all of them.
        request = PreVote(core.term, core.term + 1, self._attempt, core.last_index, core.last_term)
        for node in core.connected:
            if node.id in core.voters:
                core.outbox.early.append((node.id, request))

    def on_request(self, peer: str, message: PreVote) -> None:
        """Respond to a pre-vote request. Granting it changes no Raft state, but cancels this node's own attempt."""
        granted = self._should_grant(peer, message)
        if granted:
            self.cancel()
        self._core.outbox.early.append((peer, PreVoteResponse(self._core.term, message.attempt, granted)))

    def _should_grant(self, peer: str, message: PreVote) -> bool:
        core = self._core
        if not (self.may_vote and self._guard.may_vote) or core.state == LEADER or message.next_term <= core.term:
            return False
        if not core.up_to_date(message.last_log_term, message.last_log_index):
            return False
        if core.leader is not None and frozen.now - core.leader_contact_at < self._settings.election_min_s:
            return False
        # A node that has won its pre-vote campaigns in this pass. Granting now would cancel that and start a new
        # attempt, whose request would travel with the grant. The peer would do the same, and the two would loop
        # forever.
        return not (self._won or (self._in_tie_break() and self._outranks(peer, message)))

    def _in_tie_break(self) -> bool:
        return self._term == self._core.term and frozen.now < self._tie_break_until

    def _outranks(self, peer: str, message: PreVote) -> bool:
        """Break the tie between two simultaneous attempts, so that exactly one continues."""
        core = self._core
        rank = (core.last_term, core.last_index, core.node_id)
        return rank > (message.last_log_term, message.last_log_index, peer)

    def on_response(self, peer: str, message: PreVoteResponse) -> None:
        """Count a grant for the current attempt, and campaign in this pass if there is a majority."""
        core = self._core
        if message.attempt != self._attempt or self._term != core.term or core.state == LEADER:
            return
        if message.granted and peer in core.voters:
            self._granted.add(peer)
            if len(self._granted) + 1 >= core.majority:
                self.campaign()

    def campaign(self) -> None:
        """Let PySyncObj start an election in this pass."""
        self.cancel()
        self._won = True
        self._core.election_deadline = _EXPIRED_DEADLINE

    def take_over(self) -> None:
        """Campaign in this pass at the leader's request, even if more of its appends follow the request."""
        self._transfer_term = self._core.term

    def start_soon(self) -> None:
        """Start an attempt after a short random delay, because the leader disconnected or a quorum just connected."""
        wait = self._random_delay(self._settings.hint_min_s, self._settings.hint_max_s)
        self._core.election_deadline = min(self._core.election_deadline, frozen.now + wait)

    def on_stall(self, late_s: float) -> None:
        """Extend the timers after a process pause or a slow sync, during which no messages could be received."""
        core = self._core
        soon = frozen.now + 2 * self._settings.append_period_s
        core.election_deadline = max(core.election_deadline + late_s, soon)
        core.discount_stall(late_s)

    def _random_delay(self, low: float, high: float) -> float:
        return low + (high - low) * frozen.random()
