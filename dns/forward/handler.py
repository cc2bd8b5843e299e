"""Names outside the zone in a worker: who asks, who is asked for them, and the answer on its way back.

Stands between the sockets and the responder. What the responder leaves unanswered because it is not the last word
(:class:`discovery.dns.forward.policy.ForwardPolicy`) is asked for elsewhere without keeping anything waiting: the answer is
sent when it comes. Questions about the zone pass untouched.
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
import secrets
import socket
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final, Protocol

from discovery.config import upstreams as config_forward
from discovery.dns.forward import message as forward_message
from discovery.dns.forward import policy
from discovery.dns.forward.cache import ForwardCache, CacheKey
from discovery.dns.forward.forwarder import Forwarder
from discovery.dns.forward.policy import ForwardPolicy, Routes
from discovery.dns.forward.sockets import SocketTransport
from discovery.dns.forward.upstreams import Pool, Upstream
from discovery.dns.protocol import codes, name
from discovery.dns.protocol import message as wire
from discovery.dns.protocol.message import Query
from discovery.dns.protocol.name import Labels
from discovery.dns.protocol.sections import Response, RRSet
from discovery.dns.server.edns_options import packed_address
from discovery.dns.server.responder import Responder
from discovery.dns.transport.loop import Loop
from discovery.dns.transport.mmsg import Slots
from discovery.dns.transport.sockaddr import decode_sender
from discovery.dns.transport.tcp import ReplyChannel
from discovery.dns.zone.catalog import Origin
from discovery.feed import frames

log: Final = logging.getLogger(__name__)

_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")

Send = Callable[[bytes], None]


class ForwardHandler:
    """The whole of it, for one worker.

    Args:
        loop: to be registered with.
        responder: answers about the zone.
        origin: of the zone.
        listen: host and port of each address that we answer on.
        clock: monotonic seconds.

    Attributes:
        refused: questions of clients that may not ask.
    """

    def __init__(
        self,
        loop: Loop,
        responder: Responder,
        origin: Origin,
        listen: Sequence[tuple[str, int]],
        clock: Callable[[], float],
    ) -> None:
        settings = responder.settings
        self.responder = responder
        self.refused = 0
        self._clock = clock
        random = secrets.SystemRandom().getrandbits
        self._listen = listen
        self._file_versions = _stat_files(settings.forward)
        pools = _build_pools(settings.forward, listen, ())
        self._routes = Routes(pools)
        self._policy = ForwardPolicy(origin, self._routes, settings.forward_clients)
        sockets = SocketTransport(loop, clock, random)
        self.forwarder = Forwarder(pools, ForwardCache(), sockets, random, _server_id(listen))
        sockets.receiver = self.forwarder
        responder.should_forward, responder.ra_flag = self._should_forward, wire.RA

    def _should_forward(self, query: Query, answer: Response) -> bool:
        """Whether a question is to come to :meth:`handle`."""
        return self._target(query, answer) is not None

    def _target(self, query: Query, answer: Response) -> Labels | None:
        """The name to ask others for; only for clients that want that (RD), and of our class."""
        if not query.flags & wire.RD or query.rclass != codes.IN:
            return None
        return self._policy.target(query.labels, query.rtype, answer)

    def handle(self, packet: bytes, host: str, send: Send, idle_s: float | None) -> bytes | None:
        """The reply to a message that the responder left unanswered, or ``None``.

        Args:
            packet: the message, id included.
            host: address of the client.
            send: is called with the reply when it comes later.
            idle_s: how long its TCP connection may be idle; ``None``: it came by UDP.

        Returns:
            The reply; ``b""`` when it comes later; ``None`` when the message deserves none.
        """
        try:
            return self._handle(packet, host, send, idle_s)
        except wire.QueryRejected:
            return None
        except Exception:
            log.exception(
                "a question could not be sent on: a defect, report it",
                extra={"packet": packet[:512].hex()},
            )
            return wire.error_response(packet, codes.SERVFAIL)

    def _handle(self, packet: bytes, host: str, send: Send, idle_s: float | None) -> bytes | None:
        query = wire.read(packet)
        if query is None:
            return None
        query.client, query.idle_s, query.ra_flag = packed_address((host,)), idle_s, self.responder.ra_flag
        answer = self.responder.resolve_locally(query)
        target = self._target(query, answer)
        if target is None:
            return None
        if not self._policy.allows(host):
            self.refused += 1
            return self.responder.encode(query, _prohibited(answer, query))
        return self._forward(query, packet, answer, target, host, send)

    def _forward(self, query: Query, packet: bytes, own: Response, target: Labels, host: str, send: Send) -> bytes | None:
        def finish(answer: Response) -> bytes:
            return self.responder.encode(query, _with_cname_chain(own, target, answer))

        zone = self._routes.zone(target)
        if zone is None:
            return finish(policy.special_use_response(target, query.rtype))
        dnssec_ok = query.edns is not None and query.edns.dnssec_ok
        key = CacheKey(target, query.rtype, dnssec_ok, bool(query.flags & wire.CD), zone)
        path = forward_message.read_path(packet) if query.edns is not None and query.edns.has_options else []
        share = policy.quota_key(host)
        now = self._clock()
        known = self.forwarder.resolve(key, path, query.question, share, now, lambda answer: send(finish(answer)))
        return b"" if known is None else finish(known)

    def handle_stream(self, message: bytes, asker: ReplyChannel) -> bool:
        """Take a message of a TCP connection; false: it deserves no answer."""
        return handle_stream_message(self, message, asker)

    def tick(self) -> float:
        """Do what is due; seconds until there is something to do again."""
        return self.forwarder.tick(self._clock())

    def reload(self) -> None:
        """Read a resolv.conf again that has changed; where nobody is named any more those from before are asked on."""
        entries = self.responder.settings.forward
        files = _stat_files(entries)
        if files != self._file_versions:
            self._file_versions = files
            pools = _build_pools(entries, self._listen, self.forwarder.upstreams)
            named = {zone: pool for zone, pool in pools.items() if pool.upstreams}
            self.forwarder.set_pools(self.forwarder.pools | named)

    def close(self) -> None:
        """Answer everybody who waits."""
        self.forwarder.close(self._clock())

    def samples(self) -> tuple[frames.Sample, ...]:
        """What ``/metrics`` shows, counted since the start."""
        core = self.forwarder
        plain = {
            "dns_forward_questions_total": core.forwarded,
            "dns_forward_cache_hits_total": core.cache_hits,
            "dns_forward_stale_total": core.stale_responses,
            "dns_forward_refused_total": self.refused,
            "dns_forward_overloaded_total": core.overloaded,
            "dns_forward_loops_total": core.loops,
            "dns_forward_waiting": core.waiting,
            "dns_forward_cache_entries": len(core.cache),
            "dns_forward_cache_bytes": core.cache.bytes,
        }
        each = [
            frames.Sample(what, (("upstream", upstream.address),), value)
            for upstream in core.upstreams
            for what, value in (
                ("dns_upstream_questions_total", upstream.queries),
                ("dns_upstream_answers_total", upstream.responses),
                ("dns_upstream_failures_total", upstream.failures_total),
                ("dns_upstream_mismatches_total", upstream.mismatches),
                ("dns_upstream_up", int(not upstream.is_down)),
            )
        ]
        return (*(frames.Sample(what, (), value) for what, value in plain.items()), *each)


class DeferredHandler(Protocol):
    """Who answers what the responder leaves unanswered."""

    responder: Responder

    def handle(self, packet: bytes, host: str, send: Send, idle_s: float | None) -> bytes | None:
        """See :meth:`ForwardHandler.handle`."""


def handle_stream_message(later: DeferredHandler, message: bytes, asker: ReplyChannel) -> bool:
    """Have a message of a TCP connection answered, now or when the answer comes; false: it deserves none."""
    reply = later.handle(message, asker.client, asker.send_deferred, asker.idle_s)
    if reply is None:
        return False
    later.responder.dropped -= 1
    if reply:
        asker.queue_deferred(reply)
    return True


class DeferringServer:
    """A :class:`discovery.dns.transport.udp.Server`: the responder, and for what it leaves unanswered somebody else."""

    def __init__(self, forwarding: DeferredHandler) -> None:
        self.sock: socket.socket | None = None  # to be set once the socket is there
        self._handler = forwarding
        self._responder = forwarding.responder

    def serve(self, batch: list[tuple[bytes, Any]]) -> list[tuple[bytes, Any]]:
        """Replies that are there now; others are sent when they come."""
        replies = []
        for packet, place in batch:
            now = self._responder.serve(((packet, place),))
            reply = now[0][0] if now else self._defer(packet, place)
            if reply:
                replies.append((reply, place))
        return replies

    def serve_slots(self, slots: Slots, count: int) -> int:
        """The same where datagrams lie in slots."""
        silent = self._responder.serve_slots(slots, count)
        if not silent:
            return 0
        for slot in range(count):
            if slots.lengths[slot] or slots.is_truncated(slot):
                continue
            start = slots.starts[slot]
            packet = slots.memory[start - 2 : start - 2 + slots.sizes[slot]]
            reply = self._defer(packet, decode_sender(*slots.sender(slot)))
            if reply:
                slots.memory[start - 2 : start - 2 + len(reply)] = reply
                slots.lengths[slot] = len(reply)
                silent -= 1
        return silent

    def _defer(self, packet: bytes, place: Any) -> bytes | None:
        address = place if isinstance(place[0], str) else place[1]
        reply = self._handler.handle(packet, address[0], lambda late: self._send(late, place), None)
        if reply is not None:
            self._responder.dropped -= 1
        return reply

    def _send(self, reply: bytes, place: Any) -> None:
        """Send a reply, from the address that was asked where that is known."""
        if self.sock is None or self.sock.fileno() < 0:
            return
        with contextlib.suppress(OSError):  # as datagrams may be lost
            if isinstance(place[0], str):
                self.sock.sendto(reply, place)
            else:
                self.sock.sendmsg([reply], place[0], 0, place[1])


def _prohibited(own: Response, query: Query) -> Response:
    """What a client is told that may not have questions sent on: the alias that we know, or that it may not."""
    if own.answer:
        return own
    rcode = codes.NXDOMAIN if len(query.labels) == 1 else codes.REFUSED
    return Response(rcode=rcode, authoritative=False, ede=codes.EDE_PROHIBITED)


def _with_cname_chain(own: Response, target: Labels, found: Response) -> Response:
    """An alias of ours and what it leads to."""
    if not own.answer or own.answer[-1].rtype != codes.CNAME:
        return found
    owner = name.to_wire(target)

    def placed(sets: list[RRSet]) -> list[RRSet]:
        return [RRSet(one.rtype, one.ttl, one.data, owner if one.owner is None else one.owner) for one in sets]

    return Response(
        found.rcode, [*own.answer, *placed(found.answer)], placed(found.authority), placed(found.additional),
        authoritative=found.rcode != codes.SERVFAIL, ede=found.ede, truncated=found.truncated,
    )  # fmt: skip


def _build_pools(entries: Sequence[str], listen: Sequence[tuple[str, int]], before: Sequence[Upstream]) -> dict[Labels, Pool]:
    """Servers by zone, as the entries name them; one that is in two zones, or was there before, is one server.

    A file stands for everything even while it names nobody: who begins without a network sends questions on later.
    """
    known = {(upstream.host, upstream.port): upstream for upstream in before}
    zones: dict[Labels, dict[Upstream, None]] = {}
    for entry in entries:
        try:
            targets = config_forward.parse_excluding_self(entry, listen)
        except config_forward.InvalidTarget as problem:  # a file that was good when the node started
            log.error("no server for names outside by %s, it is left out: it %s", entry, problem)
            if entry.startswith("/"):
                zones.setdefault((), {})
            continue
        for target in targets:
            place = (target.host, target.port)
            upstream = known.setdefault(place, Upstream(*place))
            zones.setdefault(name.from_text(target.zone), {})[upstream] = None
    return {zone: Pool(list(upstreams)) for zone, upstreams in zones.items()}


def _stat_files(entries: Sequence[str]) -> list[tuple[int, int]]:
    """What changes when a file among the entries does."""
    found = []
    for entry in entries:
        with contextlib.suppress(OSError):
            if entry.startswith("/"):
                stat = Path(entry).stat()
                found.append((stat.st_ino, stat.st_mtime_ns))
    return found


def _server_id(listen: Sequence[tuple[str, int]]) -> bytes:
    """Eight bytes that all workers of one server have and no other server has: this network, these addresses."""
    parts = [repr(sorted(listen))]
    with contextlib.suppress(OSError):
        parts.append(_BOOT_ID.read_text())
    with contextlib.suppress(OSError):
        parts.append(str(Path("/proc/self/ns/net").stat().st_ino))
    return hashlib.sha256("\0".join(parts).encode()).digest()[: forward_message.PATH_ID_BYTES]
