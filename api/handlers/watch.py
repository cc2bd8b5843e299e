"""``GET /api/v1/watch``: changes as they happen, as lines of JSON or Server-Sent Events."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from aiohttp import HttpVersion11, hdrs, web

from discovery import limits
from discovery.api.handlers import kv
from discovery.api.http.server import Connection
from discovery.api.request import blocking
from discovery.api.request.context import REVISION, Call
from discovery.api.schema import codec, requests
from discovery.api.watch.encoding import Format
from discovery.api.watch.watcher import Watcher
from discovery.errors import Compacted, Unavailable
from discovery.registry import topics
from discovery.registry.topics import Topic, index_of

QUERY: Final = frozenset({"namespace", "service", "key_prefix", "since", "history"})
EVENTS: Final = "text/event-stream"
LINES: Final = "application/x-ndjson"
_RESUME: Final = "Last-Event-ID"


async def get(call: Call) -> web.StreamResponse:
    """Send the present state, or what came after ``since``, and then every change, until the client goes."""
    request = call.request
    style = Format(EVENTS in request.headers.get(hdrs.ACCEPT, ""), request.version >= HttpVersion11)
    headers = {
        hdrs.CONTENT_TYPE: EVENTS if style.sse else LINES,
        "X-Accel-Buffering": "no",  # nginx would hold back lines until there are many
    }
    return await stream_changes(call, _topic(call), style, _since(call), headers)


async def stream_changes(
    call: Call, topic: Topic, style: Format, since: int | None, headers: Mapping[str, str]
) -> web.StreamResponse:
    """Send what belongs to the topic until the client goes. Raises as it is not begun."""
    request = call.request
    connection = request.protocol
    assert isinstance(connection, Connection)
    _check_history(call)  # before a wait for a revision that never comes
    if since is not None and since > call.store.revision:
        await blocking.wait_for_revision(call, since, limits.AHEAD_S_MAX)
    blocking.check_open(call, connection)
    _check_resumable(call, since)
    with (
        call.app.long_polls.track(connection.peer),
        call.app.watches.watcher(topic, style, connection, since, call.store.history) as watcher,
        call.app.on_token_invalid(call, lambda: watcher.terminate("token", "the token has expired, or was revoked")),
    ):
        response = call.app.stream(headers[hdrs.CONTENT_TYPE], {**_headers(call, topic), **headers})
        response.force_close()
        writer = await response.prepare(request)
        assert writer is not None
        writer.send_headers()
        await _run(watcher, connection)
    return response


async def _run(watcher: Watcher, connection: Connection) -> None:
    """As :meth:`Watcher.run`; what ends by a defect must not look whole, nor be followed by an answer that says so."""
    try:
        await watcher.run()
    except BaseException:
        if connection.transport is not None:
            connection.transport.abort()
        raise


def _headers(call: Call, topic: Topic) -> dict[str, str]:
    store = call.store
    return {
        **call.read_headers(index_of(store, topic)),
        REVISION: str(store.revision),
        hdrs.CACHE_CONTROL: "no-store",
    }


def _topic(call: Call) -> Topic:
    """What is watched: a service, a namespace, all of them, or keys."""
    namespace, service, prefix = call.option("namespace"), call.option("service"), call.option("key_prefix")
    if prefix is not None:
        for name, value in (("namespace", namespace), ("service", service)):
            if value is not None:
                codec.reject(name, "must not stand beside key_prefix: a watch is of services or of keys", value)
        return topics.prefix(kv.validate_key("key_prefix", prefix, prefix=True))
    if namespace is None:
        if service is not None:
            codec.reject("service", "must not stand without namespace", service)
        return topics.CATALOG
    if service is None:
        return topics.namespace(requests.label("namespace", namespace))
    return topics.service(*requests.names(namespace, service)[:2])


def _since(call: Call) -> int | None:
    """The revision to go on from; a browser that reconnects says it in a header, beside what the URL still says."""
    resumed = call.request.headers.get(_RESUME)
    since = call.number("since")
    return since if resumed is None else codec.decimal(_RESUME, resumed)


def _check_resumable(call: Call, since: int | None) -> None:
    """Refuse what cannot be gone on from. Raises Compacted, Unavailable."""
    store = call.store
    if not store.history:
        raise Unavailable("the cluster is not founded yet")
    _check_history(call)
    if since is not None and since < store.floor:
        raise Compacted(
            f"revision {since} was compacted, the log begins after {store.floor}: watch without since to begin anew"
        )


def _check_history(call: Call) -> None:
    known, history = call.option("history"), call.store.history
    if known is not None and history and known != history:
        raise Compacted(f"history {codec.excerpt(known)} has ended, {history} goes on: read the state anew")
