"""``GET /api/v1/watch``: stream changes as newline-delimited JSON or Server-Sent Events."""

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Final

from aiohttp import HttpVersion11, hdrs, web

from discovery.api.handlers import kv, service_sites
from discovery.api.http.chunked import aborting_on_error
from discovery.api.http.server import connection_of
from discovery.api.request import blocking, local_reads, member_news, quorum
from discovery.api.request.context import LEVEL, REVISION, VIEW, Call
from discovery.api.schema import codec, requests
from discovery.api.watch.encoding import Format
from discovery.base import limits
from discovery.base.errors import Compacted, Unavailable
from discovery.cluster.registry import topics
from discovery.cluster.registry.topics import Topic, index_of

QUERY: Final = frozenset({"namespace", "service", "sites", "key_prefix", "since", "history", "consul", "state"})
EVENTS: Final = "text/event-stream"
LINES: Final = "application/x-ndjson"
_RESUME: Final = "Last-Event-ID"


async def get(call: Call) -> web.StreamResponse:
    """Stream the current state, or the changes after ``since``, and then every new change."""
    request = call.request
    format = Format(
        EVENTS in request.headers.get(hdrs.ACCEPT, ""), request.version >= HttpVersion11, consul=call.flag("consul")
    )
    headers = {
        hdrs.CONTENT_TYPE: EVENTS if format.sse else LINES,
        "X-Accel-Buffering": "no",  # otherwise nginx buffers the stream
    }
    return await stream_changes(call, _topic(call), format, _since(call), headers)


async def stream_changes(
    call: Call, topic: Topic, format: Format, since: int | None, headers: Mapping[str, str]
) -> web.StreamResponse:
    """Stream the changes of a topic until the client disconnects. Request errors are raised before it starts."""
    request = call.request
    connection = connection_of(request)
    call.edition = local_reads.edition_for(call)  # the view may have changed while the request was queued
    _check_history(call)  # before waiting for a revision that may never come
    if since is not None and since > call.store.revision:
        await blocking.wait_for_revision(call, since, limits.AHEAD_S_MAX)
    blocking.check_open(call, connection)
    if call.registry.waiting.closed:
        raise Unavailable("this node is shutting down; use another node")
    _check_resumable(call, since)
    history = call.store.history
    sends_state = codec.query_flag("state", call.option("state") or "true")
    start = call.store.revision if since is None and not sends_state else since

    def on_new_edition() -> None:
        if call.registry.store.history != history:  # a restore changes the view too, but the client must know of it
            watcher.end_history()
            return
        watcher.terminate("view", "this host knows of a change that the cluster lacks, or no longer does; watch again")

    with (
        call.app.long_polls.track(call, on_new_edition),
        call.app.watches.watcher(topic, format, connection, start, history, request.remote or "") as watcher,
        call.app.on_token_invalid(call, lambda: watcher.terminate("token", "the token has expired or was revoked")),
        call.app.quorum.on_loss(lambda: watcher.terminate("quorum", quorum.LOST)) if call.strong else nullcontext(),
        _on_new_viewpoint(call, lambda: watcher.terminate("viewpoint", "the network of the client's host has changed")),
        call.app.member_news.on_change(
            request, call.access, lambda: watcher.terminate("members", member_news.CHANGED)
        ) as news,
    ):
        if call.edition:
            watcher.own_store = lambda: call.store
        if since is not None and local_reads.takes_corrections(call):
            watcher.view = call.app.view
        response = call.responses.stream(headers[hdrs.CONTENT_TYPE], {**_headers(call, topic), **headers, **news})
        response.force_close()
        writer = await response.prepare(request)
        assert writer is not None
        writer.send_headers()
        with aborting_on_error(request):
            await watcher.run()
    return response


def _on_new_viewpoint(call: Call, end: Callable[[], object]) -> AbstractContextManager[None]:
    """Call ``end`` if the viewpoint in the response's headers becomes outdated within the block."""
    return call.app.agents.on_new_viewpoint(call.source, end) if call.asks_for_viewpoint else nullcontext()


def _headers(call: Call, topic: Topic) -> dict[str, str]:
    store = call.store
    call.topics = (topic,)
    view: dict[str, str] = {}
    if call.asks_for_viewpoint and local_reads.follows_view(call):
        view[VIEW] = str(call.edition)  # even 0, which tells a cache that this is its own agent
    return {
        **call.read_headers(index_of(store, topic)),
        **view,
        **call.selection_headers(),
        **call.viewpoint_headers(),
        REVISION: str(store.revision),
        LEVEL: str(call.registry.level),
        hdrs.CACHE_CONTROL: "no-store",
    }


def _topic(call: Call) -> Topic:
    """Return the watched topic: a service at this or all sites, a namespace, all namespaces or a key prefix."""
    namespace, service, prefix = call.option("namespace"), call.option("service"), call.option("key_prefix")
    if codec.query_flag("sites", call.option("sites") or "false"):
        if namespace is None or service is None or prefix is not None:
            codec.reject("sites", "requires namespace and service, and cannot be combined with key_prefix")
        return service_sites.topic_of(namespace, service)
    if prefix is not None:
        for name, value in (("namespace", namespace), ("service", service)):
            if value is not None:
                codec.reject(name, "cannot be combined with key_prefix: a watch covers either services or keys", value)
        return topics.prefix(kv.validate_key("key_prefix", prefix, prefix=True))
    if namespace is None:
        if service is not None:
            codec.reject("service", "requires namespace", service)
        return topics.CATALOG
    if service is None:
        return topics.namespace(requests.name("namespace", namespace))
    return topics.service(*requests.names(namespace, service)[:2])


def _since(call: Call) -> int | None:
    """Return the revision to resume after. A reconnecting browser's ``Last-Event-ID`` overrides ``?since=``."""
    resumed = call.request.headers.get(_RESUME)
    since = call.number("since")
    return since if resumed is None else codec.decimal(_RESUME, resumed)


def _check_resumable(call: Call, since: int | None) -> None:
    """Check that the watch can start after ``since``. Raises Compacted, Unavailable."""
    store = call.registry.store
    if not store.history:  # empty until the node has the cluster's state
        raise Unavailable("the cluster has not formed yet")
    _check_history(call)
    if since is not None and since < store.floor:
        raise Compacted(
            f"revision {since} was compacted and the log starts after {store.floor}; watch again without since"
        )
    is_before_view = since is not None and since <= call.app.view.forgotten_revision
    if is_before_view and local_reads.takes_corrections(call):
        raise Compacted(f"the view of this host has changed too much after revision {since}; watch again without since")


def _check_history(call: Call) -> None:
    """Raise Compacted if ``?history=`` names another sequence of revisions, such as the one before a restore."""
    requested = call.option("history")
    history = call.history
    if requested is not None and history and requested != history:
        raise Compacted(f"history {codec.excerpt(requested)} was replaced by {history}; read the state again")
