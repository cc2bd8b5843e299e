"""Spread a burst of read requests over several iterations of the event loop.

A request is parsed, routed and authorized before it reaches :mod:`.read_budget`. For thousands that arrive together,
that alone would stall the loop. Reads are therefore recognized by their first bytes and held back unparsed.
"""

import asyncio
import itertools
from collections.abc import Callable
from typing import Final

from discovery.base import limits

READ_PREFIXES: Final = (b"GET /api/", b"GET /v1/", b"POST /v3/")
HELD_BYTES: Final = 128 * 1024  # per connection; a request from Envoy has about 77 KB

Parser = Callable[[bytes], None]


class Arrivals:
    """The unparsed reads of one server.

    Attributes:
        unparsed: received bytes by the parser of their connection, oldest first.
    """

    def __init__(self) -> None:
        self.unparsed: Final[dict[Parser, bytes]] = {}
        self._count = 0  # reads parsed since the last reset; reset only at the limit, so most reads schedule nothing

    def feed(self, parser: Parser, data: bytes) -> None:
        """Pass ``data`` to ``parser``, now or in a later iteration, after any bytes already held for it."""
        if parser not in self.unparsed and self._count < limits.READ_ARRIVALS_MAX:
            self._parse(parser, data)
            return
        data = self.unparsed[parser] = self.unparsed.get(parser, b"") + data
        if len(data) > HELD_BYTES:
            self._parse(parser, self.unparsed.pop(parser))

    def _parse(self, parser: Parser, data: bytes) -> None:
        self._count += 1
        if self._count == limits.READ_ARRIVALS_MAX:
            asyncio.get_running_loop().call_soon(self._next_iteration)
        parser(data)

    def _next_iteration(self) -> None:
        self._count = 0
        for parser in list(itertools.islice(self.unparsed, limits.READ_ARRIVALS_MAX)):
            self._parse(parser, self.unparsed.pop(parser))
