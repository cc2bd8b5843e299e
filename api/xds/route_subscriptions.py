"""The subscriptions to Envoy's routes (RDS) and to the listeners of gRPC clients (LDS). See :class:`.Subscription`."""

from __future__ import annotations

import contextlib
from typing import Final

from discovery.access.acl import Access
from discovery.api.request.pagination import in_slices
from discovery.api.xds.host_names import match_alias
from discovery.api.xds.listeners import Target, encode_listener, parse_target
from discovery.api.xds.resource_cache import Resource, ResourceCache
from discovery.api.xds.route_cache import service_exists
from discovery.api.xds.routes import ROUTES_NAME, encode_routes
from discovery.api.xds.subscription import WILDCARD, FullStateSubscription, Update, Waker, check_capacity, combine
from discovery.errors import InvalidInput


class RouteSubscription(FullStateSubscription):
    """A subscription to the one route configuration, with the services that the client may read."""

    def __init__(self, cache: ResourceCache, stream: Waker, access: Access) -> None:
        super().__init__(cache, stream, access)
        self._is_requested = False

    async def _subscribe(self, names: tuple[str, ...]) -> None:
        self._is_requested = ROUTES_NAME in names
        if self._is_requested:
            self._cache.subscribe_routes(self)
        else:
            self._cache.unsubscribe_routes(self)
        if missing := next((name for name in names if name not in (ROUTES_NAME, WILDCARD)), None):
            self._stream.report_missing("RouteConfiguration", missing)

    async def _state(self) -> Update:
        if not self._is_requested:
            return Update(0, [])
        table = await self._cache.routes()
        if self._access.allows("read"):
            return Update(table.version, encode_routes(table.hosts.values()))
        hosts = [host async for service, host in in_slices(list(table.hosts.items())) if self._may_read(service)]
        return Update(combine(hosts).version, encode_routes(hosts))

    def close(self) -> None:
        """Unsubscribe from everything."""
        self._cache.unsubscribe_routes(self)


class ListenerSubscription(FullStateSubscription):
    """A subscription to the listeners of gRPC targets. A wildcard selects none, so that Envoy opens no port."""

    def __init__(self, cache: ResourceCache, stream: Waker, access: Access) -> None:
        super().__init__(cache, stream, access)
        self._targets: dict[str, Target] = {}
        self._contested: Final[dict[str, Resource]] = {}

    async def _subscribe(self, names: tuple[str, ...]) -> None:
        targets, missing = {}, ""
        async for name in in_slices(dict.fromkeys(names)):
            if (target := parse_target(name, self._cache.zone)) is not None:
                targets[name] = target
            elif name != WILDCARD:
                missing = name
        if missing:
            self._stream.report_missing("Listener", missing)
        check_capacity(self._cache, len(targets) - len(self._targets))
        self.close()
        self._targets = targets
        self._cache.subscription_count += len(targets)
        if targets:
            self._cache.alias_subscribers[self] = None

    async def _state(self) -> Update:
        targets = in_slices(self._targets.items())
        return combine([encode_listener(name, (*self._clusters(target).items(),)) async for name, target in targets])

    def _clusters(self, target: Target) -> dict[str, int]:
        """Return the weighted clusters of a target, or none if it is invalid or the client may not read it."""
        store, service = self._cache.store, target.service
        if (owner := match_alias(target.host, store.aliases.owner)) is not None:
            if service is not None:
                self._watch(target.cluster(service))
            if service is None or not service_exists(store, service):
                service = owner
        if service is None or not self._may_read(service):
            return {}
        try:
            self._cache.parse(target.cluster(service))
        except InvalidInput:
            return {}
        settings = store.service(*service)
        return target.clusters(service, None if settings is None else settings.spec.policy)

    def _watch(self, name: str) -> None:
        """Follow a service whose name is also an alias. It takes precedence for as long as it exists."""
        if name not in self._contested:
            with contextlib.suppress(InvalidInput):
                self._contested[name] = self._cache.subscribe(name, self._cache.parse(name), self)

    def close(self) -> None:
        """Unsubscribe from everything."""
        self._cache.alias_subscribers.pop(self, None)
        self._cache.subscription_count -= len(self._targets)
        self._targets = {}
        while self._contested:
            self._cache.unsubscribe(self._contested.popitem()[1], self)
