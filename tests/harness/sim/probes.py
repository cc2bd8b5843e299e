"""Subclasses that report what the production registry does to the simulator's invariants. They decide nothing."""

from collections.abc import Iterable, Mapping, Sequence

from discovery.base.command import Envelope, Meta, decode
from discovery.base.model import ChangeSet
from discovery.cluster.feed.server import FeedHub
from discovery.cluster.lease.lessor import Lessor
from discovery.cluster.raft.protocol.types import Role
from discovery.cluster.registry.service import Registry
from discovery.cluster.store import Outcome, Store
from discovery.cluster.store.tables.leases import LeaseRecord
lazy from harness.sim.node import SimNode


class ProbedRegistry(Registry):
    """The daemon's registry in a simulated process, without DNS workers."""

    def __init__(self, node: SimNode) -> None:
        clock = node.loop.time
        hub = FeedHub(lambda pid: None, clock)
        super().__init__(node.name, hub, history=lambda: node.name, clock=clock, wall_ms=node.wall_ms, fatal=_raise)
        self.node = node
        self.lead.lessor = _ProbedLessor(node)
        self._position = (0, 0)

    def apply(self, command: bytes, meta: Meta) -> object:
        """Apply a command, and record any exception: the engine would treat it as the command's result (hazard 13)."""
        try:
            return super().apply(command, meta)
        except Exception as error:
            self.node.invariants.deferred_error = self.node.invariants.deferred_error or error
            raise

    def _apply_to_store(self, command: bytes, meta: Meta) -> Outcome:
        index, position = self._position
        invariants, name = self.node.invariants, self.node.name
        if index == meta.index:
            position += 1
        else:
            position = 0
            invariants.replicas.state(name, meta.index, self.store)
        self._position = (meta.index, position)
        invariants.replicas.command(name, command, meta, position)
        outcome = super()._apply_to_store(command, meta)
        envelope = decode(command)
        assert isinstance(envelope, Envelope)
        invariants.applied(name, envelope, outcome, meta, position)
        if outcome.group is not None:
            self._report_change_set(outcome.group)
        return outcome

    def _report_change_set(self, change_set: ChangeSet) -> None:
        self.node.subscriber.published(change_set, self.node.invariants.change_sets)

    def install(self, state: Store) -> None:
        """Report an installed snapshot."""
        super().install(state)
        self.node.invariants.installed(self.node.subscriber, state)

    def role(self, role: Role, term: int, leader: str | None, ready: bool) -> None:
        """Report a change of role."""
        self.node.invariants.role(self.node.name, role, term)
        super().role(role, term, leader, ready)


class _ProbedLessor(Lessor):
    """A lessor that reports promotions, renewals and evictions to the lease expiry check."""

    def __init__(self, node: SimNode) -> None:
        super().__init__()
        self._node, self._expiry = node, node.invariants.lease_expiry

    def promote(self, now: float, leases: Mapping[int, LeaseRecord]) -> None:
        super().promote(now, leases)
        self._expiry.promoted(self._node, self._node.registry.store)

    def start(self, id: int, version: int, ttl_ms: int, now: float) -> None:
        self._expiry.renewed(id, self._node)
        super().start(id, version, ttl_ms, now)

    def renew(self, id: int, now: float) -> int | None:
        self._expiry.renewed(id, self._node)
        return super().renew(id, now)

    def renew_all(self, ids: Sequence[int], now: float) -> list[int] | None:
        for id in ids:
            self._expiry.renewed(id, self._node)
        return super().renew_all(ids, now)

    def start_evicting(self, ids: Iterable[int]) -> None:
        ids = list(ids)
        for id in ids:
            self._expiry.evicting(id, self._node)
        super().start_evicting(ids)


def _raise(task: str, error: BaseException) -> None:
    raise error
