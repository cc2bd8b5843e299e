"""The registry's API as the agent uses it: servers in turn, over kept connections.

A request moves on to the next server when one cannot be reached, does not answer in time, or says 429, 502, 503 or
504. That is safe also for writes: each is repeated until its outcome is known, under its lease or the condition that
nobody has the id, and repeating an applied one changes nothing.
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

from discovery.security import client_tls

CONNECT_TIMEOUT_S: Final = 1.0
TIMEOUT_S: Final = 12.0  # of the only server: longer than its own 10 s for a write
FAILOVER_TIMEOUT_S: Final = 3.0  # of one of several: another may be asked before this one's outcome is known
FAILOVER_STATUSES: Final = frozenset({429, 502, 503, 504})
PAGE_SIZE: Final = 1000
API: Final = "/api/v1"


class Unreachable(Exception):
    """No server could serve the request; the text says why, server by server."""


class Response(msgspec.Struct, frozen=True):
    """An HTTP answer; ``value`` is its JSON, ``None`` without."""

    status: int
    value: Any
    server: str

    @property
    def ok(self) -> bool:
        """Whether the request succeeded."""
        return 200 <= self.status < 300

    def error_text(self) -> str:
        """What the server says was wrong."""
        tree = self.value if isinstance(self.value, dict) else {}
        rules = "; ".join(f"{one.get('field')} {one.get('rule')}" for one in tree.get("errors") or ())
        return f"{self.status} {rules or tree.get('detail') or tree.get('title') or ''}".strip()


def _origin(location: str) -> str:
    """The server of a URL. Raises :class:`aiohttp.ClientError` when it names none."""
    try:
        return str(URL(location).origin())
    except ValueError as problem:
        raise aiohttp.ClientPayloadError(f"it leads to {location!r}, which is no server: {problem}") from None


def instance_path(key: tuple[str, str, str]) -> str:
    """The path of an instance."""
    namespace, service, id = (quote(part, safe="") for part in key)
    return f"{API}/namespaces/{namespace}/services/{service}/instances/{id}"


class AsyncClient:
    """The servers: the one that answered last comes first, who did not answer last. Use it as an asynchronous context.

    Args:
        servers: their URLs.
        token: bearer token, ``""`` for none.
        token_file: with one, read for every request; ``""`` for none.
    """

    def __init__(self, servers: Sequence[str], token: str = "", token_file: str = "") -> None:
        self._servers = [url.rstrip("/") for url in servers]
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
        """One request, on the first server that can serve it.

        Args:
            query: parameters; those that are ``None`` are left out.
            body: sent as JSON unless it is ``None``.
            timeout_s: for each server, unless the usual one.

        Raises:
            Unreachable: not one could.
        """
        timeout_s = timeout_s or (FAILOVER_TIMEOUT_S if len(self._servers) > 1 else TIMEOUT_S)
        given = {name: str(value) for name, value in (query or {}).items() if value is not None}
        target = f"{path}?{urlencode(given)}" if given else path
        data = None if body is None else json.dumps(body).encode()
        reasons = []
        for url in tuple(self._servers):
            try:
                answer = await self._exchange(method, url, target, data, timeout_s)
            except (aiohttp.ClientError, OSError, TimeoutError) as problem:
                reasons.append(f"{url}: {str(problem) or type(problem).__name__}")
                self._demote(url)
                continue
            if answer.status not in FAILOVER_STATUSES:
                self._prefer(url)
                self.reachable = True
                return answer
            reasons.append(f"{url}: {answer.error_text()}")
        self.reachable = False
        raise Unreachable("; ".join(reasons))

    def _headers(self) -> dict[str, str]:
        if self._token_file:
            self._token = client_tls.read_token(self._token_file, self._token)
        return {"Authorization": f"Bearer {self._token}"} if self._token else {}

    async def _exchange(self, method: str, url: str, target: str, data: bytes | None, timeout_s: float) -> Response:
        """One request. An edge names the node that takes what it does not (307): that one is shown the token too."""
        status, text, elsewhere = await self._request(method, url, target, data, timeout_s)
        if status == HTTPStatus.TEMPORARY_REDIRECT:
            status, text, _ = await self._request(method, _origin(elsewhere), target, data, timeout_s)
        try:
            value = json.loads(text) if text else None
        except ValueError:
            value = None
        if 200 <= status < 300 and text and not isinstance(value, dict):
            raise aiohttp.ClientPayloadError("its answer is no object of JSON: no server of the registry")
        return Response(status, value, url)

    async def _request(
        self, method: str, url: str, target: str, data: bytes | None, timeout_s: float
    ) -> tuple[int, bytes, str]:
        """Status, body, and where else to ask. Followed by aiohttp, a request would lose its token on the way."""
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
        """Ask it last from now on: other requests shall not wait for it as well."""
        self._servers.remove(url)
        self._servers.append(url)

    async def list_instances(self, meta: str) -> list[dict[str, Any]]:
        """Every instance of the registry with a ``KEY=VALUE`` in its meta data.

        Raises:
            Unreachable: no server could serve it.
        """
        found: list[dict[str, Any]] = []
        after: str | None = None
        while True:
            answer = await self.send("GET", f"{API}/instances", {"meta": meta, "limit": PAGE_SIZE, "after": after})
            if not answer.ok:
                raise Unreachable(f"{answer.server}: {answer.error_text()}")
            found += answer.value["instances"]
            after = answer.value.get("next")
            if after is None:
                return found
