"""The handler that advances a rotation of the CA or the cluster secret. Any node passes the request to the leader."""

import asyncio
from typing import Final, cast

import msgspec
from aiohttp import web

from discovery.api.request.context import ALREADY_VISIBLE, Call
from discovery.api.request.router import Route, for_operators
from discovery.api.schema import codec
from discovery.api.schema.types import FLAG, TEXT, Body, Field, choice
from discovery.base.credentials.rotation_plan import STEP_RPC, Credential, Progress, StepRequest
from discovery.base.errors import Unavailable

STEP_TIMEOUT_S: Final = 9.0
STEP: Final = Body(
    {
        "credential": Field(choice("ca", "secret"), "What to rotate", required=True),
        "replace": Field(TEXT, "From the previous response; without it, the request changes nothing"),
        "force": Field(FLAG, "Rotate the CA even if that may lock out running edges, or distrust without waiting"),
        "distrust": Field(FLAG, "Instead of rotating, make services stop trusting the CAs that were rotated out"),
    }
)


async def step(call: Call) -> web.StreamResponse:
    """Take the next step in a rotation of the CA or the cluster secret. Repeat it until the phase is ``done``."""
    fields = STEP.read(call.body)
    await call.registry.barrier()
    call.app.recheck_token(call)  # a stale node may have missed a revocation
    status = call.registry.status()
    if status.leader is None:
        raise Unavailable("no leader is known")
    credential = cast(Credential, fields["credential"])
    if (distrust := fields.get("distrust", False)) and credential != "ca":
        codec.reject("distrust", "needs the credential ca")
    request = StepRequest(credential, fields.get("replace", ""), call.actor, fields.get("force", False), distrust)
    response = call.registry.consensus().request(
        status.leader, STEP_RPC, msgspec.msgpack.encode(request), STEP_TIMEOUT_S
    )
    progress = msgspec.msgpack.decode(await asyncio.shield(response), type=Progress)
    return call.json_response(progress, ALREADY_VISIBLE)


_ENDPOINT: Final = for_operators(
    step,
    body=STEP,
    responses={200: Progress},
)
ROUTES: Final = (Route.of("rotation", "/api/v1/cluster/rotation", POST=_ENDPOINT),)
