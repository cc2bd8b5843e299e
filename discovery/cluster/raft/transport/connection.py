"""One TCP connection to a peer: TLS if the node has a certificate, then the handshake, then message frames.

Any invalid input closes the connection. Memory use is bounded:

* A frame has at most ``PEER_HANDSHAKE_BYTES_MAX`` bytes during the handshake and ``PEER_FRAME_BYTES_MAX`` after it.
* The connection is closed if its send buffer exceeds ``PEER_SEND_BUFFER_BYTES_MAX``; the peers then reconnect.
* Reading pauses while too many received bytes are unprocessed.
"""

import asyncio
import ipaddress
import logging
import socket
import struct
from typing import Any, Final, Protocol, cast

from discovery.base import limits
from discovery.base.errors import InvalidInput
from discovery.cluster.raft.protocol import messages
from discovery.cluster.raft.protocol.bootstrap import Announcement
from discovery.cluster.raft.transport.handshake import TAG_BYTES, Dialer, FrameMac, Handshake, Listener, Refused
from discovery.cluster.raft.transport.tls import RECORD_PREFIXES, TlsStream

logger: Final = logging.getLogger(__name__)
_LENGTH: Final = struct.Struct(">I")
_USER_TIMEOUT_MS: Final = 5_000
_JOINED_BYTES_MAX: Final = 128 * 1024
"""Below this size, joining frames is cheaper than writing many buffers."""


class ConnectionOwner(Protocol):
    """What a connection needs from :class:`.pool.Transport`."""

    @property
    def is_protected(self) -> bool:
        """Whether peers must authenticate."""

    @property
    def certificate_error(self) -> str:
        """Why no peer may connect, or ""."""

    def create_tls_stream(self, *, server: bool) -> TlsStream | None:
        """Return a stream for a new connection, or ``None`` without TLS."""

    def handshake_started(self, connection: Connection) -> None:
        """Handle a new connection."""

    def check_duplicate(self, announcement: Announcement, host: str) -> None:
        """Raise :class:`Refused` if another connection of this peer takes precedence."""

    def opened(self, connection: Connection, announcement: Announcement) -> None:
        """Handle a completed handshake."""

    def received(self, connection: Connection, message: messages.Message) -> None:
        """Handle a message."""

    def rejected_by_peer(self, announcement: Announcement) -> None:
        """Handle a dialed peer that authenticated itself and then closed the connection."""

    def lost(self, connection: Connection) -> None:
        """Handle a closed connection."""

    def log_refusal(self, peer: str, text: str) -> None:
        """Report why a connection was refused."""


class Connection(asyncio.Protocol):
    """An incoming or outgoing connection. ``peer`` is empty until the handshake is complete."""

    def __init__(self, owner: ConnectionOwner, handshake: Handshake) -> None:
        self._owner = owner
        self._handshake: Handshake | None = handshake
        self._buffer = bytearray()
        self._transport: asyncio.Transport | None = None
        self._tls: TlsStream | None = None
        self._send_mac: FrameMac | None = None
        self._receive_mac: FrameMac | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._paused = False
        self._refused = False
        self._address = ""
        self.dialed = isinstance(handshake, Dialer)
        self.host = ""
        """The remote address without the port."""
        self.received_data = False
        """Whether anything was received."""
        self.unprocessed_bytes = 0
        self.peer = ""
        self.closed_locally = False
        """Whether this node closed the connection, in which case the close says nothing about the peer's health."""
        self.closed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    # -- asyncio callbacks --------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the handshake and its timeout."""
        self._transport = cast("asyncio.Transport", transport)
        self._address = _format_address(transport.get_extra_info("peername"))
        self.host = self._address.rpartition(":")[0]
        _set_options(transport.get_extra_info("socket"))
        if not self._owner.is_protected and not _is_loopback(transport.get_extra_info("peername")):
            self._refuse(
                "is not on loopback, and this node has no certificate (--tls-cert) or cluster secret "
                "(--raft-secret-file)"
            )
            return
        if self._owner.certificate_error:
            self._refuse(f"cannot connect because this node has no valid certificate: {self._owner.certificate_error}")
            return
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(limits.PEER_HANDSHAKE_S_MAX, self._refuse, "did not finish the handshake in time")
        self._owner.handshake_started(self)
        self._tls = self._owner.create_tls_stream(server=isinstance(self._handshake, Listener))
        if self._tls is not None:
            self._flush_tls(self._tls)
        elif isinstance(self._handshake, Dialer):
            self._write(self._handshake.hello())

    def data_received(self, data: bytes) -> None:
        """Deliver complete frames. Invalid input closes the connection."""
        self.received_data = True
        try:
            self._split_frames(data if self._tls is None else self._decrypt(self._tls, data))
        except Refused as error:
            self._refuse(str(error))
        except InvalidInput as error:
            self._refuse(f"sent invalid data: {error.detail}")

    def connection_lost(self, exc: Exception | None) -> None:
        """Notify the transport at once, because this is the fastest sign of a killed process."""
        self._stop_timer()
        if isinstance(self._handshake, Dialer) and not (self.closed_locally or self._refused):
            self._log_refusal("closed the connection during the handshake; see its log for the reason")
            if self._handshake.peer is not None:
                self._owner.rejected_by_peer(self._handshake.peer)
        self._buffer.clear()
        self._owner.lost(self)
        if not self.closed.done():
            self.closed.set_result(None)

    # -- calls from the transport -------------------------------------------------------------------------------

    @property
    def accepted_by_peer(self) -> bool:
        """Whether the peer has accepted this node, regardless of whether this node accepted the peer."""
        return self._handshake is None or self._handshake.done

    @property
    def is_open(self) -> bool:
        """Whether messages may be sent."""
        return self._handshake is None and self._transport is not None and not self._transport.is_closing()

    def send(self, frames: list[bytes]) -> None:
        """Send complete frames in order. Close the connection if the peer lets the send buffer fill up."""
        transport, tls = self._transport, self._tls
        if transport is None or transport.is_closing():
            return
        if self._send_mac is not None:
            frames = [part for frame in frames for part in (frame, self._send_mac.tag(frame))]
        if tls is not None:
            self._encrypt(tls, frames)
        elif len(frames) == 1:
            transport.write(frames[0])
        elif sum(map(len, frames)) < _JOINED_BYTES_MAX:
            transport.write(b"".join(frames))
        else:
            transport.writelines(frames)
        if transport.get_write_buffer_size() > limits.PEER_SEND_BUFFER_BYTES_MAX:
            logger.warning("send buffer for peer %s is full; reconnecting", self.peer)
            transport.abort()

    def mark_processed(self) -> None:
        """Mark all delivered messages as processed and resume reading."""
        self.unprocessed_bytes = 0
        if self._paused and self._transport is not None:
            self._paused = False
            self._transport.resume_reading()

    def close(self) -> None:
        """Close the connection locally, without implying that the peer has failed."""
        self.closed_locally = True
        if self._transport is not None:
            self._transport.abort()

    # -- internals ----------------------------------------------------------------------------------------------

    def _decrypt(self, tls: TlsStream, data: bytes) -> bytes:
        """Return the plaintext of received bytes, and send any TLS handshake data or alerts at once."""
        was_established = tls.names is not None
        try:
            plaintext = tls.receive(data)
            if not was_established and tls.names is not None and self._handshake is not None:
                self._handshake.set_certificate_names(tls.names)
                if isinstance(self._handshake, Dialer):
                    self._write(self._handshake.hello())
            return plaintext
        finally:
            self._flush_tls(tls)

    def _encrypt(self, tls: TlsStream, frames: list[bytes]) -> None:
        """Encrypt and send frames. Small ones share a TLS record, because each record costs a call and 22 bytes."""
        if len(frames) == 1 or sum(map(len, frames)) < _JOINED_BYTES_MAX:
            tls.encrypt(b"".join(frames))
        else:
            for frame in frames:
                tls.encrypt(frame)
        self._flush_tls(tls)

    def _flush_tls(self, tls: TlsStream) -> None:
        data = tls.outgoing()
        if data and self._transport is not None and not self._transport.is_closing():
            self._transport.write(data)

    def _split_frames(self, data: bytes) -> None:
        buffer = self._buffer
        buffer += data
        offset = 0
        while len(buffer) - offset >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(buffer, offset)
            self._check_length(length)
            end = offset + _LENGTH.size + length
            next_offset = end if self._receive_mac is None else end + TAG_BYTES
            if next_offset > len(buffer):
                break
            with memoryview(buffer) as view, view[offset + _LENGTH.size : end] as payload:
                if self._receive_mac is not None:
                    self._receive_mac.check(view[offset:end], view[end:next_offset])
                self._on_frame(payload)
            offset = next_offset
        if offset:
            del buffer[:offset]

    def _check_length(self, length: int) -> None:
        limit = limits.PEER_HANDSHAKE_BYTES_MAX if self._handshake is not None else limits.PEER_FRAME_BYTES_MAX
        if length > limit and self._tls is None and length.to_bytes(4, "big").startswith(RECORD_PREFIXES):
            raise Refused("uses TLS, but this node has no certificate: set --tls-cert, --tls-key and --tls-ca")
        if length > limit:
            raise Refused(f"announced a frame of {length} bytes; the limit is {limit}")

    def _on_frame(self, payload: memoryview) -> None:
        if self._handshake is None:
            self._count_received(len(payload))
            self._owner.received(self, messages.decode(payload))
            return
        response = self._handshake.feed(bytes(payload))
        announcement = self._handshake.peer if self._handshake.done else None
        if announcement is not None:
            self._owner.check_duplicate(announcement, self.host)
        if response is not None:
            self._write(response)
        if announcement is not None:
            self._open(announcement)

    def _open(self, announcement: Announcement) -> None:
        self._stop_timer()
        assert self._handshake is not None
        self.peer = announcement.node
        self._send_mac, self._receive_mac = self._handshake.frame_macs() or (None, None)
        self._handshake = None
        self._owner.opened(self, announcement)

    def _count_received(self, size: int) -> None:
        self.unprocessed_bytes += size
        if self.unprocessed_bytes > limits.PEER_UNREAD_BYTES_MAX and not self._paused and self._transport is not None:
            self._paused = True
            self._transport.pause_reading()

    def _write(self, payload: bytes) -> None:
        if self._transport is not None:
            self.send([_LENGTH.pack(len(payload)) + payload])

    def _refuse(self, reason: str) -> None:
        first, self._refused = not self._refused, True
        if first:
            self._log_refusal(reason)
        if self._transport is None:
            return
        if first and self._tls is not None and self._handshake is not None:
            self._transport.close()  # flushes the TLS alert first; the handshake timer ensures that it closes
        else:
            self._transport.abort()

    def _log_refusal(self, reason: str) -> None:
        name = self.peer or (self._handshake.peer_id if self._handshake is not None else "")
        self._owner.log_refusal(name, f"{name or 'unknown peer'} at {self._address} {reason}")

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


def _format_address(peername: Any) -> str:
    return f"{peername[0]}:{peername[1]}" if isinstance(peername, tuple) else "an unknown address"


def _is_loopback(peername: Any) -> bool:
    try:
        address = ipaddress.ip_address(peername[0])
    except TypeError, ValueError, IndexError:
        return False
    mapped = getattr(address, "ipv4_mapped", None)
    return bool((mapped or address).is_loopback)


def _set_options(sock: socket.socket) -> None:
    """Disable Nagle's algorithm, and detect a vanished host after about 5 s even on an idle connection."""
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in (
        (socket.TCP_KEEPIDLE, 2),
        (socket.TCP_KEEPINTVL, 1),
        (socket.TCP_KEEPCNT, 3),
        (socket.TCP_USER_TIMEOUT, _USER_TIMEOUT_MS),
    ):
        sock.setsockopt(socket.IPPROTO_TCP, option, value)
