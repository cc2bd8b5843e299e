"""Keeping one instance registered: what ``discovery run`` does beside its command.

:class:`Registration` decides one step at a time and has no clock or thread; :class:`KeepAlive` is the thread that takes
the steps. States: unregistered, registered under a lease, left. A 404 leads back to unregistered at once. A 409 means
that another holder has the id: nothing is fought over, but once that one is gone the 404 lets us in again.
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
HEARTBEAT_TIMEOUT_S_MAX: Final = 5.0  # for one server's answer; then the next is tried
HEARTBEAT_TIMEOUT_S_MIN: Final = 0.25
REGISTER_TIMEOUT_S_MAX: Final = 10.0
RETRY_S_MIN: Final = 0.1
RETRY_S_MAX: Final = 2.0
CHECK_STATUSES: Final = ("ready", "not_ready")  # what checks turn into each other
DRAINING: Final = "draining"
GONE_STATUSES: Final = (204, 200, 404, 409)  # answers to a DELETE under our lease after which nothing of ours is there
LEAVE_TIMEOUT_S: Final = 1.0  # for each of the two last requests to a server


class Sender(Protocol):
    """What is needed of :class:`discovery.client.http.Client`."""

    def send(
        self,
        method: str,
        path: str,
        body: bytes | None = None,
        headers: Mapping[str, str] | None = None,
        *,
        timeout_s: float | None = None,
    ) -> Response:
        """One request on the first server that can serve it; raises Unreachable."""


def with_lease(path: str, lease: str | None) -> str:
    """``path`` with the lease as one more parameter."""
    more = with_query("", {"lease": lease})
    return path + (more.replace("?", "&", 1) if "?" in path else more)


class Registration:
    """One instance and its lease.

    Args:
        path: of the instance.
        body: of its registration.
        ttl_s: asked for, or ``None`` for the service's or the registry's default.
        say: takes each change of state as a sentence for people.
        only_new: refuse to take the place of another one's registration, instead of replacing it.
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
        self._attempt_key = ""  # its key: an attempt whose outcome is unknown does not stand in its own way
        self._status: str | None = None  # None: as given in the body, else as the registry has it
        self._reported_status: str | None = None
        self.lease: str | None = None
        self._lost_lease: str | None = None
        self._conflict: Response | None = None  # the last response, if it said that the id is taken

    @property
    def interval_s(self) -> float:
        """Seconds from one heartbeat to the next."""
        return self._ttl_s / HEARTBEATS_PER_TTL

    def set_status(self, status: str) -> None:
        """The instance is to have this status from the next step on. Any thread may say so."""
        self._status = status

    def step(self) -> float:
        """Register, or say a new status, or send a heartbeat.

        Returns the seconds after its beginning at which the next step is due.
        """
        status = self._status
        try:
            if self.lease is None:
                return self._register(status)
            if status != self._reported_status and (due := self._report_status(status)) is not None:
                return due
            return self._on_renew_response(self._send("PUT", "/heartbeat", timeout_s=self._heartbeat_timeout_s))
        except Unreachable as problem:
            return self._back_off(str(problem))
        except (ValueError, KeyError, TypeError) as problem:  # a proxy's page, say
            return self._back_off(f"an answer that is none of a registry: {type(problem).__name__}: {problem}")

    @property
    def _heartbeat_timeout_s(self) -> float:
        return min(max(self.interval_s / 2, HEARTBEAT_TIMEOUT_S_MIN), HEARTBEAT_TIMEOUT_S_MAX)

    def _register(self, status: str | None) -> float:
        if status == DRAINING:  # lost while leaving: nothing to come back for
            return self.interval_s
        # Wait with reads: the cluster stores the result of every attempt under its Idempotency-Key.
        if self._conflict is not None and self._read().ok:
            return self._on_register_response(self._conflict)
        self._conflict = None
        body = json.dumps(self._body if status is None else {**self._body, "status": status}).encode()
        self._attempt_key = self._attempt_key or uuid.uuid4().hex
        patience_s = min(max(self.interval_s, 2.0), REGISTER_TIMEOUT_S_MAX)
        headers = {"Idempotency-Key": f"{self._attempt_key}-{status}"} if self._condition else {}
        # Naming the lost lease marks the request as the holder's, so that an operator's drain stays in force.
        path = with_lease(with_query(self.path, self._condition), self._lost_lease)
        answer = self._client.send("PUT", path, body, headers, timeout_s=patience_s)
        self._reported_status = status
        if answer.status == 412:
            self._conflict = answer
        return self._on_register_response(answer)

    def _read(self) -> Response:
        return self._client.send(
            "GET", with_query(self.path, {"consistency": "strong"}), timeout_s=self._heartbeat_timeout_s
        )

    def _report_status(self, status: str | None) -> float | None:
        """Say a new status, unless somebody else has taken the instance out: that is not ours to undo.

        ``None``: it stays to be said; a heartbeat is due meanwhile.
        """
        found = self._read()
        if found.ok and found.json()["status"] not in CHECK_STATUSES:
            self._log_once(f"the status is {found.json()['status']}, set by somebody else: left as it is")
            self._reported_status = None  # our last report was overwritten, so report again after the drain
            return None
        if found.ok:
            found = self._send(
                "PUT", "/status", json.dumps({"status": status}).encode(), timeout_s=self._heartbeat_timeout_s
            )
        if not found.ok:
            return self._on_renew_response(found)
        self._reported_status = status
        return 0.0  # which does not renew the lease

    def _send(self, method: str, more: str, body: bytes | None = None, *, timeout_s: float) -> Response:
        """Every request but the first names our lease, so that it never touches a successor's registration."""
        return self._client.send(method, with_lease(self.path + more, self.lease), body, timeout_s=timeout_s)

    def _on_register_response(self, answer: Response) -> float:
        if answer.status < 500:
            self._attempt_key = ""
        if not answer.ok:
            return self._on_error_response("cannot register", answer)
        lease = answer.json()["lease"]
        self.lease, self._ttl_s, self._failures = lease["id"], float(lease["ttl"]), 0
        self._log_once(f"registered as {self.path.rsplit('/', 1)[1]} by {answer.server}, lease {self.lease}")
        if (status := answer.json().get("status")) in (DRAINING, "maintenance"):
            self._log_once(f"the status is {status}: the instance stays out of DNS until it is set to ready")
        return self.interval_s

    def _on_renew_response(self, answer: Response) -> float:
        if answer.ok:
            self._failures = 0
            self._last_message = ""
            return self.interval_s
        if answer.status == 404:
            self._log_once(f"the registration is gone ({answer.server}); registering again")
            self._lost_lease, self.lease = self.lease, None
            return 0.0
        return self._on_error_response("cannot renew", answer)

    def _on_error_response(self, what: str, answer: Response) -> float:
        """A refusal by the server: soon again when it could not (5xx), or when another one has the place still (412).

        At the usual pace when it would not (4xx).
        """
        if answer.status >= 500 or answer.status == 412:
            return self._back_off(f"{what}: {format_problem(answer)}")
        self._log_once(f"{what}: {format_problem(answer)}")
        return self.interval_s

    def _back_off(self, text: str) -> float:
        """No server could: again after 0.1, 0.2, 0.4 … 2 s, but never later than a heartbeat is due."""
        self._log_once(f"trying again: {text}")
        self._failures = min(self._failures + 1, 10)
        return min(RETRY_S_MIN * 2.0 ** (self._failures - 1), RETRY_S_MAX, self.interval_s)

    def _log_once(self, text: str) -> None:
        """Say it, but not the same again and again."""
        if text != self._last_message:
            self._log(text)
        self._last_message = text

    def drain(self) -> None:
        """Leave DNS, but stay registered while the last requests are served."""
        self._status = self._reported_status = DRAINING
        self._send_best_effort("PUT", "/status", b'{"status":"draining"}')

    def deregister(self, reason: str = "", detail: str = "") -> bool:
        """Remove the registration, if it is ours. Returns whether it is surely gone; else its lease is kept.

        Args:
            reason: the kind of the event, of those the API takes.
            detail: a line for people, for the event.
        """
        cause = with_query("", {"reason": reason or None, "detail": detail or None})
        status = self._send_best_effort("DELETE", cause)
        if cause and status in (400, 409):  # a cluster of older versions takes no cause
            status = self._send_best_effort("DELETE", "")
        gone = status in GONE_STATUSES
        if gone:
            self.lease = None
        return gone

    def _send_best_effort(self, method: str, more: str, body: bytes | None = None) -> int:
        """A request that may fail: what stays behind leaves when its lease expires. Returns the status, 0 for none."""
        if self.lease is None:
            return GONE_STATUSES[0]
        try:
            answer = self._send(method, more, body, timeout_s=LEAVE_TIMEOUT_S)
        except Unreachable as problem:
            self._log_once(f"{problem}\nthe registration ends with its lease")
            return 0
        if answer.status not in GONE_STATUSES:
            self._log_once(f"{format_problem(answer)}\nthe registration ends with its lease")
        return answer.status


class KeepAlive(threading.Thread):
    """Takes the steps of a registration until told to leave. :attr:`finished` is set when it is deregistered.

    Args:
        drain_s: how long the instance stays registered as draining before it is deregistered.
    """

    def __init__(self, registration: Registration, drain_s: float = 0.0) -> None:
        super().__init__(name="keeper", daemon=True)
        self._registration = registration
        self._drain_s = drain_s
        self._leaving = threading.Event()
        self._skip_drain = threading.Event()
        self._wakeup = threading.Event()
        self.finished = threading.Event()

    def leave(self, *, skip_drain: bool = False) -> None:
        """Drain and deregister, without a pause between them when in a hurry. Returns at once."""
        if skip_drain:
            self._skip_drain.set()
        self._leaving.set()
        self._wakeup.set()

    def set_ready(self, ready: bool) -> None:
        """Let the registry have it that the instance is ready, or not. Returns at once."""
        if not self._leaving.is_set():
            self._registration.set_status(CHECK_STATUSES[0] if ready else CHECK_STATUSES[1])
            self._wakeup.set()

    def run(self) -> None:
        """The thread."""
        try:
            self._run_until(self._leaving, float("inf"))
            self._registration.drain()
            self._run_until(self._skip_drain, time.monotonic() + self._drain_s)
            self._registration.deregister()
        finally:
            self.finished.set()

    def _run_until(self, until: threading.Event, deadline: float) -> None:
        """Take steps until ``until`` is set or ``deadline`` (monotonic) is reached."""
        while (now := time.monotonic()) < deadline:
            self._wakeup.clear()  # before the look at ``until``: whoever sets it afterwards wakes us
            if until.is_set():
                return
            due = now + self._registration.step()
            self._wakeup.wait(max(0.0, min(due, deadline) - time.monotonic()))
