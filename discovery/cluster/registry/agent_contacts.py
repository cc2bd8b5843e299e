"""Renew the leases of edges in batches, and track how far each agent is behind. None of this enters the log.

An edge reports its revision and its conditions with each heartbeat, to whichever node it uses. Nodes exchange these
reports only when a client lists the agents.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple, Protocol, runtime_checkable

import msgspec

from discovery.base import limits
from discovery.base.conditions import Condition
from discovery.base.errors import NotApplied, RegistryError
from discovery.base.reserved_keys.agents import TTL_MS
from discovery.base.system.tasks import BackgroundTasks
from discovery.cluster.feed.frames import Sample
from discovery.cluster.lease.heartbeats import MISSING, Beat
from discovery.cluster.lease.leadership import Consensus
from discovery.cluster.registry.call_board import CallBoard
from discovery.cluster.registry.clocks import NodeClock
from discovery.cluster.registry.metrics import condition_samples
from discovery.cluster.registry.name_claims import NameClaims
from discovery.cluster.registry.refusal_board import RefusalBoard

# The RPC kind is sent between nodes of different versions and must not change.
KIND: Final = "agent-contacts"
BATCH_S: Final = 0.2
"""The minimum time between two batches. Each costs the leader a round of messages to confirm its leadership."""
EXCHANGE_TIMEOUT_S: Final = 0.5


class Lag(msgspec.Struct, frozen=True, array_like=True):
    """How far an agent was behind at its last contact, and how long ago that was. ``None`` means unknown.

    Args:
        nodes: the members that have received a heartbeat of this edge since they started.
        conditions: those of its host at that contact.
        installed_revision: its kernel had the active hosts, projects and openings up to this revision.
    """

    revisions: int | None = None
    contact_ms: int | None = None
    nodes: tuple[str, ...] = ()
    conditions: tuple[Condition, ...] = ()
    installed_revision: int | None = None


class NodeContacts(msgspec.Struct, frozen=True, array_like=True):
    """One node's revision and conditions, the lag of the edges that sent it heartbeats, and their duplicates."""

    revision: int
    edges: dict[str, Lag]
    conditions: tuple[Condition, ...] = ()
    duplicates: dict[str, Condition] = {}
    installed_revision: int | None = None


class _Report(NamedTuple):
    """An edge's last heartbeat, and the monotonic time of its arrival."""

    revisions_behind: int
    at: float
    conditions: tuple[Condition, ...]
    installed_revision: int | None


def merge(by_node: Mapping[str, NodeContacts], unreachable: Iterable[tuple[str, int | None]]) -> dict[str, Lag]:
    """Return the lag of each agent. An edge's most recent report counts.

    Args:
        by_node: the contacts of each node that responded, by its ID.
        unreachable: the other members, each with the milliseconds since its last contact.
    """
    lags: dict[str, Lag] = {}
    for node, contacts in by_node.items():
        for name, lag in contacts.edges.items():
            other = lags.get(name, lag)
            latest = min(other, lag, key=lambda report: report.contact_ms or 0)
            lags[name] = msgspec.structs.replace(latest, nodes=(*other.nodes, node))
    newest = max(contacts.revision for contacts in by_node.values())
    for node, contacts in by_node.items():
        lags[node] = Lag(newest - contacts.revision, 0, (), contacts.conditions, contacts.installed_revision)
    lags.update({node: Lag(None, contact_ms) for node, contact_ms in unreachable})
    duplicates = {name: each for contacts in by_node.values() for name, each in contacts.duplicates.items()}
    for name, duplicate in duplicates.items():
        lag = lags.get(name, Lag())
        lags[name] = msgspec.structs.replace(lag, conditions=(duplicate, *lag.conditions))
    return lags


class AgentContacts:
    """The heartbeats of the edges that use one node.

    Args:
        beat: renews leases, as :meth:`discovery.cluster.lease.heartbeats.HeartbeatService.beat`.
        revision: returns this node's revision.
        exists: returns whether an agent is registered, alive or failed.
        clock: returns monotonic seconds.
        own_conditions: returns the conditions of this node's host.

    Attributes:
        claims: the attempts of other edges to register under the names of live ones.
        wall_clock: compares this node's clock with those of its peers and edges.
        calls: the counts of calls of this node's host and its edges.
        refusals: the registrations that this node and its edges have refused.
        own_installed_revision: returns that of this node's host; see :class:`Lag`.
        report_wait: tells the leader for how many seconds new connections have waited at an edge.
    """

    def __init__(
        self,
        raft: Consensus,
        tasks: BackgroundTasks,
        beat: Callable[[Sequence[Beat]], Awaitable[list[int]]],
        revision: Callable[[], int],
        exists: Callable[[str], bool],
        clock: Callable[[], float],
        own_conditions: Callable[[], tuple[Condition, ...]] = lambda: (),
    ) -> None:
        self._raft = raft
        self._tasks = tasks
        self._beat = beat
        self._revision = revision
        self._exists = exists
        self._clock = clock
        self._own_conditions = own_conditions
        self.claims = NameClaims(clock)
        self.wall_clock = NodeClock(raft, clock)
        self.calls = CallBoard(raft, self.has_reported)
        self.refusals = RefusalBoard(raft, revision, clock)
        self.own_installed_revision: Callable[[], int | None] = lambda: None
        self.report_wait: Callable[[float, str], None] = lambda waited_s, edge: None
        self._reports: dict[str, _Report] = {}  # by edge, oldest first
        self._prune_above = 0
        self._waiting: list[tuple[int, asyncio.Future[bool]]] = []  # bounded by the number of HTTP connections
        self._next_batch_at = float("-inf")
        raft.on_request(KIND, lambda peer, payload: msgspec.msgpack.encode(self._own_contacts()))

    def report(
        self, name: str, revision: int, conditions: tuple[Condition, ...] = (), installed_revision: int | None = None
    ) -> None:
        """Record the revision that an edge has reached. Drop the removed edges whenever the table has doubled."""
        self._reports.pop(name, None)
        self._reports[name] = _Report(
            max(0, self._revision() - revision), self._clock(), conditions, installed_revision
        )
        if len(self._reports) > self._prune_above:
            self._reports = {edge: report for edge, report in self._reports.items() if self._exists(edge)}
            self._prune_above = 2 * len(self._reports)
        if len(self._reports) > limits.AGENTS_MAX:
            del self._reports[next(iter(self._reports))]

    def has_reported(self, name: str, within_s: float) -> bool:
        """Return whether an edge has recently sent a heartbeat to this node."""
        if name not in self._reports:
            return False
        return self._clock() - self._reports[name].at < within_s

    def samples(self) -> Iterator[Sample]:
        """Yield the conditions of the edges that use this node. Most edges listen only on loopback."""
        since = self._clock() - TTL_MS / 1000
        for name, (_, at, conditions, _) in self._reports.items():
            if conditions and at > since:
                yield from condition_samples(name, conditions)
        for name, duplicate in self.claims.conditions().items():
            yield from condition_samples(name, (duplicate,))

    def renew(self, lease: int) -> Awaitable[bool]:
        """Renew a lease with the next batch, and return whether it exists. Raises NotApplied."""
        waiter: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._waiting.append((lease, waiter))
        if len(self._waiting) == 1:
            self._tasks.spawn("agent heartbeats", self._send_batch())
        return waiter

    async def _send_batch(self) -> None:
        await asyncio.sleep(max(0.0, self._next_batch_at - self._clock()))
        self._next_batch_at = self._clock() + BATCH_S
        batch, self._waiting = self._waiting, []
        try:
            results = await self._beat([("", "", "", lease) for lease, _ in batch])
        except RegistryError as error:
            for _, waiter in batch:
                if not waiter.done():
                    waiter.set_exception(NotApplied(error.detail))
            return
        for (_, waiter), result in zip(batch, results, strict=True):
            if not waiter.done():
                waiter.set_result(result != MISSING)

    async def lags(self) -> dict[str, Lag]:
        """Return the lag of every agent that some reachable node knows about."""
        status = self._raft.status()
        peers = [member for member in status.members if member.id != status.node]
        own = self._own_contacts()
        responses = await asyncio.gather(*(self._request_contacts(peer.id) for peer in peers if peer.alive))
        by_node = {status.node: own} | {node: contacts for node, contacts in responses if contacts is not None}
        return merge(by_node, ((peer.id, peer.last_contact_ms) for peer in peers if peer.id not in by_node))

    def _own_contacts(self) -> NodeContacts:
        now = self._clock()
        edges = {
            name: Lag(behind, round((now - at) * 1000), (), conditions, installed_revision)
            for name, (behind, at, conditions, installed_revision) in self._reports.items()
        }
        duplicates = self.claims.conditions()
        return NodeContacts(self._revision(), edges, self._own_conditions(), duplicates, self.own_installed_revision())

    async def _request_contacts(self, node: str) -> tuple[str, NodeContacts | None]:
        try:
            response = await self._raft.request(node, KIND, b"", EXCHANGE_TIMEOUT_S)
            return node, msgspec.msgpack.decode(response, type=NodeContacts)
        except RegistryError, msgspec.MsgspecError:
            return node, None


@runtime_checkable
class NodeRegistry(Protocol):
    """The part of the registry that only a node has."""

    agents: AgentContacts
