"""The HTTP/2 layer of DNS over HTTPS, built on h2. No I/O.

It turns bytes into requests and responses into bytes, within the client's flow-control windows.
:mod:`discovery.dns.transport.doh` interprets the requests.
"""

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

from discovery.base import limits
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
    validate_outbound_headers=False,  # the server generates them, so they are valid
    normalize_outbound_headers=False,
)
_EVENTLESS_BYTES_MAX: Final = 64 * 1024  # h2 buffers an entire frame before it checks its length


class ConnectionEnded(Exception):
    """The connection must be closed, because the client ended it or violated the protocol."""


class Request:
    """An HTTP/2 request.

    Attributes:
        stream: the stream ID.
        headers: lower-case names, including the pseudo-headers.
        body: truncated to one byte more than the maximum size of a DNS message.
    """

    def __init__(self, stream: int, headers: dict[str, str]) -> None:
        self.stream = stream
        self.headers = headers
        self.body = bytearray()


class Http2Session:
    """The server side of one HTTP/2 connection."""

    def __init__(self) -> None:
        self._preface: bytes | None = b""  # None once the client's preface is complete
        self._bytes_without_event = 0
        self._rejection = b""  # the response for a client that does not speak HTTP/2
        self._requests: dict[int, Request] = {}
        self._unsent: dict[int, bytes] = {}
        self._h2 = H2Connection(_CONFIGURATION)
        settings = {SettingCodes.MAX_CONCURRENT_STREAMS: limits.DNS_HTTPS_STREAMS_MAX}
        self._h2.local_settings = Settings(client=False, initial_values=settings)

    @property
    def has_partial_request(self) -> bool:
        """Whether a request has started and is incomplete."""
        return bool(self._requests)

    def receive(self, data: bytes) -> list[Request]:
        """Process bytes from the client, and return the requests that are now complete.

        Raises:
            ConnectionEnded: if the connection must be closed. :meth:`to_send` returns the final bytes.
        """
        if self._preface is not None:
            data = self._check_preface(self._preface + data)
        complete: list[Request] = []
        try:
            events = self._h2.receive_data(data) if data else []
            for event in events:
                self._on_event(event, complete)
        except (H2Error, UnicodeDecodeError) as error:
            raise ConnectionEnded(str(error)) from error
        self._bytes_without_event = 0 if events else self._bytes_without_event + len(data)
        if self._bytes_without_event > _EVENTLESS_BYTES_MAX:
            raise ConnectionEnded(f"{self._bytes_without_event} bytes without a complete frame")
        return complete

    def _check_preface(self, data: bytes) -> bytes:
        """Return the client's first bytes once they contain the complete HTTP/2 preface."""
        if data.startswith(PREFACE):
            self._preface = None
            self._h2.initiate_connection()
            return data
        self._preface = data
        if not PREFACE.startswith(data):
            self._rejection = HTTP1_REJECTION
            raise ConnectionEnded("not HTTP/2")
        return b""

    def _on_event(self, event: Event, complete: list[Request]) -> None:
        if isinstance(event, RequestReceived):
            headers = {str(name): str(value) for name, value in event.headers}
            self._requests[event.stream_id] = Request(event.stream_id, headers)
        elif isinstance(event, DataReceived):
            self._receive_body(event)
        elif isinstance(event, StreamEnded):
            self._end_request(event.stream_id, complete)
        elif isinstance(event, StreamReset):
            self._requests.pop(event.stream_id, None)
            self._unsent.pop(event.stream_id, None)
        elif isinstance(event, WindowUpdated | RemoteSettingsChanged):
            for stream in list(self._unsent):
                self._send(stream)
        elif isinstance(event, ConnectionTerminated):
            raise ConnectionEnded("the client closed the connection")

    def _receive_body(self, event: DataReceived) -> None:
        """Buffer body data, up to one byte more than a DNS message can have, so that an oversized body is detected."""
        self._h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
        request = self._requests.get(event.stream_id)
        if request is None:
            return
        request.body += event.data[: message.TCP_BYTES_MAX + 1 - len(request.body)]
        if sum(len(other.body) for other in self._requests.values()) > limits.DNS_TCP_OUTSTANDING_BYTES_MAX:
            raise ConnectionEnded("the bodies of incomplete requests exceed the buffer limit")

    def _end_request(self, stream: int, complete: list[Request]) -> None:
        request = self._requests.pop(stream, None)
        if request is None:
            return
        if sum(map(len, self._unsent.values())) > limits.DNS_TCP_OUTSTANDING_BYTES_MAX:
            # the client may retry after it has read the pending responses
            self._h2.reset_stream(stream, ErrorCodes.REFUSED_STREAM)
        else:
            complete.append(request)

    def respond(self, stream: int, response: HttpResponse) -> None:
        """Queue the response to a request. Do nothing if the client has reset the stream."""
        with contextlib.suppress(H2Error):
            self._h2.send_headers(stream, response.headers)
            self._unsent[stream] = response.body
            self._send(stream)

    def _send(self, stream: int) -> None:
        """Send as much of a response body as the flow-control window allows."""
        while (body := self._unsent.pop(stream, None)) is not None:
            window = max(0, min(self._h2.local_flow_control_window(stream), self._h2.max_outbound_frame_size))
            if window < len(body):
                self._unsent[stream] = body[window:]
            if window or not body:
                self._h2.send_data(stream, body[:window], end_stream=window >= len(body))
            if not window:
                return

    def to_send(self) -> bytes:
        """Return the bytes that are ready to be sent."""
        return self._rejection or self._h2.data_to_send()

    def goaway(self) -> bytes:
        """Close the session and return its final bytes, including GOAWAY. The session cannot be used afterward."""
        if self._preface is None:
            with contextlib.suppress(H2Error):  # the connection may already be closed
                self._h2.close_connection()
        data = self.to_send()
        # Break h2's reference cycles by hand. The worker calls gc.freeze() after each full sync, so the garbage
        # collector would never free a session that was open at that time.
        vars(self._h2).clear()
        return data
