"""Say in Eureka's terms why a request was refused, and log that, because its clients show only the status."""

import contextlib
import logging
import time
from collections import defaultdict
from typing import Final
from weakref import WeakKeyDictionary

from aiohttp import hdrs

from discovery.api.handlers import refusals
from discovery.api.http.body import read_body
from discovery.api.http.log_limit import REASON_CHARS_MAX, LogLimit
from discovery.api.request.application import Application
from discovery.api.request.context import Call
from discovery.api.request.facts import Fact
from discovery.api.schema import codec
from discovery.base import limits
from discovery.base.errors import FieldError, InvalidInput, RegistryError, TooLarge
from discovery.integrations.eureka import formats, mapping

logger: Final = logging.getLogger(__name__)

_FIELDS: Final = {  # by the names of the native API
    "service": "app",
    "id": "instanceId",
    "address": "ipAddr",
    "addresses": "ipAddr",
    "ports": "port",
    "ttl": "leaseInfo.durationInSecs",
    "meta": "metadata",
}
# Registrations have a limit of their own, because a client with a wrong token also fails its frequent fetches.
_limits: Final[WeakKeyDictionary[Application[Call], defaultdict[bool, LogLimit]]] = WeakKeyDictionary()


def on_refusal(call: Call, error: RegistryError) -> str:
    """Log a refusal, and return its field. Give a registration the native path parameters that it still lacks."""
    field = _eureka_field(refusals.field_of(error))
    is_registration = Fact.REGISTERS_INSTANCE in call.facts
    if is_registration:
        _complete_parameters(call)
    limit = _limits.setdefault(call.app, defaultdict(LogLimit))[is_registration]
    if limit.admit(time.monotonic()):
        fields = {
            "application": codec.excerpt(call.parameters.get("app", "")),
            "field": field[: refusals.FIELD_CHARS_MAX],
            "client": call.source,
            "error": error.detail[:REASON_CHARS_MAX],
            "total": limit.total,
        }
        logger.warning("refused a Eureka request", extra=fields)
    return field


def _eureka_field(field: str) -> str:
    if field.startswith("meta."):
        return mapping.field_of(field.removeprefix("meta."))
    return _FIELDS.get(field.partition("[")[0], field)


def _complete_parameters(call: Call) -> None:
    parameters = call.parameters
    parameters.setdefault("namespace", "default")
    parameters["service"] = mapping.service_of(parameters["app"])
    if call.body and "id" not in parameters:
        with contextlib.suppress(InvalidInput):
            parameters["id"] = mapping.stored_id(_document(call))


def _document(call: Call) -> object:
    return formats.parse(call.body, call.request.headers.get(hdrs.CONTENT_TYPE, ""))


async def read_limited_body(call: Call) -> None:
    """Set ``call.body``. One that is too large is read too, to find the field to blame. Raises RegistryError."""
    rule = f"must be at most {limits.HTTP_BODY_BYTES_MAX} bytes"
    field = "body"
    with contextlib.suppress(TooLarge, InvalidInput):
        call.body = await read_body(call.app.bodies, call.request, limits.HTTP_BATCH_BYTES_MAX)
        if len(call.body) <= limits.HTTP_BODY_BYTES_MAX:
            return
        field = ".".join(_bulk_of(_document(call))[1:]) or field  # the first name is "instance"
    cause = "" if field == "body" else f", and most of it is {field[: refusals.FIELD_CHARS_MAX]}"
    raise TooLarge(f"the body {rule}{cause}", (FieldError(field[: refusals.FIELD_CHARS_MAX], rule),))


def _bulk_of(value: object) -> list[str]:
    """Return the path of the innermost field that has over half of a document's bytes."""
    half = len(codec.encode(value)) / 2
    path = []
    while isinstance(value, dict):
        name = next((name for name, part in value.items() if len(codec.encode(part)) > half), None)
        if name is None:
            break
        path.append(name)
        value = value[name]
    return path
