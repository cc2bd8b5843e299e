"""A watch with failover: if a server fails, the next one resumes after the last revision that was fully received."""

from __future__ import annotations

import http.client
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from discovery.client.http import DEFAULT_SERVER, FAILOVER_STATUSES, Connection, Response, Unreachable
from discovery.client.watch_cursor import Group, GroupHandler, WatchCursor
from discovery.security import client_tls

READ_TIMEOUT_S: Final = 40.0  # a node sends a progress message every 15 s
RETRY_S_MIN: Final = 0.2
RETRY_S_MAX: Final = 5.0


class WatchRejected(Exception):
    """A server rejected the watch with an error that a retry will not fix."""

    def __init__(self, response: Response) -> None:
        super().__init__(response.status)
        self.response = response


class _HandlerError(Exception):
    """Wraps an OSError from ``on_group``, so that it is not mistaken for a connection error."""

    def __init__(self, error: OSError) -> None:
        super().__init__(error)
        self.error = error


class Watch:
    """A resumable watch. It delivers changes in *groups*: all changes of one revision.

    Args:
        query: the API query parameters that select what to watch.
        since: the revision to resume after, or ``None`` to start with the current state.
        on_group: receives each complete group as pairs of raw line and parsed object. Messages of the kinds ``synced``
            and ``progress`` are included.
        sleep: waits for a number of seconds.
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
        self._cursor = WatchCursor(query, since, self._deliver)
        self._connections = [Connection(url) for url in servers or (DEFAULT_SERVER,)]
        self._headers = {"Authorization": f"Bearer {token}"} if token else {}
        self._on_group = on_group
        self._sleep = sleep
        self._received = False

    @property
    def since(self) -> int | None:
        """The revision of the last complete group."""
        return self._cursor.since

    def run(self) -> None:
        """Watch until an exception is raised.

        Raises:
            Unreachable: no server responded in the first round of attempts.
            WatchRejected: the request is invalid, or its revision has been compacted.
            OSError: raised by ``on_group``, for example after a broken pipe or on a full disk.
        """
        ever_connected, delay_s = False, RETRY_S_MIN
        while True:
            reasons = []
            self._received = False
            for connection in list(self._connections):
                reasons.append(f"{connection.url}: {self._attempt(connection)}")
                if self._received:
                    self._connections.append(self._connections.pop(0))
                    break
            ever_connected |= self._received
            if not ever_connected:
                raise Unreachable("no server answered\n" + "\n".join(f"  {reason}" for reason in reasons))
            delay_s = RETRY_S_MIN if self._received else min(delay_s * 2, RETRY_S_MAX)
            if not self._received:
                self._sleep(delay_s)

    def _attempt(self, connection: Connection) -> str:
        """Watch one server until the stream ends, and return the reason."""
        path = self._cursor.path
        try:
            response = connection.request("GET", path, None, self._headers, READ_TIMEOUT_S, self._read_stream)
        except (OSError, http.client.HTTPException) as error:
            return client_tls.describe_error(error)
        except _HandlerError as wrapper:
            raise wrapper.error from None
        finally:
            connection.close()
        if not response.ok and response.status not in FAILOVER_STATUSES:
            raise WatchRejected(response)
        return "the stream ended" if response.ok else _describe_error(response)

    def _read_stream(self, response: http.client.HTTPResponse) -> bytes:
        """Read the stream and deliver each group once it is complete."""
        self._cursor.start(response.headers.get("X-Registry-History"))
        for line in response:
            if not self._cursor.feed(line):
                break
        return b""

    def _deliver(self, group: Group) -> None:
        self._received = True
        try:
            self._on_group(group)
        except OSError as error:
            raise _HandlerError(error) from error


def _describe_error(response: Response) -> str:
    """Describe an error response."""
    try:
        return f"status {response.status}: {response.json()['detail']}"
    except (ValueError, KeyError, TypeError):
        return f"status {response.status}"
