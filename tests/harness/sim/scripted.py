"""Single components in virtual time, for scenarios that a test scripts step by step."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, NamedTuple

from discovery.base import feature_levels
from discovery.base.command import Command, Envelope, Failure, Meta, StartHistory, decode, encode
from discovery.base.errors import NotApplied, OutcomeUnknown
from discovery.cluster.feed.server import FeedHub
from discovery.cluster.raft.protocol.status import MemberStatus, RaftStatus
from discovery.cluster.registry.service import Registry
from discovery.cluster.store import Store
from harness.sim.event_loop import SimLoop
from harness.sim.network import World

CLOCK_READS_PER_INSTANT_MAX = 10_000  # a loop that never sleeps would otherwise stop virtual time


class VirtualTime:
    """An event loop whose time passes only in :meth:`wait`."""

    def __init__(self) -> None:
        self.world = World(seed=0)
        self.loop: SimLoop = SimLoop(self.world, self._dispatch)
        self._clock_reads = 0

    def _dispatch(self, event: Callable[[], None]) -> None:
        self._clock_reads = 0
        self.loop.run(event)

    def clock(self) -> float:
        """Return the virtual time in seconds."""
        self._clock_reads += 1
        assert self._clock_reads < CLOCK_READS_PER_INSTANT_MAX, "a task does not sleep"
        return self.world.now

    def spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Run a coroutine until it has to wait."""
        return self.loop.run(self.loop.create_task, work)

    def wait(self, seconds: float) -> None:
        """Let time pass."""
        self.world.run_until(self.world.now + seconds)

    def finish(self, task: asyncio.Task[Any], within_s: float = 0.05) -> Any:
        """Return the result of a task, which must end within this time."""
        self.wait(within_s)
        assert task.done()
        return task.result()


class PeerRequest(NamedTuple):
    """A message to another member. The test provides the response."""

    peer: str
    kind: str
    payload: bytes
    response: asyncio.Future[bytes]


class ScriptedNode(VirtualTime):
    """The real registry of the node ``n1``, which starts as the leader. This class is its Raft.

    Attributes:
        round_s, commit_s: the duration of each leadership round or read barrier, and of each proposal.
        round_error, commit_error: how they fail, if they do.
    """

    def __init__(self) -> None:
        super().__init__()
        self.round_s = 0.0
        self.commit_s = 0.0
        self.round_error: Exception | None = None
        self.commit_error: Exception | None = None
        self.stalled = False
        self.term = 0
        self.level = feature_levels.LEVEL
        self.member_role: Any = "voter"
        self.members: tuple[MemberStatus, ...] = ()

        self.rounds = 0
        self.proposals: list[Any] = []
        self.requests: list[PeerRequest] = []
        self.round_hooks: list[Callable[[], None]] = []
        self._handlers: dict[str, Any] = {}
        self._index = 0

        hub = self.loop.run(FeedHub, lambda pid: None, self.clock)
        self.registry = self.loop.run(
            lambda: Registry("n1", hub, history=lambda: "h", clock=self.clock, wall_ms=self.wall_ms)
        )
        self.loop.run(self.registry.attach, self)
        self.apply(StartHistory("h"))
        self.elect()

    @property
    def store(self) -> Store:
        """The current state."""
        return self.registry.store

    def wall_ms(self) -> int:
        """Return the virtual time in milliseconds."""
        return round(self.world.now * 1000)

    def apply(self, command: Command) -> Any:
        """Commit a command at once. It must succeed."""
        self._index += 1
        meta = Meta(self._index, self.term, self.wall_ms())
        result = self.loop.run(self.registry.apply, encode(command), meta)
        assert not isinstance(result, Failure), result
        return result

    def elect(self, leader: str | None = "n1") -> None:
        """Start the next term."""
        self.term += 1
        leads = leader == "n1"
        self.loop.run(self.registry.role, "leader" if leads else "follower", self.term, leader, leads)

    def beat(self, *ids: str, holder: int = 0) -> asyncio.Task[Any]:
        """Start one request with heartbeats for instances of ``default/web``."""
        return self.spawn(self.registry.heartbeat([("default", "web", id, holder) for id in ids]))

    def receive(self, kind: str, payload: bytes) -> asyncio.Task[bytes]:
        """Start to handle a request from another member."""

        async def handle() -> bytes:
            response = self._handlers[kind]("n2", payload)
            return response if isinstance(response, bytes) else await response

        return self.spawn(handle())

    def respond(self, response: bytes | Exception) -> None:
        """End the oldest of ``requests``."""
        future = self.requests.pop(0).response
        if isinstance(response, bytes):
            self.loop.run(future.set_result, response)
        else:
            self.loop.run(future.set_exception, response)

    def deliver(self, peer: ScriptedNode) -> None:
        """Let another node answer the oldest of ``requests``."""
        request = self.requests[0]
        self.respond(peer.finish(peer.receive(request.kind, request.payload)))

    # The interface of Raft

    async def confirm(self) -> int:
        """Run a leadership round."""
        self.rounds += 1
        await asyncio.sleep(self.round_s)
        if self.round_error is not None:
            raise self.round_error
        return self.term

    async def read_barrier(self, timeout_s: float) -> None:
        """Take as long as a round."""
        await self.confirm()

    async def propose(self, data: bytes, timeout_s: float, term: int | None = None) -> Any:
        """Commit a command, unless it is bound to an earlier term."""
        envelope = decode(data)
        assert isinstance(envelope, Envelope)
        self.proposals.append(envelope.command)
        is_current = term in (None, self.term)
        is_late = self.commit_s > timeout_s
        await asyncio.sleep(self.commit_s)
        if not is_current:
            raise NotApplied("the term has ended")
        if is_late:
            raise OutcomeUnknown("timed out")
        if self.commit_error is not None:
            raise self.commit_error
        return self.apply(envelope.command)

    def request(self, peer: str, kind: str, payload: bytes, timeout_s: float) -> asyncio.Future[bytes]:
        """Add a request to ``requests``."""
        response = self.loop.create_future()

        def time_out() -> None:
            if not response.done():
                response.set_exception(OutcomeUnknown("timed out"))

        self.loop.call_later(timeout_s, time_out)
        self.requests.append(PeerRequest(peer, kind, payload, response))
        return response

    def on_request(self, kind: str, handler: Any) -> None:
        """Keep a handler for :meth:`receive`."""
        self._handlers[kind] = handler

    def before_round(self, callback: Callable[[], None]) -> None:
        """Keep a hook for the test to call."""
        self.round_hooks.append(callback)

    def on_transfer(self, before: Any, after: Any) -> None:
        """Keep the hooks for the test to call."""
        self.before_transfer = before
        self.after_transfer = after

    def is_stalled(self) -> bool:
        """Return whether the test has stalled the disk."""
        return self.stalled

    def status(self) -> RaftStatus:
        """Return the status of a node that has applied every entry."""
        lead = self.registry.lead
        return RaftStatus(
            node="n1",
            role="leader" if lead.ready else "follower",
            term=self.term,
            leader=lead.leader,
            ready=lead.ready,
            commit=self._index,
            applied=self._index,
            last_index=self._index,
            members=self.members,
            leaderless_s=0.0,
            member_role=self.member_role,
            level=self.level,
        )
