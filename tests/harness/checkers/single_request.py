"""An HTTP client that sends each request exactly once and reports whether it may have been received.

Client libraries retry failed requests on their own; aiohttp does so for PUT and DELETE, even on new connections. A
write that was applied just before its server died then ends in "connection refused" and appears never to have been
sent.
"""

import asyncio
import http.client
import io
from collections.abc import Mapping
from dataclasses import dataclass

from harness.cluster.nodes import HttpResponse


class NotSent(OSError):
    """The connection could not be established, so the request had no effect."""


class IncompleteResponse(OSError):
    """The connection closed before the response was complete."""


@dataclass(frozen=True)
class SingleRequestClient:
    """A client that opens one connection for each request. ``connect_s`` is the connect timeout."""

    url: str
    connect_s: float = 0.5

    async def send(
        self, method: str, path: str, body: bytes = b"", headers: Mapping[str, str] | None = None, timeout_s: float = 5
    ) -> HttpResponse:
        """Send a request and return the response, with header names in lower case.

        Raises:
            NotSent: the request definitely had no effect.
            OSError, TimeoutError: the outcome is unknown.
        """
        host, _, port = self.url.removeprefix("http://").rpartition(":")
        try:
            async with asyncio.timeout(min(self.connect_s, timeout_s)):
                reader, writer = await asyncio.open_connection(host, int(port))
        except (OSError, TimeoutError) as error:
            raise NotSent(f"{self.url}: {error!r}") from error
        lines = {"Host": f"{host}:{port}", "Connection": "close", "Content-Length": str(len(body)), **(headers or {})}
        head = "".join([f"{method} {path} HTTP/1.1\r\n", *(f"{name}: {value}\r\n" for name, value in lines.items())])
        try:
            async with asyncio.timeout(timeout_s):
                writer.write(f"{head}\r\n".encode() + body)
                return parse_response(await reader.read())
        finally:
            writer.close()


def parse_response(received: bytes) -> HttpResponse:
    """Parse the only response of a closed connection. Raises :class:`IncompleteResponse`."""
    head, end, body = received.partition(b"\r\n\r\n")
    status, _, lines = head.partition(b"\r\n")
    if not end:
        raise IncompleteResponse(f"incomplete response head: got {len(received)} bytes")
    headers = {name.lower(): value for name, value in http.client.parse_headers(io.BytesIO(lines + end)).items()}
    if len(body) != int(headers.get("content-length", 0)):
        raise IncompleteResponse(f"incomplete body: got {len(body)} of {headers.get('content-length')} bytes")
    return HttpResponse(int(status.split()[1]), headers, body)
