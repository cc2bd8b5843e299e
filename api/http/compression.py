"""Large JSON in gzip, for clients that take it: made by a thread, so that the loop is not held up.

An answer of a thousand instances shrinks to a tenth in a few milliseconds. Small ones are sent as they are, and so are
those that come while the thread has enough to do: a client never waits for a queue.
"""

from __future__ import annotations

import asyncio
import zlib
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from aiohttp import hdrs, web

from discovery import limits

LEVEL: Final = 1  # of zlib: nine tenths of what level 6 saves, in a third of the time
GZIP: Final = 31  # window bits of zlib that stand for the gzip format


class Compressor:
    """One thread that compresses."""

    def __init__(self) -> None:
        self._thread: Final = ThreadPoolExecutor(1, "gzip")
        self._pending = 0

    async def compress(self, request: web.BaseRequest, response: web.Response) -> None:
        """Compress the body of the response if it is worth it and the client takes it."""
        body = response.body
        if not isinstance(body, bytes) or len(body) < limits.GZIP_BYTES_MIN:
            return
        response.headers[hdrs.VARY] = hdrs.ACCEPT_ENCODING
        if request.method == "HEAD" or self._pending >= limits.GZIP_WAITING_MAX or not accepts_gzip(request):
            return
        self._pending += 1
        try:
            small = await asyncio.get_running_loop().run_in_executor(self._thread, zlib.compress, body, LEVEL, GZIP)
        finally:
            self._pending -= 1
        response.body = small
        response.headers[hdrs.CONTENT_ENCODING] = "gzip"


def accepts_gzip(request: web.BaseRequest) -> bool:
    """Whether the client takes gzip (RFC 9110 section 12.5.3)."""
    for part in request.headers.get(hdrs.ACCEPT_ENCODING, "").lower().split(","):
        coding, _, quality = part.partition(";")
        if coding.strip() in ("gzip", "*"):
            return quality.replace(" ", "") not in ("q=0", "q=0.0", "q=0.00", "q=0.000")
    return False
