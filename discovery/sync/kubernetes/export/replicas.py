"""Find the layout (:mod:`.compat`) that all replicas of an export can write.

A replica reverts every object that it would not have written. Newer ones therefore write its layout until its key has
expired. They do not leave the work to it, because it may have died.
"""

from __future__ import annotations

import base64
from http import HTTPStatus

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
    replicas = filter(None, (sync_keys.decode(value, Coverage) for value in values))
    return min([LAYOUT, *(replica.layout for replica in replicas if replica.includes(namespace))])
