"""Membership changes and leadership transfer on the leader.

Only one change is in progress at a time (hazard 15). A change is rejected while the previous one is uncommitted, and
until the no-op of the term is applied. A node is added as a learner, which does not affect the quorum. A second entry
promotes it once a full catch-up round takes less than an election timeout (Raft dissertation, section 4.2.1). A leader
never removes itself.

A *pass* is one step of the engine, followed by at most one log sync. ``frozen.now`` is the monotonic time at the start
of the pass. An *incarnation* is the random id of a node's data directory. Hazard numbers refer to
``docs/internals/raft.md``.
"""

from collections.abc import Callable, Hashable
from typing import Final

from discovery.base import feature_levels
from discovery.base.command import encode
from discovery.base.errors import Conflict, NotApplied, OutcomeUnknown, RegistryError
from discovery.cluster.raft.core.syncobj import LEADER, Core
from discovery.cluster.raft.core.syncobj_patch import frozen
from discovery.cluster.raft.protocol.admission import admit
from discovery.cluster.raft.protocol.configuration import (
    Add,
    Admit,
    Change,
    Configuration,
    Update,
    describe_change,
    encode_entry,
    is_single_change,
)
from discovery.cluster.raft.protocol.entries import NO_CALLER
from discovery.cluster.raft.protocol.messages import Campaign, Item
from discovery.cluster.raft.protocol.types import RaftSettings

_SILENT_PERIODS: Final = 3
"""The leader does not wait for a peer that has not responded for this many heartbeat periods."""
_REPLACEMENT_WAIT_S: Final = 2.0
"""Time for the replacement of a removed member to connect; it was rejected until the removal."""


def _is_in_sync(core: Core, settings: RaftSettings, peer: str) -> bool:
    """Return whether a voter responds and needs no snapshot, so that it could lead or complete a quorum at once."""
    if peer not in core.voters:
        return False
    node = core.nodes[peer]
    silent_s = frozen.now - core.last_response[node]
    replicating = node in core.connected and core.next[node] > core.first_index
    return replicating and silent_s <= _SILENT_PERIODS * settings.append_period_s


class ConfChanges:
    """The leader's membership changes. It runs inside the engine's pass; results collect in :attr:`resolved`.

    Args:
        stamp: packs commands into a regular entry with the current time.
    """

    def __init__(self, core: Core, settings: RaftSettings, stamp: Callable[[list[Item]], bytes]) -> None:
        self._core, self._settings, self._stamp = core, settings, stamp
        self._waiting: list[tuple[Hashable, int]] = []
        self._catch_up_rounds: dict[str, tuple[int, float]] = {}  # per learner: (index to reach, start time)
        self._awaited_since: dict[str, float] = {}
        self.empty_nodes: dict[str, str] = {}
        """The incarnation, by id, of each connected node that has an empty data directory."""
        self.peer_levels: dict[str, int] = {}
        """The highest feature level that each node announced, whether or not it is still connected."""
        self.resolved: list[tuple[Hashable, object]] = []

    def submit(self, token: Hashable, change: Change) -> None:
        """Make a change. Once it is applied here, ``token`` is resolved with the resulting configuration."""
        try:
            self._waiting.append((token, self._change(change)))
        except RegistryError as error:
            self.resolved.append((token, error))

    def _change(self, change: Change) -> int:
        self._check_can_change()
        self._check_level(change)
        active = self._core.configurations.active
        if isinstance(change, Add):
            after = active.add_learner(change, self._joining_incarnation(change.node))
        elif isinstance(change, Admit):
            after = admit(active, change, self.empty_nodes.get(change.node, ""))
            if after.voters() != active.voters():
                self._check_removal(change.node, after)
        elif isinstance(change, Update):
            after = active.update_member(change)
        else:
            after = active.remove_member(change.node)
            self._check_removal(change.node, after)
        if after is not active:
            self._append(after, change.actor)
        return self._core.configurations.active.index

    def _check_can_change(self) -> None:
        core = self._core
        if not core.ready:
            raise NotApplied("cannot change members: this node is not the leader, or was only just elected")
        if core.configurations.active.index > core.commit:
            raise NotApplied("another membership change is not committed yet; only one at a time is allowed")

    def _check_level(self, change: Change) -> None:
        """Require that the cluster has reached the floor, and that a new node supports the cluster's level."""
        level = self._core.configurations.active.level
        if level < feature_levels.FLOOR:
            raise NotApplied(f"the cluster is being raised to feature level {feature_levels.FLOOR}; try again")
        peer_level = self.peer_levels.get(change.node, level)
        if not isinstance(change, Add | Admit):
            return
        if peer_level < feature_levels.FLOOR:
            raise Conflict(feature_levels.refusal(change.node))
        if peer_level < level:
            raise Conflict(
                f"{change.node} supports feature level {peer_level}, but the cluster is at {level}: install the "
                f"version that the other members run"
            )

    def _common_level(self) -> int:
        """Return the highest level that all members support. One that never connected counts as the current level.

        No member holds the level below the floor. An older one is refused, so it is no part of any quorum of this
        leader. Once it learns the new level, it exits before it reads an entry that it would misunderstand.
        """
        core = self._core
        active = core.configurations.active
        others = (self.peer_levels.get(peer, active.level) for peer in active.members if peer != core.node_id)
        common = min((core.configurations.known_level, *others))
        return max(common, feature_levels.FLOOR)

    def _append(self, after: Configuration, actor: str = "") -> None:
        """Append a configuration together with its audit record. Without an actor, that names the leader."""
        core, before = self._core, self._core.configurations.active
        assert is_single_change(before, after), "only one voter may change at a time"
        note = describe_change(before, after)
        record = b"" if note is None else self._stamp([(NO_CALLER, encode(note, None, actor or core.node_id))])
        core.append_configuration(encode_entry(after, record))

    def _check_removal(self, node: str, after: Configuration) -> None:
        """Reject a removal that would leave the remaining voters without a working quorum."""
        core = self._core
        if node == core.node_id:
            raise Conflict(f"{node} is the leader and cannot remove itself; transfer leadership first")
        voters = after.voters()
        reachable = sum(1 for peer in voters if peer == core.node_id or self._is_reachable(peer))
        if 2 * reachable <= len(voters):
            raise Conflict(
                f"without {node} only {reachable} of {len(voters)} voters would be reachable, which is not a quorum; "
                f"bring the unreachable voters back, or remove them first"
            )
        # After the removal every write waits for the remaining voters, so they must be responsive and caught up.
        in_sync = sum(1 for peer in voters if peer == core.node_id or _is_in_sync(core, self._settings, peer))
        if 2 * in_sync <= len(voters):
            raise NotApplied(
                f"cannot remove {node}: only {in_sync} of the {len(voters)} remaining voters are in "
                "sync, which is not a quorum; try again later"
            )

    def _is_reachable(self, peer: str) -> bool:
        core = self._core
        node = core.nodes.get(peer)
        return node in core.connected and frozen.now - core.last_response[node] < self._settings.fallback_s

    def tick(self) -> None:
        """Make at most one automatic change per pass: raise the level, bind a learner's incarnation, or promote it."""
        core = self._core
        active = core.configurations.active
        if not core.ready or active.index > core.commit:
            return
        if active.level < core.configurations.known_level and (level := self._common_level()) > active.level:
            self._append(active.raise_level(level))
            return
        if len(active.members) == len(core.voters) + 1:
            return
        learners = [peer for peer, member in active.members.items() if member.role == "learner"]
        for peer in learners:
            if not active.members[peer].incarnation:
                incarnation = self._joining_incarnation(peer)
                if incarnation and self.peer_levels.get(peer, active.level) >= active.level:
                    self._append(active.bind_incarnation(peer, incarnation))
                    return
            elif core.is_member(peer) and self._caught_up(peer):
                self._catch_up_rounds.pop(peer, None)
                self._append(active.promote(peer))
                return

    def _joining_incarnation(self, peer: str) -> str:
        """Return the incarnation with which an added node is connected, or "" if the leader must keep waiting.

        The node has an empty data directory, or an intact one from this cluster. A removed member that is still
        connected may be hung or not stopped yet. Its replacement takes priority, and gets some time because it could
        not connect before.
        """
        if peer in self.empty_nodes:
            return self.empty_nodes[peer]
        active, connected = self._core.configurations.active, self._core.links.get(peer, "")
        if active.member_role(peer, connected) != "removed":
            return connected
        member = active.members.get(peer)
        since = frozen.now if member is None else self._awaited_since.setdefault(peer, frozen.now)
        return connected if frozen.now - since >= _REPLACEMENT_WAIT_S else ""

    def _caught_up(self, peer: str) -> bool:
        """Return whether a learner finished a catch-up round in less than an election timeout.

        A round replicates the log as it was when the round started. After a short round, little is still missing.
        """
        core = self._core
        match = core.match[core.nodes[peer]]
        goal, since = self._catch_up_rounds.setdefault(peer, (core.last_index, frozen.now))
        if match < goal:
            return False
        if frozen.now - since < self._settings.election_min_s:
            return True
        self._catch_up_rounds[peer] = core.last_index, frozen.now
        return False

    def on_applied(self, index: int) -> None:
        """Resolve the changes up to ``index``, which were applied within the current leadership."""
        if self._waiting:
            members = self._core.configurations.at(index)
            self.resolved += [(token, members) for token, change_index in self._waiting if change_index <= index]
            self._waiting = [waiting for waiting in self._waiting if waiting[1] > index]

    def on_deposed(self) -> None:
        """Fail pending changes after losing leadership. They may or may not be in other nodes' logs."""
        self.resolved += [
            (token, OutcomeUnknown("leadership changed before the membership change was committed"))
            for token, _ in self._waiting
        ]
        self._waiting, self._catch_up_rounds, self._awaited_since = [], {}, {}

    def members_changed(self) -> None:
        """Drop the catch-up state of removed members."""
        members = self._core.configurations.active.members
        self._catch_up_rounds = {peer: goal for peer, goal in self._catch_up_rounds.items() if peer in members}
        self._awaited_since = {peer: since for peer, since in self._awaited_since.items() if peer in members}


class LeadershipTransfer:
    """A leadership transfer: the leader pauses writes until the target has the full log, then tells it to campaign."""

    def __init__(self, core: Core, settings: RaftSettings) -> None:
        self._core, self._settings = core, settings
        self._target: tuple[str, float, bool] | None = None  # (peer, deadline, whether Campaign was sent)

    @property
    def active(self) -> bool:
        """Whether a transfer is in progress. No commands are appended during it."""
        return self._target is not None

    def next_deadline(self) -> float:
        """Return the time at which the transfer is abandoned; ``inf`` if there is none."""
        return float("inf") if self._target is None else self._target[1]

    def start(self, peer: str) -> None:
        """Start a transfer if this node leads and ``peer`` is in sync. Repeating the call does not extend it."""
        in_progress = self._target is not None and self._target[0] == peer
        if not in_progress and self._core.ready and _is_in_sync(self._core, self._settings, peer):
            self._target = (peer, frozen.now + self._settings.transfer_s, False)

    def reset(self) -> None:
        """Clear the transfer after losing leadership, whether or not it succeeded."""
        self._target = None

    def tick(self) -> None:
        """Advance the transfer. The leader calls this in every pass."""
        if self._target is None:
            return
        core = self._core
        peer, deadline, campaign_sent = self._target
        if frozen.now >= deadline or not _is_in_sync(core, self._settings, peer):
            self._target = None
        elif not campaign_sent and core.match[core.nodes[peer]] == core.last_index:
            core.outbox.late.append((peer, Campaign(core.term)))
            # Writes are paused, so wait only briefly for a target that does not campaign or does not win.
            deadline = min(deadline, frozen.now + _SILENT_PERIODS * self._settings.append_period_s)
            self._target = (peer, deadline, True)

    def on_campaign(self, peer: str, message: Campaign, campaign: Callable[[], None]) -> None:
        """Campaign at the leader's request. Skip the pre-vote, which followers with a live leader would reject."""
        core = self._core
        if message.term == core.term and core.leader == peer and core.state != LEADER:
            campaign()
