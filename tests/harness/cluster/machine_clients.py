"""Programs on a machine of :mod:`harness.cluster.setup_hosts` that use the HTTP API of its own daemon."""

import contextlib
import http.client
import json
import ssl
import threading
from collections.abc import Iterator
from typing import Any, Final

from harness.cluster.hosts import in_namespace
from harness.cluster.nodes import bearer
from harness.cluster.setup_hosts import Machine

_PORT: Final = 8500
_TIMEOUT_S: Final = 30.0
_NEW_CONNECTION_TIMEOUT_S: Final = 2.0


class LocalApi:
    """The API of a machine. A node serves it with TLS, and an edge without, on loopback."""

    def __init__(self, machine: Machine, token: str, *, is_edge: bool) -> None:
        self._machine = machine
        self._headers = bearer(token)
        self._tls = None if is_edge else ssl.create_default_context(cafile=machine.folder / "etc/discovery/ca.pem")

    def _connection(self, timeout_s: float) -> http.client.HTTPConnection:
        if self._tls is None:
            return http.client.HTTPConnection("127.0.0.1", _PORT, timeout=timeout_s)
        return http.client.HTTPSConnection(self._machine.address, _PORT, timeout=timeout_s, context=self._tls)

    def _send(self, connection: http.client.HTTPConnection, method: str, path: str, body: object = None) -> Any:
        with in_namespace(self._machine.network.names[self._machine.number]):
            connection.request(method, f"/api/v1/{path}", None if body is None else json.dumps(body), self._headers)
        response = connection.getresponse()
        content = response.read()
        if response.status >= 300:
            raise http.client.HTTPException(f"{method} {path}: {response.status} {content!r}")
        return json.loads(content or "null")

    def request(self, method: str, path: str, body: object = None) -> Any:
        """Return the JSON of a response. Raises OSError or HTTPException, also for an error status."""
        with contextlib.closing(self._connection(_TIMEOUT_S)) as connection:
            return self._send(connection, method, path, body)

    @contextlib.contextmanager
    def instance(self, service: str, id: str, ttl_s: int, *, keeps_connection: bool) -> Iterator[None]:
        """Register an instance for the block, and send a heartbeat every second. It never registers again.

        A library keeps its connection, and a script with curl opens one for each heartbeat.
        """
        path = f"namespaces/default/services/{service}/instances/{id}"
        connection = self._connection(_TIMEOUT_S if keeps_connection else _NEW_CONNECTION_TIMEOUT_S)
        stop = threading.Event()

        def keep_sending() -> None:
            while not stop.wait(1):
                try:
                    self._send(connection, "PUT", f"{path}/heartbeat")
                except http.client.HTTPException as error:
                    print(f"{id}: {error}")  # pytest shows it after a failure
                except OSError as error:
                    print(f"{id}: {error!r}")
                    connection.close()
                if not keeps_connection:
                    connection.close()

        self.request("PUT", path, {"address": self._machine.address, "ttl": ttl_s})
        if keeps_connection:
            self._send(connection, "PUT", f"{path}/heartbeat")
        thread = threading.Thread(target=keep_sending)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()
            connection.close()
            with contextlib.suppress(http.client.HTTPException):  # it may have expired
                self.request("DELETE", path)
