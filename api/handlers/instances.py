"""Instances: registration, heartbeats, status, deregistration, lists."""

from __future__ import annotations

import contextlib
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from typing import Annotated, Final, get_args

import msgspec
from aiohttp import web

from discovery import limits
from discovery.api.http import read_budget
from discovery.api.request.context import JSON, Call, new_lease_id
from discovery.api.request.list_cache import CachedList, build_list
from discovery.api.request.pagination import PAGE_QUERY, SCAN_STEP, SLICE, names_after, page_of, take_page
from discovery.api.schema import codec, views
from discovery.api.schema import requests as spec
from discovery.api.schema.responses import Heartbeats
from discovery.api.schema.types import Body, Field, Kind, list_of
from discovery.command import Deregister, DeregisterReason, Register, SetStatus, Written
from discovery.core import acl, validation
from discovery.core.acl import AccessTarget
from discovery.errors import FieldError, HolderConflict, NotFound
from discovery.lease.heartbeats import Beat, Records
from discovery.model import InstanceRecord, Lease
from discovery.store import Store

LIST_QUERY: Final = frozenset({"status", "tag", "meta"})
REASONS: Final[tuple[DeregisterReason, ...]] = get_args(DeregisterReason)
DELETE_QUERY: Final = frozenset({"lease", "if_revision", "reason", "detail"})
_FILTER_QUERY: Final = LIST_QUERY | PAGE_QUERY  # with one of these a list is not that of the whole service
_BATCH_ITEM_SCHEMA: Final = {"type": "array", "items": {"type": "string"}, "minItems": 3, "maxItems": 4}
BATCH: Final = Body(
    {
        "instances": Field(
            list_of(Kind(lambda _, value: value, _BATCH_ITEM_SCHEMA), limits.HEARTBEATS_PER_REQUEST_MAX),
            "namespace, service, id, and the lease that holds it, which may be left out",
            required=True,
        )
    }
)
_Name = tuple[str, str, str]
_LeaseText = Annotated[str, msgspec.Meta(pattern=r"\A(?!0{16})[0-7][0-9a-f]{15}\Z")]  # as we show it


class _PlainBatch(msgspec.Struct, forbid_unknown_fields=True):
    instances: list[_Name]


class _LeasedBatch(msgspec.Struct, forbid_unknown_fields=True):
    instances: list[tuple[str, str, str, _LeaseText]]


_decode_plain_batch: Final = msgspec.json.Decoder(_PlainBatch).decode
_decode_leased_batch: Final = msgspec.json.Decoder(_LeasedBatch).decode
_SUPPRESS_DECODE_ERRORS: Final = contextlib.suppress(msgspec.MsgspecError, UnicodeDecodeError)


def _names(call: Call) -> _Name:
    given = call.parameters
    return spec.names(given["namespace"], given["service"], given["id"])


def _not_found(names: _Name) -> NotFound:
    return NotFound(f"no instance {names[2]} of service {names[1]} in namespace {names[0]}: register again")


async def put(call: Call) -> web.StreamResponse:
    """``PUT …/instances/{id}``: register, replace or renew. The names are judged with all the rest."""
    given = call.parameters
    wanted = spec.registration(given["namespace"], given["service"], given["id"], call.body, call.registry.node_id)
    codec.reject_all(call.app.allowed.errors(wanted.instance))
    await call.require_lease(wanted.join)
    result = await call.write(
        Register(
            instance=wanted.instance,
            status_given=wanted.status_given,
            ttl_ms=wanted.ttl_ms,
            ttl_given=wanted.ttl_given,
            join=wanted.join,
            holder=call.lease_option(),
            new_lease=new_lease_id(),
            if_revision=call.number("if_revision"),
        )
    )
    renewed = not wanted.join and not call.has_idempotency_key  # the answer of a keyed request may be of one long ago
    return await call.write_response(
        result, 201 if result.created else 200, await _view_after_write(call, result, renewed)
    )


async def _view_after_write(call: Call, result: Written, renewed: bool) -> views.InstanceView:
    """The instance as a write left it. A lease that was just renewed has all of its TTL left; else the leader knows."""
    assert result.instance is not None
    held = result.lease
    if held is None:
        return views.instance(result.instance, None, None, call.app.zone)
    remaining = held.ttl_ms if renewed else (await call.registry.remaining([held.id])).get(held.id)
    return views.instance(result.instance, held, remaining, call.app.zone)


async def put_status(call: Call) -> web.StreamResponse:
    """``PUT …/instances/{id}/status``."""
    names = _names(call)
    result = await call.write(SetStatus(*names, spec.status_body(call.body), holder=call.lease_option()))
    return await call.write_response(result, 200, await _view_after_write(call, result, renewed=False))


async def delete(call: Call) -> web.StreamResponse:
    """``DELETE …/instances/{id}``: 204, also when it was gone."""
    names = _names(call)
    reason, detail = _cause(call)
    condition = call.number("if_revision")
    result = await call.write(Deregister(*names, call.lease_option(), condition, reason, detail))
    return await call.write_response(result, 204)


def _cause(call: Call) -> tuple[DeregisterReason, str]:
    """``?reason=``, the kind of the event, and ``?detail=``, a line for people."""
    given, detail = call.option("reason") or "deregistered", call.option("detail") or ""
    for reason in REASONS:
        if given == reason:
            break
    else:
        codec.reject("reason", f"must be one of {', '.join(REASONS)}", given)
    if len(detail) > limits.EVENT_DETAIL_CHARS_MAX or not detail.isprintable():
        codec.reject("detail", f"must be at most {limits.EVENT_DETAIL_CHARS_MAX} printable characters", detail)
    return reason, detail


async def heartbeat(call: Call) -> web.StreamResponse:
    """``PUT …/instances/{id}/heartbeat``: renew the lease."""
    given = call.parameters
    names = (given["namespace"], given["service"], given["id"])
    record = call.store.instance(*names)
    if record is None:  # names that the store knows need no other judgement
        names = _names(call)
    beats = await call.registry.heartbeat([(*names, call.lease_option())], None if record is None else (record,))
    if beats.missing:
        raise _not_found(names)
    if beats.conflict:
        raise HolderConflict(f"another holder has instance {names[2]} now: register again under another id, or stop")
    ttl = codec.seconds(beats.ttls[0])
    return call.heartbeat_response({"ttl": ttl, "remaining": ttl})


async def heartbeats(call: Call) -> web.StreamResponse:
    """``POST /api/v1/heartbeats``: renew many leases at once."""
    named, records = _batch(call.store, call.body)
    if call.access is not acl.FULL:
        for what in {AccessTarget(namespace, service) for namespace, service, *_ in named}:
            call.require("register", what)
    beats = await call.registry.heartbeat(named, records)
    shown: Heartbeats = {"renewed": beats.renewed, "missing": beats.missing, "conflict": beats.conflict}
    return call.heartbeat_response(shown)


def _batch(store: Store, body: bytes) -> tuple[list[Beat], Records]:
    """The ``instances`` of a batch, and their records. Names that the store knows need no other judgement."""
    beats = _decode_batch_fast(body)
    if beats is None:
        beats = [_parse_item(position, item) for position, item in enumerate(BATCH.read(body)["instances"])]
    records = store.records(beats)
    if all(records):
        return beats, records
    beats = [beat if records[position] else _validate_item(position, beat) for position, beat in enumerate(beats)]
    return beats, store.records(beats)


def _decode_batch_fast(body: bytes) -> list[Beat] | None:
    """A well-formed batch in which none or all name their lease, decoded by its type in a fifteenth of the time.

    It has its only name once, and no escapes. Whatever else is ``None``, and left to the strict way.
    """
    most = limits.HEARTBEATS_PER_REQUEST_MAX
    many = len(body) > most and body.count(b"[") > most + 1
    if many or body.count(b'"instances"') != 1 or b"\\" in body:
        return None
    with _SUPPRESS_DECODE_ERRORS:
        return [(namespace, service, id, 0) for namespace, service, id in _decode_plain_batch(body).instances]
    with _SUPPRESS_DECODE_ERRORS:
        return [
            (namespace, service, id, int(lease, 16))
            for namespace, service, id, lease in _decode_leased_batch(body).instances
        ]
    return None


def _parse_item(position: int, item: object) -> Beat:
    match item:
        case [str() as namespace, str() as service, str() as id]:
            return namespace, service, id, 0
        case [str() as namespace, str() as service, str() as id, lease]:
            return namespace, service, id, codec.lease_id(f"instances[{position}][3]", lease)
    codec.reject(f"instances[{position}]", 'must be ["namespace", "service", "id"] or with a lease id', item)


def _validate_item(position: int, beat: Beat) -> Beat:
    """With its names as the state would know them. Raises InvalidInput."""
    names = codec.ascii_lower(beat[0]), codec.ascii_lower(beat[1]), beat[2]
    codec.reject_all(_item_errors(validation.names(*names), position))
    return (*names, beat[3])


def _item_errors(faults: list[FieldError], position: int) -> Iterator[FieldError]:
    place = {"namespace": 0, "service": 1, "id": 2}
    return (codec.field_error(f"instances[{position}][{place[one.field]}]", one.rule, one.value) for one in faults)


# Reading


async def get(call: Call) -> web.StreamResponse:
    """``GET …/instances/{id}``."""
    names = _names(call)
    store = call.store
    index = store.index_of_instance(*names)
    record = store.instance(*names)
    if record is None:
        return call.not_found(_not_found(names), index)
    revision = store.revision
    [shown] = await _instance_views(call, [record])
    return call.read_response(shown, index, revision)


async def list_of_service(call: Call) -> web.StreamResponse:
    """``GET …/services/{svc}/instances``: of one service, empty when there is no such service."""
    store = call.store
    lists = call.app.list_cache.for_store(store)
    names = call.parameters["namespace"], call.parameters["service"]
    if names not in lists:  # those that are were judged when their list was made
        names = spec.names(*names)[:2]
    state = store.history, store.index_of_service(*names)
    whole = _FILTER_QUERY.isdisjoint(call.query)
    if whole and (known := lists.get(names, state)) is not None:
        return await _cached_list_response(call, known)
    page = page_of(call)
    ids = names_after(store.instance_ids(*names), page.after)
    there = store.instances(*names)
    revision = store.revision
    wanted = apply_filters(call, map(there.get, ids))
    records, following = await take_page(wanted, page.limit, lambda record: record.spec.id, _size)
    if not whole or following is not None or len(records) > SLICE:
        return await _page_response(call, records, following, state[1], revision)
    made = build_list(state, records, call.app.zone)
    lists.put(names, made)
    return await _cached_list_response(call, made)


async def _cached_list_response(call: Call, known: CachedList) -> web.StreamResponse:
    """The list with what remains of the leases."""
    store = call.store
    revision, terms = store.revision, store.lease_terms()
    ttls = [terms[id].ttl_ms for id in known.leases]
    remaining = await call.registry.remaining(known.leases) if ttls else {}
    return call.bytes_response(known.render(ttls, remaining, revision), known.state[1], revision, JSON, {})


async def list_all(call: Call) -> web.StreamResponse:
    """``GET /api/v1/instances``: of all namespaces; ``after`` and ``next`` are ``namespace/service/id``.

    To look through a large registry takes many turns. What changes meanwhile may be seen or not, and the answer bears
    index and revision of its beginning: who goes on from there is told of all of it.
    """
    store = call.store
    page = page_of(call)
    index, revision = store.index_of_catalog(), store.revision
    wanted = apply_filters(call, _all_after(call, store, page.after))
    records, following = await take_page(wanted, page.limit, _full_name, _size)
    return await _page_response(call, records, following, index, revision)


def _size(record: InstanceRecord) -> int:
    """Roughly how many bytes an instance is as JSON."""
    spec = record.spec
    many = 40 * (len(spec.addresses) + len(spec.ports)) + sum(map(len, spec.tags))
    return 500 + many + sum([len(name) + len(value) for name, value in spec.meta])


def _full_name(record: InstanceRecord) -> str:
    return f"{record.spec.namespace}/{record.spec.service}/{record.spec.id}"


def _all_after(call: Call, store: Store, after: str | None) -> Iterator[InstanceRecord | None]:
    """Every instance after ``namespace/service/id``, in their order; ``None`` for a service, and who has just gone."""
    parts = [*(after or "").split("/", 2), "", ""]
    start = (parts[0], parts[1], parts[2])
    for namespace in store.namespaces():
        if namespace < start[0]:
            continue
        services = store.services(namespace)
        first = bisect_left(services, start[1]) if namespace == start[0] else 0
        for position in range(first, len(services)):
            service = services[position]
            yield None  # a service that is passed over is looked at too
            if not call.can_read(namespace, service):
                continue
            same = (namespace, service) == start[:2]
            ids = names_after(store.instance_ids(namespace, service), start[2] if same else None)
            yield from map(store.instances(namespace, service).get, ids)


def apply_filters(call: Call, records: Iterable[InstanceRecord | None]) -> Iterator[InstanceRecord | None]:
    """The records that ``?status=``, every ``?tag=`` and ``?meta=KEY=VALUE`` let through.

    ``None`` stands where :data:`SCAN_STEP` were looked at: the loop may turn then.
    """
    status = call.option("status")
    if status is not None:
        spec.status(status)
    tags = frozenset(call.query.get("tag") or ())
    pair = _meta_filter(call)
    for number, record in enumerate(records, 1):
        if number % SCAN_STEP == 0:
            yield None
        if record is None or (status is not None and record.spec.status != status):
            continue
        if tags.issubset(record.spec.tags) and (pair is None or pair in record.spec.meta):
            yield record


def _meta_filter(call: Call) -> tuple[str, str] | None:
    given = call.option("meta")
    if given is None:
        return None
    key, equals, value = given.partition("=")
    if not equals or not key:
        codec.reject("meta", "must be KEY=VALUE", given)
    return key, value


async def _page_response(
    call: Call, records: list[InstanceRecord], following: str | None, index: int, revision: int
) -> web.StreamResponse:
    shown = await _instance_views(call, records)
    return call.read_response(views.page("instances", shown, following, revision), index, revision)


async def _instance_views(call: Call, records: Sequence[InstanceRecord]) -> list[views.InstanceView]:
    """Instances with what remains of their leases: asked of the leader, ``null`` when unknown.

    A long list is made in slices, between which the loop turns; the records are immutable, so it is of one revision.
    """
    store = call.store
    held: dict[int, Lease | None] = {id: store.brief_lease(id) for id in {record.lease for record in records} if id}
    remaining = await call.registry.remaining(tuple(held)) if held else {}
    zone = call.app.zone
    shown: list[views.InstanceView] = []
    for start in range(0, len(records), SLICE):
        if len(records) > 1:  # the read of a single instance is urgent
            await read_budget.checkpoint()
        shown += [
            views.instance(record, held.get(record.lease), remaining.get(record.lease), zone)
            for record in records[start : start + SLICE]
        ]
    return shown
