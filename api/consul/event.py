"""``/v1/event``: user events, the last ones of which are kept."""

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
    """The oldest first."""
    found = (decode(record.value, EventRecord) for _, record in store.keys(names.EVENTS))
    return sorted((event for event in found if event is not None), key=lambda event: event.number)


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


async def fire(ask: ConsulRequest) -> web.Response:
    """``PUT /v1/event/fire/{name}``: the body is the payload."""
    ask.check_datacenter()
    name = ask.call.parameters["name"]
    if not 1 <= len(name) <= limits.CONSUL_NAME_CHARS_MAX or not name.isprintable():
        reject(f"Invalid event name: must be 1..{limits.CONSUL_NAME_CHARS_MAX} printable characters")
    filters = [_filter_pattern(ask, what) for what in ("node", "service", "tag")]
    payload = await ask.raw_body(limits.CONSUL_EVENT_BYTES_MAX)
    id = uuid.uuid4()
    for _ in range(ATTEMPTS_MAX):
        last = max((event.number for event in _events(ask.call.store)), default=0)
        event = EventRecord(id, name, last + 1, payload, *filters)
        if await _try_store(ask, event):
            return ask.respond_json(_event_json(event))
        await ask.call.registry.barrier()
    reject("Others fire events all the time; try again", 500)


def _filter_pattern(ask: ConsulRequest, what: str) -> str:
    """A pattern, which is kept for who reads the event; here nobody is left out by it."""
    text = ask.param(what)
    if len(text) > _PATTERN_CHARS_MAX:
        reject(f"Invalid {what} filter: must be at most {_PATTERN_CHARS_MAX} characters")
    return text


async def _try_store(ask: ConsulRequest, event: EventRecord) -> bool:
    """Whether it came to stand in its place, that of the oldest."""
    key = f"{names.EVENTS}{event.number % RETAINED_EVENTS:03}"
    old = ask.call.store.key(key)
    seen = Compare(key, "revision", "==", 0 if old is None else old.mod_revision)
    result = await ask.call.registry.write(Txn((seen,), (Put(key, encode(event)),), ()), actor=ask.call.actor)
    assert isinstance(result, TxnDone)
    return result.succeeded


async def list_all(ask: ConsulRequest) -> web.Response:
    """``GET /v1/event/list``, of one ``name=`` or all, once the last one is not that of ``?index=``."""
    ask.check_datacenter()
    if not ask.flag("stale"):  # of a list without the event that he knows, a client takes all for new
        await ask.call.registry.barrier()
    name = ask.param("name")

    def look() -> tuple[int, list[EventRecord]]:
        found = [event for event in _events(ask.call.store) if name in ("", event.name)]
        return _index(found[-1].id) if found else 1, found

    index, found = await ask.wait_until_differs(ask.number("index"), look, _TOPIC)
    return ask.respond([_event_json(event) for event in found], index=index)


def _index(id: uuid.UUID) -> int:
    """Both halves of an id as one: clients compute the same, and so find in the list what is new to them."""
    return (id.int >> 64) ^ (id.int & (2**64 - 1))
