"""A fake upstream DNS server with scripted behavior."""

import contextlib
import socket
import threading
from collections.abc import Callable, Iterator
from typing import Any, Final

import dnslib

_JOIN_S_MAX: Final = 10.0
Sender = tuple[Any, ...]
Behavior = Callable[["Upstream", bytes, bool], list[bytes]]


class Upstream:
    """A DNS server on a loopback address, over UDP and TCP.

    Args:
        behavior: takes the server, a query and whether it came over TCP, and returns the messages to send.
        port: 0 picks a free port.

    Attributes:
        names: the query names received, in order and in their original case.
        packets: the queries received.
        senders: the source addresses of the UDP queries.
    """

    def __init__(self, behavior: Behavior, host: str = "127.0.0.1", port: int = 0) -> None:
        self.behavior = behavior
        self.names: list[str] = []
        self.packets: list[bytes] = []
        self.senders: list[Sender] = []
        self.host = host
        self._tcp, self._udp = _sockets(host, port)
        self.port: int = self._udp.getsockname()[1]
        self._threads = [threading.Thread(target=run, daemon=True) for run in (self._serve_udp, self._serve_tcp)]
        for thread in self._threads:
            thread.start()

    @property
    def address(self) -> str:
        """``HOST:PORT``."""
        return f"{self.host}:{self.port}"

    def _serve_udp(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                packet, sender = self._udp.recvfrom(65535)
                if not packet:
                    return
                self._record(packet)
                self.senders.append(sender)
                for reply in self.behavior(self, packet, False):
                    self._udp.sendto(reply, sender)

    def _serve_tcp(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                sock, _ = self._tcp.accept()
                with sock, contextlib.suppress(OSError):
                    sock.settimeout(10)
                    size = int.from_bytes(sock.recv(2, socket.MSG_WAITALL), "big")
                    packet = sock.recv(size, socket.MSG_WAITALL)
                    if not packet:
                        continue
                    self._record(packet)
                    for reply in self.behavior(self, packet, True):
                        sock.sendall(len(reply).to_bytes(2, "big") + reply)

    def _record(self, packet: bytes) -> None:
        self.packets.append(packet)
        with contextlib.suppress(Exception):
            self.names.append(str(dnslib.DNSRecord.parse(packet).q.qname))

    def send_from_other_port(self, reply: bytes, to: Sender) -> None:
        """Send ``reply`` from a different port than the one that received the query."""
        with socket.socket(self._udp.family, socket.SOCK_DGRAM) as other:
            other.bind((self.host, 0))
            other.sendto(reply, to)

    def close(self) -> None:
        """Stop listening."""
        with contextlib.suppress(OSError):
            # Wake the thread. A closed socket stays bound while a thread is blocked on it.
            self._udp.sendto(b"", self._udp.getsockname())
        with contextlib.suppress(OSError):
            self._tcp.shutdown(socket.SHUT_RDWR)
        for thread in self._threads:
            thread.join(_JOIN_S_MAX)
        self._udp.close()
        self._tcp.close()


def _sockets(host: str, port: int) -> tuple[socket.socket, socket.socket]:
    """Return a TCP listener and a UDP socket on the same port."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    while True:
        tcp, udp = socket.socket(family, socket.SOCK_STREAM), socket.socket(family, socket.SOCK_DGRAM)
        try:
            tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            tcp.bind((host, port))
            udp.bind(tcp.getsockname())
        except OSError:
            tcp.close()
            udp.close()
            if port:
                raise
            continue
        tcp.listen(16)
        return tcp, udp


@contextlib.contextmanager
def upstream(behavior: Behavior, host: str = "127.0.0.1", port: int = 0) -> Iterator[Upstream]:
    """Run an :class:`Upstream` for the duration of the context."""
    server = Upstream(behavior, host, port)
    try:
        yield server
    finally:
        server.close()


def reply_to(packet: bytes, *records: str, rcode: str = "NOERROR", authority: str = "", **flags: int) -> Any:
    """Return a dnslib response to a query.

    ``records`` are zone-file text; ``flags`` are header fields like ``tc=1``.
    """
    question = dnslib.DNSRecord.parse(packet)
    answer = question.reply()
    answer.rr = []
    answer.header.ra, answer.header.aa = 1, 0
    answer.header.rcode = getattr(dnslib.RCODE, rcode)
    for name, value in flags.items():
        setattr(answer.header, name, value)
    for text in records:
        answer.add_answer(*dnslib.RR.fromZone(text))
    if authority:
        answer.add_auth(*dnslib.RR.fromZone(authority))
    if question.ar:
        answer.add_ar(dnslib.EDNS0(udp_len=1232))
    return answer


def answering(*records: str, **fields: Any) -> Behavior:
    """Return a behavior that responds to every query with the same records."""

    def behavior(server: Upstream, packet: bytes, tcp: bool) -> list[bytes]:
        return [bytes(reply_to(packet, *records, **fields).pack())]

    return behavior


def silent(server: Upstream, packet: bytes, tcp: bool) -> list[bytes]:
    """Ignore every query."""
    return []
