"""A watch over servers in turn: when one breaks off, the next goes on after the last whole group."""

from __future__ import annotations

import http.client
import json
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from discovery.client.http import API, DEFAULT_SERVER, PASS_ON, Answer, Connection, Unreachable, with_query

SILENT_S_MAX: Final = 40.0  # a node says something every 15 s
PAUSE_S: Final = 0.2
PAUSE_S_MAX: Final = 5.0

Show = Callable[[Sequence[tuple[bytes, Mapping[str, Any]]]], object]


class Refused(Exception):
    """A server refused the watch for good; ``answer`` says why."""

    def __init__(self, answer: Answer) -> None:
        super().__init__(answer.status)
        self.answer = answer


class _Unshown(Exception):
    """``show`` failed: a fault of our own output, which must not pass for one of the server."""

    def __init__(self, problem: OSError) -> None:
        super().__init__(problem)
        self.problem = problem


class Follow:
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
        show: Show,
        pause: Callable[[float], object] = time.sleep,
    ) -> None:
        self.since = since
        self._connections = [Connection(url) for url in servers or (DEFAULT_SERVER,)]
        self._headers = {"Authorization": f"Bearer {token}"} if token else {}
        self._query = dict(query)
        self._history: str | None = None
        self._show = show
        self._pause = pause
        self._heard = False

    def run(self) -> None:
        """Go on for ever.

        Raises:
            Unreachable: no server answered, from the beginning on.
            Refused: the request is wrong, or what it goes on from is compacted.
            OSError: of ``show``, whose reader has gone, or whose disk is full.
        """
        ever, pause_s = False, PAUSE_S
        while True:
            reasons = []
            self._heard = False
            for connection in list(self._connections):
                reasons.append(f"{connection.url}: {self._attempt(connection)}")
                if self._heard:
                    self._connections.append(self._connections.pop(0))
                    break
            ever |= self._heard
            if not ever:
                raise Unreachable("no server answered\n" + "\n".join(f"  {reason}" for reason in reasons))
            pause_s = PAUSE_S if self._heard else min(pause_s * 2, PAUSE_S_MAX)
            if not self._heard:
                self._pause(pause_s)

    def _attempt(self, connection: Connection) -> str:
        """Follow one server until it breaks off; why it did."""
        where = with_query(f"{API}watch", {**self._query, "since": self.since, "history": self._history})
        try:
            answer = connection.request("GET", where, None, self._headers, SILENT_S_MAX, self._take)
        except (OSError, http.client.HTTPException) as problem:
            return str(problem) or type(problem).__name__
        except _Unshown as unshown:
            raise unshown.problem from None
        finally:
            connection.close()
        if not answer.ok and answer.status not in PASS_ON:
            raise Refused(answer)
        return "broke off" if answer.ok else _refusal(answer)

    def _take(self, response: http.client.HTTPResponse) -> bytes:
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
                self._heard = True
                self._history = history
                self.since = told["revision"]
                self._pass_on(group)
                group = []
        return b""

    def _pass_on(self, group: Sequence[tuple[bytes, Mapping[str, Any]]]) -> None:
        try:
            self._show(group)
        except OSError as problem:
            raise _Unshown(problem) from problem


def _refusal(answer: Answer) -> str:
    """Why a server cannot serve the watch now."""
    try:
        return f"answered {answer.status}: {answer.json()['detail']}"
    except (ValueError, KeyError, TypeError):
        return f"answered {answer.status}"
