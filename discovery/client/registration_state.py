"""The logic that keeps one instance registered. Free of I/O.

The states are unregistered, registered under a lease, and deregistered. If a heartbeat returns 404, the client
registers again at once. A 409 means that another lease holds the id. The client does not take the id back, but
registers again once the other holder is gone and a heartbeat returns 404.

To *drain* an instance is to give it the status ``draining`` or ``maintenance``: it stays registered but leaves DNS.

A response can be lost, and an operator can change the status too. Four fields therefore track it:

* ``_wanted_status`` is what the application asks for. ``None`` leaves the status to the body or the server.
* ``_reported_status`` is what the registry is taken to have. Each step sends a report while it differs from the
  wanted status, so setting it to ``None`` makes the next step report again.
* ``_sent_status`` is the last status that may have reached a server, with or without a response. It distinguishes this
  client's own drain, which the client may end, from that of an operator, which it must not.
* ``_deferred_status`` is the status of the last ``keep_drain`` report that got a final response. Such a report takes
  effect when the drain ends. The field keeps the client from repeating it at every heartbeat.

For example, a ready instance fails its check while an operator has drained it. The wanted, sent and deferred statuses
become ``not_ready``. The reported one is ``None``, so each step reads the instance to see whether the drain has ended.
"""

import contextlib
import json
import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Final, Literal

from discovery.base import limits
from discovery.base.retry.server_list import ServerList
from discovery.base.traffic import removals
from discovery.base.traffic.health import WAS_FAILING
from discovery.client import errors
from discovery.client.instance import Instance
from discovery.client.operations import Operations
from discovery.client.problem import format_problem
from discovery.client.protocol import (
    Clock,
    Operation,
    Request,
    Response,
    Sleep,
    Unreachable,
    failing_over_until,
    new_idempotency_key,
    with_query,
)
from discovery.client.renewal import ChosenAddresses, Renewal

type Phase = Literal["registering", "registered", "retrying", "superseded", "closed"]

REGISTER_TIMEOUT_S_MAX: Final = 10.0
CHECK_STATUSES: Final = ("ready", "not_ready")  # the statuses that check results may change
DRAINING: Final = "draining"
GONE_STATUSES: Final = (204, 200, 404, 409)  # responses to a DELETE which mean that this lease no longer holds the id
LEAVE_TIMEOUT_S: Final = 1.0  # per server, for each of the drain and deregister requests
DEREGISTER_TIMEOUT_S: Final = 3 * LEAVE_TIMEOUT_S  # limits the delay of a signal if no server responds


def with_lease(path: str, lease: str | None) -> str:
    """Add the ``lease`` query parameter to ``path``."""
    query = with_query("", {"lease": lease})
    return path + (query.replace("?", "&", 1) if "?" in path else query)


class RegistrationState(Renewal):
    """The registration of one instance and its lease.

    Args:
        path: the API path of the instance.
        body: the body of the registration request.
        ttl_s: the requested TTL, or ``None`` for the default of the service or the registry.
        log: receives a message for each change of state.
        only_new: wait for an existing registration with this id to end, instead of replacing it.
        has_address: tells whether this host has an address; see :class:`ChosenAddresses`.

    Attributes:
        phase: the result of the last step.
        error: the reason why the last step failed, or an empty string.
        log_success: receives the message for a successful registration. By default, it is ``log``.
    """

    def __init__(
        self,
        path: str,
        body: Mapping[str, object],
        ttl_s: float | None,
        log: Callable[[str], None],
        *,
        only_new: bool = False,
        has_address: Callable[[str], bool] = lambda _: False,
    ) -> None:
        super().__init__(ttl_s or limits.LEASE_TTL_MS_DEFAULT / 1000)
        self.path = path
        self._body = dict(body)
        if ttl_s is not None:
            self._body["ttl"] = ttl_s
        self._log = log
        self.log_success = log
        self._chosen = ChosenAddresses(has_address)
        self._last_message = ""
        self.phase: Phase = "registering"
        self.error = ""

        # Registering
        self._condition = {"if_revision": 0} if only_new else {}
        self._attempt_key = ""  # reused while the outcome is unknown, so that a retry does not conflict with itself
        self._last_response: Response | None = None
        self._registered: Response | None = None  # the last successful response
        self._conflict: Response | None = None  # the last response, if it said that the id is taken

        # The status; see the top of this file
        self._wanted_status: str | None = None
        self._reported_status: str | None = None
        self._sent_status: str | None = None
        self._deferred_status: str | None = None

        # Leaving
        self._leaving = False  # leave() was called
        self._draining = False  # start_drain() has begun
        self._skip_drain = False
        self._failure = ""

    @property
    def instance(self) -> Instance | None:
        """The instance as the server stored it at the last registration."""
        if self._registered is None:
            return None
        with errors.parsing(self._registered):
            return Instance.from_json(self._registered.json())

    def set_status(self, status: str) -> None:
        """Set the status to report from the next step on. Thread-safe."""
        if not self._leaving:
            self._wanted_status = status

    def leave(self, *, skip_drain: bool = False, failure: str = "") -> None:
        """Make :meth:`keep` drain and deregister. Thread-safe.

        Args:
            skip_drain: removes the delay between the two.
            failure: how the program crashed, which makes the removal unplanned. It counts until the request is sent.
        """
        self._failure = failure or self._failure
        self._skip_drain |= skip_drain
        self._leaving = True

    def fail(self, reason: str) -> None:
        """Record why :meth:`keep` has ended unexpectedly."""
        self.error = reason
        self.phase = "closed"

    def register_first(self, operations: Operations) -> Operation[None]:
        """Register for the first time. Raises RequestRejected, or Unavailable after the client's timeout."""
        clock = operations.clock
        deadline = clock() + operations.timeout_s
        while True:
            delay_s = yield from self.advance()
            if self.lease is not None:
                return
            response = self._last_response
            if response is not None:
                is_rejected = not response.ok and not errors.is_temporary(response)
                if is_rejected:
                    raise errors.rejection(response, operations.token_note)
            if clock() >= deadline:
                raise errors.Unavailable(f"cannot register: {self.error.removeprefix('cannot register: ')}")
            yield Sleep(min(delay_s, deadline - clock()))

    def keep(self, clock: Clock, drain_s: float | None) -> Operation[None]:
        """Keep the instance registered until :meth:`leave` is called, then deregister it.

        Args:
            drain_s: how long the instance is ``draining`` before it is deregistered; ``None`` skips that status.
        """
        try:
            yield from self._advance_until(lambda: self._leaving, clock, math.inf)
            # No event shows a failure that was not reported, as during an operator's drain.
            is_failure_hidden = self._wanted_status == "not_ready" and self._reported_status != "not_ready"
            if drain_s is not None:
                yield from self._drain(clock, drain_s)
            if self._failure:
                yield from self.remove(detail=f"{removals.COMMAND_FAILED}: {self._failure}", planned=False)
            else:
                yield from self.remove(detail=WAS_FAILING if is_failure_hidden else "")
        finally:
            self.phase = "closed"

    def _drain(self, clock: Clock, drain_s: float) -> Operation[None]:
        """Drain the instance. If no server confirms that, the attempts count toward ``drain_s``."""
        deadline = clock() + drain_s
        yield from self.start_drain(lambda: self._skip_drain or clock() >= deadline)
        is_unconfirmed = self._wanted_status == DRAINING and self._reported_status is None
        if not is_unconfirmed:
            deadline = clock() + drain_s
        yield from self._advance_until(lambda: self._skip_drain, clock, deadline)

    def _advance_until(self, done: Callable[[], bool], clock: Clock, deadline: float) -> Operation[None]:
        def is_over() -> bool:
            return done() or clock() >= deadline

        while not is_over():
            started = clock()
            # In an outage, trying every server takes longer than a stopping process has.
            delay_s = yield from failing_over_until(is_over, self.advance())
            yield Sleep(min(started + (delay_s or 0.0), deadline) - clock())

    def advance(self) -> Operation[float]:
        """Register, report a new status, or send a heartbeat.

        Return the seconds from the start of this step until the next one is due.
        """
        status = self._wanted_status  # read once, because another thread may set it
        try:
            if self.lease is None:
                return (yield from self._register(status))
            if status != self._reported_status:
                delay_s = yield from self._report_status(status)
                if delay_s is not None:
                    return delay_s
            return (yield from self._heartbeat())
        except Unreachable as error:
            return self._back_off(str(error))
        except (ValueError, KeyError, TypeError) as error:  # for example, an error page from a proxy
            return self._back_off(f"unexpected response: {type(error).__name__}: {error}")

    def _heartbeat(self) -> Operation[float]:
        response: Response = yield self._request("PUT", "/heartbeat", timeout_s=self.timeout_s)
        delay_s = self._on_renew_response(response)
        if not response.ok or self._leaving:
            return delay_s
        if address := self._chosen.lost().get(self.path):
            self._log_once(f"this host no longer has the address {address}; registering again")
            self.lose()
            return 0.0
        return delay_s

    def _register(self, status: str | None) -> Operation[float]:
        if self._draining:  # the registration was lost during shutdown; do not restore it
            return self.interval_s
        # Poll a taken id with reads, because the cluster would store the result of each write under its
        # Idempotency-Key.
        if self._conflict is not None:
            holder: Response = yield self._read()
            if holder.ok:
                return self._on_register_response(self._conflict)
        self._conflict = None

        body = json.dumps(self._body if status is None else {**self._body, "status": status}).encode()
        self._attempt_key = self._attempt_key or new_idempotency_key()
        timeout_s = min(max(self.interval_s, 2.0), REGISTER_TIMEOUT_S_MAX)
        headers = {"Idempotency-Key": f"{self._attempt_key}-{status}"}  # another status makes it another request
        if self._registered is None and (status or "status" in self._body):  # a new process ends the drain of the last
            headers["X-Registry-New-Process"] = "true"
        path = with_lease(with_query(self.path, self._condition), self.lost_lease)
        self._sent_status = status
        self._deferred_status = None
        response: Response = yield Request("PUT", path, body, headers, timeout_s)

        self._last_response = response
        self._reported_status = status
        if response.status == 412:
            self._conflict = response
        return self._on_register_response(response)

    def _read(self) -> Request:
        return Request("GET", with_query(self.path, {"consistency": "strong"}), timeout_s=self.timeout_s)

    def _report_status(self, status: str | None) -> Operation[float | None]:
        """Report a new status. If an operator has drained the instance, it applies when the drain ends.

        Return the delay until the next step, or ``None`` if the report is postponed and a heartbeat is due instead.
        """
        try:
            response: Response = yield self._read()
        except Unreachable as error:
            return (yield from self._report_without_leader(status, str(error)))
        if response.status >= 500:
            return (yield from self._report_without_leader(status, f"cannot renew: {format_problem(response)}"))
        if not response.ok:
            self._deferred_status = None
            return self._on_renew_response(response)

        stored = response.json()
        if self._must_postpone(status, stored):
            self._log_once(f"another client set the status to {stored['status']}; leaving it unchanged")
            self._reported_status = None  # the last report was overwritten, so report again after the drain
            yield from self._report_keeping_drain(status)
            return None

        self._deferred_status = None
        self._sent_status = status
        self._reported_status = None  # unknown until the response arrives
        body = json.dumps({"status": status}).encode()
        response = yield self._request("PUT", "/status", body, timeout_s=self.timeout_s)
        if not response.ok:
            return self._on_renew_response(response)
        self._reported_status = status
        return 0.0  # a status change does not renew the lease, so send a heartbeat now

    def _must_postpone(self, status: str | None, stored: Mapping[str, object]) -> bool:
        """Return whether a report must wait, because another client has drained the ``stored`` instance."""
        # A registry that shows holds keeps them apart from this client's own drain. A check's result must still be
        # repeated after a hold, because an operator can end that with not_ready.
        if status not in CHECK_STATUSES and "holds" in stored:
            return False
        is_drained = stored["status"] not in CHECK_STATUSES
        return is_drained and stored["status"] != self._sent_status

    def _report_without_leader(self, status: str | None, error: str) -> Operation[float | None]:
        """Report whether the instance is ready although the read has failed. A cut-off agent applies that to its DNS.

        Only a ready instance goes on to its heartbeat. Any other should expire if the registry cannot be told.
        """
        self._reported_status = None  # the agent and the registry may now differ, so report even the old status again
        with contextlib.suppress(Unreachable):
            yield from self._report_keeping_drain("ready" if status == "ready" else "not_ready")
        if status == "ready":
            return None
        return self._back_off(error)

    def _report_keeping_drain(self, status: str | None) -> Operation[None]:
        """Report a status that must not end a drain. A registry that would end the drain refuses."""
        if status == self._deferred_status or status not in CHECK_STATUSES:
            return
        self._deferred_status = None  # unknown until the response arrives
        has_own_drain = self._sent_status not in (None, *CHECK_STATUSES)
        if not has_own_drain:  # otherwise remember that drain, in case the registry refuses
            self._sent_status = status
        body = json.dumps({"status": status}).encode()
        response: Response = yield self._request("PUT", "/status?keep_drain=true", body, timeout_s=self.timeout_s)
        if response.ok:
            self._sent_status = status
        if not errors.is_temporary(response):
            self._deferred_status = status

    def _request(self, method: str, suffix: str, body: bytes | None = None, *, timeout_s: float) -> Request:
        """Return a request that names the lease, so that it cannot affect a successor's registration."""
        return Request(method, with_lease(self.path + suffix, self.lease), body, timeout_s=timeout_s)

    def _leave_request(self, method: str, suffix: str, body: bytes | None = None) -> Request:
        """Return a request that goes to this host's agent first, which acts on it even while it is cut off."""
        request = self._request(method, suffix, body, timeout_s=LEAVE_TIMEOUT_S)
        return replace(request, route=ServerList.local_first)

    def _on_register_response(self, response: Response) -> float:
        if response.status < 500:  # the outcome is known
            self._attempt_key = ""
        if not response.ok:
            return self._on_error_response("cannot register", response)

        stored = response.json()
        self.hold(stored["lease"])
        self._chosen.record(self.path, self._body, response)
        self.phase = "registered"
        self.error = ""
        self._registered = response

        _, id = self.path.rsplit("/", 1)
        self._log_once(f"registered as {id} via {response.server}, lease {self.lease}", is_success=True)
        status = stored.get("status")
        if status in (DRAINING, "maintenance"):
            self._log_once(f"the status is {status}: the instance stays out of DNS until it is set to ready")
        return self.schedule()

    def _on_renew_response(self, response: Response) -> float:
        if response.ok:
            self.ttl_s = float(response.json().get("ttl") or self.ttl_s)  # unknown so far if the lease was adopted
            self.phase = "registered"
            self.error = ""
            self._last_message = ""
            return self.schedule()
        if response.status == 404:
            self._log_once(f"the registration is gone ({response.server}); registering again")
            self.lose()
            self.phase = "registering"
            return 0.0
        return self._on_error_response("cannot renew", response)

    def _on_error_response(self, action: str, response: Response) -> float:
        """Retry soon after a 5xx or while the id is taken (412), and otherwise at the usual interval."""
        if response.status >= 500 or response.status == 412:
            return self._back_off(f"{action}: {format_problem(response)}")
        self.phase = "superseded" if response.status == 409 else "retrying"
        self.error = f"{action}: {format_problem(response)}"
        self._log_once(self.error)
        return self.interval_s

    def _back_off(self, text: str) -> float:
        """Log a failure and return the retry delay."""
        self._log_once(f"retrying: {text}")
        self.phase = "retrying"
        self.error = text
        return self.schedule(ok=False)

    def _log_once(self, text: str, *, is_success: bool = False) -> None:
        """Log a message unless it repeats the previous one."""
        if text != self._last_message:
            log = self.log_success if is_success else self._log
            log(text)
        self._last_message = text

    def start_drain(self, is_late: Callable[[], bool] = lambda: False) -> Operation[None]:
        """Remove the instance from DNS, but keep it registered while it finishes its requests."""
        self._wanted_status = self._reported_status = DRAINING
        self._draining = True
        yield from self._withdraw_attempt()
        report = self._send_best_effort("PUT", "/status", b'{"status":"draining"}')
        http_status = yield from failing_over_until(is_late, report)
        if not http_status or http_status >= 500:
            self._reported_status = None  # the next step reports it again

    def remove(self, reason: str = "", detail: str = "", planned: bool | None = None) -> Operation[bool]:
        """Deregister the instance if this lease holds it.

        Return whether it is known to be gone; if not, keep the lease.

        Args:
            reason: the event kind to record, one of those that the API accepts.
            detail: a description to record with the event.
            planned: whether somebody asked the instance to stop; by default, the reason decides.
        """
        yield from self._withdraw_attempt()
        for query in removals.queries(reason, detail, planned):
            http_status = yield from self._send_best_effort("DELETE", with_query("", query))
            if http_status != 400:
                break
        gone = http_status in GONE_STATUSES
        if gone:
            self.lease = None
        return gone

    def _withdraw_attempt(self) -> Operation[None]:
        """Take back a registration that a cut-off agent may have queued.

        With ``if_revision=0``, the request cannot delete an instance that the registry has stored.
        """
        if self.lease is None and self._attempt_key:
            self._attempt_key = ""
            with contextlib.suppress(Unreachable):
                yield self._leave_request("DELETE", "?if_revision=0")

    def _send_best_effort(self, method: str, suffix: str, body: bytes | None = None) -> Operation[int]:
        """Send a request once and return its HTTP status, or 0 if no server responded.

        Lease expiry cleans up after a failure.
        """
        if self.lease is None:
            return 204  # nothing is registered, which counts as success
        try:
            response: Response = yield self._leave_request(method, suffix, body)
        except Unreachable as error:
            self._log_once(f"{error}\nthe registration remains until its lease expires")
            return 0
        if response.status not in GONE_STATUSES:
            self._log_once(f"{format_problem(response)}\nthe registration remains until its lease expires")
        return response.status
