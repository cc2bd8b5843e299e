"""The registry of one node: the state machine behind Raft, the feed in front of it, and what the API calls.

:class:`Registry` is Raft's ``Machine`` (what is committed is applied here, and handed on to the workers' feed and to
the lease clocks) and the façade for callers. It keeps no state of its own that a restart would have to bring back.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from typing import Final

import msgspec

from discovery import limits
from discovery.command import Command, Failure, Idempotency, LeaseEffect, Meta, StartHistory, TxnDone, Written, encode
from discovery.errors import FieldError, InvalidInput, NotApplied, NotFound, RegistryError, TooLarge, from_code
from discovery.feed.frames import Sample
from discovery.feed.server import FeedHub
from discovery.lease.carryover import Carryover
from discovery.lease.checkpoints import Checkpointer
from discovery.lease.evictions import Evictor
from discovery.lease.heartbeats import MISSING, Beat, HeartbeatResult, HeartbeatService, Records, summary
from discovery.lease.leadership import BackgroundTasks, Consensus, Leadership, log_task_failure, require_feature_level
from discovery.model import Lease, lease_text
from discovery.raft.protocol.types import RaftStatus, Role
from discovery.registry.disk_health import DiskHealth
from discovery.registry.readiness import Freshness, Problem, problems
from discovery.registry.waiters import ChangeNotifier
from discovery.store import Outcome, Store

logger: Final = logging.getLogger(__name__)

STATE_INTERVAL_S: Final = 1.0
CATCH_UP_POLL_S: Final = 0.01
BOOTSTRAP_RETRY_S: Final = 0.1
_VISIBLE: Final = "visible"
_REMAINING: Final = "remaining"
_YES, _NO = b"\x01", b"\x00"
_encoder: Final = msgspec.msgpack.Encoder()
_revisions: Final[msgspec.msgpack.Decoder[tuple[int, int]]] = msgspec.msgpack.Decoder(tuple[int, int])
_ids: Final[msgspec.msgpack.Decoder[list[int]]] = msgspec.msgpack.Decoder(list[int])
_millis: Final[msgspec.msgpack.Decoder[list[int | None]]] = msgspec.msgpack.Decoder(list[int | None])


class Registry:
    """State, clocks and feed of one node.

    Made first, as Raft needs its machine; then :meth:`attach` gives it Raft, then :meth:`start`.

    Args:
        node_id: of this node.
        hub: of its DNS workers.
        history: makes the random id of a new history.
        clock: monotonic seconds.
        wall_ms: Unix time in milliseconds.
        fatal: is told which background task died of what; it ends the process.

    Attributes:
        current: set once the state is no longer one of the past, see :meth:`_check_caught_up`.
        waiting: who wants to hear of changes of the state.
        samples: what other rooms of this node count, for ``/metrics``.
        before_founding: awaited before an empty history is started; raises RegistryError to postpone that.
        bootstrap_status: why the cluster has no history yet, if known.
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
        self._started_at = float("inf")
        self.current = asyncio.Event()
        self._feeding = False
        self._catch_up_check: asyncio.Handle | None = None
        self.waiting = ChangeNotifier(lambda: self.store)
        self.samples: list[Callable[[], Iterable[Sample]]] = []
        self.before_founding: Callable[[], Awaitable[None]] | None = None
        self.bootstrap_status = ""

    def attach(self, raft: Consensus) -> None:
        """Give it Raft, before that is started."""
        self._raft = raft
        self.evictions = Evictor(raft, self.lead, self._tasks, self._wall_ms, lambda: self.store)
        self.checkpoints = Checkpointer(raft, self.lead, self._tasks)
        self._heartbeats = HeartbeatService(raft, self.lead, lambda: self.store, self.evictions, self.checkpoints)
        self._carryover = Carryover(raft, self.lead, self._tasks, lambda: self.store, self.evictions)
        self._freshness = Freshness(raft.status, self._clock)
        self._disk_health = DiskHealth(raft, self._clock)
        raft.on_request(_VISIBLE, self._handle_visible)
        raft.on_request(_REMAINING, self._handle_remaining)

    async def start(self) -> None:
        """Keep the workers informed from now on. After Raft's start: reading the disk is no waiting for a leader."""
        self._started_at = self._clock()
        self._tasks.spawn("state of the feed", self._publish_state_loop())

    async def stop(self) -> None:
        """End what runs in the background."""
        self._heartbeats.close()
        if self._catch_up_check is not None:
            self._catch_up_check.cancel()
        self._demote()
        self._tasks.cancel()
        await asyncio.sleep(0)

    # Raft's machine

    @property
    def time_ms(self) -> int:
        """Log time of the last command applied."""
        return self.store.time_ms

    def apply(self, command: bytes, meta: Meta) -> object:
        """Apply a committed command; feed and clocks hear of it at once."""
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
        """The cluster was founded, or a backup restored: everything is read anew, every lease has its full TTL."""
        self._on_state_replaced()
        if self.lead.ready:
            self.lead.lessor.promote(self.lead.now(), self.store.lease_terms())
            self.evictions.promote(self.lead.term)  # drop decisions and brake timers of the replaced state

    def snapshot(self) -> Callable[[], Iterator[bytes]]:
        """A cheap copy of the state; its chunks may be made in another thread."""
        return self.store.snapshot().chunks

    def load(self, chunks: Iterator[bytes]) -> Store:
        """Build a state from a snapshot; raises CorruptData."""
        return Store.load(chunks)

    def install(self, state: Store) -> None:
        """Go on from that state; workers resume or read it whole."""
        self.store = state
        self._on_state_replaced()

    # When workers are told of the state

    def _on_state_replaced(self) -> None:
        self.waiting.replaced()
        if self._feeding:
            self.hub.set_store(self.store)
        else:
            self._schedule_catch_up_check()

    def _schedule_catch_up_check(self) -> None:
        """Raft knows after the pass how far it has come; one look serves all that was applied in it."""
        if self._catch_up_check is None and not self._feeding:
            self._catch_up_check = asyncio.get_running_loop().call_soon(self._check_caught_up)

    def _check_caught_up(self) -> None:
        """Feed the workers, and let the API open, once all is applied that a leader says is committed.

        After a start the log brings back, from its beginning, what clients saw long ago: they must not see it again.
        When that takes a while, the newest state known here is better than none.
        """
        self._catch_up_check = None
        if self._feeding or self._raft is None:
            return
        status = self._raft.status()
        known = status.leader is not None and status.caught_up and (status.ready or status.leader != status.node)
        patient = self._clock() - self._started_at < limits.STALE_AFTER_S
        if status.applied >= status.commit and (known or not patient):
            self.current.set()
            if self.store.history:
                self._feeding = True
                self.hub.set_store(self.store)
        elif patient and not status.caught_up:  # what is missing may be a no-op, of which we hear nothing
            self._catch_up_check = asyncio.get_running_loop().call_later(CATCH_UP_POLL_S, self._check_caught_up)

    def role(self, role: Role, term: int, leader: str | None, ready: bool) -> None:
        """Leadership changed: clocks run only while this node leads and has applied the no-op of its term."""
        lead = self.lead
        again = ready and (not lead.ready or lead.term != term)
        if again or not ready:
            self._carryover.step_down()
        lead.update(leader, term, ready)
        if not ready:
            self._demote()
        elif again:
            self._promote(term)
        self._freshness.invalidate()
        self._schedule_catch_up_check()
        self.hub.publish_state(leader is not None, self._freshness.leaderless_ms())

    def _promote(self, term: int) -> None:
        lead = self.lead
        lead.start_ticking()
        lead.lessor.promote(lead.now(), self.store.lease_terms())
        logger.info("leading term %d; %d lease clock(s) start with their full TTL", term, len(lead.lessor))
        self.evictions.promote(term)
        self.checkpoints.promote(term)
        if not self.store.history:
            self._tasks.spawn("founding", self._bootstrap(term))

    def _demote(self) -> None:
        self.lead.stop()
        self.lead.lessor.demote()
        self.evictions.demote()
        self.checkpoints.demote()

    def _apply_lease_effects(self, effects: Sequence[LeaseEffect]) -> None:
        self._carryover.exclude(effects)
        if not self.lead.ready:
            return
        lessor, now = self.lead.lessor, self.lead.now()
        for effect in effects:
            if effect.kind == "started":
                lessor.start(effect.id, effect.version, effect.ttl_ms, now)
            elif effect.kind == "gone":
                lessor.forget(effect.id)

    async def _bootstrap(self, term: int) -> None:
        """Begin the first history of a new cluster."""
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
            lost_ms = self._freshness.leaderless_ms()  # a disk that does not answer hides who leads, too
            self.hub.publish_state(self.lead.leader is not None and not lost_ms, lost_ms)
            await asyncio.sleep(STATE_INTERVAL_S)

    # Writing

    async def write(
        self,
        command: Command,
        *,
        idempotency: Idempotency | None = None,
        actor: str = "",
        timeout_s: float = limits.WRITE_TIMEOUT_S,
    ) -> Written | TxnDone:
        """Apply a command on all nodes; returns when it is durable on a majority and applied here.

        Raises:
            TooLarge: before Raft.
            ClientError: the state machine refused it, or not all members know this kind; nothing changed.
            NotApplied: surely not applied.
            OutcomeUnknown: repeat it with the same idempotency key.
        """
        data = encode(require_feature_level(command, self.consensus()), idempotency, actor)
        if len(data) > limits.COMMAND_BYTES_MAX:
            raise TooLarge(f"the command has {len(data)} bytes, at most {limits.COMMAND_BYTES_MAX} are allowed")
        raft = self.consensus()
        with self._disk_health.annotate_errors():
            result = await raft.propose(data, timeout_s)
        if isinstance(result, Failure):
            fields = (FieldError(result.field, result.rule),) if result.field else ()
            raise from_code(result.code, result.detail, fields)
        assert isinstance(result, Written | TxnDone)
        return result

    async def visible(self, result: Written | TxnDone, *, cluster: bool = False) -> tuple[bool, list[str]]:
        """Wait until DNS shows a write: that of this node, and with ``cluster`` that of all others too.

        A write that touches no name waits for no worker; with ``cluster`` the other nodes must have applied it.

        Returns:
            Whether every DNS worker of *this* node serves it within ``limits.VISIBLE_TIMEOUT_S``; and, with
            ``cluster``, the ids of the other nodes that did not say so in that time, dead ones included.
        """
        dns = result.dns if isinstance(result, Written) else 0
        if not cluster:
            return await self._wait_for_workers(dns), []
        others = [member.id for member in self.consensus().status().members if member.id != self.node_id]
        local, *remote = await asyncio.gather(
            self._wait_for_workers(dns), *(self._visible_at(node, result.revision, dns) for node in others)
        )
        return local, [node for node, seen in zip(others, remote, strict=True) if not seen]

    async def _wait_for_workers(self, dns: int) -> bool:
        return not dns or await self.hub.visible(dns)

    async def _visible_at(self, node: str, revision: int, dns: int) -> bool:
        payload = _encoder.encode([revision, dns])
        try:
            return await self.consensus().request(node, _VISIBLE, payload, limits.VISIBLE_TIMEOUT_S) == _YES
        except RegistryError:
            return False

    def _handle_visible(self, peer: str, payload: bytes) -> Awaitable[bytes]:
        try:
            revision, dns = _revisions.decode(payload)
        except msgspec.MsgspecError as error:
            raise InvalidInput(f"not two revisions: {error}") from error
        return self._visible_here(revision, dns)

    async def _visible_here(self, revision: int, dns: int) -> bytes:
        try:
            async with asyncio.timeout(limits.VISIBLE_TIMEOUT_S):
                await self.waiting.reached(revision)
                return _YES if await self._wait_for_workers(dns) else _NO
        except TimeoutError:
            return _NO

    # Leases

    async def heartbeat(self, items: Sequence[Beat], records: Records | None = None) -> HeartbeatResult:
        """Renew the leases of instances, on any node.

        Args:
            items: (namespace, service, instance id, lease that the caller holds or 0).
            records: those of the items, from who has just looked them up in the state.

        Raises:
            NotApplied: no leader, or none that could confirm that it leads.
        """
        return summary(items, await self._heartbeats.beat(items, records))

    async def renew_lease(self, id: int) -> Lease:
        """Renew a lease by its id; the lease, with its full TTL before it. Raises NotFound, NotApplied."""
        (ttl_ms,) = await self._heartbeats.beat([("", "", "", id)])
        if ttl_ms == MISSING:
            raise NotFound(f"lease {lease_text(id)} does not exist (any more): grant a new one")
        return self.store.brief_lease(id) or Lease(id, ttl_ms)

    async def remaining(self, lease_ids: Sequence[int]) -> dict[int, int | None]:
        """Remaining milliseconds by the leader's clocks, ``None`` when unknown; takes 1 s at most."""
        if self.lead.ready:
            return self._remaining_here(lease_ids)
        leader = self.lead.leader
        if leader is None or leader == self.node_id or not lease_ids:
            return dict.fromkeys(lease_ids)
        payload = _encoder.encode(list(lease_ids))
        try:
            answer = await self.consensus().request(leader, _REMAINING, payload, limits.REMAINING_TIMEOUT_S)
            return dict(zip(lease_ids, _millis.decode(answer), strict=True))
        except (RegistryError, msgspec.MsgspecError, ValueError):
            return dict.fromkeys(lease_ids)

    def _remaining_here(self, lease_ids: Sequence[int]) -> dict[int, int | None]:
        return self.lead.lessor.remaining(lease_ids, self.lead.now())

    def _handle_remaining(self, peer: str, payload: bytes) -> bytes:
        if not self.lead.ready:
            raise NotApplied(f"{self.node_id} does not lead")
        try:
            ids = _ids.decode(payload)
        except msgspec.MsgspecError as error:
            raise InvalidInput(f"not a list of lease ids: {error}") from error
        left = self._remaining_here(ids)
        return _encoder.encode([left[id] for id in ids])

    # Reading and telling

    async def barrier(self) -> None:
        """Wait until local reads show all that was acknowledged before this call. Raises Unavailable."""
        await self.consensus().read_barrier(limits.BARRIER_TIMEOUT_S)

    async def tokens(self) -> None:
        """Wait until every token that was made before this call is known here. Raises Unavailable."""
        await self.barrier()

    def staleness_ms(self) -> int:
        """How old the local state may be: time since this node heard from the leader, or since it last knew one."""
        return self._freshness.staleness_ms()

    def status(self) -> RaftStatus:
        """The cluster as this node sees it."""
        return self._disk_health.annotate_status(self.consensus().status())

    def readiness(self) -> list[Problem]:
        """What keeps this node from being ready, each with what it keeps it from; empty: ready."""
        return problems(self.status(), bool(self.store.history), self.hub.lagging_workers(), self.bootstrap_status)

    def consensus(self) -> Consensus:
        """Raft, for who changes its members; raises NotApplied before it is there."""
        if self._raft is None:
            raise NotApplied("the node is starting")
        return self._raft
