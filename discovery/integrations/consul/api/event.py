"""Handlers for ``/v1/event``: user events. The most recent ones are stored in a ring of keys.

An agent lists only the events whose filters select it. The agents that have a matching service are
recorded when the event is fired. If a later deregistration hid an event, clients would repeat all earlier ones.
"""

import base64
import uuid
from functools import lru_cache
from typing import Any, Final

from aiohttp import web

from discovery.api.consul_wire.request import ConsulRequest
from discovery.api.request.pagination import in_slices
from discovery.base import limits
from discovery.base.command import Compare, Delete, Put, Txn, TxnDone
from discovery.base.reserved_keys import catalog_names
from discovery.base.reserved_keys.catalog_records import EventRecord, ServiceRecord, encode
from discovery.base.reserved_keys.core_keys import decode
from discovery.base.syntax.regexp import Regexp, RegexpError
from discovery.cluster.catalog.fields import reject
from discovery.cluster.registry import topics
from discovery.cluster.registry.topics import Topic
from discovery.cluster.store import Store

RETAINED_EVENTS: Final = 256
ATTEMPTS_MAX: Final = 64
_TOPIC: Final[Topic] = topics.prefix(catalog_names.EVENTS)
_PATTERN_CHARS_MAX: Final = 128
_compile: Final = lru_cache(RETAINED_EVENTS)(Regexp)


def _events(store: Store) -> list[EventRecord]:
    """Return the stored events, oldest first."""
    events = (decode(record.value, EventRecord) for _, record in store.keys(catalog_names.EVENTS))
    return sorted((event for event in events if event is not None), key=lambda event: event.number)


def _event_json(event: EventRecord) -> dict[str, Any]:
    return {
        "ID": str(event.id),
        "Name": event.name,
        "Payload": base64.b64encode(event.payload).decode() or None,
        "NodeFilter": event.node,
        "ServiceFilter": event.service,
        "TagFilter": event.tag,
        "Version": 1,
        "LTime": event.number,
    }


async def fire(request: ConsulRequest) -> web.Response:
    """Handle ``PUT /v1/event/fire/{name}``. The body is the payload."""
    name = request.call.parameters["name"]
    if not 1 <= len(name) <= limits.CONSUL_NAME_CHARS_MAX or not name.isprintable():
        reject(f"Invalid event name: must be 1..{limits.CONSUL_NAME_CHARS_MAX} printable characters")
    filters = [_filter_pattern(request, kind) for kind in ("node", "service", "tag")]
    payload = await request.raw_body(limits.CONSUL_EVENT_BYTES_MAX)
    id = uuid.uuid4()
    recipients = await _agents_with_service(request, *filters[1:])
    for _ in range(ATTEMPTS_MAX):
        last = max((event.number for event in _events(request.call.store)), default=0)
        event = EventRecord(id, name, last + 1, payload, *filters)
        if await _try_store(request, event, recipients):
            return request.respond_json(_event_json(event))
        await request.call.registry.barrier()
    reject("Cannot fire the event because of too many concurrent events; try again", 500)


def _filter_pattern(request: ConsulRequest, kind: str) -> str:
    """Return a filter's regular expression."""
    text = request.param(kind)
    if len(text) > _PATTERN_CHARS_MAX:
        reject(f"Invalid {kind} filter: must be at most {_PATTERN_CHARS_MAX} characters")
    if text:
        if kind == "tag" and not request.param("service"):
            reject("Cannot provide tag filter without service filter")
        try:
            _compile(text)
        except RegexpError as error:
            reject(f"Invalid {kind} filter: {error}")
    return text


async def _agents_with_service(request: ConsulRequest, service: str, tag: str) -> set[str] | None:
    """Return the nodes that have a service which matches the filters, or ``None`` if there is no service filter."""
    if not service:
        return None
    await request.call.registry.barrier()
    agents = set()
    async for _, stored in in_slices(request.call.store.keys(catalog_names.SERVICES)):
        record = decode(stored.value, ServiceRecord)
        if record is None or record.node in agents or not _compile(service).matches(record.name):
            continue
        if not tag or any(map(_compile(tag).matches, record.tags)):
            agents.add(record.node)
    return agents


def _position(event: EventRecord) -> str:
    return f"{event.number % RETAINED_EVENTS:03}"


async def _try_store(request: ConsulRequest, event: EventRecord, recipients: set[str] | None) -> bool:
    """Store an event in place of the oldest one. Return false if a concurrent write has replaced that one."""
    store = request.call.store
    key = catalog_names.EVENTS + _position(event)
    recipients_key = catalog_names.EVENT_AGENTS + _position(event)
    old = store.key(key)
    unchanged = Compare(key, "revision", "==", 0 if old is None else old.mod_revision)
    writes: list[Put | Delete] = [Put(key, encode(event))]
    if recipients is not None:
        writes.append(Put(recipients_key, "\n".join([str(event.id), *sorted(recipients), ""]).encode()))
    elif store.key(recipients_key) is not None:
        writes.append(Delete(recipients_key))
    result = await request.call.registry.write(Txn((unchanged,), tuple(writes), ()), actor=request.call.actor)
    assert isinstance(result, TxnDone)
    return result.succeeded


async def list_all(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/event/list?name=``. With ``?index=``, block until the latest event has a different index."""
    if not request.flag("stale"):  # a client that does not find its last event in the list treats all events as new
        await request.call.registry.barrier()
    name = request.param("name")

    def read() -> tuple[int, list[EventRecord]]:
        store = request.call.store
        events = [event for event in _events(store) if name in ("", event.name)]
        events = [event for event in events if _selects(store, event, request.call.caller.agent)]
        return _index(events[-1].id) if events else 1, events

    index, events = await request.wait_until_differs(request.known_index, read, _TOPIC)
    return request.respond([_event_json(event) for event in events], index=index)


def _selects(store: Store, event: EventRecord, agent: str) -> bool:
    """Return whether an event's filters select an agent. An invalid filter selects none."""
    try:
        if event.node and not _compile(event.node).matches(agent):
            return False
    except RegexpError:
        return False
    recipients = store.key(catalog_names.EVENT_AGENTS + _position(event)) if event.service else None
    if recipients is None or not recipients.value.startswith(str(event.id).encode()):
        return True
    return f"\n{agent}\n".encode() in recipients.value


def _index(id: uuid.UUID) -> int:
    """Return the XOR of both halves of an event ID. Consul clients compute the same to find their last event."""
    return (id.int >> 64) ^ (id.int & (2**64 - 1))
