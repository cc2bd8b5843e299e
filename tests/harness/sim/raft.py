"""The registry's interface to Raft in the simulator: the real engine, timeouts and RPC layer on a simulated network."""

import asyncio
import math
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from discovery.base import limits
from discovery.base.errors import InvalidInput, NotApplied, OutcomeUnknown, Unavailable
from discovery.cluster.raft.admin import Admin
from discovery.cluster.raft.pending_calls import PendingCalls
from discovery.cluster.raft.protocol.messages import AppRequest, AppResponse
from discovery.cluster.raft.protocol.types import RaftSettings, RaftStatus
from discovery.cluster.raft.transport.rpc import Handler, Rpc
from harness.sim.store_invariants import Violation
lazy from harness.sim.node import SimNode


class SimRaft:
    """The :class:`discovery.cluster.lease.leadership.Consensus` of one simulated process."""

    admin: Admin  # never set: the simulated operator calls the engine

    def __init__(self, node: SimNode) -> None:
        self._node = node
        self._calls = PendingCalls()
        self.rpc = Rpc(node.name, self._send)

    async def propose(
        self, command: bytes, timeout_s: float, term: int | None = None, *, send_s: float = math.inf
    ) -> Any:
        """Replicate a command and return its result."""
        future = self._calls.create(timeout_s, OutcomeUnknown, "the proposal timed out")
        self._node.propose(command, partial(_resolve, future), term, timeout_s, send_s)
        return await self._calls.wait(future)

    async def confirm(self) -> int:
        """Confirm leadership with a majority and return the term."""
        node, started = self._node, self._node.world.now
        future = self._calls.create(limits.HEARTBEAT_TIMEOUT_S, NotApplied, "the leadership round timed out")

        def check(result: Any) -> None:
            if not isinstance(result, Exception):
                node.invariants.confirmed(node.name, result, started)
            _resolve(future, result)

        node.engine.confirm(check)
        node.wake()
        term: int = await self._calls.wait(future)
        return term

    async def read_barrier(self, timeout_s: float) -> None:
        """Wait until the local state includes every acknowledged write."""
        future = self._calls.create(timeout_s, Unavailable, "the read timed out")
        self._node.engine.read_index(partial(_resolve, future), self._node.world.now + timeout_s)
        self._node.wake()
        await self._calls.wait(future)

    def request(self, peer: str, kind: str, payload: bytes, timeout_s: float) -> asyncio.Future[bytes]:
        """Send a request to a peer."""
        return self.rpc.request(peer, kind, payload, timeout_s)

    def on_request(self, kind: str, handler: Handler) -> None:
        """Register the handler for one kind of request."""
        self.rpc.on_request(kind, handler)

    def before_round(self, callback: Callable[[], None]) -> None:
        """Run ``callback`` before each reply to a leadership round."""
        self._node.engine.before_round = callback

    def on_transfer(self, before: Callable[[], Awaitable[None]], after: Callable[[], Awaitable[None]]) -> None:
        """Set the hook for :meth:`transfer`. ``after`` only delays the caller, and no simulated caller waits."""
        self._before_transfer = before

    async def transfer(self, peer: str) -> None:
        """Start a planned leadership transfer."""
        self._node.invariants.lease_expiry.transferring(self._node)
        await self._before_transfer()
        self._node.engine.transfer(peer)
        self._node.wake()

    def is_member(self, node: str) -> bool:
        """Return whether ``node`` is in the newest configuration."""
        return node in self._node.engine.members()[0].members

    def is_stalled(self) -> bool:
        """Return whether a sync has outlasted the rounds."""
        started_at = self._node.sync_started_at
        return started_at is not None and self._node.world.now - started_at >= RaftSettings().sync_rounds_s

    def status(self) -> RaftStatus:
        """Return the engine's status, without the member list."""
        engine = self._node.engine
        status = engine.status()
        role = (status.node, status.role, status.term, status.leader, status.ready)
        indexes = (status.commit, status.applied, status.last_index)
        level = engine.members()[1].level
        currency = {name: getattr(status, name) for name in ("caught_up", "stale_s", "lagging", "reverted_by")}
        return RaftStatus(*role, *indexes, (), status.leaderless_s, level=level, **currency)

    def _send(self, peer: str, message: AppRequest | AppResponse) -> bool:
        if isinstance(message, AppResponse) and message.error == InvalidInput.code:  # how Rpc reports a handler's crash
            raise Violation(f"{self._node.name} failed on a request from {peer}: {message.payload!r}")
        return self._node.network.send(self._node.name, peer, message)


def _resolve(future: asyncio.Future[Any], result: Any) -> None:
    if future.done():
        return
    if isinstance(result, Exception):
        future.set_exception(result)
    else:
        future.set_result(result)
