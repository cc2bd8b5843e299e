"""Bytes of a question in, bytes of its answer out: everything between the sockets and the catalogue.

No sockets, no waiting. Three ways to an answer, each slower and more general than the one before: ready replies
(:mod:`discovery.dns.server.cache`), replies in a few slices of bytes (:mod:`discovery.dns.server.fast_path`), and reading, resolving
and composing. ``serve`` and ``serve_slots`` take whole batches, so that what is counted is counted once a batch.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any, Final, Protocol, TypeVar

from discovery import limits
from discovery.dns.lookup import answer as answers
from discovery.dns.protocol import codes, edns, message
from discovery.dns.protocol.cookies import Cookies
from discovery.dns.protocol.message import Query
from discovery.dns.protocol.name import Labels
from discovery.dns.protocol.sections import Response, RRSet
from discovery.dns.protocol.tsig import may_be_signed
from discovery.dns.server.cache import ResponseCache, is_cacheable, set_size
from discovery.dns.server.edns_options import EdnsOptions, packed_address
from discovery.dns.server.fast_path import FastPath
from discovery.dns.zone.catalog import Catalog
from discovery.dns.zone.instance import rdata
from discovery.dns.zone.settings import Settings

log: Final = logging.getLogger(__name__)

_TRANSFER_TYPES: Final = frozenset({codes.AXFR, codes.IXFR})
_VERSION_NAMES: Final = frozenset({(b"version", b"bind"), (b"version", b"server")})
_NODE_NAMES: Final = frozenset({(b"id", b"server"), (b"hostname", b"bind")})
_Address = TypeVar("_Address")
_NAME_AT: Final = message.HEADER_BYTES - 2  # behind the id
_QDCOUNT_AT: Final = 2  # behind the id
_NSCOUNT_AT: Final = 6  # behind the id
SLOT_BYTES: Final = limits.DNS_UDP_BYTES_MAX


class Slots(Protocol):
    """A batch of datagrams in one piece of memory, see :class:`discovery.dns.transport.mmsg.Slots`."""

    memory: Any  # mmap.mmap: a slice of it is bytes
    starts: list[int]
    sizes: list[int]
    lengths: Any  # memoryview of unsigned integers
    address_bytes: int

    def address_prefixes(self, count: int) -> list[int]:
        """The first 4 or 8 bytes of the addresses that datagrams came from."""

    def is_truncated(self, slot: int) -> bool:
        """Whether the datagram was longer than its slot."""

    def client(self, slot: int) -> bytes:
        """The address that the datagram came from: 4 or 16 bytes."""


class Responder:
    """Answers questions from a catalogue.

    Args:
        settings: of the server.
        version: told to ``version.bind CH TXT``.
        cookies: whose cookies clients get (RFC 7873); ``None``: none.
        wall_clock: Unix seconds.

    Attributes:
        catalogue: ``None`` before the first sync: SERVFAIL then, never NXDOMAIN.
        responses: how many of the composed answers had which response code, see :meth:`responses_by_rcode`.
        composed: questions that were read and resolved in the general way.
        cache_hits, folded: answers that were ready, for the question as asked or for its lower case.
        dropped: messages that got no answer.
        options: what is told in OPT records to who asks for it.
        errors: questions that met a bug of ours (each is in the log).
        forwards: whether a question with this answer gets none here but is sent on; ``None``: none is.
        offered: flag of every answer: RA where we ask others.
        refuse: answers what is refused with a response code; ``signs``: whether it looks at signatures.
    """

    def __init__(
        self,
        settings: Settings,
        version: str = "",
        cookies: Cookies | None = None,
        wall_clock: Callable[[], float] = time.time,
    ) -> None:
        self.settings = settings
        self.catalog: Catalog | None = None
        self.responses: Counter[int] = Counter()
        self.general_queries = 0
        self.cache_hits = 0
        self.lowercase_hits = 0
        self.dropped = 0
        self.truncated = 0
        self.errors = 0
        self.should_forward: Callable[[Query, Response], bool] | None = None
        self.ra_flag = 0
        self.on_rejected: Callable[[bytes, int, float | None], bytes | None] = self.error_response
        self.tsig_enabled = False
        self._stale = False
        self.options = EdnsOptions(settings.node, cookies, wall_clock)
        self._address_of: Callable[[Any], bytes] = packed_address  # the address of whoever asks, by ``_place``
        self._sender: Any = None
        self._tag = b""  # before the keys of the cache: as whom the client asks
        self._cache = ResponseCache()
        self._fast_path = FastPath(self._cache)
        self._chaos: dict[Labels, str] = {
            **dict.fromkeys(_VERSION_NAMES, f"discovery {version}".strip()),
            **dict.fromkeys(_NODE_NAMES, settings.node),
        }

    def install(self, catalogue: Catalog) -> None:
        """Answer from another catalogue from now on."""
        self.catalog = catalogue
        self._cache.clear()

    @property
    def queries(self) -> int:
        """Messages that were looked at."""
        return self.general_queries + self.cache_hits + self.lowercase_hits + self._fast_path.nxdomain_count + self._fast_path.noerror_count

    def responses_by_rcode(self) -> dict[int, int]:
        """How many answers had which response code."""
        quick = {
            codes.NOERROR: self.cache_hits + self.lowercase_hits + self._fast_path.noerror_count,
            codes.NXDOMAIN: self._fast_path.nxdomain_count,
        }
        return dict(self.responses + Counter(quick))

    @property
    def stale(self) -> bool:
        """Whether what is known may be old: clients with EDNS are told (RFC 8914, code 3)."""
        return self._stale

    @stale.setter
    def stale(self, stale: bool) -> None:
        if stale != self._stale:
            self._stale = stale
            self._cache.clear()
            self._fast_path.clear()

    def serve(self, batch: Iterable[tuple[bytes, _Address]]) -> list[tuple[bytes, _Address]]:
        """Answer datagrams; what deserves no answer is left out. Never raises."""
        replies = []
        self._address_of = packed_address
        for packet, address in batch:
            self._sender = address
            reply = self.handle_datagram(packet)
            if reply is not None:
                replies.append((reply, address))
        return replies

    def serve_slots(self, slots: Slots, count: int) -> int:
        """Write replies over the first ``count`` datagrams, behind their ids. Never raises.

        Returns:
            How many got none: their length is 0.
        """
        self._start_batch()
        self._address_of = slots.client
        memory, lengths = slots.memory, slots.lengths
        get = self._cache.ready.get
        missed = silent = 0
        for slot, start, size in zip(range(count), slots.starts, slots.sizes, strict=False):
            rest = memory[start : start + size - 2]
            try:
                turn = get(rest)
                if turn is None:
                    missed += 1
                    self._sender = slot
                    reply = self._on_miss(rest) if size < SLOT_BYTES or not slots.is_truncated(slot) else b""
                else:
                    reply = turn()
            except StopIteration:
                missed += 1
                reply = self._on_exhausted(rest)
            if reply:
                length = len(reply)
                memory[start : start + length] = reply
                lengths[slot] = length + 2
            else:
                silent += 1
                lengths[slot] = 0
        self.cache_hits += count - missed
        self.dropped += silent
        return silent

    def handle_datagram(self, packet: bytes) -> bytes | None:
        """The answer to a datagram, or ``None``. Never raises."""
        self._start_batch()
        rest = packet[2:]
        turn = self._cache.ready.get(self._tag + rest)
        try:
            if turn is None:
                reply = self._on_miss(rest)
            else:
                reply = turn()
                self.cache_hits += 1
        except StopIteration:
            reply = self._on_exhausted(rest)
        if not reply:
            self.dropped += 1
            return None
        return packet[:2] + reply

    def _start_batch(self) -> None:
        """What the answers of a batch have in common."""
        if self.catalog is not None:
            self._fast_path.refresh(self.catalog)

    def _on_exhausted(self, rest: bytes) -> bytes:
        """Behind the id, the answer to a question whose ready replies have been given often enough."""
        self._cache.remove(self._tag + rest)
        return self._on_miss(rest)

    def _on_miss(self, rest: bytes) -> bytes:
        """The answer behind the id to a question that is not ready as asked; ``b""``: none.

        The name is lowered, never the type behind it: what has letters there are labels, because a length that
        looks like a letter is no length. The question is given back with the letters it came with.
        """
        try:
            denial = self._fast_path.nxdomain_cache.get(self.catalog, rest)
        except Exception:
            return self._internal_error(b"\0\0" + rest)[2:]
        if denial is not None:
            return denial
        end = rest.find(0, _NAME_AT) + 1
        name = rest[_NAME_AT:end]
        lower = name.lower()
        if lower == name or (self.tsig_enabled and may_be_signed(rest)):
            return self._build_reply(rest, end)
        asked = b"".join((rest[:_NAME_AT], lower, rest[end:]))
        reply = self._from_cache(asked) or self._build_reply(asked, end)
        holds_question = reply[_QDCOUNT_AT : _QDCOUNT_AT + 2] == b"\0\1"  # a refusal holds none
        return b"".join((reply[:_NAME_AT], name, reply[end:])) if holds_question else reply

    def _from_cache(self, asked: bytes) -> bytes:
        key = self._tag + asked
        turn = self._cache.ready.get(key)
        if turn is None:
            return b""
        try:
            reply = turn()
        except StopIteration:
            self._cache.remove(key)
            return b""
        self.lowercase_hits += 1
        return reply

    def _build_reply(self, rest: bytes, end: int) -> bytes:
        if end and self.catalog is not None:
            try:
                reply = self._fast_path.respond(self.catalog, rest, end, self._tag)
            except Exception:
                reply = self._internal_error(b"\0\0" + rest)[2:]
            if reply is not None:
                return reply
        return (self._general_path_guarded(b"\0\0" + rest) or b"")[2:]

    def handle_message(self, packet: bytes, client: str = "", idle_s: float | None = 0.0) -> bytes | None:
        """The answer to a message that came over TCP, or ``None``. Never raises.

        Args:
            client: address literal.
            idle_s: how long the connection may be idle; ``None``: answer as if it were a datagram.
        """
        self._address_of, self._sender = packed_address, (client,)
        reply = self._general_path_guarded(packet, idle_s)
        if reply is None:
            self.dropped += 1
        return reply

    def _general_path_guarded(self, packet: bytes, idle_s: float | None = None) -> bytes | None:
        """No packet may end the worker: a bug met on the way is logged and costs one SERVFAIL.

        Args:
            idle_s: of a TCP connection; ``None``: a datagram.
        """
        self.general_queries += 1
        try:
            return self._general_path(packet, idle_s)
        except Exception:
            return self._internal_error(packet)

    def _internal_error(self, packet: bytes) -> bytes:
        self.errors += 1
        if self.errors & (self.errors - 1) == 0:  # the 1st, 2nd, 4th, 8th…: a flood must not fill the disk
            log.exception("a question could not be answered: a defect, report it", extra={"packet": packet[:512].hex()})
        return message.error_response(packet, codes.SERVFAIL)

    def _general_path(self, packet: bytes, idle_s: float | None) -> bytes | None:
        """Read, resolve, compose; remember what is likely to be asked for again."""
        try:
            query = message.read(packet)
        except message.QueryRejected as refused:
            return self.on_rejected(packet, refused.rcode, idle_s)
        if query is None:
            return None
        answer = self._resolve(self._annotate(query, idle_s))
        if self.should_forward is not None and self.should_forward(query, answer):
            return None
        opt = self._opt(query, answer)
        reply = self._encode_and_count(query, answer, opt)
        if idle_s is None and self.catalog is not None and is_cacheable(query):
            if answer.ede is None:
                self._fast_path.add_template(packet, query, opt, self._bytes_max(query))
            self._store(self._tag + packet[2:], answer, reply[2:], len(opt))
        return reply

    def resolve_locally(self, query: Query) -> Response:
        """What we say of a question ourselves."""
        return self._resolve(query)

    def encode(self, query: Query, answer: Response) -> bytes:
        """The reply to a question that was sent on."""
        return self._encode_and_count(query, answer, self._opt(query, answer))

    def respond_locally(self, query: Query, idle_s: float | None, spare: int) -> bytes:
        """What we say of a question of whoever is being answered, whatever others would; ``spare`` bytes are left."""
        answer = self._resolve(self._annotate(query, idle_s))
        if idle_s is not None:
            return self._encode_and_count(query, answer, self._opt(query, answer), spare)
        reply = self.encode(query, answer)
        fits = len(reply) + spare <= self._bytes_max(query)
        return reply if fits else self.encode(query, Response(rcode=answer.rcode, truncated=True))

    def _encode_and_count(self, query: Query, answer: Response, opt: bytes, spare: int = 0) -> bytes:
        reply = message.encode(query, answer, self._bytes_max(query) - spare, opt)
        self.responses[answer.rcode] += 1
        if reply[2] & message.TC >> 8:
            self.truncated += 1
        return reply

    def _store(self, key: bytes, answer: Response, reply: bytes, opt_bytes: int) -> None:
        if answer.view is None or answer.rcode != codes.NOERROR:
            return
        if not answer.negative:
            self._cache.put(key, answer.view, set_size(len(answer.answer[0].data), self.settings.max_answers), reply)
        elif reply[_NSCOUNT_AT : _NSCOUNT_AT + 2] == b"\0\1":  # the SOA found room
            self._cache.put_negative(key, answer.view, reply, opt_bytes)

    def _bytes_max(self, query: Query) -> int:
        """512 without EDNS; with it what the client takes, up to what we are told to send."""
        if query.idle_s is not None:
            return message.TCP_BYTES_MAX
        if query.edns is None:
            return edns.SIZE_MIN
        return max(edns.SIZE_MIN, min(query.edns.size, self.settings.udp_max, SLOT_BYTES))

    def _opt(self, query: Query, answer: Response) -> bytes:
        """An OPT record for clients that sent one, nobody else."""
        asked = query.edns
        if asked is None:
            return b""
        ede = answer.ede
        if ede is None and self._stale and query.rclass == codes.IN and query.question and answer.authoritative:
            ede = codes.EDE_STALE
        options = self.options.encode(query, asked) if asked.has_options else b""
        return edns.write(self.settings.udp_max, answer.rcode, asked.dnssec_ok, ede, options)

    def _annotate(self, query: Query, idle_s: float | None) -> Query:
        """Note who asks and how, as far as an option of his makes it matter: the answer may come later."""
        query.idle_s, query.ra_flag = idle_s, self.ra_flag
        if query.edns is not None and query.edns.cookie is not None and self.options.cookies is not None:
            query.client = self._address_of(self._sender)
        return query

    def error_response(self, packet: bytes, rcode: int, idle_s: float | None) -> bytes:
        """A header alone."""
        self.responses[rcode] += 1
        query = self._annotate(Query(0, 0, (), 0, 0, b"", message.find_opt(packet)), idle_s)
        return message.error_response(packet, rcode, self._opt(query, Response(rcode=rcode)))

    def _resolve(self, query: Query) -> Response:
        if query.edns is not None and query.edns.version:
            return Response(rcode=codes.BADVERS, authoritative=False, ede=None)
        if not query.question:
            return Response(authoritative=False)
        if query.rtype in _TRANSFER_TYPES or query.rclass not in (codes.IN, codes.CH):
            return _refused()
        if query.rclass == codes.CH:
            return self._resolve_chaos(query)
        if self.catalog is None:
            return Response(rcode=codes.SERVFAIL, authoritative=False, ede=codes.EDE_NOT_READY)
        return answers.resolve(self.catalog, query.labels, query.rtype)

    def _resolve_chaos(self, query: Query) -> Response:
        text = self._chaos.get(query.labels, "")
        if not text or query.rtype not in (codes.TXT, codes.ANY):
            return _refused()
        data = text.encode()[:255]
        return Response(answer=[RRSet(codes.TXT, 0, [rdata(bytes((len(data),)) + data)], None)])


def _refused() -> Response:
    return Response(rcode=codes.REFUSED, authoritative=False)
