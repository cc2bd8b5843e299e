"""The API of a container engine over its Unix socket: requests, and a listener that notes when events came.

Synchronous and plain on purpose: it is the test's own view of the engine, independent of the client that is tested.
Docker and Podman speak the same version here (1.41); what only Podman knows lies under ``/libpod``.
"""

from __future__ import annotations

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

from harness.cluster.nodes import eventually

VERSION: Final = "/v1.41"
TIMEOUT_S: Final = 60.0


class EngineError(OSError):
    """The engine refused: the status of its answer and what it said."""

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
    """One event: when it came here, seconds of :func:`time.time`, and the object that the engine sent."""

    received_at: float
    body: dict[str, Any]

    @property
    def action(self) -> str:
        """``start``, ``die``, …; ``health_status: unhealthy`` in one word with Docker."""
        return str(self.body.get("Action", ""))

    @property
    def name(self) -> str:
        """Of the container."""
        return str(self.body.get("Actor", {}).get("Attributes", {}).get("name", ""))

    @property
    def emitted_at(self) -> float:
        """By the engine's own account, seconds of the wall clock."""
        return int(self.body["timeNano"]) / 1e9


class EventListener:
    """Notes the events of containers from when it is made until :meth:`close`; the engine may die meanwhile."""

    def __init__(self, path: Path) -> None:
        self.events: list[Event] = []
        filters = urlencode({"filters": json.dumps({"type": ["container"]})})
        self._connection = _Connection(path, None)
        self._connection.request("GET", f"{VERSION}/events?{filters}")
        self._socket = self._connection.sock
        self._response = self._connection.getresponse()  # from now on the engine listens for us
        self._thread = threading.Thread(target=self._listen, daemon=True)
        self._thread.start()

    def _listen(self) -> None:
        with contextlib.suppress(OSError, http.client.HTTPException, ValueError, AttributeError):
            while line := self._response.readline():
                self.events.append(Event(time.time(), json.loads(line)))

    def wait(self, action: str, name: str, after: float = 0.0) -> Event:
        """The first event ``action`` of a container that came after a moment, waited for."""

        def found() -> list[Event]:
            return [e for e in list(self.events) if e.action == action and e.name == name and e.received_at >= after]

        return eventually(found, TIMEOUT_S, f"event {action} of {name}")[0]

    def close(self) -> None:
        """Stop listening."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._thread.join(TIMEOUT_S)
        self._connection.close()


class EngineApi:
    """Requests to one engine."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def call(self, method: str, path: str, body: object = None, timeout_s: float = TIMEOUT_S, **query: object) -> Any:
        """One request; the answer's JSON, or None where it has none.

        Args:
            method: of HTTP.
            path: without the version.
            body: bytes, or something to send as JSON.
            timeout_s: for each step of the exchange, seconds.
            query: parameters; None is left out, lists and objects become JSON.

        Raises:
            EngineError: the engine refused.
            OSError: there is no engine, or it does not answer in time.
        """
        text = self.text(method, path, body, timeout_s, **query)
        with contextlib.suppress(ValueError):
            return json.loads(text)
        return None

    def text(self, method: str, path: str, body: object = None, timeout_s: float = TIMEOUT_S, **query: object) -> str:
        """The same for an answer that is no JSON."""
        words = {name: _query_value(value) for name, value in query.items() if value is not None}
        connection = _Connection(self.path, timeout_s)
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        kind = "application/x-tar" if isinstance(body, bytes) else "application/json"
        try:
            connection.request(method, f"{VERSION}{path}?{urlencode(words)}", data, {"Content-Type": kind})
            answer = connection.getresponse()
            said = answer.read().decode(errors="replace")
        except http.client.HTTPException as error:
            raise OSError(f"the engine did not answer: {error!r}") from error
        finally:
            connection.close()
        if answer.status >= 400:
            raise EngineError(answer.status, said)
        return said

    def ping(self) -> bool:
        """Whether the engine answers a ping."""
        with contextlib.suppress(OSError):
            self.call("GET", "/_ping", timeout_s=5)
            return True
        return False

    @contextlib.contextmanager
    def listening(self) -> Iterator[EventListener]:
        """Note the events of containers for the length of a block."""
        listener = EventListener(self.path)
        try:
            yield listener
        finally:
            listener.close()


def _query_value(value: object) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    return json.dumps(value) if isinstance(value, list | dict) else str(value)
