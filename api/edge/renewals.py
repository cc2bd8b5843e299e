"""``POST /api/v1/renewals``: renew many leases in one request. Edges use it for the renewals of their clients."""

from __future__ import annotations

import asyncio
from typing import Final, TypedDict

from aiohttp import web

from discovery import limits
from discovery.api.request.context import Call
from discovery.api.request.router import Endpoint, Route
from discovery.api.schema import views
from discovery.api.schema.types import LEASE_ID, Body, Field, list_of
from discovery.errors import ClientError, RegistryError

PATH: Final = "/api/v1/renewals"
LEASES_MAX: Final = 1_000
BODY: Final = Body({"leases": Field(list_of(LEASE_ID, LEASES_MAX), "The IDs of the leases", required=True)})


class Renewals(TypedDict):
    """The leases that were renewed."""

    leases: list[views.LeaseView]


async def renew(call: Call) -> web.StreamResponse:
    """Renew many leases. The response omits those that do not exist or that the client may not renew."""
    results = await asyncio.gather(*(_renew(call, id) for id in dict.fromkeys(BODY.read(call.body)["leases"])))
    for result in results:
        if isinstance(result, RegistryError) and not isinstance(result, ClientError):
            raise result
    body: Renewals = {"leases": [result for result in results if isinstance(result, views.LeaseView)]}
    return call.heartbeat_response(body)


async def _renew(call: Call, id: int) -> views.LeaseView | RegistryError:
    try:
        await call.require_lease(id)
        lease = await call.registry.renew_lease(id)
    except RegistryError as error:
        return error
    return views.lease(lease.id, lease.ttl_ms, lease.ttl_ms)


ROUTES: Final = (
    Route(
        "renewals",
        PATH,
        {
            "POST": Endpoint(
                renew,
                "write",
                body_max=limits.HTTP_BODY_BYTES_MAX,
                body=BODY,
                responses={200: Renewals},
                permission="register",
                scope="each",
            )
        },
    ),
)
