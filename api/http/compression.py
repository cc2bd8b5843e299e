"""Compress large responses with gzip, in a thread so that the event loop is not blocked.

A list of 1,000 instances shrinks to a tenth in a few milliseconds. Small responses are sent uncompressed, and so are
those that arrive while the thread is busy: a client never waits in a queue.
"""

import asyncio
import zlib
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from aiohttp import hdrs, web

from discovery.base import limits

LEVEL: Final = 1  # saves 90% of what level 6 saves, in a third of the time
GZIP: Final = 31  # the zlib wbits value that selects the gzip format


class Compressor:
    """A single compression thread."""

    def __init__(self) -> None:
        self._thread: Final = ThreadPoolExecutor(1, "gzip")
        self._pending = 0

    async def compress(self, request: web.BaseRequest, response: web.Response) -> None:
        """Compress the response body if it is large enough and the client accepts gzip."""
        body = response.body
        if not isinstance(body, bytes) or len(body) < limits.GZIP_BYTES_MIN:
            return
        response.headers[hdrs.VARY] = hdrs.ACCEPT_ENCODING
        if request.method == "HEAD" or self._pending >= limits.GZIP_WAITING_MAX or not accepts_gzip(request):
            return
        self._pending += 1
        try:
            compressed = await asyncio.get_running_loop().run_in_executor(
                self._thread, zlib.compress, body, LEVEL, GZIP
            )
        finally:
            self._pending -= 1
        response.body = compressed
        response.headers[hdrs.CONTENT_ENCODING] = "gzip"


def accepts_gzip(request: web.BaseRequest) -> bool:
    """Return whether the client accepts gzip (RFC 9110 section 12.5.3)."""
    for part in request.headers.get(hdrs.ACCEPT_ENCODING, "").lower().split(","):
        coding, _, quality = part.partition(";")
        if coding.strip() in ("gzip", "*"):
            return quality.replace(" ", "") not in ("q=0", "q=0.0", "q=0.00", "q=0.000")
    return False
