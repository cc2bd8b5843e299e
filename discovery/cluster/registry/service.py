"""The registry of one node: the facade that the API calls, over the state machine, Raft, leases and the feed.

:class:`Registry` implements Raft's ``Machine``: it applies committed commands and passes their effects to the lease
clocks and to the *feed*, the stream of changes to the DNS workers. It has no persistent state of its own.

A *history* is the ID of one sequence of revisions. ``store.history`` is empty until the cluster is bootstrapped, and a
restore replaces it.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from operator import attrgetter
from typing import Final

import msgspec

from discovery.base import feature_levels, limits
from discovery.base.command import (
    Command,
    Failure,
    Idempotency,
    LeaseEffect,
    Meta,
    StartHistory,
    TxnDone,
    Written,
    encode,
    format_level,
)
from discovery.base.conditions import Condition
from discovery.base.errors import (
    DiskFull,
    InvalidInput,
    NotApplied,
    NotFound,
    OutcomeUnknown,
    RegistryError,
    TooLarge,
    Unavailable,
)
from discovery.base.model import Lease, lease_text
from discovery.base.reserved_keys.core_keys import NODES
from discovery.base.system.tasks import BackgroundTasks
from discovery.cluster.feed.frames import Sample
from discovery.cluster.feed.server import FeedHub
from discovery.cluster.lease.backlog import Backlog
from discovery.cluster.lease.carryover import Carryover
from discovery.cluster.lease.checkpoints import Checkpointer
from discovery.cluster.lease.evictions import Evictor
from discovery.cluster.lease.heartbeats import MISSING, Beat, HeartbeatResult, HeartbeatService, Records, summary
from discovery.cluster.lease.leadership import Consensus, Leadership, log_task_failure, require_level
from discovery.cluster.lease.remaining import RemainingTimes
from discovery.cluster.raft.protocol.types import RaftStatus, Role
from discovery.cluster.registry import forwarded, readiness, unconfirmed
from discovery.cluster.registry.agent_contacts import AgentContacts
from discovery.cluster.registry.disk_health import DiskHealth
from discovery.cluster.registry.metrics import conditions_of
from discovery.cluster.registry.readiness import REMOVED, Freshness, Problem, problems
from discovery.cluster.registry.traefik_board import TraefikBoard
from discovery.cluster.registry.waiters import ChangeNotifier
from discovery.cluster.store import Outcome, Store
from discovery.cluster.store.failure_text import to_exception

logger: Final = logging.getLogger(__name__)

STATE_INTERVAL_S: Final = 1.0
CATCH_UP_POLL_S: Final = 0.01
FRESHNESS_POLL_S: Final = 0.1
BOOTSTRAP_RETRY_S: Final = 0.1
WRITE_S_MIN: Final = 1.0  # for a write that has used up its time waiting for this node to catch up
FLOOR_WAIT_S: Final = 1.0  # a new leader raises the level with its second entry
_VISIBLE: Final = "visible"
_EFFECT_LEASE: Final = attrgetter("id")
_YES = b"\x01"
_NO = b"\x00"
_encoder: Final = msgspec.msgpack.Encoder()
_revisions: Final[msgspec.msgpack.Decoder[tuple[int, int]]] = msgspec.msgpack.Decoder(tuple[int, int])


class Registry:
    """The state, lease clocks and feed of one node.

    Create it before Raft, which needs it as its state machine. Then call :meth:`attach` and :meth:`start`.

    Args:
        node_id: ID of this node.
        hub: the feed server for this node's DNS workers.
        history: returns a random ID for a new history.
        clock: monotonic seconds.
        wall_ms: Unix time in milliseconds.
        fatal: called with the name and exception of a failed background task. It should exit the process.

    Attributes:
        current: set once the state has caught up after startup; see :meth:`_check_caught_up`.
        lead: the current leader and, on the leader, the lease clocks.
        waiting: notifies waiters and listeners of state changes.
        samples: sources of additional metrics from other components of this node.
        fleet_samples: sources of metrics about other hosts. Only a scrape reads them, because they grow with the fleet.
        conditions: sources of this host's conditions; see :mod:`discovery.base.conditions`.
        before_founding: awaited before bootstrapping an empty history; raises RegistryError to postpone that.
        bootstrap_status: why the cluster has no history yet, if known.
        startup_problem: what keeps the node from being ready once nothing else does.
        removal: why this node serves nothing, if it was removed; otherwise empty.
    """

    def __init__(
        self,
        node_id: str,
        hub: FeedHub,
        *,
        history: Callable[[], str],
        clock: Callable[[], float] = time.monotonic,
        wall_ms: Callable[[], int] = lambda: time.time_ns() // 1_000_000,
        fatal: Callable[[str, BaseException], object] = log_task_failure,
    ) -> None:
        self.node_id = node_id
        self.hub = hub
        self.store = Store()
        self.lead = Leadership(node_id, clock)
        self._history = history
        self._clock = clock
        self._wall_ms = wall_ms
        self._tasks = BackgroundTasks(fatal)
        self._raft: Consensus | None = None
        self._level = feature_levels.BASE

        self._started_at = float("inf")
        self._leader_since = float("-inf")
        self.current = asyncio.Event()
        self._feeding = False  # whether changes are being sent to the DNS workers
        self._catch_up_check: asyncio.Handle | None = None
        self._was_reverted = False
        self._was_lagging = False
        self._is_behind = False  # then this node refuses writes, and the heartbeats of edges
        self._freshness_timer: asyncio.Handle | None = None

        self.waiting = ChangeNotifier(lambda: self.store)
        self.samples: list[Callable[[], Iterable[Sample]]] = []
        self.fleet_samples: list[Callable[[], Iterable[Sample]]] = []
        self.conditions: list[Callable[[], Iterable[Condition]]] = []
        self.before_founding: Callable[[], Awaitable[None]] | None = None
        self.bootstrap_status = ""
        self.startup_problem: Problem | None = None
        self.removal = ""

    def attach(self, raft: Consensus) -> None:
        """Connect the registry to Raft. Call this before Raft starts."""
        self._raft = raft
        self.lead.is_stalled = lambda: self._is_behind or raft.is_stalled()
        self.evictions = Evictor(raft, self.lead, self._tasks, self._wall_ms, lambda: self.store)
        self.checkpoints = Checkpointer(raft, self.lead, self._tasks)
        self._remaining = RemainingTimes(raft, self.lead, self._clock)
        self._heartbeats = HeartbeatService(
            raft, self.lead, lambda: self.store, self.evictions, self.checkpoints, self._remaining
        )
        self.backlog = Backlog(raft, self.lead, lambda: self.store)
        self._carryover = Carryover(raft, self.lead, self._tasks, lambda: self.store, self.evictions)

        self.traefik = TraefikBoard(raft, lambda: self.store, self._clock, self.waiting)
        self.agents = AgentContacts(
            raft,
            self._tasks,
            self._heartbeats.beat,
            lambda: self.store.revision,
            lambda name: self.store.key(NODES + name) is not None,
            self._clock,
            lambda: conditions_of(self),
        )
        self.agents.report_wait = self.backlog.report
        self.fleet_samples.append(self.agents.samples)

        self._freshness = Freshness(raft.status, self._clock)
        self.conditions.append(lambda: readiness.conditions(raft.status()))
        self._disk_health = DiskHealth(raft, self._clock)
        raft.on_request(_VISIBLE, self._handle_visible)

    async def start(self) -> None:
        """Start publishing state to the workers.

        Call this after Raft has started, so that loading from disk does not count as time spent waiting for a leader.
        """
        self._started_at = self._clock()
        self._tasks.spawn("feed state", self._publish_state_loop())

    async def stop(self) -> None:
        """Stop all background tasks."""
        self._heartbeats.close()
        for timer in filter(None, (self._catch_up_check, self._freshness_timer)):
            timer.cancel()
        self._demote()
        self._tasks.cancel()
        await asyncio.sleep(0)

    # Raft state machine interface

    @property
    def time_ms(self) -> int:
        """Log time of the last command applied."""
        return self.store.time_ms

    def apply(self, command: bytes, meta: Meta) -> object:
        """Apply a committed command, and update the feed and the lease clocks."""
        history = self.store.history
        outcome = self._apply_to_store(command, meta)
        if outcome.leases:
            self._apply_lease_effects(outcome.leases)

        if history != self.store.history:
            self._on_new_history()
        elif not self._feeding:
            self._schedule_catch_up_check()
        elif outcome.group is not None:
            self.hub.publish(outcome.group)
        if outcome.group is not None:
            self.waiting.applied(outcome.group)
        return outcome.result

    def _apply_to_store(self, command: bytes, meta: Meta) -> Outcome:
        """Run the state machine. The simulator extends this to check every outcome."""
        return self.store.apply(command, meta)

    def _on_new_history(self) -> None:
        """Resynchronize all readers and give every lease its full TTL, after a bootstrap or a restore."""
        self._on_state_replaced()
        if self.lead.ready:
            self.lead.lessor.promote(self.lead.now(), self.store.lease_terms())
            self.evictions.promote(self.lead.term)  # drop the pending evictions and brake timeouts of the old state

    def snapshot(self) -> Callable[[], Iterator[bytes]]:
        """Take a cheap copy of the state. The returned function yields its chunks and may run in another thread."""
        for notify in self.waiting.on_snapshot:
            notify()
        return self.store.snapshot().chunks

    def load(self, chunks: Iterator[bytes]) -> Store:
        """Build a state from a snapshot. Raises CorruptData."""
        return Store.load(chunks, self.store)

    def install(self, state: Store) -> None:
        """Replace the state with one from :meth:`load`. Workers resume or get a full copy."""
        self.store = state
        self._on_state_replaced()

    # Catching up after startup

    def _on_state_replaced(self) -> None:
        self.waiting.replaced()
        if self._feeding:
            self.hub.set_store(self.store)
        else:
            self._schedule_catch_up_check()

    def _schedule_catch_up_check(self) -> None:
        """Schedule one check for after the current Raft pass, when the applied index is up to date."""
        if self._catch_up_check is None and not self._feeding:
            self._catch_up_check = asyncio.get_running_loop().call_soon(self._check_caught_up)

    def _check_caught_up(self) -> None:
        """Start the feed and open the API once all entries that a leader reports as committed are applied.

        After a restart, replaying the log passes through old states, which clients must not see again. If no leader is
        found within ``limits.STALE_AFTER_S``, serving the newest local state is better than serving nothing.
        """
        self._catch_up_check = None
        if self._feeding or self._raft is None:
            return
        self._check_removal()

        status = self._raft.status()
        is_unready_leader = status.leader == status.node and not status.ready  # its commit index may be stale
        caught_up = status.leader is not None and status.caught_up and not is_unready_leader
        in_grace_period = self._clock() - self._started_at < limits.STALE_AFTER_S
        has_applied_all = status.applied >= status.commit
        if has_applied_all and (caught_up or not in_grace_period):
            self.current.set()
            if self.store.history:
                self._feeding = True
                self.hub.set_store(self.store)
        elif in_grace_period and not status.caught_up:
            # Poll, because the missing entry may be a no-op, which does not trigger `apply`.
            self._catch_up_check = asyncio.get_running_loop().call_later(CATCH_UP_POLL_S, self._check_caught_up)

    def role(self, role: Role, term: int, leader: str | None, ready: bool) -> None:
        """Handle a leadership change. Lease clocks run only while this node leads and has applied its term's no-op."""
        leadership = self.lead
        promoted = ready and (not leadership.ready or leadership.term != term)
        if promoted or not ready:
            self._carryover.step_down()
        if leader is not None and leader != leadership.leader:
            self._leader_since = self._clock()

        leadership.update(leader, term, ready)
        if not ready:
            self._demote()
        elif promoted:
            self._promote(term)

        self._freshness.invalidate()
        self._schedule_catch_up_check()
        self._check_removal()
        self._publish_freshness()

    def _check_removal(self) -> None:
        """Stop serving after a removal, and resume if it was never committed or the node is added again."""
        is_removed = self._freshness.is_removed()
        if is_removed == bool(self.removal):
            return
        self.removal = REMOVED if is_removed else ""
        self.hub.set_removed(is_removed)
        if is_removed:
            self.waiting.close()
        else:
            self.waiting.reopen()

    def _promote(self, term: int) -> None:
        leadership = self.lead
        leadership.start_ticking()
        leadership.lessor.promote(leadership.now(), self.store.lease_terms())
        logger.info("became leader in term %d; restarting the TTL of %d lease(s)", term, len(leadership.lessor))
        self.evictions.promote(term)
        self.checkpoints.promote(term)
        if not self.store.history:
            self._tasks.spawn("bootstrap", self._bootstrap(term))

    def _demote(self) -> None:
        self.lead.stop()
        self.lead.lessor.demote()
        self.evictions.demote()
        self.checkpoints.demote()

    def _apply_lease_effects(self, effects: Sequence[LeaseEffect]) -> None:
        self._carryover.exclude(effects)
        if not self.lead.ready:
            self._remaining.forget(map(_EFFECT_LEASE, effects))
            return
        lessor = self.lead.lessor
        now = self.lead.now()
        for effect in effects:
            if effect.kind == "started":
                lessor.start(effect.id, effect.version, effect.ttl_ms, now)
            elif effect.kind == "gone":
                lessor.forget(effect.id)

    async def _bootstrap(self, term: int) -> None:
        """Start the first history of a new cluster."""
        command = encode(StartHistory(self._history()))
        while self.lead.ready and self.lead.term == term and not self.store.history:
            try:
                if self.before_founding is not None:
                    await self.before_founding()
                await self.consensus().propose(command, limits.WRITE_TIMEOUT_S, term)
            except RegistryError as error:
                self.bootstrap_status = error.detail
                await asyncio.sleep(BOOTSTRAP_RETRY_S)

    async def _publish_state_loop(self) -> None:
        while True:
            self._schedule_catch_up_check()
            self._disk_health.broadcast()
            self._check_removal()
            self._publish_freshness()
            self._log_conditions()
            await asyncio.sleep(STATE_INTERVAL_S)

    def _log_conditions(self) -> None:
        """Log the start and the end of lag, and a reverted disk even if the node has already repaired itself."""
        status = self.consensus().status()
        if status.lagging and not self._was_lagging:
            logger.warning("this node lags behind the leader; it refuses writes and marks its answers as stale")
        elif self._was_lagging and not status.lagging:
            logger.info("this node no longer lags behind the leader")
        self._was_lagging = status.lagging
        if status.reverted_by and not self._was_reverted:
            self._was_reverted = True
            logger.warning(
                "this node started from an older copy of its data directory: it lacked entries that %s has seen it "
                "store. It votes again once it has caught up with a leader",
                status.reverted_by,
            )

    def _publish_freshness(self) -> None:
        """Tell the DNS workers whether the state is current, and again as soon as that may change."""
        is_current = self.has_leader()
        staleness_ms = self.staleness_ms()
        # A new leader's state counts as old until its first round. Its leases have their full TTL anyway.
        self._is_behind = not is_current and self.lead.term_age_s() >= limits.STALE_AFTER_S
        self.hub.publish_state(is_current, 0 if is_current else staleness_ms, has_age=self._freshness.has_age())

        if self._freshness_timer is not None:
            self._freshness_timer.cancel()
        delay_s = max(limits.STALE_AFTER_S - staleness_ms / 1000, FRESHNESS_POLL_S)
        if self.lead.leader is not None and delay_s < STATE_INTERVAL_S:
            self._freshness_timer = asyncio.get_running_loop().call_later(delay_s, self._publish_freshness)

    # Writing

    async def write(
        self,
        command: Command,
        *,
        idempotency: Idempotency | None = None,
        actor: str = "",
        timeout_s: float = limits.WRITE_TIMEOUT_S,
    ) -> Written | TxnDone:
        """Replicate a command. Return once it is durable on a quorum and applied on this node.

        Raises:
            TooLarge: the encoded command exceeds the limit and was not proposed.
            ClientError: the state machine rejected it, or the feature level is too low. Nothing changed.
            NotApplied: it was definitely not applied, for example because the cluster is still below the floor.
            OutcomeUnknown: retry with the same idempotency key.
        """
        raft = self.consensus()
        level = self.level
        if level < feature_levels.FLOOR:
            timeout_s = await self._wait_for_floor(timeout_s)
        if (needed := format_level(command, level)) > level:
            require_level(raft.status(), needed)
        data = encode(command, idempotency, actor)
        if len(data) > limits.COMMAND_BYTES_MAX:
            raise TooLarge(f"the command has {len(data)} bytes, at most {limits.COMMAND_BYTES_MAX} are allowed")

        try:
            timeout_s = await self.prepare_write(timeout_s)
            edge_request = forwarded.current()
            if edge_request is None:
                result = await raft.propose(data, timeout_s)
            else:
                edge_request.check(self._leader_since)
                result = await raft.propose(data, timeout_s, send_s=forwarded.PATIENCE_S)
        except (NotApplied, OutcomeUnknown) as error:
            self._disk_health.annotate_error(error)
            raise

        if isinstance(result, Failure):
            raise to_exception(result)
        assert isinstance(result, Written | TxnDone)
        return result

    async def _wait_for_floor(self, timeout_s: float) -> float:
        """Wait until a leader has raised a new or older cluster to the floor, and return the time left.

        Raises:
            NotApplied: there is no leader, or the level has not risen.
        """
        if refusal := readiness.old_members_refusal(self.consensus().status()):
            raise NotApplied(refusal)
        timeout_s = await self.prepare_write(timeout_s)
        deadline = self._clock() + FLOOR_WAIT_S
        while self.level < feature_levels.FLOOR:
            if self._clock() >= deadline:
                raise NotApplied(
                    f"the leader has not raised the cluster to feature level {feature_levels.FLOOR} yet: "
                    "try again, and start any members that are down"
                )
            await asyncio.sleep(CATCH_UP_POLL_S)
        return timeout_s

    async def prepare_write(self, timeout_s: float) -> float:
        """Wait until this node keeps up with a leader, check the request's token again, and return the time left.

        A write that a lagging node proposed would take effect, but the node would not learn the result in time.

        Raises:
            NotApplied: it did not catch up in time. An edge's request waits only for an election, not for a stale
                node, because the edge can try another.
            Unauthorized: the token was revoked while this node was cut off or behind.
        """
        if not self.has_leader():
            raft = self.consensus()
            started = self._clock()
            wait_s = timeout_s
            if cause := raft.status().disk.full:
                raise DiskFull(cause)
            if forwarded.current():
                is_stale = self.staleness_ms() >= limits.STALE_AFTER_S * 1000
                wait_s = 0.0 if is_stale else forwarded.PATIENCE_S
            try:
                await raft.read_barrier(wait_s)
            except Unavailable as error:
                raise NotApplied(error.detail) from None
            timeout_s = max(timeout_s - (self._clock() - started), WRITE_S_MIN)
        unconfirmed.check_token()
        return timeout_s

    async def visible(self, result: Written | TxnDone, *, cluster: bool = False) -> tuple[bool, list[str]]:
        """Wait until a write is visible in DNS on this node or, with ``cluster``, on all nodes.

        A write that affects no DNS name does not wait for workers, but with ``cluster`` the other nodes must apply it.

        Returns:
            Whether every DNS worker of *this* node served it within ``limits.VISIBLE_TIMEOUT_S``, and the IDs of the
                other nodes that did not confirm in that time, including dead ones (only with ``cluster``).
        """
        dns_revision = result.dns if isinstance(result, Written) else 0
        if not cluster:
            if not dns_revision:
                return True, []
            return await self.hub.visible(dns_revision), []

        others = [member.id for member in self.consensus().status().members if member.id != self.node_id]
        requests = [self._visible_at(node, result.revision, dns_revision) for node in others]
        is_visible_here, *confirmations = await asyncio.gather(self._wait_for_workers(dns_revision), *requests)
        late_nodes = [node for node, confirmed in zip(others, confirmations, strict=True) if not confirmed]
        return is_visible_here, late_nodes

    async def _wait_for_workers(self, dns_revision: int) -> bool:
        if not dns_revision:
            return True
        return await self.hub.visible(dns_revision)

    async def _visible_at(self, node: str, revision: int, dns_revision: int) -> bool:
        payload = _encoder.encode([revision, dns_revision])
        try:
            return await self.consensus().request(node, _VISIBLE, payload, limits.VISIBLE_TIMEOUT_S) == _YES
        except RegistryError:
            return False

    def _handle_visible(self, peer: str, payload: bytes) -> Awaitable[bytes]:
        try:
            revision, dns_revision = _revisions.decode(payload)
        except msgspec.MsgspecError as error:
            raise InvalidInput(f"cannot decode a peer's request to wait until DNS serves a write: {error}") from error
        return self._visible_here(revision, dns_revision)

    async def _visible_here(self, revision: int, dns_revision: int) -> bytes:
        try:
            async with asyncio.timeout(limits.VISIBLE_TIMEOUT_S):
                await self.waiting.reached(revision)
                return _YES if await self._wait_for_workers(dns_revision) else _NO
        except TimeoutError:
            return _NO

    # Leases

    async def heartbeat(self, items: Sequence[Beat], records: Records | None = None) -> HeartbeatResult:
        """Renew the leases of instances. Works on any node.

        Args:
            items: (namespace, service, instance ID, the client's lease or 0).
            records: the items' instance records, if the caller has just looked them up.

        Raises:
            NotApplied: there is no leader, or it could not confirm its leadership.
        """
        return summary(items, await self._heartbeats.beat(items, records))

    async def renew_lease(self, id: int) -> Lease:
        """Renew a lease by ID and return it. Raises NotFound or NotApplied."""
        without_instance = ("", "", "", id)
        (ttl_ms,) = await self._heartbeats.beat([without_instance])
        if ttl_ms == MISSING:
            raise NotFound(f"lease {lease_text(id)} does not exist or has expired: grant a new one")
        return self.store.brief_lease(id) or Lease(id, ttl_ms)

    async def remaining(self, lease_ids: Sequence[int], *, recent: bool = False) -> dict[int, int | None]:
        """Return each lease's remaining ms on the leader's clock, or ``None`` if unknown. Takes at most 1 s.

        Args:
            recent: a follower may reuse earlier answers, and hardly waits for the leader.
        """
        if recent:
            return await self._remaining.recent(lease_ids)
        return await self._remaining.exact(lease_ids)

    # Reads and status

    async def barrier(self) -> None:
        """Wait until local reads include every write acknowledged before this call. Raises Unavailable."""
        await self.consensus().read_barrier(limits.BARRIER_TIMEOUT_S)

    async def wait_for_tokens(self) -> None:
        """Wait until ``store`` has every token that any node created before this call. Raises Unavailable."""
        await self.barrier()

    def staleness_ms(self) -> int:
        """Return the time since the local state was last known to hold everything committed."""
        return self._freshness.staleness_ms()

    def has_leader(self) -> bool:
        """Return whether this node keeps up with a leader. This is much cheaper than :meth:`status`."""
        return self._freshness.has_leader()

    @property
    def level(self) -> int:
        """The feature level in force. It never decreases, so at the highest level this does not query Raft."""
        if self._level < feature_levels.LEVEL:
            self._level = self.consensus().status().level
        return self._level

    def is_member(self, node: str) -> bool:
        """Return whether ``node`` is a member of the cluster. This is much cheaper than :meth:`status`."""
        return self.consensus().is_member(node)

    def status(self) -> RaftStatus:
        """Return the cluster status as this node sees it, including the disk errors of its peers."""
        return self._disk_health.annotate_status(self.consensus().status())

    def readiness(self) -> list[Problem]:
        """Return the reasons why this node is not ready. An empty list means ready."""
        found = problems(self.status(), bool(self.store.history), self.hub.lagging_workers(), self.bootstrap_status)
        if self.startup_problem is not None and not any("writes" in problem.areas for problem in found):
            found.append(self.startup_problem)
        return found

    def consensus(self) -> Consensus:
        """Return Raft, for example to change the membership. Raises NotApplied before :meth:`attach`."""
        if self._raft is None:
            raise NotApplied("the node is starting")
        return self._raft
