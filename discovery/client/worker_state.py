"""The logic of a registration that the worker processes of one server share.

All workers renew the same lease, so the loss of one changes nothing in the registry. They take turns to register and
to report a status, and only the last one to leave deregisters, unless it is known to be replaced. The instance is ready
while any worker is. The workers coordinate through a :class:`WorkerFile`; this module does no other I/O.
"""

import contextlib
from collections.abc import Callable, Mapping
from typing import Final

from discovery.client import errors
from discovery.client.protocol import Clock, Operation, Request, Response, Sleep, Unreachable, path
from discovery.client.registration_state import CHECK_STATUSES, DRAINING, LEAVE_TIMEOUT_S, with_lease
from discovery.client.takeover import TakeoverState
from discovery.client.worker_file import Record, WorkerFile

TURN_RETRY_S: Final = 0.02
STOP_DELAY_S: Final = 0.3  # a signal to all processes of a server may reach a worker before it reaches the master
_SERVING: Final = (None, "ready")


def leave_as_last(workers: WorkerFile) -> Operation[bool]:
    """Leave the workers, and return whether none is left or expected."""
    is_last = workers.leave()
    if is_last and workers.expects_successor():
        yield Sleep(0)  # uses up the wake-up that came with the request to leave
        yield Sleep(STOP_DELAY_S)
        is_last = not workers.expects_successor()
    return is_last


class WorkerState(TakeoverState):
    """One worker's part in a registration."""

    def __init__(
        self,
        path: str,
        body: Mapping[str, object],
        ttl_s: float | None,
        log: Callable[[str], None],
        workers: WorkerFile,
        has_address: Callable[[str], bool] = lambda _: False,
    ) -> None:
        super().__init__(path, body, ttl_s, log, has_address=has_address)
        self.workers = workers
        self._loss: Response | None = None  # the response which said that `lost_lease` does not hold the instance
        self._is_withheld = False  # the status was not sent, because the instance existed when this worker joined

    def set_status(self, status: str) -> None:
        """Set the status of this worker. Thread-safe."""
        if self._is_withheld and not self._leaving:
            self._is_withheld = False
            self._reported_status = None
        super().set_status(status)

    def keep(self, clock: Clock, drain_s: float | None) -> Operation[None]:
        """Take part until :meth:`leave` is called, or the operation is interrupted."""
        with contextlib.closing(self.workers):
            yield from super().keep(clock, drain_s)

    def advance(self) -> Operation[float]:
        """Take one step, and join the workers again if their file was removed."""
        if not self.workers.is_intact() and self.lease is not None and not self._draining:
            self.lose()
            self._loss = None
        return (yield from super().advance())

    def _on_renew_response(self, response: Response) -> float:
        """Consult the record after a conflict too, because another worker may have replaced a lost lease."""
        self._loss = response if response.status in (404, 409) else None
        if response.status != 409 or self._draining:
            return super()._on_renew_response(response)
        self.lose()
        return 0.0

    def _register(self, status: str | None) -> Operation[float]:
        if self._draining:
            return self.interval_s
        if not self.workers.begin_turn():
            self.error = self.error or "another worker is registering or deregistering the instance"
            return TURN_RETRY_S
        try:
            return (yield from self._register_in_turn(status))
        finally:
            self.workers.end_turn()

    def _register_in_turn(self, status: str | None) -> Operation[float]:
        """Join the registration that the workers' lease holds, or else make a new one."""
        record = self.workers.read()
        if record.lease not in (None, self.lost_lease):  # another worker has registered
            self.lost_lease = record.lease
            self._loss = None
            self._attempt_key = ""

        # Find out whether that lease still holds the instance.
        response = self._loss
        if response is None and self.lost_lease is not None:
            target = with_lease(f"{self.path}/heartbeat", self.lost_lease)
            response = yield Request("PUT", target, timeout_s=self.timeout_s)
        has_registered_before = self._registered is not None
        is_joining = False
        if response is not None:
            if errors.is_temporary(response):
                return self._on_error_response("cannot register", response)
            if response.status == 409 and has_registered_before:
                self.lease = self.lost_lease  # only a worker that starts takes the id back from another client
                return self._on_error_response("cannot renew", response)
            is_joining = response.ok

        is_outvoted = self._is_outvoted(status)
        proposed = "ready" if is_outvoted and not is_joining else status
        sent = _status_to_send(proposed, record, is_joining)
        if is_outvoted:
            reported = None  # try again at each heartbeat
        elif is_joining and has_registered_before:
            reported = self._reported_status  # a report that was due stays due
        else:
            reported = status
        delay_s = yield from super()._register(sent)
        self._reported_status = reported

        if self.lease is not None:
            keeps_status = is_joining and sent is None
            self.workers.write(Record(self.lease, record.status if keeps_status else sent))
            self._is_withheld = keeps_status and status not in _SERVING
        return delay_s

    def _is_outvoted(self, status: str | None) -> bool:
        """Publish whether this worker is ready, and return whether another one keeps the instance ready instead."""
        self.workers.set_ready(status in _SERVING)
        return status not in _SERVING and self.workers.any_ready()

    def _report_status(self, status: str | None) -> Operation[float | None]:
        if not self.workers.begin_turn():
            delay_s = yield from self._heartbeat()
            return min(delay_s, 10 * TURN_RETRY_S)
        try:
            if self._is_outvoted(status):
                self._reported_status = self._deferred_status = None  # try again at each heartbeat
                return None
            record = self.workers.read()
            self._sent_status = record.status or self._sent_status  # another worker's drain is not an operator's
            try:
                return (yield from super()._report_status(status))
            finally:
                self.workers.write(Record(record.lease or self.lease, self._sent_status))
        finally:
            self.workers.end_turn()

    def _leave_workers(self) -> Operation[bool]:
        """Leave the workers, and return whether this was the last one. If so, take over their lease."""
        is_last = yield from leave_as_last(self.workers)
        if is_last:
            self.lease = self.workers.read().lease or self.lease
        else:
            self.lease = None
        return is_last

    def start_drain(self, is_late: Callable[[], bool] = lambda: False) -> Operation[None]:
        """Drain the instance if this is the last worker. One that starts meanwhile ends that drain.

        If the whole server is stopping, the other workers wait too, so that they all serve the remaining calls.
        """
        self._draining = True
        is_last = yield from self._leave_workers()
        if is_last:
            self._wanted_status = self._reported_status  # nothing more is reported
            is_drained = yield from self._is_drained_by_operator()
            if not is_drained:  # a successor ends the workers' own drain, but must not end an operator's
                self.workers.write(Record(self.lease, DRAINING))
                yield from super().start_drain(is_late)
            self.workers.admit()
            return

        if self.workers.is_signaled():
            yield Sleep(0)  # as in leave_as_last
            yield Sleep(2 * STOP_DELAY_S)
        is_server_draining = self.workers.is_signaled() and self.workers.read().is_draining
        if not is_server_draining:
            self._skip_drain = True
        self.workers.close()

    def _is_drained_by_operator(self) -> Operation[bool]:
        with contextlib.suppress(Unreachable, ValueError, LookupError, TypeError):
            if self.workers.server and self.lease is not None:
                response = yield Request("GET", self.path, timeout_s=LEAVE_TIMEOUT_S)
                has_one_status = response.ok and "holds" not in response.json()  # as with a drain stored before holds
                return has_one_status and response.json()["status"] not in CHECK_STATUSES
        return False

    def remove(self, reason: str = "", detail: str = "", planned: bool | None = None) -> Operation[bool]:
        """Deregister the instance if this is the last worker."""
        is_last = yield from self._leave_workers()
        if not is_last:
            return False
        if self.workers.server and self.lease is not None:
            is_revoked = yield from self._revoke_if_drained(self.lease)
            if is_revoked:
                return True
        gone = yield from super().remove(reason, detail, planned)
        self.workers.close(remove=gone or not self.workers.server)
        return gone

    def _revoke_if_drained(self, lease: str) -> Operation[bool]:
        """Remove a drained instance by revoking its lease, and return whether that happened.

        The server may be about to replace its last worker. Deregistering would end the operator's drain, whereas the
        registry keeps it for the worker that names the lease in the record.
        """
        with contextlib.suppress(Unreachable, ValueError, LookupError, TypeError):
            response = yield Request("GET", f"{self.path}?consistency=strong", timeout_s=LEAVE_TIMEOUT_S)
            if response.status == 404:  # it has expired, and the registry may remember a drain
                return True
            if response.json()["status"] not in CHECK_STATUSES:
                revocation: Response = yield Request("DELETE", path("leases", lease), timeout_s=LEAVE_TIMEOUT_S)
                return revocation.ok
        return False


def _status_to_send(status: str | None, record: Record, is_joining: bool) -> str | None:
    """Return the status for a registration. A worker that joins can only improve the status that the workers set."""
    makes_ready = record.status == "not_ready" and status in _SERVING
    if record.is_draining or makes_ready:
        return status or "ready"
    return None if is_joining else status
