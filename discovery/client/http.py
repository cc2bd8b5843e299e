"""One HTTP request to whichever server answers: the standard library's client, kept alive, servers tried in turn.

A request moves on to the next server when one cannot be reached, breaks off, or says 502, 503 or 504. A write carries
an ``Idempotency-Key``, so that repeating it after an unknown outcome is safe (DESIGN guarantee 7). An edge names the
node that takes what it does not (307); that one is asked then, with the token.
"""

from __future__ import annotations

import http.client
import json
import ssl
import uuid
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, BinaryIO, Final, Self
from urllib.parse import SplitResult, quote, urlencode, urlsplit

from discovery.security import client_tls

DEFAULT_SERVER: Final = "http://127.0.0.1:8500"
CONNECT_TIMEOUT_S: Final = 2.0
TIMEOUT_S: Final = 15.0  # longer than the server's own 10 s for a write
FAILOVER_STATUSES: Final = frozenset({502, 503, 504})
API: Final = "/api/v1/"
ENCODING_ERRORS: Final = (
    "surrogateescape"  # bytes of the command line that are no UTF-8 are sent, and the server says so
)
_BINARY_PATHS: Final = (f"{API}kv/", f"{API}snapshot")

Body = bytes | BinaryIO | None
BodyReader = Callable[[http.client.HTTPResponse], bytes]
ContextFactory = Callable[[], ssl.SSLContext]


class Unreachable(Exception):
    """No server answered; the text has a line for each with its reason."""


class InvalidServer(ValueError):
    """A server's URL is none."""


@dataclass(frozen=True)
class Response:
    """An HTTP answer, read whole. Header names are lower case."""

    status: int
    headers: Mapping[str, str]
    body: bytes
    server: str

    @property
    def ok(self) -> bool:
        """Whether the request succeeded."""
        return 200 <= self.status < 300

    def json(self) -> Any:
        """The body as JSON. Raises :class:`ValueError` when it is none."""
        return json.loads(self.body)


def path(*segments: str) -> str:
    """A path under ``/api/v1/``: each segment percent-encoded whole."""
    return API + "/".join(quote(segment, safe="", errors=ENCODING_ERRORS) for segment in segments)


def with_query(path: str, query: Mapping[str, object]) -> str:
    """``path`` with those parameters of ``query`` that are not ``None``; a list repeats its parameter."""
    given = {name: value for name, value in query.items() if value is not None and value != ()}
    return f"{path}?{urlencode(given, doseq=True, errors=ENCODING_ERRORS)}" if given else path


class Connection:
    """A kept-alive connection to one server; opened when needed, opened again once when the server had closed it."""

    def __init__(self, url: str, tls_context: ContextFactory = client_tls.context) -> None:
        self.url = url
        self._tls_context = tls_context
        self._parts = _parse(url)
        self._http: http.client.HTTPConnection | None = None

    def close(self) -> None:
        """Close it; the next request opens it again."""
        if self._http is not None:
            self._http.close()
            self._http = None

    def https_hint(self, problem: Exception) -> str:
        """What to write instead when that is why a request by plain HTTP failed; empty: it is not."""
        parts = self._parts
        if parts.scheme != "http" or not isinstance(problem, ConnectionResetError | http.client.BadStatusLine):
            return ""
        if not client_tls.speaks_tls(parts.hostname or "", parts.port or 80, CONNECT_TIMEOUT_S):
            return ""
        return f"it speaks HTTPS: write https://{parts.netloc}"

    def request(
        self,
        method: str,
        path: str,
        body: Body,
        headers: Mapping[str, str],
        timeout_s: float,
        read_body: BodyReader = http.client.HTTPResponse.read,
    ) -> Response:
        """One request.

        Args:
            body: a file is sent from its beginning.
            timeout_s: for the whole request but a slow body: connecting, sending and each wait for data.
            take: reads the body of a success; what it returns is the answer's body.

        Raises:
            OSError, http.client.HTTPException: no answer came.
        """
        kept = self._http is not None
        try:
            return self._exchange(method, path, body, headers, timeout_s, read_body)
        except (ConnectionError, http.client.BadStatusLine):
            self.close()
            if not kept:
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
        """Send; a server that will not take a file says why without reading to its end, which is no error here."""
        is_file = body is not None and not isinstance(body, bytes)
        if is_file:
            body.seek(0)  # type: ignore[union-attr]
        try:
            connection.request(method, self._parts.path.rstrip("/") + path, body, dict(headers))
        except ConnectionError:
            if not is_file:
                raise

    def _open(self, timeout_s: float) -> http.client.HTTPConnection:
        if self._http is None:
            host, port = self._parts.hostname or "", self._parts.port
            connect_s = min(timeout_s, CONNECT_TIMEOUT_S)
            if self._parts.scheme == "https":
                context = self._tls_context()
                self._http = http.client.HTTPSConnection(host, port or 443, timeout=connect_s, context=context)
            else:
                self._http = http.client.HTTPConnection(host, port or 80, timeout=connect_s)
            self._http.connect()
        self._http.sock.settimeout(timeout_s)
        return self._http


def _parse(url: str) -> SplitResult:
    try:
        parts = urlsplit(url if "//" in url else f"http://{url}")
        fine = parts.scheme in ("http", "https") and parts.hostname and parts.port != 0
    except ValueError:
        fine = False
    if not fine:
        raise InvalidServer(f"{url!r} is no server: write http://HOST:PORT")
    return parts


@dataclass
class Client:
    """Servers in the order to try them; the one that answered last is asked first.

    Args:
        token: bearer token, ``""`` for none.
        token_file: with one, read for every request: it may become another while a process lives.
        trusting: which certificates are believed with HTTPS; asked for every new connection.

    Raises:
        BadServer: a URL is none.
    """

    servers: Sequence[str]
    token: str = ""
    timeout_s: float = TIMEOUT_S
    token_file: Path | None = None
    tls_context: ContextFactory = client_tls.context
    _connections: list[Connection] = field(init=False)
    _redirect_targets: dict[str, Connection] = field(init=False, default_factory=dict)

    def __post_init__(self) -> None:
        self._connections = [Connection(url, self.tls_context) for url in self.servers or (DEFAULT_SERVER,)]

    def get(self, path: str) -> Response:
        """Read. Raises :class:`Unreachable`."""
        return self.send("GET", path)

    def write(self, method: str, path: str, body: object = None) -> Response:
        """Change something, safely repeated on the next server. Raises :class:`Unreachable`.

        Args:
            body: bytes as they are, anything else as JSON, ``None`` for no body.
        """
        if body is not None and not isinstance(body, bytes):
            body = json.dumps(body, ensure_ascii=False).encode(errors=ENCODING_ERRORS)
        return self.send(method, path, body, {"Idempotency-Key": uuid.uuid4().hex})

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
        """One request, on the first server that can serve it; else the last refusal.

        Args:
            timeout_s: for each server, instead of the client's own.
            pass_on: answers after which the next server is asked.
            take: reads the body of a success, as in :meth:`Connection.request`; anew for each server.

        Raises:
            Unreachable: not one server answered.
        """
        sent = dict(headers or {})
        if body is not None:
            sent["Content-Type"] = "application/octet-stream" if path.startswith(_BINARY_PATHS) else "application/json"
        if self.token_file is not None:
            self.token = client_tls.read_token(self.token_file, self.token)
        if self.token:
            sent["Authorization"] = f"Bearer {self.token}"
        refusal: Response | None = None
        reasons = []
        for connection in list(self._connections):
            try:
                answer = connection.request(method, path, body, sent, timeout_s or self.timeout_s, read_body)
                if answer.status == http.client.TEMPORARY_REDIRECT:
                    node = self._redirect_target(answer.headers.get("location", ""))
                    answer = node.request(method, path, body, sent, timeout_s or self.timeout_s, read_body)
            except (OSError, http.client.HTTPException, InvalidServer) as problem:
                reasons.append(f"{connection.url}: {connection.https_hint(problem) or _reason(problem)}")
                continue
            if answer.status not in failover_on:
                self._prefer(connection)
                return answer
            refusal = answer
        if refusal is not None:
            return refusal
        raise Unreachable("no server answered\n" + "\n".join(f"  {reason}" for reason in reasons))

    def _redirect_target(self, location: str) -> Connection:
        """Of an edge, the node that it names."""
        parts = urlsplit(location)
        return self._redirect_targets.setdefault(
            parts.netloc, Connection(f"{parts.scheme}://{parts.netloc}", self.tls_context)
        )

    def _prefer(self, connection: Connection) -> None:
        """Ask ``connection`` first from now on; the others keep their turn."""
        index = self._connections.index(connection)
        self._connections[:] = self._connections[index:] + self._connections[:index]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close all connections."""
        for connection in (*self._connections, *self._redirect_targets.values()):
            connection.close()


def _reason(problem: Exception) -> str:
    if isinstance(problem, TimeoutError):
        return "no answer in time"
    text = problem.strerror if isinstance(problem, OSError) else None
    return text or str(problem) or type(problem).__name__
