"""Blocking queries: a read with ``?index=N&wait=30s`` returns when its topic changes or the wait ends.

The handler is unaware of this and is called after the wait. Waiting requests are limited per node and per client, so
that connections remain for other requests.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import Final

from discovery.api.http.problem import BadRequest
from discovery.api.http.server import Connection, connection_of
from discovery.api.request import editions, local_reads
from discovery.api.request.coalescing import Key
from discovery.api.request.context import Call
from discovery.api.schema import codec
from discovery.base import limits
from discovery.base.errors import Overloaded, Unavailable
from discovery.base.system import resources
from discovery.cluster.registry.topics import ANYTHING, Topic, index_of

QUERY: Final = frozenset({"index", "wait"})
_SPARE_FEEDS: Final = 4  # beyond the limit per client, which an edge may reach with the queries that it forwards


class LongPolls:
    """The number of blocking queries and watches, in total and by client."""

    def __init__(self) -> None:
        self.count = 0
        self._clients: dict[str, int] = {}
        self._calls: dict[Call, Callable[[], object] | None] = {}

    @contextlib.contextmanager
    def track(self, call: Call, on_new_edition: Callable[[], object] | None) -> Iterator[None]:
        """Count a request within the block. Raises Overloaded at a limit.

        Args:
            on_new_edition: ends the wait, because the host's view has changed what the request reads.
        """
        connection = connection_of(call.request)
        client = connection.peer
        client_count = self._clients.get(client, 0)
        # The FOLLOWERS limits count clients that wait for changes, not Raft followers.
        is_full = resources.is_used_up(self.count, limits.FOLLOWERS_MAX, resources.WAITING_SHARE)
        client_limit = (limits.FOLLOWERS_PER_CLIENT_MAX * connection.allowance, resources.CLIENT_WAITING_SHARE)
        spare = _SPARE_FEEDS if call.route == "feed" else 0
        if is_full or (client and resources.is_used_up(client_count - spare, *client_limit)):
            total_max = resources.share(limits.FOLLOWERS_MAX, resources.WAITING_SHARE)
            raise Overloaded(
                f"too many blocking queries and watches: {self.count} on this node (limit {total_max}), "
                f"{client_count} from this client (limit {resources.share(*client_limit)}); "
                "use another node, or combine them into fewer watches"
            )
        self._clients[client] = client_count + 1
        self.count += 1
        self._calls[call] = on_new_edition
        try:
            yield
        finally:
            del self._calls[call]
            self.count -= 1
            self._clients[client] -= 1
            if not self._clients[client]:
                del self._clients[client]

    def follow_view(self) -> None:
        """Move the waiting requests to the new edition of the host's view, if it concerns them."""
        for call, end_wait in list(self._calls.items()):
            if call.viewed_services and call.app.view.changed_services.isdisjoint(call.viewed_services):
                continue
            edition = local_reads.edition_for(call)
            if edition != call.edition:
                call.edition = edition
                if end_wait is not None:
                    end_wait()


async def wait(call: Call, topic: Topic, key: Key | None) -> bool:
    """Wait until the topic's index exceeds ``?index=``, for at most ``?wait=``. Without ``index``, return at once.

    A shutdown ends the wait like a timeout.

    Args:
        key: identifies the response if it may be shared with other requests.

    Returns:
        Whether a change ended the wait.

    Raises:
        InvalidInput: a parameter is invalid.
        Unavailable: this node has not reached the index, or was removed.
        Overloaded: too many requests are waiting.
        BadRequest: the client disconnected.
        ResponseReady: a shared response was sent to the client meanwhile.
    """
    index = call.number("index")
    text = call.option("wait")
    if index is None:
        if text is not None:
            codec.reject("wait", "requires ?index=N, the last index that the client has seen", text)
        return False
    wait_s = limits.WAIT_S_DEFAULT if text is None else codec.duration_ms("wait", text) / 1000
    if not 0 <= wait_s <= limits.WAIT_S_MAX:
        codec.reject("wait", f"must be at most {limits.WAIT_S_MAX:.0f} s", text)
    call.topics = (topic,)
    started = asyncio.get_running_loop().time()
    if index > call.store.revision:
        await wait_for_revision(call, index, min(wait_s, limits.AHEAD_S_MAX))
    left_s = started + wait_s - asyncio.get_running_loop().time()
    if call.edition:
        left_s = editions.wait_s(index, call.view_index, left_s)
        return await _wait_for_change(call, topic, call.store.revision, left_s)
    if index_of(call.store, topic) > index:
        return False
    return await _wait_for_change(call, topic, index, left_s, key)


async def wait_for_revision(call: Call, revision: int, wait_s: float) -> None:
    """Wait until this node has applied ``revision``. Raises Unavailable on timeout, BadRequest, Overloaded."""
    if not await _wait_for_change(call, ANYTHING, revision - 1, wait_s):
        raise Unavailable(
            f"this node is at revision {call.store.revision} and has not reached {revision}; retry or use another node"
        )


async def _wait_for_change(call: Call, topic: Topic, index: int, wait_s: float, key: Key | None = None) -> bool:
    """Return whether the topic's index exceeded ``index`` within ``wait_s``."""
    notifier = call.registry.waiting
    waiter = notifier.add_waiter(topic, index) if wait_s > 0 else None
    if waiter is None:
        check_open(call, None)
        return topic is not ANYTHING or call.store.revision > index
    connection = connection_of(call.request)
    on_new_edition = None if topic is ANYTHING else waiter.close
    try:
        with call.app.long_polls.track(call, on_new_edition), call.app.coalescer.subscribe(key, connection, index):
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
    """Raise BadRequest if the client has disconnected, or Unavailable if the node was removed from the cluster."""
    if connection is not None and (connection.transport is None or connection.transport.is_closing()):
        raise BadRequest("the client disconnected")
    if call.registry.removal:
        raise Unavailable(call.registry.removal)
