"""Note the outcome of each registration of one instance, so that ``discovery explain`` can show a refused one."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from functools import partial, update_wrapper
from typing import Final

import msgspec
from aiohttp import hdrs, web

from discovery.api.edge.forwarder import Link
from discovery.api.edge.upstream import Request
from discovery.api.handlers import refusals
from discovery.api.http.log_limit import REASON_CHARS_MAX, LogLimit
from discovery.api.http.problem import CONTENT_TYPE
from discovery.api.http.raw_response import body_of
from discovery.api.request.context import JSON, Call
from discovery.api.request.facts import Fact
from discovery.api.request.router import Endpoint, Route
from discovery.base.errors import FieldError, RegistryError, from_code
from discovery.base.model import is_instance_id, is_name
from discovery.cluster.registry.agent_contacts import NodeRegistry
from discovery.cluster.registry.refusal_board import Refusal, RefusalBoard
from discovery.cluster.registry.served import ServedRegistry

REPORT_TIMEOUT_S: Final = 1.0

type Handler = Callable[[Call], Awaitable[web.StreamResponse]]


class _Problem(msgspec.Struct):
    type: str
    detail: str
    errors: tuple[FieldError, ...] = ()


class RefusalNotes:
    """What one node or edge does after a refusal. An edge, which has a ``link``, tells a node of its own ones."""

    def __init__(self, registry: ServedRegistry, link: Link | None, now: Callable[[], float]) -> None:
        self._board: Final = registry.agents.refusals if isinstance(registry, NodeRegistry) else None
        self._link: Final = link
        self._now: Final = now
        self._reports: Final = LogLimit()  # a client without a token must not be able to load the nodes

    def watching(self, route: Route, method: str, endpoint: Endpoint) -> Endpoint:
        """Return the endpoint with its responses noted, if it registers an instance."""
        if Fact.REGISTERS_INSTANCE not in endpoint.facts:
            return endpoint
        if self._board is not None:
            handler = partial(_note_success, self._board, endpoint.handler)
        elif route.on_refusal is not None:
            handler = partial(_note_relayed_refusal, route, endpoint.handler)
        else:
            return endpoint
        return msgspec.structs.replace(endpoint, handler=update_wrapper(handler, endpoint.handler))

    async def note(self, call: Call, route: Route, endpoint: Endpoint, error: RegistryError) -> None:
        """Note the error with which this process fails a request."""
        if not refusals.is_refusal(error):
            return
        call.facts = endpoint.facts  # unset if the request was not admitted
        field = refusals.field_of(error) if route.on_refusal is None else route.on_refusal(call, error)
        if Fact.REGISTERS_INSTANCE not in endpoint.facts:
            return
        refusal = _refusal(call, field, error)
        if not (is_name(refusal.namespace) and is_name(refusal.service)):  # nobody can ask about it
            return
        if self._board is not None:
            self._board.refused(refusal)
        elif self._link is not None and self._reports.admit(self._now()):
            await _report(self._link, refusal)  # before the response, so that the client's next attempt comes later


def _client(call: Call) -> str:
    """Return the address of the client's host, which is the same at an edge and at its node."""
    return (call.forwarded or call.caller).origin


def _refusal(call: Call, field: str, error: RegistryError) -> Refusal:
    id = call.parameters.get("id", "")
    return Refusal(
        namespace=call.parameters["namespace"].lower(),
        service=call.parameters["service"].lower(),
        id=id if is_instance_id(id) else "",
        client=_client(call),
        agent=(call.forwarded or call.caller).agent,
        status=error.status,
        field=_encodable(field[: refusals.FIELD_CHARS_MAX]),
        detail=_encodable(error.detail[:REASON_CHARS_MAX]),
    )


def _encodable(text: str) -> str:
    """Replace the lone surrogates, which stand for the invalid bytes of a request."""
    return text.encode(errors="replace").decode()


async def _note_success(board: RefusalBoard, handler: Handler, call: Call) -> web.StreamResponse:
    response = await handler(call)
    if response.status < 300:
        names = call.parameters
        board.accepted(names["namespace"].lower(), names["service"].lower(), names["id"], _client(call))
    return response


async def _note_relayed_refusal(route: Route, handler: Handler, call: Call) -> web.StreamResponse:
    """Let an edge log a node's refusal too, because its log is the one on the client's host."""
    response = await handler(call)
    if response.status >= 400 and response.content_type == CONTENT_TYPE:
        with contextlib.suppress(msgspec.MsgspecError):
            problem = msgspec.json.decode(body_of(response), type=_Problem)
            code = problem.type.removeprefix("/problems/").replace("-", "_")
            error = from_code(code, problem.detail, problem.errors)
            if refusals.is_refusal(error):
                route.on_refusal(call, error)
    return response


async def _report(link: Link, refusal: Refusal) -> None:
    """Send a refusal to a node. If that fails, the client's next attempt causes another report."""
    fields = msgspec.structs.asdict(refusal)
    path = f"/api/v1/agents/{fields.pop('agent')}/refusals"
    headers: dict[str, str] = {hdrs.CONTENT_TYPE: JSON}
    if token := link.token():
        headers[hdrs.AUTHORIZATION] = f"Bearer {token}"
    with contextlib.suppress(RegistryError, TimeoutError):
        async with asyncio.timeout(REPORT_TIMEOUT_S):
            await link.upstream.send(Request("POST", path, headers, msgspec.json.encode(fields), repeatable=True))
