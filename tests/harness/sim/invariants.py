"""The invariants that are checked during every simulated run. A failed check raises :class:`Violation`.

They follow from ``docs/guarantees.md``:

- Each term has at most one leader.
- Each log index has the same content, outcome and resulting state on all nodes.
- Log time never decreases and never runs ahead of elapsed time.
- No acknowledged write is lost, and no refused write is applied.
- No write is applied twice, even if it is retried with its idempotency key.
- A leadership confirmation succeeds only if no later leader existed when it started.
- Rounds during a sync change no Raft state, and their messages carry and acknowledge no entry.
- A strong read sees every write acknowledged before it, and revisions never decrease.
- No lease expires sooner than its TTL after its last acknowledged heartbeat was sent.
- No lease outlives its TTL by much while a leader has a quorum.
- No node understates its staleness, and none is taken for one with a reverted disk.
- The feed has no gaps.
- A majority that was connected for five seconds had a leader during that time. A leader whose sync hangs does not
  count as one.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import combinations
from typing import Any, Final

from discovery.base.command import Checkpoint, Evict, Meta, Written
from discovery.base.errors import NotApplied
from discovery.cluster.raft.protocol.messages import AppendEntries, NextIndex, ReadIndexReply
from harness.sim.store_invariants import (
    ChangeSetEquality,
    ExactlyOnce,
    FeedSubscriber,
    LeaseExpiry,
    LogTime,
    ReplicaEquality,
    StrongReads,
    Violation,
)
lazy from discovery.base.command import Envelope
lazy from discovery.cluster.raft.protocol.types import Output
lazy from discovery.cluster.store import Outcome, Store
lazy from harness.sim.network import Network, World
lazy from harness.sim.node import SimNode

__all__ = ["LIVENESS_S", "Invariants", "Violation", "is_working_leader"]

LIVENESS_S: Final = 5.0
_STALENESS_ERROR_S: Final = 0.002
_HUNG_SYNC_S: Final = 0.5
"""No sync of a slow disk takes longer than this."""


class Invariants:
    """The events observed in one run, and the checks on them."""

    def __init__(self, world: World, majority: int) -> None:
        self.world = world
        self.majority = majority
        self.leaders: dict[int, tuple[str, float]] = {}
        self.replicas, self.exactly_once, self.change_sets = ReplicaEquality(), ExactlyOnce(), ChangeSetEquality()
        self.strong_reads, self.lease_expiry = StrongReads(), LeaseExpiry(majority)
        self.log_time = LogTime()
        self.acknowledged: dict[str, float] = {}
        self.refused: set[str] = set()
        self.unknown = 0
        self.last_heartbeat: dict[int, float] = {}
        self.evicted: dict[int, float] = {}
        self.ttl_s: dict[int, float] = {}
        self.reads = self.confirmations = self.confirmations_during_sync = self.installs = self.checkpoints = 0
        self.deferred_error: Exception | None = None
        """An exception that the engine would have swallowed. It is raised after the current pass."""
        self._leader_seen_at = world.now
        self._committed_at: list[float] = []  # by log index

    # Raft

    def role(self, node: str, role: str, term: int) -> None:
        """Record a node's role, and check that the term has only one leader."""
        if role != "leader":
            return
        first = self.leaders.setdefault(term, (node, self.world.now))
        if first[0] != node:
            raise Violation(f"{first[0]} and {node} both led term {term}")

    def applied(self, node: str, envelope: Envelope, outcome: Outcome, meta: Meta, position: int) -> None:
        """Check the ``position``-th command of an entry after a node has applied it."""
        self.replicas.outcome(node, meta, position, outcome)
        self.log_time.applied(meta)
        name = getattr(envelope.command, "key", None)
        if name is not None and outcome.group is not None:
            self.exactly_once.effect(name, meta.index, position)
            if name in self.refused:
                raise Violation(f"{name} was refused as not applied, but was applied at index {meta.index}")
        for effect in outcome.leases:
            if effect.kind == "started":
                self.lease_expiry.restarted(effect.id)
        self.checkpoints += isinstance(envelope.command, Checkpoint)
        if isinstance(envelope.command, Evict):
            evicted_ids = {lease for lease, _, _ in envelope.command.leases}
            self.evictions(
                [effect.id for effect in outcome.leases if effect.kind == "gone" and effect.id in evicted_ids]
            )

    def write_completed(self, name: str, result: Any) -> None:
        """Check the response to a client's write."""
        if isinstance(result, NotApplied):
            self.refused.add(name)
            if name in self.exactly_once.effects:
                raise Violation(
                    f"{name} was refused as not applied, but took effect: {self.exactly_once.effects[name]}"
                )
        elif isinstance(result, Exception):
            self.unknown += 1
        elif isinstance(result, Written):
            self.acknowledge(name, result)
        else:
            raise Violation(f"{name}: {result}")

    def acknowledge(self, name: str, result: Written) -> None:
        """Record that a write was acknowledged, and check that it was applied."""
        self.acknowledged.setdefault(name, self.world.now)
        self.strong_reads.observe(self.world.now, result.revision)
        if name not in self.exactly_once.effects:
            raise Violation(f"{name} was acknowledged but never applied")

    def confirmed(self, node: str, term: int, started: float) -> None:
        """Check a round that started at ``started`` and confirmed the leadership of ``term``."""
        self.confirmations += 1
        later = [item for item in self.leaders.items() if item[0] > term and item[1][1] <= started]
        if later:
            raise Violation(f"{node} confirmed term {term} in a round started at {started}, after {later} led")

    @contextmanager
    def stepping_rounds(self, node: SimNode) -> Iterator[None]:
        """Check that the block, which runs during a sync, changes no Raft state."""
        before = _raft_state(node)
        yield
        if (after := _raft_state(node)) != before:
            raise Violation(f"{node.name} changed its Raft state from {before} to {after} during a sync")

    def sent_during_sync(self, node: SimNode, output: Output) -> None:
        """Check that the messages sent during a sync promise nothing that depends on it."""
        self.confirmations_during_sync += len(output.confirmed)
        for _, message in output.early:
            heartbeat = isinstance(message, AppendEntries) and not message.entries
            echo = isinstance(message, NextIndex) and not message.success and not message.reset
            if node.engine._core.wal.hard_state_changed or not (
                heartbeat or echo or isinstance(message, ReadIndexReply)
            ):
                raise Violation(f"{node.name} sent {message} during a sync")

    def read(self, node: SimNode, started: float) -> None:
        """Check a strong read that started at ``started`` and is now served from the node's state."""
        self.reads += 1
        self.strong_reads.read(node.name, started, self.world.now, node.registry.store.revision)
        for name, at in self.acknowledged.items():
            if at < started and not node.has(name):
                raise Violation(f"a read started at {started} on {node.name} misses {name}, acknowledged at {at}")

    # Feed

    def installed(self, subscriber: FeedSubscriber, store: Store) -> None:
        """Record that a node installed a snapshot."""
        self.installs += 1
        subscriber.snapshot_installed(store, self.change_sets)

    # Leases

    def evictions(self, leases: list[int]) -> None:
        """Record that a node evicted these leases."""
        for lease in leases:
            if lease in self.evicted:
                continue
            self.evicted[lease] = self.world.now
            self._check_lease(lease)

    def heartbeat_acknowledged(self, lease: int, sent: float) -> None:
        """Record the acknowledgement of a heartbeat that was sent at ``sent``."""
        self.last_heartbeat[lease] = max(self.last_heartbeat.get(lease, 0.0), sent)
        self._check_lease(lease)

    def _check_lease(self, lease: int) -> None:
        evicted, sent = self.evicted.get(lease), self.last_heartbeat.get(lease)
        if evicted is None or sent is None:
            return
        if evicted < sent + self.ttl_s[lease]:
            raise Violation(
                f"lease {lease} expired at {evicted}, {evicted - sent:.3f} s after an acknowledged heartbeat"
            )

    # Liveness

    def stepped(self, node: SimNode) -> None:
        """Check after an engine pass that no committed entry was truncated, which would lose acknowledged writes."""
        if self.deferred_error is not None:
            raise self.deferred_error
        core = node.engine._core
        if core.commit > core.last_index:
            raise Violation(f"{node.name} committed {core.commit}, but its log ends at {core.last_index}")
        if accuser := node.engine._guard.reported_by:
            raise Violation(f"{accuser} says that {node.name} has lost entries, but no disk was reverted")
        self._check_staleness(node)

    def _check_staleness(self, node: SimNode) -> None:
        """Check that a node has applied every entry that was committed when it claims to have been current."""
        core, currency = node.engine._core, node.engine._currency
        self._committed_at += [self.world.now] * (core.commit + 1 - len(self._committed_at))
        missing = core.applied + 1
        if currency.is_known and missing < len(self._committed_at):
            age_s = self.world.now - self._committed_at[missing]
            if age_s > currency.stale_s(node.engine._clock()) + _STALENESS_ERROR_S:
                raise Violation(f"{node.name} understates its staleness: it has missed an entry for {age_s:.3f} s")

    def check_periodically(self, nodes: list[SimNode], network: Network) -> None:
        """Check that leases expire in time, and that a majority connected for five seconds had a leader."""
        now = self.world.now
        self.lease_expiry.check_periodically(nodes, network, now)
        if any(map(is_working_leader, nodes)):
            self._leader_seen_at = now
        since = now - LIVENESS_S
        if self._leader_seen_at > since:
            return
        healthy = [node for node in nodes if node.healthy_since <= since]
        for group in combinations(healthy, self.majority):
            if all(network.connected_since(a.name, b.name) <= since for a, b in combinations(group, 2)):
                statuses = [node.engine.status() for node in group]
                raise Violation(
                    f"{[n.name for n in group]} have been connected for {LIVENESS_S} s without a leader: {statuses}"
                )


def _raft_state(node: SimNode) -> tuple[object, ...]:
    core = node.engine._core
    log = (core.last_index, core.commit, core.applied, core.configurations.active.index)
    return core.term, core.wal.voted_for, core.state, core.leader, *log


def is_working_leader(node: SimNode) -> bool:
    """Return whether a node is a ready leader whose process runs and whose disk does not hang."""
    hangs = node.sync_started_at is not None and node.world.now - node.sync_started_at > _HUNG_SYNC_S
    return node.running and not hangs and node.engine.status().ready
