"""A fake of the batch buffers in :mod:`discovery.dns.transport.mmsg`, which needs no socket."""

import ipaddress
import mmap
import sys
from collections.abc import Sequence

from discovery.dns.transport.mmsg import BUFFER_BYTES, VIEW_OFFSETS, buffer_views


class Buffers:
    """A batch of received datagrams. By default, each is from another address.

    Attributes:
        truncated: the buffers whose datagram was too long.
        inspected: the buffers whose source address was read.
    """

    def __init__(self, packets: Sequence[bytes], clients: Sequence[str] = ()) -> None:
        self.memory = mmap.mmap(-1, BUFFER_BYTES * max(1, len(packets)))
        self.starts = [BUFFER_BYTES * index + 2 for index in range(len(packets))]
        self.datagrams, self.bodies, self.questions = (buffer_views(self.memory, offset) for offset in VIEW_OFFSETS)
        self.sizes = [len(packet) for packet in packets]
        self.lengths = [99] * len(packets)
        self.truncated: set[int] = set()
        self.inspected: list[int] = []
        self._clients = [ipaddress.ip_address(client).packed for client in clients]
        self.address_bytes = len(self._clients[0]) if clients else 4
        for datagram, packet in zip(self.datagrams, packets, strict=False):
            datagram.raw = packet

    def is_truncated(self, index: int) -> bool:
        return index in self.truncated

    def address_prefixes(self, count: int) -> list[int]:
        return [int.from_bytes(self.client(index)[:8], sys.byteorder) for index in range(count)]

    def clients(self, count: int) -> tuple[bytes, ...]:
        return tuple(map(self.client, range(count)))

    def client(self, index: int) -> bytes:
        self.inspected.append(index)
        return self._clients[index] if self._clients else bytes((192, 0, 2, index & 255))

    def reply(self, index: int) -> bytes:
        """Return the response in a buffer, or ``b""``."""
        start = self.starts[index] - 2
        return self.memory[start : start + self.lengths[index]]

    def replies(self) -> list[bytes | None]:
        """Return the response to each datagram, or ``None``."""
        return [self.reply(index) or None for index in range(len(self.sizes))]
