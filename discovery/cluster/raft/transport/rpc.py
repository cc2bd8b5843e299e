"""Requests between nodes, such as batches of lease heartbeats, on the same connections as Raft messages.

:meth:`Rpc.request` writes the request to the connection immediately. The receiver runs the synchronous part of the
handler before it processes any Raft message that was sent later. A follower relies on this: the lease heartbeats that
it forwards reach the leader before its acknowledgment of the leader's next Raft heartbeat.
"""

import asyncio
import logging
import secrets
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Final

from discovery.base import limits
from discovery.base.errors import (
    InvalidInput,
    NotFound,
    OutcomeUnknown,
    Overloaded,
    RegistryError,
    Unavailable,
    from_code,
)
from discovery.cluster.raft.protocol.messages import AppRequest, AppResponse

logger: Final = logging.getLogger(__name__)

Handler = Callable[[str, bytes], bytes | Awaitable[bytes]]
"""A function (peer, payload) -> response. Work that depends on message order must precede the first ``await``."""


class Rpc:
    """The RPC client and server of one node.

    Args:
        node: this node's id. A request to it is handled locally.
        send: sends a message to a peer, and returns False if it is not connected.
    """

    def __init__(self, node: str, send: Callable[[str, AppRequest | AppResponse], bool]) -> None:
        self._node = node
        self._send = send
        self._handlers: dict[str, Handler] = {}
        self._pending: dict[int, tuple[str, asyncio.Future[bytes]]] = {}
        # Start at random, so that a late response to a previous process matches no request of this one.
        self._last_id = secrets.randbits(48)
        self._handler_tasks: dict[asyncio.Task[None], str] = {}
        self._active_requests: Counter[str] = Counter()

    def on_request(self, kind: str, handler: Handler) -> None:
        """Register the handler for one kind of request. A :class:`RegistryError` that it raises goes to the caller."""
        self._handlers[kind] = handler

    def request(self, peer: str, kind: str, payload: bytes, timeout_s: float) -> asyncio.Future[bytes]:
        """Send a request before returning, and return a future for the response.

        Raises (from the future):
            Unavailable: the peer is not connected, so the request was definitely not sent.
            OutcomeUnknown: the request timed out, or the connection was lost first.
            RegistryError: the handler raised it.
        """
        loop = asyncio.get_running_loop()
        future: asyncio.Future[bytes] = loop.create_future()
        if peer == self._node:
            self._call_locally(future, kind, payload)
            return future
        self._last_id += 1
        request_id = self._last_id
        self._pending[request_id] = (peer, future)
        timer = loop.call_later(
            timeout_s, self._fail_request, request_id, f"{peer} did not respond within {timeout_s:g} s"
        )
        future.add_done_callback(lambda _: self._remove_request(request_id, timer))
        if not self._send(peer, AppRequest(request_id, kind, payload)):
            future.set_exception(Unavailable(f"there is no connection to {peer}"))
        return future

    def message(self, peer: str, message: AppRequest | AppResponse) -> None:
        """Handle a received request or response."""
        if isinstance(message, AppResponse):
            self._on_response(peer, message)
        elif self._active_requests[peer] >= limits.PEER_REQUESTS_MAX:
            self._send_error(peer, message.id, Overloaded("too many concurrent peer requests"))
        else:
            self._on_request(peer, message)

    def disconnected(self, peer: str) -> None:
        """Fail the pending requests to a peer whose connection was lost."""
        for request_id in [request_id for request_id, (target, _) in self._pending.items() if target == peer]:
            self._fail_request(request_id, f"the connection to {peer} was lost before it responded")

    def close(self) -> None:
        """Cancel running handlers and fail pending requests."""
        for task in tuple(self._handler_tasks):
            task.cancel()
        for request_id in tuple(self._pending):
            self._fail_request(request_id, "this node is shutting down")

    def _fail_request(self, request_id: int, reason: str) -> None:
        pending = self._pending.pop(request_id, None)
        if pending is not None and not pending[1].done():
            pending[1].set_exception(OutcomeUnknown(reason))

    def _remove_request(self, request_id: int, timer: asyncio.TimerHandle) -> None:
        timer.cancel()
        self._pending.pop(request_id, None)

    def _on_response(self, peer: str, message: AppResponse) -> None:
        pending = self._pending.get(message.id)
        if pending is None or pending[0] != peer or pending[1].done():
            return
        if message.error:
            pending[1].set_exception(from_code(message.error, message.payload.decode("utf-8", "replace")))
        else:
            pending[1].set_result(message.payload)

    def _call(self, peer: str, kind: str, payload: bytes) -> bytes | Awaitable[bytes]:
        handler = self._handlers.get(kind)
        if handler is None:
            raise NotFound(f"this node has no handler for requests of kind {kind!r}")
        return handler(peer, payload)

    def _on_request(self, peer: str, message: AppRequest) -> None:
        try:
            response = self._call(peer, message.kind, message.payload)
        except Exception as error:
            self._send_error(peer, message.id, error)
            return
        if isinstance(response, bytes):
            self._send(peer, AppResponse(message.id, "", response))
            return
        task = asyncio.get_running_loop().create_task(self._respond_async(peer, message.id, response))
        self._handler_tasks[task] = peer
        self._active_requests[peer] += 1
        task.add_done_callback(self._on_handler_done)

    async def _respond_async(self, peer: str, request_id: int, response: Awaitable[bytes]) -> None:
        try:
            self._send(peer, AppResponse(request_id, "", await response))
        except Exception as error:
            self._send_error(peer, request_id, error)

    def _on_handler_done(self, task: asyncio.Task[None]) -> None:
        self._active_requests[self._handler_tasks.pop(task)] -= 1

    def _send_error(self, peer: str, request_id: int, error: Exception) -> None:
        if not isinstance(error, RegistryError):
            logger.error("internal error while handling a request from peer %s", peer, exc_info=error)
            error = InvalidInput(f"internal error in the request handler: {type(error).__name__}")
        self._send(peer, AppResponse(request_id, error.code, error.detail.encode()))

    def _call_locally(self, future: asyncio.Future[bytes], kind: str, payload: bytes) -> None:
        try:
            response = self._call(self._node, kind, payload)
        except RegistryError as error:
            future.set_exception(error)
            return
        if isinstance(response, bytes):
            future.set_result(response)
            return
        task = asyncio.ensure_future(response)
        task.add_done_callback(lambda done: _copy_result(done, future))


def _copy_result(source: asyncio.Future[bytes], future: asyncio.Future[bytes]) -> None:
    if future.done():
        source.cancelled() or source.exception()
    elif source.cancelled():
        future.cancel()
    elif (error := source.exception()) is not None:
        future.set_exception(error)
    else:
        future.set_result(source.result())
