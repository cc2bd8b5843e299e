"""Who hangs: the supervisor's look at its children's signs of life, and the service manager's at the supervisor.

A node process or DNS worker whose loop has not gone round for :data:`~discovery.limits.CHILD_SILENT_S_MAX` seconds is
killed, and so started again, with whatever service manager or with none. The manager's watchdog is fed only while this
look is taken and finds nobody silent. A lost quorum, a full disk or a node that is still reading its log silence
nobody: their loops go round, or have not begun to.
"""

from __future__ import annotations

import logging
import signal
from collections.abc import Callable, Sequence
from typing import Final

from discovery import limits
from discovery.supervisor.child import Child
from discovery.system.sd_notify import Notifier

logger: Final = logging.getLogger("discovery.supervisor")

POLL_INTERVAL_S: Final = 5.0
LATE_S: Final = 1.0

FindUnresponsive = Callable[[float], Sequence[Child]]


class Watchdog:
    """Looks every few seconds.

    Args:
        manager: is told when all is well.
        silent: the children that have been silent for too long, at a monotonic time.
        now: monotonic time of the start.
    """

    def __init__(self, manager: Notifier, silent: FindUnresponsive, now: float) -> None:
        self._manager = manager
        self._find_unresponsive = silent
        self._interval_s = min(POLL_INTERVAL_S, (manager.watchdog_s or POLL_INTERVAL_S * 4) / 4)
        self._suspects: frozenset[Child] = frozenset()
        self.due = now

    def poll(self, now: float) -> None:
        """If it is time: kill who hangs, or say that nobody does.

        Nobody is killed for one look: after a stop of the whole host, of this process too, all were silent.
        """
        if now < self.due:
            return
        late, self.due = now - self.due > LATE_S, now + self._interval_s
        silent = frozenset() if late else frozenset(self._find_unresponsive(now))
        for child in silent & self._suspects:
            logger.error(
                "%s hangs: it gave no sign of life for %g s and is killed", child.name, limits.CHILD_SILENT_S_MAX
            )
            child.signal(signal.SIGKILL)
        self._suspects = silent
        if not silent and self._manager.watchdog_s:
            self._manager.ping_watchdog()
