"""An asyncio client of the HTTP API, with keep-alive connections and failover. Used by the container agent.

A request moves to the next server after a connection error, a timeout, or status 429, 502, 503 or 504. This is also
safe for the agent's writes. Each write is conditional on the agent's lease or on the id being free, so repeating one
that was applied changes nothing. The agent retries each write until its outcome is known.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from http import HTTPStatus
from types import TracebackType
from typing import Any, Final, Self
from urllib.parse import quote, urlencode

import aiohttp
import msgspec
from yarl import URL

from discovery.client.servers import server_url
from discovery.security import client_tls

CONNECT_TIMEOUT_S: Final = 1.0
TIMEOUT_S: Final = 12.0  # with a single server; longer than the server's 10 s write timeout
FAILOVER_TIMEOUT_S: Final = 3.0  # with several servers; the next one is tried while the outcome is still unknown
FAILOVER_STATUSES: Final = frozenset({429, 502, 503, 504})
PAGE_SIZE: Final = 1000
API: Final = "/api/v1"


class Unreachable(Exception):
    """No server could serve the request. The message gives the reason for each server."""


class Response(msgspec.Struct, frozen=True):
    """An HTTP response. ``value`` is its JSON body, or ``None`` if it has none."""

    status: int
    value: Any
    server: str

    @property
    def ok(self) -> bool:
        """Whether the request succeeded."""
        return 200 <= self.status < 300

    def error_text(self) -> str:
        """Return the status and the server's error message."""
        document = self.value if isinstance(self.value, dict) else {}
        rules = "; ".join(f"{error.get('field')} {error.get('rule')}" for error in document.get("errors") or ())
        return f"{self.status} {rules or document.get('detail') or document.get('title') or ''}".strip()


def describe_error(error: Exception) -> str:
    """Describe a failed request. aiohttp's own text for a connection error includes the repr of the SSL context."""
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        return client_tls.describe_error(error.certificate_error)
    if isinstance(error, aiohttp.ClientConnectorError):
        return client_tls.describe_error(error.os_error)
    return str(error) or type(error).__name__


def _origin(location: str) -> str:
    """Return the origin of a redirect's URL. Raises :class:`aiohttp.ClientError` if it has none."""
    try:
        return str(URL(location).origin())
    except ValueError as error:
        raise aiohttp.ClientPayloadError(f"invalid redirect to {location!r}: {error}") from None


def instance_path(key: tuple[str, str, str]) -> str:
    """Return the API path of an instance, given its namespace, service and id."""
    namespace, service, id = (quote(part, safe="") for part in key)
    return f"{API}/namespaces/{namespace}/services/{service}/instances/{id}"


class AsyncClient:
    """An asynchronous context manager that sends requests. It prefers the last server that responded.

    Args:
        servers: the server URLs.
        token: a bearer token, or empty.
        token_file: a token file that is read for every request, or empty.
    """

    def __init__(self, servers: Sequence[str], token: str = "", token_file: str = "") -> None:
        self._servers = [server_url(url) for url in servers]
        self._token, self._token_file = token, token_file
        self._session: aiohttp.ClientSession | None = None
        self.reachable = False

    async def __aenter__(self) -> Self:
        connector = aiohttp.TCPConnector(limit=64, ssl=client_tls.context())
        self._session = aiohttp.ClientSession(connector=connector)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._session is not None
        await self._session.close()

    async def send(
        self,
        method: str,
        path: str,
        query: Mapping[str, object] | None = None,
        body: object = None,
        *,
        timeout_s: float | None = None,
    ) -> Response:
        """Send a request to the first server that can serve it.

        Args:
            query: query parameters; those that are ``None`` are omitted.
            body: sent as JSON unless it is ``None``.
            timeout_s: overrides the timeout for each server.

        Raises:
            Unreachable: no server could serve it.
        """
        timeout_s = timeout_s or (FAILOVER_TIMEOUT_S if len(self._servers) > 1 else TIMEOUT_S)
        parameters = {name: str(value) for name, value in (query or {}).items() if value is not None}
        target = f"{path}?{urlencode(parameters)}" if parameters else path
        data = None if body is None else json.dumps(body).encode()
        reasons = []
        for url in tuple(self._servers):
            try:
                response = await self._exchange(method, url, target, data, timeout_s)
            except (aiohttp.ClientError, OSError, TimeoutError) as error:
                reasons.append(f"{url}: {describe_error(error)}")
                self._demote(url)
                continue
            if response.status not in FAILOVER_STATUSES:
                self._prefer(url)
                self.reachable = True
                return response
            reasons.append(f"{url}: {response.error_text()}")
        self.reachable = False
        raise Unreachable("; ".join(reasons))

    def _headers(self) -> dict[str, str]:
        if self._token_file:
            self._token = client_tls.read_token(self._token_file, self._token)
        return {"Authorization": f"Bearer {self._token}"} if self._token else {}

    async def _exchange(self, method: str, url: str, target: str, data: bytes | None, timeout_s: float) -> Response:
        """Send a request to one server.

        If an edge (a read-only replica) redirects it to a node with 307, repeat it there, with the token.
        """
        status, text, location = await self._request(method, url, target, data, timeout_s)
        if status == HTTPStatus.TEMPORARY_REDIRECT:
            status, text, _ = await self._request(method, _origin(location), target, data, timeout_s)
        try:
            value = json.loads(text) if text else None
        except ValueError:
            value = None
        if 200 <= status < 300 and text and not isinstance(value, dict):
            raise aiohttp.ClientPayloadError("the response is not a JSON object; is this a discovery server?")
        return Response(status, value, url)

    async def _request(
        self, method: str, url: str, target: str, data: bytes | None, timeout_s: float
    ) -> tuple[int, bytes, str]:
        """Return the status, body and Location header. Redirects are not followed: aiohttp would drop the token."""
        assert self._session is not None
        timeout = aiohttp.ClientTimeout(total=timeout_s, sock_connect=min(CONNECT_TIMEOUT_S, timeout_s))
        async with self._session.request(
            method, URL(url + target, encoded=True), data=data, timeout=timeout, headers=self._headers(),
            allow_redirects=False,
        ) as response:  # fmt: skip
            return response.status, await response.read(), response.headers.get("Location", "")

    def _prefer(self, url: str) -> None:
        index = self._servers.index(url)
        self._servers[:] = self._servers[index:] + self._servers[:index]

    def _demote(self, url: str) -> None:
        """Move a server to the end of the list, so that other requests do not wait for it too."""
        self._servers.remove(url)
        self._servers.append(url)

    async def list_instances(self, meta: str) -> list[dict[str, Any]]:
        """Return all instances whose metadata contains ``KEY=VALUE``.

        Raises:
            Unreachable: no server could serve the request.
        """
        instances: list[dict[str, Any]] = []
        after: str | None = None
        while True:
            response = await self.send("GET", f"{API}/instances", {"meta": meta, "limit": PAGE_SIZE, "after": after})
            if not response.ok:
                raise Unreachable(f"{response.server}: {response.error_text()}")
            instances += response.value["instances"]
            after = response.value.get("next")
            if after is None:
                return instances
