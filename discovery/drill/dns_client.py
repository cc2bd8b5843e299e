"""A small asyncio DNS client over UDP: one socket, many questions, exact times."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

import dnslib

from discovery.drill.report.observations import FORMERR, NO_ANSWER, Reply

HEADER_BYTES: Final = 12  # RFC 1035 section 4.1.1
RESPONSE_BYTES_MAX: Final = 65_535


@dataclass(frozen=True, slots=True)
class AnswerCount:
    """The header of an answer: when it came, its rcode (-1: none in time), and how many records it holds."""

    answered: float
    rcode: int
    records: int


class DnsClient:
    """A UDP client that asks one server; each question has its own id and future.

    All that has come is read at once. asyncio's own transport reads one answer for each turn of its loop: behind the
    hundreds that a thawed node sends together, every later one would seem to come seconds late, for ever.

    For asyncio's own loop: uvloop stops watching a socket that tells of a closed port.

    Args:
        link: connected to the server, and not blocking.
    """

    def __init__(self, sock: socket.socket) -> None:
        self._pending: dict[int, asyncio.Future[bytes]] = {}
        self._last_id = 0
        self._socket = sock
        self.port: int = sock.getpeername()[1]

    def read(self) -> None:
        """Hand every answer that has come to whoever asked."""
        while True:
            try:
                data = self._socket.recv(RESPONSE_BYTES_MAX)
            except OSError:  # no more, or a closed port: then the question runs into its timeout, as for any client
                return
            waiting = self._pending.pop(int.from_bytes(data[:2], "big"), None)
            if waiting is not None and not waiting.done():
                waiting.set_result(data)

    async def query(self, name: str, qtype: str = "A", timeout_s: float = 1.0) -> Reply:
        """Ask once; a lost answer is a :class:`Reply` with rcode -1, one that cannot be read FORMERR."""
        asked, data = await self._exchange(name, qtype, timeout_s)
        answered = time.monotonic()
        if data is None:
            return Reply(asked, answered, NO_ANSWER, frozenset(), self.port)
        try:
            record = dnslib.DNSRecord.parse(data)
        except dnslib.DNSError:
            return Reply(asked, answered, FORMERR, frozenset(), self.port)
        addresses = frozenset(str(rr.rdata) for rr in record.rr if rr.rtype in (dnslib.QTYPE.A, dnslib.QTYPE.AAAA))
        return Reply(asked, answered, record.header.rcode, addresses, self.port)

    async def count(self, name: str, timeout_s: float = 1.0) -> AnswerCount:
        """Ask for addresses and read the header only: cheap enough for thousands of names in a moment."""
        _, data = await self._exchange(name, "A", timeout_s)
        answered = time.monotonic()
        if data is None or len(data) < HEADER_BYTES:
            return AnswerCount(answered, NO_ANSWER, 0)
        return AnswerCount(answered, data[3] & 15, int.from_bytes(data[6:8], "big"))

    async def _exchange(self, name: str, qtype: str, timeout_s: float) -> tuple[float, bytes | None]:
        """When it was asked, and the answer, if one came."""
        number = self._last_id = (self._last_id + 1) % 65536
        asked = time.monotonic()
        future = self._pending[number] = asyncio.get_running_loop().create_future()
        with contextlib.suppress(OSError):  # told of an earlier question's closed port, or out of buffers: it is lost
            self._socket.send(number.to_bytes(2, "big") + _encode_query(name, qtype))
        try:
            return asked, await asyncio.wait_for(future, timeout_s)
        except TimeoutError:
            self._pending.pop(number, None)
            return asked, None


@lru_cache(10_000)
def _encode_query(name: str, qtype: str) -> bytes:
    """A question without its id."""
    return bytes(dnslib.DNSRecord.question(name, qtype).pack()[2:])


@asynccontextmanager
async def dns_client(host: str, port: int) -> AsyncIterator[DnsClient]:
    """A connected :class:`DnsClient`."""
    loop = asyncio.get_running_loop()
    transport, _ = await loop.create_datagram_endpoint(asyncio.DatagramProtocol, remote_addr=(host, port))
    with transport.get_extra_info("socket").dup() as link:  # asyncio has found the way; the reading is ours
        transport.close()
        client = DnsClient(link)
        loop.add_reader(link, client.read)
        try:
            yield client
        finally:
            loop.remove_reader(link)
