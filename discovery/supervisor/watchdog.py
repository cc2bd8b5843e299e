"""Kill hung children, and keep the service manager's watchdog from firing while all children are responsive.

A node process or DNS worker whose loop has not run for :data:`~discovery.base.limits.CHILD_SILENT_S_MAX` seconds is
killed and then restarted, with or without a service manager. A lost quorum, a full disk or a long log replay does not
count as a hang: the loops are still running, or have not started yet.

The loops write a timestamp to shared memory. With pings, a worker's reply would depend on the node process. The service
manager's watchdog is fed only after a check that finds no silent child, so it also covers the supervisor itself.
"""

import logging
import signal
from collections.abc import Callable, Sequence
from typing import Final

from discovery.base import limits
from discovery.base.system.sd_notify import Notifier
from discovery.supervisor.child import Child

logger: Final = logging.getLogger("discovery.supervisor")

POLL_INTERVAL_S: Final = 5.0
LATE_S: Final = 1.0  # a poll this late means that the supervisor itself was paused, so it suspects no child

FindUnresponsive = Callable[[float], Sequence[Child]]


class Watchdog:
    """Polls the children's liveness every few seconds.

    Args:
        notifier: receives the watchdog pings.
        find_unresponsive: returns the children that have missed their liveness deadline at a monotonic time.
        now: the current monotonic time.
    """

    def __init__(self, notifier: Notifier, find_unresponsive: FindUnresponsive, now: float) -> None:
        self._notifier = notifier
        self._find_unresponsive = find_unresponsive
        self._interval_s = min(POLL_INTERVAL_S, (notifier.watchdog_s or POLL_INTERVAL_S * 4) / 4)
        self._suspects: frozenset[Child] = frozenset()
        self.due = now

    def poll(self, now: float) -> None:
        """If a poll is due, kill hung children, or ping the service manager if there are none.

        A child must fail two consecutive polls, because every child looks hung after the entire host was suspended.
        """
        if now < self.due:
            return
        late, self.due = now - self.due > LATE_S, now + self._interval_s
        unresponsive = frozenset() if late else frozenset(self._find_unresponsive(now))
        for child in unresponsive & self._suspects:
            logger.error("%s has been unresponsive for %g s, killing it", child.name, limits.CHILD_SILENT_S_MAX)
            child.signal(signal.SIGKILL)
        self._suspects = unresponsive
        if not unresponsive and self._notifier.watchdog_s:
            self._notifier.ping_watchdog()
