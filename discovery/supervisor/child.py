"""A supervised child process and its restart backoff."""

import logging
import os
import signal
import subprocess
from collections.abc import Callable
from typing import Final

from discovery.base.retry.backoff import retry_delay_s
from discovery.base.system import liveness

logger: Final = logging.getLogger("discovery.supervisor")

RESTART_S_MIN: Final = 0.1
RESTART_S_MAX: Final = 5.0
STABLE_UPTIME_S: Final = 3.0  # a child that ran this long is restarted without delay


def describe_exit(status: int) -> str:
    """Return the name of the signal that has ended a process, or its exit code."""
    return signal.Signals(-status).name if status < 0 else f"exit code {status}"


class AdoptedProcess:
    """A child that was started before the supervisor re-executed itself. Mimics part of :class:`subprocess.Popen`."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self._liveness_page = liveness.page_of(pid)

    def silent_s(self, position: int, now: float) -> float:
        """Return the seconds since it last reported liveness, which it still does in the previous supervisor's page."""
        return 0.0 if self._liveness_page is None else liveness.silent_s(self._liveness_page, position, now)

    def wait(self) -> None:
        """Reap the process."""
        os.waitpid(self.pid, 0)


class Child:
    """A process that should be running, such as the node process or a DNS worker."""

    def __init__(self, name: str, start: Callable[[Child], subprocess.Popen[bytes]]) -> None:
        self.name = name
        self._start = start
        self._failures = 0  # since it last ran stably
        self.popen: subprocess.Popen[bytes] | AdoptedProcess | None = None
        self.started = 0.0
        self.starts = 0
        self.due: float | None = 0.0  # monotonic time of the next start; None while it runs or must not run

    @property
    def pid(self) -> int | None:
        """The process id, or ``None`` if it is not running."""
        return self.popen.pid if self.popen else None

    def status(self, now: float) -> tuple[str, int, float]:
        """Return the name, the number of starts, and the seconds until the next start (0 if none is scheduled)."""
        return self.name, self.starts, 0.0 if self.due is None else round(max(0.0, self.due - now), 3)

    def adopt(self, pid: int) -> None:
        """Take over the running process ``pid``. If ``pid`` is 0, the child stays due to start."""
        if pid:
            self.popen = AdoptedProcess(pid)
            self.starts = 1
            self.due = None

    def start(self, now: float) -> None:
        """Start the process. If that fails, for example for lack of memory, retry as after a crash."""
        self.started = now
        self.due = None
        try:
            self.popen = self._start(self)
        except OSError as error:
            delay = max(RESTART_S_MIN, self._restart_delay_s(0.0))
            logger.error("cannot start %s, retrying in %.1f s: %s", self.name, delay, error)
            self.due = now + delay
        self.starts += 1

    def on_exit(self, status: int, now: float, restart: bool) -> float | None:
        """Record the exit. Return the restart delay in seconds, or ``None`` if the child is not restarted."""
        assert self.popen is not None
        self.popen.returncode = status  # so that Popen does not try to reap it
        self.popen = None
        if not restart:
            return None
        delay = self._restart_delay_s(now - self.started)
        self.due = now + delay
        return delay

    def _restart_delay_s(self, uptime_s: float) -> float:
        """Count a failure, and return 0, 0.1, 0.2, 0.4 … 5 s. The sequence starts over after a stable run."""
        earlier = 0 if uptime_s >= STABLE_UPTIME_S else self._failures
        self._failures = earlier + 1
        return retry_delay_s(earlier, RESTART_S_MAX, min_s=RESTART_S_MIN) if earlier else 0.0

    def signal(self, number: signal.Signals) -> None:
        """Send a signal if the process is running. Only the supervisor reaps it, so its pid cannot have been reused."""
        if self.popen is not None:
            os.kill(self.popen.pid, number)
