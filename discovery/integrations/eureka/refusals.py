"""Log the requests that the Eureka API refuses, because its clients show only their status."""

import logging
import time
from typing import Final
from weakref import WeakKeyDictionary

from discovery.api.http.log_limit import REASON_CHARS_MAX, LogLimit
from discovery.api.request.application import Application
from discovery.api.request.context import Call
from discovery.api.schema import codec
from discovery.base.errors import RegistryError
from discovery.integrations.eureka import mapping

logger: Final = logging.getLogger(__name__)

_refusals: Final[WeakKeyDictionary[Application[Call], LogLimit]] = WeakKeyDictionary()


def log(call: Call, error: RegistryError) -> None:
    refusals = _refusals.setdefault(call.app, LogLimit())
    if refusals.admit(time.monotonic()):
        field = error.errors[0].field if error.errors else ""
        fields = {
            "application": codec.excerpt(call.parameters.get("app", "")),
            "field": codec.excerpt(field.removeprefix(f"meta.{mapping.PREFIX}")),
            "client": call.forwarded_for or call.source,
            "error": error.detail[:REASON_CHARS_MAX],
            "total": refusals.total,
        }
        logger.warning("refused a Eureka request", extra=fields)
