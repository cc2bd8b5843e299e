"""A blocking client of the HTTP API, built on :mod:`http.client`, with keep-alive and failover between servers.

A request moves to the next server after a connection error or status 502, 503 or 504. Writes carry an
``Idempotency-Key``, so retrying after an unknown outcome is safe (guarantee 7 in docs/guarantees.md). If an edge
(a read-only replica) redirects a request to a node with 307, the request is repeated there, with the token. A
redirect from HTTPS to HTTP is refused.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import socket
import ssl
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO, Final, Self
from urllib.parse import urlsplit

from discovery.client.protocol import API as API
from discovery.client.protocol import ENCODING_ERRORS as ENCODING_ERRORS
from discovery.client.protocol import Response as Response
from discovery.client.protocol import Unreachable as Unreachable
from discovery.client.protocol import content_type, new_idempotency_key
from discovery.client.protocol import path as path
from discovery.client.protocol import with_query as with_query
from discovery.client.servers import DEFAULT_SERVER as DEFAULT_SERVER
from discovery.client.servers import InvalidServer as InvalidServer
from discovery.client.servers import redirect_origin, server_url
from discovery.security import client_tls

CONNECT_TIMEOUT_S: Final = 2.0
TIMEOUT_S: Final = 15.0  # longer than the server's 10 s write timeout
FAILOVER_STATUSES: Final = frozenset({502, 503, 504})

Body = bytes | BinaryIO | None
BodyReader = Callable[[http.client.HTTPResponse], bytes]
ContextFactory = Callable[[], ssl.SSLContext]


class Connection:
    """A keep-alive connection to one server. It opens on demand, and reconnects once if the server has closed it."""

    def __init__(self, url: str, tls_context: ContextFactory = client_tls.context) -> None:
        self.url = server_url(url)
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
                socket.socket.shutdown(sock, socket.SHUT_RDWR)  # SSLSocket.shutdown would also switch TLS off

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
        read_body: BodyReader = http.client.HTTPResponse.read,
    ) -> Response:
        """Send one request.

        Args:
            body: bytes, or a file, which is sent from its start.
            timeout_s: applies separately to connecting, sending and each wait for data.
            read_body: reads the body of a successful response and returns the bytes to keep.

        Raises:
            OSError, http.client.HTTPException: no response was received.
        """
        reused = self._http is not None
        try:
            return self._exchange(method, path, body, headers, timeout_s, read_body)
        except (ConnectionError, http.client.BadStatusLine):
            self.close()
            if not reused:
                raise
            return self._exchange(method, path, body, headers, timeout_s, read_body)

    def _exchange(
        self, method: str, path: str, body: Body, headers: Mapping[str, str], timeout_s: float, read_body: BodyReader
    ) -> Response:
        try:
            connection = self._open(timeout_s)
            self._send(connection, method, path, body, headers)
            response = connection.getresponse()
            data = read_body(response) if 200 <= response.status < 300 else response.read()
        except BaseException:
            self.close()
            raise
        if response.will_close:
            self.close()
        return Response(response.status, {name.lower(): value for name, value in response.getheaders()}, data, self.url)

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
            host, port = self._parts.hostname or "", self._parts.port
            connect_s = min(timeout_s, CONNECT_TIMEOUT_S)
            if self._parts.scheme == "https":
                context = self._tls_context()
                self._http = http.client.HTTPSConnection(host, port or 443, timeout=connect_s, context=context)
            else:
                self._http = http.client.HTTPConnection(host, port or 80, timeout=connect_s)
            self._http.connect()
            self._socket = self._http.sock
        if self._http is None or self._aborted:
            raise ConnectionAbortedError("the request was aborted")
        self._http.sock.settimeout(timeout_s)
        return self._http


@dataclass
class Client:
    """A client that tries its servers in order, starting with the last one that responded.

    Args:
        token: a bearer token, or empty.
        token_file: a token file that is read for every request, so that the token can be rotated.
        tls_context: returns the TLS context for each new HTTPS connection.

    Raises:
        InvalidServer: a server URL is invalid.
    """

    servers: Sequence[str]
    token: str = field(default="", repr=False)
    timeout_s: float = TIMEOUT_S
    token_file: Path | None = None
    tls_context: ContextFactory = client_tls.context
    _connections: list[Connection] = field(init=False)
    _redirect_targets: dict[str, Connection] = field(init=False, default_factory=dict)
    _aborted: bool = field(init=False, default=False)

    def __post_init__(self) -> None:
        self._connections = [Connection(url, self.tls_context) for url in self.servers or (DEFAULT_SERVER,)]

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
    ) -> Response:
        """Send a request to the first server that can serve it. If none can, return the last error response.

        Args:
            timeout_s: overrides the client's timeout for each server.
            failover_on: statuses after which the next server is tried.
            read_body: as in :meth:`Connection.request`; it may be called once per server.

        Raises:
            Unreachable: no server responded.
        """
        request_headers = dict(headers or {})
        if body is not None:
            request_headers["Content-Type"] = content_type(path)
        if self.token_file is not None:
            self.token = client_tls.read_token(self.token_file, self.token)
        if self.token:
            request_headers["Authorization"] = f"Bearer {self.token}"
        last_error: Response | None = None
        reasons = []
        for connection in list(self._connections):
            try:
                response = connection.request(
                    method, path, body, request_headers, timeout_s or self.timeout_s, read_body
                )
                if response.status == http.client.TEMPORARY_REDIRECT:
                    node = self._redirect_target(redirect_origin(connection.url, response.headers.get("location", "")))
                    response = node.request(method, path, body, request_headers, timeout_s or self.timeout_s, read_body)
            except (OSError, http.client.HTTPException, InvalidServer) as error:
                reasons.append(f"{connection.url}: {connection.https_hint(error) or client_tls.describe_error(error)}")
                continue
            if response.status not in failover_on:
                self.prefer(connection.url)
                return response
            last_error = response
        if last_error is not None:
            return last_error
        raise Unreachable("no server answered\n" + "\n".join(f"  {reason}" for reason in reasons))

    def _redirect_target(self, origin: str) -> Connection:
        """Return the connection to the node that an edge redirects to."""
        connection = self._redirect_targets.setdefault(origin, Connection(origin, self.tls_context))
        if self._aborted:
            connection.abort()
        return connection

    def rotate(self) -> None:
        """Move the first server to the end of the list."""
        self._connections[:] = self._connections[1:] + self._connections[:1]

    def abort(self) -> None:
        """Make the current request and all later ones fail. Any thread may call this."""
        self._aborted = True
        for connection in (*self._connections, *self._redirect_targets.values()):
            connection.abort()

    def set_read_timeout(self, timeout_s: float) -> None:
        """Change the timeout for the rest of the current response. For use in ``read_body``."""
        for connection in (*self._connections, *self._redirect_targets.values()):
            connection.set_read_timeout(timeout_s)

    def prefer(self, url: str) -> None:
        """Rotate the list so that the server with this complete URL is tried first."""
        index = [connection.url for connection in self._connections].index(url)
        self._connections[:] = self._connections[index:] + self._connections[:index]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close all connections."""
        for connection in (*self._connections, *self._redirect_targets.values()):
            connection.close()
