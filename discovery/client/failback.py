"""The return to the first server after a failover, for services that prefer near instances. Free of I/O.

The client's position is that of the server that responds, and a transport stays with a server until that one fails.
Without a return, one restart of the local agent would send the client's traffic to another zone for good.
"""

from __future__ import annotations

import math
from typing import Final

from discovery.client.protocol import Clock

INTERVAL_S: Final = 30.0  # an attempt at a server that hangs delays one call


class Failback:
    """The schedule of the requests that start at the first server. A race between threads only adds an attempt.

    Args:
        server: the first server, or an empty string if there is no other.
    """

    def __init__(self, server: str, clock: Clock) -> None:
        self._server: Final = server
        self._clock: Final = clock
        self._is_needed = False
        self._is_away = False
        self._retry_at = -math.inf

    def start_at(self) -> str:
        """Return the server at which the next request should start, or an empty string for the current one."""
        if not self._is_needed or self._clock() < self._retry_at:
            return ""
        if self._is_away:
            self._retry_at = self._clock() + INTERVAL_S
        return self._server

    def record(self, server: str, *, is_current: bool, is_needed: bool) -> None:
        """Record a response.

        Args:
            is_current: the server is in contact with the leader.
            is_needed: the selection depends on the position.
        """
        self._is_needed |= is_needed
        if server == self._server and is_current:
            self._is_away, self._retry_at = False, -math.inf
        elif self._is_needed and not self._is_away:
            self._is_away, self._retry_at = True, self._clock() + INTERVAL_S
