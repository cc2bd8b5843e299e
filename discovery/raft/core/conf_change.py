"""The leader's side of membership: one change at a time, learners that become voters, and leadership handed over.

The guard of hazard 15: no change while the last one is above the commit index, none before the no-op of the term is
applied. A node is added as a learner, which costs no quorum; it votes by a second entry, once a whole round of
catching up took less than an election timeout (Raft dissertation, section 4.2.1). A leader does not remove itself.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Final

from discovery.core import feature_levels
from discovery.errors import Conflict, NotApplied, OutcomeUnknown, RegistryError
from discovery.raft.core.syncobj import LEADER, Core
from discovery.raft.core.syncobj_patch import frozen
from discovery.raft.protocol.configuration import Add, Change, Configuration, Update, encode_entry, is_single_change
from discovery.raft.protocol.messages import Campaign
from discovery.raft.protocol.types import Settings

_SILENT_PERIODS: Final = 3
"""A peer that did not answer for so many heartbeats is not waited for."""
_REPLACEMENT_WAIT_S: Final = 2.0
"""So long who takes the place of a removed member may take to connect: it was kept out until then, and tries again."""


def _is_in_sync(core: Core, settings: Settings, peer: str) -> bool:
    """Whether a voter answers, and has what the log begins with: it could lead, or carry a majority, at once."""
    if peer not in core.voters:
        return False
    node = core.nodes[peer]
    silent_s = frozen.now - core.last_response[node]
    near = node in core.connected and core.next[node] > core.first_index
    return near and silent_s <= _SILENT_PERIODS * settings.append_period_s


class ConfChanges:
    """Runs inside the engine's pass. Outcomes gather in :attr:`resolved`."""

    def __init__(self, core: Core, settings: Settings) -> None:
        self._core, self._settings = core, settings
        self._waiting: list[tuple[Hashable, int]] = []
        self._catch_up_rounds: dict[str, tuple[int, float]] = {}
        self._awaited_since: dict[str, float] = {}
        self.empty_nodes: dict[str, str] = {}
        """Nodes with an empty data directory that are connected now: its incarnation by id."""
        self.peer_levels: dict[str, int] = {}
        """The highest feature level that a node announced, whether it is connected now or not."""
        self.resolved: list[tuple[Hashable, object]] = []

    def submit(self, token: Hashable, change: Change) -> None:
        """Make a change; answered under ``token`` with the configuration that holds, once it is applied here."""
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
        elif isinstance(change, Update):
            after = active.update_member(change)
        else:
            after = active.remove_member(change.node)
            self._check_removal(change.node, after)
        if after is not active:
            self._append(after)
        return self._core.configurations.active.index

    def _check_can_change(self) -> None:
        core = self._core
        if not core.ready:
            raise NotApplied("this node does not lead (any more), or has not begun to")
        if core.configurations.active.index > core.commit:
            raise NotApplied("another change of members is not committed yet: one at a time")

    def _check_level(self, change: Change) -> None:
        """Members change only when all understand the entry that says so; and nobody joins who would not."""
        level = self._core.configurations.active.level
        if level < feature_levels.MEMBERS:
            if held := self._level_blockers(feature_levels.MEMBERS):
                raise Conflict(
                    f"changing members needs feature level {feature_levels.MEMBERS}, the cluster is at {level}, held by "
                    f"{'; '.join(held)}. Bring them up with this version first"
                )
            raise NotApplied(f"the cluster is just being raised to feature level {feature_levels.MEMBERS}")
        if isinstance(change, Add) and (known := self.peer_levels.get(change.node, level)) < level:
            raise Conflict(
                f"{change.node} knows feature level {known}, the cluster is at {level}: install the version of the "
                f"other members on it"
            )

    def _level_blockers(self, level: int) -> list[str]:
        """Who keeps the cluster below a level, and why, for people."""
        core = self._core
        known = {core.node_id: core.configurations.known_level, **self.peer_levels}
        told = {peer: known.get(peer) for peer in sorted(core.configurations.active.members)}
        return [
            f"{peer}, " + ("which was not heard of yet" if it is None else f"which runs a version that knows {it}")
            for peer, it in told.items()
            if it is None or it < level
        ]

    def _common_level(self) -> int:
        """The highest level that every member knows; one that was never heard of holds the level."""
        core = self._core
        active = core.configurations.active
        others = (self.peer_levels.get(peer, active.level) for peer in active.members if peer != core.node_id)
        return min((core.configurations.known_level, *others))

    def _append(self, after: Configuration) -> None:
        assert is_single_change(self._core.configurations.active, after), "members change one at a time"
        self._core.append_configuration(encode_entry(after))

    def _check_removal(self, node: str, after: Configuration) -> None:
        """The dead may go, but not so many living ones that the rest could decide nothing."""
        core = self._core
        if node == core.node_id:
            raise Conflict(f"{node} leads: it cannot remove itself, leadership must be handed over first")
        voters = after.voters()
        near = sum(1 for peer in voters if peer == core.node_id or self._is_reachable(peer))
        if 2 * near <= len(voters):
            raise Conflict(
                f"without {node} only {near} of {len(voters)} voters would be within reach: the cluster could not "
                f"decide anything; bring the others back, or remove those first"
            )
        # From then on every write waits for one of the rest: not for one that has stopped answering, or catches up.
        close = sum(1 for peer in voters if peer == core.node_id or _is_in_sync(core, self._settings, peer))
        if 2 * close <= len(voters):
            raise NotApplied(f"only {close} of {len(voters)} voters without {node} are in step: not now")

    def _is_reachable(self, peer: str) -> bool:
        core = self._core
        node = core.nodes.get(peer)
        return node in core.connected and frozen.now - core.last_response[node] < self._settings.fallback_s

    def tick(self) -> None:
        """Each pass of a leader: raise the level, bind a learner that came, or make one a voter; the guard holds."""
        core = self._core
        active = core.configurations.active
        if not core.ready or active.index > core.commit:
            return
        if active.level < core.configurations.known_level and (level := self._common_level()) > active.level:
            self._append(active.raise_level(level))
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
        """The data directory with which a node is here that is added; empty: it has yet to come.

        An empty one, or one that was this cluster's before and is whole. But who was removed and is still connected may
        hang, or not be stopped yet: another that takes its place goes before it, and could not connect until now.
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
        """A round: all that the log had when it began. The last one was short, so what is missing now is little."""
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
        """The log up to ``index`` is applied here, in one leadership: answer who waits for it."""
        if self._waiting:
            members = self._core.configurations.at(index)
            self.resolved += [(token, members) for token, needed in self._waiting if needed <= index]
            self._waiting = [waiting for waiting in self._waiting if waiting[1] > index]

    def on_deposed(self) -> None:
        """The leadership ended: what was asked may be in the log of others, or not."""
        self.resolved += [(token, OutcomeUnknown("leadership changed meanwhile")) for token, _ in self._waiting]
        self._waiting, self._catch_up_rounds, self._awaited_since = [], {}, {}

    def members_changed(self) -> None:
        """Who was removed catches up no more, and is not waited for."""
        members = self._core.configurations.active.members
        self._catch_up_rounds = {peer: goal for peer, goal in self._catch_up_rounds.items() if peer in members}
        self._awaited_since = {peer: since for peer, since in self._awaited_since.items() if peer in members}


class LeadershipTransfer:
    """A leader gives its leadership to a voter: it takes no more writes until that has all, then tells it (24)."""

    def __init__(self, core: Core, settings: Settings) -> None:
        self._core, self._settings = core, settings
        self._target: tuple[str, float, bool] | None = None

    @property
    def active(self) -> bool:
        """Whether one is under way: then nothing is packed."""
        return self._target is not None

    def next_deadline(self) -> float:
        """When it is given up (``inf``: none is under way)."""
        return float("inf") if self._target is None else self._target[1]

    def start(self, peer: str) -> None:
        """Hand over to ``peer``, if it can take over and this node leads; asking again changes nothing."""
        asked = self._target is not None and self._target[0] == peer
        if not asked and self._core.ready and _is_in_sync(self._core, self._settings, peer):
            self._target = (peer, frozen.now + self._settings.transfer_s, False)

    def reset(self) -> None:
        """Leadership ended, with or without success."""
        self._target = None

    def tick(self) -> None:
        """Each pass of a leader."""
        if self._target is None:
            return
        core = self._core
        peer, until, told = self._target
        if frozen.now >= until or not _is_in_sync(core, self._settings, peer):
            self._target = None
        elif not told and core.match[core.nodes[peer]] == core.last_index:
            core.outbox.late.append((peer, Campaign(core.term)))
            # Whoever does not campaign at once, or does not win, has its reasons: nothing is written meanwhile.
            until = min(until, frozen.now + _SILENT_PERIODS * self._settings.append_period_s)
            self._target = (peer, until, True)

    def on_campaign(self, peer: str, message: Campaign, campaign: Callable[[], None]) -> None:
        """The leader of this term hands over: no pre-vote, its other followers still hear it (hazard 24)."""
        core = self._core
        if message.term == core.term and core.leader == peer and core.state != LEADER:
            campaign()
