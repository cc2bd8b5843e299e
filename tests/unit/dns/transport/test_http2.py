"""The HTTP/2 of DNS over HTTPS, against the client side of the same library."""

from __future__ import annotations

import gc
import weakref

import h2.events
import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.settings import SettingCodes
from hypothesis import given
from hypothesis import strategies as st

from discovery import limits
from discovery.dns.transport import doh, http2
from discovery.dns.transport.doh import HttpResponse
from discovery.dns.transport.http2 import ConnectionEnded, Http2Session

POST = [(":method", "POST"), (":scheme", "https"), (":authority", "a"), (":path", doh.PATH)]


class Pair:
    """A client and a server; the server answers each request with what ``answer`` makes of its body."""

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
        """Pass on what both have to say until both are silent."""
        while data := self.client.data_to_send():
            for at in range(0, len(data), part):
                self.requests += self.server.receive(data[at : at + part])
            self.hear()

    def hear(self) -> None:
        for event in self.client.receive_data(self.server.to_send()):
            if isinstance(event, h2.events.DataReceived):
                self.bodies[event.stream_id] = self.bodies.get(event.stream_id, b"") + event.data
            elif isinstance(event, h2.events.StreamEnded | h2.events.StreamReset):
                self.ended.add(event.stream_id)

    def ask(self, body: bytes) -> int:
        stream = self.client.get_next_available_stream_id()
        self.client.send_headers(stream, POST)
        self.client.send_data(stream, body, end_stream=True)
        return stream


@given(st.lists(st.binary(max_size=300), min_size=1, max_size=20), st.integers(1, 100))
def test_requests_come_whole_in_whatever_parts_their_bytes_do(bodies: list[bytes], part: int) -> None:
    pair = Pair()
    streams = [pair.ask(body) for body in bodies]
    pair.exchange(part)
    assert [(one.stream, bytes(one.body)) for one in pair.requests] == list(zip(streams, bodies, strict=True))
    assert not pair.server.has_partial_request
    for request in reversed(pair.requests):
        pair.server.respond(request.stream, HttpResponse([(":status", "200")], bytes(request.body)[::-1]))
    pair.hear()
    assert pair.ended == set(streams)
    assert [pair.bodies.get(stream, b"") for stream in streams] == [body[::-1] for body in bodies]


@given(st.integers(1, 70000), st.integers(1, 70000))
def test_an_answer_waits_until_the_client_has_room_for_it(window: int, size: int) -> None:
    pair = Pair(window)
    stream = pair.ask(b"?")
    pair.exchange()
    body = bytes(size)
    pair.server.respond(stream, HttpResponse([(":status", "200")], body))
    pair.hear()
    assert len(pair.bodies[stream]) == min(window, size, 65535)
    if stream not in pair.ended:
        pair.client.increment_flow_control_window(70000)
        pair.client.increment_flow_control_window(70000, stream)
        pair.exchange()
    assert pair.bodies[stream] == body
    assert pair.ended == {stream}


def test_a_body_that_is_no_message_any_more_is_kept_no_longer() -> None:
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
    with pytest.raises(ConnectionEnded):  # noqa: PT012 -- whenever it is too much
        for _ in range(limits.DNS_HTTPS_STREAMS_MAX):
            stream = pair.client.get_next_available_stream_id()
            pair.client.send_headers(stream, POST)
            for _ in range(2):
                pair.client.send_data(stream, bytes(16000))
                pair.exchange()


def test_who_leaves_his_answers_unread_gets_no_more_of_them() -> None:
    pair = Pair(window=0)
    for _ in range(10):
        pair.ask(b"")
        pair.exchange()
        for request in pair.requests:
            pair.server.respond(request.stream, HttpResponse([(":status", "200")], bytes(60000)))
        pair.requests.clear()
    assert len(pair.ended) == 10 - 1 - limits.DNS_TCP_OUTSTANDING_BYTES_MAX // 60000


def test_a_request_that_was_given_up_is_left_alone() -> None:
    pair = Pair()
    stream = pair.ask(b"?")
    pair.client.reset_stream(stream)
    pair.exchange()
    pair.server.respond(stream, HttpResponse([(":status", "200")], b"late"))
    pair.hear()
    assert pair.bodies == {}


def test_too_many_questions_at_once_end_the_connection() -> None:
    pair = Pair()
    for _ in range(limits.DNS_HTTPS_STREAMS_MAX + 1):
        pair.ask(b"?")
    with pytest.raises(ConnectionEnded):
        pair.exchange()
    assert pair.server.goaway()


def test_who_speaks_http_1_is_told_so_in_his_manner() -> None:
    server = Http2Session()
    with pytest.raises(ConnectionEnded):
        server.receive(b"GET /dns-query HTTP/1.1\r\n\r\n")
    assert server.goaway().startswith(b"HTTP/1.1 505 ")


def test_a_frame_without_end_is_not_waited_for() -> None:
    pair = Pair()
    pair.exchange()
    pair.server.receive(b"\xff\xff\xff\0\0\0\0\0\1")
    with pytest.raises(ConnectionEnded):  # noqa: PT012 -- whenever it is too much
        for _ in range(100):
            pair.server.receive(bytes(1000))


def test_a_goodbye_ends_the_connection() -> None:
    pair = Pair()
    pair.exchange()
    pair.client.close_connection()
    with pytest.raises(ConnectionEnded):
        pair.exchange()


def test_a_connection_that_has_ended_leaves_nothing_to_the_collector() -> None:
    pair = Pair()
    pair.ask(b"?")
    pair.exchange()
    left = weakref.ref(pair.server._h2)
    gc.disable()
    try:
        pair.server.goaway()
        del pair
        assert left() is None
    finally:
        gc.enable()


@given(st.binary(max_size=2000), st.booleans())
def test_nonsense_is_taken_or_ends_the_connection(data: bytes, polite: bool) -> None:
    pair = Pair()
    if polite:
        pair.exchange()
    try:
        for request in pair.server.receive(data):
            pair.server.respond(request.stream, HttpResponse([(":status", "200")], b""))
    except ConnectionEnded:
        pass
    pair.server.goaway()
