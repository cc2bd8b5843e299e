"""DNS over TCP (RFC 7766): length-prefixed messages, pipelined on a connection.

Every wait has a timeout and every buffer has a limit (``limits.DNS_TCP_*``). At the connection limit of an address, a
new connection replaces the one from that address that has been idle longest, because hosts behind NAT share an address.
If none is idle, the new one is closed. At the total limit, the connection that has been idle longest is closed.

A *deferred* response is one that is sent later: that of a forwarded query, a dynamic update or a zone transfer.
"""

import errno
import logging
import select
import socket
from collections.abc import Callable, Iterator
from typing import Final, Protocol

from discovery.base import limits
from discovery.dns.transport.loop import EXCLUSIVE, READ, WRITE, Loop

logger: Final = logging.getLogger(__name__)

_LENGTH_BYTES: Final = 2
_READ_BYTES: Final = 64 * 1024
_ACCEPTS_PER_EVENT: Final = 32
_HANGUP_EVENTS: Final = select.EPOLLERR | select.EPOLLHUP  # epoll reports these on every poll, whatever the event mask
_NO_FILES_LEFT: Final = frozenset({errno.EMFILE, errno.ENFILE})

_HIGH_WATERMARK: Final = 3 / 4  # above this share of the connection limit, the advertised idle timeout is 0

MessageHandler = Callable[[bytes, str, float | None], bytes | None]


class ReplyChannel(Protocol):
    """The destination of a deferred response."""

    client: str

    @property
    def idle_s(self) -> float:
        """The connection's idle timeout."""

    def queue_deferred(self, message: bytes) -> None:
        """Queue a deferred response."""

    def send_deferred(self, message: bytes) -> None:
        """Queue a deferred response and start sending it. Never raises; does nothing if the connection is closed."""


class TcpServer:
    """The TCP, TLS and HTTPS connections of one worker.

    Args:
        loop: the worker's event loop.
        handler: takes a message, the client's address and the idle timeout (``None`` to treat the message as a
            datagram), and returns the response or ``None``.
        clock: returns monotonic seconds.

    Attributes:
        defer: takes a message for which ``handler`` returned ``None``, and returns whether a response will be passed to
            the :class:`ReplyChannel`. If not, the connection is closed.
        refused: connections closed because of a limit: new ones rejected, and idle ones evicted.
        errors: connections closed because of an internal error.
    """

    def __init__(self, loop: Loop, handler: MessageHandler, clock: Callable[[], float]) -> None:
        self.defer: Callable[[bytes, ReplyChannel], bool] | None = None
        self.loop = loop
        self.handler = handler
        self.clock = clock
        self.refused = 0
        self.errors = 0
        self._listeners: list[socket.socket] = []
        self._connections: dict[int, Connection] = {}  # by descriptor, least recently active first
        self._clients: dict[str, dict[int, Connection]] = {}  # the same for each address

    def __len__(self) -> int:
        return len(self._connections)

    def idle_s(self) -> float:
        """Return the idle timeout to advertise (RFC 7828). 0 asks the client to close the connection."""
        nearly_full = len(self._connections) > _HIGH_WATERMARK * limits.DNS_TCP_CONNECTIONS_MAX
        return 0.0 if nearly_full else limits.DNS_TCP_IDLE_S_MAX

    def listen(self, fd: int, factory: Callable[[TcpServer, socket.socket, str], Connection] | None = None) -> None:
        """Accept connections from an inherited listening socket, which other workers share.

        Args:
            factory: creates the connection objects. The default is plain TCP.
        """
        listener = socket.socket(fileno=fd)
        listener.setblocking(False)
        self._listeners.append(listener)
        self.loop.add(fd, READ | EXCLUSIVE, lambda events: self._accept(listener, factory or Connection))

    def _accept(self, listener: socket.socket, factory: Callable[[TcpServer, socket.socket, str], Connection]) -> None:
        for _ in range(_ACCEPTS_PER_EVENT):
            try:
                sock, address = listener.accept()
            except OSError as error:  # usually EAGAIN: the backlog is empty, or another worker accepted first
                if error.errno in _NO_FILES_LEFT:
                    self._evict_idlest()
                return
            if not self._make_room_for(address[0]):
                sock.close()
                continue
            if len(self._connections) >= limits.DNS_TCP_CONNECTIONS_MAX:
                self._evict_idlest()
            try:
                connection = factory(self, sock, address[0])
            except Exception:
                self.log_internal_error(address[0])
                sock.close()
                continue
            self._connections[sock.fileno()] = self._clients.setdefault(address[0], {})[sock.fileno()] = connection

    def _make_room_for(self, client: str) -> bool:
        """Close the longest-idle connection of an address that is at its limit. Return whether it may connect."""
        connections = self._clients.get(client, {})
        if len(connections) < limits.DNS_TCP_CONNECTIONS_PER_CLIENT_MAX:
            return True
        self.refused += 1
        idlest = next((connection for connection in connections.values() if connection.is_idle()), None)
        if idlest is not None:
            idlest.close()
        return idlest is not None

    def log_internal_error(self, client: str) -> None:
        """Count and log the exception being handled. It closes one connection and must not stop the worker."""
        self.errors += 1
        if self.errors & (self.errors - 1) == 0:  # log only at powers of two, so that a flood cannot fill the disk
            logger.exception("internal error on a DNS connection; closing it", extra={"client": client})

    def _evict_idlest(self) -> None:
        """Close the connection that has been idle longest."""
        self.refused += 1
        if self._connections:
            next(iter(self._connections.values())).close()

    def touch(self, connection: Connection) -> None:
        """Mark a connection as the most recently active."""
        fd = connection.sock.fileno()
        for connections in (self._connections, self._clients[connection.client]):
            connections[fd] = connections.pop(fd)

    def forget(self, connection: Connection) -> None:
        """Unregister a connection that is about to close."""
        self._connections.pop(connection.sock.fileno(), None)
        remaining = self._clients.get(connection.client, {})
        remaining.pop(connection.sock.fileno(), None)
        if not remaining:
            self._clients.pop(connection.client, None)

    def tick(self) -> None:
        """Close the connections that have timed out. Call this about once a second."""
        now = self.clock()
        for connection in list(self._connections.values()):
            if connection.deadline <= now:
                connection.close()

    def stop_accepting(self) -> None:
        """Leave new connections to the other workers."""
        for listener in self._listeners:
            self.loop.remove(listener.fileno())
            listener.close()
        self._listeners.clear()

    def close(self) -> None:
        """Stop accepting and close all connections."""
        self.stop_accepting()
        for connection in list(self._connections.values()):
            connection.close()


class Connection:
    """One TCP connection, with its input buffer, output buffer and deadline.

    ``deadline`` advances when a complete query is read or output is sent, not on every byte read. A client cannot keep
    the connection open by sending one byte per second.

    Args:
        loop: the event loop to use. The default is the server's.
    """

    def __init__(self, server: TcpServer, sock: socket.socket, client: str, loop: Loop | None = None) -> None:
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._server = server
        self._loop = loop or server.loop
        self.sock = sock
        self.client = client
        self.deadline = server.clock() + limits.DNS_TCP_IDLE_S_MAX
        self._in = bytearray()
        self._out = bytearray()
        self._eof = False  # the client has finished sending but may still read
        self.deferred = 0  # deferred responses that are still outstanding
        self._events = READ
        self._loop.add(sock.fileno(), READ, self._on_event)

    def is_idle(self) -> bool:
        """Return whether every query that has been read is answered, and no input is waiting to be read."""
        if self._out or self.deferred:
            return False
        try:
            return not self.sock.recv(1, socket.MSG_PEEK)
        except OSError:  # EAGAIN, or reset by the client
            return True

    def close(self) -> None:
        """Close now and discard unsent output."""
        if self.sock.fileno() < 0:
            return
        self._server.forget(self)
        self._loop.remove(self.sock.fileno())
        self.sock.close()

    def _on_event(self, events: int) -> None:
        if self._eof and events & _HANGUP_EVENTS:  # reset after EOF; no further read would report it
            self.close()
            return
        self.run_guarded(lambda: self._handle_events(events))

    def run_guarded(self, step: Callable[[], None]) -> None:
        """Run ``step``, and close this connection if it fails. Never raises."""
        try:
            step()
        except OSError, ValueError:  # reset by the client, or input that is not DNS
            self.close()
        except Exception:
            self._server.log_internal_error(self.client)
            self.close()

    def _handle_events(self, events: int) -> None:
        if events & ~WRITE and not self._eof:
            self._receive()
        self._process()
        self._update_events()

    def _process(self) -> None:
        """Handle the buffered queries while there is capacity, and send as much output as the socket accepts."""
        self._handle_queries()
        self._send()
        # These queries were held back while the output buffer was full.
        while not self._out and self.has_capacity() and self._has_complete_query():
            self._handle_queries()
            self._send()

    @property
    def idle_s(self) -> float:
        """The idle timeout to advertise."""
        return self._server.idle_s()

    def queue_deferred(self, message: bytes) -> None:
        """Queue a deferred response."""
        self.deferred -= 1
        self._queue(message)

    def push(self, message: bytes) -> None:
        """Send one message of a multi-message response, which :meth:`end_push` completes. Never raises."""
        self.deferred += 1
        self.send_deferred(message)

    def end_push(self) -> None:
        """Complete a response that was sent with :meth:`push`. Never raises."""
        self.deferred -= 1
        self.wake()

    def send_deferred(self, message: bytes) -> None:
        """Queue a deferred response and start sending it. Never raises; does nothing if the connection is closed."""
        if self.sock.fileno() >= 0:
            self.run_guarded(lambda: self.queue_deferred(message))
            self.wake()

    def wake(self) -> None:
        """Resume processing after output was queued. Never raises; does nothing if the connection is closed."""
        if self.sock.fileno() >= 0:
            self._on_event(WRITE)

    def _receive(self) -> None:
        """Read once. Further input is read on the next event, after other clients have been served."""
        was_partial = self._has_partial_query()
        self._in += self._read()
        if self._has_partial_query() and not was_partial:
            self._start_query_timeout()

    def _has_partial_query(self) -> bool:
        """Return whether part of a query has been received and not yet handled."""
        return bool(self._in)

    def _start_query_timeout(self) -> None:
        """Require the query that has just started to be complete within ``DNS_TCP_QUERY_S_MAX``."""
        self.deadline = min(self.deadline, self._server.clock() + limits.DNS_TCP_QUERY_S_MAX)

    def _read(self) -> bytes:
        """Return the available input, which may be empty, and record EOF."""
        try:
            data = self.sock.recv(_READ_BYTES)
        except BlockingIOError:
            return b""
        self._eof = not data
        return data

    def _queue(self, message: bytes) -> None:
        """Append a length-prefixed message to the output buffer."""
        self._out += len(message).to_bytes(_LENGTH_BYTES, "big") + message

    def _handle(self, message: bytes) -> bytes | None:
        """Return the response to a query, or ``None`` if there is none yet."""
        return self._server.handler(message, self.client, self._server.idle_s())

    def _handle_queries(self) -> None:
        """Handle complete queries while there is capacity. Raise ``ValueError`` for a message that is not a query."""
        handled = False
        for message in self._messages():
            reply = self._handle(message)
            handled = True
            if reply is None:
                self._defer(message)
            else:
                self._queue(reply)
        if handled:
            self._reset_deadline()

    def _defer(self, message: bytes) -> None:
        """Pass a message to the deferred handler. Raise ``ValueError`` if it gets no response."""
        self.deferred += 1
        if self._server.defer is None or not self._server.defer(message, self):
            raise ValueError("not a DNS query")

    def has_capacity(self) -> bool:
        """Return whether the unsent output and the number of deferred responses are both below their limits.

        ``DNS_TCP_OWED_MAX`` is the limit on deferred responses.
        """
        return len(self._out) < limits.DNS_TCP_OUTSTANDING_BYTES_MAX and self.deferred < limits.DNS_TCP_OWED_MAX

    def _has_complete_query(self) -> bool:
        frame_bytes = _LENGTH_BYTES + int.from_bytes(self._in[:_LENGTH_BYTES], "big")
        return len(self._in) >= max(frame_bytes, _LENGTH_BYTES)

    def _messages(self) -> Iterator[bytes]:
        offset = 0
        while len(self._in) >= offset + _LENGTH_BYTES and self.has_capacity():
            end = offset + _LENGTH_BYTES + int.from_bytes(self._in[offset : offset + _LENGTH_BYTES], "big")
            if len(self._in) < end:
                break
            yield bytes(self._in[offset + _LENGTH_BYTES : end])
            offset = end
        del self._in[:offset]

    def _send(self) -> None:
        if not self._out:
            return
        try:
            sent = self.sock.send(self._out)
        except BlockingIOError:
            return
        del self._out[:sent]
        self._reset_deadline()

    def _reset_deadline(self) -> None:
        timeout_s = limits.DNS_TCP_QUERY_S_MAX if self._has_partial_query() else limits.DNS_TCP_IDLE_S_MAX
        self.deadline = self._server.clock() + timeout_s
        self._server.touch(self)

    def _update_events(self) -> None:
        """Wait for writability while there is output or work, and for readability while there is capacity.

        Close the connection if the client has finished sending and all its responses have been sent.
        """
        has_capacity = self.has_capacity()
        # DoH processes its input in chunks, so it may have work but no output.
        busy = bool(self._out) or (has_capacity and self._has_complete_query())
        if self._eof and not busy and not self.deferred:
            self.close()
            return
        events = (READ if has_capacity and not self._eof else 0) | (WRITE if busy else 0)
        if events != self._events:
            self._events = events
            self._loop.modify(self.sock.fileno(), events)
