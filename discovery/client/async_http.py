"""An asyncio client of the HTTP API, with keep-alive connections and failover.

:mod:`.failover` decides where a request goes. Callers must make their writes safe to repeat. The client library uses
idempotency keys. The container tracker makes each write conditional on its lease or on the id being free, and retries
it until its outcome is known.
"""

import asyncio
import contextlib
import functools
import json
import socket
import ssl
import weakref
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from http import HTTPStatus
from types import SimpleNamespace
from typing import Any, Final, NoReturn, Self

import aiohttp
from yarl import URL

from discovery.base.credentials import client_tls
from discovery.base.retry.server_list import InvalidServer, ServerList
from discovery.client import protocol
from discovery.client.failover import Attempt, Failover, Failures, are_foreign
from discovery.client.login import Login
from discovery.client.protocol import FAILOVER_STATUSES as FAILOVER_STATUSES
from discovery.client.protocol import Request, Sleep, Stream
from discovery.client.protocol import Unreachable as Unreachable
from discovery.client.servers import to_list

CONNECT_TIMEOUT_S: Final = 1.0
TIMEOUT_S: Final = 12.0  # with a single server; longer than the server's 10 s write timeout
FAILOVER_TIMEOUT_S: Final = 3.0  # with several servers; the next one is tried while the outcome is still unknown
LOOP_TURNS: Final = 20  # of the event loop; enough for a request on a new TLS connection
CONNECTIONS_MAX: Final = 64
PAGE_SIZE: Final = 1000


@dataclass(frozen=True, slots=True)
class Response:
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
        message = rules or document.get("detail") or document.get("title") or ""
        return f"{self.status} {message}".strip()


class Queued(Unreachable):
    """No server could apply a write, but this host's agent shows it locally and will try to deliver it."""


def _is_queued(response: Response) -> bool:
    return isinstance(response.value, dict) and response.value.get("type") == "/problems/queued"


def describe_error(error: Exception) -> str:
    """Describe a failed request. aiohttp's own text for a connection error includes the repr of the SSL context."""
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        return client_tls.describe_error(error.certificate_error)
    if isinstance(error, aiohttp.ClientConnectorError):
        return client_tls.describe_error(error.os_error)
    return str(error) or client_tls.describe_error(error)


def _decode(response: protocol.Response) -> Response:
    try:
        value = response.json() if response.body else None
    except ValueError:
        value = None
    return Response(response.status, value, response.server)


async def _loop_delay_s() -> float:
    """Estimate how long other tasks will delay a request by blocking the event loop. That is no fault of a server."""
    loop = asyncio.get_running_loop()
    started = loop.time()
    await asyncio.sleep(0)
    return min(LOOP_TURNS * (loop.time() - started), TIMEOUT_S)


async def _read_lines(response: aiohttp.ClientResponse, stream: Stream) -> None:
    """Pass on the lines of a response until the reader stops, or the stream ends, fails or is quiet for too long."""
    rest = b""
    with contextlib.suppress(aiohttp.ClientError, OSError):
        while len(rest) <= protocol.LINE_BYTES_MAX:
            async with asyncio.timeout(stream.quiet_s):
                data = await response.content.readany()
            if not data:
                return
            *lines, rest = (rest + data).split(b"\n")
            for line in lines:
                if not stream.on_line(line + b"\n"):
                    return


async def _record_sending(_session: object, context: SimpleNamespace, _details: object) -> None:
    """Only a trace shows this: aiohttp may repeat a request by itself, and then report just the failure to connect."""
    context.trace_request_ctx["attempts"].sending()


def _create_socket(sockets: weakref.WeakSet[socket.socket], address: aiohttp.AddrInfoType) -> socket.socket:
    family, kind, proto, _, _ = address
    created = socket.socket(family, kind, proto)
    sockets.add(created)
    return created


async def _end_connections(sockets: weakref.WeakSet[socket.socket]) -> None:
    """End the connections that aiohttp has begun to close, such as those of cancelled requests.

    Each would wait for the server's close_notify, and thus outlive an event loop that ends with the client.
    """
    for each in sockets:
        with contextlib.suppress(OSError):  # it is closed already
            each.shutdown(socket.SHUT_RDWR)
    for _ in range(LOOP_TURNS):
        if all(each.fileno() == -1 for each in sockets):
            return
        await asyncio.sleep(0)  # the loop closes a socket once it has read its end


class AsyncClient:
    """An asynchronous context manager that tries its servers in the order of a :class:`ServerList`.

    Args:
        servers: URLs, or a list that other clients may share.
        token: a bearer token, a login that provides one, or empty.
        token_file: a token file that is read for every request, or empty.
        tls_context: returns the TLS context, once.
        connect_timeout_s: for TCP and TLS together.
        socket_path: a Unix socket that stands in for the servers' addresses.
    """

    def __init__(
        self,
        servers: Sequence[str] | ServerList,
        token: str | Login = "",
        token_file: str = "",
        tls_context: Callable[[], ssl.SSLContext] = client_tls.context,
        connect_timeout_s: float = CONNECT_TIMEOUT_S,
        socket_path: str = "",
    ) -> None:
        self._socket_path = socket_path
        self._connect_timeout_s = connect_timeout_s
        self._servers = to_list(servers)
        self.token = token
        self._token_file = client_tls.TokenFile(token_file, token) if token_file and isinstance(token, str) else None
        self._tls_context = tls_context
        self._context: ssl.SSLContext | None = None  # that of the session
        self._session: aiohttp.ClientSession | None = None
        self._sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()
        self.reachable = False

    async def __aenter__(self) -> Self:
        self._open()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def _open(self) -> aiohttp.ClientSession:
        if self._session is None:
            trace = aiohttp.TraceConfig()
            trace.on_request_headers_sent.append(_record_sending)
            self._session = aiohttp.ClientSession(connector=self._connector(), trace_configs=[trace])
        return self._session

    def _connector(self) -> aiohttp.BaseConnector:
        if self._socket_path:
            return aiohttp.UnixConnector(self._socket_path, limit=CONNECTIONS_MAX)
        create_socket = functools.partial(_create_socket, self._sockets)
        self._context = self._tls_context()
        return aiohttp.TCPConnector(limit=CONNECTIONS_MAX, ssl=self._context, socket_factory=create_socket)

    async def close(self) -> None:
        """Close all connections, so that the event loop can end."""
        if self._session is not None:
            await self._session.close()
            await _end_connections(self._sockets)
        if self._token_file is not None:
            self._token_file.end_thread()
        if isinstance(self._context, client_tls.ReloadingContext):
            self._context.end_thread()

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
        target = protocol.with_query(path, query or {})
        data = None if body is None else json.dumps(body).encode()
        return _decode(await self.perform(Request(method, target, data, timeout_s=timeout_s), expect_json=True))

    async def perform(self, request: Request | Stream, *, expect_json: bool = False) -> protocol.Response:
        """Perform a request at the first server that can serve it. Raises :class:`Unreachable`.

        Args:
            expect_json: also fail over if a successful response has a body that is not a JSON object.
        """

        async def perform(step: Attempt | Sleep) -> protocol.Response | str | None:
            if isinstance(step, Sleep):
                await asyncio.sleep(step.seconds)
                return None
            is_login = step.request is not request
            return await self._attempt(step, expect_json or is_login)

        failover = Failover(self._servers, self._give_up)
        if isinstance(self.token, Login):
            steps = failover.send_logged_in(request, self.token, request.timeout_s or TIMEOUT_S)
        else:
            steps = failover.send(request, self._read_token)
        return await protocol.drive_async(steps, perform)

    def _read_token(self) -> str:
        assert isinstance(self.token, str)
        if self._token_file:
            self.token = self._token_file()
        return self.token

    def _name(self, url: str) -> str:
        """Return what messages call a server. Nothing listens at the URL that a socket stands in for."""
        return "this host's daemon" if self._socket_path else url

    def _give_up(self, failures: Failures, outcome: str) -> NoReturn:
        self.reachable = False
        reasons = []
        kind = Unreachable
        for url, result in failures:
            if isinstance(result, str):
                reasons.append(f"{self._name(url)}: {result}")
                continue
            problem = _decode(result)
            reasons.append(f"{self._name(url)}: {problem.error_text()}")
            if _is_queued(problem):
                kind = Queued
        raise kind("; ".join(reasons), outcome, are_foreign(failures))

    async def _attempt(self, attempt: Attempt, expect_json: bool) -> protocol.Response | str:
        """Return the response of one server, or the reason why it sent no usable one."""
        try:
            response = await self._request(attempt)
        except (aiohttp.ClientError, OSError, TimeoutError, InvalidServer) as error:
            return describe_error(error)
        must_be_json = expect_json and response.ok and bool(response.body)
        if must_be_json and not isinstance(_decode(response).value, dict):
            return "the response is not a JSON object; is this a discovery server?"
        if response.status not in FAILOVER_STATUSES:
            self.reachable = True
        return response

    async def _request(self, attempt: Attempt) -> protocol.Response:
        url, request, _, attempts = attempt
        default_timeout_s = FAILOVER_TIMEOUT_S if len(self._servers.regular) > 1 else TIMEOUT_S
        timeout_s = request.timeout_s or default_timeout_s
        plain = request if isinstance(request, Request) else Request("GET", request.path)
        delay_s = await _loop_delay_s()
        async with (
            asyncio.timeout(timeout_s + delay_s) as timeout,
            self._open().request(
                plain.method,
                URL(url + plain.path, encoded=True),
                data=plain.body,
                allow_redirects=False,
                headers=attempt.headers,
                timeout=aiohttp.ClientTimeout(sock_connect=min(self._connect_timeout_s, timeout_s) + delay_s),
                trace_request_ctx={"attempts": attempts},
            ) as response,
        ):
            headers = {name.lower(): value for name, value in response.headers.items()}
            attempts.check_origin(response.status, headers)
            self._servers.admit(url, response.status, headers)
            if isinstance(request, Request) or response.status != HTTPStatus.OK:
                result = protocol.Response(response.status, headers, await response.read(), self._name(url))
                attempts.answered(result)
                return result

            timeout.reschedule(None)  # from here on, only `quiet_s` limits the stream
            if request.on_headers(headers):
                await _read_lines(response, request)
            return protocol.Response(response.status, headers, b"", url)

    async def list_instances(self, meta: str, *, follows_view: bool = False) -> list[dict[str, Any]]:
        """Return all committed instances whose metadata contains ``KEY=VALUE``.

        With ``follows_view``, return those that the agent shows to the callers on its host instead.

        Raises:
            Unreachable: no server could serve the request.
        """
        instances: list[dict[str, Any]] = []
        after: str | None = None
        headers = {} if follows_view else protocol.COMMITTED
        while True:
            query = {"meta": meta, "limit": PAGE_SIZE, "after": after}
            request = Request("GET", protocol.with_query(protocol.path("instances"), query), headers=headers)
            response = _decode(await self.perform(request, expect_json=True))
            if not response.ok:
                raise Unreachable(f"{response.server}: {response.error_text()}")
            instances += response.value["instances"]
            after = response.value.get("next")
            if after is None:
                return instances
