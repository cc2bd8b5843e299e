"""Validate the records of an adapter, and convert them to the form in which the registry returns them.

The parser is that of the HTTP API, so a record that passes here is accepted, and is never rewritten while unchanged.
"""

from __future__ import annotations

from typing import NoReturn

import msgspec

from discovery.api.schema import requests, views
from discovery.core import validation
from discovery.errors import RegistryError
from discovery.model import InstanceRecord
from discovery.sync.engine.adapter import Malformed, Record
from discovery.sync.engine.model import mirrored_body


def normalize(record: Record, sync: str) -> Record | Malformed:
    """Return a record of the sync ``KIND/NAME`` in its canonical form, or why the registry would reject it."""
    try:
        body = {"host": "", **record.body, "mirror": {**record.body.get("mirror", {}), "sync": sync}}
        spec = requests.registration(*record.key, record.id, msgspec.json.encode(body), _no_caller).instance
    except RegistryError as error:
        return Malformed(record.path, validation.summary(error.errors) or error.detail)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        return Malformed(record.path, str(error))
    view = msgspec.json.decode(msgspec.json.encode(views.instance(InstanceRecord(spec, 0, 0, 0, 0), None, None, "")))
    return Record(record.path, (spec.namespace, spec.service), spec.id, mirrored_body(view))


def _no_caller() -> NoReturn:
    raise ValueError("an address is required, and checks are not supported")
