"""The interface that leases and the registry need from Raft, and their shared leadership state."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Any, Final, Protocol

from discovery.base.errors import Conflict
from discovery.cluster.lease.lessor import LeaseClock, Lessor
from discovery.cluster.raft.protocol.types import RaftStatus
lazy from discovery.cluster.raft.admin import Admin

logger: Final = logging.getLogger(__name__)

TICK_S: Final = 0.05
GRACE_AFTER_S: Final = 1.5
"""A shorter stall makes no heartbeat time out, even with the half second that it takes to notice a stalled disk."""


class Consensus(Protocol):
    """The part of :class:`discovery.cluster.raft.node.Raft` that the registry uses."""

    async def propose(self, command: bytes, timeout_s: float, term: int | None = None, *, send_s: float = ...) -> Any:
        """Replicate a command and return its result. Raises NotApplied or OutcomeUnknown."""

    async def confirm(self) -> int:
        """Confirm leadership with a quorum, in a round that starts after this call. Return the term.

        Raises:
            NotApplied: leadership could not be confirmed.
        """

    async def read_barrier(self, timeout_s: float) -> None:
        """Wait until the local state includes every acknowledged write. Raises Unavailable."""

    def request(self, peer: str, kind: str, payload: bytes, timeout_s: float) -> asyncio.Future[bytes]:
        """Send a request to a member. It is queued in the peer's stream before this returns."""

    def on_request(self, kind: str, handler: Callable[[str, bytes], bytes | Awaitable[bytes]]) -> None:
        """Set the handler for a request kind. Its synchronous part runs in stream order."""

    def before_round(self, callback: Callable[[], None]) -> None:
        """Run ``callback`` before each response to a leadership round."""

    def on_transfer(self, before: Callable[[], Awaitable[None]], after: Callable[[], Awaitable[None]]) -> None:
        """Set the hooks that are awaited before and after each attempt to transfer leadership."""

    def is_member(self, node: str) -> bool:
        """Return whether ``node`` is in the newest configuration."""

    def is_stalled(self) -> bool:
        """Return whether Raft waits for the disk, so that it confirms no round and learns of no new leader."""

    def status(self) -> RaftStatus:
        """Return the cluster status as this node sees it."""

    @property
    def admin(self) -> Admin:
        """Membership changes and leadership transfers."""


def require_level(status: RaftStatus, needed: int) -> None:
    """Raise Conflict, with the remedy, if the cluster is below a feature level."""
    if needed > status.level:
        raise Conflict(
            f"this request needs feature level {needed}, but the cluster is at level {status.level}: "
            f"{_level_blocker(status, needed)}; nothing was written"
        )


def _level_blocker(status: RaftStatus, needed: int) -> str:
    """Explain why the feature level has not reached ``needed``, and what to do about it."""
    outdated = [member.id for member in status.members if member.level is not None and member.level < needed]
    if outdated:
        return f"upgrade {', '.join(outdated)} to a version that supports it"
    unreachable = [member.id for member in status.members if member.id != status.node and not member.alive]
    if not unreachable:
        return "the level rises once a leader has heard from every member, so retry in a few seconds"
    cause = "the cluster has not formed" if status.leader is None else "the level cannot rise"
    return f"{cause} because {status.node} cannot reach {', '.join(unreachable)} (check the peer addresses and ports)"


class Leadership:
    """The current leader as last reported by Raft, and the lease clocks while this node leads.

    Attributes:
        ready: this node is the leader and has applied the no-op of its term. Only then does the lessor have clocks.
        lessor: the lease clocks.
        paused: lease time stands still (:mod:`discovery.cluster.lease.pause`).
        is_stalled: returns whether this node cannot confirm its leadership or write. Lease time then stands still too.
        evicted: the number of leases that this node has evicted as leader.
    """

    def __init__(self, node: str, clock: Callable[[], float]) -> None:
        self.node = node
        self.leader: str | None = None
        self.term = 0
        self.ready = False
        self.lessor = Lessor()
        self.paused = False
        self.is_stalled: Callable[[], bool] = lambda: False
        self.evicted = 0
        self._was_stalled = False  # at the last tick
        self._served_at = clock()  # when lease time was last read outside a stall
        self._clock = clock
        self._lease_clock = LeaseClock(clock())
        self._term_started = float("-inf")
        self._stalls = 0
        self._tick_timer: asyncio.TimerHandle | None = None

    def update(self, leader: str | None, term: int, ready: bool) -> None:
        """Record a change of leadership."""
        if term != self.term:
            self._term_started = self._clock()
        self.leader, self.term, self.ready = leader, term, ready

    def term_age_s(self) -> float:
        """Return the seconds since this node learned of the current term."""
        return self._clock() - self._term_started

    def now(self) -> float:
        """Return lease time: monotonic seconds without the periods in which the process or the cluster was stalled."""
        monotonic = self._clock()
        now = self._lease_clock.now(monotonic, self.paused or self._was_stalled)
        # Checked here, because after a pause of the process an eviction may run before the next tick.
        if monotonic - self._served_at >= GRACE_AFTER_S and self.ready:
            self.lessor.stalls.note(now)
        if not self._was_stalled:
            self._served_at = monotonic
        return now

    @property
    def stands_still(self) -> bool:
        """Whether lease time does not advance at present."""
        return self.paused or self._was_stalled

    @property
    def stalls(self) -> int:
        """The number of process stalls detected while this node was the leader."""
        return self._stalls + self._lease_clock.stalls

    def start_ticking(self) -> None:
        """Sample the clock regularly until leadership ends, so that only a real stall shows up as a gap.

        This resets lease time, which is not comparable between terms.
        """
        if self._tick_timer is None:
            self._stalls = self.stalls
            self._served_at = self._clock()
            self._lease_clock = LeaseClock(self._clock())
            self._tick()

    def _tick(self) -> None:
        self.now()
        self._was_stalled = self.is_stalled()
        self._tick_timer = asyncio.get_running_loop().call_later(TICK_S, self._tick) if self.ready else None

    def stop(self) -> None:
        """Stop sampling the clock."""
        if self._tick_timer is not None:
            self._tick_timer.cancel()
            self._tick_timer = None


def log_task_failure(name: str, error: BaseException) -> None:
    """Log a failed background task. This is the default when no handler that exits the process is given."""
    logger.critical("internal error in background task %s", name, exc_info=error)


def retrieve_exception(future: asyncio.Future[Any]) -> None:
    """Keep asyncio from logging the exception of a future that perhaps nobody awaits. This is a done callback."""
    if not future.cancelled():
        future.exception()
