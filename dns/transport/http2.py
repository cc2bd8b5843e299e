"""The HTTP/2 of DNS over HTTPS: bytes in, requests out; answers in, bytes out. No socket, no waiting.

The library h2 speaks the protocol; what requests mean is said in :mod:`discovery.dns.transport.doh`. Nothing is written that the
client's windows have no room for.
"""

from __future__ import annotations

import contextlib
from typing import Final

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.events import (
    ConnectionTerminated,
    DataReceived,
    Event,
    RemoteSettingsChanged,
    RequestReceived,
    StreamEnded,
    StreamReset,
    WindowUpdated,
)
from h2.exceptions import H2Error
from h2.settings import SettingCodes, Settings

from discovery import limits
from discovery.dns.protocol import message
from discovery.dns.transport.doh import HttpResponse

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
HTTP1_REJECTION: Final = (
    b"HTTP/1.1 505 HTTP Version Not Supported\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\n"
    b"DNS over HTTPS is served by HTTP/2 only.\n"
)
_CONFIGURATION: Final = H2Configuration(
    client_side=False,
    header_encoding="utf-8",
    validate_outbound_headers=False,  # they are ours, and of the right form
    normalize_outbound_headers=False,
)
_EVENTLESS_BYTES_MAX: Final = 64 * 1024  # h2 gathers a frame before it looks how long it is


class ConnectionEnded(Exception):
    """The client has left, or does not speak HTTP/2 as it should: the connection is to be closed."""


class Request:
    """A request.

    Attributes:
        stream: its number, by which it is answered.
        headers: names in lower case, with HTTP/2's own.
        body: one byte longer than a DNS message can be, when it is longer than that.
    """

    def __init__(self, stream: int, headers: dict[str, str]) -> None:
        self.stream = stream
        self.headers = headers
        self.body = bytearray()


class Http2Session:
    """One connection, the server's side."""

    def __init__(self) -> None:
        self._preface: bytes | None = b""  # until the client's preface is whole
        self._bytes_without_event = 0
        self._rejection = b""  # for who speaks another protocol
        self._requests: dict[int, Request] = {}
        self._unsent: dict[int, bytes] = {}
        self._h2 = H2Connection(_CONFIGURATION)
        settings = {SettingCodes.MAX_CONCURRENT_STREAMS: limits.DNS_HTTPS_STREAMS_MAX}
        self._h2.local_settings = Settings(client=False, initial_values=settings)

    @property
    def has_partial_request(self) -> bool:
        """Whether a request has begun and is not whole."""
        return bool(self._requests)

    def receive(self, data: bytes) -> list[Request]:
        """Take what the client says; the requests that are whole now.

        Raises:
            Left: there will be no more; :meth:`to_send` has the last words.
        """
        if self._preface is not None:
            data = self._check_preface(self._preface + data)
        whole: list[Request] = []
        try:
            events = self._h2.receive_data(data) if data else []
            for event in events:
                self._on_event(event, whole)
        except (H2Error, UnicodeDecodeError) as problem:
            raise ConnectionEnded(str(problem)) from problem
        self._bytes_without_event = 0 if events else self._bytes_without_event + len(data)
        if self._bytes_without_event > _EVENTLESS_BYTES_MAX:
            raise ConnectionEnded(f"{self._bytes_without_event} bytes without a whole frame")
        return whole

    def _check_preface(self, data: bytes) -> bytes:
        """The client's first bytes, once they are HTTP/2's."""
        if data.startswith(PREFACE):
            self._preface = None
            self._h2.initiate_connection()
            return data
        self._preface = data
        if not PREFACE.startswith(data):
            self._rejection = HTTP1_REJECTION
            raise ConnectionEnded("not HTTP/2")
        return b""

    def _on_event(self, event: Event, whole: list[Request]) -> None:
        if isinstance(event, RequestReceived):
            headers = {str(name): str(value) for name, value in event.headers}
            self._requests[event.stream_id] = Request(event.stream_id, headers)
        elif isinstance(event, DataReceived):
            self._receive_body(event)
        elif isinstance(event, StreamEnded):
            self._end_request(event.stream_id, whole)
        elif isinstance(event, StreamReset):
            self._requests.pop(event.stream_id, None)
            self._unsent.pop(event.stream_id, None)
        elif isinstance(event, WindowUpdated | RemoteSettingsChanged):
            for stream in list(self._unsent):
                self._send(stream)
        elif isinstance(event, ConnectionTerminated):
            raise ConnectionEnded("the client closes")

    def _receive_body(self, event: DataReceived) -> None:
        """Keep as much as can be a message, and one byte more, by which it is seen to be too long."""
        self._h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
        request = self._requests.get(event.stream_id)
        if request is None:
            return
        request.body += event.data[: message.TCP_BYTES_MAX + 1 - len(request.body)]
        if sum(len(one.body) for one in self._requests.values()) > limits.DNS_TCP_OUTSTANDING_BYTES_MAX:
            raise ConnectionEnded("too many unfinished requests")

    def _end_request(self, stream: int, whole: list[Request]) -> None:
        request = self._requests.pop(stream, None)
        if request is None:
            return
        if sum(map(len, self._unsent.values())) > limits.DNS_TCP_OUTSTANDING_BYTES_MAX:
            self._h2.reset_stream(stream, ErrorCodes.REFUSED_STREAM)  # it may ask again, once it has read
        else:
            whole.append(request)

    def respond(self, stream: int, response: HttpResponse) -> None:
        """Answer a request; one that was given up meanwhile is left alone."""
        with contextlib.suppress(H2Error):
            self._h2.send_headers(stream, response.headers)
            self._unsent[stream] = response.body
            self._send(stream)

    def _send(self, stream: int) -> None:
        """Write as much of an answer as the client has room for."""
        while (body := self._unsent.pop(stream, None)) is not None:
            room = max(0, min(self._h2.local_flow_control_window(stream), self._h2.max_outbound_frame_size))
            if room < len(body):
                self._unsent[stream] = body[room:]
            if room or not body:
                self._h2.send_data(stream, body[:room], end_stream=room >= len(body))
            if not room:
                return

    def to_send(self) -> bytes:
        """What is to be sent now."""
        return self._rejection or self._h2.data_to_send()

    def goaway(self) -> bytes:
        """The last words: that there are no more answers, and which questions have had one. Nothing may follow."""
        if self._preface is None:
            with contextlib.suppress(H2Error):  # it is over already
                self._h2.close_connection()
        words = self.to_send()
        vars(self._h2).clear()  # it refers to itself, and a worker's collector passes over what was there at a sync
        return words
