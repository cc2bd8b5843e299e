"""Notice that new connections wait for this daemon, so that the time does not count against its clients' leases.

Reads give way to heartbeats only once the daemon has seen the request. Before that, a heartbeat waits behind the
connections of a storm of readers, which take seconds on a busy host. Without a free file, it is not accepted at all.
"""

import asyncio
import math
import time
from collections.abc import Callable
from typing import Final

from discovery.base.system import resources

LATE_S: Final = 1.0  # a client that renews a TTL of 3 s each second has two seconds to spare
INTERVAL_S: Final = 0.25
RECOVERED_S: Final = 2.0  # near the limit, a file is free now and then, and most clients still fail


class LateConnections:
    """Calls ``report`` with the seconds for which connections have waited. Run :meth:`watch_files` as a task."""

    def __init__(self, report: Callable[[float], None], clock: Callable[[], float] = time.monotonic) -> None:
        self._report = report
        self._clock = clock
        self._reported_at = -math.inf
        self._first_shortage_at = -math.inf
        self._last_shortage_at = -math.inf

    def note_wait(self, seconds: float) -> None:
        """Record for how long a new connection has waited."""
        if seconds >= LATE_S and self._clock() - self._reported_at >= INTERVAL_S:
            self._reported_at = self._clock()
            self._report(seconds)

    async def watch_files(self) -> None:
        """Check regularly for a free file, because the event loop's listeners hide a failure to accept."""
        while True:
            await asyncio.sleep(INTERVAL_S)
            self.check_files()

    def check_files(self) -> None:
        """Count the time without a free file as a wait."""
        try:
            resources.require_spare_file()
        except resources.Shortage as shortage:
            resources.report(f"cannot accept connections: {shortage}")
            now = self._clock()
            if now - self._last_shortage_at > RECOVERED_S:
                self._first_shortage_at = now
            self._last_shortage_at = now
            self.note_wait(now - self._first_shortage_at)
