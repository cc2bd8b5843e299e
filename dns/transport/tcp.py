"""DNS over TCP (RFC 7766): frames of two length bytes and a message, many on a connection, answered as they come.

Every wait has an end and every buffer a limit (``limits.DNS_TCP_*``). When a client's limit is reached its next
connection is refused; when the limit of all is reached the connection that was quiet for longest gives way.
"""

from __future__ import annotations

import errno
import logging
import select
import socket
from collections.abc import Callable, Iterator
from typing import Final, Protocol

from discovery import limits
from discovery.dns.transport.loop import EXCLUSIVE, READ, WRITE, Loop

log: Final = logging.getLogger(__name__)

_LENGTH_BYTES: Final = 2
_READ_BYTES: Final = 64 * 1024
_ACCEPTS_PER_EVENT: Final = 32  # in one go
_HANGUP_EVENTS: Final = select.EPOLLERR | select.EPOLLHUP  # told whatever is waited for, again and again
_NO_FILES_LEFT: Final = frozenset({errno.EMFILE, errno.ENFILE})

_HIGH_WATERMARK: Final = 3 / 4  # of all places: from there on clients that ask are told to close when they are done

MessageHandler = Callable[[bytes, str, float | None], bytes | None]


class ReplyChannel(Protocol):
    """Whom an answer that comes later goes to."""

    client: str

    @property
    def idle_s(self) -> float:
        """How long the connection may be idle."""

    def queue_deferred(self, message: bytes) -> None:
        """Put an answer that was owed behind the others."""

    def send_deferred(self, message: bytes) -> None:
        """Send an answer that was owed. Never raises; a connection that is gone takes none."""


class TcpServer:
    """All connections of one worker.

    Args:
        loop: to be registered with.
        answer: from a message, its client's address and the seconds that the connection may be idle from now on
            (``None``: treat it as a datagram) to the message's answer; ``None`` ends the connection.
        clock: monotonic seconds.

    Attributes:
        later: takes a message without an answer, the answer to which comes through :meth:`ReplyChannel.send_deferred`; false:
            there will be none.
        errors: connections that met a defect of ours and were closed.
    """

    def __init__(self, loop: Loop, answer: MessageHandler, clock: Callable[[], float]) -> None:
        self.defer: Callable[[bytes, ReplyChannel], bool] | None = None
        self.loop = loop
        self.handler = answer
        self.clock = clock
        self.refused = 0
        self.errors = 0
        self._listeners: list[socket.socket] = []
        self._connections: dict[int, Connection] = {}  # by descriptor, the quietest first
        self._clients: dict[str, int] = {}

    def __len__(self) -> int:
        return len(self._connections)

    def idle_s(self) -> float:
        """How long a connection may be idle, as clients are told (RFC 7828); 0: it had better close."""
        crowded = len(self._connections) > _HIGH_WATERMARK * limits.DNS_TCP_CONNECTIONS_MAX
        return 0.0 if crowded else limits.DNS_TCP_IDLE_S_MAX

    def listen(self, fd: int, kind: Callable[[TcpServer, socket.socket, str], Connection] | None = None) -> None:
        """Accept from an inherited listening socket, which other workers accept from too.

        Args:
            kind: makes the connections of it; by default they are plain TCP.
        """
        listener = socket.socket(fileno=fd)
        listener.setblocking(False)
        self._listeners.append(listener)
        self.loop.add(fd, READ | EXCLUSIVE, lambda events: self._accept(listener, kind or Connection))

    def _accept(self, listener: socket.socket, kind: Callable[[TcpServer, socket.socket, str], Connection]) -> None:
        for _ in range(_ACCEPTS_PER_EVENT):
            try:
                sock, address = listener.accept()
            except OSError as problem:  # EAGAIN, nearly always: none left, or another worker was quicker
                if problem.errno in _NO_FILES_LEFT:
                    self._evict_idlest()
                return
            if self._clients.get(address[0], 0) >= limits.DNS_TCP_CONNECTIONS_PER_CLIENT_MAX:
                self.refused += 1
                sock.close()
                continue
            if len(self._connections) >= limits.DNS_TCP_CONNECTIONS_MAX:
                self._evict_idlest()
            try:
                self._connections[sock.fileno()] = kind(self, sock, address[0])
            except Exception:
                self.log_internal_error(address[0])
                sock.close()
                continue
            self._clients[address[0]] = self._clients.get(address[0], 0) + 1

    def log_internal_error(self, client: str) -> None:
        """Say that a connection ends by the exception that is being handled: no connection may end the worker."""
        self.errors += 1
        if self.errors & (self.errors - 1) == 0:  # the 1st, 2nd, 4th, 8th…: a flood must not fill the disk
            log.exception("a connection had to be closed: a defect, report it", extra={"client": client})

    def _evict_idlest(self) -> None:
        """Close the connection that was quiet for longest."""
        self.refused += 1
        if self._connections:
            next(iter(self._connections.values())).close()

    def touch(self, connection: Connection) -> None:
        """A connection got something done: it is the least quiet one now."""
        fd = connection.sock.fileno()
        self._connections[fd] = self._connections.pop(fd)

    def forget(self, connection: Connection) -> None:
        """A connection is about to close."""
        self._connections.pop(connection.sock.fileno(), None)
        left = self._clients.get(connection.client, 1) - 1
        if left:
            self._clients[connection.client] = left
        else:
            self._clients.pop(connection.client, None)

    def tick(self) -> None:
        """Close what waited too long; to be called about once a second."""
        now = self.clock()
        for connection in list(self._connections.values()):
            if connection.deadline <= now:
                connection.close()

    def close(self) -> None:
        """Accept no more and close all connections."""
        for listener in self._listeners:
            self.loop.remove(listener.fileno())
            listener.close()
        self._listeners.clear()
        for connection in list(self._connections.values()):
            connection.close()


class Connection:
    """One client: bytes read but not answered, bytes answered but not sent, and when its patience ends.

    ``deadline`` moves when a whole question was read or bytes were sent, not with every byte read: a client that
    sends a byte a second is not served longer for it.

    Args:
        loop: to be registered with; by default that of the server.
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
        self._eof = False  # the client sends nothing more, but may still read
        self.deferred = 0  # answers that come later
        self._events = READ
        self._loop.add(sock.fileno(), READ, self._on_event)

    def close(self) -> None:
        """Close now, whatever is unsent."""
        if self.sock.fileno() < 0:
            return
        self._server.forget(self)
        self._loop.remove(self.sock.fileno())
        self.sock.close()

    def _on_event(self, events: int) -> None:
        if self._eof and events & _HANGUP_EVENTS:  # reset behind its end: nothing will be read that would say so
            self.close()
            return
        self.run_guarded(lambda: self._handle_events(events))

    def run_guarded(self, step: Callable[[], None]) -> None:
        """Do something for this client. Never raises: what goes wrong ends his connection and nothing else."""
        try:
            step()
        except (OSError, ValueError):  # reset by the client, or bytes that are no DNS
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
        """Answer what was read, as far as there is room, and send what the client takes."""
        self._handle_queries()
        self._send()
        while not self._out and self.has_capacity() and self._has_complete_query():  # held back while answers piled up
            self._handle_queries()
            self._send()

    @property
    def idle_s(self) -> float:
        """How long it may be idle."""
        return self._server.idle_s()

    def queue_deferred(self, message: bytes) -> None:
        """Put an answer that was owed behind the others."""
        self.deferred -= 1
        self._queue(message)

    def push(self, message: bytes) -> None:
        """Send one of several messages that answer a question, whose end :meth:`end_push` says. Never raises."""
        self.deferred += 1
        self.send_deferred(message)

    def end_push(self) -> None:
        """Nothing more is owed for a question that was answered by :meth:`push`. Never raises."""
        self.deferred -= 1
        self.wake()

    def send_deferred(self, message: bytes) -> None:
        """Send an answer that was owed. Never raises; a connection that is gone takes none."""
        if self.sock.fileno() >= 0:
            self.run_guarded(lambda: self.queue_deferred(message))
            self.wake()

    def wake(self) -> None:
        """Go on, as there is something new to send. Never raises; a connection that is gone stays so."""
        if self.sock.fileno() >= 0:
            self._on_event(WRITE)

    def _receive(self) -> None:
        """Read once: what is more comes with the next event, after other clients had their turn."""
        had_begun = self._has_partial_query()
        self._in += self._read()
        if self._has_partial_query() and not had_begun:
            self._start_query_timeout()

    def _has_partial_query(self) -> bool:
        """Whether a question has, and is not answered."""
        return bool(self._in)

    def _start_query_timeout(self) -> None:
        """A question that has begun must be whole in its time."""
        self.deadline = min(self.deadline, self._server.clock() + limits.DNS_TCP_QUERY_S_MAX)

    def _read(self) -> bytes:
        """What has come, or nothing; notes when the client sends no more."""
        try:
            data = self.sock.recv(_READ_BYTES)
        except BlockingIOError:
            return b""
        self._eof = not data
        return data

    def _queue(self, message: bytes) -> None:
        """Put an answer behind the others."""
        self._out += len(message).to_bytes(_LENGTH_BYTES, "big") + message

    def _handle(self, message: bytes) -> bytes | None:
        """The answer to a question; ``None``: there is none now."""
        return self._server.handler(message, self.client, self._server.idle_s())

    def _handle_queries(self) -> None:
        """Answer whole questions while their answers may still pile up. Raises ``ValueError`` on what is no DNS."""
        answered = False
        for message in self._messages():
            reply = self._handle(message)
            answered = True
            if reply is None:
                self._defer(message)
            else:
                self._queue(reply)
        if answered:
            self._reset_deadline()

    def _defer(self, message: bytes) -> None:
        """The answer comes later, or is in ``_out`` already. Raises ``ValueError`` when there is none."""
        self.deferred += 1
        if self._server.defer is None or not self._server.defer(message, self):
            raise ValueError("not a question")

    def has_capacity(self) -> bool:
        """Whether answers, given and owed, do not pile up yet."""
        return len(self._out) < limits.DNS_TCP_OUTSTANDING_BYTES_MAX and self.deferred < limits.DNS_TCP_OWED_MAX

    def _has_complete_query(self) -> bool:
        whole = _LENGTH_BYTES + int.from_bytes(self._in[:_LENGTH_BYTES], "big")
        return len(self._in) >= max(whole, _LENGTH_BYTES)

    def _messages(self) -> Iterator[bytes]:
        at = 0
        while len(self._in) >= at + _LENGTH_BYTES and self.has_capacity():
            end = at + _LENGTH_BYTES + int.from_bytes(self._in[at : at + _LENGTH_BYTES], "big")
            if len(self._in) < end:
                break
            yield bytes(self._in[at + _LENGTH_BYTES : end])
            at = end
        del self._in[:at]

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
        patience_s = limits.DNS_TCP_QUERY_S_MAX if self._has_partial_query() else limits.DNS_TCP_IDLE_S_MAX
        self.deadline = self._server.clock() + patience_s
        self._server.touch(self)

    def _update_events(self) -> None:
        """Wait for room to send while something is unsent, for questions while answers do not pile up.

        A client that sends no more and is owed nothing has all that it came for.
        """
        takes_more = self.has_capacity()
        busy = bool(self._out) or (takes_more and self._has_complete_query())  # the latter where it is worked off in parts
        if self._eof and not busy and not self.deferred:
            self.close()
            return
        events = (READ if takes_more and not self._eof else 0) | (WRITE if busy else 0)
        if events != self._events:
            self._events = events
            self._loop.modify(self.sock.fileno(), events)
