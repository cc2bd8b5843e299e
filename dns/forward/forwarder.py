"""The forwarding state machine: upstream selection, retries, timeouts and response validation.

No I/O: the caller supplies the transport, the time and the random numbers. Clients that send the same query share one
:class:`PendingQuery`, which makes one :class:`Attempt` per message sent. The next upstream is tried after
:data:`STAGGER_S` without a response, or at once after a failure. All attempts stay open until the first usable response
arrives.

Forwarding loops are detected in two ways. A query's *path* is an EDNS option that lists the discovery servers that have
forwarded it. If another server strips that option, this server still recognizes the random letter case (0x20) that it
gave the name.
"""

import heapq
import logging
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, Protocol

import msgspec

from discovery.base import limits
from discovery.dns.forward import message
from discovery.dns.forward.cache import CacheKey, ForwardCache
from discovery.dns.forward.message import MalformedResponse, UpstreamQuery, UpstreamResponse
from discovery.dns.forward.upstreams import Pool, Random, Upstream
from discovery.dns.protocol import codes
from discovery.dns.protocol.name import Labels
from discovery.dns.protocol.sections import Response

logger: Final = logging.getLogger(__name__)

STAGGER_S: Final = 0.25
RETRY_S: Final = 1.0
SERVE_STALE_AFTER_S: Final = 1.8  # RFC 8767 section 5: the client response timer
PROBE_TIMEOUT_S: Final = 2.0
# With fewer letters, a client could match this server's random case by chance and be mistaken for a loop.
LETTERS_MIN: Final = 8
MISMATCHES_MAX: Final = 16  # UDP responses that do not match the query, before it is retried over TCP
_RANDOM_BITS: Final = 288  # for the message ID and the letter case
_CASE_TRIES_MAX: Final = 8  # at most 1 try in 128 gives a name that is all upper or all lower case
_FINAL_RCODES: Final = frozenset({codes.NOERROR, codes.NXDOMAIN})
_NO_EDNS_RCODES: Final = frozenset({codes.FORMERR, codes.NOTIMP})

ResponseCallback = Callable[[Response], None]
QueryKey = tuple[CacheKey, tuple[bytes, ...]]  # the cache key, and the IDs of the servers that the query passed through


class Attempt(msgspec.Struct, eq=False):
    """One query sent to one upstream.

    ``handle`` belongs to the transport. ``pending`` is ``None`` for a health probe of an upstream that is down.
    """

    pending: PendingQuery | None
    upstream: Upstream
    query: UpstreamQuery
    sent_at: float
    tcp: bool
    mismatches: int = 0
    handle: Any = None


class Transport(Protocol):
    """The interface through which the forwarder sends queries."""

    def start(self, attempt: Attempt) -> bool:
        """Send the attempt's query over UDP or TCP. Return false if it cannot be sent now."""

    def stop(self, attempt: Attempt) -> None:
        """Stop waiting for the attempt's response."""


class PendingQuery:
    """A query being forwarded, shared by all clients that sent the same query along the same path.

    Args:
        query_key: the cache key, and the IDs of the discovery servers that the query passed through.
        own_id: the ID of this server.
    """

    def __init__(self, query_key: QueryKey, upstreams: list[Upstream], own_id: bytes, now: float) -> None:
        self.query_key = query_key
        self.key = query_key[0]
        self.upstreams = upstreams
        self.path = [*query_key[1], own_id]
        self.started_at = now
        self.deadline = now + limits.DNS_FORWARD_S_MAX
        self.next_attempt_at = now
        self.tries = 0
        self.timer_id = 0  # identifies the current timer; older ones are ignored
        self.attempts: list[Attempt] = []
        self.waiters: list[tuple[str, ResponseCallback]] = []
        self.failed_upstreams: set[Upstream] = set()  # responded with an error, or are unreachable
        self.truncated_reply: UpstreamResponse | None = None
        self.served_stale = False

    def next_wakeup(self) -> float:
        """Return the time of the next retry, stale response or deadline."""
        wake = min(self.deadline, self.next_attempt_at)
        return wake if self.served_stale else min(wake, self.started_at + SERVE_STALE_AFTER_S)


class PendingQueries:
    """The table of pending queries, indexed by cache key and path.

    Each open query for a name gives a forged response another chance to match (RFC 5452 section 5), and a client can
    invent any number of paths. Beyond ``DNS_FORWARD_PATHS_MAX``, queries with a new path therefore share an existing
    entry.
    """

    def __init__(self) -> None:
        self._by_key: dict[CacheKey, dict[tuple[bytes, ...], PendingQuery]] = {}
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[PendingQuery]:
        return iter([pending for by_path in self._by_key.values() for pending in by_path.values()])

    def __contains__(self, pending: PendingQuery) -> bool:
        return self._by_key.get(pending.key, {}).get(pending.query_key[1]) is pending

    def find(self, query_key: QueryKey) -> PendingQuery | None:
        """Return the pending query to join, or ``None`` if a new one is needed.

        A query without a path never joins one that has a path.
        """
        key, path = query_key
        by_path = self._by_key.get(key, {})
        if path in by_path or not path or len(by_path) < limits.DNS_FORWARD_PATHS_MAX:
            return by_path.get(path)
        return by_path.get(()) or next(iter(by_path.values()))

    def add(self, pending: PendingQuery) -> None:
        """Add a pending query. The table must not hold one with the same key and path."""
        self._by_key.setdefault(pending.key, {})[pending.query_key[1]] = pending
        self._count += 1

    def remove(self, pending: PendingQuery) -> None:
        """Remove a pending query, if it is in the table."""
        if pending in self:
            self._count -= 1
            del self._by_key[pending.key][pending.query_key[1]]
            if not self._by_key[pending.key]:
                del self._by_key[pending.key]


class Forwarder:
    """The forwarder of one worker.

    Args:
        pools: upstreams by forward zone. The root zone holds the default upstreams.
        cache: the cache of upstream responses.
        transport: sends the queries.
        random: ``getrandbits`` of a cryptographically secure generator.
        own_id: 8 bytes that identify this server, for loop detection.

    Attributes:
        forwarded: queries forwarded, not counting retries.
        cache_hits, stale_responses: responses served from the cache, before and after their expiry.
        overloaded: queries rejected because the client's quota was used up.
        loops: queries that this server had already forwarded.
        waiting: client queries that wait for a response now.
    """

    def __init__(
        self, pools: Mapping[Labels, Pool], cache: ForwardCache, transport: Transport, random: Random, own_id: bytes
    ) -> None:
        self.cache = cache
        self.cache_hits = 0
        self.stale_responses = 0
        self.overloaded = 0
        self.loops = 0
        self.forwarded = 0
        self.waiting = 0
        self._transport = transport
        self._random = random
        self._own_id = own_id
        self._pending = PendingQueries()
        self._waiting_by_client: Counter[str] = Counter()
        self._timers: list[tuple[float, int, PendingQuery]] = []
        self._probes: list[Attempt] = []
        self._sequence = 0
        self._closed = False
        self.set_pools(pools)

    def set_pools(self, pools: Mapping[Labels, Pool]) -> None:
        """Replace the upstreams."""
        self.pools = dict(pools)
        upstreams = {upstream.address: upstream for pool in self.pools.values() for upstream in pool.upstreams}
        self.upstreams = list(upstreams.values())

    def __len__(self) -> int:
        return len(self._pending)

    def resolve(
        self, key: CacheKey, path: list[bytes], question: bytes, client: str, now: float, callback: ResponseCallback
    ) -> Response | None:
        """Return the response, or ``None`` if ``callback`` will receive it within ``limits.DNS_FORWARD_S_MAX``.

        1. A query that has passed through this server, or through too many others, is in a loop.
        2. A cached response is returned at once. So is a stale one if all upstreams are down; they are still tried.
        3. A client may have only as many queries waiting as there are free places, so it cannot take the last one.

        Args:
            path: IDs of the discovery servers that the query passed through.
            question: the question section, in its original letter case.
            client: the key under which the client's quota is counted.
        """
        query_key = (key, tuple(path))
        if self._own_id in path or len(path) >= message.PATH_MAX or self._is_own_query(query_key, question):  # 1
            self.loops += 1
            return _servfail(codes.EDE_OTHER)
        cached = self.cache.get(key, now)  # 2
        if cached is not None:
            self.cache_hits += 1
            return cached
        stale = self.cache.get_stale(key, now)
        pool = self.pools[key.zone]
        if self._closed or self.cache.has_failed(key, now):
            return self._count_stale(stale) or self._unreachable_response(key)
        if stale is not None and pool.is_down:
            if self._pending.find(query_key) is None and self._within_quota(client):
                self._start(query_key, now)
            return self._count_stale(stale)
        if not self._within_quota(client):  # 3
            self.overloaded += 1
            return self._count_stale(stale) or _servfail(codes.EDE_OTHER)
        pending = self._pending.find(query_key) or self._start(query_key, now)
        if pending.served_stale and stale is not None:
            return self._count_stale(stale)
        if pending not in self._pending:  # no upstream could be reached
            return self._count_stale(stale) or self._unreachable_response(key)
        pending.waiters.append((client, callback))
        self.waiting += 1
        self._waiting_by_client[client] += 1
        return None

    def _is_own_query(self, query_key: QueryKey, question: bytes) -> bool:
        """Return whether ``question`` has the random case that this server chose for it, which indicates a loop."""
        if not message.is_mixed_case(question):  # any client may send a name in uniform case
            return False
        pending = self._pending.find(query_key)
        if pending is None or not any(attempt.query.question == question for attempt in pending.attempts):
            return False
        return _has_enough_letters(query_key[0].labels)

    def _within_quota(self, client: str) -> bool:
        return self._waiting_by_client[client] < limits.DNS_FORWARDS_MAX - max(self.waiting, len(self._pending))

    def _count_stale(self, stale: Response | None) -> Response | None:
        if stale is not None:
            self.stale_responses += 1
        return stale

    def _unreachable_response(self, key: CacheKey) -> Response:
        """Return the response for when no upstream responds: SERVFAIL, or NXDOMAIN for a single label.

        A stub resolver tries the bare short name after its search list. SERVFAIL for that name delays musl by 5 s.
        """
        if len(key.labels) == 1:
            return Response(rcode=codes.NXDOMAIN, authoritative=False, ede=codes.EDE_NO_REACHABLE_AUTHORITY)
        return _servfail(codes.EDE_NO_REACHABLE_AUTHORITY)

    def _start(self, query_key: QueryKey, now: float) -> PendingQuery:
        """Start forwarding a query. The path is part of its key, so a forged path cannot affect other clients."""
        self.forwarded += 1
        pending = PendingQuery(query_key, self.pools[query_key[0].zone].ranked(self._random), self._own_id, now)
        self._pending.add(pending)
        self._try_next_upstream(pending, now)
        return pending

    # Attempts

    def _try_next_upstream(self, pending: PendingQuery, now: float) -> None:
        """Send the query to the next upstream. In later rounds, retry those that have not responded."""
        while pending.tries < limits.DNS_FORWARD_TRIES_MAX and len(pending.failed_upstreams) < len(pending.upstreams):
            upstream = pending.upstreams[pending.tries % len(pending.upstreams)]
            first_round = pending.tries < len(pending.upstreams)
            pending.tries += 1
            if upstream in pending.failed_upstreams:
                continue
            edns = upstream.use_edns(now) and (first_round or upstream.edns is True)
            if self._send(pending, upstream, now, edns=edns):
                break
            pending.failed_upstreams.add(upstream)
        pending.next_attempt_at = now + (STAGGER_S if pending.tries < len(pending.upstreams) else RETRY_S)
        if pending.tries >= limits.DNS_FORWARD_TRIES_MAX:
            pending.next_attempt_at = pending.deadline
        if not pending.attempts and (
            len(pending.failed_upstreams) >= len(pending.upstreams) or pending.next_attempt_at >= pending.deadline
        ):
            self._fail(pending, now)
        else:
            self._set_timer(pending)

    def _send(self, pending: PendingQuery, upstream: Upstream, now: float, *, edns: bool, tcp: bool = False) -> bool:
        attempt = Attempt(pending, upstream, self._build_query(pending, edns=edns), now, tcp=tcp)
        if not self._transport.start(attempt):
            return False
        upstream.queries += 1
        pending.attempts.append(attempt)
        return True

    def _build_query(self, pending: PendingQuery, *, edns: bool) -> UpstreamQuery:
        """Build the upstream query. If the name has enough letters, retry until its random case is mixed."""
        key = pending.key
        for _ in range(_CASE_TRIES_MAX):
            query = message.build_query(
                key.labels,
                key.rtype,
                dnssec_ok=key.dnssec_ok,
                checking_disabled=key.checking_disabled,
                edns=edns,
                path=pending.path,
                bits=self._random(_RANDOM_BITS) | self._random(_RANDOM_BITS) << _RANDOM_BITS,
            )
            if message.is_mixed_case(query.question) or not _has_enough_letters(key.labels):
                break
        return query

    def _cancel(self, attempt: Attempt) -> None:
        self._transport.stop(attempt)
        if attempt.pending is not None and attempt in attempt.pending.attempts:
            attempt.pending.attempts.remove(attempt)
        elif attempt in self._probes:
            self._probes.remove(attempt)
            attempt.upstream.probing = False

    def received(self, attempt: Attempt, packet: bytes, now: float) -> None:
        """Handle a message that arrived on the attempt's socket.

        1. A message that does not match the query is ignored, because the real response may still arrive.
        2. Different letter case means a forgery or an old server. Retry over TCP, which resists off-path forgery.
        3. A truncated response is retried over TCP.
        """
        if not message.matches(attempt.query, packet):  # 1
            attempt.upstream.mismatches += 1
            attempt.mismatches += 1
            if attempt.tcp:
                self.failed(attempt, now)
            elif attempt.mismatches >= MISMATCHES_MAX:
                self._retry_over_tcp(attempt, now)
            return
        if not attempt.tcp and not message.case_matches(attempt.query, packet):  # 2
            attempt.upstream.mismatches += 1
            self._retry_over_tcp(attempt, now)
            return
        try:
            reply = message.parse_response(attempt.query, packet)
        except MalformedResponse:
            self.failed(attempt, now)
            return
        attempt.upstream.record_response(now - attempt.sent_at)
        if reply.edns:
            attempt.upstream.edns = True
        if attempt.pending is None:
            self._cancel(attempt)
        elif reply.truncated and not attempt.tcp:  # 3
            attempt.pending.truncated_reply = reply if reply.rcode in _FINAL_RCODES else attempt.pending.truncated_reply
            self._retry_over_tcp(attempt, now)
        else:
            self._handle_reply(attempt, attempt.pending, reply, now)

    def _retry_over_tcp(self, attempt: Attempt, now: float) -> None:
        pending = attempt.pending
        self._cancel(attempt)
        if pending is None:
            return
        pending.next_attempt_at = now + RETRY_S  # This upstream is responding, so do not try the others yet.
        if self._send(pending, attempt.upstream, now, edns=attempt.query.edns, tcp=True):
            self._set_timer(pending)
        else:
            self._give_up(pending, attempt.upstream, now)

    def _handle_reply(self, attempt: Attempt, pending: PendingQuery, reply: UpstreamResponse, now: float) -> None:
        """Accept a valid response, retry without EDNS, or move on to another upstream.

        An error response that has an OPT record shows that EDNS is not the cause (RFC 6891 section 7).
        """
        upstream = attempt.upstream
        if reply.rcode in _NO_EDNS_RCODES and attempt.query.edns and not reply.edns:
            upstream.disable_edns(now)
            self._cancel(attempt)
            if not self._send(pending, upstream, now, edns=False, tcp=attempt.tcp):
                self._give_up(pending, upstream, now)
        elif reply.rcode in _FINAL_RCODES and not reply.lame:
            self._succeed(pending, reply, upstream, now)
        else:
            self._cancel(attempt)
            self._give_up(pending, upstream, now)

    def failed(self, attempt: Attempt, now: float) -> None:
        """Handle an attempt whose upstream is unreachable or sent a malformed response."""
        pending = attempt.pending
        attempt.upstream.record_failure(now, self._random(8))
        self._cancel(attempt)
        if pending is not None:
            self._give_up(pending, attempt.upstream, now)

    def _give_up(self, pending: PendingQuery, upstream: Upstream, now: float) -> None:
        pending.failed_upstreams.add(upstream)
        if len(pending.failed_upstreams) < len(pending.upstreams) and pending.tries < len(pending.upstreams):
            self._try_next_upstream(pending, now)
        elif not pending.attempts and len(pending.failed_upstreams) >= len(pending.upstreams):
            self._fail(pending, now)

    # Completion

    def _succeed(self, pending: PendingQuery, reply: UpstreamResponse, upstream: Upstream, now: float) -> None:
        response = Response(reply.rcode, *reply.sections, authoritative=False)
        self.cache.put(pending.key, response, reply.ttl, now)
        self._finish(pending, response, upstream, now)

    def _fail(self, pending: PendingQuery, now: float) -> None:
        """Finish a query that got no usable response. Use a truncated response, a stale one or an error."""
        reply = pending.truncated_reply
        if reply is not None and reply.sections[0]:
            truncated = Response(reply.rcode, reply.sections[0], authoritative=False, truncated=True)
            self._finish(pending, truncated, None, now)
            return
        if not pending.query_key[1]:
            self.cache.put_failure(pending.key, now)
        stale = self.cache.get_stale(pending.key, now)
        self.stale_responses += len(pending.waiters) if stale is not None else 0
        self._finish(pending, stale or self._unreachable_response(pending.key), None, now)

    def _finish(self, pending: PendingQuery, response: Response, source: Upstream | None, now: float) -> None:
        """Deliver the response to all waiters.

        Every other upstream that was silent for at least ``STAGGER_S`` is charged one failure.
        """
        self._pending.remove(pending)
        silent = {attempt.upstream for attempt in pending.attempts if now - attempt.sent_at >= STAGGER_S}
        for upstream in silent.difference([source]):
            upstream.record_failure(now, self._random(8))
        for attempt in list(pending.attempts):
            self._cancel(attempt)
        self._notify_waiters(pending, response)

    def _notify_waiters(self, pending: PendingQuery, response: Response) -> None:
        waiters, pending.waiters = pending.waiters, []
        self.waiting -= len(waiters)
        for client, callback in waiters:
            self._waiting_by_client[client] -= 1
            if self._waiting_by_client[client] <= 0:
                del self._waiting_by_client[client]
            try:
                callback(response)
            except Exception:  # one failing callback must not affect the others
                logger.exception("internal error while delivering a forwarded response", extra={"client": client})

    # Timers

    def _set_timer(self, pending: PendingQuery) -> None:
        """Schedule the query's next wakeup. Obsolete timers stay in the heap until they are due or too numerous."""
        self._sequence += 1
        pending.timer_id = self._sequence
        heapq.heappush(self._timers, (pending.next_wakeup(), self._sequence, pending))
        if len(self._timers) > 4 * limits.DNS_FORWARDS_MAX:
            self._timers = [timer for timer in self._timers if self._is_current(timer)]
            heapq.heapify(self._timers)

    def _is_current(self, timer: tuple[float, int, PendingQuery]) -> bool:
        pending = timer[2]
        return timer[1] == pending.timer_id and pending in self._pending

    def tick(self, now: float) -> float:
        """Run the timers that are due. Return the seconds until the next one."""
        while self._timers and self._timers[0][0] <= now:
            timer = heapq.heappop(self._timers)
            if self._is_current(timer):
                self._on_timer(timer[2], now)
        self._probe(now)
        return max(0.0, self._timers[0][0] - now) if self._timers else 1.0

    def _on_timer(self, pending: PendingQuery, now: float) -> None:
        if now >= pending.deadline:
            self._fail(pending, now)
            return
        if not pending.served_stale and now >= pending.started_at + SERVE_STALE_AFTER_S:
            pending.served_stale = True
            stale = self.cache.get_stale(pending.key, now)
            if stale is not None:
                self.stale_responses += len(pending.waiters)
                self._notify_waiters(pending, stale)
        if now >= pending.next_attempt_at:
            self._try_next_upstream(pending, now)
        else:
            self._set_timer(pending)

    def _probe(self, now: float) -> None:
        """Probe the upstreams that are down with a query for the root NS records, which any server can handle."""
        for attempt in list(self._probes):
            if now - attempt.sent_at >= PROBE_TIMEOUT_S:
                self.failed(attempt, now)
        for upstream in self.upstreams:
            if upstream.probe_due(now):
                query = message.build_query(
                    (),
                    codes.NS,
                    dnssec_ok=False,
                    checking_disabled=False,
                    edns=False,
                    path=(),
                    bits=self._random(_RANDOM_BITS),
                )
                attempt = Attempt(None, upstream, query, now, tcp=False)
                upstream.probing = self._transport.start(attempt)
                if upstream.probing:
                    upstream.queries += 1
                    self._probes.append(attempt)
                else:  # back off, instead of retrying on every tick
                    upstream.record_failure(now, self._random(8))

    def close(self, now: float) -> None:
        """Fail all pending queries, with stale data where there is any. Later queries get a response at once."""
        self._closed = True
        for pending in self._pending:
            stale = self.cache.get_stale(pending.key, now)
            self._finish(pending, stale or self._unreachable_response(pending.key), None, now)
        for attempt in list(self._probes):
            self._cancel(attempt)


def _has_enough_letters(labels: Labels) -> bool:
    return sum(bytes((byte,)).isalpha() for label in labels for byte in label) >= LETTERS_MIN


def _servfail(ede: int) -> Response:
    return Response(rcode=codes.SERVFAIL, authoritative=False, ede=ede)
