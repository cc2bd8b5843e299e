"""The logic of a cache that follows one service with a watch. Free of I/O.

If the service has ``failover``, the cache replaces its watch with one that includes the other sites. It can then fail
over and back without a request.
"""

import math
from collections.abc import Callable, Mapping
from typing import Any, Final

from discovery.base.naming import sites
from discovery.base.traffic.reach import Viewpoint
from discovery.base.traffic.selection import Position
from discovery.client.instance import Instance
from discovery.client.operations import Operations
from discovery.client.service_state import (
    ASK_FOR_VIEWPOINT,
    ServiceSettings,
    ServiceState,
    Sites,
    parse_default_min_healthy,
    parse_position,
    parse_viewpoint,
)
from discovery.client.watch_cursor import Batch, WatchCursor, is_progress
from discovery.client.watch_state import WatchState

_OWN_AGENT_S: Final = 30.0  # long enough for a round of attempts at servers that do not respond


class CacheState(WatchState):
    """The instances and settings of one service.

    Attributes:
        current: the last complete state, at the position of the agent that last confirmed it.
        zone: the cluster's DNS zone, or empty before the first response.
    """

    _request_headers = ASK_FOR_VIEWPOINT

    def __init__(
        self,
        operations: Operations,
        namespace: str,
        service: str,
        on_loaded: Callable[[], object],
        on_change: Callable[[], object] = lambda: None,
    ) -> None:
        self.service = service
        self.zone = ""
        self.current = ServiceState(service, (), ServiceSettings(), Position())
        self._query = {"namespace": namespace, "service": service}
        self._position = Position()  # of the agent that serves the current stream
        self._viewpoint: Viewpoint | None = None
        self._default_min_healthy_ppm = 0
        self._own_agent = ""  # that of the client's host
        self._own_agent_heard_at = -math.inf
        self._with_sites = False
        self._is_local = not sites.is_mirror(namespace)
        super().__init__(operations, f"the instances of {service}", on_loaded, on_change)

    def _restart(self) -> None:
        self._by_site: dict[str, dict[str, Instance]] = {}  # the watched namespace is the site ""
        self._sorted: dict[str, tuple[Instance, ...]] = {}  # lacks the sites that have changed
        self._stale: set[str] = set()
        self._settings = ServiceSettings()
        query = {**self._query, "sites": "true" if self._with_sites else None}
        self._cursor = WatchCursor(query, None, self._on_batch)

    def _on_headers(self, headers: Mapping[str, str]) -> bool:
        self.zone = headers.get("x-registry-zone", "")
        self._position = parse_position(headers)
        self._viewpoint = parse_viewpoint(headers)
        self._default_min_healthy_ppm = parse_default_min_healthy(headers)
        if "x-registry-view" in headers:
            self._own_agent = headers.get("x-registry-node", "")
            self._own_agent_heard_at = self._operations.clock()
        return super()._on_headers(headers)

    def _on_stale(self) -> None:
        state = self._as_stale(self.current)
        if state is not self.current:
            self.current = state
            self._on_change()

    def _as_stale(self, state: ServiceState) -> ServiceState:
        has_own_agent = self._operations.clock() - self._own_agent_heard_at < _OWN_AGENT_S
        return state.as_stale(self._own_agent if has_own_agent else "")

    def _on_batch(self, batch: Batch) -> None:
        for _, message in batch:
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
        if not self._synced or is_progress(batch):
            return

        needs_sites = self._is_local and bool(self._settings.failover)
        has_right_query = needs_sites == self._with_sites
        if self.loaded or has_right_query:  # the first state must already be able to fail over
            self._publish()
        if not has_right_query:
            self._with_sites = needs_sites
            self._restart()

    def _site_of(self, message: Mapping[str, Any]) -> str:
        if not self._with_sites:
            return ""
        _, site = sites.split(message["namespace"])
        return site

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
        local = self._sorted.get("", ())
        settings = self._settings.with_default(self._default_min_healthy_ppm)
        state = ServiceState(self.service, local, settings, self._position, others, self._viewpoint)
        self.current = state if self._node_is_current else self._as_stale(state)
        self._operations.servers.keeps_position |= self.current.depends_on_position
        self._confirm()
