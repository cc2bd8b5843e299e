"""When this node's state was last known to hold everything committed. No I/O.

Contact with the leader does not show that: over a slow link, every message is old when it arrives. A follower
therefore asks the leader for a read index (:mod:`.read_index`) at intervals. Once it has applied that index, its state
was current at the time of the *question*. A leader is current as of the last heartbeat that a majority answered.
Neither depends on the clock of another host.
"""

from collections import deque
from typing import Final

from discovery.base import limits
from discovery.cluster.raft.core.syncobj import Core
from discovery.cluster.raft.core.syncobj_patch import frozen
from discovery.cluster.raft.protocol.messages import ReadIndex, ReadIndexReply
from discovery.cluster.raft.protocol.status import is_lagging
from discovery.cluster.raft.protocol.types import RaftSettings

_FIRST_TOKEN: Final = 1 << 62  # above the tokens of reads
_ANSWERS_MAX: Final = 64  # dropping an older answer only makes the state count as older


class Currency:
    """The age of one node's state.

    Args:
        process_id: a random 64-bit number, so that an answer to a previous process matches no question of this one.

    Attributes:
        is_known: whether the state has been current at any time since the start, or since :meth:`forget`.
    """

    def __init__(self, core: Core, settings: RaftSettings, process_id: int) -> None:
        self._core, self._settings = core, settings
        self._started_at = self._current_at = frozen.now
        # A question's token is the time at which it was asked, so any number of them can be in flight.
        self._token_at_start = _FIRST_TOKEN + (process_id >> 4)
        self._valid_from = frozen.now
        self._asked = (0, frozen.now)  # the term and time of the last question
        self._answers: deque[tuple[int, float]] = deque(maxlen=_ANSWERS_MAX)  # read index, time of the question
        self._followed_at: dict[str, float] = {}
        self.is_known = False

    def stale_s(self, now: float) -> float:
        """Return the time since the state was last known to be current, or since the start."""
        return 0.0 if self._core.ready and not self._core.voters else now - self._current_at

    def is_lagging(self, now: float) -> bool:
        """Return whether the state is stale although messages from the leader arrive."""
        return is_lagging(self._current_at, self._core.leader_contact_at, now)

    def forget(self) -> None:
        """Count the state as stale until a later question is answered."""
        self.is_known, self._valid_from = False, frozen.now
        self._current_at = min(self._current_at, frozen.now - limits.STALE_AFTER_S)
        self._answers.clear()

    # -- follower ---------------------------------------------------------------------------------------------------

    def ask(self, leader: str) -> None:
        """Ask the leader for a read index if that is due. Its appends set the pace, so this needs no timer."""
        term, asked_at = self._asked
        if term != self._core.term or frozen.now - asked_at >= self._settings.currency_period_s:
            self._asked = (self._core.term, frozen.now)
            token = self._token_at_start + int((frozen.now - self._started_at) * 1000)
            self._core.outbox.early.append((leader, ReadIndex(self._core.term, token)))

    def on_reply(self, message: ReadIndexReply) -> None:
        """Record the answer to a question. Any other reply is ignored."""
        asked_at = self._started_at + (message.token - self._token_at_start) / 1000
        if message.index is not None and self._valid_from <= asked_at <= frozen.now:
            self._answers.append((message.index, asked_at))

    # -- leader -----------------------------------------------------------------------------------------------------

    def on_response(self, peer: str) -> None:
        """Date a follower's response by the last heartbeat, because it may have waited while this node was paused."""
        self._followed_at[peer] = self._core.next_append - self._settings.append_period_s

    def members_changed(self) -> None:
        """Drop the responses of removed members."""
        self._followed_at = {peer: at for peer, at in self._followed_at.items() if peer in self._core.nodes}

    # -- both -------------------------------------------------------------------------------------------------------

    def advance(self) -> None:
        """Take account of the entries that a pass has applied, and of the responses that it has handled."""
        core = self._core
        if core.ready and core.applied == core.commit:
            times = [self._followed_at.get(peer, self._current_at) for peer in core.voters]
            self._set_current(sorted([frozen.now, *times])[-core.majority])
        while self._answers and self._answers[0][0] <= core.applied:
            self._set_current(self._answers.popleft()[1])

    def _set_current(self, at: float) -> None:
        self._current_at, self.is_known = max(self._current_at, at), True
