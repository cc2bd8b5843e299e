"""Mutants: variants of the product that each omit one safeguard. ``tests/simulation`` checks that all are caught.

Hazard numbers refer to ``docs/internals/raft.md``.
"""

import asyncio
from collections.abc import Awaitable, Hashable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from typing import Any, Final
from unittest.mock import patch

import msgspec

from discovery.base import command as commands
from discovery.base.command import Evict, Meta
from discovery.base.errors import NotApplied
from discovery.base.model import ChangeSet
from discovery.cluster.lease.carryover import Carryover
from discovery.cluster.lease.checkpoints import Checkpointer
from discovery.cluster.lease.evictions import Evictor
from discovery.cluster.lease.heartbeats import Beat, HeartbeatService
from discovery.cluster.lease.lessor import ExpiredLease, LeaseClock, Lessor
from discovery.cluster.raft.core import engine
from discovery.cluster.raft.core.conf_change import ConfChanges
from discovery.cluster.raft.core.engine import Engine
from discovery.cluster.raft.core.prevote import PreVoter
from discovery.cluster.raft.core.syncobj import LEADER, Core
from discovery.cluster.raft.protocol.configuration import Change
from discovery.cluster.raft.protocol.entries import LogClock
from discovery.cluster.raft.protocol.messages import AppendEntries, NextIndex, PreVote, RaftMessage, ResponseVote
from discovery.cluster.raft.protocol.types import Output
from discovery.cluster.registry.service import Registry
from discovery.cluster.store import Outcome
from harness.sim.node import SimNode
from harness.sim.probes import ProbedRegistry
from harness.sim.runner import Plan, Simulation

STALE_MUTANT_ERRORS: Final = (AttributeError, NameError, TypeError)
"""Errors which mean that a mutant no longer fits the product's code. They do not count as catching it."""


class ForgetsVotes(Core):
    """Keeps its vote in memory only (hazard 1)."""

    def _SyncObj__setCurrentTerm(self, term: int, vote: str | None) -> None:
        super()._SyncObj__setCurrentTerm(term, None)
        self._SyncObj__votedForNodeId = vote


class AcceptsStaleAcks(Core):
    """Counts acknowledgements of any term (hazard 10)."""

    def on_next_index(self, peer: str, message: NextIndex) -> bool:
        return super().on_next_index(peer, msgspec.structs.replace(message, term=self.term))


class IgnoresHigherTerms(Core):
    """Adopts a higher term from the Raft paper's RPCs, but not from responses to them (hazard 16)."""

    def adopt_term(self, term: int) -> None:
        """Ignore the term."""

    def on_append(self, peer: str, message: AppendEntries) -> None:
        """Follow a leader with a higher term."""
        if message.term >= self.term:
            Core.adopt_term(self, message.term)
            super().on_append(peer, message)


class CountsNoVotes(Core):
    """Never becomes leader."""

    def on_response_vote(self, peer: str, message: ResponseVote) -> None:
        """Discard the vote."""


class AcknowledgesBeforeQuorum(Core):
    """Commits an entry as soon as it is on the leader's own disk."""

    def _SyncObj__applyLogEntries(self) -> bool:
        if self.state == LEADER:
            self.commit = max(self.commit, self.durable)
        return super()._SyncObj__applyLogEntries()


class CommitsEarlierTerms(Core):
    """Commits entries of earlier terms once a majority has them (Raft section 5.4.2, figure 8)."""

    def _SyncObj__applyLogEntries(self) -> bool:
        if self.state == LEADER:
            indexes = sorted([self.durable, *self.match.values()], reverse=True)
            self.commit = max(self.commit, indexes[self.majority - 1])
        return super()._SyncObj__applyLogEntries()


class ObeysStaleResets(Core):
    """Resends from the index in any response, even if later entries were acknowledged (hazard 18)."""

    def on_next_index(self, peer: str, message: NextIndex) -> bool:
        accepted = super().on_next_index(peer, message)
        if accepted and message.reset:
            self.next[self.nodes[peer]] = message.next
        return accepted


class StartsChangeBeforeCommit(ConfChanges):
    """Starts a membership change before the previous one is committed (hazard 15)."""

    def _check_can_change(self) -> None:
        """Skip the checks on any ready leader."""
        if not self._core.ready:
            super()._check_can_change()

    def tick(self) -> None:
        """Promote a learner that has caught up, even if the previous change is not committed."""
        core = self._core
        for peer, member in core.configurations.active.members.items():
            if member.role == "learner" and core.is_member(peer) and core.match[core.nodes[peer]] == core.last_index:
                self._append(core.configurations.active.promote(peer))
                return
        super().tick()


class AcknowledgesChangeBeforeCommit(ConfChanges):
    """Acknowledges a membership change as soon as it is in the leader's log."""

    def submit(self, token: Hashable, change: Change) -> None:
        super().submit(token, change)
        self.resolved += [(waiting, self._core.configurations.active) for waiting, _ in self._waiting]
        self._waiting = []


class GrantsAfterWinning(PreVoter):
    """Grants a pre-vote in the same pass in which it won its own."""

    def _should_grant(self, peer: str, message: PreVote) -> bool:
        won, self._won = self._won, False
        granted = super()._should_grant(peer, message)
        self._won = won
        return granted


class ConfirmsAloneDuringSync(Engine):
    """Assumes that no other node was elected while it syncs, and completes rounds without a majority."""

    def step_rounds(self) -> Output | None:
        for peer in self._core.voters:
            self._rounds.on_ack(peer, self._rounds.number)
        return super().step_rounds()


class CountsEchoesOfAnyTerm(Engine):
    """Counts a rejection from a later term as an echo, because no pass has adopted that term yet."""

    def _scan_for_round(self, peer: str, message: RaftMessage) -> None:
        super()._scan_for_round(peer, msgspec.structs.replace(message, term=self._core.term))


class AcknowledgesEntriesInEcho(Engine):
    """Acknowledges the entries that it is still syncing when it echoes a round."""

    def _echo_round(self) -> None:
        early, sent = self._core.outbox.early, len(self._core.outbox.early)
        super()._echo_round()
        early[sent:] = [
            (peer, msgspec.structs.replace(echo, success=True, next=self._core.last_index + 1))
            for peer, echo in early[sent:]
        ]


class LeadsWithHungDisk(Engine):
    """Keeps running rounds however long its sync takes, so that the followers never start an election."""

    def step_rounds(self) -> Output | None:
        if self._rounds_until > 0:
            self._rounds_until = float("inf")
        return super().step_rounds()


class UsesRawWallClock(LogClock):
    """Stamps entries with the leader's unadjusted wall clock."""

    def stamp(self, now: float, wall_ms: int) -> int:
        return wall_ms


class GainsSecondPerEntry(LogClock):
    """Lets a wall clock that is ahead advance log time by an extra second with every entry."""

    def stamp(self, now: float, wall_ms: int) -> int:
        elapsed_ns = int(now * 1e9) - self._at_ns
        ceiling_ns = self._log_ns + elapsed_ns + 10**9 if self._log_ns else wall_ms * 10**6
        self._log_ns, self._at_ns = max(self._log_ns, min(wall_ms * 10**6, ceiling_ns)), int(now * 1e9)
        return self._log_ns // 10**6


class EvictsUnconditionally(Registry):
    """Applies an eviction even if the lease has changed since the eviction was decided."""

    def _apply_to_store(self, command: bytes, meta: Meta) -> Outcome:
        envelope = commands.decode(command)
        if isinstance(envelope, commands.Envelope) and isinstance(envelope.command, Evict):
            versions = {lease.id: lease.version for lease in self.store.leases()}
            pairs = tuple(
                (lease, versions.get(lease, version), last_heartbeat)
                for lease, version, last_heartbeat in envelope.command.leases
            )
            command = commands.encode(Evict(meta.term, pairs))
        return self.store.apply(command, meta)


class ForwardsEvictions(Evictor):
    """Proposes an eviction like any other command: a later leader may append it (hazard 17)."""

    async def _confirm_and_evict(self, term: int, candidates: Sequence[ExpiredLease]) -> None:
        pairs = tuple((due.id, due.version, None) for due in candidates)
        await self._raft.propose(commands.encode(Evict(term, pairs)), 3.0)


class AcknowledgesUnconfirmed(HeartbeatService):
    """Acknowledges a heartbeat without confirming that it is still the leader."""

    def _join_round(self, count: int) -> Awaitable[int]:
        return asyncio.sleep(0, self._leadership.term)


class AcknowledgesDuringEviction(HeartbeatService):
    """Acknowledges a heartbeat although an eviction of its lease has been proposed."""

    async def _await_evictions(self, pending: object) -> None:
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
    """Sends the old clock of a lease that was restarted during the transfer."""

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

    async def _retry(self, items: Sequence[Beat], error: NotApplied, term: int, met_stall: bool) -> list[int]:
        raise error


class CountsStalls(LeaseClock):
    """Lets TTLs run while the process is stalled."""

    def now(self, monotonic: float, paused: bool = False) -> float:
        """Count every second."""
        return monotonic


class ScansTooRarely(Evictor):
    """Scans for expired leases far too rarely."""

    async def _wait_for_capacity(self) -> None:
        await asyncio.sleep(3.0)


class IgnoresIdempotencyKeys(Registry):
    """Does not store the results of requests with an Idempotency-Key."""

    def _apply_to_store(self, command: bytes, meta: Meta) -> Outcome:
        envelope = commands.decode(command)
        assert isinstance(envelope, commands.Envelope)
        return self.store.apply(commands.encode(envelope.command), meta)


class ReadsLocally(Registry):
    """Serves strong reads from its local state, without a read barrier."""

    async def barrier(self) -> None:
        """Return at once."""


class AppliesLocalTime(Registry):
    """Applies commands with its local wall clock instead of log time."""

    def _apply_to_store(self, command: bytes, meta: Meta) -> Outcome:
        return self.store.apply(command, msgspec.structs.replace(meta, time_ms=self._wall_ms()))


class SkipsChangeSets(ProbedRegistry):
    """Does not publish every revision."""

    def _report_change_set(self, change_set: ChangeSet) -> None:
        if change_set.revision % 50:
            self.node.subscriber.published(change_set, self.node.invariants.change_sets)


class TrustsThePageCache(SimNode):
    """Treats the data it reads at start-up as durable, although a killed process may not have synced it."""

    def start(self) -> None:
        """Skip the syncs during start-up."""
        self.disk._skip_syncs, previous = True, self.disk._skip_syncs
        super().start()
        self.disk._skip_syncs = previous


class IgnoresFailedSyncs(SimNode):
    """Continues after a failed sync."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        sync = self.disk.sync

        def sync_ignoring_errors(name: str) -> None:
            with suppress(OSError):
                sync(name)

        self.disk.sync = sync_ignoring_errors  # type: ignore[method-assign]


class AcknowledgesOnFullDisk(SimNode):
    """Treats a batch as written although the disk was full."""

    def _synced(self, output: Output, epochs: dict[str, int], full: str = "") -> None:
        super()._synced(output, epochs)


class IgnoresIncarnations(SimNode):
    """Accepts any peer by name, even one whose disk was wiped."""

    def accepts(self, other: Any) -> bool:
        return True


class WipedVoter(Simulation):
    """A simulation that wipes nodes at random, while their peers do not check identities (hazard 20)."""

    node_class = IgnoresIncarnations

    def kill(self, node: SimNode, *, power: bool) -> None:
        """Kill a node, and sometimes wipe its disk."""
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
    engine_type: type[Engine] = Engine,
) -> type[Simulation]:
    """Return a simulation class whose nodes are mutants.

    Args:
        core, node, engine_type: the subclasses to use.
        registry: a mutant of the registry or one of its parts; see :func:`mutated`.
        parts: replacements for names in :mod:`discovery.cluster.raft.core.engine`.
        kind: the base simulation class.
    """

    class MutantNode(node):  # type: ignore[valid-type, misc]
        core_class, engine_class = core, engine_type

        def start(self) -> None:
            """Start with the replacement parts patched in."""
            with ExitStack() as stack:
                for name, part in (parts or {}).items():
                    stack.enter_context(patch.object(engine, name, part))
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
    """Return the first seed that catches a mutant and its error, or ``None`` if no seed does."""
    for seed in seeds:
        try:
            kind(seed, plan or Plan(), **options).run()
        except STALE_MUTANT_ERRORS:
            raise
        except Exception as error:
            return seed, f"{type(error).__name__}: {error}"
    return None
