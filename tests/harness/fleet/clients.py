"""The application of one entry, and the requests of its client and of operators.

A client is dumb: it repeats a request until it gets an answer, and never registers again by itself.
"""

import http.client
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, Final

from harness.cluster.nodes import HOST, HttpResponse
from harness.fleet.model import BEATING, CONSUL, LISTENING, OPERATOR, REPORTING, TTL_S, Action, Entry, Kind
from harness.fleet.plan import Operation
from harness.fleet.site import Host

BEAT_S: Final = 1.5
BEAT_TIMEOUT_S: Final = 3.0
RETRY_S: Final = 0.3
REQUEST_TIMEOUT_S: Final = 30.0
_STATUSES: Final = {Action.DRAIN: "draining", Action.MAINTAIN: "maintenance", Action.RELEASE: "ready"}


def attempt(
    host: Host, method: str, path: str, body: object = None, timeout_s: float = 5.0, token: str = ""
) -> HttpResponse | None:
    """Send a request to the host's agent, by default as an application.

    Return ``None`` after a server error or without a response.
    """
    try:
        response = host.request(method, path, body, timeout_s=timeout_s, token=token or host.agent.token)
    except OSError, http.client.HTTPException:
        return None
    return response if response.status < 500 else None


class Client:
    """The application of an entry. It performs operations in order, and records them in the entry.

    Args:
        guard: the lock of the model.
        log: takes a line for the failure report.
    """

    def __init__(
        self, entry: Entry, hosts: Mapping[str, Host], guard: threading.RLock, log: Callable[[str], None]
    ) -> None:
        self.entry = entry
        self.lease = ""
        self.healing = False
        self._hosts, self._host, self._guard, self._log = hosts, hosts[entry.host], guard, log
        self._path = f"/api/v1/namespaces/default/services/{entry.service}/instances/{entry.id}"
        self._worker = ThreadPoolExecutor(1)
        self._queue: deque[Future[None]] = deque()
        self._closed = threading.Event()
        self._listener: socket.socket | None = None
        self._beats: tuple[threading.Thread, threading.Event] | None = None

    def submit(self, operation: Operation) -> None:
        """Perform an operation after the earlier ones."""
        self._queue.append(self._worker.submit(self._perform, operation))

    def busy(self) -> bool:
        """Return whether an operation is unfinished. Raises the error of one that has failed."""
        while self._queue and self._queue[0].done():
            self._queue.popleft().result()
        return bool(self._queue)

    def stop_application(self) -> None:
        """Close the port and stop the heartbeats."""
        listener, beats, self._listener, self._beats = self._listener, self._beats, None, None
        if listener:
            listener.close()
        if beats:
            beats[1].set()
            beats[0].join()

    def close(self) -> None:
        """Give up all operations and stop the application."""
        self._closed.set()
        self._worker.shutdown(cancel_futures=True)
        self.stop_application()

    def _perform(self, operation: Operation) -> None:
        action, entry = operation.action, self.entry
        with self._guard:
            entry.begin(action)
        if action in (Action.REGISTER, Action.STOP, Action.FAIL):
            self.stop_application()
        if action in (Action.REGISTER, Action.START):
            self._listen()
        response, attempts = self._request(operation)
        status = response.status if response else 200
        self._log(f"{operation}: {status if response else 'done'}" + f" at attempt {attempts}" * (attempts > 1))
        assert status < 300 or (status == 404 and action is not Action.REGISTER), f"{operation}: {response}"
        if action is Action.DEREGISTER:
            self.stop_application()
        if action in (Action.REGISTER, Action.START):
            self._start_beats()
        with self._guard:
            if self.healing:  # other hosts may still be applying the return of the entry
                entry.may_reappear()
            if status == 404 and action in OPERATOR:  # it has expired or is gone, and a 4xx changes nothing
                entry.pending = None
                entry.unknown |= attempts > 1
            else:
                entry.complete(action, time.monotonic())

    def _request(self, operation: Operation) -> tuple[HttpResponse | None, int]:
        """Send the operation's request, if it has one. Return the response and the number of attempts."""
        entry, action = self.entry, operation.action
        host = self._hosts[operation.via or entry.host]
        match action:
            case Action.REGISTER:
                return self._register()
            case Action.DEREGISTER if entry.kind in CONSUL:
                return self._send(host, "PUT", f"/v1/agent/service/deregister/{entry.id}")
            case Action.REMOVE if operation.consul:
                return self._send(host, "PUT", "/v1/catalog/deregister", {"Node": entry.host, "ServiceID": entry.id})
            case Action.DEREGISTER | Action.REMOVE:
                return self._send(host, "DELETE", self._path)
            case Action.START | Action.FAIL if entry.kind in REPORTING:
                verb = "pass" if action is Action.START else "fail"
                return self._send(host, "PUT", f"/v1/agent/check/{verb}/service:{entry.id}")
            case Action.PAUSE | Action.UNPAUSE:
                enable = str(action is Action.PAUSE).lower()
                return self._send(host, "PUT", f"/v1/agent/service/maintenance/{entry.id}?enable={enable}")
            case Action.DRAIN | Action.MAINTAIN | Action.RELEASE:
                return self._send(host, "PUT", f"{self._path}/status", {"status": _STATUSES[action]})
        return None, 0

    def _send(self, host: Host, method: str, path: str, body: object = None) -> tuple[HttpResponse, int]:
        attempts, token = 1, "" if host is self._host else host.operator_token
        while not (response := attempt(host, method, path, body, REQUEST_TIMEOUT_S, token)):
            if self._closed.wait(RETRY_S):
                raise ConnectionAbortedError("the test has ended")
            attempts += 1
        return response, attempts

    def _register(self) -> tuple[HttpResponse, int]:
        entry = self.entry
        if entry.kind in CONSUL:
            return self._send(self._host, "PUT", "/v1/agent/service/register", _consul_service(entry))
        body = _native_instance(entry)
        if entry.kind is Kind.SHARED:
            body["lease"] = self._send(self._host, "POST", "/api/v1/leases", {"ttl": TTL_S})[0].json()["id"]
        response, attempts = self._send(self._host, "PUT", self._path, body)
        self.lease = (response.json().get("lease") or {}).get("id", "")
        return response, attempts

    def _listen(self) -> None:
        if self.entry.kind in LISTENING and not self._listener:
            with self._host.inside():  # nothing accepts, so the backlog must hold all probes
                self._listener = socket.create_server((HOST, self.entry.port), backlog=4096)

    def _start_beats(self) -> None:
        if self.entry.kind in BEATING and not self._beats:
            stop = threading.Event()
            self._beats = threading.Thread(target=self._beat, args=(stop,)), stop
            self._beats[0].start()

    def _beat(self, stop: threading.Event) -> None:
        entry, last = self.entry, 200
        paths = {Kind.HEARTBEAT: f"{self._path}/heartbeat", Kind.SHARED: f"/api/v1/leases/{self.lease}"}
        path = paths.get(entry.kind, f"/v1/agent/check/pass/service:{entry.id}")
        sent = time.monotonic()
        while not stop.wait(sent + BEAT_S - time.monotonic()):
            previous, sent = sent, time.monotonic()
            if sent - previous > BEAT_S + BEAT_TIMEOUT_S:
                self._log(f"THE TEST STALLED: {entry.id} sent no heartbeat for {sent - previous:.1f} s")
            response = attempt(self._host, "PUT", path, timeout_s=BEAT_TIMEOUT_S)
            if response and response.status != last:
                last = response.status
                self._log(f"heartbeats of {entry.id} get {last}")
            if last == 404 and entry.kind is Kind.SHARED:  # a brief fault may or may not outlast the lease
                with self._guard:
                    entry.lose(time.monotonic())
                return


def _consul_service(entry: Entry) -> dict[str, Any]:
    ttl = {"TTL": f"{TTL_S}s", "Status": "passing"}
    checks: dict[Kind, object] = {
        Kind.TCP: {"TCP": f"{HOST}:{entry.port}", "Interval": "1s", "FailuresBeforeCritical": 3},
        Kind.TTL: ttl,
        Kind.REAPED: {**ttl, "DeregisterCriticalServiceAfter": "4s"},
        Kind.REPORTED: {**ttl, "TTL": "24h"},
    }
    service = {"ID": entry.id, "Name": entry.service, "Address": entry.address, "Port": entry.port}
    return service | ({"Check": checks[entry.kind]} if entry.kind in checks else {})


def _native_instance(entry: Entry) -> dict[str, Any]:
    instance: dict[str, Any] = {"address": entry.address, "port": entry.port}
    if entry.kind in LISTENING:
        instance["checks"] = [{"type": "tcp", "target": HOST, "interval": "1s"}]
    if entry.kind is not Kind.SHARED:
        instance["ttl"] = TTL_S if entry.kind in (Kind.HEARTBEAT, Kind.LEASED) else None
    return instance
