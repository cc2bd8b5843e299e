"""The edge's read-only copy of the registry.

It is a :class:`discovery.cluster.registry.served.ServedRegistry`, as a node's registry is. The API forwards writes to a
node (:mod:`discovery.api.edge`). Any write that still arrives here is rejected.

A *history* is the cluster's sequence of revisions, which a bootstrap or restore starts. ``store.history`` is its id,
and is empty until the edge has a state.
"""

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final, NoReturn

from discovery.base import limits
from discovery.base.command import Command, Idempotency, TxnDone, Written
from discovery.base.conditions import Condition
from discovery.base.errors import CorruptData, NotApplied, Unavailable
from discovery.base.model import ChangeSet, Lease, Token
from discovery.base.reserved_keys import edge_keys
from discovery.cluster.feed import edge_frames, frames
from discovery.cluster.feed.frames import Sample
from discovery.cluster.feed.server import FeedHub
from discovery.cluster.lease.heartbeats import Beat, HeartbeatResult, Records
from discovery.cluster.lease.leadership import Consensus, Leadership
from discovery.cluster.raft.protocol.status import RaftStatus, is_lagging
from discovery.cluster.registry import readiness
from discovery.cluster.registry.readiness import ALL, Problem
from discovery.cluster.registry.waiters import ChangeNotifier
from discovery.cluster.store import Store
from discovery.cluster.store.replica import SideData
from discovery.cluster.store.snapshot.writer import without_keys
from discovery.daemon.edge.own_secrets import OwnSecrets

CATCH_UP_S_MAX: Final = 4.0  # long enough to switch to another node, or to load the state after a restore
HISTORY_POLL_S: Final = 0.02
_KEYS_CHANGED: Final = "the setting edge_keys has changed, so this edge loads the state again"
READ_ONLY_MESSAGE: Final = "an edge is read-only: send the request to a node"


class Replica:
    """The state of an edge. It streams each change to the DNS workers.

    Args:
        node_id: the id of this edge.
        hub: the server that streams the changes to the DNS workers.
        clock: returns monotonic seconds.

    Attributes:
        fetch_latest_revision: gets a revision that includes all acknowledged writes from the followed node. Raises
            Unavailable.
        secrets: every state and change must pass it before it is installed or applied.
        anonymous: the cluster's ``http.anonymous``, as last observed.
        previous_histories: ids of the histories that this edge has left, oldest first.
        removal: why this edge serves nothing, if it was removed from the cluster; otherwise empty.
    """

    def __init__(self, node_id: str, hub: FeedHub, clock: Callable[[], float] = time.monotonic) -> None:
        self.node_id = node_id
        self.hub = hub
        self.store = Store()
        self.waiting = ChangeNotifier(lambda: self.store)
        self.samples: list[Callable[[], Iterable[Sample]]] = []
        self.fleet_samples: list[Callable[[], Iterable[Sample]]] = []
        self.conditions: list[Callable[[], Iterable[Condition]]] = [lambda: readiness.conditions(self.status())]
        self.lead = Leadership(node_id, clock)
        self.fetch_latest_revision: Callable[[], Awaitable[int]] = _no_node
        self.secrets: Final = OwnSecrets(node_id)
        self.anonymous = "operate"
        self.previous_histories: deque[str] = deque(maxlen=limits.EDGE_HISTORIES_MAX)
        self.removal = ""
        self._clock = clock
        self._fresh_at = clock()
        self._received_at = float("-inf")
        self._node_state = edge_frames.State(None, 0, 0, 0)
        self._node_state_received = asyncio.Event()
        self._offered_tokens: Sequence[Token] | None = None

    # Input from the followed node

    def install(self, store: Store, age_s: float | None = None, *, copy_format: int = frames.FORMAT) -> None:
        """Replace the state.

        Workers resume or resynchronize. ``age_s`` is the age of a state that was loaded from disk. Its
        ``copy_format`` is lower for a saved state that lacks some fields.
        """
        if self.store.history not in ("", store.history):
            self.previous_histories.append(self.store.history)
        self.store = store
        if age_s is not None:
            self._fresh_at = self._clock() - age_s
        self.waiting.replaced()
        self.hub.set_store(store, copy_format=copy_format)
        self.publish_freshness()

    def apply(self, received: list[ChangeSet], side_data: SideData) -> None:
        """Apply the next revisions. After CorruptData, the caller must install a new state."""
        if edge_keys.are_missing(self.store.key):
            received = list(map(without_keys, received))  # the setting may have been changed and changed back
        elif any(change.name == edge_keys.MARKER for change_set in received for change in change_set.changes):
            raise CorruptData(_KEYS_CHANGED)
        for change_set in self.store.follow(received, side_data):
            self.hub.publish(change_set)
            self.waiting.applied(change_set)
        if not self.has_right_keys:
            raise CorruptData(_KEYS_CHANGED)

    @property
    def has_right_keys(self) -> bool:
        """Whether the state has the keys of users exactly if its settings say so."""
        return edge_keys.are_missing(self.store.key) == edge_keys.are_kept_off(self.store.key)

    def update_node_state(self, state: edge_frames.State, delay_s: float = 0.0) -> None:
        """Record the status that the followed node reported ``delay_s`` ago."""
        if state.tokens is not None:
            self._offered_tokens = state.tokens
        # Token changes do not advance the revision, so a stale node may not know of a revocation that this edge knows.
        if self._offered_tokens is not None and state.stale_ms < limits.STALE_AFTER_S * 1000:
            self.store.follow_tokens(self._offered_tokens)
            self._offered_tokens = None
        self._node_state = state
        self._fresh_at = max(self._fresh_at, self._clock() - delay_s - state.stale_ms / 1000)
        self._node_state_received.set()
        self._node_state_received = asyncio.Event()
        self.publish_freshness()

    def set_removal(self, reason: str) -> None:
        """Stop serving for a reason, or resume if it is empty."""
        self.removal = reason
        self.hub.set_removed(bool(reason))
        self.waiting.close() if reason else self.waiting.reopen()

    def publish_freshness(self) -> None:
        """Tell the workers how current the state is. Call this at least once a second."""
        self.hub.publish_state(not self.stale, self.staleness_ms() if self.stale else 0)

    @property
    def stale(self) -> bool:
        """Whether the state was last known to be current ``limits.STALE_AFTER_S`` or more ago."""
        return self._clock() - self._fresh_at >= limits.STALE_AFTER_S

    def note_receiving(self) -> None:
        """Record that a node is sending changes or a snapshot."""
        self._received_at = self._clock()

    @property
    def _is_lagging(self) -> bool:
        return is_lagging(self._fresh_at, self._received_at, self._clock())

    # The registry interface for the API

    def staleness_ms(self) -> int:
        """Return an upper bound on the age of the state."""
        return round((self._clock() - self._fresh_at) * 1000)

    def has_leader(self) -> bool:
        """Return whether the node has recently reported a leader."""
        return self._node_state.leader is not None and not self.stale

    @property
    def level(self) -> int:
        """The feature level that the node last reported, or 0 if the edge has reached none since it started."""
        return self._node_state.level

    def is_member(self, node: str) -> bool:
        """Return whether ``node`` is among the members that the node last reported."""
        return any(member.id == node for member in self._node_state.members)

    def status(self) -> RaftStatus:
        """Return the cluster status that the node last reported, without a leader if the report is stale."""
        state = self._node_state
        return RaftStatus(
            node=self.node_id,
            role="edge",
            term=state.term,
            leader=None if self.stale else state.leader,
            ready=False,
            commit=0,
            applied=0,
            last_index=0,
            members=state.members,
            leaderless_s=self.staleness_ms() / 1000 if self.stale else 0.0,
            level=state.level,
            stale_s=self.staleness_ms() / 1000,
            lagging=self._is_lagging,
        )

    def readiness(self) -> list[Problem]:
        """Return the reasons why this edge is not ready. During an outage, it remains ready for DNS."""
        if self.removal:
            return [Problem("member", self.removal, ALL)]
        problems = []
        if not self.store.history:
            problems.append(Problem("history", "this edge has not received the state from a node yet", ALL))
        if self._is_lagging:
            text = f"this edge is {self.staleness_ms() / 1000:.0f} s behind"
            problems.append(Problem("lag", text, frozenset({"reads", "writes"})))
        elif self.stale:
            text = f"no contact with a node that has a leader for {self.staleness_ms() / 1000:.0f} s"
            problems.append(Problem("leader", text, frozenset({"reads", "writes"})))
        return problems + [Problem("dns_workers", detail, frozenset({"dns"})) for detail in self.hub.lagging_workers()]

    async def barrier(self) -> None:
        """Wait until local reads include every write acknowledged before this call. Raises Unavailable."""
        try:
            async with asyncio.timeout(limits.BARRIER_TIMEOUT_S):
                await self.waiting.reached(await self.fetch_latest_revision())
        except TimeoutError:
            raise Unavailable("timed out waiting for this edge to catch up: send the request to a node") from None

    async def caught_up(self, history: str, revision: int) -> bool:
        """Wait briefly until this edge and its DNS workers serve a revision, and return whether they do."""
        if self._is_lagging and (self.store.history != history or self.store.revision < revision):
            return False  # waiting in vain would delay a client's next TTL report
        try:
            async with asyncio.timeout(CATCH_UP_S_MAX):
                while self.store.history != history:
                    if history in self.previous_histories:
                        return False
                    await asyncio.sleep(HISTORY_POLL_S)
                await self.waiting.reached(revision)
        except TimeoutError:
            return False
        return await self.hub.visible(revision)

    async def wait_for_tokens(self) -> None:
        """Wait until every token created before this call is known here. Raises Unavailable.

        Token changes do not advance the revision. They arrive with the node's status, once a second.
        """
        await self.barrier()
        await self._node_state_received.wait()

    async def remaining(self, lease_ids: Sequence[int], *, recent: bool = False) -> dict[int, int | None]:
        """Return ``None`` for each lease, because an edge does not track the remaining time."""
        return dict.fromkeys(lease_ids)

    # Operations that need a node. Each raises NotApplied.

    async def write(
        self,
        command: Command,
        *,
        idempotency: Idempotency | None = None,
        actor: str = "",
        timeout_s: float = limits.WRITE_TIMEOUT_S,
    ) -> Written | TxnDone:
        _reject_write()

    async def visible(self, result: Written | TxnDone, *, cluster: bool = False) -> tuple[bool, list[str]]:
        _reject_write()

    async def heartbeat(self, items: Sequence[Beat], records: Records | None = None) -> HeartbeatResult:
        _reject_write()

    async def renew_lease(self, id: int) -> Lease:
        _reject_write()

    def consensus(self) -> Consensus:
        _reject_write()


def _reject_write() -> NoReturn:
    raise NotApplied(READ_ONLY_MESSAGE)


async def _no_node() -> int:
    raise Unavailable("this edge is not following a node yet")
