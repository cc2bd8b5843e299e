"""Handler for the audit trail. Every node has all of it, and edges forward the request."""

from collections.abc import Iterator
from datetime import datetime
from typing import Final
from urllib.parse import unquote

import msgspec
from aiohttp import web

from discovery.api.handlers import topics
from discovery.api.request.context import Call
from discovery.api.request.pagination import PAGE_QUERY, SCAN_STEP, in_slices, page_of, take_page
from discovery.api.request.router import Route, for_operators
from discovery.api.schema import codec, views
from discovery.api.schema.responses.audit import AuditRecords, AuditRecordView, AuditRetention
from discovery.base.access import actors
from discovery.base.command import AuditKind
from discovery.base.reserved_keys import catalog_names
from discovery.cluster.store.tables.audit import KINDS, AuditRecord, AuditTrail, by_id, capacity, size_of

QUERY: Final = PAGE_QUERY | {"kind", "actor", "name", "from", "to"}


class _Filter(msgspec.Struct, frozen=True):
    """The conditions of a request. ``None`` disables one."""

    before_id: int | None
    from_ms: int | None
    to_ms: int | None
    actor: str | None
    name: str | None

    def matches(self, record: AuditRecord) -> bool:
        return (
            (self.before_id is None or record.id < self.before_id)
            and (self.from_ms is None or record.time_ms >= self.from_ms)
            and (self.to_ms is None or record.time_ms <= self.to_ms)
            and (self.name is None or _has_name(record, self.name))
            and (self.actor is None or (self.actor in record.actor and self.actor in actors.parse(record.actor)))
        )


def _has_name(record: AuditRecord, prefix: str) -> bool:
    """Return whether a record is about a name with the prefix. A Consul key also goes by its own name."""
    own_names = [record.name]
    if record.name.startswith(catalog_names.KV):
        own_names.append(unquote(record.name.removeprefix(catalog_names.KV)))
    if record.kind == "key" and record.detail and record.name.endswith("*"):  # the deletion of many keys
        return any(name.startswith(prefix) or prefix.startswith(name[:-1]) for name in own_names)
    return any(name.startswith(prefix) for name in own_names)


def time_ms(call: Call, parameter: str) -> int | None:
    """Return a parameter with an RFC 3339 time as Unix ms. Raises InvalidInput."""
    if (text := call.option(parameter)) is None:
        return None
    try:
        moment = datetime.fromisoformat(text.upper())
        if moment.tzinfo is not None:
            return round(moment.timestamp() * 1000)
    except ValueError, OverflowError:
        pass
    codec.reject(parameter, "must be a time with a zone, such as 2030-01-31T12:00:00Z (encode + as %2B)", text)


def _kinds(call: Call) -> list[AuditKind]:
    if (text := call.option("kind")) is None:
        return list(KINDS)
    requested = set(text.split(","))
    if not requested.issubset(KINDS):
        codec.reject("kind", f"must be one or more of {', '.join(KINDS)}, separated by commas", text)
    return [kind for kind in KINDS if kind in requested]


def _matching(records: list[AuditRecord], wanted: _Filter) -> Iterator[AuditRecord | None]:
    """Yield the matching records, newest first, and ``None`` where the caller can pause."""
    for number, record in enumerate(sorted(records, key=by_id, reverse=True), 1):
        if number % SCAN_STEP == 0:
            yield None
        if wanted.matches(record):
            yield record


async def list_records(call: Call) -> web.StreamResponse:
    """List the changes of keys, tokens, members, settings and statuses, newest first."""
    from_ms = time_ms(call, "from")
    to_ms = time_ms(call, "to")
    wanted = _Filter(call.number("after"), from_ms, to_ms, call.option("actor") or None, call.option("name") or None)
    trail, revision = call.store.audit, call.store.revision
    retention = _retention(trail)
    matching = _matching(trail.records(_kinds(call)), wanted)
    records, next_after = await take_page(matching, page_of(call).limit, lambda record: str(record.id), size_of)
    items = [_view(record) async for record in in_slices(records)]
    body = AuditRecords(
        records=items, revision=revision, next=next_after or msgspec.UNSET, recording=True, retention=retention
    )
    return call.read_response(body, revision, revision)


def _view(record: AuditRecord) -> AuditRecordView:
    origin = actors.parse(record.actor)
    return AuditRecordView(
        id=record.id,
        time=views.timestamp(record.time_ms),
        kind=record.kind,
        action=record.action,
        name=record.name,
        detail=record.detail,
        actor=origin.name or None,
        address=origin.address or None,
        edge=origin.edge or None,
    )


def _retention(trail: AuditTrail) -> list[AuditRetention]:
    return [
        AuditRetention(kind=kind, records=count, limit=capacity(kind), complete_since=views.timestamp(dropped_ms))
        for kind, (count, dropped_ms) in zip(KINDS, map(trail.retention, KINDS), strict=True)
    ]


_LIST: Final = for_operators(list_records, QUERY, topic=topics.anything, responses={200: AuditRecords})
ROUTES: Final = (Route.of("audit", "/api/v1/audit", GET=_LIST),)
