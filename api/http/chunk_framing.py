"""Detect invalid chunk framing in a request body (RFC 9112 section 7.1). No I/O.

aiohttp decodes the body. If its C parser finds an error after the request has started, it reports the error only after
the handler returns, and the handler waits for more data until the body timeout. This check lets the server respond with
400 at once. It is best effort: an error that it misses ends in 408.
"""

from __future__ import annotations

import re
from typing import Final

LINE_BYTES_MAX: Final = 8_192
LINES_PER_PACKET_MAX: Final = 1_000  # bounds the time that one packet can block the event loop

_SIZE: Final = re.compile(rb"([0-9A-Fa-f]+)[ \t]*(?:;[^\r\n]*)?\r\n")
_CHUNK_END: Final = re.compile(rb"\r\n")
_TRAILER: Final = re.compile(rb"[!-9;-~]+:[^\r\n]*\r\n|\r\n")


class ChunkFraming:
    """The position in one chunked body.

    Attributes:
        end: the offset after the body in its last packet, once that has arrived.
    """

    def __init__(self) -> None:
        self._expected: re.Pattern[bytes] | None = _SIZE  # the next line; None once the check has ended
        self._line = b""
        self._data_left = 0
        self.end: int | None = None

    def feed(self, packet: bytes) -> bool:
        """Advance over the next bytes of the body. Return False if they are invalid."""
        position = 0
        for _ in range(LINES_PER_PACKET_MAX):
            skipped = min(self._data_left, len(packet) - position)
            self._data_left -= skipped
            position += skipped
            if self._expected is None or position == len(packet):
                return True
            end = packet.find(b"\n", position) + 1 or len(packet)
            self._line += packet[position:end]
            position = end
            if len(self._line) > LINE_BYTES_MAX:
                break
            if self._line.endswith(b"\n") and not self._end_line(self._expected):
                return False
            if self._expected is None:
                self.end = position
        self._expected = None
        return True

    def _end_line(self, expected: re.Pattern[bytes]) -> bool:
        line, self._line = self._line, b""
        match = expected.fullmatch(line)
        if match is None:
            return False
        if expected is _SIZE:
            self._data_left = int(match[1], 16)
            self._expected = _CHUNK_END if self._data_left else _TRAILER
        elif expected is _CHUNK_END:
            self._expected = _SIZE
        elif line == b"\r\n":
            self._expected = None
        return True
