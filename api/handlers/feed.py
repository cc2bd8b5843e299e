"""``GET /api/v1/feed``: the stream of changes that keeps an edge up to date.

:mod:`discovery.cluster.feed.edge_frames` defines the format.
"""

import contextlib
from typing import Final

from aiohttp import HttpVersion11, hdrs, web

from discovery.api.handlers import watch
from discovery.api.http import read_budget
from discovery.api.http.chunked import aborting_on_error
from discovery.api.request import edge_level
from discovery.api.request.context import REVISION, ZONE, Call
from discovery.api.request.router import Endpoint, Route
from discovery.api.request.token_access import speaks_for
from discovery.api.watch.encoding import Format
from discovery.base.access import acl, host_tokens
from discovery.base.errors import Unavailable
from discovery.base.reserved_keys import edge_keys
from discovery.base.reserved_keys.agents import SETTINGS_KEY
from discovery.cluster.catalog.checks import custody
from discovery.cluster.feed import edge_frames
from discovery.cluster.registry import topics

QUERY: Final = frozenset({"since", "history"})


async def get(call: Call) -> web.StreamResponse:
    """Get the current state as a file or, with ``since``, stream all later changes. For edges."""
    edge_level.require_floor(call.request.headers.get(edge_frames.LEVEL_HEADER, "0"))
    since = call.number("since")
    if not call.store.history:  # empty until the node has the cluster's state
        raise Unavailable("the cluster has not formed yet")
    # A restore makes all edges load the state at once, and its backup may have the former default.
    has_settings = call.store.restored or call.store.key(SETTINGS_KEY) is not None
    if has_settings and edge_keys.awaits_default(call.store.key):
        raise Unavailable("the leader is about to turn off the setting edge_keys; retry")
    if since is None:
        return await _send_state(call)
    call.app.watches.feed_encoder.check_resumable(call.store, since)
    format = Format(sse=False, chunked=call.request.version >= HttpVersion11, feed=True, old_edge=_old_edge(call))
    clock_ms = str(int(call.app.watches.now() * 1000))
    headers: dict[str, str] = {hdrs.CONTENT_TYPE: edge_frames.CONTENT_TYPE, edge_frames.CLOCK_HEADER: clock_ms}
    return await watch.stream_changes(call, topics.ANYTHING, format, since, headers | _policy_header(call))


def _old_edge(call: Call) -> str | None:
    """Return which secrets the feed must have, as :class:`discovery.api.watch.edge_feed.Audience` describes."""
    if not (edge_level.expects_secrets(call.request) and speaks_for(call.access, None)):
        return None
    token = call.access.name
    if not host_tokens.is_of_edge(token):
        return ""
    # After a downgrade, its record shows the newer release until it has registered again.
    return "" if custody.cannot_ask(call.store, host_tokens.edge_of(token)) else token


def _policy_header(call: Call) -> dict[str, str]:
    policy = call.app.anonymous_policy()
    is_required = "true" if policy in acl.HIDES_KEYS else "false"
    return {edge_frames.ANONYMOUS_HEADER: policy, edge_frames.TOKEN_REQUIRED_HEADER: is_required}


async def _send_state(call: Call) -> web.StreamResponse:
    files = call.app.watches.files
    file = files.open(call.store, _old_edge(call))
    try:
        headers = {**call.read_headers(file.revision), REVISION: str(file.revision), ZONE: call.app.zone}
        headers[edge_frames.LEVEL_HEADER] = str(call.registry.level)
        response = call.responses.stream(edge_frames.STATE_TYPE, headers | _policy_header(call))
        with aborting_on_error(call.request), contextlib.suppress(ConnectionError):
            await response.prepare(call.request)
            async for chunk in file.chunks():
                await read_budget.checkpoint()
                await response.write(chunk)
            await response.write_eof()
    finally:
        files.close(file)
    return response


ROUTES: Final = (
    Route.of(
        "feed",
        "/api/v1/feed",
        GET=Endpoint(
            get,
            QUERY,
            kind="stream",
            responses={200: {edge_frames.STATE_TYPE: bytes, edge_frames.CONTENT_TYPE: bytes}},
            permission="read",
            scope="edge",
        ),
    ),
)
