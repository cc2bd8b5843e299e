"""One question, several servers, the first good answer: what is sent when, and what is made of what comes back.

Pure: sockets and clock are the shell's, randomness is handed in. Many askers of one question share one *flight*; a
flight makes *attempts*, each a message to one server. The next server is asked when the one before has not answered
for :data:`STAGGER_S`, and at once when it failed; all of them are listened to until the first good answer.
"""

from __future__ import annotations

import heapq
import logging
from collections import Counter
from collections.abc import Mapping
from typing import Final

from discovery import limits
from discovery.dns.forward import message
from discovery.dns.forward.cache import ForwardCache, CacheKey
from discovery.dns.forward.forward_flight import SERVE_STALE_AFTER_S, Attempt, QueryKey, ResponseCallback, PendingQuery, PendingQueries, Transport
from discovery.dns.forward.message import MalformedResponse, UpstreamResponse, UpstreamQuery
from discovery.dns.forward.upstreams import Pool, Random, Upstream
from discovery.dns.protocol import codes
from discovery.dns.protocol.name import Labels
from discovery.dns.protocol.sections import Response

log: Final = logging.getLogger(__name__)

STAGGER_S: Final = 0.25
RETRY_S: Final = 1.0
PROBE_TIMEOUT_S: Final = 2.0  # for the answer of a server that was down
LETTERS_MIN: Final = 8  # of a name, for its letter case to tell that a question is our own
MISMATCHES_MAX: Final = 16  # datagrams that answer something else; then the question goes over TCP
_RANDOM_BITS: Final = 288  # id and letter case
_CASE_TRIES_MAX: Final = 8  # of a letter case: 1 of 128 draws at most is no good
_FINAL_RCODES: Final = frozenset({codes.NOERROR, codes.NXDOMAIN})
_NO_EDNS_RCODES: Final = frozenset({codes.FORMERR, codes.NOTIMP})


class Forwarder:
    """All flights of one worker.

    Args:
        pools: servers by zone; the root's are the default.
        cache: of answers.
        network: sends.
        random: ``getrandbits`` of a generator that nobody can foresee.
        own_id: 8 bytes that no other server has, to know a question of ours again.

    Attributes:
        cached, stale, overloaded, loops: answers from the cache, such from before, refusals for want of room, questions
            that were our own.
    """

    def __init__(
        self, pools: Mapping[Labels, Pool], cache: ForwardCache, network: Transport, random: Random, own_id: bytes
    ) -> None:
        self.cache = cache
        self.cache_hits = 0
        self.stale_responses = 0
        self.overloaded = 0
        self.loops = 0
        self.forwarded = 0
        self.waiting = 0
        self._transport = network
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
        """Ask these servers from now on."""
        self.pools = dict(pools)
        upstreams = {upstream.address: upstream for pool in self.pools.values() for upstream in pool.upstreams}
        self.upstreams = list(upstreams.values())

    def __len__(self) -> int:
        return len(self._pending)

    def resolve(self, key: CacheKey, path: list[bytes], asked: bytes, client: str, now: float, done: ResponseCallback) -> Response | None:
        """The answer, or ``None``: ``done`` is called with it later, within ``limits.DNS_FORWARD_S_MAX``.

        1. a question that has been here before, or through too many of us, goes round in a circle;
        2. what is known is said at once; when all servers are down, what was known, while they are asked anew;
        3. a client may wait for as many answers as there are places left: who asks much never takes the last one.

        Args:
            path: ids of our servers that the question came through.
            asked: the question's bytes, with its letter case.
            client: in whose share it is counted.
        """
        course = (key, tuple(path))
        if self._own_id in path or len(path) >= message.PATH_MAX or self._is_own_query(course, asked):  # 1
            self.loops += 1
            return _servfail(codes.EDE_OTHER)
        known = self.cache.get(key, now)  # 2
        if known is not None:
            self.cache_hits += 1
            return known
        old = self.cache.get_stale(key, now)
        pool = self.pools[key.zone]
        if self._closed or self.cache.has_failed(key, now):
            return self._count_stale(old) or self._unreachable_response(key)
        if old is not None and pool.is_down:
            if self._pending.find(course) is None and self._within_quota(client):
                self._start(course, now)
            return self._count_stale(old)
        if not self._within_quota(client):  # 3
            self.overloaded += 1
            return self._count_stale(old) or _servfail(codes.EDE_OTHER)
        flight = self._pending.find(course) or self._start(course, now)
        if flight.served_stale and old is not None:
            return self._count_stale(old)
        if flight not in self._pending:  # nobody could be reached at all
            return self._count_stale(old) or self._unreachable_response(key)
        flight.waiters.append((client, done))
        self.waiting += 1
        self._waiting_by_client[client] += 1
        return None

    def _is_own_query(self, course: QueryKey, asked: bytes) -> bool:
        """Whether a question has the very letters that we drew for it: a server that we ask asks us."""
        if not message.is_mixed_case(asked):  # anybody may write it so
            return False
        flight = self._pending.find(course)
        if flight is None or not any(attempt.query.question == asked for attempt in flight.attempts):
            return False
        return _has_enough_letters(course[0].labels)

    def _within_quota(self, client: str) -> bool:
        return self._waiting_by_client[client] < limits.DNS_FORWARDS_MAX - max(self.waiting, len(self._pending))

    def _count_stale(self, old: Response | None) -> Response | None:
        self.stale_responses += old is not None
        return old

    def _unreachable_response(self, key: CacheKey) -> Response:
        """A short name is unknown rather than unanswerable: search lists end in one (CONTAINERS: 5 s in musl)."""
        if len(key.labels) == 1:
            return Response(rcode=codes.NXDOMAIN, authoritative=False, ede=codes.EDE_NO_REACHABLE_AUTHORITY)
        return _servfail(codes.EDE_NO_REACHABLE_AUTHORITY)

    def _start(self, course: QueryKey, now: float) -> PendingQuery:
        """A path is part of what is asked: one that a client made up decides about nobody's answer but his own."""
        self.forwarded += 1
        flight = PendingQuery(course, self.pools[course[0].zone].ranked(self._random), self._own_id, now)
        self._pending.add(flight)
        self._try_next_upstream(flight, now)
        return flight

    # Attempts

    def _try_next_upstream(self, flight: PendingQuery, now: float) -> None:
        """Ask the next server; in the second round those again that have been silent so far."""
        while flight.tries < limits.DNS_FORWARD_TRIES_MAX and len(flight.failed_upstreams) < len(flight.upstreams):
            upstream = flight.upstreams[flight.tries % len(flight.upstreams)]
            first_round = flight.tries < len(flight.upstreams)
            flight.tries += 1
            if upstream in flight.failed_upstreams:
                continue
            edns = upstream.use_edns(now) and (first_round or upstream.edns is True)
            if self._send(flight, upstream, now, edns=edns):
                break
            flight.failed_upstreams.add(upstream)
        flight.next_attempt_at = now + (STAGGER_S if flight.tries < len(flight.upstreams) else RETRY_S)
        if flight.tries >= limits.DNS_FORWARD_TRIES_MAX:
            flight.next_attempt_at = flight.deadline
        if not flight.attempts and (len(flight.failed_upstreams) >= len(flight.upstreams) or flight.next_attempt_at >= flight.deadline):
            self._fail(flight, now)
        else:
            self._set_timer(flight)

    def _send(self, flight: PendingQuery, upstream: Upstream, now: float, *, edns: bool, tcp: bool = False) -> bool:
        attempt = Attempt(flight, upstream, self._build_query(flight, edns=edns), now, tcp=tcp)
        if not self._transport.start(attempt):
            return False
        upstream.queries += 1
        flight.attempts.append(attempt)
        return True

    def _build_query(self, flight: PendingQuery, *, edns: bool) -> UpstreamQuery:
        """In letters that nobody else writes it in, if it has enough of them: drawn again when all are alike."""
        key = flight.key
        for _ in range(_CASE_TRIES_MAX):
            sent = message.build_query(
                key.labels, key.rtype, dnssec_ok=key.dnssec_ok, checking_disabled=key.checking_disabled, edns=edns,
                path=flight.path, bits=self._random(_RANDOM_BITS) | self._random(_RANDOM_BITS) << _RANDOM_BITS,
            )  # fmt: skip
            if message.is_mixed_case(sent.question) or not _has_enough_letters(key.labels):
                break
        return sent

    def _cancel(self, attempt: Attempt) -> None:
        self._transport.stop(attempt)
        if attempt.pending is not None and attempt in attempt.pending.attempts:
            attempt.pending.attempts.remove(attempt)
        elif attempt in self._probes:
            self._probes.remove(attempt)
            attempt.upstream.probing = False

    def received(self, attempt: Attempt, packet: bytes, now: float) -> None:
        """A message came to the attempt's socket, from the address that was asked.

        1. what answers another question is nobody's: the answer may still come;
        2. another letter case may be a forgery or an old server: TCP cannot be forged by who does not see it;
        3. an answer cut short is asked for again over TCP.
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
        flight = attempt.pending
        self._cancel(attempt)
        if flight is None:
            return
        flight.next_attempt_at = now + RETRY_S  # it has answered: no hurry to ask the others
        if self._send(flight, attempt.upstream, now, edns=attempt.query.edns, tcp=True):
            self._set_timer(flight)
        else:
            self._give_up(flight, attempt.upstream, now)

    def _handle_reply(self, attempt: Attempt, flight: PendingQuery, reply: UpstreamResponse, now: float) -> None:
        """A server answered: take it, ask it again in plainer words, or ask another.

        An OPT record in a refusal shows that EDNS is not what it refuses (RFC 6891 section 7).
        """
        upstream = attempt.upstream
        if reply.rcode in _NO_EDNS_RCODES and attempt.query.edns and not reply.edns:
            upstream.disable_edns(now)
            self._cancel(attempt)
            if not self._send(flight, upstream, now, edns=False, tcp=attempt.tcp):
                self._give_up(flight, upstream, now)
        elif reply.rcode in _FINAL_RCODES and not reply.lame:
            self._succeed(flight, reply, upstream, now)
        else:
            self._cancel(attempt)
            self._give_up(flight, upstream, now)

    def failed(self, attempt: Attempt, now: float) -> None:
        """The attempt's server cannot be reached, or what it says makes no sense."""
        flight = attempt.pending
        attempt.upstream.record_failure(now, self._random(8))
        self._cancel(attempt)
        if flight is not None:
            self._give_up(flight, attempt.upstream, now)

    def _give_up(self, flight: PendingQuery, upstream: Upstream, now: float) -> None:
        flight.failed_upstreams.add(upstream)
        if len(flight.failed_upstreams) < len(flight.upstreams) and flight.tries < len(flight.upstreams):
            self._try_next_upstream(flight, now)
        elif not flight.attempts and len(flight.failed_upstreams) >= len(flight.upstreams):
            self._fail(flight, now)

    # The end of a flight

    def _succeed(self, flight: PendingQuery, reply: UpstreamResponse, upstream: Upstream, now: float) -> None:
        answer = Response(reply.rcode, *reply.sections, authoritative=False)
        self.cache.put(flight.key, answer, reply.ttl, now)
        self._finish(flight, answer, upstream, now)

    def _fail(self, flight: PendingQuery, now: float) -> None:
        """Nobody gave an answer: half a one, one from before, or none."""
        reply = flight.truncated_reply
        if reply is not None and reply.sections[0]:
            self._finish(flight, Response(reply.rcode, reply.sections[0], authoritative=False, truncated=True), None, now)
            return
        if not flight.query_key[1]:
            self.cache.put_failure(flight.key, now)
        old = self.cache.get_stale(flight.key, now)
        self.stale_responses += len(flight.waiters) if old is not None else 0
        self._finish(flight, old or self._unreachable_response(flight.key), None, now)

    def _finish(self, flight: PendingQuery, answer: Response, by: Upstream | None, now: float) -> None:
        """Tell everybody; another server that was silent for so long that the next was asked is blamed, once."""
        self._pending.remove(flight)
        silent = {attempt.upstream for attempt in flight.attempts if now - attempt.sent_at >= STAGGER_S} - {by}
        for upstream in silent:
            if upstream is not None:
                upstream.record_failure(now, self._random(8))
        for attempt in list(flight.attempts):
            self._cancel(attempt)
        self._notify_waiters(flight, answer)

    def _notify_waiters(self, flight: PendingQuery, answer: Response) -> None:
        waiters, flight.waiters = flight.waiters, []
        self.waiting -= len(waiters)
        for client, done in waiters:
            self._waiting_by_client[client] -= 1
            if self._waiting_by_client[client] <= 0:
                del self._waiting_by_client[client]
            try:
                done(answer)
            except Exception:  # one that cannot be told keeps it from nobody else
                log.exception("an answer could not be given: a defect, report it", extra={"client": client})

    # Time

    def _set_timer(self, flight: PendingQuery) -> None:
        """Timers that count no more stay until they are due, but not too many of them."""
        self._sequence += 1
        flight.timer_id = self._sequence
        heapq.heappush(self._timers, (flight.next_wakeup(), self._sequence, flight))
        if len(self._timers) > 4 * limits.DNS_FORWARDS_MAX:
            self._timers = [timer for timer in self._timers if self._is_current(timer)]
            heapq.heapify(self._timers)

    def _is_current(self, timer: tuple[float, int, PendingQuery]) -> bool:
        flight = timer[2]
        return timer[1] == flight.timer_id and flight in self._pending

    def tick(self, now: float) -> float:
        """Do what is due; seconds until there is something to do again."""
        while self._timers and self._timers[0][0] <= now:
            timer = heapq.heappop(self._timers)
            if self._is_current(timer):
                self._on_timer(timer[2], now)
        self._probe(now)
        return max(0.0, self._timers[0][0] - now) if self._timers else 1.0

    def _on_timer(self, flight: PendingQuery, now: float) -> None:
        if now >= flight.deadline:
            self._fail(flight, now)
            return
        if not flight.served_stale and now >= flight.started_at + SERVE_STALE_AFTER_S:
            flight.served_stale = True
            old = self.cache.get_stale(flight.key, now)
            if old is not None:
                self.stale_responses += len(flight.waiters)
                self._notify_waiters(flight, old)
        if now >= flight.next_attempt_at:
            self._try_next_upstream(flight, now)
        else:
            self._set_timer(flight)

    def _probe(self, now: float) -> None:
        """Look after servers that are down, with a question that every server can answer."""
        for attempt in list(self._probes):
            if now - attempt.sent_at >= PROBE_TIMEOUT_S:
                self.failed(attempt, now)
        for upstream in self.upstreams:
            if upstream.probe_due(now):
                sent = message.build_query(
                    (), codes.NS, dnssec_ok=False, checking_disabled=False, edns=False, path=(), bits=self._random(_RANDOM_BITS)
                )
                attempt = Attempt(None, upstream, sent, now, tcp=False)
                upstream.probing = self._transport.start(attempt)
                if upstream.probing:
                    upstream.queries += 1
                    self._probes.append(attempt)
                else:  # later again, not in every round
                    upstream.record_failure(now, self._random(8))

    def close(self, now: float) -> None:
        """Answer everybody who waits, that there is no answer, and whoever asks from now on at once."""
        self._closed = True
        for flight in self._pending:
            self._finish(flight, self.cache.get_stale(flight.key, now) or self._unreachable_response(flight.key), None, now)
        for attempt in list(self._probes):
            self._cancel(attempt)


def _has_enough_letters(labels: Labels) -> bool:
    return sum(bytes((byte,)).isalpha() for label in labels for byte in label) >= LETTERS_MIN


def _servfail(ede: int) -> Response:
    return Response(rcode=codes.SERVFAIL, authoritative=False, ede=ede)
