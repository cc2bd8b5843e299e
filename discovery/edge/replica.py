"""The registry of an edge: a copy that follows a node. To API and DNS workers it is what a node's own registry is.

It takes no command. What the API passes on to a node never comes here (:mod:`discovery.api.edge_redirect`); who asks all
the same is refused.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final, NoReturn

from discovery import limits
from discovery.command import Command, Idempotency, TxnDone, Written
from discovery.errors import NotApplied, Unavailable
from discovery.feed import edge_frames
from discovery.feed.frames import Sample
from discovery.feed.server import FeedHub
from discovery.lease.heartbeats import Beat, HeartbeatResult, Records
from discovery.lease.leadership import Consensus, Leadership
from discovery.model import Lease
from discovery.raft.protocol.types import RaftStatus
from discovery.registry.readiness import ALL, Problem
from discovery.registry.waiters import ChangeNotifier
from discovery.store import Store
from discovery.store.replica import groups

READ_ONLY_MESSAGE: Final = "an edge changes nothing: ask a node"


class NoEvictions:
    """An edge evicts nobody."""

    evicted = 0


class Replica:
    """State and feed of one edge.

    Args:
        node_id: of this edge.
        hub: of its DNS workers.
        clock: monotonic seconds.

    Attributes:
        ask: asks the node that is followed for a revision that holds all that was acknowledged; raises Unavailable.
        token_required: whether the cluster refuses anonymous reads, as last observed.
        previous_histories: ids of the histories that this edge has left, oldest first.
    """

    def __init__(self, node_id: str, hub: FeedHub, clock: Callable[[], float] = time.monotonic) -> None:
        self.node_id = node_id
        self.hub = hub
        self.store = Store()
        self.waiting = ChangeNotifier(lambda: self.store)
        self.samples: list[Callable[[], Iterable[Sample]]] = []
        self.evictions = NoEvictions()
        self.lead = Leadership(node_id, clock)
        self.fetch_latest_revision: Callable[[], Awaitable[int]] = _no_node
        self.token_required = False
        self.previous_histories: deque[str] = deque(maxlen=limits.EDGE_HISTORIES_MAX)
        self._clock = clock
        self._fresh_at = clock()
        self._node_state = edge_frames.State(None, 0, 0, 0)
        self._node_state_received = asyncio.Event()

    # What comes from the node that is followed

    def install(self, store: Store, age_s: float | None = None) -> None:
        """Go on from a whole state; workers resume or read it whole. ``age_s``: how old it is, if it was kept here."""
        if self.store.history not in ("", store.history):
            self.previous_histories.append(self.store.history)
        self.store = store
        if age_s is not None:
            self._fresh_at = self._clock() - age_s
        self.waiting.replaced()
        self.hub.set_store(store)
        self.publish_freshness()

    def apply(self, frame: edge_frames.Groups) -> None:
        """The next revisions. Raises CorruptData: then another state must be installed."""
        for group in self.store.follow(groups(frame.rows), frame.side_data):
            self.hub.publish(group)
            self.waiting.applied(group)

    def update_node_state(self, state: edge_frames.State) -> None:
        """How the node stands."""
        if state.tokens is not None:
            self.store.follow_tokens(state.tokens)
        self._node_state = state
        self._fresh_at = max(self._fresh_at, self._clock() - state.stale_ms / 1000)
        self._node_state_received.set()
        self._node_state_received = asyncio.Event()
        self.publish_freshness()

    def publish_freshness(self) -> None:
        """Tell the workers how fresh the state is; at least once a second."""
        self.hub.publish_state(not self.stale, self.staleness_ms() if self.stale else 0)

    @property
    def stale(self) -> bool:
        """Whether no node that knows a leader was heard for ``limits.STALE_AFTER_S``."""
        return self._clock() - self._fresh_at >= limits.STALE_AFTER_S

    # What the API asks

    def staleness_ms(self) -> int:
        """How old the state may be."""
        return round((self._clock() - self._fresh_at) * 1000)

    def status(self) -> RaftStatus:
        """The cluster as the node told; without a leader once that is too long ago."""
        told = self._node_state
        return RaftStatus(
            node=self.node_id,
            role="edge",
            term=told.term,
            leader=None if self.stale else told.leader,
            ready=False,
            commit=0,
            applied=0,
            last_index=0,
            members=told.members,
            leaderless_s=self.staleness_ms() / 1000 if self.stale else 0.0,
            level=told.level,
        )

    def readiness(self) -> list[Problem]:
        """What keeps this edge from being ready. During an outage it is, for DNS."""
        found = []
        if not self.store.history:
            found.append(Problem("history", "no node has told this edge the state yet", ALL))
        if self.stale:
            text = f"no node that knows a leader was heard for {self.staleness_ms() / 1000:.0f} s"
            found.append(Problem("leader", text, frozenset({"reads", "writes"})))
        return found + [Problem("dns_workers", detail, frozenset({"dns"})) for detail in self.hub.lagging_workers()]

    async def barrier(self) -> None:
        """Wait until local reads show all that was acknowledged before this call. Raises Unavailable."""
        try:
            async with asyncio.timeout(limits.BARRIER_TIMEOUT_S):
                await self.waiting.reached(await self.fetch_latest_revision())
        except TimeoutError:
            raise Unavailable("this edge does not hear of the latest changes in time: ask a node") from None

    async def tokens(self) -> None:
        """Wait until every token that was made before this call is known here. Raises Unavailable.

        They move no revision: the node tells of them when it tells how it stands, once a second.
        """
        await self.barrier()
        await self._node_state_received.wait()

    async def remaining(self, lease_ids: Sequence[int]) -> dict[int, int | None]:
        """Unknown here."""
        return dict.fromkeys(lease_ids)

    # What only a node can

    async def write(
        self,
        command: Command,
        *,
        idempotency: Idempotency | None = None,
        actor: str = "",
        timeout_s: float = limits.WRITE_TIMEOUT_S,
    ) -> Written | TxnDone:
        """Raises NotApplied."""
        _reject_write()

    async def visible(self, result: Written | TxnDone, *, cluster: bool = False) -> tuple[bool, list[str]]:
        """Raises NotApplied."""
        _reject_write()

    async def heartbeat(self, items: Sequence[Beat], records: Records | None = None) -> HeartbeatResult:
        """Raises NotApplied."""
        _reject_write()

    async def renew_lease(self, id: int) -> Lease:
        """Raises NotApplied."""
        _reject_write()

    def consensus(self) -> Consensus:
        """Raises NotApplied."""
        _reject_write()


def _reject_write() -> NoReturn:
    raise NotApplied(READ_ONLY_MESSAGE)


async def _no_node() -> int:
    raise Unavailable("this edge follows no node yet")
