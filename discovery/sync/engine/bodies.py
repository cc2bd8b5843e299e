"""Validate the records of an adapter, and convert them to the form in which the registry returns them.

The parser is that of the HTTP API, so a record that passes here is accepted, and is never rewritten while unchanged.
"""

from __future__ import annotations

from functools import lru_cache
from typing import NoReturn

import msgspec

from discovery.api.schema import requests, views
from discovery.core import validation
from discovery.errors import RegistryError
from discovery.model import OWN_SERVICE, InstanceRecord
from discovery.sync.engine.adapter import Malformed, Record
from discovery.sync.engine.model import Key, Owner, mirrored_body, pack


class Packed(msgspec.Struct, frozen=True, gc=False):
    """A valid record with its canonical body as JSON. ``digest`` is the hash of the body that the adapter gave."""

    path: str
    key: Key
    id: str
    body: bytes
    digest: int


def normalize(record: Record, owner: Owner, previous: Packed | None = None) -> Packed | Malformed:
    """Return a record in its canonical form, or why it cannot be mirrored.

    Args:
        previous: the last result for the same path. It is returned if the record has not changed.
    """
    try:
        mirror = {**(record.body.get("mirror") or {}), "sync": owner.sync}
        text = msgspec.json.encode({"host": "", **record.body, "mirror": mirror})
        if previous and (previous.digest, previous.key, previous.id) == (hash(text), record.key, record.id):
            return previous
        spec = requests.registration(*record.key, record.id, text, _no_caller).instance
        view = views.instance(InstanceRecord(spec, 0, 0, 0, 0), None, None, "")
        body = pack(mirrored_body(msgspec.json.decode(msgspec.json.encode(view))))
    except RegistryError as error:
        return Malformed(record.path, validation.summary(error.errors) or error.detail)
    except (AttributeError, TypeError, ValueError, OverflowError, RecursionError) as error:
        return Malformed(record.path, str(error))
    if spec.namespace == OWN_SERVICE[0] or not owner.may_write(spec.namespace):
        return Malformed(record.path, f"the namespace {spec.namespace} is reserved")
    return Packed(record.path, _shared((spec.namespace, spec.service)), spec.id, body, hash(text))


@lru_cache(1024)
def _shared(key: Key) -> Key:
    """Return one object for equal keys, to save memory."""
    return key


def _no_caller() -> NoReturn:
    raise ValueError("an address is required, and checks are not supported")
