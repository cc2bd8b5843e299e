"""Find out whether a replica of 0.9.0 or earlier exports a namespace too.

Such a replica deletes every slice that it would not have written. The others therefore write its layout until its key
has expired. They do not leave the work to it, because it may have died.
"""

from __future__ import annotations

import base64
import contextlib
from http import HTTPStatus
from typing import Final

import msgspec

from discovery.client.protocol import path, with_query
from discovery.reserved_keys import sync_keys
from discovery.sync.cluster.remote import PAGE_SIZE, Remote, parsing, rejection
from discovery.sync.engine.model import Coverage, Owner

LAYOUT: Final = 1
"""The layout in the key of a replica that can write one slice per port."""


def has_legacy_replica(remote: Remote, url: str, owner: Owner, namespace: str) -> bool:
    """Ask one server, with a strong read so that all replicas switch together. Raises SourceUnavailable."""
    query = {"prefix": "true", "consistency": "strong", "limit": PAGE_SIZE}
    with remote.client(url) as client:
        response = remote.send(client, with_query(f"{path('kv')}/{owner.prefix}{sync_keys.REPLICA}/", query))
    if response.status == HTTPStatus.FORBIDDEN:  # a token for --once need not cover these keys
        return False
    if not response.ok:
        raise rejection(response)
    with parsing(url):
        values = [base64.b64decode(item["value_base64"]) for item in response.json()["items"] if item["lease"]]
    for value in values:
        with contextlib.suppress(ValueError, msgspec.DecodeError):  # not written by a sync
            replica = msgspec.json.decode(value, type=Coverage)
            if replica.layout < LAYOUT and replica.includes(namespace):
                return True
    return False
