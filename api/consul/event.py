"""Handlers for ``/v1/event``: user events. The most recent ones are stored in a ring of keys."""

from __future__ import annotations

import base64
import uuid
from typing import Any, Final

from aiohttp import web

from discovery import limits
from discovery.api.consul.protocol import names
from discovery.api.consul.protocol.records import EventRecord, decode, encode
from discovery.api.consul.protocol.request import ConsulRequest, reject
from discovery.command import Compare, Put, Txn, TxnDone
from discovery.registry import topics
from discovery.registry.topics import Topic
from discovery.store import Store

RETAINED_EVENTS: Final = 256
ATTEMPTS_MAX: Final = 64
_TOPIC: Final[Topic] = topics.prefix(names.EVENTS)
_PATTERN_CHARS_MAX: Final = 128


def _events(store: Store) -> list[EventRecord]:
    """Return the stored events, oldest first."""
    events = (decode(record.value, EventRecord) for _, record in store.keys(names.EVENTS))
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
    request.check_datacenter()
    name = request.call.parameters["name"]
    if not 1 <= len(name) <= limits.CONSUL_NAME_CHARS_MAX or not name.isprintable():
        reject(f"Invalid event name: must be 1..{limits.CONSUL_NAME_CHARS_MAX} printable characters")
    filters = [_filter_pattern(request, kind) for kind in ("node", "service", "tag")]
    payload = await request.raw_body(limits.CONSUL_EVENT_BYTES_MAX)
    id = uuid.uuid4()
    for _ in range(ATTEMPTS_MAX):
        last = max((event.number for event in _events(request.call.store)), default=0)
        event = EventRecord(id, name, last + 1, payload, *filters)
        if await _try_store(request, event):
            return request.respond_json(_event_json(event))
        await request.call.registry.barrier()
    reject("Cannot fire the event because of too many concurrent events; try again", 500)


def _filter_pattern(request: ConsulRequest, kind: str) -> str:
    """Return a filter pattern. It is stored for the readers of the event; the server does not apply it."""
    text = request.param(kind)
    if len(text) > _PATTERN_CHARS_MAX:
        reject(f"Invalid {kind} filter: must be at most {_PATTERN_CHARS_MAX} characters")
    return text


async def _try_store(request: ConsulRequest, event: EventRecord) -> bool:
    """Store an event in the slot of the oldest one. Return false if a concurrent write changed that slot."""
    key = f"{names.EVENTS}{event.number % RETAINED_EVENTS:03}"
    old = request.call.store.key(key)
    unchanged = Compare(key, "revision", "==", 0 if old is None else old.mod_revision)
    result = await request.call.registry.write(
        Txn((unchanged,), (Put(key, encode(event)),), ()), actor=request.call.actor
    )
    assert isinstance(result, TxnDone)
    return result.succeeded


async def list_all(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/event/list?name=``. With ``?index=``, block until the latest event has a different index."""
    request.check_datacenter()
    if not request.flag("stale"):  # a client that does not find its last event in the list treats all events as new
        await request.call.registry.barrier()
    name = request.param("name")

    def read() -> tuple[int, list[EventRecord]]:
        events = [event for event in _events(request.call.store) if name in ("", event.name)]
        return _index(events[-1].id) if events else 1, events

    index, events = await request.wait_until_differs(request.number("index"), read, _TOPIC)
    return request.respond([_event_json(event) for event in events], index=index)


def _index(id: uuid.UUID) -> int:
    """Return the XOR of both halves of an event ID. Consul clients compute the same to find their last event."""
    return (id.int >> 64) ^ (id.int & (2**64 - 1))
