"""Send HTTP requests to the API server, with TLS settings, credentials, timeouts and size limits."""

import contextlib
import functools
import socket
import ssl
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from http import HTTPStatus
from pathlib import Path
from typing import Final

import httpx2
import msgspec

from discovery import __version__
from discovery.base import limits
from discovery.base.credentials import client_tls, pem_files
from discovery.base.kubernetes.credentials import (
    Credential,
    CredentialError,
    CredentialSource,
    StoredCredentials,
)
from discovery.base.system import user_files

CONNECT_S_MAX: Final = 5.0
_ACCEPT: Final = "application/json, */*"  # as in kubectl; the signing keys have a media type of their own

# Keep-alive probes reveal within seconds that the server's host is gone or has restarted, although a watch is idle.
_SOCKET_OPTIONS: Final = [(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)] + [
    (socket.IPPROTO_TCP, getattr(socket, name), value)
    for name, value in (("TCP_KEEPIDLE", 3), ("TCP_KEEPINTVL", 3), ("TCP_KEEPCNT", 5))
    if hasattr(socket, name)
]


class ApiServerError(Exception):
    """A request has failed. ``status`` is that of the response, or 0 if it is not known."""

    def __init__(self, message: str, status: int = 0) -> None:
        super().__init__(message)
        self.status = status


class InvalidResponse(ApiServerError):
    """A response is malformed, is too large or does not end."""


@dataclass(frozen=True)
class ApiConfig:
    """The address of an API server and the way to connect to it.

    Attributes:
        url: an ``http`` or ``https`` URL without a password.
        ca: the trusted certificates in PEM format, or ``None`` for those of the system.
        server_name: the name that the server's certificate must have, if not the host of the URL.
        headers: further request headers, for impersonation.
        ca_file: the file that ``ca`` came from. It is read again for each connection.
    """

    url: str
    credentials: CredentialSource = field(default_factory=StoredCredentials)
    ca: str | None = None
    server_name: str = ""
    proxy_url: str = field(default="", repr=False)
    headers: tuple[tuple[str, str], ...] = ()
    ca_file: Path | None = None


@functools.lru_cache(maxsize=2)
def tls_context(ca: str | None, certificate: str = "", key: str = "") -> ssl.SSLContext:
    """Return a context that verifies the server's chain and name, and presents the client certificate, if any.

    Raises:
        ssl.SSLError: ``ca`` contains no certificate.
        CredentialError: the client certificate or its key is invalid.
    """
    context = client_tls.verifying_context(cadata=ca)
    if certificate or key:
        try:
            with pem_files.in_memory(f"{certificate}\n{key}".encode()) as path:
                context.load_cert_chain(path, password=b"")  # without a password, OpenSSL would prompt for one
        except OSError as error:
            raise CredentialError(
                f"cannot load the client certificate and key, which must be an unencrypted pair in PEM format: {error}"
            ) from None
    return context


class Transport:
    """A sender of requests. It uses one connection per request, so that each has the current credentials.

    Its methods raise ApiServerError unless the status is 2xx, and httpx2.TransportError if the connection fails.
    Redirects are not followed.
    """

    def __init__(self, config: ApiConfig) -> None:
        self._config = config
        self._ca = config.ca
        headers = [("Accept", _ACCEPT), ("User-Agent", f"discovery/{__version__}"), *config.headers]
        self._headers = [(name.encode(), value.encode()) for name, value in headers]

    def request(
        self, method: str, path: str, timeout_s: float, params: Mapping[str, str] | None = None, body: object = None
    ) -> bytes:
        """Send a request with an optional JSON body, and return the body of the response."""
        with self.stream(method, path, timeout_s, params, body) as chunks:
            return _read_body(chunks, limits.KUBERNETES_PAGE_BYTES_MAX, "a list page")

    @contextlib.contextmanager
    def stream(
        self, method: str, path: str, timeout_s: float, params: Mapping[str, str] | None = None, body: object = None
    ) -> Iterator[Iterator[bytes]]:
        """Send a request, and provide the chunks of the response. After 401, repeat it once with new credentials."""
        url = self._config.url.rstrip("/") + path
        request = httpx2.Request(method, url, params=params, json=body, headers=self._headers)
        request.extensions["timeout"] = httpx2.Timeout(CONNECT_S_MAX, read=timeout_s).as_dict()
        if self._config.server_name:
            request.extensions["sni_hostname"] = self._config.server_name

        credential = self._config.credentials.get()
        with contextlib.ExitStack() as cleanup:
            try:
                chunks = self._send(request, credential, timeout_s, cleanup)
            except ApiServerError as error:
                if error.status != HTTPStatus.UNAUTHORIZED:
                    raise
                cleanup.close()
                if (renewed := self._config.credentials.get(rejected=credential)) == credential:
                    raise
                chunks = self._send(request, renewed, timeout_s, cleanup)
            yield chunks

    def _current_ca(self) -> str | None:
        """Return the last valid content of the CA file."""
        with contextlib.suppress(ssl.SSLError, ValueError):
            if self._ca and self._config.ca_file and (ca := user_files.read_pem(self._config.ca_file)):
                tls_context(ca)
                self._ca = ca
        return self._ca

    def _send(
        self, request: httpx2.Request, credential: Credential, timeout_s: float, cleanup: contextlib.ExitStack
    ) -> Iterator[bytes]:
        connection = httpx2.HTTPTransport(
            verify=tls_context(self._current_ca(), credential.certificate, credential.key),
            proxy=self._config.proxy_url or None,
            socket_options=_SOCKET_OPTIONS,
        )
        cleanup.enter_context(connection)
        request.headers.pop("Authorization", None)  # that of a rejected attempt
        if credential.token:
            request.headers["Authorization"] = f"Bearer {credential.token}"
        response = connection.handle_request(request)
        cleanup.callback(response.close)
        chunks = _with_deadline(response.iter_raw(), timeout_s)
        if not response.is_success:
            body = _read_body(chunks, limits.KUBERNETES_LINE_BYTES_MAX, "an error response")
            message = _error_message(body, credential) or httpx2.codes.get_reason_phrase(response.status_code)
            raise ApiServerError(f"the API server returned {response.status_code}: {message}", response.status_code)
        return chunks


def _with_deadline(chunks: Iterable[bytes], timeout_s: float) -> Iterator[bytes]:
    """Pass chunks on for a limited time. A read timeout alone would not detect a response that trickles."""
    deadline = time.monotonic() + timeout_s
    for chunk in chunks:
        if time.monotonic() > deadline:
            raise InvalidResponse(f"timed out: the response did not end within {timeout_s:g} s")
        yield chunk


def _read_body(chunks: Iterable[bytes], max_bytes: int, subject: str) -> bytes:
    body = bytearray()
    for chunk in chunks:
        body += chunk
        if len(body) > max_bytes:
            raise InvalidResponse(f"{subject} exceeds {max_bytes} bytes")
    return bytes(body)


class _Status(msgspec.Struct):
    message: str = ""


_status_decoder: Final = msgspec.json.Decoder(_Status)


def _error_message(body: bytes, credential: Credential) -> str:
    """Return the message of a Status object, or else the body. A proxy's error page may quote the token."""
    text = body.decode(errors="replace")
    with contextlib.suppress(ValueError, RecursionError):
        text = _status_decoder.decode(text).message or text
    return (text.replace(credential.token, "[redacted]") if credential.token else text).strip()


def split_events(chunks: Iterable[bytes], max_bytes: int) -> Iterator[bytes]:
    """Yield the complete lines of a watch that are not blank. Raises InvalidResponse."""
    pending = b""
    for chunk in chunks:
        *lines, pending = (pending + chunk).split(b"\n")
        if any(len(line) > max_bytes for line in (*lines, pending)):
            raise InvalidResponse(f"a watch event exceeds {max_bytes} bytes")
        yield from filter(None, map(bytes.strip, lines))
