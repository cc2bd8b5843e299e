"""A minimal stub resolver for tests: sends one query and returns the response as text."""

import socket
from dataclasses import dataclass

import dnslib


@dataclass(frozen=True)
class DnsResponse:
    """A DNS response: the RCODE mnemonic, the RDATA of the answer section as text, and the parsed message."""

    rcode: str
    answers: tuple[str, ...]
    message: dnslib.DNSRecord

    @property
    def addresses(self) -> list[str]:
        """The RDATA of the answer section, sorted."""
        return sorted(self.answers)


def query_dns(
    server: tuple[str, int], name: str, qtype: str = "A", timeout_s: float = 5.0, tcp: bool = False
) -> DnsResponse:
    """Send one query to ``server``. Raise :class:`TimeoutError` if no response arrives in time."""
    question = dnslib.DNSRecord.question(name, qtype)
    data = (_over_tcp if tcp else _over_udp)(server, question.pack(), timeout_s)
    message = dnslib.DNSRecord.parse(data)
    assert message.header.id == question.header.id, "the response ID does not match the query"
    answers = tuple(str(record.rdata) for record in message.rr)
    return DnsResponse(str(dnslib.RCODE.get(message.header.rcode)), answers, message)


def _over_udp(server: tuple[str, int], query: bytes, timeout_s: float) -> bytes:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.settimeout(timeout_s)
        sock.connect(server)
        sock.send(query)
        return sock.recv(65536)


def _over_tcp(server: tuple[str, int], query: bytes, timeout_s: float) -> bytes:
    with socket.create_connection(server, timeout_s) as sock, sock.makefile("rb") as stream:
        sock.sendall(len(query).to_bytes(2, "big") + query)
        return stream.read(int.from_bytes(stream.read(2), "big"))
