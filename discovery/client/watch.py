"""A watch with failover: if a server fails, the next one resumes after the last revision that was fully received."""

import contextlib
import http.client
import time
from collections.abc import Mapping
from typing import Final

from discovery.base.retry.backoff import retry_delay_s
from discovery.client.http import FAILOVER_STATUSES, Client, Response, Unreachable
from discovery.client.problem import format_problem
from discovery.client.protocol import COMMITTED
from discovery.client.watch_cursor import Batch, BatchHandler, WatchCursor

READ_TIMEOUT_S: Final = 40.0  # a node sends a progress message every 15 s
RETRY_S_MAX: Final = 5.0
_WITH_VIEW: Final = {"X-Registry-View": "on"}


class WatchRejected(Exception):
    """A server rejected the watch with an error that a retry will not fix."""

    def __init__(self, response: Response) -> None:
        super().__init__(response.status)
        self.response = response


class _HandlerError(Exception):
    """Wraps an OSError from ``on_batch``, so that it is not mistaken for a connection error."""

    def __init__(self, error: OSError) -> None:
        super().__init__(error)
        self.error = error


class Watch:
    """A resumable watch. It delivers changes in *batches*: all changes of one revision.

    Args:
        query: the API query parameters that select what to watch.
        since: the revision to resume after, or ``None`` to start with the current state.
        on_batch: receives each complete batch as pairs of raw line and parsed object. Messages of the kinds ``synced``
            and ``progress`` are included.
        follows_view: also deliver the changes that only the client's host knows. Each new stream repeats them.
    """

    def __init__(
        self,
        client: Client,
        query: Mapping[str, object],
        since: int | None,
        on_batch: BatchHandler,
        *,
        follows_view: bool = False,
    ) -> None:
        self._headers = _WITH_VIEW if follows_view else COMMITTED
        self._cursor = WatchCursor(query, since, self._deliver)
        self._client = client
        self._on_batch = on_batch
        self._received = False

    def run(self) -> None:
        """Watch until an exception is raised.

        Raises:
            Unreachable: no server responded in the first round of attempts.
            WatchRejected: the request is invalid, or its revision has been compacted.
            OSError: raised by ``on_batch``, for example after a broken pipe or on a full disk.
        """
        ever_connected = False
        failures = 0
        while True:
            try:
                self._attempt()
                ever_connected = True
                failures = 0
            except Unreachable:
                if not ever_connected:
                    raise
                failures += 1
                time.sleep(retry_delay_s(failures, RETRY_S_MAX))

    def _attempt(self) -> None:
        """Read a stream from the first server that delivers a batch. Raises like :meth:`run`."""
        self._received = False
        try:
            with self._client as client:
                response = client.send("GET", self._cursor.path, headers=self._headers, read_body=self._read_stream)
        except _HandlerError as wrapper:
            raise wrapper.error from None
        if response.status in FAILOVER_STATUSES:
            raise Unreachable(format_problem(response))
        if not response.ok:
            raise WatchRejected(response)

    def _read_stream(self, response: http.client.HTTPResponse) -> bytes:
        """Deliver each batch once it is complete. Until there is one, the client may repeat the request elsewhere."""
        self._cursor.start(response.headers.get("X-Registry-History"))
        self._client.set_read_timeout(READ_TIMEOUT_S)
        opened_at = time.monotonic()
        with response, contextlib.suppress(OSError, http.client.HTTPException):
            for line in response:
                if not self._cursor.feed(line):
                    break
                if self._received and self._client.server_list.should_reconnect(opened_at):
                    break
        if not self._received:
            raise OSError("the stream ended")
        return b""

    def _deliver(self, batch: Batch) -> None:
        self._received = True
        try:
            self._on_batch(batch)
        except OSError as error:
            raise _HandlerError(error) from error
