"""Blocking queries: a read with ``?index=N&wait=30s`` is answered once what it asks for changes, or after the wait.

The handler itself knows nothing of it: it is called when the wait is over. Who waits is counted, for a node and for a
client, so that connections are left for those who do not.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Final

from discovery import limits
from discovery.api.http.problem import BadRequest
from discovery.api.http.server import Connection
from discovery.api.request.coalescing import Key
from discovery.api.request.context import Call
from discovery.api.schema import codec
from discovery.errors import Overloaded, Unavailable
from discovery.registry.topics import ANYTHING, Topic, index_of

QUERY: Final = frozenset({"index", "wait"})


class LongPolls:
    """How many requests wait for something to happen, by client."""

    def __init__(self) -> None:
        self.count = 0
        self.refused = 0
        self._clients: dict[str, int] = {}

    @contextlib.contextmanager
    def track(self, client: str) -> Iterator[None]:
        """One more of ``client`` within the block. Raises Overloaded."""
        mine = self._clients.get(client, 0)
        if self.count >= limits.FOLLOWERS_MAX or (client and mine >= limits.FOLLOWERS_PER_CLIENT_MAX):
            self.refused += 1
            raise Overloaded(
                f"{self.count} requests wait for changes here, {mine} of them yours; at most "
                f"{limits.FOLLOWERS_MAX} and {limits.FOLLOWERS_PER_CLIENT_MAX} may: ask another node, "
                "or watch more by one request"
            )
        self._clients[client] = mine + 1
        self.count += 1
        try:
            yield
        finally:
            self.count -= 1
            self._clients[client] -= 1
            if not self._clients[client]:
                del self._clients[client]


async def wait(call: Call, topic: Topic, key: Key | None) -> bool:
    """Return once the topic's index exceeds ``?index=``, or after ``?wait=``; at once without ``index``.

    Args:
        key: of the answer, when it may be that of others.

    Returns:
        Whether it waited, and a change came.

    Raises:
        InvalidInput: a parameter breaks its rule.
        Unavailable: this node has not reached the index, or is ending.
        Overloaded: too many wait.
        BadRequest: the client went away.
        Told: the client was answered meanwhile.
    """
    index = call.number("index")
    text = call.option("wait")
    if index is None:
        if text is not None:
            codec.reject("wait", "is only for ?index=N, the index that you know", text)
        return False
    wait_s = limits.WAIT_S_DEFAULT if text is None else codec.duration_ms("wait", text) / 1000
    if not 0 <= wait_s <= limits.WAIT_S_MAX:
        codec.reject("wait", f"must be at most {limits.WAIT_S_MAX:.0f} s", text)
    started = asyncio.get_running_loop().time()
    if index > call.store.revision:
        await wait_for_revision(call, index, min(wait_s, limits.AHEAD_S_MAX))
    left_s = started + wait_s - asyncio.get_running_loop().time()
    return index_of(call.store, topic) <= index and await _wait_for_change(call, topic, index, left_s, key)


async def wait_for_revision(call: Call, revision: int, wait_s: float) -> None:
    """Return once this node has applied ``revision``. Raises Unavailable after the wait, BadRequest, Overloaded."""
    if not await _wait_for_change(call, ANYTHING, revision - 1, wait_s):
        raise Unavailable(
            f"this node is at revision {call.store.revision}, before {revision}: ask another node, or ask again"
        )


async def _wait_for_change(call: Call, topic: Topic, index: int, wait_s: float, key: Key | None = None) -> bool:
    """Whether the topic's index exceeded ``index`` within the time."""
    waiting = call.registry.waiting
    waiter = waiting.add_waiter(topic, index) if wait_s > 0 and not waiting.closed else None
    if waiter is None:
        check_open(call, None)
        return topic is not ANYTHING or call.store.revision > index
    connection = call.request.protocol
    assert isinstance(connection, Connection)
    try:
        with call.app.long_polls.track(connection.peer), call.app.coalescer.subscribe(key, connection, index):
            connection.long_poll = waiter
            async with asyncio.timeout(wait_s):
                await waiter.future
    except TimeoutError:
        return False
    finally:
        connection.long_poll = None
        waiter.close()
    check_open(call, connection)
    return waiter.future.result()


def check_open(call: Call, connection: Connection | None) -> None:
    """Raise BadRequest, Unavailable: nobody is there to be answered any more, or nothing will happen here."""
    if connection is not None and (connection.transport is None or connection.transport.is_closing()):
        raise BadRequest("the client went away")
    if call.registry.waiting.closed:
        raise Unavailable("this node is ending: ask another")
