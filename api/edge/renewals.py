"""Combine the heartbeats and lease renewals of an edge's clients into few requests.

The edge collects them in a :class:`Batcher`, and a node renews the leases in ``POST /api/v1/renewals``.

Only requests with the same token share a batch, so the node checks the same permissions as for single requests. A batch
reports only successes. Every other request is forwarded on its own, and its client gets the node's exact response.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Hashable, Mapping, Sequence
from typing import Final

import msgspec
from aiohttp import web

from discovery.api.request.context import Call
from discovery.api.request.facts import Fact
from discovery.api.request.router import Endpoint, Route
from discovery.api.schema import views
from discovery.api.schema.responses.leases import LeaseView
from discovery.api.schema.types import LEASE_ID, Body, Field, list_of
from discovery.base.errors import ClientError, RegistryError

PATH: Final = "/api/v1/renewals"
BATCH_ITEMS_MAX: Final = 1_000
BATCH_WAIT_S_MAX: Final = 0.05  # for the previous batch, which a slow link or a dead node can delay for seconds

# At the node


BODY: Final = Body({"leases": Field(list_of(LEASE_ID, BATCH_ITEMS_MAX), "The IDs of the leases", required=True)})


class Renewals(msgspec.Struct):
    """The leases that were renewed."""

    leases: list[LeaseView]


async def renew(call: Call) -> web.StreamResponse:
    """Renew many leases. The response omits those that do not exist or that the client may not renew."""
    results = await asyncio.gather(*(_renew(call, id) for id in dict.fromkeys(BODY.read(call.body)["leases"])))
    for result in results:
        if isinstance(result, RegistryError) and not isinstance(result, ClientError):
            raise result
    body = Renewals([result for result in results if isinstance(result, LeaseView)])
    return call.heartbeat_response(body)


async def _renew(call: Call, id: int) -> LeaseView | RegistryError:
    try:
        await call.require_lease(id)
        lease = await call.registry.renew_lease(id)
    except RegistryError as error:
        return error
    return views.lease(lease.id, lease.ttl_ms, lease.ttl_ms)


ROUTES: Final = (
    Route.of(
        "renewals",
        PATH,
        POST=Endpoint(
            renew,
            body=BODY,
            responses={200: Renewals},
            permission="register",
            scope="each",
            facts=[Fact.CHANGES_NO_STATE],
        ),
    ),
)


# At the edge


Credentials = tuple[tuple[str, str], ...]
"""The headers that determine the permissions of a request."""
type _Waiters[Item, Result] = list[tuple[Item, asyncio.Future[Result | None]]]


class Batcher[Item: Hashable, Result]:
    """A queue for each token, in which the items that arrive while a batch is under way form the next batch.

    Batches thus grow as the node gets busier. A fixed pause would limit a client that renews its instances in turn.
    The queues are bounded by the number of client connections, because each waits for one item.

    Args:
        send: sends distinct items with a token, and returns the results of those that succeeded. Raises RegistryError.
    """

    def __init__(self, send: Callable[[Credentials, Sequence[Item]], Awaitable[Mapping[Item, Result]]]) -> None:
        self._send = send
        self._queues: dict[Credentials, _Waiters[Item, Result]] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    async def submit(self, credentials: Credentials, item: Item) -> Result | None:
        """Return the item's result, or ``None`` if it must be sent on its own. Raises the errors of ``send``."""
        future: asyncio.Future[Result | None] = asyncio.get_running_loop().create_future()
        if credentials not in self._queues:
            self._queues[credentials] = []
            self._start(self._drain(credentials))
        self._queues[credentials].append((item, future))
        return await future

    def _start(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _drain(self, credentials: Credentials) -> None:
        """Send batches until the token's queue is empty, and then remove the queue."""
        while waiters := self._queues.pop(credentials):
            self._queues[credentials] = []
            batches = [waiters[start : start + BATCH_ITEMS_MAX] for start in range(0, len(waiters), BATCH_ITEMS_MAX)]
            deliveries = [self._start(self._deliver(credentials, batch)) for batch in batches]
            await asyncio.wait(deliveries, timeout=BATCH_WAIT_S_MAX)

    async def _deliver(self, credentials: Credentials, waiters: _Waiters[Item, Result]) -> None:
        results: Mapping[Item, Result] = {}
        try:
            results = await self._send(credentials, list(dict.fromkeys(item for item, _ in waiters)))
        except RegistryError as error:
            for _, future in waiters:
                if not future.done():
                    future.set_exception(type(error)(error.detail, error.errors, error.retry_after_s))
        finally:
            for item, future in waiters:
                if not future.done():
                    future.set_result(results.get(item))
