"""Waiting reads of Consul's API: for one of several topics, by an index that may be of another history."""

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
    """Whether this node came to ``index``: one that is behind must not let it fall.

    When the whole cluster is before it, it is of another history: of a cluster that was founded anew, or of Consul
    itself. Its clients start over by an answer with a lower one, and never by an error.

    Raises:
        Unavailable: nobody knows.
    """
    if _reached(call, index):
        return True
    try:
        await wait_for_revision(call, index, min(wait_s, limits.AHEAD_S_MAX))
    except Unavailable:
        await call.registry.barrier()
    return _reached(call, index)


def _reached(call: Call, index: int) -> bool:
    return index <= max(1, call.store.revision)  # 1 is said of a registry at 0


async def wait_for_change(
    call: Call, about: Sequence[Topic], index: int, wait_s: float, key: Key | None = None
) -> bool:
    """Whether one of ``about`` came to exceed ``index`` within the time; False, too, if one did already.

    Args:
        key: of the answer, when it may be that of others.

    Raises:
        Unavailable: this node is ending.
        Overloaded: too many wait.
        BadRequest: the client went away.
        Told: the client was answered meanwhile.
    """
    waiting, app = call.registry.waiting, call.app
    future: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
    woken = False
    waiters: list[Waiter] = []
    connection = call.request.protocol
    assert isinstance(connection, Connection)
    if connection.transport is None:  # it disconnected while queued, so nothing would end the wait
        raise BadRequest("the client went away")
    try:
        for topic in about:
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
        for one in waiters:
            one.close()
    if connection.transport is None:
        raise BadRequest("the client went away")
    if waiting.closed:
        raise Unavailable("this node is ending: ask another")
    return woken
