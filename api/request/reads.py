"""The steps common to all reads: blocking, consistency, ``If-None-Match``, coalescing and compression.

Handlers are unaware of these steps. They only read the state and build a response.
"""

import re
from typing import Final

from aiohttp import hdrs, web

from discovery.api.http import read_budget
from discovery.api.http.chunked import is_large
from discovery.api.http.compression import Compressor
from discovery.api.http.raw_response import RawEncoder, has_bytes_body, is_shareable
from discovery.api.request import blocking
from discovery.api.request.coalescing import Coalescer, Key, ResponseReady
from discovery.api.request.context import BYTES, INDEX, Call
from discovery.api.request.router import Endpoint
from discovery.api.schema.codec import reject
from discovery.cluster.registry.topics import index_of

_TAG: Final = re.compile(r'(?:W/)?"([^"]*)"')


class ReadPipeline:
    """The read pipeline of one node."""

    def __init__(self, coalescer: Coalescer, compressor: Compressor, raw: RawEncoder) -> None:
        self._coalescer: Final = coalescer
        self._budget: Final = read_budget.current()
        self._raw: Final = raw
        self._compressor: Final = compressor

    async def respond(self, call: Call, endpoint: Endpoint) -> web.StreamResponse:
        """Return the response to a read. Raises the errors of the handler and of :func:`.blocking.wait`."""
        key = _key(call, endpoint) if "index" in call.query and is_shareable(call.request) else None
        call.per_agent = endpoint.per_agent
        if call.edition and endpoint.topic is not None:
            call.topics = (endpoint.topic(call),)
        try:
            waited = bool(call.query) and await self._wait_until_fresh(call, endpoint, key)
            if endpoint.etag and (not_modified := self._not_modified(call, endpoint)) is not None:
                return not_modified
            if not waited and (endpoint.urgent or self._may_skip_queue(call, endpoint)):
                call.allow_raw = is_shareable(call.request)
                response = await self._read(call, endpoint)
            else:
                response = await self._read_within_budget(call, endpoint, waited and not call.strong)
        except ResponseReady as ready:
            return ready.response
        if has_bytes_body(response) and is_shareable(call.request) and not is_large(response):
            return self._raw.encode(response)
        return response

    def _may_skip_queue(self, call: Call, endpoint: Endpoint) -> bool:
        """Return whether a read is cheap enough. At a follower, strong ones queue to share requests to the leader."""
        if endpoint.is_cheap is None or (call.strong and not call.registry.lead.ready):
            return False
        return endpoint.is_cheap(call) and self._budget.may_skip()

    async def _wait_until_fresh(self, call: Call, endpoint: Endpoint, key: Key | None) -> bool:
        """Run the blocking wait and the read barrier, if requested. Return whether a change ended the wait."""
        consistency = call.option("consistency")
        if consistency not in (None, "stale", "strong"):
            reject("consistency", "must be stale or strong", consistency)
        blocks = not blocking.QUERY.isdisjoint(call.query) and endpoint.topic is not None
        if consistency != "strong":
            return blocks and await _wait(call, endpoint, None if hdrs.IF_NONE_MATCH in call.request.headers else key)
        waited = False
        if blocks:
            async with call.app.quorum.required():
                waited = await _wait(call, endpoint, None)
                await call.registry.barrier()
        else:
            await call.registry.barrier()
        call.strong = True
        call.app.watches.hurry(call.request.remote)  # an edge asks for the latest revision, and then waits for it
        return waited

    async def _read_within_budget(self, call: Call, endpoint: Endpoint, woken: bool) -> web.StreamResponse:
        """Wait for admission, build the response and share it with identical reads. See ``Coalescer.admit``."""
        flight = await self._coalescer.admit(call.request, lambda: _key(call, endpoint), woken)
        try:
            if flight is not None and not (flight.joined or flight.woken):  # an unshared response is cheaper to build
                self._coalescer.release(flight)
                flight = None
            call.app.recheck_token(call)
            call.allow_raw = flight is None and is_shareable(call.request)
            response = await self._read(call, endpoint)
            if flight is not None:
                await self._coalescer.publish(flight, response, int(response.headers.get(INDEX, 0)), call.request)
            return response
        finally:
            self._coalescer.release(flight)

    async def _read(self, call: Call, endpoint: Endpoint) -> web.StreamResponse:
        call.with_etag = endpoint.etag
        response: web.StreamResponse = await endpoint.handler(call)
        if type(response) is web.Response:
            await self._compressor.compress(call.request, response)
        return response

    # Conditional requests

    def _not_modified(self, call: Call, endpoint: Endpoint) -> web.Response | None:
        """Return a 304 response if ``If-None-Match`` has the current ETag (RFC 9110 section 13.1.2)."""
        header = call.request.headers.get(hdrs.IF_NONE_MATCH)
        if header is None:
            return None
        index = index_of(call.store, endpoint.topic(call))
        tag = call.etag(index)
        if tag not in _TAG.findall(header):
            return None
        return call.responses.build(304, None, "", {**call.read_headers(index), hdrs.ETAG: f'W/"{tag}"'})


async def _wait(call: Call, endpoint: Endpoint, key: Key | None) -> bool:
    waited = await blocking.wait(call, endpoint.topic(call), key)
    call.app.recheck_token(call)
    return waited


def _key(call: Call, endpoint: Endpoint) -> Key | None:
    """Return all that a response depends on besides the state; ``None`` for HEAD and for streamed responses."""
    if call.request.method != "GET" or endpoint.kind == "stream" or endpoint.media == BYTES:
        return None
    if call.edition:  # only the callers on this host may get it
        return None
    query = sorted((name, repr(value)) for name, value in call.query.items() if name not in blocking.QUERY)
    headers = call.request.headers
    path = call.request.raw_path.partition("?")[0]
    client = call.source if endpoint.per_client else None
    viewpoint = call.viewpoint if endpoint.per_agent or call.asks_for_viewpoint else None
    return (path, *query, headers.get(hdrs.ACCEPT_ENCODING), client, viewpoint, call.access)
