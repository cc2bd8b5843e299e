"""A request may repeat ``Content-Type``, but no other singleton header, and its body stays as it is."""

from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.api.http import content_type
from discovery.api.http.content_type import ContentTypeFilter
from discovery.base import limits
from harness.scale import scaled

TWO_TYPES = b"Content-Type: application/octet-stream\r\ncontent-type: application/json\r\n"
LIKE_A_REQUEST = b"\r\n\r\nPUT / HTTP/1.1\r\nContent-Length: 1\r\n" + TWO_TYPES + b"\r\n"
CLOSE = b"Connection: close\r\n"


def put(key: str, headers: bytes, body: bytes, is_chunked: bool = False) -> bytes:
    start = b"PUT /v1/kv/%b HTTP/1.1\r\nHost: localhost\r\n%b" % (key.encode(), headers)
    if not is_chunked:
        return start + b"Content-Length: %030d\r\n\r\n%b" % (len(body), body)
    return start + b"Transfer-Encoding: chunked\r\n\r\n%x\r\n%b\r\n0\r\nX: y\r\n\r\n" % (len(body), body)


async def test_pipelined_requests_with_repeated_types_store_their_bodies(client: Any) -> None:
    first = put("a", TWO_TYPES, LIKE_A_REQUEST)
    second = put("b", TWO_TYPES * 2, LIKE_A_REQUEST)
    third = put("c", TWO_TYPES + CLOSE, LIKE_A_REQUEST, is_chunked=True)
    response = await client.raw(first + second + third)
    assert response.count(b"HTTP/1.1 200 ") == 3
    for key in "abc":
        assert (await client.request("GET", f"/v1/kv/{key}?raw")).body == LIKE_A_REQUEST


async def test_first_type_counts(client: Any) -> None:
    multipart, plain = b"Content-Type: multipart/mixed\r\n", b"Content-Type: text/plain\r\n"
    assert (await client.raw(put("a", multipart + plain + CLOSE, b"1"))).startswith(b"HTTP/1.1 415 ")
    assert (await client.raw(put("a", plain + multipart + CLOSE, b"1"))).startswith(b"HTTP/1.1 200 ")


@pytest.mark.parametrize(
    "headers",
    [
        b"Host: localhost\r\n",
        b"Content-Length: 1\r\n",
        b"Transfer-Encoding: chunked\r\n",
        b"Content-Range: bytes 0-0/1\r\n" * 2,
        b"User-Agent: a\r\n" * 2,
        b"Content-Type : a\r\n",
        b"Content-Type: a\0b\r\n",
    ],
)
async def test_other_faults_are_still_rejected(client: Any, headers: bytes) -> None:
    response = await client.raw(put("a", TWO_TYPES + headers + CLOSE, b"1"))
    assert response.startswith(b"HTTP/1.1 400 ")
    assert (await client.request("GET", "/v1/kv/a")).status == 404


@settings(max_examples=scaled(50, 2000))
@given(st.integers(0, 3), st.booleans(), st.sets(st.integers(1, 1000)))
def test_result_does_not_depend_on_packet_boundaries(count: int, is_last_chunked: bool, cuts: set[int]) -> None:
    chunked = [False] * count + [is_last_chunked]
    renamed = TWO_TYPES.replace(b"content-type", b"content-typ_")
    sent = b"".join(put("a", TWO_TYPES, LIKE_A_REQUEST, is_chunked) for is_chunked in chunked)
    expected = b"".join(put("a", renamed, LIKE_A_REQUEST, is_chunked) for is_chunked in chunked)
    for offsets in ([0, *sorted(cuts), None], [*range(len(sent)), None]):
        feed = ContentTypeFilter().feed
        assert b"".join(feed(sent[start:end]) for start, end in pairwise(offsets)) == expected


def test_request_with_one_type_leaves_the_position_right_wherever_it_is_cut() -> None:
    plain = put("a", b"Content-Type: text/plain\r\n", LIKE_A_REQUEST)
    for cut in range(1, len(plain) + 1):
        feed = ContentTypeFilter().feed
        assert feed(plain[:cut]) + feed(plain[cut:]) == plain
        assert b"content-typ_" in feed(put("b", TWO_TYPES, b"1"))


@pytest.mark.parametrize(
    "excess",
    [
        b"GET / HTTP/1.1\r\n\r\n" * (content_type.PARTS_PER_PACKET_MAX + 1),
        b"GET /" + b"a" * limits.HTTP_HEADER_BYTES_MAX,
        put("a", b"", b"1", is_chunked=True),
    ],
    ids=["requests", "head", "chunks"],
)
def test_filter_changes_nothing_after_it_has_lost_its_position(excess: bytes) -> None:
    feed = ContentTypeFilter().feed
    assert feed(excess) == excess
    assert feed(LIKE_A_REQUEST) == LIKE_A_REQUEST
