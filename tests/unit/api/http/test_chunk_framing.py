"""The chunk framing check accepts every valid body and reports invalid ones, however they are split into packets."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.api.http.chunk_framing import LINE_BYTES_MAX, LINES_PER_PACKET_MAX, ChunkFraming


def is_valid(body: bytes, packet_size: int) -> bool:
    framing = ChunkFraming()
    return all(framing.feed(body[start : start + packet_size]) for start in range(0, len(body), packet_size))


@given(
    chunks=st.lists(st.binary(min_size=1, max_size=40) | st.just(b"\r\nzz\r\n")),
    extension=st.sampled_from([b"", b";a", b';a="b c"']),
    trailer=st.sampled_from([b"", b"X-Sum: 1\r\n"]),
    packet_size=st.integers(1, 100),
)
def test_valid_body_passes(chunks: list[bytes], extension: bytes, trailer: bytes, packet_size: int) -> None:
    body = b"".join(b"%X%b\r\n%b\r\n" % (len(chunk), extension, chunk) for chunk in chunks)
    assert is_valid(body + b"0\r\n" + trailer + b"\r\nGET / HTTP/1.1\r\n", packet_size)


@pytest.mark.parametrize("packet_size", [1, 3, 100])
@pytest.mark.parametrize(
    "body", [b"zz\r\n", b"\r\n", b"1\n", b"1\r\nab\r\n", b"1\r\na\r\n-1\r\n", b"0\r\nno colon\r\n"]
)
def test_invalid_body_is_reported(body: bytes, packet_size: int) -> None:
    assert not is_valid(body, packet_size)


@pytest.mark.parametrize(
    "body", [b"1\r\na\r\n" * LINES_PER_PACKET_MAX, b"1;" + b"x" * LINE_BYTES_MAX], ids=["many chunks", "long line"]
)
def test_check_gives_up_when_it_would_cost_too_much(body: bytes) -> None:
    framing = ChunkFraming()
    assert framing.feed(body)
    assert framing.feed(b"zz\r\nzz\r\n")
