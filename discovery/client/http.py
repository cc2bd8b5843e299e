"""A blocking client of the HTTP API, built on :mod:`http.client`, with keep-alive and failover between servers.

:mod:`.failover` decides where a request goes. Writes carry an ``Idempotency-Key``, so retrying after an unknown outcome
is safe (guarantee 7 in docs/guarantees.md). No redirect is followed.
"""

import _socket
import contextlib
import functools
import http.client
import json
import socket
import ssl
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO, Final, Self
from urllib.parse import urlsplit

from discovery.base.credentials import client_tls
from discovery.base.retry.server_list import ServerList, server_url
from discovery.client import forks
from discovery.client.failover import Attempt, Attempts, Failover, Failures, are_foreign
from discovery.client.login import Login
from discovery.client.protocol import API as API
from discovery.client.protocol import (
    CONNECT_TIMEOUT_S,
    Request,
    Route,
    Sleep,
    content_type,
    drive,
    new_idempotency_key,
)
from discovery.client.protocol import ENCODING_ERRORS as ENCODING_ERRORS
from discovery.client.protocol import FAILOVER_STATUSES as FAILOVER_STATUSES
from discovery.client.protocol import Response as Response
from discovery.client.protocol import Unreachable as Unreachable
from discovery.client.protocol import path as path
from discovery.client.protocol import with_query as with_query
from discovery.client.servers import DEFAULT_SERVER as DEFAULT_SERVER
from discovery.client.servers import InvalidServer as InvalidServer
from discovery.client.servers import to_list

TIMEOUT_S: Final = 15.0  # longer than the server's 10 s write timeout

Body = bytes | BinaryIO | None
BodyReader = Callable[[http.client.HTTPResponse], bytes]
ContextFactory = Callable[[], ssl.SSLContext]


class Connection:
    """A keep-alive connection to one server. It opens on demand, and reconnects once if the server has closed it.

    Args:
        admit: receives the status and the headers of each response before its body is read, and may raise.
    """

    def __init__(self, url: str, tls_context: ContextFactory, admit: Callable[[int, Mapping[str, str]], None]) -> None:
        self.url = server_url(url)
        self._admit = admit
        self._tls_context = tls_context
        self._parts = urlsplit(self.url)
        self._http: http.client.HTTPConnection | None = None
        self._socket: socket.socket | None = None  # http.client forgets it if a response ends with the connection
        self._aborted = False

    def abort(self) -> None:
        """Make the current request and all later ones fail. Any thread may call this."""
        self._aborted = True
        if (sock := self._socket) is not None:
            with contextlib.suppress(OSError):
                # SSLSocket.shutdown would also switch TLS off. gevent's wrapper works only in its own thread.
                _socket.socket.shutdown(getattr(sock, "_sock", sock), socket.SHUT_RDWR)

    def set_read_timeout(self, timeout_s: float) -> None:
        """Change the timeout for the rest of the current response."""
        if self._socket is not None:
            self._socket.settimeout(timeout_s)

    def close(self) -> None:
        """Close the connection. The next request reopens it."""
        if self._http is not None:
            self._http.close()
            self._http = self._socket = None

    def https_hint(self, error: Exception) -> str:
        """Return a hint if a plain HTTP request failed because the server expects HTTPS, otherwise an empty string."""
        parts = self._parts
        was_reset = isinstance(error, ConnectionResetError | http.client.BadStatusLine)
        if parts.scheme != "http" or self._aborted or not was_reset:
            return ""
        if not client_tls.speaks_tls(parts.hostname or "", parts.port or 80, CONNECT_TIMEOUT_S):
            return ""
        return f"the server expects HTTPS: use https://{parts.netloc}"

    def request(
        self,
        method: str,
        path: str,
        body: Body,
        headers: Mapping[str, str],
        timeout_s: float,
        read_body: BodyReader,
        attempts: Attempts,
    ) -> Response:
        """Send one request.

        Args:
            body: bytes, or a file, which is sent from its start.
            timeout_s: applies separately to connecting, sending and each wait for data.
            read_body: reads the body of a successful response and returns the bytes to keep.
            attempts: records each time that the request is sent, and the response.

        Raises:
            OSError, http.client.HTTPException: no response was received.
        """
        may_be_closed = self._http is not None  # by the server, while it was idle
        try:
            connection = self._open(timeout_s)
            attempts.sending()
            self._send(connection, method, path, body, headers)
            response = connection.getresponse()
            received = {name.lower(): value for name, value in response.getheaders()}
            attempts.check_origin(response.status, received)
            self._admit(response.status, received)
            data = read_body(response) if 200 <= response.status < 300 else response.read()
        except BaseException as error:
            self.close()
            if may_be_closed and isinstance(error, ConnectionError | http.client.BadStatusLine):
                return self.request(method, path, body, headers, timeout_s, read_body, attempts)
            raise
        if response.will_close:
            self.close()
        result = Response(response.status, received, data, self.url)
        attempts.answered(result)
        return result

    def _send(
        self, connection: http.client.HTTPConnection, method: str, path: str, body: Body, headers: Mapping[str, str]
    ) -> None:
        """Send the request.

        A server may reject a file before reading all of it; its response is then still readable.
        """
        is_file = body is not None and not isinstance(body, bytes)
        if is_file:
            body.seek(0)  # type: ignore[union-attr]
        try:
            connection.request(method, self._parts.path.rstrip("/") + path, body, dict(headers))
        except ConnectionError:
            if not is_file:
                raise

    def _open(self, timeout_s: float) -> http.client.HTTPConnection:
        if self._http is None and not self._aborted:
            host = self._parts.hostname or ""
            port = self._parts.port
            connect_s = min(timeout_s, CONNECT_TIMEOUT_S)
            if self._parts.scheme == "https":
                context = self._tls_context()
                self._http = http.client.HTTPSConnection(host, port or 443, timeout=connect_s, context=context)
            else:
                self._http = http.client.HTTPConnection(host, port or 80, timeout=connect_s)
            self._http.connect()
            self._socket = self._http.sock
            forks.close_in_children(self._http.sock)
        if self._http is None or self._aborted:
            raise ConnectionAbortedError("the request was aborted")
        self._http.sock.settimeout(timeout_s)
        return self._http


def _last_response(failures: Failures, outcome: str) -> Response:
    """Return the last error response, so that the caller can show it. Raise Unreachable if there is none."""
    responses = [result for _, result in failures if isinstance(result, Response)]
    if responses:
        return responses[-1]
    reasons = "\n".join(f"  {url}: {reason}" for url, reason in failures)
    raise Unreachable(f"no server answered\n{reasons}", outcome, are_foreign(failures))


@dataclass
class Client:
    """A client that tries its servers in the order of a :class:`ServerList`.

    Args:
        servers: URLs, or a list that other clients may share.
        token: a bearer token, a login that provides one, or empty.
        token_file: a token file that is read for every request, so that the token can be rotated.
        tls_context: returns the TLS context for each new HTTPS connection.
        only: the one server of the list to use, or empty.
        current_token: replaces the reading of ``token_file``.

    Raises:
        InvalidServer: a server URL is invalid.
    """

    servers: Sequence[str] | ServerList
    token: str | Login = field(default="", repr=False)
    timeout_s: float = TIMEOUT_S
    token_file: Path | None = None
    tls_context: ContextFactory = client_tls.context
    only: str = ""
    current_token: Callable[[], str] | None = None
    server_list: ServerList = field(init=False)
    _connections: dict[str, Connection] = field(init=False, default_factory=dict)
    _aborted: bool = field(init=False, default=False)

    def __post_init__(self) -> None:
        self.server_list = to_list(self.servers)

    def get(self, path: str) -> Response:
        """Send a GET request. Raises :class:`Unreachable`."""
        return self.send("GET", path)

    def write(self, method: str, path: str, body: object = None) -> Response:
        """Send a write with an idempotency key, so that failover is safe. Raises :class:`Unreachable`.

        Args:
            body: bytes are sent unchanged, ``None`` means no body, and anything else is sent as JSON.
        """
        if body is not None and not isinstance(body, bytes):
            body = json.dumps(body, ensure_ascii=False).encode(errors=ENCODING_ERRORS)
        return self.send(method, path, body, {"Idempotency-Key": new_idempotency_key()})

    def send(
        self,
        method: str,
        path: str,
        body: Body = None,
        headers: Mapping[str, str] | None = None,
        *,
        timeout_s: float | None = None,
        failover_on: frozenset[int] = FAILOVER_STATUSES,
        read_body: BodyReader = http.client.HTTPResponse.read,
        route: Route = ServerList.attempts,
    ) -> Response:
        """Send a request to the first server that can serve it. If none can, return the last error response.

        Args:
            timeout_s: overrides the client's timeout for each server.
            failover_on: statuses after which the next server is tried.
            read_body: as in :meth:`Connection.request`; it may be called once per server.

        Raises:
            Unreachable: no server responded.
        """
        limit_s = timeout_s or self.timeout_s
        request = Request(method, path, None, headers or {}, limit_s, route)  # its body may be a file

        def perform(step: Attempt | Sleep) -> Response | str | None:
            if isinstance(step, Attempt) and step.request is request:
                return self._attempt(step, body, read_body)
            return self._perform(step)

        if isinstance(self.token, Login):
            return drive(self._failover().send_logged_in(request, self.token, limit_s, failover_on), perform)
        return drive(self._failover().send(request, self._read_token, failover_on), perform)

    def log_out(self) -> None:
        """Revoke the tokens of the client's login, if it has one."""

        def send(step: object) -> Response:
            assert isinstance(step, Request)
            return drive(self._failover().send(step), self._perform)

        if isinstance(self.token, Login):
            drive(self.token.log_out(), send)

    def _failover(self) -> Failover:
        return Failover(self.server_list, _last_response, self.only, lambda: self._aborted)

    def _read_token(self) -> str:
        assert isinstance(self.token, str)
        if self.current_token is not None:
            self.token = self.current_token()
        elif self.token_file is not None:
            self.token = client_tls.read_token(self.token_file, self.token)
        return self.token

    def _perform(self, step: Attempt | Sleep) -> Response | str | None:
        """Perform a step of a login or a logout."""
        if isinstance(step, Attempt):
            assert isinstance(step.request, Request)
            return self._attempt(step, step.request.body, http.client.HTTPResponse.read)
        if self._aborted:
            raise Unreachable("the request was aborted")
        time.sleep(step.seconds)
        return None

    def _attempt(self, attempt: Attempt, body: Body, read_body: BodyReader) -> Response | str:
        """Return the response of one server, or the reason why it sent none."""
        url, request, headers, record = attempt
        assert isinstance(request, Request)
        if body is not None:
            headers = {**headers, "Content-Type": content_type(request.path)}
        timeout_s = request.timeout_s or self.timeout_s
        connection = self._connection(url)
        try:
            return connection.request(request.method, request.path, body, headers, timeout_s, read_body, record)
        except (OSError, http.client.HTTPException, InvalidServer) as error:
            if https_hint := connection.https_hint(error):
                record.refused()  # the server could not read it
            return https_hint or client_tls.describe_error(error)

    def _connection(self, url: str) -> Connection:
        if url not in self._connections:
            for gone in self._connections.keys() - set(self.server_list.urls):
                self._connections.pop(gone).close()
            admit = functools.partial(self.server_list.admit, url)
            self._connections[url] = Connection(url, self.tls_context, admit)
        if self._aborted:
            self._connections[url].abort()
        return self._connections[url]

    def rotate(self) -> None:
        """Try the first server last from now on."""
        self.server_list.failed(self.server_list.order()[0])

    def abort(self) -> None:
        """Make the current request and all later ones fail. Any thread may call this."""
        self._aborted = True
        for connection in list(self._connections.values()):
            connection.abort()

    def set_read_timeout(self, timeout_s: float) -> None:
        """Change the timeout for the rest of the current response. For use in ``read_body``."""
        for connection in self._connections.values():
            connection.set_read_timeout(timeout_s)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close all connections."""
        for connection in list(self._connections.values()):
            connection.close()
