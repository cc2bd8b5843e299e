"""The HTTP/2 layer of DoH, tested against h2's client side."""

import gc
import weakref

import h2.events
import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.settings import SettingCodes
from hypothesis import given
from hypothesis import strategies as st

from discovery.base import limits
from discovery.dns.transport import doh, http2
from discovery.dns.transport.doh import HttpResponse
from discovery.dns.transport.http2 import ConnectionEnded, Http2Session

POST = [(":method", "POST"), (":scheme", "https"), (":authority", "a"), (":path", doh.PATH)]


class Pair:
    """An h2 client connected in memory to the server session."""

    def __init__(self, window: int = 65535) -> None:
        self.client = H2Connection(H2Configuration(client_side=True, header_encoding="utf-8"))
        self.client.initiate_connection()
        if window != 65535:
            self.client.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: window})
        self.server = Http2Session()
        self.requests: list[http2.Request] = []
        self.bodies: dict[int, bytes] = {}
        self.ended: set[int] = set()

    def exchange(self, part: int = 1 << 20) -> None:
        """Exchange bytes, in chunks of ``part``, until the client has nothing left to send."""
        while data := self.client.data_to_send():
            for offset in range(0, len(data), part):
                self.requests += self.server.receive(data[offset : offset + part])
            self.receive()

    def receive(self) -> None:
        for event in self.client.receive_data(self.server.to_send()):
            if isinstance(event, h2.events.DataReceived):
                self.bodies[event.stream_id] = self.bodies.get(event.stream_id, b"") + event.data
            elif isinstance(event, h2.events.StreamEnded | h2.events.StreamReset):
                self.ended.add(event.stream_id)

    def post(self, body: bytes) -> int:
        stream = self.client.get_next_available_stream_id()
        self.client.send_headers(stream, POST)
        self.client.send_data(stream, body, end_stream=True)
        return stream


@given(st.lists(st.binary(max_size=300), min_size=1, max_size=20), st.integers(1, 100))
def test_requests_are_reassembled_from_any_chunks(bodies: list[bytes], part: int) -> None:
    pair = Pair()
    streams = [pair.post(body) for body in bodies]
    pair.exchange(part)
    assert [(item.stream, bytes(item.body)) for item in pair.requests] == list(zip(streams, bodies, strict=True))
    assert not pair.server.has_partial_request
    for request in reversed(pair.requests):
        pair.server.respond(request.stream, HttpResponse([(":status", "200")], bytes(request.body)[::-1]))
    pair.receive()
    assert pair.ended == set(streams)
    assert [pair.bodies.get(stream, b"") for stream in streams] == [body[::-1] for body in bodies]


@given(st.integers(1, 70000), st.integers(1, 70000))
def test_response_respects_flow_control(window: int, size: int) -> None:
    pair = Pair(window)
    stream = pair.post(b"?")
    pair.exchange()
    body = bytes(size)
    pair.server.respond(stream, HttpResponse([(":status", "200")], body))
    pair.receive()
    assert len(pair.bodies[stream]) == min(window, size, 65535)
    if stream not in pair.ended:
        pair.client.increment_flow_control_window(70000)
        pair.client.increment_flow_control_window(70000, stream)
        pair.exchange()
    assert pair.bodies[stream] == body
    assert pair.ended == {stream}


def test_oversized_body_is_not_buffered() -> None:
    pair = Pair()
    stream = pair.client.get_next_available_stream_id()
    pair.client.send_headers(stream, POST)
    for _ in range(20):
        pair.client.send_data(stream, bytes(16000))
        pair.exchange()
    assert pair.server.has_partial_request
    pair.client.end_stream(stream)
    pair.exchange()
    assert [len(request.body) for request in pair.requests] == [65536]


def test_many_unfinished_bodies_end_the_connection() -> None:
    pair = Pair()
    with pytest.raises(ConnectionEnded):  # noqa: PT012 -- the exact point of failure does not matter
        for _ in range(limits.DNS_HTTPS_STREAMS_MAX):
            stream = pair.client.get_next_available_stream_id()
            pair.client.send_headers(stream, POST)
            for _ in range(2):
                pair.client.send_data(stream, bytes(16000))
                pair.exchange()


def test_streams_are_refused_while_responses_are_unread() -> None:
    pair = Pair(window=0)
    for _ in range(10):
        pair.post(b"")
        pair.exchange()
        for request in pair.requests:
            pair.server.respond(request.stream, HttpResponse([(":status", "200")], bytes(60000)))
        pair.requests.clear()
    assert len(pair.ended) == 10 - 1 - limits.DNS_TCP_OUTSTANDING_BYTES_MAX // 60000


def test_response_to_reset_stream_is_discarded() -> None:
    pair = Pair()
    stream = pair.post(b"?")
    pair.client.reset_stream(stream)
    pair.exchange()
    pair.server.respond(stream, HttpResponse([(":status", "200")], b"late"))
    pair.receive()
    assert pair.bodies == {}


def test_too_many_concurrent_streams_end_the_connection() -> None:
    pair = Pair()
    for _ in range(limits.DNS_HTTPS_STREAMS_MAX + 1):
        pair.post(b"?")
    with pytest.raises(ConnectionEnded):
        pair.exchange()
    assert pair.server.goaway()


def test_http_1_client_gets_505() -> None:
    server = Http2Session()
    with pytest.raises(ConnectionEnded):
        server.receive(b"GET /dns-query HTTP/1.1\r\n\r\n")
    assert server.goaway().startswith(b"HTTP/1.1 505 ")


def test_oversized_frame_ends_the_connection() -> None:
    pair = Pair()
    pair.exchange()
    pair.server.receive(b"\xff\xff\xff\0\0\0\0\0\1")
    with pytest.raises(ConnectionEnded):  # noqa: PT012 -- the exact point of failure does not matter
        for _ in range(100):
            pair.server.receive(bytes(1000))


def test_client_goaway_ends_the_connection() -> None:
    pair = Pair()
    pair.exchange()
    pair.client.close_connection()
    with pytest.raises(ConnectionEnded):
        pair.exchange()


def test_closed_session_is_freed_without_gc() -> None:
    pair = Pair()
    pair.post(b"?")
    pair.exchange()
    reference = weakref.ref(pair.server._h2)
    gc.disable()
    try:
        pair.server.goaway()
        del pair
        assert reference() is None
    finally:
        gc.enable()


@given(st.binary(max_size=2000), st.booleans())
def test_random_bytes_are_accepted_or_end_the_connection(data: bytes, after_preface: bool) -> None:
    pair = Pair()
    if after_preface:
        pair.exchange()
    try:
        for request in pair.server.receive(data):
            pair.server.respond(request.stream, HttpResponse([(":status", "200")], b""))
    except ConnectionEnded:
        pass
    pair.server.goaway()
