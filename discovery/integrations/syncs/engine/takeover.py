"""Decide whether an instance that no sync owns replaces a mirrored one. No I/O.

Each instance has *marks*, and two instances that share one are the same server. A mark is an address with a port, or a
Consul node with a service ID. Its first part is text that occurs in the lower-case JSON of every instance with that
mark, so the affected records can be found without decoding all.

A ready instance with the same address and port replaces a mirrored one only if it has all of its *traits*: the
properties that give it DNS names and its share of the traffic.

After that registration has ended, the :class:`History` of the takeover decides whether the mirrored instance returns.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, Literal

import msgspec

from discovery.base.reserved_keys import catalog_names
from discovery.base.traffic import removals
from discovery.base.traffic.health import WAS_FAILING
from discovery.integrations.syncs.engine.model import CLUSTER_META_KEY, Body, InstanceEvent

Mark = tuple[bytes, int | str]
_FAILURES: Final = ("expired", "check_failed", "container_died")  # kinds of events


def owning_sync(view: Mapping[str, Any]) -> str:
    """Return the sync that owns an instance from the API as ``KIND/NAME``, or an empty string if it is native."""
    if "mirror" in view:
        return str(view["mirror"]["sync"])
    cluster = view["meta"].get(CLUSTER_META_KEY)
    return f"kubernetes/{cluster}" if cluster and view["id"].startswith(f"{cluster}:") else ""


class Native(msgspec.Struct, frozen=True, gc=False):
    """An instance that no sync owns.

    Args:
        traits: ``None`` if it is out of service, so that its mirror must be too.
        is_starting: it has not passed its first check.
    """

    id: str
    marks: tuple[Mark, ...]
    traits: tuple[str, ...] | None
    status: str
    revision: int
    is_starting: bool = False


class History(msgspec.Struct, frozen=True):
    """What became of the registration ``successor`` of a record's server.

    Args:
        state: ``serving`` if it was healthy at ``revision``, ``returned`` if it has been deregistered while healthy,
            and otherwise ``failed``.
        body: the packed body of the record.
    """

    state: Literal["serving", "returned", "failed"]
    successor: str
    revision: int
    body: str

    def describes(self, body: str) -> bool:
        """Return whether a record still names the same server."""
        return body == self.body or not _packed_endpoints(body).isdisjoint(_packed_endpoints(self.body))


class Outcome(msgspec.Struct, frozen=True):
    """Whether a mirrored instance is replaced, and which of its traits the ready instance ``successor`` lacks."""

    is_replaced: bool
    successor: str = ""
    missing: str = ""


def native(view: Mapping[str, Any]) -> Native:
    """Convert a native instance from the API."""
    # Only a pass or a first failure changes the revision of a new instance.
    is_starting = view["status"] == "not_ready" and view["revision"] == view["created_revision"]
    portless = [(_text(address), 0) for address in view["addresses"]]
    endpoints = [*_endpoints(view), *portless]
    marks = dict.fromkeys([*endpoints, *([(_text(view["node"]), view["id"])] if view.get("node") else [])])
    if view["status"] != "ready":
        return Native(view["id"], tuple(marks), None, view["status"], view["revision"], is_starting)
    ports = [port for port in view["ports"] if port["name"]] or view["ports"]  # those in the service's SRV records
    label = view["hostname"] or view["id"].lower()
    traits = _traits({**view, "hostname": label, "ports": [*ports, *({"port": port["port"]} for port in ports)]})
    return Native(view["id"], tuple(marks), tuple(traits), "ready", view["revision"])


def decide(
    id: str, body: Mapping[str, Any], natives: Mapping[Mark, Iterable[Native]], holder: Native | None
) -> Outcome:
    """Return what becomes of a mirrored instance.

    Args:
        natives: the native instances of its service, by their marks.
        holder: the one that has its ID, if any.
    """
    found = _matches(id, body, natives)
    same = [*filter(None, [holder]), *(other for mark, other in found if isinstance(mark[1], str))]
    rivals = same or [other for _, other in found if not other.is_starting]
    ready = [(other.id, other.traits) for other in rivals if other.traits is not None]
    if not ready:
        return Outcome(bool(rivals))
    needed = _traits(body)
    lacking = [([trait for trait in needed if trait not in traits], other) for other, traits in ready]
    missing, other = min(lacking, key=lambda item: (len(item[0]), item[1]))
    # A name that repeats the ID is often random, and then no registration can know it.
    name = body.get("hostname") or ""
    optional = [f"hostname {name}"] if id.lower().replace(".", "-").startswith(name) else []
    return Outcome(bool(same) or missing in ([], optional), other, ", ".join(missing))


def outcomes(instances: Mapping[str, Body], others: Iterable[Body]) -> dict[str, Outcome]:
    """Decide for each instance of a whole service, given those of other clients from the API. IDs are not compared."""
    natives: dict[Mark, list[Native]] = {}
    for other in (native(view) for view in others if not owning_sync(view)):
        for mark in other.marks:
            natives.setdefault(mark, []).append(other)
    return {id: decide(id, body, natives, None) for id, body in instances.items()} if natives else {}


def registrations(
    id: str, body: Mapping[str, Any], natives: Mapping[Mark, Iterable[Native]], holder: Native | None
) -> list[Native]:
    """Return the native instances that are the same server as a mirrored one. The arguments are those of `decide`."""
    return [holder] if holder else [other for _, other in _matches(id, body, natives)]


def advance(
    history: History | None, body: str, natives: Sequence[Native], events: Callable[[], Iterable[InstanceEvent]]
) -> History | None:
    """Return the history of a record, given the registrations that its server has now.

    Only a ready registration ends a failure. One that is starting counts as failed unless it is the first, because the
    application may have been restarted.

    Args:
        events: returns those of the service. It is called only if a registration has ended.
    """
    history = msgspec.structs.replace(history, body=body) if history and history.describes(body) else None
    natives = [other for other in natives if history or not other.is_starting]
    if not natives:
        if history is None or history.state != "serving":
            return history
        return msgspec.structs.replace(history, state="returned" if _left_healthy(history, events()) else "failed")
    best = min(natives, key=lambda other: (other.status != "ready", other.status == "not_ready", other.id))
    is_drained = best.status not in ("ready", "not_ready")
    if is_drained and history and (history.state, history.successor) == ("serving", best.id):
        return history  # a drain hides the health, so the events since the old revision decide
    is_healthy = best.status == "ready" or (is_drained and history is None)
    return History("serving" if is_healthy else "failed", best.id, best.revision, body)


def _left_healthy(history: History, events: Iterable[InstanceEvent]) -> bool:
    """Return whether the successor was deregistered while it was healthy. Without its events, that is not known.

    A later registration of its ID counts only if it fails, since it may be the restored instance.
    """
    is_healthy = True
    has_left = False
    for event in events:
        if event.id == history.successor and event.revision > history.revision:
            if event.kind in ("deregistered", "drained", "revoked"):
                has_left = True
            change, _, _ = event.detail.partition(":")  # an event has no field for the new status
            has_failed = event.kind in _FAILURES or not removals.is_planned(event.kind, event.detail, event.planned)
            if has_failed or change.endswith(("-> not_ready", WAS_FAILING)):
                is_healthy = False
            elif change.endswith("-> ready"):
                is_healthy = True
    return is_healthy and has_left


def _matches(id: str, body: Mapping[str, Any], natives: Mapping[Mark, Iterable[Native]]) -> list[tuple[Mark, Native]]:
    return [(mark, other) for mark in _mirrored_marks(id, body) for other in natives.get(mark, ())]


def _packed_endpoints(body: str) -> set[Mark]:
    return set(_endpoints(msgspec.json.decode(body)))


def _mirrored_marks(id: str, body: Mapping[str, Any]) -> list[Mark]:
    mirror = body.get("mirror", {})
    node = [(_text(mirror["node"]), catalog_names.plain_id(mirror.get("id") or id))] if mirror.get("node") else []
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
