"""The HTTP mapping of DNS over HTTPS (DoH, RFC 8484). No I/O, and independent of the HTTP library.

1. The only path is ``/dns-query``, the default of all clients.
2. A GET has the message in the ``dns`` parameter, in base64url without padding (section 6).
3. A POST has the message in its body, as ``application/dns-message``.
"""

import binascii
from collections.abc import Mapping
from typing import Final, NamedTuple

from discovery.dns.protocol import padding
from discovery.dns.protocol.message import HEADER_BYTES, TCP_BYTES_MAX

PATH: Final = "/dns-query"
MEDIA_TYPE: Final = "application/dns-message"
_FROM_BASE64URL: Final = str.maketrans("-_+/=", "+/???")  # characters that base64url forbids are mapped to invalid ones


class HttpResponse(NamedTuple):
    """An HTTP response. The status is in the ``:status`` header."""

    headers: list[tuple[str, str]]
    body: bytes


class InvalidRequest(ValueError):
    """The request holds no DNS query. The message says why, and ``status`` is the HTTP status code."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status = status


def extract_query(headers: Mapping[str, str], body: bytes) -> bytes:
    """Return the DNS message of a request.

    Args:
        headers: lower-case names, including the HTTP/2 pseudo-headers ``:method`` and ``:path``.

    Raises:
        InvalidRequest: if the request holds no message.
    """
    path, _, query = headers.get(":path", "").partition("?")
    if path != PATH:  # 1
        raise InvalidRequest(404, f"not found; send DNS queries to {PATH}")
    method = headers.get(":method", "")
    if method == "GET":
        message = _from_query(query)
    elif method == "POST":
        message = _from_body(headers.get("content-type", ""), body)
    else:
        raise InvalidRequest(405, "method not allowed; use GET or POST")
    if len(message) < HEADER_BYTES:
        raise InvalidRequest(400, f"a DNS message must have at least {HEADER_BYTES} bytes, not {len(message)}")
    if len(message) > TCP_BYTES_MAX:
        raise InvalidRequest(413, f"a DNS message must have at most {TCP_BYTES_MAX} bytes")
    return message


def _from_query(query: str) -> bytes:  # 2
    values = [value for name, _, value in (part.partition("=") for part in query.split("&")) if name == "dns"]
    if len(values) != 1:
        raise InvalidRequest(400, f"the dns parameter must appear exactly once: {PATH}?dns=MESSAGE")
    text = values[0].translate(_FROM_BASE64URL)
    try:
        return binascii.a2b_base64(text + "=" * (-len(text) % 4), strict_mode=True)
    except ValueError:
        raise InvalidRequest(400, "the dns parameter must be base64url without padding (RFC 8484 section 6)") from None


def _from_body(content_type: str, body: bytes) -> bytes:  # 3
    if content_type.partition(";")[0].strip().lower() != MEDIA_TYPE:
        raise InvalidRequest(415, f"the content-type must be {MEDIA_TYPE}")
    return body


def dns_response(reply: bytes) -> HttpResponse:
    """Return a 200 response for a DNS message with any RCODE. It may be cached for the TTL of its records."""
    return _response(200, MEDIA_TYPE, reply, ("cache-control", f"max-age={padding.max_age_s(reply)}"))


def error_response(error: InvalidRequest) -> HttpResponse:
    """Return the plain-text error response to an invalid request."""
    extra_headers = [("allow", "GET, POST")] if error.status == 405 else []
    return _response(error.status, "text/plain; charset=utf-8", f"{error}\n".encode(), *extra_headers)


def _response(status: int, media_type: str, body: bytes, *extra_headers: tuple[str, str]) -> HttpResponse:
    headers = [(":status", str(status)), ("content-type", media_type), ("content-length", str(len(body)))]
    return HttpResponse([*headers, ("x-content-type-options", "nosniff"), *extra_headers], body)
