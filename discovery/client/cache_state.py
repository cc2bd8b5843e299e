"""The logic of a cache that follows one service with a watch. Free of I/O.

A watch does not report that its node has lost the leader, but the headers of a new watch do. The cache therefore
resumes a quiet watch every few seconds. That also detects a server that hangs. It also resumes a busy watch in
order to return to a preferred server.

If the service has ``failover``, the cache replaces its watch with one that includes the other sites. It can then fail
over and back without a request.

An older edge omits ``allow_from``. If the settings came from one, the cache loads them again from the first server that
reports feature level 12, because a resumed watch would not report the list until it changes.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any, Final

from discovery import limits
from discovery.client import errors
from discovery.client.instance import Instance
from discovery.client.operations import SERVER_TIMEOUT_S, Operations
from discovery.client.protocol import Operation, Response, Sleep, Stream, Unreachable
from discovery.client.service_state import ServiceSettings, ServiceState, Sites, parse_position
from discovery.client.watch_cursor import Group, WatchCursor
from discovery.naming import sites
from discovery.retry import server_list
from discovery.retry.backoff import retry_delay_s
from discovery.traffic.selection import Position

QUIET_S: Final = 10.0
_MESH_LEVEL: Final = 12  # feature_levels.MESH; that module would load the errors of the server


class CacheState:
    """The instances and settings of one service. Only :meth:`follow` changes the state; any thread may read it.

    Args:
        on_loaded: called when the first state has arrived, or when the first watch is rejected.
        on_change: called after each change of ``current``, and whenever a server confirms it.

    Attributes:
        current: the last complete state, at the position of the agent that last confirmed it.
        loaded: whether a complete state has arrived.
        connected: whether the cache follows a node that is in contact with the leader.
        error: the reason why it does not.
        failed_at: the time of the last error.
    """

    def __init__(
        self, operations: Operations, namespace: str, service: str, on_loaded: Callable[[], object],
        on_change: Callable[[], object] = lambda: None,
    ) -> None:  # fmt: skip
        self.service = service
        self.current = ServiceState(service, (), ServiceSettings(), Position())
        self.loaded = False
        self.connected = False
        self.error: errors.DiscoveryError | None = None
        self.failed_at = -math.inf
        self._operations = operations
        self._on_loaded = on_loaded
        self._on_change = on_change
        self._query = {"namespace": namespace, "service": service}
        self._confirmed_at = -math.inf
        self._node_staleness_s = 0.0
        self._position = Position()  # of the agent that serves the current stream
        self._opened_at = -math.inf
        self._server_has_callers = False
        self._synced = False  # the current stream has caught up
        self._with_sites = False
        self._is_local = not sites.is_mirror(namespace)
        self._restart()

    def successor(self, on_loaded: Callable[[], object]) -> CacheState:
        """Return a cache of the same service that has the instances of this one until it has loaded its own."""
        state = CacheState(self._operations, self._query["namespace"], self.service, on_loaded)
        state.current, state._confirmed_at = self.current, self._confirmed_at
        return state

    def _restart(self) -> None:
        """Load the state from the start. ``current`` is kept until the new state is complete."""
        self._by_site: dict[str, dict[str, Instance]] = {}  # the watched namespace is the site ""
        self._sorted: dict[str, tuple[Instance, ...]] = {}  # lacks the sites that have changed
        self._stale: set[str] = set()
        self._settings = ServiceSettings()
        self._may_lack_callers = False
        query = {**self._query, "sites": "true" if self._with_sites else None}
        self._cursor = WatchCursor(query, None, self._on_group)

    @property
    def staleness_s(self) -> float:
        """Seconds since the instances were last known to be current."""
        return self._operations.clock() - self._confirmed_at

    @property
    def _node_is_current(self) -> bool:
        return self._node_staleness_s <= limits.STALE_AFTER_S

    def follow(self) -> Operation[None]:
        """Follow the service forever."""
        failures = 0
        while True:
            error = yield from self._watch()
            if error is None:
                failures = 0
            else:
                failures += 1
                self.connected, self.error, self.failed_at = False, error, self._operations.clock()
                if isinstance(error, errors.RequestRejected) and not self.loaded:
                    self._on_loaded()
            yield Sleep(retry_delay_s(max(failures, 1)))

    def _watch(self) -> Operation[errors.DiscoveryError | None]:
        """Read one stream. Return the error if it did not bring the cache up to date."""
        self._synced = False
        try:
            response: Response = yield Stream(
                self._cursor.path, self._on_headers, self._on_line, SERVER_TIMEOUT_S, QUIET_S
            )
        except Unreachable as error:
            return errors.Unavailable(str(error))
        if response.ok and not (self._synced and self._node_is_current):
            self._operations.servers.failed(response.server)
        if response.ok and not self._node_is_current:
            return errors.Unavailable(f"{response.server} has no contact with a leader")
        if response.ok:
            return None if self._synced else errors.Unavailable(f"the watch at {response.server} ended early")
        rejection = errors.rejection(response, self._operations.token_note)
        if response.status == 410:  # compacted, or a restore has started a new history
            self._restart()
        elif response.status == 400 and self._with_sites:  # a server of an earlier release
            self._with_sites = False
            self._restart()
        elif not errors.is_temporary(response):
            return rejection
        return errors.Unavailable(str(rejection))

    def _on_headers(self, headers: Mapping[str, str]) -> bool:
        self._node_staleness_s = server_list.staleness_s(headers)
        self._opened_at = self._operations.clock()
        self._position = parse_position(headers)
        level = headers.get("x-registry-level", "")
        self._server_has_callers = level.isdecimal() and int(level) >= _MESH_LEVEL
        self._cursor.start(headers.get("x-registry-history"))
        return self._node_is_current or not self.loaded  # an old state is better than none

    def _on_line(self, line: bytes) -> bool:
        cursor = self._cursor
        try:
            return cursor.feed(line) and cursor is self._cursor and not (self._synced and self._should_resume())
        except (ValueError, LookupError, TypeError, AttributeError):  # the cursor may have passed a change
            self._synced = False
            self._restart()
            return False

    def _should_resume(self) -> bool:
        """Return whether to end a stream that has caught up, so that the next one can start at another server."""
        return not self._node_is_current or self._operations.servers.should_reconnect(self._opened_at)

    def _on_group(self, group: Group) -> None:
        for _, message in group:
            if message["kind"] == "synced":
                self._synced = True
            elif message.get("resource") == "instance":
                self._on_instance(message)
            elif message.get("resource") == "site" and message["stale"]:
                self._stale.add(message["site"])
            elif message.get("resource") == "site":
                self._stale.discard(message["site"])
            elif message.get("resource") == "service" and not self._site_of(message):
                self._settings = ServiceSettings.from_json(message.get("settings", {}))
                self._may_lack_callers = not self._server_has_callers
        if not self._synced or group[-1][1]["kind"] == "progress":
            return
        needs_sites = self._is_local and bool(self._settings.failover)
        if self.loaded or needs_sites == self._with_sites:
            self._publish()
        if needs_sites != self._with_sites or (self._may_lack_callers and self._server_has_callers):
            self._with_sites = needs_sites
            self._restart()

    def _site_of(self, message: Mapping[str, Any]) -> str:
        return sites.split(message["namespace"])[1] if self._with_sites else ""

    def _on_instance(self, message: Mapping[str, Any]) -> None:
        site = self._site_of(message)
        self._sorted.pop(site, None)
        by_id = self._by_site.setdefault(site, {})
        if message["kind"] == "put":
            by_id[message["id"]] = Instance.from_json(message["instance"])
        else:
            by_id.pop(message["id"], None)
        if not by_id:
            del self._by_site[site]

    def _publish(self) -> None:
        for site, by_id in self._by_site.items():
            if site not in self._sorted:
                self._sorted[site] = tuple([by_id[id] for id in sorted(by_id)])
        others = Sites({site: items for site, items in self._sorted.items() if site}, frozenset(self._stale))
        self.current = ServiceState(self.service, self._sorted.get("", ()), self._settings, self._position, others)
        self._operations.servers.keeps_position |= self.current.depends_on_position
        self._confirmed_at = max(self._confirmed_at, self._operations.clock() - self._node_staleness_s)
        if self._node_is_current:
            self.connected, self.error = True, None
        self._on_change()
        if not self.loaded:
            self.loaded = True
            self._on_loaded()
