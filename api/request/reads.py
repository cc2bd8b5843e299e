"""How a read is answered: when its time has come, not at all when the client has it, once for all who waited for it.

The handlers know nothing of this: they read the state and make a response. Thousands that wait for one thing are woken
by one change; the first of them has the answer made, and the others get the same bytes, head and all.
"""

from __future__ import annotations

import re
from typing import Final

from aiohttp import hdrs, web

from discovery.api.http.chunked import is_large
from discovery.api.http.compression import Compressor
from discovery.api.http.raw_response import RawEncoder, has_bytes_body, is_shareable
from discovery.api.request import blocking
from discovery.api.request.coalescing import Coalescer, Key, ResponseReady
from discovery.api.request.context import BYTES, INDEX, Call
from discovery.api.request.router import Endpoint
from discovery.api.schema.codec import reject
from discovery.registry.topics import index_of

_TAG: Final = re.compile(r'(?:W/)?"([^"]*)"')


class ReadPipeline:
    """Answers reads; one for each node."""

    def __init__(self, sharing: Coalescer, zipper: Compressor, heads: RawEncoder) -> None:
        self._coalescer: Final = sharing
        self._raw: Final = heads
        self._compressor: Final = zipper

    async def respond(self, call: Call, endpoint: Endpoint) -> web.StreamResponse:
        """The answer to a read. Raises what the handler raises, and as :func:`discovery.api.request.blocking.wait` does."""
        key = _key(call, endpoint) if "index" in call.query and is_shareable(call.request) else None
        try:
            waited = await self._wait_until_fresh(call, endpoint, key)
            if endpoint.etag and (same := self._not_modified(call, endpoint)) is not None:
                return same
            if endpoint.urgent and not waited:
                call.allow_raw = is_shareable(call.request)
                response = await self._read(call, endpoint)
            else:
                response = await self._read_within_budget(call, endpoint, waited and not call.strong)
        except ResponseReady as told:
            return told.response
        if has_bytes_body(response) and is_shareable(call.request) and not is_large(response):
            return self._raw.encode(response)
        return response

    async def _wait_until_fresh(self, call: Call, endpoint: Endpoint, key: Key | None) -> bool:
        """Return when it is time to read: after a change, if it waits for one, and as fresh as asked; if it waited."""
        if not call.query:
            return False
        wanted = call.option("consistency")
        if wanted not in (None, "stale", "strong"):
            reject("consistency", "must be stale or strong", wanted)
        waited = False
        if not blocking.QUERY.isdisjoint(call.query) and endpoint.topic is not None:
            own = wanted == "strong" or hdrs.IF_NONE_MATCH in call.request.headers
            waited = await blocking.wait(call, endpoint.topic(call), None if own else key)
            call.app.recheck_token(call)
        if wanted == "strong":
            await call.registry.barrier()
            call.strong = True
        return waited

    async def _read_within_budget(self, call: Call, endpoint: Endpoint, woken: bool) -> web.StreamResponse:
        """Build the response within the read budget, for identical reads too. Raises as ``Sharing.admit``."""
        made = await self._coalescer.admit(call.request, lambda: _key(call, endpoint), woken)
        try:
            call.app.recheck_token(call)
            call.allow_raw = made is None and is_shareable(call.request)
            response = await self._read(call, endpoint)
            if made is not None:
                await self._coalescer.publish(made, response, int(response.headers.get(INDEX, 0)), call.request)
            return response
        finally:
            self._coalescer.release(made)

    async def _read(self, call: Call, endpoint: Endpoint) -> web.StreamResponse:
        call.with_etag = endpoint.etag
        response: web.StreamResponse = await endpoint.handler(call)
        if isinstance(response, web.Response):
            await self._compressor.compress(call.request, response)
        return response

    # What the client has already

    def _not_modified(self, call: Call, endpoint: Endpoint) -> web.Response | None:
        """304 when the thing is as it was when the client read it (RFC 9110 section 13.1.2)."""
        known = call.request.headers.get(hdrs.IF_NONE_MATCH)
        if known is None:
            return None
        index = index_of(call.store, endpoint.topic(call))
        tag = call.etag(index)
        if tag not in _TAG.findall(known):
            return None
        return call.app.respond(304, None, "", {**call.read_headers(index), hdrs.ETAG: f'W/"{tag}"'})


def _key(call: Call, endpoint: Endpoint) -> Key | None:
    """Return all that a response depends on besides the state; ``None`` for HEAD and for streamed responses."""
    if call.request.method != "GET" or endpoint.kind == "follow" or endpoint.media == BYTES:
        return None
    query = sorted((name, repr(value)) for name, value in call.query.items() if name not in blocking.QUERY)
    headers = call.request.headers
    path = call.request.raw_path.partition("?")[0]
    client = call.request.remote if endpoint.per_client else None
    return (path, *query, headers.get(hdrs.ACCEPT_ENCODING), client, call.access)
