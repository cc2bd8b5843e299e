"""A watch over servers in turn: when one breaks off, the next goes on after the last whole group."""

from __future__ import annotations

import http.client
import json
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from discovery.client.http import API, DEFAULT_SERVER, FAILOVER_STATUSES, Connection, Response, Unreachable, with_query

READ_TIMEOUT_S: Final = 40.0  # a node says something every 15 s
RETRY_S_MIN: Final = 0.2
RETRY_S_MAX: Final = 5.0

GroupHandler = Callable[[Sequence[tuple[bytes, Mapping[str, Any]]]], object]


class WatchRejected(Exception):
    """A server refused the watch for good; ``answer`` says why."""

    def __init__(self, answer: Response) -> None:
        super().__init__(answer.status)
        self.response = answer


class _HandlerError(Exception):
    """``show`` failed: a fault of our own output, which must not pass for one of the server."""

    def __init__(self, problem: OSError) -> None:
        super().__init__(problem)
        self.error = problem


class Watch:
    """A watch.

    Args:
        query: what is watched, as the API takes it.
        since: the revision to go on from; ``None``: begin with the present state.
        show: is given each whole group, line and object; also ``synced`` and ``progress``.
        pause: waits so many seconds.

    Attributes:
        since: where it stands.
    """

    def __init__(
        self,
        servers: Sequence[str],
        token: str,
        query: Mapping[str, object],
        since: int | None,
        on_group: GroupHandler,
        sleep: Callable[[float], object] = time.sleep,
    ) -> None:
        self.since = since
        self._connections = [Connection(url) for url in servers or (DEFAULT_SERVER,)]
        self._headers = {"Authorization": f"Bearer {token}"} if token else {}
        self._query = dict(query)
        self._history: str | None = None
        self._on_group = on_group
        self._sleep = sleep
        self._received = False

    def run(self) -> None:
        """Go on for ever.

        Raises:
            Unreachable: no server answered, from the beginning on.
            Refused: the request is wrong, or what it goes on from is compacted.
            OSError: of ``show``, whose reader has gone, or whose disk is full.
        """
        ever, pause_s = False, RETRY_S_MIN
        while True:
            reasons = []
            self._received = False
            for connection in list(self._connections):
                reasons.append(f"{connection.url}: {self._attempt(connection)}")
                if self._received:
                    self._connections.append(self._connections.pop(0))
                    break
            ever |= self._received
            if not ever:
                raise Unreachable("no server answered\n" + "\n".join(f"  {reason}" for reason in reasons))
            pause_s = RETRY_S_MIN if self._received else min(pause_s * 2, RETRY_S_MAX)
            if not self._received:
                self._sleep(pause_s)

    def _attempt(self, connection: Connection) -> str:
        """Follow one server until it breaks off; why it did."""
        where = with_query(f"{API}watch", {**self._query, "since": self.since, "history": self._history})
        try:
            answer = connection.request("GET", where, None, self._headers, READ_TIMEOUT_S, self._read_stream)
        except (OSError, http.client.HTTPException) as problem:
            return str(problem) or type(problem).__name__
        except _HandlerError as unshown:
            raise unshown.error from None
        finally:
            connection.close()
        if not answer.ok and answer.status not in FAILOVER_STATUSES:
            raise WatchRejected(answer)
        return "broke off" if answer.ok else _describe_error(answer)

    def _read_stream(self, response: http.client.HTTPResponse) -> bytes:
        """Read objects for as long as they come; a group is shown once it is whole."""
        history = response.headers.get("X-Registry-History")
        group: list[tuple[bytes, Mapping[str, Any]]] = []
        for line in response:
            if not line.endswith(b"\n"):
                break
            told = json.loads(line)
            if told["kind"] == "end":
                break
            group.append((line, told))
            if not told.get("more"):
                self._received = True
                self._history = history
                self.since = told["revision"]
                self._deliver(group)
                group = []
        return b""

    def _deliver(self, group: Sequence[tuple[bytes, Mapping[str, Any]]]) -> None:
        try:
            self._on_group(group)
        except OSError as problem:
            raise _HandlerError(problem) from problem


def _describe_error(answer: Response) -> str:
    """Why a server cannot serve the watch now."""
    try:
        return f"answered {answer.status}: {answer.json()['detail']}"
    except (ValueError, KeyError, TypeError):
        return f"answered {answer.status}"
