"""Find the layout (:mod:`.compat`) that all replicas of an export can write.

A replica reverts every object that it would not have written. Newer ones therefore write its layout until its key has
expired. They do not leave the work to it, because it may have died.
"""

from __future__ import annotations

import base64
import contextlib
from http import HTTPStatus

import msgspec

from discovery.client.protocol import path, with_query
from discovery.reserved_keys import sync_keys
from discovery.sync.cluster.remote import PAGE_SIZE, Remote, parsing, rejection
from discovery.sync.engine.model import Coverage, Owner
from discovery.sync.kubernetes.export.compat import LAYOUT


def common_layout(remote: Remote, url: str, owner: Owner, namespace: str) -> int:
    """Ask one server, with a strong read so that all replicas switch together. Raises SourceUnavailable."""
    query = {"prefix": "true", "consistency": "strong", "limit": PAGE_SIZE}
    with remote.client(url) as client:
        response = remote.send(client, with_query(f"{path('kv')}/{owner.prefix}{sync_keys.REPLICA}/", query))
    if response.status == HTTPStatus.FORBIDDEN:  # a token for --once need not cover these keys
        return LAYOUT
    if not response.ok:
        raise rejection(response)
    with parsing(url):
        values = [base64.b64decode(item["value_base64"]) for item in response.json()["items"] if item["lease"]]
    layout = LAYOUT
    for value in values:
        with contextlib.suppress(ValueError, msgspec.DecodeError):  # not written by a sync
            replica = msgspec.json.decode(value, type=Coverage)
            if replica.includes(namespace):
                layout = min(layout, replica.layout)
    return layout
