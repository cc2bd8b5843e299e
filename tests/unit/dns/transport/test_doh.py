"""Extraction of DNS queries from DoH requests, and the errors for invalid requests."""

import base64
import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.dns.transport import doh
from harness.fakes.dns_case import query_packet

MESSAGE = query_packet("web.default.svc.cluster.local")
messages = st.binary(min_size=12, max_size=600)


def text(message: bytes) -> str:
    return base64.urlsafe_b64encode(message).decode().rstrip("=")


def get(path: str) -> dict[str, str]:
    return {":method": "GET", ":path": path}


def post(content_type: str = doh.MEDIA_TYPE, path: str = doh.PATH) -> dict[str, str]:
    return {":method": "POST", ":path": path, "content-type": content_type}


@given(messages)
def test_get_and_post_round_trip(message: bytes) -> None:
    assert doh.extract_query(get(f"/dns-query?dns={text(message)}"), b"") == message
    assert doh.extract_query(get(f"/dns-query?ct=x&dns={text(message)}"), b"") == message
    assert doh.extract_query(post(), message) == message
    assert doh.extract_query(post("Application/DNS-Message; charset=x"), message) == message


@pytest.mark.parametrize(
    ("headers", "body", "status", "fragment"),
    [
        (get("/"), b"", 404, "/dns-query"),
        (get("/dns-query/?dns=AAAA"), b"", 404, "/dns-query"),
        (get("/dns-query"), b"", 400, "?dns="),
        (get(f"/dns-query?dns={text(MESSAGE)}&dns={text(MESSAGE)}"), b"", 400, "once"),
        (get("/dns-query?dns="), b"", 400, "12 bytes"),
        (get("/dns-query?dns=AAAA"), b"", 400, "12 bytes"),
        (get(f"/dns-query?dns={base64.urlsafe_b64encode(MESSAGE + b'x').decode()}="), b"", 400, "base64url"),
        (get("/dns-query?dns=AAAAAAAAAAAAAAAAA+AA"), b"", 400, "base64url"),
        (get("/dns-query?dns=AAAAAAAAAAAAAAAAAAAAA"), b"", 400, "base64url"),
        (get("/dns-query?dns=%00%00\u00e9"), b"", 400, "base64url"),
        ({":method": "PUT", ":path": "/dns-query"}, MESSAGE, 405, "GET or POST"),
        ({":method": "HEAD", ":path": "/dns-query"}, b"", 405, "GET or POST"),
        (post("application/json"), b"{}", 415, doh.MEDIA_TYPE),
        (post(""), MESSAGE, 415, doh.MEDIA_TYPE),
        (post(), b"", 400, "12 bytes"),
        (post(), bytes(65536), 413, "65535"),
        ({}, b"", 404, "/dns-query"),
    ],
)
def test_invalid_request_gets_explanatory_error(
    headers: dict[str, str], body: bytes, status: int, fragment: str
) -> None:
    with pytest.raises(doh.InvalidRequest) as error:
        doh.extract_query(headers, body)
    assert error.value.status == status
    assert fragment in str(error.value)
    response = doh.error_response(error.value)
    assert dict(response.headers)[":status"] == str(status)
    assert dict(response.headers)["content-length"] == str(len(response.body))
    assert fragment.encode() in response.body


@given(st.dictionaries(st.sampled_from([":method", ":path", "content-type"]), st.text()), st.text(), st.binary())
def test_any_request_is_parsed_or_rejected(headers: dict[str, str], query: str, body: bytes) -> None:
    for request in (headers, get(f"/dns-query?dns={query}"), post(query)):
        with contextlib.suppress(doh.InvalidRequest):
            assert len(doh.extract_query(request, body)) >= 12
