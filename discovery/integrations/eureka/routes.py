"""Route table of the Eureka API, and its writes.

:func:`_translate` gives each request the path parameters of the native API. An edge's forwarding and an agent's record
of its local clients then treat it like a native request.
"""

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final
from urllib.parse import parse_qsl

from aiohttp import hdrs, web
from msgspec.structs import replace

from discovery.api.agents import holds, instance_status
from discovery.api.handlers import instances
from discovery.api.request import loopback, senders
from discovery.api.request.context import Call
from discovery.api.request.facts import Fact
from discovery.api.request.router import Endpoint, Route
from discovery.api.schema import requests
from discovery.base import holders
from discovery.base.access.acl import AccessTarget
from discovery.base.command import Deregister, ExpectReturn, Register, Sender, SetHold, SetStatus
from discovery.base.errors import Conflict, HolderConflict, NotFound, PreconditionFailed, Unavailable
from discovery.base.model import InstanceRecord
from discovery.base.reserved_keys import catalog_names
from discovery.base.traffic.holds import withholding
from discovery.cluster.registry import tracker_meta
from discovery.integrations.eureka import fetches, formats, mapping, refusals, usable

_BASES: Final = ("/eureka/", "/eureka/v2/", "/eureka/namespaces/{namespace}/")
_LOST_LEASE: Final = 1  # a registration that names any lease counts as the same process, and so keeps a drain
_METADATA_ATTEMPTS: Final = 5
# Two registrations of one process can swap places. A timestamp that is much older means that a clock was set back.
_OVERTAKEN_MS_MAX: Final = 30_000

Handler = Callable[[Call], Awaitable[web.StreamResponse]]


def _location(call: Call) -> tuple[str, str, str]:
    return call.parameters["namespace"], call.parameters["service"], call.parameters["id"]


def _query(call: Call) -> dict[str, str]:
    return dict(parse_qsl(call.raw_query, keep_blank_values=True))


def _registration(call: Call) -> mapping.Registration:
    document = formats.parse(call.body, call.request.headers.get(hdrs.CONTENT_TYPE, ""))
    return mapping.registration(call.parameters["app"], document, lambda: call.caller, call.forwarded_for)


async def _current(call: Call) -> InstanceRecord:
    await call.registry.barrier()
    record = call.store.instance(*_location(call))
    if record is None:
        raise NotFound("no such instance")
    return record


async def register(call: Call) -> web.StreamResponse:
    """Register an instance. A process that may not have the ID gets 204 too, because any error makes it try again."""
    _, body, is_drained, is_relayed = _registration(call)
    registration = requests.decoded_registration(*_location(call), body, lambda: call.caller)
    registration = replace(registration, is_relayed=is_relayed)
    await call.registry.barrier()
    record = call.store.instance(*_location(call))
    command = await instances.register_command(call, registration, 0, None)
    sender = Sender(senders.source_of(call), mapping.dirty_ms(body["meta"]), can_wait=True)
    command = replace(command, sender=sender)
    if record is not None and not holders.is_successor(record, command, sender):
        command = _repeated(command, record)

    try:
        if is_drained:
            senders.require_not_replaced(call, record)
            await call.write(SetHold(*_location(call), "drain", "expect"))
            if record is not None:  # naming a lease keeps the drain; for an absent instance, it would hide a crash
                command = replace(command, holder=command.holder or _LOST_LEASE)
        await call.write_and_wait(command)
    except HolderConflict:
        await senders.note_registration(call, command)
        return _unchanged(call, 204)
    return call.responses.build(204, None, "")


def _repeated(command: Register, record: InstanceRecord) -> Register:
    """Return a registration of the process that has the instance. It keeps its lease, and an operator's drain."""
    command = replace(command, holder=record.lease)
    stored = dict(record.spec.meta)
    meta = dict(command.instance.meta)
    if not record.lease or mapping.DIRTY not in stored:
        return command
    age_ms = _stamp_of(record, stored) - mapping.dirty_ms(meta)
    if mapping.dirty_ms(meta) and 0 < age_ms <= _OVERTAKEN_MS_MAX:
        return replace(command, instance=record.spec, status_given=False, sender=None)
    if meta | {mapping.DIRTY: stored[mapping.DIRTY]} == stored:  # a new timestamp alone must wake no watcher
        return replace(command, instance=replace(command.instance, meta=record.spec.meta))
    return command


def _stamp_of(record: InstanceRecord, meta: Mapping[str, str]) -> int:
    """Return the timestamp of the latest registration."""
    return (record.registrant and record.registrant.stamp) or mapping.dirty_ms(meta)


async def heartbeat(call: Call) -> web.StreamResponse:
    """Renew the lease of an instance. A 404 makes the client register again, so a replaced one gets 200."""
    query = _query(call)
    names = _location(call)
    dirty_ms = mapping.timestamp_ms(query.get("lastDirtyTimestamp"))
    result = await senders.renew(call, [(*names, 0)], (call.store.instance(*names),), dirty_ms)
    if result.missing:
        await _expect_return(call, dirty_ms)
        raise NotFound("no such instance")
    if result.conflict:
        return _unchanged(call)
    record = call.store.instance(*names)
    if record is not None and _is_outdated(call, record, dirty_ms, query.get("status")):
        raise NotFound("the client's latest registration is missing")
    response = call.responses.build(200, None, "")
    response.body = b""  # lets the server serialize it, which is cheaper
    return response


def _unchanged(call: Call, status: int = 200) -> web.StreamResponse:
    return call.responses.build(status, None, "", {loopback.NOTE: senders.REPLACED_NOTE})


def _is_outdated(call: Call, record: InstanceRecord, dirty_ms: int, status: str | None) -> bool:
    """Return whether a heartbeat shows that its client has registered something else than the stored instance."""
    meta = dict(record.spec.meta)
    if mapping.DIRTY not in meta or (record.spec.follows_host and _is_from_another_address(call, record)):
        return True
    if dirty_ms in (0, _stamp_of(record, meta)):
        return False
    if dirty_ms > _stamp_of(record, meta) and call.store.is_restored_lease(record.lease):
        return True  # the backup may be from before feature level 17, and so name no holder
    return status not in (None, mapping.reported_status(meta), mapping.shown_status(record.spec, meta))


def _is_from_another_address(call: Call, record: InstanceRecord) -> bool:
    address = usable.routable_ip(call.forwarded_for)
    return bool(address) and address not in record.spec.addresses


async def _expect_return(call: Call, dirty_ms: int) -> None:
    """Tell the store that the process of an expired instance still sends heartbeats.

    Its registration will have a new timestamp, like that of a new process. Only the heartbeat tells them apart.
    """
    names = _location(call)
    if not (call.store.instance(*names) or call.store.absence(*names)):
        return
    await call.registry.barrier()  # this node may not have applied the removal yet
    absence = call.store.absence(*names)
    if absence is not None and dirty_ms <= absence.wall_ms:
        await call.write(ExpectReturn(*names))


async def cancel(call: Call) -> web.StreamResponse:
    """Deregister an instance. A replaced process gets 200, because its own registration is gone."""
    try:
        result = await senders.deregister(call, Deregister(*_location(call), sender=senders.sender_of(call)))
    except HolderConflict:
        return _unchanged(call)
    await call.registry.visible(result)
    if not result.deleted:
        raise NotFound("no such instance")
    return call.responses.build(200, None, "")


async def override(call: Call) -> web.StreamResponse:
    """Set the status as an operator: ``UP`` ends a drain, and any other status starts one."""
    is_up = mapping.status_name("value", _query(call).get("value", "")) == "UP"
    if is_up and withholding((await _held(call)).spec):
        return await _end_drain(call)
    return await _set_status(call, SetStatus(*_location(call), "ready" if is_up else "draining", sender=_sender(call)))


def _sender(call: Call) -> Sender:
    return senders.sender_of(call, mapping.timestamp_ms(_query(call).get("lastDirtyTimestamp")))


async def _held(call: Call) -> InstanceRecord:
    """Return the instance whose override is to end. Raises HolderConflict for a process that it has replaced."""
    record = await _current(call)
    if call.store.holders(record).is_replaced(_sender(call), senders.now_ms()):
        raise HolderConflict(senders.REPLACED_NOTE)
    return record


async def end_override(call: Call) -> web.StreamResponse:
    """Return to the status that the instance's own client has reported."""
    record = await _held(call)
    if withholding(record.spec):
        return await _end_drain(call)
    meta = dict(record.spec.meta)
    command = SetStatus(*_location(call), "ready")
    if mapping.DIRTY in meta and call.store.drain(record.spec) is None:
        command = replace(command, status=mapping.STATUSES[mapping.reported_status(meta)], holder=record.lease)
    return await _set_status(call, command)


async def _end_drain(call: Call) -> web.StreamResponse:
    """End the override, and no other hold."""
    result = await call.write(SetHold(*_location(call), "drain", "end"))
    await call.registry.visible(await holds.after_release(call, result, ("draining",)))
    return call.responses.build(200, None, "")


async def _set_status(call: Call, command: SetStatus) -> web.StreamResponse:
    await call.registry.visible(await instance_status.set_status(call, command))
    return call.responses.build(200, None, "")


async def update_metadata(call: Call) -> web.StreamResponse:
    """Add the query's pairs to the metadata, until the instance's client registers it again."""
    for _ in range(_METADATA_ATTEMPTS):
        record = await _current(call)
        meta = dict(record.spec.meta)
        if mapping.DIRTY not in meta or record.spec.is_mirrored:
            raise Conflict("this instance was not registered by a Eureka client: change its metadata at its source")
        senders.require_not_replaced(call, record)
        spec = replace(record.spec, meta=mapping.updated_meta(record.spec, _query(call)))
        tracker_meta.authorize(call.access, spec, record)
        try:
            await call.write_and_wait(instance_status.amendment(record, spec))
        except PreconditionFailed:
            continue
        return call.responses.build(200, None, "")
    raise Unavailable("the instance keeps changing, and its metadata was not updated; retry")


async def _translate(handler: Handler, call: Call) -> web.StreamResponse:
    """Translate the names in a request, authorize it if it writes, and run its handler."""
    parameters = call.parameters
    namespace = parameters["namespace"] = requests.name("namespace", parameters.get("namespace", "default"))
    if "id" in parameters:
        parameters["id"] = catalog_names.plain_id(parameters["id"])
    if call.request.method not in ("GET", "HEAD"):
        parameters["service"] = mapping.service_of(parameters["app"])
        call.require("register", AccessTarget(namespace, parameters["service"]))
        await refusals.read_limited_body(call)
        if "id" not in parameters:
            parameters["id"] = _registration(call).id
    try:
        return await handler(call)
    except NotFound:
        return call.responses.build(404, None, "")  # Spring would try to parse a body as an instance


def _read(build: fetches.Build) -> Endpoint:
    facts = [Fact.SHOWS_INSTANCES, Fact.TAKES_TOKEN_AS_PASSWORD]
    return Endpoint(partial(fetches.respond, build), permission="read", scope="each", facts=facts)


def _write(handler: Handler, *facts: Fact) -> Endpoint:
    return Endpoint(handler, permission="register", scope="each", facts=(*facts, Fact.TAKES_TOKEN_AS_PASSWORD))


_PATHS: Final = (
    ("apps", "apps", {"GET": _read(fetches.everything)}),
    ("apps", "apps/", {"GET": _read(fetches.everything)}),
    ("delta", "apps/delta", {"GET": _read(fetches.delta)}),
    ("app", "apps/{app}", {"GET": _read(fetches.application), "POST": _write(register, Fact.REGISTERS_INSTANCE)}),
    (
        "instance",
        "apps/{app}/{id}",
        {
            "GET": _read(fetches.instance),
            "PUT": _write(heartbeat, Fact.RENEWS_INSTANCE, Fact.CHANGES_NO_STATE),
            "DELETE": _write(cancel, Fact.REMOVES_INSTANCE),
        },
    ),
    (
        "status",
        "apps/{app}/{id}/status",
        {"PUT": _write(override, Fact.WITHDRAWS_INSTANCES), "DELETE": _write(end_override)},
    ),
    ("metadata", "apps/{app}/{id}/metadata", {"PUT": _write(update_metadata)}),
    ("instances", "instances/{id}", {"GET": _read(fetches.instance)}),
    ("vips", "vips/{vip}", {"GET": _read(partial(fetches.by_vip, "vipAddress"))}),
    ("svips", "svips/{vip}", {"GET": _read(partial(fetches.by_vip, "secureVipAddress"))}),
)
ROUTES: Final = tuple(
    Route(
        f"eureka_{name}",
        base + path,
        methods,
        translate=_translate,
        on_refusal=refusals.on_refusal,
        ignores_final_slash=True,
        foreign_api="Eureka",
    )
    for base in _BASES
    for name, path, methods in _PATHS
)
