"""HTTP/2 connections and the gRPC calls on them. The h2 library implements the protocol; this adds flow control.

A message is cut into chunks only when the stream's window and the socket can take them. Until then it refers to data
shared with other clients, so a slow client costs almost no memory.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Sequence
from typing import Final, cast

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
from h2.exceptions import H2Error, ProtocolError
from h2.settings import SettingCodes, Settings

from discovery.api.http import read_budget
from discovery.api.http.server import client_of
from discovery.base import limits
from discovery.integrations.envoy.xds import grpc
from discovery.integrations.envoy.xds.grpc import Code, GrpcError
lazy from discovery.integrations.envoy.xds.server import Server

logger: Final = logging.getLogger(__name__)

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
HTTP1_RESPONSE: Final = (
    b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\n"
    b"This port serves xDS over gRPC. The HTTP API is on a different port.\n"
)
CHUNK_BYTES: Final = 16_384  # the frame size that every client must accept (RFC 9113 section 4.2)
CHUNKS_PER_TURN: Final = 8  # written per event loop iteration
INPUT_BYTES_PER_TURN: Final = 512  # processed per event loop iteration: about 20 new calls, at 1 ms each in h2
# allows for headers split over many frames, and for data in flight on a closed call
EVENTLESS_BYTES_MAX: Final = 256 * 1024
_PING: Final = b"liveness"
_SETTINGS: Final[dict[SettingCodes, int]] = {
    SettingCodes.MAX_CONCURRENT_STREAMS: limits.XDS_STREAMS_PER_CLIENT_MAX,
    SettingCodes.MAX_HEADER_LIST_SIZE: limits.HTTP_HEADER_BYTES_MAX,
}


class GrpcCall:
    """One gRPC call, carried by an HTTP/2 stream.

    Attributes:
        headers: the request headers.
        address, peer: those of its connection.
        finished: whether the client has closed its side, or the call has ended.
        is_authenticated: until then, it may not use the second half of the server's buffer space.
        on_input: called when the client sends data or closes its side.
        writable: set when the sender may be able to write again.
        task: the task that serves the call. It is canceled when the call ends.
    """

    def __init__(self, connection: Connection, id: int, headers: dict[str, str]) -> None:
        self.headers: Final = headers
        self.address: Final = connection.address
        self.peer: Final = connection.peer
        self.finished = self.is_authenticated = False
        self.task: asyncio.Task[None] | None = None
        self.on_input: Callable[[], None] = lambda: None
        self.writable: Final = asyncio.Event()
        self._connection: Final = connection
        self._id: Final = id
        self._inbox: Final = grpc.MessageBuffer()
        self._accepted = self._closed = False

    # Receiving

    def received(self, data: bytes) -> None:
        """Buffer received bytes. Raises GrpcError if too much is buffered."""
        self._connection.server.unread_bytes += len(data)
        self._inbox.add(data)
        if self._connection.server.unread_bytes > limits.XDS_UNREAD_BYTES_MAX // (1 if self.is_authenticated else 2):
            raise GrpcError(Code.RESOURCE_EXHAUSTED, "too many unprocessed requests")
        self.on_input()

    def next_message(self) -> bytes | None:
        """Return the next complete message, if any. Raises GrpcError."""
        before = len(self._inbox)
        message = self._inbox.next()
        self._connection.server.unread_bytes -= before - len(self._inbox)
        return message

    # Sending

    def accept(self) -> None:
        """Send the response headers."""
        self._accepted = True
        self._connection.send_headers(self._id)

    async def send(self, parts: Sequence[bytes]) -> None:
        """Send one message, no faster than the client reads it."""
        size = sum(map(len, parts))
        for number, chunk in enumerate(grpc.chunks([grpc.prefix(size), *parts], CHUNK_BYTES), 1):
            rest = memoryview(chunk)
            while rest:
                await read_budget.checkpoint()
                count = min(len(rest), self._connection.send_window(self._id))
                if count > 0:
                    self._connection.write(self._id, rest[:count])
                    rest = rest[count:]
                else:
                    self.writable.clear()
                    await self.writable.wait()
            if number % CHUNKS_PER_TURN == 0:
                await self._connection.server.cache.yield_turn()

    # Closing

    def end(self, status: GrpcError) -> None:
        """Send the final status and close the call."""
        if not self._closed:
            self._connection.send_trailers(self._id, status, self._accepted)
            self.close(status.reason)

    def abort(self, status: GrpcError) -> None:
        """End the call of a client that does not read.

        If the socket is full, abort the connection and its other calls.
        """
        self.end(status)
        if self._connection.is_full:
            self._connection.abort()

    def close(self, reason: str = "gone") -> None:
        """Release the call and cancel its task. The default reason means that the client left."""
        if self._closed:
            return
        self._closed = self.finished = True
        server = self._connection.server
        server.unread_bytes -= len(self._inbox)
        self._connection.remove_call(self._id)
        task, self.task, self.on_input = self.task, None, lambda: None  # both would form reference cycles
        if task is not None:
            server.stream_ended(self, reason)
            if task is not asyncio.current_task():
                task.cancel()


class Connection(asyncio.Protocol):
    """One client connection.

    Attributes:
        address: the IP address of the client.
        peer: the client address that per-client limits apply to.
        calls: the open calls by HTTP/2 stream ID.
        is_full: whether the socket takes no more output.
        last_received: monotonic time of the last received bytes.
        last_used: monotonic time when the last call ended, or when the connection was opened.
    """

    def __init__(self, server: Server) -> None:
        self.server: Final = server
        self.peer = ""
        self.address = ""
        self.calls: Final[dict[int, GrpcCall]] = {}
        self.last_received = self.last_used = server.now()
        self._h2: Final = H2Connection(H2Configuration(client_side=False, header_encoding="utf-8"))
        self._transport: asyncio.Transport | None = None
        self.is_full = False
        self._input: Final = bytearray()  # received but not yet processed
        self._eventless = 0  # bytes processed since the last h2 event
        self._counted = 0  # this connection's part of the server's input_bytes
        self._preface: bytes | None = b""  # None once the client's preface is complete

    # Socket events

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Admit the connection, or abort it if there are too many."""
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transport is not a subclass
        name = transport.get_extra_info("peername")
        if isinstance(name, tuple):
            self.address = name[0]
            self.peer = client_of(self.address)
        if not self.server.admit(self):
            self._transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        """Close all calls."""
        self._transport = None
        self._input.clear()
        self._count_input()
        self.server.remove_connection(self)
        for call in list(self.calls.values()):
            call.close()
        vars(self._h2).clear()  # H2Connection refers to itself; many uncollected ones would cause a long GC pause

    def pause_writing(self) -> None:
        """Stop reading while the socket is full, because further requests would only produce more output."""
        self.is_full = True
        self._update_reading()

    def resume_writing(self) -> None:
        """Resume reading and wake the senders."""
        self.is_full = False
        self._update_reading()
        self._notify_writable()

    def data_received(self, data: bytes) -> None:
        """Buffer the data until the server gives this connection its turn."""
        self.last_received = self.server.now()
        self._input.extend(data)
        self._count_input()
        if self.server.input_bytes > limits.XDS_UNREAD_BYTES_MAX and self._counted > CHUNK_BYTES:
            self.server.refuse(self.peer, "too much input is waiting to be processed")
            self.abort()
            return
        self._update_reading()
        self.server.schedule_input(self)

    def _count_input(self) -> None:
        """Update the server's total with the bytes that are buffered here and in h2."""
        size = 0 if self._transport is None else len(self._input) + self._eventless
        self.server.input_bytes += size - self._counted
        self._counted = size

    def _update_reading(self) -> None:
        """Read only while the client consumes its responses and the input buffer is small."""
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        if self.is_full or len(self._input) > INPUT_BYTES_PER_TURN:
            transport.pause_reading()
        else:
            transport.resume_reading()

    def process_input(self) -> bool:
        """Process one slice of the buffered input. Return whether more is left."""
        data = bytes(self._input[:INPUT_BYTES_PER_TURN])
        del self._input[:INPUT_BYTES_PER_TURN]
        self._receive(data)
        self._count_input()
        self._update_reading()
        return bool(self._input)

    def _receive(self, data: bytes) -> None:
        if self._preface is not None:
            data = self._read_preface(self._preface + data)
        try:
            events = self._h2.receive_data(data) if data else []
            for event in events:
                self._on_event(event)
            if any(isinstance(event, WindowUpdated | RemoteSettingsChanged) for event in events):
                self._notify_writable()
            self._eventless = 0 if events else self._eventless + len(data)
            if self._eventless > EVENTLESS_BYTES_MAX:  # h2 would buffer all of an oversized frame before rejecting it
                raise ProtocolError(f"{self._eventless} bytes without a complete frame")
        except (H2Error, UnicodeDecodeError) as error:
            logger.info("closing xDS connection from %s after a protocol error: %s", self.peer, error)
            self.close()
        self.flush()

    def _read_preface(self, data: bytes) -> bytes:
        """Return the buffered bytes once they include the HTTP/2 preface. Send other clients an HTTP/1.1 error."""
        if data.startswith(PREFACE):
            self._preface = None
            self._h2.local_settings = Settings(client=False, initial_values=_SETTINGS)
            self._h2.initiate_connection()
            return data
        self._preface = data
        if not PREFACE.startswith(data) and self._transport is not None:
            self._transport.write(HTTP1_RESPONSE)
            self.close()
        return b""

    def close(self) -> None:
        """Flush pending output and close."""
        self._input.clear()
        self.flush()
        if self._transport is not None:
            self._transport.close()

    def abort(self) -> None:
        """Close immediately and discard pending output."""
        self._input.clear()
        if self._transport is not None:
            self._transport.abort()

    # Incoming frames

    def _on_event(self, event: Event) -> None:
        if isinstance(event, DataReceived):
            self._on_data(event)
        elif isinstance(event, RequestReceived):
            self._on_request(event)
        elif isinstance(event, StreamEnded) and (call := self.calls.get(event.stream_id)) is not None:
            call.finished = True
            call.on_input()
        elif isinstance(event, StreamReset) and (call := self.calls.get(event.stream_id)) is not None:
            call.close()
        elif isinstance(event, ConnectionTerminated):
            self.close()  # h2 cannot send anything after GOAWAY

    def _on_request(self, event: RequestReceived) -> None:
        headers = {str(name): str(value) for name, value in event.headers}
        call = self.calls[event.stream_id] = GrpcCall(self, event.stream_id, headers)
        try:
            self.server.open(call)
        except GrpcError as error:
            call.end(error)
        except H2Error:  # the client reset the stream in the same batch of frames
            call.close()

    def _on_data(self, event: DataReceived) -> None:
        self._h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
        call = self.calls.get(event.stream_id)
        if call is not None:
            try:
                call.received(event.data)
            except GrpcError as error:
                call.end(error)

    def _notify_writable(self) -> None:
        for call in self.calls.values():
            call.writable.set()

    # Outgoing frames

    def send_headers(self, id: int) -> None:
        """Send the response headers of a call."""
        self._h2.send_headers(id, [(":status", "200"), ("content-type", grpc.CONTENT_TYPE)])
        self.flush()

    def send_window(self, id: int) -> int:
        """Return how many bytes can be sent on a call now."""
        return 0 if self.is_full else self._h2.local_flow_control_window(id)

    def write(self, id: int, data: memoryview) -> None:
        """Send data that fits into the send window."""
        self._h2.send_data(id, data)
        self.flush()

    def send_trailers(self, id: int, status: GrpcError, accepted: bool) -> None:
        """Send the final status of a call, and reset the stream if the client is still sending."""
        headers = [] if accepted else [(":status", "200"), ("content-type", grpc.CONTENT_TYPE)]
        with contextlib.suppress(H2Error):  # the client has already closed the stream or the connection
            self._h2.send_headers(id, [*headers, *grpc.trailers(status)], end_stream=True)
            if not self.calls[id].finished:
                self._h2.reset_stream(id, ErrorCodes.NO_ERROR)
        self.flush()

    def remove_call(self, id: int) -> None:
        """Forget a closed call."""
        if self.calls.pop(id, None) is not None:
            self.last_used = self.server.now()

    def ping(self) -> None:
        """Send a PING to check that the client is alive."""
        if self._preface is None:
            with contextlib.suppress(H2Error):  # the connection is closing
                self._h2.ping(_PING)
            self.flush()

    def go_away(self) -> None:
        """Send GOAWAY and close, so that the client reconnects."""
        if self._preface is None:
            with contextlib.suppress(H2Error):
                self._h2.close_connection()
        self.close()

    def flush(self) -> None:
        """Write the frames that h2 has queued."""
        if self._transport is not None and (data := self._h2.data_to_send()):
            self._transport.write(data)
