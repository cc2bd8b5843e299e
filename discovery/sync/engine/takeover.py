"""Decide whether an instance that no sync owns replaces a mirrored one. No I/O.

Each instance has *marks*, and a mirrored instance is left out while it shares one with a native instance. A mark is an
address with a port, or a Consul node with a service ID. Its first part is text that occurs in the lower-case JSON of
every instance with that mark, so the affected records can be found without decoding all.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from discovery.core import consul_names
from discovery.sync.engine.model import CLUSTER_META_KEY

Mark = tuple[bytes, int | str]


def owning_sync(view: Mapping[str, Any]) -> str:
    """Return the sync that owns an instance from the API as ``KIND/NAME``, or an empty string if it is native."""
    if "mirror" in view:
        return str(view["mirror"]["sync"])
    cluster = view["meta"].get(CLUSTER_META_KEY)
    return f"kubernetes/{cluster}" if cluster and view["id"].startswith(f"{cluster}:") else ""


def native_marks(view: Mapping[str, Any]) -> tuple[Mark, ...]:
    """Return the marks of a native instance. Until it passes its first check, it has none for its addresses."""
    endpoints = [] if view["status"] == "not_ready" else _endpoints(view)
    return (*endpoints, *([(_text(view["node"]), view["id"])] if view.get("node") else []))


def mirrored_marks(id: str, body: Mapping[str, Any]) -> list[Mark]:
    """Return the marks of a mirrored instance."""
    mirror = body["mirror"]
    node = [(_text(mirror["node"]), consul_names.plain_id(mirror.get("id") or id))] if mirror.get("node") else []
    return [*_endpoints(body), *node]


def _endpoints(instance: Mapping[str, Any]) -> list[Mark]:
    ports = [port["port"] for port in instance.get("ports", ())] or [0]
    return [(_text(address), port) for address in instance["addresses"] for port in ports]


def _text(value: str) -> bytes:
    return msgspec.json.encode(value).lower()
