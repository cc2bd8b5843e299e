"""The logic that keeps a cache current with a watch, and the cache of keys. Free of I/O.

A watch does not report that its node has lost the leader, but the headers of a new watch do. A cache therefore
resumes a quiet watch every few seconds. That also detects a server that hangs. It also resumes a busy watch in
order to return to a preferred server.

While no server has a leader, the agent of the client's host still knows what starts and stops there. The cache then
*listens* to that agent instead of pausing between its rounds of attempts.
"""

import abc
import copy
import logging
import math
from collections.abc import Callable, Mapping
from typing import Final, Self

from discovery.base import limits
from discovery.base.retry import server_list
from discovery.base.retry.backoff import RETRY_S_MAX, retry_delay_s
from discovery.client import errors
from discovery.client.operations import SERVER_TIMEOUT_S, KeyValue, Operations
from discovery.client.protocol import Operation, Response, Sleep, Stream, Unreachable
from discovery.client.watch_cursor import Batch, WatchCursor, is_progress

logger: Final = logging.getLogger("discovery.client")

QUIET_S: Final = 10.0
WARN_AFTER_S: Final = QUIET_S + limits.STALE_AFTER_S  # a quiet cache is confirmed only every QUIET_S


class WatchState(abc.ABC):
    """A copy of what one watch reports. Only :meth:`follow` changes it; any thread may read it.

    Args:
        subject: names the contents in an error.
        on_loaded: called when the first state has arrived, or when the first watch is rejected.
        on_change: called after each change, and whenever a server confirms the copy.

    Attributes:
        loaded: whether a complete state has arrived.
        connected: whether the cache follows a node that is in contact with the leader.
        error: the reason why it does not.
        failed_at: the time of the last error.
    """

    _cursor: WatchCursor

    _request_headers: Mapping[str, str] = {}

    def __init__(
        self, operations: Operations, subject: str, on_loaded: Callable[[], object], on_change: Callable[[], object]
    ) -> None:
        self.subject = subject
        self.loaded = False
        self.connected = False
        self.error: errors.DiscoveryError | None = None
        self.failed_at = -math.inf
        self._operations = operations
        self._on_loaded = on_loaded
        self._on_change = on_change
        self._confirmed_at = -math.inf
        self._node_staleness_s = 0.0
        self._opened_at = self._opened_late_at = -math.inf
        self._opening_since = math.inf  # the start of the attempt that has no stream yet
        self._revision = 0  # of the published state
        self._view_agent: str | None = None  # whose view of its host that state is, if any
        self._stream_view_agent: str | None = None  # the same for the current stream
        self._listens = False  # the current stream stays open although its agent has no leader
        self._has_warned = False
        self._synced = False  # the current stream has caught up
        self._restart()

    @abc.abstractmethod
    def _restart(self) -> None:
        """Load the state from the start, with a new cursor. The old state is kept until the new one is complete."""

    def _on_stale(self) -> None:  # noqa: B027 -- optional
        """Drop what counts only in a current copy. This is called after each failed attempt while it is stale."""

    def successor(self, on_loaded: Callable[[], object]) -> Self:
        """Return a cache that has the contents of this one until it has loaded its own."""
        state = copy.copy(self)
        state._on_loaded = on_loaded
        state.loaded = False
        state.connected = False
        state.error = None
        state._restart()
        return state

    @property
    def staleness_s(self) -> float:
        """Seconds since the instances were last known to be current."""
        return self._operations.clock() - self._confirmed_at

    def since_outage_s(self) -> float:
        """Return the seconds since an attempt last failed or was slow. A single attempt can outlast a cut."""
        if self._is_opening_late:
            return 0.0
        return self._operations.clock() - max(self.failed_at, self._opened_late_at)

    @property
    def _is_opening_late(self) -> bool:
        return self._operations.clock() - self._opening_since >= limits.STALE_AFTER_S

    @property
    def _node_is_current(self) -> bool:
        return self._node_staleness_s <= limits.STALE_AFTER_S

    def fail(self, reason: str) -> None:
        """Record why :meth:`follow` has ended unexpectedly."""
        self.connected = False
        self.error = errors.DiscoveryError(reason)

    def follow(self, *, warns: bool = False) -> Operation[None]:
        """Follow the service forever. With ``warns``, log when the copy becomes stale or recovers."""
        started = self._operations.clock()
        failures = 0
        while True:
            error = yield from self._watch()
            if error is None:
                failures = 0
            else:
                has_listened = self._listens and self._synced  # that stream took the place of the pause
                failures = 1 if has_listened else failures + 1
                self.failed_at = self._operations.clock()
                self.connected = False
                self.error = error
                if self.staleness_s > limits.STALE_AFTER_S:
                    self._on_stale()
                unconfirmed_s = self.failed_at - max(self._confirmed_at, started)
                if warns and unconfirmed_s > WARN_AFTER_S and not self._has_warned:
                    self._has_warned = True
                    logger.warning("the cache of %s is stale; retrying: %s", self.subject, error)
                if isinstance(error, errors.RequestRejected) and not self.loaded:
                    self._on_loaded()
            yield Sleep(retry_delay_s(max(failures, 1)))

    def _watch(self) -> Operation[errors.DiscoveryError | None]:
        """Read one stream. Return the error if it did not bring the cache up to date."""
        self._synced = False
        self._opening_since = self._operations.clock()
        quiet_s = QUIET_S if self._node_is_current else min(QUIET_S, RETRY_S_MAX)
        try:
            response: Response = yield Stream(
                self._cursor.path, self._on_headers, self._on_line, SERVER_TIMEOUT_S, quiet_s, self._request_headers
            )
        except Unreachable as error:
            return errors.Unavailable(str(error))

        if response.ok:
            if self._synced and self._node_is_current:
                return None
            self._operations.servers.failed(response.server)
            if not self._node_is_current:
                return errors.Unavailable(f"{response.server} has no contact with a leader")
            return errors.Unavailable(f"the watch at {response.server} ended early")

        rejection = errors.rejection(response, self._operations.token_note)
        if response.status == 410:  # the revision was compacted, or a restore has started a new history
            self._restart()
        elif not errors.is_temporary(response):
            return rejection
        return errors.Unavailable(str(rejection))

    def _on_headers(self, headers: Mapping[str, str]) -> bool:
        """Start a stream, and return whether to read it."""
        was_stale = not self._node_is_current
        self._node_staleness_s = server_list.staleness_s(headers)
        self._opened_at = self._operations.clock()
        if self._is_opening_late:
            self._opened_late_at = self._opened_at
        self._opening_since = math.inf
        self._cursor.start(headers.get("x-registry-history"))

        node = headers.get("x-registry-node", "")
        edition = headers.get("x-registry-view")  # only the agent of this host sends it
        has_view = edition not in (None, "0")
        self._stream_view_agent = node if has_view else None
        self._listens = False
        if self._node_is_current or not self.loaded:  # an old state is better than none
            return True

        # The server has no leader. Read on only if it is this host's agent, and is not behind the cache.
        revision = headers.get("x-registry-revision", "")
        is_as_recent = revision.isdecimal() and int(revision) >= self._revision
        is_own_agent = has_view or (edition is not None and self._view_agent in (None, node))
        if not (is_as_recent and is_own_agent):
            return False
        servers = self._operations.servers
        working = [url for url in servers.regular if not servers.has_failed(url)]  # includes this one
        self._listens = was_stale and len(working) <= 1
        return self._listens or has_view or self._view_agent is not None

    def _on_line(self, line: bytes) -> bool:
        cursor = self._cursor
        stays = self._listens and not self._synced  # a later change means that the agent has a leader again
        try:
            if not cursor.feed(line):
                return False
            if cursor is not self._cursor:  # the line has caused a restart
                return False
            if stays or not self._synced:
                return True
            return not self._should_resume()
        except ValueError, LookupError, TypeError, AttributeError:  # the cursor may have passed a change
            self._synced = False
            self._restart()
            return False

    def _should_resume(self) -> bool:
        """Return whether to end a stream that has caught up, so that the next one can start at another server."""
        return not self._node_is_current or self._operations.servers.should_reconnect(self._opened_at)

    def _confirm(self) -> None:
        """Note that the published state is that of the server."""
        self._revision = self._cursor.since or 0
        self._view_agent = self._stream_view_agent
        self._confirmed_at = max(self._confirmed_at, self._operations.clock() - self._node_staleness_s)
        if self._node_is_current:
            self.connected = True
            self.error = None
            if self._has_warned:
                self._has_warned = False
                logger.info("the cache of %s is current again", self.subject)
        self._on_change()
        if not self.loaded:
            self.loaded = True
            self._on_loaded()


class KeyState(WatchState):
    """The keys with one prefix. ``current`` is the last complete state, in the order of the keys."""

    def __init__(
        self, operations: Operations, prefix: str, on_loaded: Callable[[], object], on_change: Callable[[], object]
    ) -> None:
        self.current: Mapping[str, KeyValue] = {}
        self._prefix = prefix
        super().__init__(operations, f"the keys with the prefix {prefix!r}", on_loaded, on_change)

    def _restart(self) -> None:
        self._items: dict[str, KeyValue] = {}
        self._cursor = WatchCursor({"key_prefix": self._prefix}, None, self._on_batch)

    def _on_batch(self, batch: Batch) -> None:
        for _, message in batch:
            if message["kind"] == "synced":
                self._synced = True
            elif message["kind"] == "put":
                self._items[message["key"]] = KeyValue.from_json(message)
            elif message["kind"] == "delete":
                self._items.pop(message["key"], None)
        if self._synced and not is_progress(batch):
            self.current = dict(sorted(self._items.items()))
            self._confirm()
