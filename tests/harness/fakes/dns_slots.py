"""A fake of the batch buffers in :mod:`discovery.dns.transport.mmsg`, which needs no socket."""

from __future__ import annotations

import ipaddress
import mmap
import sys
from collections.abc import Sequence

from discovery.dns.transport.mmsg import SLOT_BYTES, VIEW_OFFSETS, slot_views


class Slots:
    """A batch of received datagrams. By default, each is from another address.

    Attributes:
        truncated: the slots whose datagram was too long.
        inspected: the slots whose source address was read.
    """

    def __init__(self, packets: Sequence[bytes], clients: Sequence[str] = ()) -> None:
        self.memory = mmap.mmap(-1, SLOT_BYTES * max(1, len(packets)))
        self.starts = [SLOT_BYTES * slot + 2 for slot in range(len(packets))]
        self.datagrams, self.bodies, self.questions = (slot_views(self.memory, offset) for offset in VIEW_OFFSETS)
        self.sizes = [len(packet) for packet in packets]
        self.lengths = [99] * len(packets)
        self.truncated: set[int] = set()
        self.inspected: list[int] = []
        self._clients = [ipaddress.ip_address(client).packed for client in clients]
        self.address_bytes = len(self._clients[0]) if clients else 4
        for datagram, packet in zip(self.datagrams, packets, strict=False):
            datagram.raw = packet

    def is_truncated(self, slot: int) -> bool:
        return slot in self.truncated

    def address_prefixes(self, count: int) -> list[int]:
        return [int.from_bytes(self.client(slot)[:8], sys.byteorder) for slot in range(count)]

    def clients(self, count: int) -> tuple[bytes, ...]:
        return tuple(map(self.client, range(count)))

    def client(self, slot: int) -> bytes:
        self.inspected.append(slot)
        return self._clients[slot] if self._clients else bytes((192, 0, 2, slot & 255))

    def reply(self, slot: int) -> bytes:
        """Return the response in a slot, or ``b""``."""
        start = self.starts[slot] - 2
        return self.memory[start : start + self.lengths[slot]]

    def replies(self) -> list[bytes | None]:
        """Return the response to each datagram, or ``None``."""
        return [self.reply(slot) or None for slot in range(len(self.sizes))]
