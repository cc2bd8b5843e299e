"""Decide whether an instance that no sync owns replaces a mirrored one. No I/O.

Each instance has *marks*, and two instances that share one are the same server. A mark is an address with a port, or a
Consul node with a service ID. Its first part is text that occurs in the lower-case JSON of every instance with that
mark, so the affected records can be found without decoding all.

A ready instance with the same address and port replaces a mirrored one only if it has all of its *traits*: the
properties that give it DNS names and its share of the traffic.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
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


class Native(msgspec.Struct, frozen=True, gc=False):
    """An instance that no sync owns. ``traits`` is ``None`` if it is out of service, so that its mirror must be too."""

    id: str
    marks: tuple[Mark, ...]
    traits: tuple[str, ...] | None


class Outcome(msgspec.Struct, frozen=True):
    """Whether a mirrored instance is replaced, and which of its traits the ready instance ``successor`` lacks."""

    is_replaced: bool
    successor: str = ""
    missing: str = ""


def native(view: Mapping[str, Any]) -> Native:
    """Convert a native instance from the API. Until it passes its first check, it has no marks for its addresses."""
    # A check result changes the revision only together with the status.
    is_starting = view["status"] == "not_ready" and view["revision"] == view["created_revision"]
    portless = [(_text(address), 0) for address in view["addresses"]]
    endpoints = [] if is_starting else [*_endpoints(view), *portless]
    marks = dict.fromkeys([*endpoints, *([(_text(view["node"]), view["id"])] if view.get("node") else [])])
    if view["status"] != "ready":
        return Native(view["id"], tuple(marks), None)
    ports = [port for port in view["ports"] if port["name"]] or view["ports"]  # those in the service's SRV records
    label = view["hostname"] or view["id"].lower()
    traits = _traits({**view, "hostname": label, "ports": [*ports, *({"port": port["port"]} for port in ports)]})
    return Native(view["id"], tuple(marks), tuple(traits))


def decide(
    id: str, body: Mapping[str, Any], natives: Mapping[Mark, Iterable[Native]], holder: Native | None
) -> Outcome:
    """Return what becomes of a mirrored instance.

    Args:
        natives: the native instances of its service, by their marks.
        holder: the one that has its ID, if any.
    """
    found = [(mark, other) for mark in _mirrored_marks(id, body) for other in natives.get(mark, ())]
    same = [*filter(None, [holder]), *(other for mark, other in found if isinstance(mark[1], str))]
    rivals = same or [other for _, other in found]
    ready = [(other.id, other.traits) for other in rivals if other.traits is not None]
    if not ready:
        return Outcome(bool(rivals))
    needed = _traits(body)
    lacking = [([trait for trait in needed if trait not in traits], other) for other, traits in ready]
    missing, other = min(lacking, key=lambda item: (len(item[0]), item[1]))
    # A name that repeats the ID is often random, and then no registration can know it.
    name = body.get("hostname", "")
    optional = [f"hostname {name}"] if id.lower().replace(".", "-").startswith(name) else []
    return Outcome(bool(same) or missing in ([], optional), other, ", ".join(missing))


def _mirrored_marks(id: str, body: Mapping[str, Any]) -> list[Mark]:
    mirror = body["mirror"]
    node = [(_text(mirror["node"]), consul_names.plain_id(mirror.get("id") or id))] if mirror.get("node") else []
    return [*_endpoints(body), *node]


def _traits(instance: Mapping[str, Any]) -> list[str]:
    """Return the traits of an instance, in the words of a remedy."""
    return [
        *(f"address {address}" for address in instance["addresses"]),
        *map(_port, instance.get("ports", ())),
        *(f"tag {tag}" for tag in instance.get("tags", ())),
        *([f"hostname {instance['hostname']}"] if instance.get("hostname") else []),
        f"priority {instance.get('priority', 0)}",
        f"weight {instance.get('weight', 1)}",
    ]


def _port(port: Mapping[str, Any]) -> str:
    """Describe a port. The protocol of one without a name is in no DNS name."""
    if not port.get("name"):
        return f"port {port['port']}"
    return f"port {port['name']}={port['port']}/{port['protocol']}".removesuffix("/tcp")


def _endpoints(instance: Mapping[str, Any]) -> list[Mark]:
    ports = [port["port"] for port in instance.get("ports", ())] or [0]
    return [(_text(address), port) for address in instance["addresses"] for port in ports]


def _text(value: str) -> bytes:
    return msgspec.json.encode(value).lower()
