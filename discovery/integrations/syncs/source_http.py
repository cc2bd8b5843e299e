"""HTTP with httpx2, for the sources that are not discovery clusters and have no client library: Consul and etcd."""

import socket
import ssl
import time
from collections.abc import Mapping
from typing import Final

import httpx2

from discovery import __version__
from discovery.base.credentials import client_tls
from discovery.integrations.syncs.engine.model import SourceUnavailable, excerpt

FAILURES: Final = (httpx2.HTTPError, httpx2.InvalidURL, OSError, RuntimeError)  # RuntimeError: after close()
"""The exceptions of a request that got no usable response."""
_HEADERS: Final = {"User-Agent": f"discovery/{__version__}", "Accept-Encoding": "identity"}
_ERROR_CHARS_MAX: Final = 200
_DROPPED: Final = (httpx2.ReadError, httpx2.WriteError, httpx2.RemoteProtocolError)
_USE_HTTPS: Final = "write https:// before it in --source, and pass its CA with --source-ca"


class RequestFailed(SourceUnavailable):
    """A request to the source has failed. ``status`` is that of the response, or 0 if there was none."""

    def __init__(self, reason: str, status: int = 0) -> None:
        super().__init__(reason)
        self.status: Final = status


class ResponseTooLarge(OSError):
    """A response, or one message of a stream, exceeds its limit."""

    def __init__(self, max_bytes: int) -> None:
        super().__init__(f"its response exceeds {max_bytes} bytes")


def connect(tls: ssl.SSLContext | None, headers: Mapping[str, str] | None = None) -> httpx2.Client:
    """Return a client that follows no redirect and uses no proxy. ``tls`` may be ``None`` only for ``http://``."""
    options = [(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)]
    transport = httpx2.HTTPTransport(verify=tls or False, socket_options=options)
    return httpx2.Client(transport=transport, headers={**_HEADERS, **(headers or {})}, trust_env=False)


def read_body(response: httpx2.Response, max_bytes: int, deadline: float) -> bytes:
    """Read a streamed body by a monotonic deadline. httpx2 limits only each wait. Raises :data:`FAILURES`."""
    parts, size = [], 0
    for chunk in response.iter_raw():
        parts.append(chunk)
        size += len(chunk)
        if size > max_bytes:
            raise ResponseTooLarge(max_bytes)
        if time.monotonic() > deadline:
            raise httpx2.ReadTimeout("timed out")
    return b"".join(parts)


def describe_error(error: Exception, url: str) -> str:
    """Return the text of one of the :data:`FAILURES`, with a remedy if TLS has failed or may be missing."""
    text = str(error)
    if url.startswith("http:") and isinstance(error, _DROPPED):
        return f"{text.rstrip('.')}; if the server expects HTTPS, {_USE_HTTPS}"
    if "WRONG_VERSION_NUMBER" in text:
        return client_tls.NO_TLS
    if "CERTIFICATE_VERIFY_FAILED" in text:
        return f"check the name in --source, and pass its CA with --source-ca: {text}"
    return text


def quote(text: str, token: str | None) -> str:
    """Return the start of a server's message as one printable line, without the token."""
    if "HTTP request to an HTTPS server" in text:  # the answer of a server in Go
        return f"the server expects HTTPS; {_USE_HTTPS}"
    line = " ".join((text.replace(token, "[redacted]") if token else text).split())
    return excerpt(line[:_ERROR_CHARS_MAX])
