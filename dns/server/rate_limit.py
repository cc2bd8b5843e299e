"""Response-rate limiting: no reflector for those who write somebody else's address on their questions.

No sockets. A network of clients (IPv4 /24, IPv6 /56) gets so many answers a second; of those beyond, every ``slip``-th
question gets an empty answer with TC, so that a real client comes again by TCP, and the others none. A client that
sends a cookie gets BADCOOKIE and his cookie instead (RFC 7873 section 5.2.3); with one of ours he is not limited.

It costs nothing until there is reason: while a worker has fewer questions a second than one client may ask, nobody's
address is looked at. Memory is bounded by construction: clients share 65,536 counts.
"""

from __future__ import annotations

import ipaddress
import secrets
import sys
from collections.abc import Callable, Iterable, Sequence
from enum import Enum
from typing import Any, Final

from discovery import limits
from discovery.dns.protocol import codes, edns, message
from discovery.dns.protocol.message import Query
from discovery.dns.protocol.sections import Response
from discovery.dns.server.edns_options import packed_address
from discovery.dns.server.responder import Responder
from discovery.dns.transport.mmsg import Slots
from discovery.dns.transport.udp import Server

_WINDOW_S: Final = 1.0
_PREFIX_BYTES: Final = {4: 4, 16: 8}  # by bytes of an address: of its beginning, that tells its network
_NETWORK_MASKS: Final = {
    4: int.from_bytes(b"\xff\xff\xff\0", sys.byteorder),
    16: int.from_bytes(b"\xff" * 7 + b"\0", sys.byteorder),
}
_FIRST_OCTET_SHIFT: Final = {size: 0 if sys.byteorder == "little" else 8 * width - 8 for size, width in _PREFIX_BYTES.items()}
_NONE_EXEMPT, _SOME_EXEMPT, _ALL_EXEMPT = range(3)  # of the addresses with one first octet: who is exempt
_ARCOUNT: Final = slice(10, 12)  # of a header: how many records, one of them OPT with the cookie
_IGNORED_SIZE: Final = 2  # less than a header: no answer


class Action(Enum):
    """What becomes of a question."""

    ANSWER = "answer"
    SLIP = "slip"
    DROP = "drop"


class RateLimiter:
    """Counts questions by client network.

    Args:
        rate: questions a second that a network may ask; more than 0.
        slip: of the questions beyond, each how manieth is answered briefly; 0: none.
        exempt: networks in CIDR text that may ask as they like.
        clock: monotonic seconds.

    Attributes:
        slipped, dropped: questions of clients who ask too much that got a brief answer, or none.
    """

    def __init__(self, rate: int, slip: int, exempt: Iterable[str], clock: Callable[[], float]) -> None:
        self.slipped = 0
        self.dropped = 0
        self._rate = rate
        self._slip = slip
        self._exempt = _masks(exempt)
        self._by_octet = {size: _exemptions_by_octet(masks, 8 * size) for size, masks in self._exempt.items()}
        self._key = secrets.randbits(64) | 1  # so that nobody can choose whom he shares a count with
        self._clock = clock
        self._window_end = 0.0
        self._total = 0
        self._counts: dict[int, int] = {}

    def is_busy(self, count: int) -> bool:
        """Whether, with ``count`` questions more, anybody may have asked too much in this second."""
        now = self._clock()
        if now >= self._window_end:
            self._window_end = now + _WINDOW_S
            self._total = 0
            self._counts.clear()
        self._total += count
        return self._total > self._rate

    def check(self, client: bytes) -> Action:
        """Count a question of a client (4 or 16 bytes of address)."""
        size = len(client)
        beginning = int.from_bytes(client[: _PREFIX_BYTES[size]], sys.byteorder)
        found = self.check_batch([beginning], size, lambda _: client)
        return found[0][1] if found else Action.ANSWER

    def check_batch(self, beginnings: Sequence[int], size: int, client: Callable[[int], bytes]) -> list[tuple[int, Action]]:
        """Count questions: which of them, by index, came from somebody who asks too much, and what becomes of them.

        Who is exempt is not counted, so that he takes nothing from his neighbours.

        Args:
            beginnings: of the clients' addresses, see :meth:`discovery.dns.transport.mmsg.Slots.address_prefixes`.
            size: 4 or 16, bytes of an address.
            client: a whole address, by index.
        """
        by_octet, shift, network = self._by_octet[size], _FIRST_OCTET_SHIFT[size], _NETWORK_MASKS[size]
        counts, rate, key, last = self._counts, self._rate, self._key, limits.DNS_RATE_COUNTS_MAX - 1
        found = []
        for at, beginning in enumerate(beginnings):
            exempt = by_octet[beginning >> shift & 255]
            if exempt and (exempt == _ALL_EXEMPT or self._is_exempt(client(at))):
                continue
            bucket = (beginning & network) * key >> 48 & last
            count = counts[bucket] = counts.get(bucket, 0) + 1
            if count > rate:
                found.append((at, self._action(count - rate)))
        return found

    def _action(self, beyond: int) -> Action:
        return Action.SLIP if self._slip and beyond % self._slip == 0 else Action.DROP

    def _is_exempt(self, client: bytes) -> bool:
        value = int.from_bytes(client, "big")
        return any(value & mask == network for mask, network in self._exempt[len(client)])


def _masks(networks: Iterable[str]) -> dict[int, list[tuple[int, int]]]:
    """Networks as mask and value, by bytes of an address: made-up addresses must not cost much, nor be remembered."""
    found: dict[int, list[tuple[int, int]]] = {4: [], 16: []}
    for text in networks:
        network = ipaddress.ip_network(text, strict=False)
        found[network.max_prefixlen // 8].append((int(network.netmask), int(network.network_address)))
    return found


def _exemptions_by_octet(masks: list[tuple[int, int]], bits: int) -> list[int]:
    """Who is exempt of the addresses of ``bits`` bits, by their first octet: most are none of ours at one look."""
    found = []
    for octet in range(256):
        first, last = octet << bits - 8, (octet + 1 << bits - 8) - 1
        whole = any(first & mask == last & mask == network for mask, network in masks)
        some = any(network >> bits - 8 == octet for _, network in masks)
        found.append(_ALL_EXEMPT if whole else _SOME_EXEMPT if some else _NONE_EXEMPT)
    return found


class RateLimitedServer:
    """A server whose clients are limited.

    Args:
        server: answers who does not ask too much.
        responder: whose cookies those are.
    """

    def __init__(self, server: Server, responder: Responder, limiter: RateLimiter) -> None:
        self._server = server
        self._responder = responder
        self._limiter = limiter

    def serve(self, batch: list[tuple[bytes, Any]]) -> list[tuple[bytes, Any]]:
        """Replies to datagrams, with where they go."""
        if not self._limiter.is_busy(len(batch)):
            return self._server.serve(batch)
        passed, brief = [], []
        for packet, address in batch:
            client = packed_address(address)
            verdict = self._limiter.check(client)
            reply = None if verdict is Action.ANSWER else self._limited_reply(verdict, packet, client)
            if reply is None:
                passed.append((packet, address))
            elif reply:
                brief.append((reply, address))
        return self._server.serve(passed) + brief

    def serve_slots(self, slots: Slots, count: int) -> int:
        """The same where datagrams lie in slots; how many got no reply now."""
        if not self._limiter.is_busy(count):
            return self._server.serve_slots(slots, count)
        brief = self._remove_limited(slots, count)
        silent = self._server.serve_slots(slots, count)
        for slot, reply in brief:
            start, length = slots.starts[slot], len(reply)
            slots.memory[start - 2 : start - 2 + length] = reply
            slots.lengths[slot] = length
        return silent - len(brief)

    def _remove_limited(self, slots: Slots, count: int) -> list[tuple[int, bytes]]:
        """Take questions of who asks too much out of the batch; those that get a brief answer, with it."""
        brief = []
        found = self._limiter.check_batch(slots.address_prefixes(count), slots.address_bytes, slots.client)
        for slot, verdict in found:
            start, size = slots.starts[slot] - 2, slots.sizes[slot]
            reply = self._limited_reply(verdict, slots.memory[start : start + size], slots.client(slot))
            if reply is None:
                continue
            slots.sizes[slot] = _IGNORED_SIZE
            if reply:
                brief.append((slot, reply))
        return brief

    def _limited_reply(self, verdict: Action, packet: bytes, client: bytes) -> bytes | None:
        """What a question beyond the limit gets: little or nothing; ``None``: its answer, for a cookie of ours.

        It is parsed only where something may come of it, and once.
        """
        worth = verdict is Action.SLIP or packet[_ARCOUNT] != b"\0\0"
        query = _parse(packet) if worth else None
        asked = query.edns if query is not None else None
        if asked is not None and self._responder.options.has_valid_cookie(asked, client):
            return None
        if query is None or verdict is Action.DROP:
            self._limiter.dropped += 1
            return b""
        self._limiter.slipped += 1
        return self._slip_reply(query, client)

    def _slip_reply(self, query: Query, client: bytes) -> bytes:
        """No longer than the question, but for what an OPT record holds: nobody gains by asking for it."""
        asked, responder = query.edns, self._responder
        bad = asked is not None and asked.cookie is not None and responder.options.cookies is not None
        query.client, query.ra_flag = client, responder.ra_flag
        answer = Response(rcode=codes.BADCOOKIE if bad else codes.NOERROR, authoritative=False, truncated=not bad)
        opt = b""
        if asked is not None:
            told = responder.options.encode(query, asked) if bad else b""
            opt = edns.write(responder.settings.udp_max, answer.rcode, asked.dnssec_ok, None, told)
        return message.encode(query, answer, message.TCP_BYTES_MAX, opt)


def _parse(packet: bytes) -> Query | None:
    """The question, ``None`` when it deserves no answer but a complaint: who asks too much gets none."""
    try:
        return message.read(packet)
    except message.QueryRejected:
        return None
