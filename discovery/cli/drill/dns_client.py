"""A minimal asyncio DNS client over UDP that multiplexes queries on one socket and records exact times."""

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

from discovery.cli.drill.report.observations import FORMERR, NO_ANSWER, Reply

HEADER_BYTES: Final = 12  # RFC 1035 section 4.1.1
RESPONSE_BYTES_MAX: Final = 65_535
EDNS_BYTES: Final = 1232
Endpoint = tuple[str, int]


@dataclass(frozen=True, slots=True)
class AnswerCount:
    """The arrival time, rcode (-1 on timeout) and number of answer records of a response."""

    answered: float
    rcode: int
    records: int


class DnsClient:
    """A UDP client for one server. Each query has its own id and future.

    The client drains the socket on each wakeup. asyncio's transport reads only one datagram per loop iteration. After a
    resumed node sent hundreds of responses at once, it would never catch up, and all later responses would appear to be
    seconds late.

    Use it with asyncio's default loop: uvloop stops watching a socket that reports a closed port.

    Args:
        sock: a non-blocking socket connected to the server.
    """

    def __init__(self, sock: socket.socket) -> None:
        self._pending: dict[int, asyncio.Future[bytes]] = {}
        self._last_id = 0
        self._socket = sock

    def read(self) -> None:
        """Read all queued responses and complete their futures."""
        while True:
            try:
                data = self._socket.recv(RESPONSE_BYTES_MAX)
            except OSError:  # drained, or the port is closed; then the query times out, as for any client
                return
            future = self._pending.pop(int.from_bytes(data[:2], "big"), None)
            if future is not None and not future.done():
                future.set_result(data)

    async def query(self, name: str, qtype: str = "A", timeout_s: float = 1.0) -> Reply:
        """Send one query. The rcode is -1 on timeout, and FORMERR if the response cannot be parsed."""
        sent, data = await self._exchange(name, qtype, timeout_s)
        answered = time.monotonic()
        if data is None:
            return Reply(sent, answered, NO_ANSWER, frozenset())
        try:
            record = dnslib.DNSRecord.parse(data)
        except dnslib.DNSError:
            return Reply(sent, answered, FORMERR, frozenset())
        addresses = frozenset(str(rr.rdata) for rr in record.rr if rr.rtype in (dnslib.QTYPE.A, dnslib.QTYPE.AAAA))
        return Reply(sent, answered, record.header.rcode, addresses)

    async def endpoints(self, name: str, timeout_s: float = 1.0) -> list[Endpoint] | None:
        """Return an address and the port for each SRV record, or ``None`` if no valid response arrives."""
        _, data = await self._exchange(name, "SRV", timeout_s)
        try:
            record = dnslib.DNSRecord.parse(data or b"")
        except dnslib.DNSError:
            return None
        addresses: dict[dnslib.DNSLabel, str] = {}
        for rr in record.ar:
            if rr.rtype in (dnslib.QTYPE.A, dnslib.QTYPE.AAAA):
                addresses.setdefault(rr.rname, str(rr.rdata))
        services = [rr.rdata for rr in record.rr if rr.rtype == dnslib.QTYPE.SRV]
        return [(addresses[service.target], service.port) for service in services if service.target in addresses]

    async def count(self, name: str, timeout_s: float = 1.0) -> AnswerCount:
        """Send an A query and parse only the header, which is fast enough to poll thousands of names."""
        _, data = await self._exchange(name, "A", timeout_s)
        answered = time.monotonic()
        if data is None or len(data) < HEADER_BYTES:
            return AnswerCount(answered, NO_ANSWER, 0)
        return AnswerCount(answered, data[3] & 15, int.from_bytes(data[6:8], "big"))

    async def _exchange(self, name: str, qtype: str, timeout_s: float) -> tuple[float, bytes | None]:
        """Send a query. Return the send time and the response, or ``None`` on timeout."""
        query_id = self._last_id = (self._last_id + 1) % 65536
        sent = time.monotonic()
        future = self._pending[query_id] = asyncio.get_running_loop().create_future()
        with contextlib.suppress(OSError):  # an earlier ICMP error or full buffers; the query counts as lost
            self._socket.send(query_id.to_bytes(2, "big") + _encode_query(name, qtype))
        try:
            return sent, await asyncio.wait_for(future, timeout_s)
        except TimeoutError:
            self._pending.pop(query_id, None)
            return sent, None


@lru_cache(10_000)
def _encode_query(name: str, qtype: str) -> bytes:
    """Return an encoded query without its leading id."""
    query = dnslib.DNSRecord.question(name, qtype)
    # The targets of SRV records may not fit in 512 bytes.
    query.add_ar(dnslib.EDNS0(udp_len=EDNS_BYTES))
    return bytes(query.pack()[2:])


@asynccontextmanager
async def dns_client(host: str, port: int) -> AsyncIterator[DnsClient]:
    """Yield a :class:`DnsClient` connected to a server."""
    loop = asyncio.get_running_loop()
    transport, _ = await loop.create_datagram_endpoint(asyncio.DatagramProtocol, remote_addr=(host, port))
    with transport.get_extra_info("socket").dup() as sock:  # asyncio only resolves and connects
        transport.close()
        client = DnsClient(sock)
        loop.add_reader(sock, client.read)
        try:
            yield client
        finally:
            loop.remove_reader(sock)
