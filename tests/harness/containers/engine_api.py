"""A synchronous client for a container engine's API, and a listener that timestamps its events.

It is deliberately independent of the client under test. Docker and Podman both serve API version 1.41. Podman-only
endpoints are under ``/libpod``.
"""

import contextlib
import http.client
import json
import socket
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlencode

from harness.waiting import eventually

VERSION: Final = "/v1.41"
TIMEOUT_S: Final = 60.0


class EngineError(OSError):
    """The engine returned an error status."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(f"{status}: {text.strip()}")
        self.status = status


class _Connection(http.client.HTTPConnection):
    def __init__(self, path: Path, timeout_s: float | None) -> None:
        super().__init__("engine", timeout=timeout_s)
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(self.timeout)
        self.sock.connect(str(self._path))


@dataclass(frozen=True)
class Event:
    """An engine event, with the :func:`time.time` at which it was received."""

    received_at: float
    body: dict[str, Any]

    @property
    def action(self) -> str:
        """The action, such as ``start`` or ``die``. Docker appends details: ``health_status: unhealthy``."""
        return str(self.body.get("Action", ""))

    @property
    def name(self) -> str:
        """The container's name."""
        return str(self.body.get("Actor", {}).get("Attributes", {}).get("name", ""))

    @property
    def emitted_at(self) -> float:
        """The event's Unix timestamp according to the engine."""
        return int(self.body["timeNano"]) / 1e9


class EventListener:
    """A recorder of container events, from its creation until :meth:`close`. It tolerates the engine exiting."""

    def __init__(self, path: Path) -> None:
        self.events: list[Event] = []
        filters = urlencode({"filters": json.dumps({"type": ["container"]})})
        self._connection = _Connection(path, None)
        self._connection.request("GET", f"{VERSION}/events?{filters}")
        self._socket = self._connection.sock
        self._response = self._connection.getresponse()  # the subscription is now active
        self._thread = threading.Thread(target=self._listen, daemon=True)
        self._thread.start()

    def _listen(self) -> None:
        with contextlib.suppress(OSError, http.client.HTTPException, ValueError, AttributeError):
            while line := self._response.readline():
                self.events.append(Event(time.time(), json.loads(line)))

    def wait(self, action: str, name: str, after: float = 0.0) -> Event:
        """Wait for the first ``action`` event of a container received at or after ``after``, and return it."""

        def matches() -> list[Event]:
            return [e for e in list(self.events) if e.action == action and e.name == name and e.received_at >= after]

        return eventually(matches, TIMEOUT_S, f"event {action} of {name}")[0]

    def close(self) -> None:
        """Stop listening."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._thread.join(TIMEOUT_S)
        self._connection.close()


class EngineApi:
    """A client for one engine's API."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def call(self, method: str, path: str, body: object = None, timeout_s: float = TIMEOUT_S, **query: object) -> Any:
        """Send a request and return the JSON response, or None if the body is not JSON.

        Args:
            method: the HTTP method.
            path: the path without the version prefix.
            body: bytes, or a value to send as JSON.
            timeout_s: the timeout of each socket operation.
            query: the query parameters. None is omitted; lists and dicts are encoded as JSON.

        Raises:
            EngineError: the engine returned an error status.
            OSError: the engine is not running or timed out.
        """
        text = self.text(method, path, body, timeout_s, **query)
        with contextlib.suppress(ValueError):
            return json.loads(text)
        return None

    def text(self, method: str, path: str, body: object = None, timeout_s: float = TIMEOUT_S, **query: object) -> str:
        """Like :meth:`call`, but return the body as text."""
        parameters = {name: _query_value(value) for name, value in query.items() if value is not None}
        connection = _Connection(self.path, timeout_s)
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        content_type = "application/x-tar" if isinstance(body, bytes) else "application/json"
        try:
            connection.request(method, f"{VERSION}{path}?{urlencode(parameters)}", data, {"Content-Type": content_type})
            response = connection.getresponse()
            response_text = response.read().decode(errors="replace")
        except http.client.HTTPException as error:
            raise OSError(f"no valid response from the engine: {error!r}") from error
        finally:
            connection.close()
        if response.status >= 400:
            raise EngineError(response.status, response_text)
        return response_text

    def ping(self) -> bool:
        """Return whether the engine responds to a ping."""
        with contextlib.suppress(OSError):
            self.call("GET", "/_ping", timeout_s=5)
            return True
        return False

    @contextlib.contextmanager
    def listening(self) -> Iterator[EventListener]:
        """Record container events for the duration of the block."""
        listener = EventListener(self.path)
        try:
            yield listener
        finally:
            listener.close()


def _query_value(value: object) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    return json.dumps(value) if isinstance(value, list | dict) else str(value)
