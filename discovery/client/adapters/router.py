"""Decide whether a request goes to a service, and start its call. The blocking and asyncio adapters share this."""

import contextlib
import functools
import time
from collections.abc import Callable, Generator, Iterable, Sequence
from typing import Final, Protocol, cast
lazy import asyncio  # the blocking client does not load it

from discovery.client import base, errors
from discovery.client.adapters import hosts
from discovery.client.balancer import Balancer, Call
from discovery.client.cache_state import CacheState
from discovery.client.operations import SERVER_TIMEOUT_S, Operations
from discovery.client.service_names import Service

type Waiting[T] = Generator[None, None, T]
"""A computation that yields while a cache is not loaded yet. :func:`wait` or :func:`wait_async` runs it."""
_POLL_S: Final = 0.005


class _Client(Protocol):
    namespace: str
    _balancer: Balancer
    _operations: Operations
    _overdue: Service | None

    @property
    def servers(self) -> Sequence[str]: ...

    def _cache(self, service: Service) -> base.BaseCache: ...


class Router:
    """The services of one adapter. Any thread may use it.

    Attributes:
        listed: the services that the application has listed, by host.
        zone: that of full names. Unless the application has set it, it is empty until a server reports it.
    """

    def __init__(self, client: _Client, names: str | Iterable[str], zone: str | None) -> None:
        self.client: Final = client
        self.listed: Final = hosts.parse_listed(names, client.namespace)
        self.zone = (zone or "").lower().strip(".")
        self._is_started = False

    def start_caches(self) -> None:
        """Load the listed services in the background, so that an outage does not fail the first call to one."""
        if not self._is_started:
            self._is_started = True
            for service in self.listed.values():
                self.client._cache(service)

    def may_serve(self, host: str) -> bool:
        """Return false if a host is known not to be a service, without waiting for the registry."""
        if hosts.normalize(host) in self.listed:
            return True
        name = hosts.parse_full_name(host)
        if name is None:
            return False
        _, zone = name
        return self.zone in ("", zone)

    def find(self, host: str, timeout_s: float | None) -> Waiting[Service | None]:
        """Return the service of a host, or ``None`` if the library should resolve the host itself."""
        name = hosts.parse_full_name(host)
        if name is None:
            return self.listed.get(hosts.normalize(host))
        service, zone = name
        # DNS may know the name, so neither an outage nor a missing permission may fail the request.
        with contextlib.suppress(errors.ClientClosed):
            can_balance = yield from self._can_balance(service, zone, _deadline(timeout_s, SERVER_TIMEOUT_S))
            if can_balance:
                return service
        return None

    def _can_balance(self, service: Service, zone: str, deadline: float) -> Waiting[bool]:
        # The listed services have caches anyway. Asking them first avoids a watch for a name of another zone.
        for source in (*self.listed.values(), service):
            if self.zone:
                break
            state = yield from self._probe(source, deadline)
            if _has_contents(state):
                self.zone = state.zone or hosts.DEFAULT_ZONE
        if zone != self.zone:
            return False
        if service in self.listed.values():
            return True
        state = yield from self._probe(service, deadline)
        return bool(state.current.select((), None).groups)

    def _probe(self, service: Service, deadline: float) -> Waiting[CacheState]:
        """Return a cache for a request that can do without it. Once a wait was in vain, later requests do not wait."""
        overdue = self.client._overdue
        if overdue is not None and not _has_answer(self._peek(overdue)):
            return self._peek(service)
        try:
            return (yield from self._load(service, deadline, errors.DiscoveryError))
        finally:  # also if the caller has given up
            if not _has_answer(self._peek(service)):
                self.client._overdue = service

    def _peek(self, service: Service) -> CacheState:
        return self.client._cache(service)._followed(deadline=base.clock())

    def start_call(self, service: Service, timeout_s: float | None) -> Waiting[Call]:
        """Choose the first instance for a request. Raises DiscoveryError."""
        self.start_caches()
        deadline = _deadline(timeout_s, self.client._operations.timeout_s)
        state = yield from self._load(service, deadline, errors.RequestRejected)
        if not _has_contents(state):
            raise state.error or errors.Unavailable(f"timed out loading {state.subject}")
        return Call(self.client._balancer, lambda: state.current)

    def _load(self, service: Service, deadline: float, gives_up_at: type[Exception]) -> Waiting[CacheState]:
        """Return a service's cache once it has contents or an error of the given kind, or at the deadline."""
        while True:
            state = self.client._cache(service)._followed(deadline)
            if _has_contents(state) or isinstance(state.error, gives_up_at) or base.clock() >= deadline:
                return state
            yield


class Route:
    """One request to a service, through all attempts that the application's own layers make at it.

    Attributes:
        host: the normalized host of its URL.
        call: ``None`` until an instance is chosen.
        continues_attempt: the adapter itself is sending the request again, so the limits of the attempt still apply.
    """

    def __init__(self, host: str, start_call: Callable[[float | None], Waiting[Call]]) -> None:
        self.host: Final = hosts.normalize(host)
        self.call: Call | None = None
        self.continues_attempt = False
        self._start_call = start_call

    def start_attempt(self, timeout_s: float | None) -> Waiting[Call]:
        """Choose the instance for an attempt of the application, if possible a new one. Raises DiscoveryError."""
        if self.call is None:
            self.call = yield from self._start_call(timeout_s)
        elif not self.continues_attempt:
            self.call.start_over()
        self.continues_attempt = False
        return self.call


def find_route(routers: Iterable[Router], host: str, timeout_s: float | None) -> Waiting[Route | None]:
    """Return the route of the first router that has a host as a service."""
    for router in routers:
        service = yield from router.find(host, timeout_s)
        if service is not None:
            return Route(host, functools.partial(router.start_call, service))
    return None


def wait[T](waiting: Waiting[T]) -> T:
    """Block until a computation has ended, and return its result."""
    try:
        while True:
            next(waiting)
            time.sleep(_POLL_S)
    except StopIteration as end:
        return cast(T, end.value)


async def wait_async[T](waiting: Waiting[T]) -> T:
    """Do the same as :func:`wait` without blocking the event loop."""
    try:
        while True:
            next(waiting)
            await asyncio.sleep(_POLL_S)
    except StopIteration as end:
        return cast(T, end.value)
    finally:
        waiting.close()


def _deadline(timeout_s: float | None, limit_s: float) -> float:
    return base.clock() + min(timeout_s or limit_s, limit_s)


def _has_contents(state: CacheState) -> bool:
    return state.loaded or bool(state.current.instances)  # a forked child has the instances of its parent


def _has_answer(state: CacheState) -> bool:
    return _has_contents(state) or isinstance(state.error, errors.RequestRejected)
