"""HTTP/2 connections with gRPC calls on them: the library h2 speaks the protocol, here are sockets and flow control.

Nothing is written that the client does not take: a message waits, in pieces not yet cut, until its window and the
socket have room. So a slow client costs what its messages share with others.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final, cast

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

from discovery import limits
from discovery.api.http import read_budget
from discovery.api.http.server import client_of
from discovery.api.xds import grpc
from discovery.api.xds.grpc import Code, GrpcError

if TYPE_CHECKING:
    from discovery.api.xds.server import Server

log: Final = logging.getLogger(__name__)

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
HTTP1_RESPONSE: Final = (
    b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\n"
    b"This port speaks xDS by gRPC, for Envoy. The HTTP API has a port of its own.\n"
)
CHUNK_BYTES: Final = 16_384  # what every client takes in one frame (RFC 9113 section 4.2)
CHUNKS_PER_TURN: Final = 8  # written in one turn of the loop
INPUT_BYTES_PER_TURN: Final = 512  # of what clients say, in one turn: some twenty new calls, a millisecond each in h2
EVENTLESS_BYTES_MAX: Final = 256 * 1024  # a head in many frames, or what was under way for a call that is over
_PING: Final = b"anybody?"
_SETTINGS: Final[dict[SettingCodes, int]] = {
    SettingCodes.MAX_CONCURRENT_STREAMS: limits.XDS_STREAMS_PER_CLIENT_MAX,
    SettingCodes.MAX_HEADER_LIST_SIZE: limits.HTTP_HEADER_BYTES_MAX,
}


class GrpcCall:
    """One call: an HTTP/2 stream.

    Attributes:
        headers: of the request.
        finished: the client has said all, or the call is over.
        woken: is called when there is something new of the client.
        task: who answers it; cancelled when the call is over.
    """

    def __init__(self, connection: Connection, id: int, headers: dict[str, str]) -> None:
        self.headers: Final = headers
        self.finished = False
        self.task: asyncio.Task[None] | None = None
        self.on_input: Callable[[], None] = lambda: None
        self._connection: Final = connection
        self._id: Final = id
        self._inbox: Final = grpc.MessageBuffer()
        self._writable: asyncio.Future[None] | None = None
        self._accepted = self._closed = False

    @property
    def peer(self) -> str:
        """Address of the client."""
        return self._connection.peer

    # In

    def received(self, data: bytes) -> None:
        """Bytes of messages. Raises Ended: they are too many."""
        self._connection.server.unread_bytes += len(data)
        self._inbox.add(data)
        if self._connection.server.unread_bytes > limits.XDS_UNREAD_BYTES_MAX:
            raise GrpcError(Code.RESOURCE_EXHAUSTED, "too many requests are under way")
        self.on_input()

    def next_message(self) -> bytes | None:
        """The next message, if one is there. Raises Ended."""
        before = len(self._inbox)
        message = self._inbox.next()
        self._connection.server.unread_bytes -= before - len(self._inbox)
        return message

    # Out

    def accept(self) -> None:
        """Let the client know that he is heard."""
        self._accepted = True
        self._connection.send_headers(self._id)

    async def send(self, parts: Sequence[bytes]) -> None:
        """Send one message, at the pace at which the client takes it."""
        size = sum(map(len, parts))
        for number, piece in enumerate(grpc.chunks([grpc.prefix(size), *parts], CHUNK_BYTES), 1):
            rest = memoryview(piece)
            while rest:
                await read_budget.checkpoint()
                room = min(len(rest), self._connection.send_window(self._id))
                if room > 0:
                    self._connection.write(self._id, rest[:room])
                    rest = rest[room:]
                else:
                    await self._wait_writable()
            if number % CHUNKS_PER_TURN == 0:
                await self._connection.server.cache.yield_turn()

    async def _wait_writable(self) -> None:
        self._writable = asyncio.get_running_loop().create_future()
        await self._writable
        self._writable = None

    def notify_writable(self) -> None:
        """There may be room."""
        if self._writable is not None and not self._writable.done():
            self._writable.set_result(None)

    # The end

    def end(self, ended: GrpcError) -> None:
        """Say why there is no more, and work no more for it."""
        if not self._closed:
            self._connection.send_trailers(self._id, ended, self._accepted)
            self.close(ended.reason)

    def abort(self, ended: GrpcError) -> None:
        """End it although the client does not read; what else is on a connection that takes nothing ends with it."""
        self.end(ended)
        self._connection.abort_if_full()

    def close(self, reason: str = "gone") -> None:
        """The call is over, by default because the client left."""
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
    """One connection of a client.

    Attributes:
        peer: whom it counts as.
        calls: those under way, by the number of their HTTP/2 stream.
        heard: monotonic time of the last bytes.
        used: the same of the last call's end, or of the beginning.
    """

    def __init__(self, server: Server) -> None:
        self.server: Final = server
        self.peer = ""
        self.calls: Final[dict[int, GrpcCall]] = {}
        self.last_received = self.last_used = server.now()
        self._h2: Final = H2Connection(H2Configuration(client_side=False, header_encoding="utf-8"))
        self._transport: asyncio.Transport | None = None
        self._paused = False
        self._input: Final = bytearray()  # and not taken up yet
        self._eventless = 0  # bytes since something came of them
        self._preface: bytes | None = b""  # until the client's preface is whole

    # The socket

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begin, unless there are too many."""
        self._transport = cast(asyncio.Transport, transport)  # uvloop's is none by its class
        name = transport.get_extra_info("peername")
        self.peer = client_of(name[0]) if isinstance(name, tuple) else ""
        if not self.server.admit(self):
            self._transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        """All its calls are over."""
        self._transport = None
        self._input.clear()
        self.server.remove_connection(self)
        for call in list(self.calls.values()):
            call.close()
        vars(self._h2).clear()  # H2Connection refers to itself; many uncollected ones would cause a long GC pause

    def pause_writing(self) -> None:
        """The client takes no more for now: until then it has nothing to say that would make us answer."""
        self._paused = True
        self._update_reading()

    def resume_writing(self) -> None:
        """It does again."""
        self._paused = False
        self._update_reading()
        self._notify_writable()

    def data_received(self, data: bytes) -> None:
        """What the client says: taken up when it is its turn."""
        self.last_received = self.server.now()
        self._input.extend(data)
        self._update_reading()
        self.server.schedule_input(self)

    def _update_reading(self) -> None:
        """Read on only while the client takes what it is answered, and what it has said is taken up."""
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        if self._paused or len(self._input) > INPUT_BYTES_PER_TURN:
            transport.pause_reading()
        else:
            transport.resume_reading()

    def process_input(self) -> bool:
        """Take up some of what the client has said. Returns whether there is more."""
        data = bytes(self._input[:INPUT_BYTES_PER_TURN])
        del self._input[:INPUT_BYTES_PER_TURN]
        self._receive(data)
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
            self._limit_eventless(0 if events else self._eventless + len(data))
        except (H2Error, UnicodeDecodeError) as error:
            log.info("a connection of %s to xDS is closed: %s", self.peer, error)
            self.close()
        self.flush()

    def _limit_eventless(self, eventless: int) -> None:
        """Refuse a frame of many MiB before it is whole: h2 would gather it first."""
        self._eventless = eventless
        if eventless > EVENTLESS_BYTES_MAX:
            raise ProtocolError(f"{eventless} bytes without a whole frame")

    def _read_preface(self, data: bytes) -> bytes:
        """The client's first bytes, once they are HTTP/2's; who speaks HTTP/1.1 here is told so in his manner."""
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
        """Say what is left to say, and close."""
        self._input.clear()
        self.flush()
        if self._transport is not None:
            self._transport.close()

    def abort(self) -> None:
        """Close at once: the client does not take what is left."""
        self._input.clear()
        if self._transport is not None:
            self._transport.abort()

    def abort_if_full(self) -> None:
        """Close at once if the client takes nothing."""
        if self._paused:
            self.abort()

    # Frames in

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
            self.close()  # h2 says nothing more on it

    def _on_request(self, event: RequestReceived) -> None:
        headers = {str(name): str(value) for name, value in event.headers}
        call = self.calls[event.stream_id] = GrpcCall(self, event.stream_id, headers)
        try:
            self.server.open(call)
        except GrpcError as ended:
            call.end(ended)
        except H2Error:  # given up in the same breath
            call.close()

    def _on_data(self, event: DataReceived) -> None:
        self._h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
        call = self.calls.get(event.stream_id)
        if call is not None:
            try:
                call.received(event.data)
            except GrpcError as ended:
                call.end(ended)

    def _notify_writable(self) -> None:
        for call in self.calls.values():
            call.notify_writable()

    # Frames out

    def send_headers(self, id: int) -> None:
        """Accept a call."""
        self._h2.send_headers(id, [(":status", "200"), ("content-type", grpc.CONTENT_TYPE)])
        self.flush()

    def send_window(self, id: int) -> int:
        """How many bytes can be sent on a call now."""
        return 0 if self._paused else self._h2.local_flow_control_window(id)

    def write(self, id: int, data: memoryview) -> None:
        """Send bytes for which there is room."""
        self._h2.send_data(id, data)
        self.flush()

    def send_trailers(self, id: int, ended: GrpcError, accepted: bool) -> None:
        """Send the status of a call; what the client still says on it is not wanted."""
        headers = [] if accepted else [(":status", "200"), ("content-type", grpc.CONTENT_TYPE)]
        with contextlib.suppress(H2Error):  # the client has ended it, or the connection
            self._h2.send_headers(id, [*headers, *grpc.trailers(ended)], end_stream=True)
            if not self.calls[id].finished:
                self._h2.reset_stream(id, ErrorCodes.NO_ERROR)
        self.flush()

    def remove_call(self, id: int) -> None:
        """A call is over."""
        if self.calls.pop(id, None) is not None:
            self.last_used = self.server.now()

    def ping(self) -> None:
        """Ask whether anybody is there."""
        if self._preface is None:
            with contextlib.suppress(H2Error):  # it is closing
                self._h2.ping(_PING)
            self.flush()

    def go_away(self) -> None:
        """Take no new calls; the client makes them on another connection."""
        if self._preface is None:
            with contextlib.suppress(H2Error):
                self._h2.close_connection()
        self.close()

    def flush(self) -> None:
        """Write what the protocol has to say."""
        if self._transport is not None and (data := self._h2.data_to_send()):
            self._transport.write(data)
