"""Keep one instance registered with blocking I/O, for ``discovery run`` and the container hooks."""

import threading
import time
from collections.abc import Callable, Mapping
from typing import Any

from discovery.base.system import host
from discovery.client import runner
from discovery.client.http import Client
from discovery.client.protocol import Operation
from discovery.client.takeover import TakeoverState


class Registration(TakeoverState):
    """A registration that blocks while it sends a request. It has no clock or thread of its own.

    Args:
        get_client: returns the client for one request in the calling thread, or raises Unreachable.
        on_lease: receives the lease of each successful registration.
    """

    def __init__(
        self,
        get_client: Callable[[], Client],
        path: str,
        body: Mapping[str, object],
        ttl_s: float | None,
        log: Callable[[str], None],
        *,
        only_new: bool = False,
        on_lease: Callable[[str], None] = lambda _: None,
    ) -> None:
        super().__init__(path, body, ttl_s, log, only_new=only_new, has_address=host.has_address)
        self._get_client = get_client
        self._on_lease = on_lease
        self.wakeup = threading.Event()

    def hold(self, terms: Mapping[str, Any], sent_at: float = 0.0) -> str:
        """Take the lease that a response describes, and report it."""
        lease = super().hold(terms, sent_at)
        self._on_lease(lease)
        return lease

    def run[T](self, operation: Operation[T]) -> T:
        """Run an operation of this registration. Setting :attr:`wakeup` ends a pause early."""
        return runner.drive(operation, lambda step: runner.perform(self._get_client(), self.wakeup, step))

    def step(self) -> float:
        """Run :meth:`advance`."""
        return self.run(self.advance())

    def deregister(self, reason: str = "", detail: str = "", planned: bool | None = None) -> bool:
        """Run :meth:`remove`."""
        return self.run(self.remove(reason, detail, planned))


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

    def leave(self, *, skip_drain: bool = False, failure: str = "") -> None:
        """Start draining and then deregistering. ``skip_drain`` removes the delay between them. Does not block."""
        self._registration.leave(skip_drain=skip_drain, failure=failure)
        self._registration.wakeup.set()

    def set_ready(self, ready: bool) -> None:
        """Report whether the instance is ready. Does not block."""
        self._registration.set_status("ready" if ready else "not_ready")
        self._registration.wakeup.set()

    def run(self) -> None:
        try:
            self._registration.run(self._registration.keep(time.monotonic, self._drain_s))
        finally:
            self.finished.set()
