"""The responder, which turns the bytes of a query into the bytes of its response. No I/O.

It tries these paths, each slower and more general than the previous one:

1. the response cache (:mod:`discovery.dns.server.cache`);
2. the caches of NXDOMAIN responses (:mod:`discovery.dns.server.nxdomain_cache`) and of forwarded responses;
3. the fast path (:mod:`discovery.dns.server.fast_path`);
4. the general path, which parses, resolves and encodes any query.

The first three see a query in lower case and without its cookie. Both are then added to the response.

Loopback clients may get larger UDP responses than others. A cache hit does not look at the client, so a response that
is too large for the others is never stored under the bytes of its query, but under a pair of them and the size limit.

``serve`` and ``serve_buffers`` take entire batches, so that counters are updated once per batch. A *body* is a message
without its 2-byte ID. See ``docs/internals/dns.md``.
"""

import logging
import time
from collections import Counter
from collections.abc import Callable, Container, Iterable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

from msgspec.structs import replace

from discovery.base import limits
from discovery.base.traffic.hosts import Hosts
from discovery.dns.lookup.answer import depends_on_copy, not_ready, resolve, try_resolve
from discovery.dns.lookup.selected import Planned
from discovery.dns.protocol import codes, edns, message
from discovery.dns.protocol.cookies import Cookies
from discovery.dns.protocol.message import Query
from discovery.dns.protocol.name import TAG_LABEL, Labels
from discovery.dns.protocol.sections import Response, RRSet
from discovery.dns.server.cache import TAGGED, Key, ResponseCache, cache_key, common_form, cookie_reserve, set_size
from discovery.dns.server.edns_options import EdnsOptions, packed_address
from discovery.dns.server.fast_path import FastPath
from discovery.dns.transport.mmsg import BUFFER_BYTES, Buffers
from discovery.dns.zone.build import SERVICE_ADDRESS, Build, IndexIncomplete
from discovery.dns.zone.catalog import Catalog
from discovery.dns.zone.instance import ENTIRE_SERVICE, rdata
from discovery.dns.zone.plan import Group
from discovery.dns.zone.service import ServiceRoster
from discovery.dns.zone.settings import DnsSettings

logger: Final = logging.getLogger(__name__)

_VERSION_NAMES: Final = frozenset({(b"version", b"bind"), (b"version", b"server")})
_NODE_NAMES: Final = frozenset({(b"id", b"server"), (b"hostname", b"bind")})
_NAME_AT: Final = message.HEADER_BYTES - 2  # this and the next three offsets are relative to the end of the ID
_RCODE_AT: Final = 1
_NSCOUNT_AT: Final = 6
_ARCOUNT_AT: Final = 9  # its low byte
_QUESTION: Final = slice(_NAME_AT, None)  # of a query without records
# In a query that ends with an OPT record without options:
_QUESTION_BEFORE_OPT: Final = slice(_NAME_AT, -11)
_UDP_SIZE: Final = slice(-8, -6)
_UDP_SIZE_LOW: Final = -7
_NO_ID: Final = b"\0\0"  # turns a body into a message
_IPV6_LOOPBACK: Final = bytes(15) + b"\1"


class ForwardedReplies(Protocol):
    """Encoded responses for forwarded names, see :class:`discovery.dns.forward.handler.ForwardHandler`."""

    @property
    def cached_queries(self) -> Container[bytes]:
        """The queries, without their IDs, for which :meth:`cached_reply` may have a response. A live view."""

    def cached_reply(self, body: bytes, client: bytes, bytes_max: int) -> bytes | None:
        """Return the response without its ID, unless it is expired or too long or the client may not use forwarding."""

    def clear_replies(self) -> None:
        """Discard the responses, because their names may now be local."""


class WaitingQuery(NamedTuple):
    """A query that waits for a service address. The fields are the arguments of a deferred handler."""

    packet: bytes
    host: str
    send: Callable[[bytes], None]
    idle_s: float | None


class Responder:
    """Responds to queries from a catalog.

    Args:
        settings: the DNS server's settings.
        version: reported for ``version.bind CH TXT``.
        cookies: issues DNS cookies (RFC 7873), or ``None`` to disable them.
        wall_clock: returns Unix seconds.

    Attributes:
        catalog: ``None`` before the first sync and after a removal. Queries then get SERVFAIL, never NXDOMAIN.
        responses: responses of the general path by RCODE, see :meth:`responses_by_rcode`.
        general_queries: queries handled by the general path.
        cache_hits, lowercase_hits: cache hits for the name as received, and after lower-casing it.
        dropped: messages that got no response.
        options: builds the EDNS options of responses.
        errors: queries that caused an internal error.
        should_forward: if set, decides whether to leave a query to the forwarder instead of responding.
        lacks_rules: if set, decides whether a client is a new container, whose answers are provisional.
        may_postpone: whether a query that needs an incomplete index gets no response, instead of completing it.
        postponed: what each such query, without its ID, waits for. See :mod:`discovery.dns.server.deferred`.
        waiting_queries: the queries with a provisional response. Deferred handlers add them while :attr:`may_wait`.
        ra_flag: ``RA`` if forwarding is enabled, else 0.
        on_rejected: returns the response to a message that the parser rejected with an RCODE.
    """

    def __init__(
        self,
        settings: DnsSettings,
        version: str = "",
        cookies: Cookies | None = None,
        wall_clock: Callable[[], float] = time.time,
    ) -> None:
        self.settings = settings
        self.catalog: Catalog | None = None
        self._installed: Catalog | None = None  # a subclass may replace `catalog` with the zone as a client sees it

        self.responses: Counter[int] = Counter()
        self.general_queries = 0
        self.cache_hits = 0
        self.lowercase_hits = 0
        self.dropped = 0
        self.truncated = 0
        self.errors = 0

        self.should_forward: Callable[[Query, Response], bool] | None = None
        self.lacks_rules: Callable[[Hosts, str], bool] | None = None
        self._newcomer_tags: Final[set[bytes]] = set()  # the cache tags of such clients
        self.may_postpone = False
        self.postponed: Final[dict[bytes, Build]] = {}
        self.waiting_queries: list[WaitingQuery] = []
        self.ra_flag = 0
        self.on_rejected: Callable[[bytes, int, float | None], bytes | None] = self.error_response
        self._forwarded: ForwardedReplies | None = None
        self._forwarded_queries: Container[bytes] = ()
        self._forwarded_hits = {codes.NOERROR: 0, codes.NXDOMAIN: 0}  # other responses are not cached
        self._stale = False
        self._is_expired = False

        self.options = EdnsOptions(settings.node, cookies, wall_clock)
        self._address_of: Callable[[Any], bytes] = packed_address  # returns the packed address of ``_sender``
        self._sender: Any = ("",)  # the current client: a socket address, or the index of a buffer
        self._key_prefix = b""  # prefix of cache keys; identifies the client's network
        # By the EDNS size in wire format: the longest response, without its ID, to which a cookie can be added.
        self._bytes_before_cookie = {
            size.to_bytes(2, "big"): self._udp_bytes_max(size) - 2 - edns.COOKIE_OPTION_BYTES
            for size in edns.COMMON_SIZES
        }
        # The EDNS sizes, in wire format, with which loopback clients get more than others.
        self._large_sizes = {
            size.to_bytes(2, "big")
            for size in edns.COMMON_SIZES
            if self._udp_bytes_max(size, _IPV6_LOOPBACK) > self._udp_bytes_max(size)
        }
        self._shared_body_max = settings.udp_size - 2  # the longest response, without its ID, that any client may get

        self._cache = ResponseCache()
        self._fast_path = FastPath(self._cache)
        self._nxdomain_cache = self._fast_path.nxdomain_cache
        self._chaos: dict[Labels, str] = {
            **dict.fromkeys(_VERSION_NAMES, f"discovery {version}".strip()),
            **dict.fromkeys(_NODE_NAMES, settings.node),
        }

    def install(self, catalog: Catalog | None) -> None:
        """Serve from ``catalog`` and clear the response cache."""
        self.catalog = self._installed = catalog
        self._cache.clear()
        self._nxdomain_cache.watch(catalog)
        if self._forwarded is not None:
            self._forwarded.clear_replies()

    def use_forwarded(self, replies: ForwardedReplies) -> None:
        """Serve the forwarder's cached responses without parsing the query."""
        self._forwarded = replies
        self._forwarded_queries = replies.cached_queries

    @property
    def may_wait(self) -> bool:
        """Whether a query with a provisional response can wait for the final one."""
        return self.may_postpone and len(self.waiting_queries) < limits.DNS_WAITING_QUERIES_MAX

    @property
    def queries(self) -> int:
        """The number of messages handled."""
        return (
            self.general_queries
            + self.cache_hits
            + self.lowercase_hits
            + sum(self._forwarded_hits.values())
            + self._fast_path.nxdomain_count
            + self._fast_path.noerror_count
        )

    def responses_by_rcode(self) -> dict[int, int]:
        """Return the number of responses by RCODE, across all paths."""
        nxdomain_hits = self._nxdomain_cache.ready_hits
        fast = {
            codes.NOERROR: self.cache_hits + self.lowercase_hits - nxdomain_hits + self._fast_path.noerror_count,
            codes.NXDOMAIN: nxdomain_hits + self._fast_path.nxdomain_count,
        }
        return dict(self.responses + Counter(fast) + Counter(self._forwarded_hits))

    @property
    def stale(self) -> bool:
        """Whether the zone may be out of date. Clients with EDNS then get extended error 3 (RFC 8914)."""
        return self._stale

    @stale.setter
    def stale(self, stale: bool) -> None:
        if stale != self._stale:
            self._stale = stale
            self._cache.clear()
            self._fast_path.clear()

    @property
    def is_expired(self) -> bool:
        """Whether the zone is older than ``dns.max_stale``. Its names then get SERVFAIL, which no cache holds."""
        return self._is_expired

    @is_expired.setter
    def is_expired(self, is_expired: bool) -> None:
        if is_expired != self._is_expired:
            self._is_expired = is_expired
            self._cache.clear()
            self._fast_path.clear()

    def serve[Address](self, batch: Iterable[tuple[bytes, Address]]) -> list[tuple[bytes, Address]]:
        """Return the responses to a batch of datagrams, each with its destination. Never raises."""
        replies = []
        self._address_of = packed_address
        for packet, address in batch:
            self._sender = address
            reply = self.handle_datagram(packet)
            if reply is not None:
                replies.append((reply, address))
        return replies

    def serve_buffers(self, buffers: Buffers, count: int) -> int:
        """Overwrite the first ``count`` datagrams with their responses, keeping each ID. Never raises.

        This is the hottest loop of the worker. It handles cache hits inline, and reads each attribute once per batch.
        A cache entry is a function that returns the next response, or raises StopIteration at its use limit.
        Return the number of buffers without a response, whose length is set to 0.
        """
        tags = self._start_buffers(buffers, count)
        self._address_of = buffers.client
        datagrams = buffers.datagrams
        bodies = buffers.bodies
        questions = buffers.questions
        sizes = buffers.sizes
        lengths = buffers.lengths
        find_entry = self._cache.ready.get
        misses = lowercase_hits = dropped = 0
        tag = b""
        reply: bytes | None
        for index in range(count):
            key = body = datagrams[index][2 : sizes[index]]
            if tags:
                tag = tags[index]
                key = tag + body
            try:
                next_reply = find_entry(key)
                if next_reply is not None:
                    reply = bodies[index].raw = next_reply()
                    lengths[index] = len(reply) + 2
                    continue

                reply = None
                if body and body[-1] <= codes.IN:  # it ends with the class IN or an empty OPT record
                    if not body.islower():
                        key = tag + body.lower()
                        next_reply = find_entry(key)
                    if next_reply is not None:
                        has_opt = body[_ARCOUNT_AT]
                        # Outside the name, only the EDNS size in a key can look like a lower-case letter.
                        if not has_opt or key[_UDP_SIZE_LOW] == body[_UDP_SIZE_LOW]:
                            reply = bodies[index].raw = next_reply()
                            questions[index].raw = body[_QUESTION_BEFORE_OPT if has_opt else _QUESTION]  # as sent
                            lengths[index] = len(reply) + 2
                            lowercase_hits += 1
                            continue
                    if body not in self._forwarded_queries:
                        # A service that the whole zone lacks exists for no client.
                        reply = self._nxdomain_cache.get(self._installed, body, tag)
            except StopIteration:
                self._cache.remove(key)
                reply = None

            misses += 1
            if reply is None:
                self._sender = index
                if tags:
                    self._select_tag(tag)
                if sizes[index] < BUFFER_BYTES or not buffers.is_truncated(index):
                    reply = self._on_miss(body)
                if not reply:
                    dropped += 1
                    lengths[index] = 0
                    continue
            bodies[index].raw = reply
            lengths[index] = len(reply) + 2

        self.cache_hits += count - misses - lowercase_hits
        self.lowercase_hits += lowercase_hits
        self.dropped += dropped
        return dropped

    def handle_datagram(self, packet: bytes) -> bytes | None:
        """Return the response to a datagram, or ``None``. Never raises."""
        self._start_batch()
        body = packet[2:]
        next_reply = self._cache.ready.get(self._key_prefix + body)
        try:
            if next_reply is None:
                reply = self._on_miss(body)
            else:
                reply = next_reply()
                self.cache_hits += 1
        except StopIteration:
            reply = self._on_exhausted(body)
        if not reply:
            self.dropped += 1
            return None
        return packet[:2] + reply

    def _start_buffers(self, buffers: Buffers, count: int) -> Sequence[bytes] | None:
        """Start a batch. Return the prefix of each client's cache keys, or ``None`` if all get the same responses."""
        self._start_batch()
        return None

    def _select_tag(self, tag: bytes) -> None:
        """Switch to the clients whose cache keys start with ``tag``, one of the results of :meth:`_start_buffers`."""
        self._key_prefix = tag

    def _start_batch(self) -> None:
        """Do the work that all queries of a batch share."""
        if self.catalog is not None:
            self._fast_path.refresh(self.catalog)

    def _on_exhausted(self, body: bytes) -> bytes:
        """Replace a cache entry that has reached its use limit. Return the response without its ID."""
        self._cache.remove(self._key_prefix + body)
        return self._on_miss(body)

    def _on_miss(self, body: bytes) -> bytes:
        """Handle a miss of the response cache. Return the response without its ID, or ``b""`` if there is none."""
        try:
            if body in self._forwarded_queries:
                reply = self._from_forwarder(body, self._shared_body_max)
            else:
                may_have_opt = len(body) > _ARCOUNT_AT and body[_ARCOUNT_AT]
                cookie = edns.trailing_cookie(body) if may_have_opt else None
                if cookie:
                    reply = self._with_cookie(body, cookie)
                else:
                    reply = self._nxdomain_cache.get(self.catalog, body, self._key_prefix)
                    if not reply:
                        reply = self._by_name(body, self._shared_body_max)
        except IndexIncomplete:
            reply = None
        except Exception:
            return self._internal_error(_NO_ID + body)[2:]
        if reply:
            return reply

        packet = self._general_path_guarded(_NO_ID + body)
        return packet[2:] if packet else b""

    def _with_cookie(self, body: bytes, cookie: bytes) -> bytes | None:
        """Respond to the query without its cookie, and add a cookie for this client. No cache ever holds one.

        The caches and templates have only valid queries in which OPT is the last record. A match therefore proves that
        the bytes that look like a cookie are one.
        """
        plain = edns.without_cookie(body, cookie)
        bytes_max = self._bytes_before_cookie.get(plain[_UDP_SIZE])
        if bytes_max is None:
            return None

        reply = self._from_cache(self._key_prefix + plain)
        if reply:
            self.cache_hits += 1
        elif plain in self._forwarded_queries:
            reply = self._from_forwarder(plain, bytes_max)
        else:
            reply = self._nxdomain_cache.get(self.catalog, plain, self._key_prefix) or self._by_name(plain, bytes_max)
        if not reply:
            return None

        fits_any_client = len(reply) <= bytes_max
        if fits_any_client or len(reply) + 2 + edns.COOKIE_OPTION_BYTES <= self._sender_bytes_max(plain):
            return self.options.add_cookie(reply, cookie, self._address_of(self._sender))
        self.general_queries -= 1  # the general path omits records to make it fit, and counts the query again
        self.responses[reply[_RCODE_AT] & 0xF] -= 1
        return None

    def _by_name(self, body: bytes, bytes_max: int) -> bytes | None:
        """Respond to a query whose exact bytes are in no cache, or return ``None`` if it needs the general path.

        A name with capitals is looked up again in lower case. That is safe for length octets, which are never letters,
        but not for the type, which is left alone. The response repeats the name in its original case.

        Args:
            bytes_max: the size limit for a forwarded response.
        """
        end = body.find(0, _NAME_AT) + 1
        name = body[_NAME_AT:end]
        lower = name.lower()
        if lower == name:
            return self._from_fast_path(body, end)

        body = b"".join((body[:_NAME_AT], lower, body[end:]))
        reply = self._from_cache(self._key_prefix + body)
        if reply:
            self.lowercase_hits += 1
        elif body in self._forwarded_queries:
            reply = self._from_forwarder(body, bytes_max)
        else:
            reply = self._from_fast_path(body, end)
        return b"".join((reply[:_NAME_AT], name, reply[end:])) if reply else None

    def _from_cache(self, key: Key) -> bytes | None:
        next_reply = self._cache.ready.get(key)
        if next_reply is None:
            return None
        try:
            return next_reply()
        except StopIteration:
            self._cache.remove(key)
            return None

    def _from_forwarder(self, body: bytes, bytes_max: int) -> bytes | None:
        assert self._forwarded is not None
        reply = self._forwarded.cached_reply(body, self._address_of(self._sender), bytes_max)
        if reply is not None:
            self._forwarded_hits[reply[_RCODE_AT] & 0xF] += 1
        return reply

    def _from_fast_path(self, body: bytes, end: int) -> bytes | None:
        if not end or self.catalog is None or self._key_prefix in self._newcomer_tags:
            return None
        if body[_UDP_SIZE] in self._large_sizes:
            reply = self._from_cache((self._key_prefix + body, self._sender_bytes_max(body)))
            if reply:
                self.cache_hits += 1
                return reply
        return self._fast_path.respond(self.catalog, body, end, self._key_prefix)

    def _sender_bytes_max(self, body: bytes) -> int:
        """Return the current client's size limit, for a query that ends with an OPT record without options."""
        return self._udp_bytes_max(int.from_bytes(body[_UDP_SIZE]), self._address_of(self._sender))

    def handle_message(self, packet: bytes, client: str = "", idle_s: float | None = 0.0) -> bytes | None:
        """Return the response to a message received over TCP, or ``None``. Never raises.

        Args:
            client: the client's IP address.
            idle_s: the connection's idle timeout. With ``None``, the message is treated as a datagram.
        """
        self._address_of = packed_address
        self._sender = (client,)
        reply = self._general_path_guarded(packet, idle_s)
        if reply is None:
            self.dropped += 1
        return reply

    def _general_path_guarded(self, packet: bytes, idle_s: float | None = None) -> bytes | None:
        """Run the general path.

        An unexpected exception is logged and causes SERVFAIL, so no packet can stop the worker.

        Args:
            idle_s: the idle timeout of the TCP connection, or ``None`` for UDP.
        """
        self.general_queries += 1
        try:
            return self._general_path(packet, idle_s)
        except IndexIncomplete as error:
            self.general_queries -= 1  # it is counted when it is repeated
            self.postponed[packet[2:]] = error.build
            return None
        except Exception:
            return self._internal_error(packet)

    def _internal_error(self, packet: bytes) -> bytes:
        self.errors += 1
        if self.errors.bit_count() == 1:  # log only at powers of two, so that a flood cannot fill the disk
            logger.exception("internal error while handling a DNS query", extra={"packet": packet[:512].hex()})
        return message.error_response(packet, codes.SERVFAIL)

    def _general_path(self, packet: bytes, idle_s: float | None) -> bytes | None:
        """Parse, resolve and encode. For a common query, also fill the fast path's templates and the cache."""
        try:
            query = message.parse_query(packet)
        except message.QueryRejected as rejection:
            return self.on_rejected(packet, rejection.rcode, idle_s)
        if query is None:
            return None

        response = self._resolve(self._annotate(query, idle_s), self.may_postpone)
        if response.is_provisional and self.may_wait:
            raise IndexIncomplete(SERVICE_ADDRESS)
        if self.should_forward is not None and self.should_forward(query, response):
            return None
        reply = self.encode(query, response)
        common = common_form(query)
        if common is not None and self.catalog is not None and not self._is_expired:
            self._remember(common, response, reply if common == query else None)
        return reply

    def _remember(self, query: Query, response: Response, reply: bytes | None) -> None:
        """Fill the templates and the cache for a query in its common form. ``reply`` is encoded here if ``None``."""
        body = cache_key(query)
        opt = self._opt(query, response)
        bytes_max = self._bytes_max(query)
        shared_bytes_max = min(bytes_max, self.settings.udp_size)
        if response.ede is None:
            self._fast_path.add_template(body, query, opt, shared_bytes_max)

        key = self._key_prefix + body
        roster = response.roster
        if not isinstance(roster, ServiceRoster) or key in self._cache.ready:
            return
        if response.rcode != codes.NOERROR and not response.is_free_name:
            return
        if response.is_free_name and not self._cache.admit(key, roster, limits.DNS_FREE_NAME_RESPONSES_MAX):
            return

        dependency = TAGGED if TAG_LABEL in query.labels else ENTIRE_SERVICE
        is_large = self._depends_on_client(query, response, opt)
        positive_key: Key = (key, bytes_max) if is_large else key
        if positive_key in self._cache.ready:
            return

        planned = response.answer[0].planned if response.answer else None
        if isinstance(planned, Planned):
            room = (bytes_max if is_large else shared_bytes_max) - cookie_reserve(planned.plan, opt)
            encode = partial(_encode_planned, query, planned, room, opt)
            self._cache.put_plan(positive_key, roster, planned.plan, encode, dependency)
            return

        reply = (reply or self.encode_for_cache(query, response))[2:]
        has_soa = reply[_NSCOUNT_AT : _NSCOUNT_AT + 2] == b"\0\1"  # unless it did not fit in the response
        if response.rcode == codes.NXDOMAIN:
            if has_soa and self.catalog is not None:
                self._nxdomain_cache.put_free_name(self.catalog, key, reply, len(opt), response.negative)
        elif not response.negative:
            records = set_size(len(response.answer[0].data) if response.answer else 0, self.settings.max_answers)
            self._cache.put(positive_key, roster, records, reply)
        elif has_soa:
            self._cache.put_negative(key, roster, reply, len(opt), dependency)

    def _depends_on_client(self, query: Query, response: Response, opt: bytes) -> bool:
        """Return whether loopback clients get more of a response, or of another answer of its plan, than others do."""
        if query.edns is None or query.edns.size.to_bytes(2) not in self._large_sizes or not response.answer:
            return False
        planned = response.answer[0].planned
        if not isinstance(planned, Planned):
            return len(message.encode_response(query, response, message.TCP_BYTES_MAX, opt)) > self.settings.udp_size
        encode = partial(_encode_planned, query, planned, message.TCP_BYTES_MAX, opt)
        longest = max([len(encode(group, group.rotation(0))) for group in planned.plan.groups])
        return longest + cookie_reserve(planned.plan, opt) > self._shared_body_max

    def resolve_locally(self, query: Query) -> Response:
        """Resolve a query from local data, without forwarding."""
        return self._resolve(query)

    def encode(self, query: Query, response: Response) -> bytes:
        """Encode and count a response, which may have been produced elsewhere, such as by the forwarder."""
        return self._encode_and_count(query, response, self._opt(query, response))

    def encode_for_cache(self, query: Query, response: Response) -> bytes:
        """Like :meth:`encode`, without counting the response."""
        return message.encode_response(query, response, self._bytes_max(query), self._opt(query, response))

    def respond_locally(self, query: Query, idle_s: float | None, reserved_bytes: int) -> bytes:
        """Respond to the current client from local data, leaving ``reserved_bytes`` free for a signature."""
        response = self._resolve(self._annotate(query, idle_s), self.may_postpone)
        if idle_s is not None:
            return self._encode_and_count(query, response, self._opt(query, response), reserved_bytes)
        reply = self.encode(query, response)
        if len(reply) + reserved_bytes <= self._bytes_max(query):
            return reply
        return self.encode(query, Response(rcode=response.rcode, truncated=True))

    def _encode_and_count(self, query: Query, response: Response, opt: bytes, reserved_bytes: int = 0) -> bytes:
        reply = message.encode_response(query, response, self._bytes_max(query) - reserved_bytes, opt)
        self.responses[response.rcode] += 1
        if reply[2] & (message.TC >> 8):  # the high byte of the flags
            self.truncated += 1
        return reply

    def _bytes_max(self, query: Query) -> int:
        """Return the response size limit. For UDP it is 512 without EDNS."""
        if query.idle_s is not None:
            return message.TCP_BYTES_MAX
        return edns.SIZE_MIN if query.edns is None else self._udp_bytes_max(query.edns.size, query.client)

    def _udp_bytes_max(self, client_size: int, client: bytes = b"") -> int:
        """Return the client's EDNS size up to the server's. Loopback neither fragments nor reaches another host."""
        is_loopback = client[0] == 127 if len(client) == 4 else client == _IPV6_LOOPBACK
        default_size = BUFFER_BYTES if is_loopback else limits.DNS_UDP_BYTES_DEFAULT
        own_size = self.settings.udp_max or default_size
        return max(edns.SIZE_MIN, min(client_size, own_size, BUFFER_BYTES))

    def _opt(self, query: Query, response: Response) -> bytes:
        """Return the OPT record for the response, or ``b""`` if the query had none."""
        query_edns = query.edns
        if query_edns is None:
            return b""
        ede = response.ede
        if ede is None and self._stale:
            is_from_zone = query.rclass == codes.IN and query.question and response.authoritative
            if is_from_zone:
                ede = codes.EDE_STALE
        options = self.options.encode(query, query_edns) if query_edns.has_options else b""
        return edns.write(self.settings.udp_size, response.rcode, query_edns.dnssec_ok, ede, options)

    def _annotate(self, query: Query, idle_s: float | None) -> Query:
        """Store the transport and, if a cookie or the size limit needs it, the client's address in ``query``.

        The query must carry them, because its response may be encoded later, while another client is being served.
        """
        query.idle_s = idle_s
        query.ra_flag = self.ra_flag
        if query.edns is not None and (query.edns.cookie is not None or query.edns.size > self.settings.udp_size):
            query.client = self._address_of(self._sender)
        return query

    def error_response(self, packet: bytes, rcode: int, idle_s: float | None) -> bytes:
        """Return and count an error response that has only a header and possibly an OPT record."""
        self.responses[rcode] += 1
        without_question = Query(0, 0, (), 0, 0, b"", edns=message.find_opt(packet))
        query = self._annotate(without_question, idle_s)
        return message.error_response(packet, rcode, self._opt(query, Response(rcode=rcode)))

    def _resolve(self, query: Query, may_postpone: bool = False) -> Response:
        if query.edns is not None and query.edns.version:
            return Response(rcode=codes.BADVERS, authoritative=False, ede=None)
        if not query.question:
            return Response(authoritative=False)
        if query.rtype in codes.TRANSFER_TYPES or query.rclass not in (codes.IN, codes.CH):
            return _refused()
        if query.rclass == codes.CH:
            return self._resolve_chaos(query)
        if self.catalog is None:
            return not_ready()
        look_up = try_resolve if may_postpone else resolve
        response = look_up(self.catalog, query.labels, query.rtype)
        if self._is_expired and depends_on_copy(response):
            return not_ready()
        if self._key_prefix in self._newcomer_tags and response.answer:
            return replace(response, is_provisional=True, roster=None)  # without a roster, it is not cached
        return response

    def _resolve_chaos(self, query: Query) -> Response:
        text = self._chaos.get(query.labels, "")
        if not text or query.rtype not in (codes.TXT, codes.ANY):
            return _refused()
        data = text.encode()[:255]
        return Response(answer=[RRSet(codes.TXT, 0, [rdata(bytes((len(data),)) + data)], None)])


def _encode_planned(
    query: Query, planned: Planned, bytes_max: int, opt: bytes, group: Group[Any], items: list[Any]
) -> bytes:
    """Return the response without its ID for some items of a group."""
    rrset, additional = planned.answer(group, items)
    return message.encode_response(query, Response(answer=[rrset], additional=additional), bytes_max, opt)[2:]


def _refused() -> Response:
    return Response(rcode=codes.REFUSED, authoritative=False)
