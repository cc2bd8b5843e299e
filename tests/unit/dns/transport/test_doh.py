"""Requests of DNS over HTTPS: which hold a question, and what the others are told."""

from __future__ import annotations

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
def test_what_is_sent_either_way_is_what_is_read(message: bytes) -> None:
    assert doh.extract_query(get(f"/dns-query?dns={text(message)}"), b"") == message
    assert doh.extract_query(get(f"/dns-query?ct=x&dns={text(message)}"), b"") == message
    assert doh.extract_query(post(), message) == message
    assert doh.extract_query(post("Application/DNS-Message; charset=x"), message) == message


@pytest.mark.parametrize(
    ("headers", "body", "status", "words"),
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
def test_others_are_told_what_is_wrong(headers: dict[str, str], body: bytes, status: int, words: str) -> None:
    with pytest.raises(doh.InvalidRequest) as unfit:
        doh.extract_query(headers, body)
    assert unfit.value.status == status
    assert words in str(unfit.value)
    refusal = doh.error_response(unfit.value)
    assert dict(refusal.headers)[":status"] == str(status)
    assert dict(refusal.headers)["content-length"] == str(len(refusal.body))
    assert words.encode() in refusal.body


@given(st.dictionaries(st.sampled_from([":method", ":path", "content-type"]), st.text()), st.text(), st.binary())
def test_whatever_comes_is_a_question_or_refused(headers: dict[str, str], query: str, body: bytes) -> None:
    for asked in (headers, get(f"/dns-query?dns={query}"), post(query)):
        with contextlib.suppress(doh.InvalidRequest):
            assert len(doh.extract_query(asked, body)) >= 12
