"""The adapter for requests. The session's own ``HTTPAdapter`` sends each request, to a pool that spans a service."""

import copy
import functools
import ssl
import uuid
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final
from urllib.parse import urlsplit

import requests
import urllib3
from requests.adapters import BaseAdapter, HTTPAdapter
from requests.structures import CaseInsensitiveDict
from urllib3 import exceptions
from urllib3.util.request import set_file_position

from discovery.client.adapters import layers
from discovery.client.adapters.router import Route, Router, find_route, wait
from discovery.client.balancer import IDEMPOTENT, Call
from discovery.client.errors import DiscoveryError

POOLS_MAX: Final = 1024  # one for each instance
_FAILURES: Final = (exceptions.TimeoutError, exceptions.ProtocolError, exceptions.SSLError)


def mount(session: requests.Session, router: Router) -> None:
    """Extend the session's choice of an adapter, so that it does not matter which ones are mounted, or when."""
    mounts = [_Mount(router, uuid.uuid4().hex)]
    patch = vars(session).get("get_adapter")
    earlier = getattr(patch, "__self__", None)
    if isinstance(earlier, _Chooser):
        mounts += earlier.mounts
        patch = earlier.patch
    # It must be a bound method, because requests-mock binds any other callable to the session when it restores it.
    vars(session)["get_adapter"] = _Chooser(session, mounts, patch).get_adapter
    # Copies and pickles of a session have only the attributes in this list.
    vars(session)["__attrs__"] = [*type(session).__attrs__, "__attrs__", "get_adapter"]


class _Mount:
    """A router that is copied and pickled by reference, because its client has threads and secrets."""

    def __init__(self, router: Router, key: str) -> None:
        self.router = router
        self._key = key
        _mounts[key] = self

    def __reduce__(self) -> tuple[Any, ...]:
        router = self.router
        client = router.client
        return _restore, (
            self._key,
            type(client),
            tuple(client.servers),
            client.namespace,
            [*router.listed],
            router.zone,
        )


_mounts: Final[weakref.WeakValueDictionary[str, _Mount]] = weakref.WeakValueDictionary()


def _restore(key: str, kind: Any, servers: tuple[str, ...], namespace: str, names: list[str], zone: str) -> _Mount:
    """Return the original mount, or in another process one with the credentials of that process."""
    return _mounts.get(key) or _Mount(Router(_shared_client(kind, servers, namespace), names, zone), key)


@functools.cache
def _shared_client(kind: Any, servers: tuple[str, ...], namespace: str) -> Any:
    return kind(servers, namespace=namespace)


class _Chooser:
    """The choice of an adapter in a session that calls services.

    Attributes:
        patch: the ``get_adapter`` that the application had set on the session, if any.
    """

    def __init__(
        self, session: requests.Session, mounts: Sequence[_Mount], patch: Callable[[str], BaseAdapter] | None
    ) -> None:
        self.mounts = mounts
        self.patch = patch
        self._session = session

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"patch": None}  # requests does not pickle it either

    def get_adapter(self, url: str) -> BaseAdapter:
        """Return the application's adapter, which is wrapped if the URL may be that of a service."""
        usual = self.patch or functools.partial(type(self._session).get_adapter, self._session)
        adapter = usual(url)
        routers = [mount.router for mount in self.mounts if mount.router.may_serve(_host(url))]
        if not routers:
            return adapter
        return _ServiceAdapter(adapter, routers)


class _ServiceAdapter(BaseAdapter):
    """The upper part of the adapter (see :mod:`.layers`). It has the attributes of the application's adapter."""

    _adapter: BaseAdapter
    _routers: Sequence[Router]

    def __init__(self, adapter: BaseAdapter, routers: Sequence[Router]) -> None:
        super().__init__()
        vars(self).update(_adapter=adapter, _routers=routers)

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_adapter"), name)

    def __setattr__(self, name: str, value: object) -> None:
        if name in ("send", "close"):  # a wrapper of one would call itself through the application's adapter
            vars(self)[name] = value
        else:
            setattr(self._adapter, name, value)

    def send(self, request: requests.PreparedRequest, **options: Any) -> requests.Response:  # type: ignore[override]
        """Send a request with the application's adapter."""
        route = wait(find_route(self._routers, _host(request.url or ""), _connect_timeout_s(options.get("timeout"))))
        if route is None:
            return self._adapter.send(request, **options)
        for transport in layers.transports(self._adapter, HTTPAdapter, "send"):
            if not isinstance(transport.poolmanager, _PoolManager):
                transport.poolmanager = _PoolManager(transport.poolmanager)
        try:
            with layers.following(route):
                response = self._receive(request, route, options | {"proxies": {}})
        except DiscoveryError as error:
            raise requests.ConnectionError(str(error), request=request) from error
        response.connection = self  # type: ignore[assignment]  # Digest authentication sends its second request here
        return response

    def _receive(self, request: requests.PreparedRequest, route: Route, options: dict[str, Any]) -> requests.Response:
        """Return a response, from another instance if the body of the first is cut off."""
        while True:
            response = self._adapter.send(request, **options)
            if options.get("stream") or route.call is None:
                return response
            try:
                _ = response.content
            except (requests.ConnectionError, requests.exceptions.ChunkedEncodingError) as error:
                if not route.call.retry(was_sent=True, timed_out=_timed_out(error.args[0])):
                    raise
                route.continues_attempt = True
            else:
                return response

    def close(self) -> None:
        """Close the application's adapter."""
        self._adapter.close()


class _PoolManager(urllib3.PoolManager):
    """The lower part of the adapter: the application's pool manager, with further pools for instances."""

    def __init__(self, original: urllib3.PoolManager) -> None:
        vars(self).update(vars(original))
        self._original = original
        # The original keeps 10 pools by default. A larger service would evict its own and those of other hosts.
        self._for_instances = copy.copy(original)
        self._for_instances.pools = urllib3.PoolManager(POOLS_MAX).pools

    def connection_from_host(
        self,
        host: str | None,
        port: int | None = None,
        scheme: str | None = "http",
        pool_kwargs: dict[str, Any] | None = None,
    ) -> Any:
        """Return the pool of a service, or else the original's pool."""
        route = layers.route_to(host or "")
        if route is None:
            return self._original.connection_from_host(host, port, scheme, pool_kwargs)
        settings = dict(pool_kwargs or {})
        if scheme == "https" and "server_hostname" not in self.connection_pool_kw:
            settings.setdefault("server_hostname", route.host)  # also a part of the pool's key

        def pool_of(call: Call) -> urllib3.HTTPConnectionPool:
            return self._for_instances.connection_from_host(*call.endpoint(scheme or "http", port), scheme, settings)

        return _ServicePool(route, port, pool_of)

    def clear(self) -> None:
        """Close all connections."""
        self._original.clear()
        self._for_instances.clear()


class _ServicePool:
    """A stand-in for a connection pool, for one request. It passes what the adapter sets on it to the real pools."""

    __slots__ = ("__dict__", "_pool_of", "_route", "conn_kw", "host", "port")  # only those settings are in __dict__

    def __init__(self, route: Route, port: int | None, pool_of: Callable[[Call], urllib3.HTTPConnectionPool]) -> None:
        self.host = route.host
        self.port = port
        self.conn_kw: dict[str, Any] = {}
        self._route = route
        self._pool_of = pool_of

    def __str__(self) -> str:
        return f"service {self.host}"

    def urlopen(self, method: str, url: str, *, retries: Any, headers: Mapping[str, str], **options: Any) -> Any:
        """Apply the application's ``Retry``. A real pool would send every attempt to the same instance."""
        retries = urllib3.Retry.from_int(retries)
        options["headers"] = self._direct_headers(headers)
        position = None
        while True:
            position = set_file_position(options.get("body"), position)  # rewinds a file from the second time on
            try:
                response = self._attempt(method, url, options)
            except DiscoveryError as error:
                try:  # like a failure of DNS, it counts as a failure to connect
                    retries = retries.increment(method, url, error=exceptions.ConnectTimeoutError(str(error)))
                except exceptions.HTTPError:
                    raise error from None
                retries.sleep()
                continue
            except _FAILURES as error:
                retries = retries.increment(method, url, error=error, _pool=self)
                retries.sleep()
                continue

            response.retries = retries
            if not retries.is_retry(method, response.status, "Retry-After" in response.headers):
                return response
            try:
                retries = retries.increment(method, url, response=response, _pool=self)
            except exceptions.MaxRetryError:
                if not retries.raise_on_status:
                    return response
                response.drain_conn()
                raise
            response.drain_conn()
            retries.sleep(response)

    def _direct_headers(self, headers: Mapping[str, str]) -> Mapping[str, str]:
        direct = CaseInsensitiveDict({"Host": f"{self.host}:{self.port}" if self.port else self.host})
        direct.update(headers)
        direct.pop("Proxy-Authorization", None)
        return direct

    def _attempt(self, method: str, url: str, options: Mapping[str, Any]) -> Any:
        """Return the response of the first instance that gives one."""
        call = wait(self._route.start_attempt(_connect_timeout_s(options.get("timeout"))))
        call.may_repeat = method in IDEMPOTENT and isinstance(options.get("body"), bytes | str | None)
        while True:
            pool = self._pool_of(call)
            vars(pool).update(vars(self))  # calls with another `verify` or `cert` have another pool
            pool.conn_kw.update(self.conn_kw)
            try:
                return pool.urlopen(method, url, retries=False, **options)
            except _FAILURES as error:
                if not call.retry(was_sent=_was_sent(error), timed_out=_timed_out(error)):
                    raise


def _host(url: str) -> str:
    return urlsplit(url).hostname or ""


def _connect_timeout_s(timeout: object) -> float | None:
    if isinstance(timeout, urllib3.Timeout):
        timeout = timeout.connect_timeout
    elif isinstance(timeout, tuple):
        timeout = timeout[0]
    return timeout if isinstance(timeout, int | float) else None


def _was_sent(error: Exception) -> bool:
    if isinstance(error, exceptions.SSLError):
        return not isinstance(error.args[0], ssl.SSLCertVerificationError)
    return not isinstance(error, exceptions.NewConnectionError | exceptions.ConnectTimeoutError)


def _timed_out(error: Exception) -> bool:
    # urllib3 derives the error for a refused connection from that for a timeout.
    return isinstance(error, exceptions.TimeoutError) and not isinstance(error, exceptions.NewConnectionError)
