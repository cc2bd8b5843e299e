"""Keep one instance registered, as ``discovery run`` does for its command.

:class:`Registration` is a state machine without a clock or thread, and :class:`KeepAlive` is the thread that drives it.
The states are unregistered, registered under a lease, and deregistered. If a heartbeat returns 404, the client
registers again at once. A 409 means that another lease holds the id. The client does not take the id back, but
registers again once the other holder is gone and a heartbeat returns 404.

To *drain* an instance is to give it the status ``draining`` or ``maintenance``: it stays registered but leaves DNS.
"""

from __future__ import annotations

import json
import threading
import time
import uuid
from collections.abc import Callable, Mapping
from typing import Final, Protocol

from discovery import limits
from discovery.client.http import Response, Unreachable, with_query
from discovery.client.problem import format_problem

HEARTBEATS_PER_TTL: Final = 3
HEARTBEAT_TIMEOUT_S_MAX: Final = 5.0  # per server, before failing over to the next
HEARTBEAT_TIMEOUT_S_MIN: Final = 0.25
REGISTER_TIMEOUT_S_MAX: Final = 10.0
RETRY_S_MIN: Final = 0.1
RETRY_S_MAX: Final = 2.0
CHECK_STATUSES: Final = ("ready", "not_ready")  # the statuses that check results may change
DRAINING: Final = "draining"
GONE_STATUSES: Final = (204, 200, 404, 409)  # responses to a DELETE which mean that this lease no longer holds the id
LEAVE_TIMEOUT_S: Final = 1.0  # per server, for each of the drain and deregister requests


class Sender(Protocol):
    """The part of :class:`discovery.client.http.Client` that a registration uses."""

    def send(
        self,
        method: str,
        path: str,
        body: bytes | None = None,
        headers: Mapping[str, str] | None = None,
        *,
        timeout_s: float | None = None,
    ) -> Response:
        """Send a request to the first server that can serve it. Raises Unreachable."""


def with_lease(path: str, lease: str | None) -> str:
    """Add the ``lease`` query parameter to ``path``."""
    query = with_query("", {"lease": lease})
    return path + (query.replace("?", "&", 1) if "?" in path else query)


class Registration:
    """The registration of one instance and its lease.

    Args:
        path: the API path of the instance.
        body: the body of the registration request.
        ttl_s: the requested TTL, or ``None`` for the default of the service or the registry.
        log: receives a message for each change of state.
        only_new: wait for an existing registration with this id to end, instead of replacing it.
    """

    def __init__(
        self, client: Sender, path: str, body: Mapping[str, object], ttl_s: float | None, log: Callable[[str], None],
        *, only_new: bool = False,
    ) -> None:  # fmt: skip
        self._client = client
        self.path = path
        self._body = dict(body if ttl_s is None else {**body, "ttl": ttl_s})
        self._ttl_s = ttl_s or limits.LEASE_TTL_MS_DEFAULT / 1000
        self._log = log
        self._last_message = ""
        self._failures = 0
        self._condition = {"if_revision": 0} if only_new else {}
        self._attempt_key = ""  # reused while the outcome is unknown, so that a retry does not conflict with itself
        self._status: str | None = None  # None: use the status in the body, or leave it to the server
        self._reported_status: str | None = None
        self.lease: str | None = None
        self._lost_lease: str | None = None
        self._conflict: Response | None = None  # the last response, if it said that the id is taken

    @property
    def interval_s(self) -> float:
        """Seconds from one heartbeat to the next."""
        return self._ttl_s / HEARTBEATS_PER_TTL

    def set_status(self, status: str) -> None:
        """Set the status to report from the next step on. Thread-safe."""
        self._status = status

    def step(self) -> float:
        """Register, report a new status, or send a heartbeat.

        Return the seconds from the start of this step until the next one is due.
        """
        status = self._status
        try:
            if self.lease is None:
                return self._register(status)
            if status != self._reported_status and (due := self._report_status(status)) is not None:
                return due
            return self._on_renew_response(self._send("PUT", "/heartbeat", timeout_s=self._heartbeat_timeout_s))
        except Unreachable as error:
            return self._back_off(str(error))
        except (ValueError, KeyError, TypeError) as error:  # for example, an error page from a proxy
            return self._back_off(f"unexpected response: {type(error).__name__}: {error}")

    @property
    def _heartbeat_timeout_s(self) -> float:
        return min(max(self.interval_s / 2, HEARTBEAT_TIMEOUT_S_MIN), HEARTBEAT_TIMEOUT_S_MAX)

    def _register(self, status: str | None) -> float:
        if status == DRAINING:  # the registration was lost during shutdown; do not restore it
            return self.interval_s
        # Poll a taken id with reads, because the cluster would store the result of each write under its
        # Idempotency-Key.
        if self._conflict is not None and self._read().ok:
            return self._on_register_response(self._conflict)
        self._conflict = None
        body = json.dumps(self._body if status is None else {**self._body, "status": status}).encode()
        self._attempt_key = self._attempt_key or uuid.uuid4().hex
        timeout_s = min(max(self.interval_s, 2.0), REGISTER_TIMEOUT_S_MAX)
        headers = {"Idempotency-Key": f"{self._attempt_key}-{status}"} if self._condition else {}
        # Name the lost lease, so that the server recognizes the previous holder and keeps a status that an operator
        # set.
        path = with_lease(with_query(self.path, self._condition), self._lost_lease)
        response = self._client.send("PUT", path, body, headers, timeout_s=timeout_s)
        self._reported_status = status
        if response.status == 412:
            self._conflict = response
        return self._on_register_response(response)

    def _read(self) -> Response:
        return self._client.send(
            "GET", with_query(self.path, {"consistency": "strong"}), timeout_s=self._heartbeat_timeout_s
        )

    def _report_status(self, status: str | None) -> float | None:
        """Report a new status, unless an operator has drained the instance.

        Return the delay until the next step, or ``None`` if the report is postponed and a heartbeat is due instead.
        """
        response = self._read()
        if response.ok and response.json()["status"] not in CHECK_STATUSES:
            self._log_once(f"another client set the status to {response.json()['status']}; leaving it unchanged")
            self._reported_status = None  # the last report was overwritten, so report again after the drain
            return None
        if response.ok:
            response = self._send(
                "PUT", "/status", json.dumps({"status": status}).encode(), timeout_s=self._heartbeat_timeout_s
            )
        if not response.ok:
            return self._on_renew_response(response)
        self._reported_status = status
        return 0.0  # a status change does not renew the lease, so send a heartbeat now

    def _send(self, method: str, suffix: str, body: bytes | None = None, *, timeout_s: float) -> Response:
        """Send a request that names the lease, so that it cannot affect a successor's registration."""
        return self._client.send(method, with_lease(self.path + suffix, self.lease), body, timeout_s=timeout_s)

    def _on_register_response(self, response: Response) -> float:
        if response.status < 500:
            self._attempt_key = ""
        if not response.ok:
            return self._on_error_response("cannot register", response)
        lease = response.json()["lease"]
        self.lease, self._ttl_s, self._failures = lease["id"], float(lease["ttl"]), 0
        self._log_once(f"registered as {self.path.rsplit('/', 1)[1]} via {response.server}, lease {self.lease}")
        if (status := response.json().get("status")) in (DRAINING, "maintenance"):
            self._log_once(f"the status is {status}: the instance stays out of DNS until it is set to ready")
        return self.interval_s

    def _on_renew_response(self, response: Response) -> float:
        if response.ok:
            self._failures = 0
            self._last_message = ""
            return self.interval_s
        if response.status == 404:
            self._log_once(f"the registration is gone ({response.server}); registering again")
            self._lost_lease, self.lease = self.lease, None
            return 0.0
        return self._on_error_response("cannot renew", response)

    def _on_error_response(self, action: str, response: Response) -> float:
        """Retry soon after a 5xx or while the id is taken (412), and otherwise at the usual interval."""
        if response.status >= 500 or response.status == 412:
            return self._back_off(f"{action}: {format_problem(response)}")
        self._log_once(f"{action}: {format_problem(response)}")
        return self.interval_s

    def _back_off(self, text: str) -> float:
        """Log a failure and return the retry delay: 0.1, 0.2, 0.4 … 2 s, but at most the heartbeat interval."""
        self._log_once(f"retrying: {text}")
        self._failures = min(self._failures + 1, 10)
        return min(RETRY_S_MIN * 2.0 ** (self._failures - 1), RETRY_S_MAX, self.interval_s)

    def _log_once(self, text: str) -> None:
        """Log a message unless it repeats the previous one."""
        if text != self._last_message:
            self._log(text)
        self._last_message = text

    def drain(self) -> None:
        """Remove the instance from DNS, but keep it registered while it finishes its requests."""
        self._status = self._reported_status = DRAINING
        self._send_best_effort("PUT", "/status", b'{"status":"draining"}')

    def deregister(self, reason: str = "", detail: str = "") -> bool:
        """Deregister the instance if this lease holds it.

        Return whether it is known to be gone; if not, keep the lease.

        Args:
            reason: the event kind to record, one of those that the API accepts.
            detail: a description to record with the event.
        """
        cause = with_query("", {"reason": reason or None, "detail": detail or None})
        status = self._send_best_effort("DELETE", cause)
        if cause and status in (400, 409):  # older clusters reject these parameters
            status = self._send_best_effort("DELETE", "")
        gone = status in GONE_STATUSES
        if gone:
            self.lease = None
        return gone

    def _send_best_effort(self, method: str, suffix: str, body: bytes | None = None) -> int:
        """Send a request once and return its status, or 0 if no server responded.

        Lease expiry cleans up after a failure.
        """
        if self.lease is None:
            return GONE_STATUSES[0]
        try:
            response = self._send(method, suffix, body, timeout_s=LEAVE_TIMEOUT_S)
        except Unreachable as error:
            self._log_once(f"{error}\nthe registration remains until its lease expires")
            return 0
        if response.status not in GONE_STATUSES:
            self._log_once(f"{format_problem(response)}\nthe registration remains until its lease expires")
        return response.status


class KeepAlive(threading.Thread):
    """A thread that drives a registration until :meth:`leave` is called. :attr:`finished` is set after deregistering.

    Args:
        drain_s: how long the instance stays registered as draining before it is deregistered.
    """

    def __init__(self, registration: Registration, drain_s: float = 0.0) -> None:
        super().__init__(name="keep-alive", daemon=True)
        self._registration = registration
        self._drain_s = drain_s
        self._leaving = threading.Event()
        self._skip_drain = threading.Event()
        self._wakeup = threading.Event()
        self.finished = threading.Event()

    def leave(self, *, skip_drain: bool = False) -> None:
        """Start draining and then deregistering. ``skip_drain`` removes the delay between them. Does not block."""
        if skip_drain:
            self._skip_drain.set()
        self._leaving.set()
        self._wakeup.set()

    def set_ready(self, ready: bool) -> None:
        """Report whether the instance is ready. Does not block."""
        if not self._leaving.is_set():
            self._registration.set_status(CHECK_STATUSES[0] if ready else CHECK_STATUSES[1])
            self._wakeup.set()

    def run(self) -> None:
        try:
            self._run_until(self._leaving, float("inf"))
            self._registration.drain()
            self._run_until(self._skip_drain, time.monotonic() + self._drain_s)
            self._registration.deregister()
        finally:
            self.finished.set()

    def _run_until(self, until: threading.Event, deadline: float) -> None:
        """Run steps until ``until`` is set or the monotonic ``deadline`` is reached."""
        while (now := time.monotonic()) < deadline:
            self._wakeup.clear()  # before testing ``until``, so that no wake-up is lost
            if until.is_set():
                return
            due = now + self._registration.step()
            self._wakeup.wait(max(0.0, min(due, deadline) - time.monotonic()))
