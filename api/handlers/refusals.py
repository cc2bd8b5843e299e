"""Handlers for refused registrations: an edge reports its own, and a client reads those of a service."""

from typing import Final, cast

from aiohttp import web

from discovery.api.handlers import rivals
from discovery.api.http.log_limit import REASON_CHARS_MAX
from discovery.api.http.request_guard import UnknownHost
from discovery.api.request.context import ALREADY_VISIBLE, JSON, Call
from discovery.api.request.token_access import require_agent
from discovery.api.schema import codec, requests
from discovery.api.schema.responses.refusals import Refusals, RefusalView
from discovery.api.schema.types import TEXT, Body, Field, Kind, integer_range
from discovery.base import limits
from discovery.base.errors import (
    Conflict,
    Forbidden,
    HolderConflict,
    Overloaded,
    RegistryError,
    TooManyRequests,
    Unauthorized,
)
from discovery.cluster.registry.agent_contacts import NodeRegistry
from discovery.cluster.registry.refusal_board import Attempt, Refusal

FIELD_CHARS_MAX: Final = 2 * limits.META_KEY_CHARS_MAX


def is_refusal(error: RegistryError) -> bool:
    """Return whether a request failed for a reason that a retry does not cure."""
    is_quota = isinstance(error, Overloaded) and bool(error.errors)  # a full queue names no field
    is_answer = error.status in (404, 412)  # to a question that the client has asked
    is_replaced = isinstance(error, HolderConflict)  # as in any rolling restart; it is listed as a rival
    return is_quota or (error.status < 500 and not (is_answer or is_replaced))


def field_of(error: RegistryError) -> str:
    """Return the field of the native API that a refusal is about, or else the part of the request."""
    match error:
        case Overloaded() | TooManyRequests():
            return "quota"
        case _ if error.errors:
            return error.errors[0].field
        case UnknownHost():
            return "Host"
        case Unauthorized() | Forbidden():
            return "token"
        case Conflict():
            return "service"
    return "body"


async def list_of_service(call: Call) -> web.StreamResponse:
    """List the recently refused registrations of a service that no successful one has followed."""
    names = call.service_in_path()
    registry = call.registry
    attempts = await registry.agents.refusals.gather(*names) if isinstance(registry, NodeRegistry) else []
    views = [_view(each.refusal, each.age_s) for each in attempts if each.refusal and not _has_appeared(call, each)]
    body = Refusals(views, rivals.of_service(call, *names))
    return call.read_response(body, call.store.revision, call.store.revision)


def _has_appeared(call: Call, attempt: Attempt) -> bool:
    """Return whether the store shows a success that no node remembers, such as one in a batch."""
    record = call.store.instance(*call.service_in_path(), attempt.id)
    return record is not None and record.create_revision > attempt.revision


def _view(refusal: Refusal, age_s: float) -> RefusalView:
    return RefusalView(
        id=refusal.id,
        client=refusal.client,
        agent=refusal.agent,
        status=refusal.status,
        field=refusal.field,
        detail=refusal.detail,
        age=round(age_s, 3),
    )


async def report(call: Call) -> web.StreamResponse:
    """Report a registration that an edge has refused without asking a node."""
    name = requests.label("name", call.parameters["name"])
    require_agent(call, name)
    refusal = Refusal(agent=name, **BODY.read(call.body))
    cast(NodeRegistry, call.registry).agents.refusals.refused(refusal)  # edges forward all writes
    return call.responses.build(204, None, JSON, ALREADY_VISIBLE)


def _text(chars_max: int, description: str) -> Field:
    kind = Kind(lambda field, value: codec.text(field, value)[:chars_max], TEXT.schema)
    return Field(kind, description, required=True)


_NAME: Final = Kind(lambda field, value: requests.name(field, codec.text(field, value)), TEXT.schema)
BODY: Final = Body(
    {
        "namespace": Field(_NAME, required=True),
        "service": Field(_NAME, required=True),
        "id": _text(limits.INSTANCE_ID_CHARS_MAX, "That of the instance, or empty"),
        "client": _text(FIELD_CHARS_MAX, "The address of the client's host"),
        "status": Field(integer_range(400, 599), "That of the response", required=True),
        "field": _text(FIELD_CHARS_MAX, "What was refused"),
        "detail": _text(REASON_CHARS_MAX, "The reason"),
    }
)
