"""Invariants of the state machine and its feed. Each class records events and raises :class:`Violation`.

They check that states are equal at equal indexes, that log time never decreases, and that each write takes effect once.
They also check that the feed has no gaps, duplicates or reordering, that strong reads never see a lower revision, and
that leases expire in time.
"""

import zlib
from typing import Any, Final

import msgspec

from discovery.base.command import Failure, Written
from discovery.base.errors import Compacted, Unavailable
lazy from discovery.base.command import Meta
lazy from discovery.base.model import ChangeSet
lazy from discovery.cluster.store import Outcome, Store
lazy from harness.sim.network import Network
lazy from harness.sim.node import SimNode

DIGEST_EVERY: Final = 64
"""A digest costs much more than a command, so states are compared only before every Nth entry."""

EXPIRY_SLACK_S: Final = 0.7
"""How long a lease may outlive its TTL, in the leader's time.

This covers two timing wheel buckets, a round and a commit at the highest latency, and the 0.3 s that a leader waits for
a target that stops responding during a leadership transfer.
"""

TRANSFER_S: Final = 0.4
"""A planned transfer between healthy nodes is complete by then, including the remaining TTLs."""

_encode = msgspec.msgpack.Encoder().encode


class Violation(AssertionError):
    """An invariant does not hold."""


def fingerprint(value: Any) -> int:
    """Return a checksum of a record that is the same in every process."""
    return zlib.crc32(_encode(value))


class LogTime:
    """Checks that log time never decreases and runs at most 25% faster than real time (decision 010)."""

    def __init__(self) -> None:
        self._stamped: dict[tuple[int, int], float] = {}
        self._first: tuple[int, float] | None = None
        self._last = (0, 0, 0.0)
        self.checks = 0

    def stamping(self, term: int, index: int, now: float) -> None:
        """Record when a leader read its wall clock for the entry that it may append at ``index``."""
        self._stamped[term, index] = now

    def applied(self, meta: Meta) -> None:
        """Check an entry when the first node applies it."""
        index, time_ms, at = self._last
        if meta.index <= index:
            return
        if meta.time_ms < time_ms:
            raise Violation(f"log time decreased from {time_ms} at {index} to {meta.time_ms} at {meta.index}")
        now = self._stamped.get((meta.term, meta.index))
        if now is None:  # batched with the previous entry
            self._last = (meta.index, meta.time_ms, at)
            return
        self._last = (meta.index, meta.time_ms, now)
        if self._first is None:
            self._first = (meta.time_ms, now)
            return
        self.checks += 1
        for since_ms, since in (self._first, (time_ms, at)):
            if meta.time_ms - since_ms > 1250 * (now - since) + 2:
                raise Violation(
                    f"log time ran ahead: {meta.time_ms - since_ms} ms at index {meta.index} in {now - since:.6f} s"
                )


class ReplicaEquality:
    """Checks that all nodes have the same content and outcome for each command, and the same state at each index."""

    def __init__(self) -> None:
        self._commands: dict[tuple[int, int], tuple[int, int, int]] = {}
        self._outcomes: dict[tuple[int, int], int] = {}
        self._states: dict[int, str] = {}

    def command(self, node: str, command: bytes, meta: Meta, position: int) -> None:
        """Check the ``position``-th command of an entry before a node applies it."""
        content = (meta.term, meta.time_ms, zlib.crc32(command))
        first = self._commands.setdefault((meta.index, position), content)
        if first != content:
            raise Violation(f"index {meta.index} was applied as {first} and, on {node}, as {content}")

    def outcome(self, node: str, meta: Meta, position: int, outcome: Outcome) -> None:
        """Check the outcome of a command on a node."""
        checksum = fingerprint((outcome.result, outcome.group, outcome.leases))
        if self._outcomes.setdefault((meta.index, position), checksum) != checksum:
            raise Violation(f"command {position} of index {meta.index} had a different outcome on {node}: {outcome}")

    def state(self, node: str, index: int, store: Store) -> None:
        """Check a node's state before it applies ``index``."""
        if index % DIGEST_EVERY == 0:
            digest = store.digest()
            if self._states.setdefault(index, digest) != digest:
                raise Violation(f"{node} has a different state from the others before index {index}")


class ExactlyOnce:
    """Checks that a write has one effect and one result, however often it is sent with its Idempotency-Key."""

    def __init__(self) -> None:
        self.effects: dict[str, tuple[int, int]] = {}
        self.revisions: dict[str, int] = {}
        self.repeats = 0

    def effect(self, name: str, index: int, position: int) -> None:
        """Record that a write changed the state on some node."""
        first = self.effects.setdefault(name, (index, position))
        if first != (index, position):
            raise Violation(f"{name} took effect at {first} and again at {(index, position)}")

    def write_completed(self, name: str, result: Any) -> None:
        """Check the response to an attempt of an idempotent write."""
        if isinstance(result, Failure) or not isinstance(result, Written):
            raise Violation(f"{name} failed when repeated with its idempotency key: {result}")
        first = self.revisions.setdefault(name, result.revision)
        if first != result.revision:
            raise Violation(f"{name} returned revision {first}, but a repeat returned {result.revision}")
        if name not in self.effects:
            raise Violation(f"{name} was acknowledged but never took effect")


class ChangeSetEquality:
    """Checks that all nodes publish the same changes for each revision."""

    def __init__(self) -> None:
        self._known: dict[int, int] = {}

    def check(self, node: str, change_set: ChangeSet) -> None:
        """Check a change set that a node published."""
        checksum = fingerprint(change_set)
        if self._known.setdefault(change_set.revision, checksum) != checksum:
            raise Violation(f"{node} published different changes for revision {change_set.revision} than another node")


class FeedSubscriber:
    """A model of a node's DNS worker. It outlives the node process and rejects gaps and repeats in the feed."""

    def __init__(self, node: str) -> None:
        self.node = node
        self.revision = 0
        self._published = 0
        self.full_syncs = 0

    def restarted(self, revision: int) -> None:
        """Record that a new node process started at ``revision``. The subscriber is usually further ahead."""
        self._published = revision

    def snapshot_installed(self, store: Store, change_sets: ChangeSetEquality) -> None:
        """Resume from the snapshot's change log, or do a full sync if that log is too short."""
        self._published = store.revision
        try:
            missed = store.changes_since(self.revision)
        except Unavailable:
            return
        except Compacted:
            self.revision = store.revision
            self.full_syncs += 1
            return
        for change_set in missed:
            change_sets.check(self.node, change_set)
            self._accept(change_set)
        if self.revision != store.revision:
            raise Violation(f"{self.node}: the change log ends at {self.revision}, the state is at {store.revision}")

    def published(self, change_set: ChangeSet, change_sets: ChangeSetEquality) -> None:
        """Check a change set that the node published, and apply it if it is new."""
        change_sets.check(self.node, change_set)
        if change_set.revision != self._published + 1:
            raise Violation(f"{self.node} published revision {change_set.revision} after {self._published}")
        self._published = change_set.revision
        if change_set.revision > self.revision:
            self._accept(change_set)

    def _accept(self, change_set: ChangeSet) -> None:
        if change_set.revision != self.revision + 1:
            raise Violation(
                f"the feed subscriber of {self.node} got revision {change_set.revision} after {self.revision}"
            )
        self.revision = change_set.revision


class StrongReads:
    """Checks that a strong read on any node returns at least the highest revision that a client has seen."""

    def __init__(self) -> None:
        self._seen: list[tuple[float, int]] = [(0.0, 0)]

    def observe(self, now: float, revision: int) -> None:
        """Record that a client has seen a revision."""
        if revision > self._seen[-1][1]:
            self._seen.append((now, revision))

    def read(self, node: str, started: float, now: float, revision: int) -> None:
        """Check a strong read that started at ``started`` and returned ``revision``."""
        for at, known in reversed(self._seen):
            if at < started:
                if revision < known:
                    raise Violation(
                        f"a read started at {started} on {node} saw revision {revision}, but {known} was seen at {at}"
                    )
                break
        self.observe(now, revision)


class _Transfer(msgspec.Struct, frozen=True):
    """A request to transfer leadership, with the seconds since the leader's last heartbeat for each lease."""

    leader: SimNode
    at: float
    silent_s: dict[int, float]


class LeaseExpiry:
    """Checks that no lease outlives its TTL plus a bound while the leader has a quorum, and that none expires early.

    Time during which the leader's process was paused does not count toward a TTL. A planned transfer between healthy
    nodes stops the count only while it lasts. An unplanned election restarts it.
    """

    def __init__(self, majority: int) -> None:
        self._majority = majority
        self._renewed_at: dict[tuple[str, int], float] = {}
        self._renewed_awake_s: dict[tuple[str, int], float] = {}
        self._leadership: tuple[tuple[str, int, int], float] = (("", 0, 0), 0.0)
        self._transfers: dict[int, list[_Transfer]] = {}  # by term
        self._counted_from: dict[int, float] = {}  # by lease, as of the last check
        self._carried_over: dict[int, float] = {}  # the same, as the current leader must have inherited it
        self._predecessor: _Transfer | None = None
        self.checks = self.carried = 0

    def transferring(self, leader: SimNode) -> None:
        """Record that a leader is asked to transfer its leadership."""
        silent_s = {
            lease: leader.awake_s() - at for (name, lease), at in self._renewed_awake_s.items() if name == leader.name
        }
        self._transfers.setdefault(leader.registry.lead.term, []).append(_Transfer(leader, leader.world.now, silent_s))

    def renewed(self, lease: int, leader: SimNode) -> None:
        """Record that the leader renewed or started a lease."""
        key = (leader.name, lease)
        self._renewed_at[key], self._renewed_awake_s[key] = leader.world.now, leader.awake_s()

    def promoted(self, leader: SimNode, store: Store) -> None:
        """Start a new leader's count, from a checkpoint or from where a planned transfer left off."""
        transfers = self._transfers.get(leader.registry.lead.term - 1, [])
        for lease in store.leases():
            used_s = 0.0 if lease.remaining_ms is None else (lease.ttl_ms - lease.remaining_ms) / 1000
            used_s = max([used_s, *(transfer.silent_s.get(lease.id, 0.0) for transfer in transfers)])
            self._renewed_awake_s[leader.name, lease.id] = leader.awake_s() - used_s

    def evicting(self, lease: int, leader: SimNode) -> None:
        """Check that a lease's TTL has passed when the leader decides to evict it."""
        record = leader.registry.store.lease(lease)
        silent_s = leader.awake_s() - self._renewed_awake_s.get((leader.name, lease), 0.0)
        if record is not None and silent_s * 1000 < record.ttl_ms - 1:
            raise Violation(
                f"{leader.name} evicts lease {lease} of {record.ttl_ms} ms only {silent_s:.3f} s after its last renewal"
            )

    def check_periodically(self, nodes: list[SimNode], network: Network, now: float) -> None:
        """Check that no lease is overdue."""
        leader = max(
            (node for node in nodes if _is_ready_leader(node)), key=lambda n: n.engine.status().term, default=None
        )
        if leader is None:
            return
        leadership = (leader.name, leader.process, leader.engine.status().term)
        if self._leadership[0] != leadership:
            self._expect_carryover(leadership[2], now)
            self._leadership = (leadership, now)
            self._on_new_leader(leader, now)
        since = max(self._leadership[1], network.normal_since, self._quorum_since(leader, nodes, network))
        if since > self._leadership[1] or self._transfer_was_disturbed(leader, nodes, network):
            self._carried_over = {}
        self._counted_from = {}
        for lease in leader.registry.store.leases():
            # Even a lease that was overdue at the transfer gets the time that the transfer may take.
            carried = max(self._carried_over.get(lease.id, since), since + TRANSFER_S - lease.ttl_ms / 1000)
            started = self._counted_from[lease.id] = max(carried, self._renewed_at.get((leader.name, lease.id), 0.0))
            self.carried += started < since
            self.checks += 1
            if now > started + lease.ttl_ms / 1000 + EXPIRY_SLACK_S:
                raise Violation(
                    f"lease {lease.id} of {lease.ttl_ms} ms is alive {now - started:.3f} s after its last heartbeat, "
                    f"although {leader.name} has led with a quorum since {since:.3f}"
                )

    def _expect_carryover(self, term: int, now: float) -> None:
        """Continue the previous leader's count if it has just handed over, and had itself finished taking over."""
        (_, _, previous_term), previous_since = self._leadership
        transfer = next(
            (candidate for candidate in self._transfers.get(term - 1, []) if candidate.at > now - TRANSFER_S), None
        )
        self._predecessor, self._carried_over = transfer, {}
        if transfer is not None and previous_term == term - 1 and previous_since < transfer.at - TRANSFER_S:
            for lease, started in self._counted_from.items():
                renewed_at = self._renewed_at.get((transfer.leader.name, lease), 0.0)
                self._carried_over[lease] = min(now, max(started, renewed_at) + now - transfer.at)

    def restarted(self, lease: int) -> None:
        """Record that the log restarted a lease, which leaves nothing to carry over."""
        self._counted_from.pop(lease, None)

    def _transfer_was_disturbed(self, leader: SimNode, nodes: list[SimNode], network: Network) -> bool:
        transfer = self._predecessor
        if transfer is None:
            return False
        link_since = network.connected_since(leader.name, transfer.leader.name)
        majority_since = self._quorum_since(leader, nodes, network)
        return (
            max(network.normal_since, link_since, majority_since, transfer.leader.healthy_since)
            > transfer.at - TRANSFER_S
        )

    def _on_new_leader(self, leader: SimNode, now: float) -> None:
        """Hook for subclasses, called when the leader or its term changes."""

    def _quorum_since(self, leader: SimNode, nodes: list[SimNode], network: Network) -> float:
        """Return the time since which the leader and enough peers for a quorum have been healthy and connected."""
        others = sorted(
            max(node.healthy_since, network.connected_since(leader.name, node.name))
            for node in nodes
            if node is not leader
        )
        return max([leader.healthy_since, *others[: self._majority - 1]])


def _is_ready_leader(node: SimNode) -> bool:
    return node.running and node.engine.status().ready
