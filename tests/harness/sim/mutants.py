"""Broken nodes: each leaves out one guard. A check that catches none of them proves nothing (``tests/simulation``)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Hashable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from typing import Any
from unittest.mock import patch

import msgspec

from discovery import command as commands
from discovery.command import Evict, Meta
from discovery.errors import NotApplied
from discovery.lease.carryover import Carryover
from discovery.lease.checkpoints import Checkpointer
from discovery.lease.evictions import Evictor
from discovery.lease.heartbeats import Beat, HeartbeatService
from discovery.lease.lessor import ExpiredLease, LeaseClock, Lessor
from discovery.model import Group
from discovery.raft.core import member
from discovery.raft.core.conf_change import ConfChanges
from discovery.raft.core.prevote import PreVoter
from discovery.raft.core.syncobj import LEADER, Core
from discovery.raft.protocol.configuration import Change
from discovery.raft.protocol.entries import LogClock
from discovery.raft.protocol.messages import AppendEntries, NextIndex, PreVote, ResponseVote
from discovery.raft.protocol.types import Output
from discovery.registry.service import Registry
from discovery.store import Outcome
from harness.sim.node import SimNode
from harness.sim.probes import ProbedRegistry
from harness.sim.runner import Plan, Simulation


class ForgetsVotes(Core):
    """Keeps its vote in memory only (hazard 1)."""

    _vote: str | None = None

    @property
    def _SyncObj__votedForNodeId(self) -> str | None:
        return self._vote

    @_SyncObj__votedForNodeId.setter
    def _SyncObj__votedForNodeId(self, node_id: str | None) -> None:
        self._vote = node_id

    def adopt_term(self, term: int) -> None:
        """With a new term comes no vote."""
        if term > self.term:
            self._vote = None
        super().adopt_term(term)


class AcceptsStaleAcks(Core):
    """Counts acknowledgements of any term (hazard 10)."""

    def on_next_index(self, peer: str, message: NextIndex) -> bool:
        """Whatever the term."""
        return super().on_next_index(peer, msgspec.structs.replace(message, term=self.term))


class IgnoresHigherTerms(Core):
    """Follows a higher term only where the Raft paper's RPCs say so, and not in answers to them (hazard 16)."""

    def adopt_term(self, term: int) -> None:
        """Not for answers and questions."""

    def on_append(self, peer: str, message: AppendEntries) -> None:
        """A leader of a higher term is followed."""
        if message.term >= self.term:
            Core.adopt_term(self, message.term)
            super().on_append(peer, message)


class CountsNoVotes(Core):
    """Never becomes leader."""

    def on_response_vote(self, peer: str, message: ResponseVote) -> None:
        """Into the void."""


class AcknowledgesBeforeQuorum(Core):
    """Takes for committed what its own disk holds."""

    def _SyncObj__applyLogEntries(self) -> bool:
        if self.state == LEADER:
            self._commit = max(self._commit, self.durable)
        return super()._SyncObj__applyLogEntries()


class CommitsEarlierTerms(Core):
    """Commits what a majority holds, whatever its term (Raft section 5.4.2, figure 8)."""

    def _SyncObj__applyLogEntries(self) -> bool:
        if self.state == LEADER:
            held = sorted([self.durable, *self.match.values()], reverse=True)
            self._commit = max(self._commit, held[self.majority - 1])
        return super()._SyncObj__applyLogEntries()


class ObeysStaleResets(Core):
    """Sends again from wherever an answer says, also from below what is acknowledged (hazard 18)."""

    def on_next_index(self, peer: str, message: NextIndex) -> bool:
        """Believe a reset."""
        ours = super().on_next_index(peer, message)
        if ours and message.reset:
            self.next[self.nodes[peer]] = message.next
        return ours


class StartsChangeBeforeCommit(ConfChanges):
    """Begins a change of members while the last one is not committed (hazard 15)."""

    def _check_can_change(self) -> None:
        """Whoever leads may."""
        if not self._core.ready:
            super()._check_can_change()

    def tick(self) -> None:
        """Promote whoever caught up, whether the last change is committed or not."""
        core = self._core
        for peer, one in core.configurations.active.members.items():
            if one.role == "learner" and core.is_member(peer) and core.match[core.nodes[peer]] == core.last_index:
                self._append(core.configurations.active.promote(peer))
                return
        super().tick()


class AcknowledgesChangeBeforeCommit(ConfChanges):
    """Tells an operator that the members are changed when that is in the leader's log."""

    def submit(self, token: Hashable, change: Change) -> None:
        """Done."""
        super().submit(token, change)
        self.resolved += [(waiting, self._core.configurations.active) for waiting, _ in self._waiting]
        self._waiting = []


class GrantsAfterWinning(PreVoter):
    """Gives a pre-vote away in the very pass in which it won one itself."""

    def _should_grant(self, peer: str, message: PreVote) -> bool:
        won, self._won = self._won, False
        granted = super()._should_grant(peer, message)
        self._won = won
        return granted


class UsesRawWallClock(LogClock):
    """Stamps entries with the leader's wall clock, as it is."""

    def stamp(self, now: float, wall_ms: int) -> int:
        """Whatever it says."""
        return wall_ms


class GainsSecondPerEntry(LogClock):
    """Lets a clock that is ahead gain a second with every entry."""

    def stamp(self, now: float, wall_ms: int) -> int:
        """As it was once."""
        elapsed_ns = int(now * 1e9) - self._at_ns
        ceiling_ns = self._log_ns + elapsed_ns + 10**9 if self._log_ns else wall_ms * 10**6
        self._log_ns, self._at_ns = max(self._log_ns, min(wall_ms * 10**6, ceiling_ns)), int(now * 1e9)
        return self._log_ns // 10**6


class EvictsUnconditionally(Registry):
    """Applies an eviction whatever happened to the lease since it was decided."""

    def _apply_to_store(self, command: bytes, meta: Meta) -> Outcome:
        envelope = commands.decode(command)
        if isinstance(envelope, commands.Envelope) and isinstance(envelope.command, Evict):
            held = {lease.id: lease.version for lease in self.store.leases()}
            pairs = tuple((lease, held.get(lease, version), heard) for lease, version, heard in envelope.command.leases)
            command = commands.encode(Evict(meta.term, pairs))
        return self.store.apply(command, meta)


class ForwardsEvictions(Evictor):
    """Proposes an eviction like any other command: a later leader may append it (hazard 17)."""

    async def _confirm_and_evict(self, term: int, candidates: Sequence[ExpiredLease]) -> None:
        pairs = tuple((due.id, due.version, None) for due in candidates)
        await self._raft.propose(commands.encode(Evict(term, pairs)), 3.0)


class AcknowledgesUnconfirmed(HeartbeatService):
    """Acknowledges a heartbeat once it is noted, without asking whether it still leads."""

    def _join_round(self, count: int) -> Awaitable[int]:
        return asyncio.sleep(0, self._leadership.term)


class AcknowledgesDuringEviction(HeartbeatService):
    """Acknowledges a heartbeat although an eviction of its lease has been proposed."""

    async def _await_evictions(self, noted: object) -> None:
        pass


class KeepsCheckpoints(Checkpointer):
    """Leaves the checkpoint of a renewed lease in the log."""

    async def clear(self, ids: Iterable[int]) -> None:
        """Do nothing."""


class DropsRemainingTtls(Carryover):
    """Treats a planned transfer like any other election."""

    def step_down(self) -> None:
        """Send nothing."""


class AcceptsTtlsOfAnyTerm(Carryover):
    """Accepts remaining TTLs although another leader may have acknowledged heartbeats since."""

    def _is_successor(self, term: int) -> bool:
        return self._leadership.ready


class CarriesRestartedLeases(Carryover):
    """Sends the old clock of a lease that was started afresh during the transfer."""

    def exclude(self, effects: object) -> None:
        """Exclude nothing."""


class ShortensRenewedLeases(Lessor):
    """Lets the previous leader's clocks override its own heartbeats."""

    def renew(self, id: int, now: float) -> int | None:
        """Leave the clock marked as inherited."""
        if id in self._clocks:
            self._clocks[id].renewed = now
        return self.ttl_ms(id)


class RefusesDuringTransfer(HeartbeatService):
    """Fails the heartbeats that arrive between two leaders."""

    async def _retry(self, items: Sequence[Beat], error: NotApplied, term: int) -> list[int]:
        raise error


class CountsStalls(LeaseClock):
    """Lets TTLs run while the process stands still."""

    def now(self, monotonic: float) -> float:
        """Count every second."""
        return monotonic


class ScansTooRarely(Evictor):
    """Looks for what is due far too seldom."""

    async def _wait_for_capacity(self) -> None:
        await asyncio.sleep(3.0)


class IgnoresIdempotencyKeys(Registry):
    """Keeps no results of requests with an Idempotency-Key."""

    def _apply_to_store(self, command: bytes, meta: Meta) -> Outcome:
        envelope = commands.decode(command)
        assert isinstance(envelope, commands.Envelope)
        return self.store.apply(commands.encode(envelope.command), meta)


class ReadsLocally(Registry):
    """Serves strong reads from what it has."""

    async def barrier(self) -> None:
        """Return at once."""


class AppliesLocalTime(Registry):
    """Lets the wall clock into the state."""

    def _apply_to_store(self, command: bytes, meta: Meta) -> Outcome:
        return self.store.apply(command, msgspec.structs.replace(meta, time_ms=self._wall_ms()))


class SkipsGroups(ProbedRegistry):
    """Does not publish every revision."""

    def _report_group(self, group: Group) -> None:
        if group.revision % 50:
            self.node.subscriber.published(group, self.node.invariants.groups)


class TrustsThePageCache(SimNode):
    """Takes for durable what it read at the start (a killed process may not have synced it)."""

    def start(self) -> None:
        """Sync nothing of it."""
        self.disk._skip_syncs, lying = True, self.disk._skip_syncs
        super().start()
        self.disk._skip_syncs = lying


class IgnoresFailedSyncs(SimNode):
    """Goes on after a sync that failed."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        sync = self.disk.sync

        def forgiving(name: str) -> None:
            with suppress(OSError):
                sync(name)

        self.disk.sync = forgiving  # type: ignore[method-assign]


class AcknowledgesOnFullDisk(SimNode):
    """Takes a batch that found no room for written."""

    def _synced(self, output: Output, epochs: dict[str, int], full: str = "") -> None:
        super()._synced(output, epochs)


class IgnoresIncarnations(SimNode):
    """Takes everybody by name, also one with an emptied disk."""

    def accepts(self, other: Any) -> bool:
        """Whoever says so."""
        return True


class WipedVoter(Simulation):
    """Wipes nodes in the middle of it all, and nobody asks who they are (hazard 20)."""

    node_class = IgnoresIncarnations

    def kill(self, node: SimNode, *, power: bool) -> None:
        """Sometimes with the disk."""
        super().kill(node, power=power)
        if self.world.chance(0.3):
            node.disk.wipe()
            node.incarnation += "'"


@contextmanager
def mutated(*mutants: type) -> Iterator[None]:
    """Replace methods of each mutant's base class with the mutant's own, which therefore cannot use ``super()``.

    Raises:
        AttributeError: the base class no longer has a method that a mutant overrides.
    """
    with ExitStack() as stack:
        for mutant in mutants:
            for name, method in vars(mutant).items():
                if callable(method):
                    stack.enter_context(patch.object(mutant.__base__, name, method))
        yield


def mutant_simulation(
    core: type[Core] = Core,
    registry: type | None = None,
    node: type[SimNode] = SimNode,
    parts: dict[str, Any] | None = None,
    kind: type[Simulation] = Simulation,
) -> type[Simulation]:
    """A simulation whose nodes are mutants.

    Args:
        core, node: subclasses to use.
        registry: a mutant of the registry or one of its parts; see :func:`mutated`.
        parts: what to put in place of names in :mod:`discovery.raft.core.member`.
        kind: the simulation.
    """

    class MutantNode(node):  # type: ignore[valid-type, misc]
        core_class = core

        def start(self) -> None:
            """With the parts of a mutant."""
            with ExitStack() as stack:
                for name, part in (parts or {}).items():
                    stack.enter_context(patch.object(member, name, part))
                super().start()

    class MutantSimulation(kind):  # type: ignore[valid-type, misc]
        node_class = MutantNode

        def run(self) -> Any:
            """Run with the mutant's methods in place."""
            with mutated(registry) if registry else nullcontext():
                return super().run()

    return MutantSimulation


def first_caught(
    kind: type[Simulation], seeds: range, plan: Plan | None = None, **options: Any
) -> tuple[int, str] | None:
    """The first seed that catches a mutant, and how; ``None`` when none does."""
    for seed in seeds:
        try:
            kind(seed, plan or Plan(), **options).run()
        except Exception as error:
            return seed, f"{type(error).__name__}: {error}"
    return None
