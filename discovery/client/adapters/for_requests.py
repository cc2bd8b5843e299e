"""The transport adapter for requests."""

from __future__ import annotations

import ssl
from collections.abc import Callable
from typing import Any, Final
from urllib.parse import urlsplit

import requests
import urllib3.exceptions
from requests import PreparedRequest, Response, exceptions
from requests.adapters import DEFAULT_POOLSIZE, BaseAdapter, HTTPAdapter

from discovery.client.adapters.hosts import Services
from discovery.client.balancer import IDEMPOTENT, Call
from discovery.client.errors import DiscoveryError, InvalidArgument
from discovery.syntax import inputs

POOLS_MAX: Final = 1024  # one for each instance


def mount(session: requests.Session, services: Services, start: Callable[[tuple[str, str]], Call]) -> None:
    """Put an adapter in front of those that a session has for HTTP and HTTPS."""
    if not isinstance(session, requests.Session):
        raise InvalidArgument("mount needs a requests.Session; for httpx, use httpx_mounts")
    for prefix in ("http://", "https://"):
        session.mount(prefix, _Adapter(services, start, session.get_adapter(prefix)))


class _Adapter(BaseAdapter):
    def __init__(self, services: Services, start: Callable[[tuple[str, str]], Call], other: BaseAdapter) -> None:
        super().__init__()
        self._services, self._start, self._other = services, start, other
        self._by_tls_name: dict[str | None, HTTPAdapter] = {}

    def send(self, request: PreparedRequest, stream: bool = False, *arguments: Any, **options: Any) -> Response:
        """Send a request to an instance of its service, or else to the session's previous adapter."""
        if (service := self._services.find(urlsplit(request.url or "").hostname or "")) is None:
            return self._other.send(request, stream, *arguments, **options)
        try:
            call = self._start(service)
        except DiscoveryError as error:
            raise exceptions.ConnectionError(str(error), request=request) from error
        call.may_repeat = request.method in IDEMPOTENT and isinstance(request.body, bytes | str | None)
        while True:
            try:
                adapter, attempt = self._attempt(request, call)
                response = adapter.send(attempt, stream, *arguments, **(options | {"proxies": None}))
                response.request, response.url, response.connection = request, request.url or "", self  # type: ignore[assignment]
                if not stream:
                    _ = response.content  # a body that is cut off fails the attempt
            except (exceptions.ConnectionError, exceptions.Timeout, exceptions.ChunkedEncodingError) as error:
                if not call.retry(was_sent=_was_sent(error), timed_out=_timed_out(error)):
                    raise
            else:
                return response

    def _attempt(self, request: PreparedRequest, call: Call) -> tuple[HTTPAdapter, PreparedRequest]:
        url, attempt = urlsplit(request.url or ""), request.copy()
        attempt.url = url._replace(netloc=inputs.join_host_port(*call.endpoint(url.scheme, url.port))).geturl()
        attempt.headers.setdefault("Host", url.netloc.rpartition("@")[2])
        attempt.headers.pop("Proxy-Authorization", None)
        name = url.hostname if url.scheme == "https" else None
        if name not in self._by_tls_name:
            adapter = HTTPAdapter()
            adapter.init_poolmanager(POOLS_MAX, DEFAULT_POOLSIZE, server_hostname=name)
            self._by_tls_name[name] = adapter
        return self._by_tls_name[name], attempt

    def close(self) -> None:
        """Close all connections."""
        for adapter in (self._other, *self._by_tls_name.values()):
            adapter.close()


def _was_sent(error: exceptions.RequestException) -> bool:
    reason = getattr(error.args[0], "reason", None)
    if isinstance(reason, urllib3.exceptions.SSLError):
        return not isinstance(reason.args[0], ssl.SSLCertVerificationError)
    return not isinstance(reason, urllib3.exceptions.NewConnectionError | urllib3.exceptions.ConnectTimeoutError)


def _timed_out(error: exceptions.RequestException) -> bool:
    return isinstance(error, exceptions.Timeout) or isinstance(error.args[0], urllib3.exceptions.ReadTimeoutError)
