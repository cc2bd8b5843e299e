"""Blocking queries of the Consul API. Each waits on several *topics*, such as a service or a key prefix."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence

from discovery import limits
from discovery.api.http.problem import BadRequest
from discovery.api.http.server import Connection
from discovery.api.request.blocking import wait_for_revision
from discovery.api.request.coalescing import Key
from discovery.api.request.context import Call
from discovery.errors import Unavailable
from discovery.registry.topics import Topic
from discovery.registry.waiters import Waiter, WaiterGroup


async def catch_up(call: Call, index: int, wait_s: float) -> bool:
    """Wait until this node has applied ``index``, so that a client's index never goes backwards. Return whether it has.

    An index ahead of the whole cluster comes from elsewhere: from before a new bootstrap, or from Consul itself. Such a
    client must get a response, because Consul clients reset their index when it is lower, but not after an error.

    Raises:
        Unavailable: if the cluster's revision cannot be determined.
    """
    if _reached(call, index):
        return True
    try:
        await wait_for_revision(call, index, min(wait_s, limits.AHEAD_S_MAX))
    except Unavailable:
        await call.registry.barrier()
    return _reached(call, index)


def _reached(call: Call, index: int) -> bool:
    return index <= max(1, call.store.revision)  # revision 0 is reported as index 1


async def wait_for_change(
    call: Call, watched: Sequence[Topic], index: int, wait_s: float, key: Key | None = None
) -> bool:
    """Wait until one of the topics exceeds ``index``. Return false after a timeout, or if one already exceeds it.

    Args:
        key: identifies the response if it can be shared with other requests.

    Raises:
        Unavailable: if this node is shutting down.
        Overloaded: if too many requests are waiting.
        BadRequest: if the client disconnected.
        ResponseReady: if a shared response was sent to the client meanwhile.
    """
    waiting, app = call.registry.waiting, call.app
    future: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
    woken = False
    waiters: list[Waiter] = []
    connection = call.request.protocol
    assert isinstance(connection, Connection)
    if connection.transport is None:  # it disconnected while queued, so nothing would end the wait
        raise BadRequest("the client disconnected")
    try:
        for topic in watched:
            waiter = waiting.add_waiter(topic, index, future)
            if waiter is None:
                return False
            waiters.append(waiter)
        with app.long_polls.track(connection.peer), app.coalescer.subscribe(key, connection, index):
            connection.long_poll = WaiterGroup(waiters)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    woken = await future
    finally:
        connection.long_poll = None
        for added in waiters:
            added.close()
    if connection.transport is None:
        raise BadRequest("the client disconnected")
    if waiting.closed:
        raise Unavailable("this node is shutting down; use another node")
    return woken
