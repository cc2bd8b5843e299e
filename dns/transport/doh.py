"""Which requests DNS over HTTPS takes, and what it says to others (RFC 8484). Pure: no socket, no HTTP library.

A question comes as the body of a POST, or in the path of a GET:

1. ``/dns-query``, where every client looks for it, and nowhere else;
2. ``GET ?dns=``: the message in base64url, without the ``=`` at its end (section 6);
3. ``POST``: the message, as ``application/dns-message``.
"""

from __future__ import annotations

import binascii
from collections.abc import Mapping
from typing import Final, NamedTuple

from discovery.dns.protocol import message as wire
from discovery.dns.protocol import padding

PATH: Final = "/dns-query"
MEDIA_TYPE: Final = "application/dns-message"
_FROM_BASE64URL: Final = str.maketrans("-_+/=", "+/???")  # what base64url has not is made what no base64 has


class HttpResponse(NamedTuple):
    """An HTTP response; its status is the header ``:status``."""

    headers: list[tuple[str, str]]
    body: bytes


class InvalidRequest(ValueError):
    """A request that holds no question. The text says why and what to do; ``status`` is HTTP's."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status = status


def extract_query(headers: Mapping[str, str], body: bytes) -> bytes:
    """The DNS message of a request.

    Args:
        headers: names in lower case, with HTTP/2's ``:method`` and ``:path``.

    Raises:
        Unfit: there is none.
    """
    path, _, query = headers.get(":path", "").partition("?")
    if path != PATH:  # 1
        raise InvalidRequest(404, f"DNS is asked at {PATH}")
    method = headers.get(":method", "")
    if method == "GET":
        message = _from_query(query)
    elif method == "POST":
        message = _from_body(headers.get("content-type", ""), body)
    else:
        raise InvalidRequest(405, "ask by GET or POST")
    if len(message) < wire.HEADER_BYTES:
        raise InvalidRequest(400, f"a DNS message has at least {wire.HEADER_BYTES} bytes, not {len(message)}")
    if len(message) > wire.TCP_BYTES_MAX:
        raise InvalidRequest(413, f"a DNS message has at most {wire.TCP_BYTES_MAX} bytes")
    return message


def _from_query(query: str) -> bytes:  # 2
    given = [value for name, _, value in (part.partition("=") for part in query.split("&")) if name == "dns"]
    if len(given) != 1:
        raise InvalidRequest(400, f"ask for {PATH}?dns=MESSAGE, once")
    text = given[0].translate(_FROM_BASE64URL)
    try:
        return binascii.a2b_base64(text + "=" * (-len(text) % 4), strict_mode=True)
    except ValueError:
        raise InvalidRequest(400, "dns= must be a message in base64url, without = at its end (RFC 8484 section 6)") from None


def _from_body(content_type: str, body: bytes) -> bytes:  # 3
    if content_type.partition(";")[0].strip().lower() != MEDIA_TYPE:
        raise InvalidRequest(415, f"the content-type must be {MEDIA_TYPE}")
    return body


def dns_response(reply: bytes) -> HttpResponse:
    """The response with a DNS message, whatever its response code; caches may keep it as long as its records."""
    return _response(200, MEDIA_TYPE, reply, ("cache-control", f"max-age={padding.max_age_s(reply)}"))


def error_response(unfit: InvalidRequest) -> HttpResponse:
    """What is said to a request without a question."""
    more = [("allow", "GET, POST")] if unfit.status == 405 else []
    return _response(unfit.status, "text/plain; charset=utf-8", f"{unfit}\n".encode(), *more)


def _response(status: int, media_type: str, body: bytes, *more: tuple[str, str]) -> HttpResponse:
    headers = [(":status", str(status)), ("content-type", media_type), ("content-length", str(len(body)))]
    return HttpResponse([*headers, ("x-content-type-options", "nosniff"), *more], body)
