"""Keep one instance registered with blocking I/O, for ``discovery run`` and the container hooks."""

from __future__ import annotations

import functools
import threading
import time
from collections.abc import Callable, Mapping

from discovery.client import runner
from discovery.client.protocol import Operation, T
from discovery.client.registration_state import CHECK_STATUSES, RegistrationState
from discovery.client.registration_state import LEAVE_TIMEOUT_S as LEAVE_TIMEOUT_S
from discovery.system import host


class Registration(RegistrationState):
    """A registration that sends its requests through ``client``. It has no clock or thread of its own."""

    def __init__(
        self, client: runner.Sender, path: str, body: Mapping[str, object], ttl_s: float | None,
        log: Callable[[str], None], *, only_new: bool = False,
    ) -> None:  # fmt: skip
        super().__init__(path, body, ttl_s, log, only_new=only_new, has_address=host.has_address)
        self._client = client
        self.wakeup = threading.Event()

    def run(self, operation: Operation[T]) -> T:
        """Run an operation of this registration. Setting :attr:`wakeup` ends a pause early."""
        return runner.drive(operation, functools.partial(runner.perform, self._client, self.wakeup))

    def step(self) -> float:
        """Run :meth:`advance`."""
        return self.run(self.advance())

    def drain(self) -> None:
        """Run :meth:`start_drain`."""
        self.run(self.start_drain())

    def deregister(self, reason: str = "", detail: str = "") -> bool:
        """Run :meth:`remove`."""
        return self.run(self.remove(reason, detail))


class KeepAlive(threading.Thread):
    """A thread that drives a registration until :meth:`leave` is called. :attr:`finished` is set after deregistering.

    Args:
        drain_s: as in :meth:`RegistrationState.keep`.
    """

    def __init__(self, registration: Registration, drain_s: float | None = 0.0) -> None:
        super().__init__(name="keep-alive", daemon=True)
        self._registration = registration
        self._drain_s = drain_s
        self.finished = threading.Event()

    def leave(self, *, skip_drain: bool = False, detail: str = "") -> None:
        """Start draining and then deregistering. ``skip_drain`` removes the delay between them. Does not block."""
        self._registration.leave(skip_drain=skip_drain, detail=detail)
        self._registration.wakeup.set()

    def set_status(self, status: str) -> None:
        """Report a status. Does not block."""
        self._registration.set_status(status)
        self._registration.wakeup.set()

    def set_ready(self, ready: bool) -> None:
        """Report whether the instance is ready. Does not block."""
        self.set_status(CHECK_STATUSES[0] if ready else CHECK_STATUSES[1])

    def run(self) -> None:
        try:
            self._registration.run(self._registration.keep(time.monotonic, self._drain_s))
        finally:
            self.finished.set()
