"""Connects the forwarder to a worker's sockets and to its responder, which serves the local zone.

The responder returns no response for a query that :class:`discovery.dns.forward.policy.ForwardPolicy` selects for
forwarding. This module forwards such a query without blocking and sends the response when it arrives (a *deferred*
response). Queries for the local zone are not affected.

Once a query has been answered from the cache, the responder gets its later responses from
:meth:`ForwardHandler.cached_reply`, without parsing.
"""

import contextlib
import functools
import hashlib
import logging
import secrets
from collections import deque
from collections.abc import Callable, Container, Sequence
from pathlib import Path
from typing import Final

from discovery.base import limits
from discovery.base.config.upstreams import (
    InvalidTarget,
    is_cname_only,
    parse_excluding_self,
    read_resolv_conf,
    resolv_conf,
    split,
)
from discovery.base.naming import private_names
from discovery.base.syntax.resolv_conf import parse as parse_resolv_conf
from discovery.base.system import file_changes, user_files
from discovery.cluster.feed import frames
from discovery.dns.forward import policy, short_names
from discovery.dns.forward.cache import CacheKey, ForwardCache
from discovery.dns.forward.container_names import ContainerNameHandler
from discovery.dns.forward.forwarder import Forwarder
from discovery.dns.forward.message import PATH_ID_BYTES, read_path
from discovery.dns.forward.policy import SITE, ForwardPolicy, Routes
from discovery.dns.forward.sockets import SocketTransport
from discovery.dns.forward.upstreams import Pool, Upstream
from discovery.dns.lookup.answer import is_in_zone
from discovery.dns.protocol import codes, name
from discovery.dns.protocol.message import CD, RA, RD, Query, QueryRejected, error_response, parse_query
from discovery.dns.protocol.name import Labels
from discovery.dns.protocol.sections import Response, RRSet
from discovery.dns.server.cache import cache_key, common_form
from discovery.dns.server.deferred import Send
from discovery.dns.server.edns_options import packed_address
from discovery.dns.server.responder import Responder
from discovery.dns.server.site_clients import SiteClients
from discovery.dns.transport.loop import Loop
from discovery.dns.transport.mmsg import BUFFER_COUNT
from discovery.dns.zone import reverse
from discovery.dns.zone.origin import Origin
from discovery.dns.zone.zone import Zone

logger: Final = logging.getLogger(__name__)

_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")


class ForwardHandler:
    """The forwarding support of one worker.

    Args:
        loop: the worker's event loop.
        responder: handles queries for the local zone.
        origin: the local zone, as it applies before the first sync.
        listen: host and port of each address that this server listens on.
        clock: returns monotonic seconds.
        zone: returns the worker's zone, or ``None`` before the first sync.
        gets_zones: returns whether a client is in ``dns.clients``. Others get no short names.

    Attributes:
        refused: queries from clients that may not use forwarding.
    """

    def __init__(
        self,
        loop: Loop,
        responder: Responder,
        origin: Origin,
        listen: Sequence[tuple[str, int]],
        clock: Callable[[], float],
        zone: Callable[[], Zone | None] = lambda: None,
        gets_zones: Callable[[bytes], bool] = lambda client: True,
    ) -> None:
        settings = responder.settings
        self.responder = responder
        self.refused = 0
        self._clock = clock
        self._gets_zones = gets_zones
        self._names = ContainerNameHandler(responder, zone, clock, self._target, self._forward)
        random = secrets.SystemRandom().getrandbits
        self._listen = listen
        self._chains: deque[tuple[tuple[Labels, int], Response]] = deque(maxlen=BUFFER_COUNT)  # of the current batch
        self._files = list(filter(None, map(resolv_conf, settings.forward)))
        self._file_versions = file_changes.versions(self._files)
        self._names.search_domains = _search_domains(self._files)
        pools = _with_site_pool(_build_pools(settings.forward, listen, ()))
        self._routes = Routes(pools, cname_only=is_cname_only(settings.forward))
        self._policy = ForwardPolicy(
            lambda: origin if responder.catalog is None else responder.catalog.origin,
            self._routes,
            SiteClients(()).expand(settings.forward_clients),
        )
        sockets = SocketTransport(loop, clock, random)
        self.forwarder = Forwarder(pools, ForwardCache(), sockets, random, _server_id(listen))
        sockets.receiver = self.forwarder
        responder.should_forward, responder.ra_flag = self._should_forward, RA
        responder.use_forwarded(self)

    @property
    def cached_queries(self) -> Container[bytes]:
        """The queries, without their IDs, that :meth:`cached_reply` accepts. A live view."""
        return self.forwarder.cache.encoded_queries

    def cached_reply(self, body: bytes, client: bytes, bytes_max: int) -> bytes | None:
        """Return the response without its ID, unless it is expired or too long or the client may not use forwarding."""
        if not self._policy.allows(client):
            return None
        forwarder = self.forwarder
        reply = forwarder.cache.get_encoded(body, bytes_max, self._clock())
        if reply is None:
            return None
        if self._names.is_short_name(body):
            return None  # the response depends on the client and the registry
        forwarder.cache_hits += 1
        return reply

    def set_clients(self, clients: Sequence[str]) -> None:
        """Replace the CIDR ranges that may use forwarding."""
        self._policy.clients.set_ranges(clients)

    def is_for_upstreams(self, query: Query) -> bool:
        """Return whether a query's client may use forwarding, and the local zones have nothing for its name."""
        if not self._policy.allows(query.client):
            return False
        catalog = self.responder.catalog
        if catalog is not None and is_in_zone(catalog.origin, query.labels):  # a lookup could build a large index
            return False
        return self.responder.resolve_locally(query).ede in (codes.EDE_NOT_AUTHORITATIVE, codes.EDE_NOT_READY)

    def clear_replies(self) -> None:
        """Discard the encoded responses, because their names may now be local."""
        self.forwarder.cache.clear_encoded()

    def _should_forward(self, query: Query, response: Response) -> bool:
        """Return whether the responder should leave this query to :meth:`handle`.

        A CNAME chain is saved for that call, because a second lookup could pick another alias.
        """
        if self._target(query, response) is None:
            return False
        if response.answer:
            self._chains.append(((query.labels, query.rtype), response))
        return True

    def _take_chain(self, query: Query) -> Response | None:
        """Remove and return the latest CNAME chain that was saved for this name and type."""
        for index in range(-1, -len(self._chains) - 1, -1):
            question, response = self._chains[index]
            if question == (query.labels, query.rtype):
                del self._chains[index]
                return response
        return None

    def _target(self, query: Query, response: Response) -> Labels | None:
        """Return the name to forward, or ``None``. Only class IN queries with the RD bit are forwarded."""
        if not query.flags & RD or query.rclass != codes.IN:
            return None
        return self._policy.target(query.labels, query.rtype, response)

    def handle(self, packet: bytes, host: str, send: Send, idle_s: float | None) -> bytes | None:
        """Handle a message for which the responder returned no response.

        Args:
            packet: the message, including its ID.
            host: the client's address.
            send: receives the response if it is deferred.
            idle_s: the idle timeout of the TCP connection, or ``None`` for UDP.

        Returns:
            The response, ``b""`` if it is deferred, or ``None`` if the message is dropped.
        """
        try:
            return self._handle(packet, host, send, idle_s)
        except QueryRejected:
            return None
        except Exception:
            logger.exception(
                "internal error while forwarding a query",
                extra={"packet": packet[:512].hex()},
            )
            return error_response(packet, codes.SERVFAIL)

    def _handle(self, packet: bytes, host: str, send: Send, idle_s: float | None) -> bytes | None:
        query = parse_query(packet)
        if query is None:
            return None
        query.client, query.idle_s, query.ra_flag = packed_address((host,)), idle_s, self.responder.ra_flag
        response = self._take_chain(query) or self.responder.resolve_locally(query)
        target = self._target(query, response)
        if target is None:
            return None
        has_forward_zone = self._routes.zone(target) not in (None, (), SITE)
        if not response.answer and not has_forward_zone and self._gets_zones(query.client):
            reply = self._names.answer_project_name(query, packet, host, send)
            if reply is None:
                is_unknown_outside = short_names.is_never_public(target)
                reply = self._names.answer_short_name(query, packet, host, send, is_unknown_outside=is_unknown_outside)
            if reply is not None:
                return reply
        return self._forward(query, packet, response, target, host, send)

    def _forward(self, query: Query, packet: bytes, local: Response, target: Labels, host: str, send: Send) -> bytes:
        """Return the response, or ``b""`` if ``send`` will receive it."""
        if not self._policy.allows(query.client):
            self.refused += 1
            return self.responder.encode(query, _prohibited(local, query))
        zone = self._routes.zone(target, is_cname_target=bool(local.answer))

        def finish(response: Response) -> bytes:
            is_unknown_outside = response.rcode == codes.NXDOMAIN and not (local.answer or response.answer)
            if is_unknown_outside and self._gets_zones(query.client):
                reply = self._names.answer_short_name(query, packet, host, send, is_unknown_outside=True)
                if reply is not None:
                    return reply
            if zone == SITE and response.rcode == codes.SERVFAIL and _is_denial(local):
                return self.responder.encode(query, local)  # the site's resolver may forward these names to this server
            if zone is not None:
                response = self._filtered(query, response)
            response = _with_cname_chain(local, target, response)
            if policy.has_cname_loop(query.labels, response.answer):
                response = Response(rcode=codes.SERVFAIL, authoritative=False, ede=codes.EDE_OTHER)
            return self.responder.encode(query, response)

        def finish_later(response: Response) -> None:
            if reply := finish(response):  # the short name of an external service is forwarded once more
                send(reply)

        if zone is None:
            return finish(policy.special_use_response(target, query.rtype))
        dnssec_ok = query.edns is not None and query.edns.dnssec_ok
        rtype = codes.A if query.rtype == codes.AAAA and self.responder.settings.filter_aaaa else query.rtype
        key = CacheKey(target, rtype, dnssec_ok, bool(query.flags & CD), zone)
        path = read_path(packet) if query.edns is not None and query.edns.has_options else []
        client = policy.quota_key(host)
        now = self._clock()
        immediate = self.forwarder.resolve(key, path, query.question, client, now, finish_later)
        if immediate is None:
            return b""
        needs_registry = local.answer or reverse.is_reverse(target) or short_names.is_never_public(target)
        if (
            not needs_registry
            and not self._names.may_be_of_project(target)
            and not policy.has_cname_loop(target, immediate.answer)
        ):
            self._cache_encoded(query, key, now)
        return finish(immediate)

    def _cache_encoded(self, query: Query, key: CacheKey, now: float) -> None:
        """Encode the cached response for later queries with the same bytes. Those also have the RD bit."""
        common = common_form(query)
        if common is not None:
            encode = functools.partial(self.responder.encode_for_cache, common)
            self.forwarder.cache.put_encoded(
                key, cache_key(common), lambda response: encode(self._filtered(query, response)), now
            )

    def _filtered(self, query: Query, response: Response) -> Response:
        return policy.without_ipv6(response, query.rtype) if self.responder.settings.filter_aaaa else response

    def tick(self) -> float:
        """Run the timers that are due. Return the seconds until the next one."""
        if self._names.follow_projects():
            self.clear_replies()
        return self.forwarder.tick(self._clock())

    def reload(self) -> None:
        """Reload any resolv.conf that has changed. If a file now lists no servers, keep the previous ones."""
        entries = self.responder.settings.forward
        files = file_changes.versions(self._files)
        if files != self._file_versions:
            self._file_versions = files
            self._names.search_domains = _search_domains(self._files)
            pools = _build_pools(entries, self._listen, self.forwarder.upstreams)
            nonempty = {zone: pool for zone, pool in pools.items() if pool.upstreams}
            self.forwarder.set_pools(_with_site_pool(self.forwarder.pools | nonempty))
            self._routes.set_zones(self.forwarder.pools)
            self.clear_replies()

    def close(self) -> None:
        """Respond to all waiting clients."""
        self.forwarder.close(self._clock())

    def samples(self) -> tuple[frames.Sample, ...]:
        """Return the forwarding metrics. Counters are totals since the worker started."""
        forwarder = self.forwarder
        unlabeled = {
            "dns_forward_questions_total": forwarder.forwarded,
            "dns_forward_cache_hits_total": forwarder.cache_hits,
            "dns_forward_stale_total": forwarder.stale_responses,
            "dns_forward_refused_total": self.refused,
            "dns_forward_overloaded_total": forwarder.overloaded,
            "dns_forward_loops_total": forwarder.loops,
            "dns_forward_waiting": forwarder.waiting,
            "dns_forward_cache_entries": len(forwarder.cache),
            "dns_forward_cache_bytes": forwarder.cache.bytes,
        }
        per_upstream = [
            frames.Sample(metric, (("upstream", upstream.address),), value)
            for upstream in forwarder.upstreams
            for metric, value in (
                ("dns_upstream_questions_total", upstream.queries),
                ("dns_upstream_answers_total", upstream.responses),
                ("dns_upstream_failures_total", upstream.failures_total),
                ("dns_upstream_mismatches_total", upstream.mismatches),
                ("dns_upstream_up", int(not upstream.is_down)),
            )
        ]
        return (*(frames.Sample(metric, (), value) for metric, value in unlabeled.items()), *per_upstream)


def _is_denial(local: Response) -> bool:
    """Return whether a local response is NXDOMAIN from one of this server's reverse zones."""
    return local.rcode == codes.NXDOMAIN and local.authoritative


def _prohibited(local: Response, query: Query) -> Response:
    """Return the response for a client that may not use forwarding: the local CNAME or denial, if any, or an error."""
    if local.answer or _is_denial(local):
        return local
    rcode = codes.NXDOMAIN if len(query.labels) == 1 else codes.REFUSED
    return Response(rcode=rcode, authoritative=False, ede=codes.EDE_PROHIBITED)


def _with_cname_chain(local: Response, target: Labels, upstream: Response) -> Response:
    """Append the upstream response for ``target`` to the local CNAME chain that led to it, if there is one."""
    if not local.answer or local.answer[-1].rtype != codes.CNAME:
        return upstream
    owner = name.to_wire(target)

    def with_owner(sets: list[RRSet]) -> list[RRSet]:
        return [
            RRSet(rrset.rtype, rrset.ttl, rrset.data, owner if rrset.owner is None else rrset.owner) for rrset in sets
        ]

    return Response(
        upstream.rcode,
        [*local.answer, *with_owner(upstream.answer)],
        with_owner(upstream.authority),
        with_owner(upstream.additional),
        authoritative=upstream.rcode != codes.SERVFAIL,
        ede=upstream.ede,
        truncated=upstream.truncated,
    )


def _build_pools(
    entries: Sequence[str], listen: Sequence[tuple[str, int]], previous: Sequence[Upstream]
) -> dict[Labels, Pool]:
    """Build the upstream pool of each forward zone from the ``dns.forward`` entries.

    A server that appears in several zones, or in ``previous``, keeps a single :class:`Upstream`. A resolv.conf always
    creates its zone's pool, even if it lists no servers, so a node that starts without a network can forward later.
    """
    by_address = {(upstream.host, upstream.port): upstream for upstream in previous}
    zones: dict[Labels, dict[Upstream, None]] = {}
    for entry in entries:
        if path := resolv_conf(entry):
            zones.setdefault(name.from_text(split(entry)[0]), {})
        try:
            for problem in read_resolv_conf(path)[1] if path else ():
                logger.warning("ignoring invalid DNS upstream", extra={"upstream": entry, "error": problem})
            targets = parse_excluding_self(entry, listen)
        except InvalidTarget as error:  # a resolv.conf that is unreadable or lists no servers
            logger.error("ignoring invalid DNS upstream", extra={"upstream": entry, "error": str(error)})
            continue
        for target in targets:
            address = (target.host, target.port)
            upstream = by_address.setdefault(address, Upstream(*address))
            zones.setdefault(name.from_text(target.zone), {})[upstream] = None
    return {zone: Pool(list(upstreams)) for zone, upstreams in zones.items()}


def _search_domains(files: Sequence[str]) -> set[Labels]:
    domains: set[Labels] = set()
    for file in files:
        with contextlib.suppress(user_files.InvalidFile, name.BadName):  # building the pools reports a missing file
            text = user_files.read_text(file, max_bytes=limits.RESOLV_CONF_BYTES_MAX, errors="replace")
            domains.update(map(name.from_text, parse_resolv_conf(text, {}).search))
    return domains - {()}


def _with_site_pool(pools: dict[Labels, Pool]) -> dict[Labels, Pool]:
    """Return the pools with that for site names: the private default upstreams. It is missing if all are public."""
    others = {zone: pool for zone, pool in pools.items() if zone != SITE}
    if () not in pools:
        return others
    private = [upstream for upstream in pools[()].upstreams if private_names.is_private_server(upstream.host)]
    return others | {SITE: Pool(private)} if private or not pools[()].upstreams else others


def _server_id(listen: Sequence[tuple[str, int]]) -> bytes:
    """Return an ID that all workers of this server share: a hash of its addresses, boot and network namespace."""
    parts = [repr(sorted(listen))]
    with contextlib.suppress(OSError):
        parts.append(_BOOT_ID.read_text())
    with contextlib.suppress(OSError):
        parts.append(str(Path("/proc/self/ns/net").stat().st_ino))
    return hashlib.sha256("\0".join(parts).encode()).digest()[:PATH_ID_BYTES]
