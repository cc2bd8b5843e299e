"""Detect a data directory that was replaced by an older copy of itself, as after a VM rollback (hazard 26). No I/O.

Such a node has forgotten entries that it acknowledged, so its vote could elect a leader that lacks them. It cannot tell
from its own files. Instead, each node remembers in memory how much of the committed log it has seen its peers hold,
and reminds them on every new connection. Committed entries are never removed, so a shorter log proves the loss.

The node then takes no part in elections until it has caught up with a leader (:mod:`.currency`). That also makes a
forgotten vote harmless: its log then has an entry of the current term, which no rival candidate of that term has.
"""

from discovery.cluster.raft.core.currency import Currency
from discovery.cluster.raft.core.syncobj import FOLLOWER, Core
from discovery.cluster.raft.core.syncobj_patch import frozen
from discovery.cluster.raft.protocol.messages import Reminder
from discovery.cluster.raft.protocol.types import RaftSettings


class RevertedDiskGuard:
    """What this node knows of its peers' logs, and what they have said about its own.

    Attributes:
        reported_by: the last peer that proved a loss; empty if none has since the start.
    """

    def __init__(self, core: Core, currency: Currency, settings: RaftSettings) -> None:
        self._core, self._currency = core, currency
        self._held: dict[str, tuple[str, int]] = {}  # by peer: its incarnation, and a committed index in its log
        self._reminded_by: set[str] = set()
        self._wait_until = frozen.now + settings.election_max_s
        self.reported_by = ""

    @property
    def may_vote(self) -> bool:
        """Whether this node may vote and campaign. After a start, it waits briefly to hear from every voter."""
        if self._currency.is_known:
            return True
        core = self._core
        has_waited = frozen.now >= self._wait_until or core.voters <= self._reminded_by
        return has_waited and not self.reported_by

    def note_held(self, peer: str, index: int) -> None:
        """Record that a connected member has the committed entries up to ``index`` on its disk."""
        self._held[peer] = (self._core.links[peer], max(index, self._held_by(peer)))

    def note_followers(self) -> None:
        """Record what the followers have acknowledged, before this leader loses a connection or its leadership."""
        core = self._core
        for node in core.connected:
            self.note_held(node.id, min(core.match[node], core.commit))

    def _held_by(self, peer: str) -> int:
        incarnation, index = self._held.get(peer, ("", 0))
        return index if incarnation == self._core.links[peer] else 0

    def members_changed(self) -> None:
        """Forget the removed members."""
        self._held = {peer: held for peer, held in self._held.items() if peer in self._core.nodes}

    def remind(self, peer: str) -> None:
        """Tell a member that has just connected what its log must contain."""
        self._core.outbox.early.append((peer, Reminder(self._core.term, self._held_by(peer))))

    def on_reminder(self, peer: str, message: Reminder) -> None:
        """Compare this node's log with what a peer has seen it hold."""
        core = self._core
        self._reminded_by.add(peer)
        if message.index > core.last_index:
            self.reported_by = peer
            self._currency.forget()
            if core.state != FOLLOWER:
                core.step_down()
