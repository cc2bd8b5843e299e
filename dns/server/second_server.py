"""Let a host's own daemon answer first where it knows that host's containers better. No I/O.

Containers have a second name server on another host, and musl takes the first response of either. After a crash or a
cut, this server is behind the host's own daemon, and cannot tell that. So it delays two kinds of responses:

- An address on the host's bridges, because an engine gives the address of a stopped container to the next one.
- A denial, because the containers of a host that is cut off expire here, but still run there. Only clients without EDNS
  wait for it. That includes musl, and spares tools and caching resolvers.

The check reads the encoded response, because the caches, the fast path and the forwarder all produce their own.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from ipaddress import ip_address
from typing import Any, Final

from discovery import limits
from discovery.dns.protocol import codes, message
from discovery.dns.server.edns_options import packed_address
from discovery.dns.server.network_responder import NetworkResponder
from discovery.dns.transport.mmsg import Slots, decode_sender
from discovery.dns.transport.udp import Server
from discovery.dns.zone.catalog import ADDRESS_SIZES
from discovery.traffic import reach

DELAY_S: Final = 0.5  # enough for the daemon of a busy host, and below the shortest timeout of a resolver, 1 s

SendTo = Callable[[bytes, Any], None]
"""Sends a response to the sender of a datagram, from the socket that received it."""


class DelayedResponses:
    """The responses that a worker sends later. ``clock`` returns monotonic seconds."""

    def __init__(self, responder: NetworkResponder, clock: Callable[[], float]) -> None:
        self.responder: Final = responder
        self._clock: Final = clock
        self._queue: Final[deque[tuple[float, SendTo, bytes, Any]]] = deque()

    def must_wait(self, reply: bytes, client: bytes) -> bool:
        """Return whether the client's own daemon may have a better response."""
        bridges = self.responder.bridges_of_own_daemon(client)
        if bridges is None:
            return False
        records = list(message.records(reply))
        _, flags, _, answers, _, _ = message.HEADER.unpack_from(reply)
        is_denial = not answers and flags & 0xF in (codes.NOERROR, codes.NXDOMAIN)
        if is_denial:
            return not any(record.rtype == codes.OPT for record in records)
        addresses = (ip_address(reply[each.data_at : each.end]) for each in records if each.rtype in ADDRESS_SIZES)
        subnets = reach.parse_subnets(bridges)
        return any(address in subnet for address in addresses for subnet in subnets)

    def add(self, send: SendTo, reply: bytes, sender: Any) -> None:
        """Queue a response. If the queue is full, drop it: the client's own daemon answers, or the client repeats."""
        if len(self._queue) < limits.DNS_DELAYED_RESPONSES_MAX:
            self._queue.append((self._clock() + DELAY_S, send, reply, sender))
        else:
            self.responder.dropped += 1

    def tick(self) -> float:
        """Send the responses that are due. Return the seconds until the next one."""
        while self._queue:
            due_s, send, reply, sender = self._queue[0]
            wait_s = due_s - self._clock()
            if wait_s > 0:
                return wait_s
            self._queue.popleft()
            send(reply, sender)
        return math.inf


class DelayingServer:
    """A UDP server that takes the responses that must wait out of the batches of another."""

    def __init__(self, server: Server, delayed: DelayedResponses, send: SendTo) -> None:
        self._server: Final = server
        self._delayed: Final = delayed
        self._send: Final = send
        self._responder: Final = delayed.responder

    def serve(self, batch: list[tuple[bytes, Any]]) -> list[tuple[bytes, Any]]:
        """Return the responses to send now, each with its destination."""
        replies = self._server.serve(batch)
        if not self._responder.uses_tags:
            return replies
        immediate = []
        for reply, sender in replies:
            if self._delayed.must_wait(reply, packed_address(sender)):
                self._delayed.add(self._send, reply, sender)
            else:
                immediate.append((reply, sender))
        return immediate

    def serve_slots(self, slots: Slots, count: int) -> int:
        """Like :meth:`serve`, for a ``recvmmsg`` buffer with one datagram per slot. Return how many got no response."""
        unanswered = self._server.serve_slots(slots, count)
        if not self._responder.is_second_server_of_batch:
            return unanswered
        for slot in range(count):
            start = slots.starts[slot] - 2  # with the ID
            reply = slots.memory[start : start + slots.lengths[slot]]
            if reply and self._delayed.must_wait(reply, slots.client(slot)):
                self._delayed.add(self._send, reply, decode_sender(*slots.sender(slot)))
                slots.lengths[slot] = 0
                unanswered += 1
        return unanswered
