"""The processes of a rollout's providers. Unlike :mod:`.clients`, they send a request only once during an outage."""

import contextlib
import socket
import threading
import time
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from harness.cluster.nodes import HOST
from harness.fleet.clients import BEAT_S, BEAT_TIMEOUT_S, REQUEST_TIMEOUT_S, _consul_service, _native_instance, attempt
from harness.fleet.model import BEATING, CONSUL, LISTENING, TTL_S, Entry, Kind
from harness.fleet.rollout_plan import EUREKA, Change, Provider
from harness.fleet.site import Host
from harness.waiting import eventually

STOP_GRACE_S: Final = 3.0
"""How long a process that is being replaced waits for the response to its deregistration."""


class _Write(NamedTuple):
    method: str
    path: str
    body: object = None  # only a registration has one


class Process:
    """The application and the client of a provider.

    Args:
        log: takes a line for the failure report.
    """

    def __init__(self, provider: Provider, host: Host, log: Callable[[str], None]) -> None:
        self._provider = provider
        self._host = host
        self._log = log
        self._path = f"/api/v1/namespaces/default/services/{provider.service}/instances/{provider.id}"
        if provider.kind == EUREKA:
            self._path = f"/eureka/apps/{provider.service}/{provider.id}"
        self._last: _Write | None = None
        self._listener: socket.socket | None = None
        self._beats: threading.Thread | None = None
        self._stopping = threading.Event()
        self._renewed_s = 0.0  # when the last successful heartbeat was sent

    def change(self, wave: int) -> None:
        """Make the provider's change of a wave."""
        change = self._provider.changes[wave]
        if change is Change.NONE:
            return
        send = self._send_during_outage if wave else self._insist
        self.close()
        if change is Change.STOP:
            send(self._deregistration())
            return
        if change is Change.REPLACE:
            with contextlib.suppress(TimeoutError):
                self._send_during_outage(self._deregistration(), STOP_GRACE_S)

        kind = self._provider.kind
        port = self._provider.port + 100 * wave
        if kind in LISTENING:
            with self._host.inside():  # nothing accepts, so the backlog must hold all probes
                self._listener = socket.create_server((HOST, port), backlog=4096)
        send(self._registration(self._provider.addresses[wave], port))
        if kind in BEATING or kind == EUREKA:
            self._stopping.clear()
            self._beats = threading.Thread(target=self._beat)
            self._beats.start()

    def await_heartbeat(self) -> None:
        """Wait until a heartbeat that is sent from now on has succeeded, if this provider sends any."""
        now = time.monotonic()
        if self._beats is not None:
            eventually(lambda: self._renewed_s > now, 90, f"a heartbeat of {self._provider.id}")

    def repeat(self) -> None:
        """Repeat the last request of the outage until it is answered, if this provider does so."""
        if self._provider.repeats and self._last:
            self._insist(self._last)

    def leave(self) -> None:
        """Deregister and stop."""
        self._insist(self._deregistration())
        self.close()

    def close(self) -> None:
        """Stop the heartbeats and close the port."""
        self._stopping.set()
        if self._beats:
            self._beats.join()
        if self._listener:
            self._listener.close()

    def _insist(self, write: _Write) -> None:
        response = eventually(lambda: attempt(self._host, *write, REQUEST_TIMEOUT_S), 90, f"an answer to {write}")
        assert response is not None
        self._log(f"{self._describe(write)}: {response.status}")
        was_gone = response.status == 404 and write.body is None
        assert response.status < 300 or was_gone, f"{write}: {response}"

    def _send_during_outage(self, write: _Write, timeout_s: float = REQUEST_TIMEOUT_S) -> None:
        self._last = write
        response = self._host.request(*write, timeout_s=timeout_s)
        self._log(f"{self._describe(write)}: {response.status}")
        assert response.status in self._statuses_during_outage(write), f"{write}: {response}"

    def _statuses_during_outage(self, write: _Write) -> tuple[int, ...]:
        if self._provider.kind in CONSUL:
            return (200,)
        if self._provider.kind is Kind.PERMANENT:
            return 503, 504
        return (504,)  # a 503 would promise that nothing is delivered

    def _describe(self, write: _Write) -> str:
        return f"{'register' if write.body else 'deregister'} {self._provider.id}"

    def _registration(self, address: str, port: int) -> _Write:
        provider = self._provider
        if provider.kind == EUREKA:
            return _Write("POST", f"/eureka/apps/{provider.service}", _eureka_instance(provider, address, port))
        entry = Entry(provider.id, Kind(provider.kind), provider.host, provider.service, address, port)
        if provider.kind in CONSUL:
            return _Write("PUT", "/v1/agent/service/register", _consul_service(entry))
        return _Write("PUT", self._path, _native_instance(entry))

    def _deregistration(self) -> _Write:
        if self._provider.kind in CONSUL:
            return _Write("PUT", f"/v1/agent/service/deregister/{self._provider.id}")
        return _Write("DELETE", self._path)

    def _beat(self) -> None:
        provider = self._provider
        paths = {EUREKA: self._path, Kind.HEARTBEAT: f"{self._path}/heartbeat"}
        path = paths.get(provider.kind, f"/v1/agent/check/pass/service:{provider.id}")
        last_status = 200
        due = time.monotonic()
        while not self._stopping.wait(due - time.monotonic()):
            sent_s = time.monotonic()
            due = sent_s + BEAT_S
            response = attempt(self._host, "PUT", path, timeout_s=BEAT_TIMEOUT_S)
            if response and response.status < 300:
                self._renewed_s = sent_s
            if response and response.status != last_status:
                last_status = response.status
                self._log(f"heartbeats of {provider.id} get {last_status}")


def _eureka_instance(provider: Provider, address: str, port: int) -> dict[str, Any]:
    instance = {
        "instanceId": provider.id,
        "app": provider.service.upper(),
        "hostName": address,
        "ipAddr": address,
        "status": "UP",
        "port": {"$": port, "@enabled": "true"},
        "dataCenterInfo": {"name": "MyOwn"},
        "leaseInfo": {"renewalIntervalInSecs": TTL_S // 2, "durationInSecs": TTL_S},
    }
    return {"instance": instance}
