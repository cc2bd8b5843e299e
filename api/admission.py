"""Decide whether this host serves a request at all, and which authorizer then judges its client."""

import re
from collections.abc import Callable, Mapping
from typing import Final

from aiohttp import HttpVersion10, HttpVersion11, hdrs, web

from discovery.api import caller as callers
from discovery.api.auth import Authorizer
from discovery.api.http.problem import BadRequest
from discovery.api.http.request_guard import RateLimiter, RequestGuard
from discovery.api.http.server import client_of, connection_of
from discovery.api.request.context import HISTORY, Call
from discovery.api.request.facts import Fact
from discovery.api.request.router import QUERY_BY_KIND, Endpoint, Route
from discovery.api.schema.codec import parse_query
from discovery.base.errors import Forbidden, NotApplied, Unavailable
from discovery.base.system.tasks import wait_for_event
from discovery.cluster.registry.served import ServedRegistry

_ABSOLUTE: Final = re.compile(r"https?://([^/?#]*)(.*)", re.IGNORECASE)
_VERSIONS: Final = (HttpVersion11, HttpVersion10)
_ELECTION_MS: Final = 500
_STATE_WAIT_S: Final = 1.0  # a new cluster gets its state just after the election
_NO_STATE: Final = "the cluster has not formed yet, or this node has not received its state; retry, or see /readyz"


class Admission:
    """The checks that a request passes before it is authorized.

    Args:
        stricter_authorizers: by what an edge allows its anonymous clients, if that is less than this node does.
        rate_limit: requests per second and client; 0 means no limit.
        is_member: whether this is a node rather than an edge.
    """

    def __init__(
        self,
        registry: ServedRegistry,
        guard: RequestGuard,
        clients: callers.Callers,
        authorizer: Authorizer | None,
        stricter_authorizers: Mapping[str, Authorizer | None],
        *,
        rate_limit: int,
        is_member: bool,
        now: Callable[[], float],
    ) -> None:
        self._registry: Final = registry
        self._guard: Final = guard
        self.callers: Final = clients
        self.authorizer: Final = authorizer
        self._stricter_authorizers: Final = stricter_authorizers
        self._rate_limiter: Final = RateLimiter(rate_limit) if rate_limit else None
        self._is_member: Final = is_member
        self._now: Final = now

    def target(self, request: web.BaseRequest, is_forwarded: bool, now: float) -> tuple[str, str]:
        """Admit a request to the router, and return the raw path and query of its target (RFC 9112 section 3.2)."""
        if self._rate_limiter is not None and not is_forwarded:
            self._rate_limiter.check(self.callers.rate_key(request), now)

        raw = request.raw_path
        if request.version not in _VERSIONS:  # the parser accepts 0.9 and 2.0
            raise BadRequest("only HTTP/1.0 and HTTP/1.1 are supported")
        if "#" in raw:
            raise BadRequest("the request target must not contain a fragment; encode # as %23")
        if hdrs.HOST not in request.headers and request.version >= HttpVersion11:
            raise BadRequest("a request must have exactly one Host header (RFC 9112 section 3.2)")
        if not raw.startswith("/") and raw != "*":
            raw = self._origin_form(raw)
        proxy = self.callers.trusted_proxy(request) if hdrs.ORIGIN in request.headers else ""
        self._guard.check(request.headers, proxy)

        path, _, query = raw.partition("?")
        return path, query

    def _origin_form(self, absolute: str) -> str:
        """Return the path and query of an absolute request target."""
        match = _ABSOLUTE.fullmatch(absolute)
        if match is None or not self._guard.accepts(match[1]):
            raise Forbidden("the host in the request target is not this node")
        rest = match[2]
        return rest if rest.startswith("/") else "/" + rest

    async def admit(self, call: Call, route: Route, endpoint: Endpoint) -> None:
        """Reject a request that this host would serve to no client. Otherwise parse its query."""
        query = call.raw_query
        if route.check is not None:
            route.check(route.pattern, query, call.request.headers)
        if self._registry.removal and (route.foreign_api or route.pattern.startswith("/api/v1/")):
            raise Unavailable(self._registry.removal)
        if not self._registry.store.history and self._is_member:  # no history ID: the node has no state yet
            await _require_state(self._registry, endpoint)

        call.route = route.name
        call.facts = endpoint.facts
        if query and endpoint.kind != "plain":
            call.query = parse_query(query, endpoint.query | QUERY_BY_KIND[endpoint.kind])

    async def admit_forwarded(self, call: Call) -> Authorizer | None:
        """Apply the headers with which an edge describes its client, and return the authorizer for that client.

        An edge that receives them passes them on, and the node decides.
        """
        headers = call.request.headers
        connection = connection_of(call.request)
        if connection.is_abandoned():  # after a pause, it would undo later writes that another node has applied
            raise NotApplied("the edge has stopped waiting for this request")

        needs_trust = self._is_member or self._rate_limiter is not None
        trusted = needs_trust and await callers.is_from_edge(call, self.authorizer)
        if self._rate_limiter is not None:
            client = self.callers.rate_key(call.request)
            if trusted:  # each client of an edge has its own limit
                address, *_ = callers.described_client(call)
                client += f" {client_of(address)}"
            self._rate_limiter.check(client, self._now())
        if not self._is_member:
            return self.authorizer

        if headers.get(HISTORY, call.store.history) != call.store.history:
            raise NotApplied("the edge has the state of another cluster, or one from before a restore; see its log")
        needs_leader = call.request.method not in ("GET", "HEAD") and Fact.NEEDS_NO_LEADER not in call.facts
        if needs_leader and self._is_cut_off():
            raise NotApplied("this node has no leader, and nothing was changed; retry")
        call.forwarded = await callers.forwarded_caller(call, trusted)
        return self._stricter_authorizers.get(headers.get(callers.ANONYMOUS, ""), self.authorizer)

    def _is_cut_off(self) -> bool:
        """Return whether an edge does better to try another node than to wait here for a leader."""
        return not self._registry.has_leader() and self._registry.staleness_ms() >= _ELECTION_MS


async def _require_state(registry: ServedRegistry, endpoint: Endpoint) -> None:
    """Wait briefly for the state if the endpoint needs it. Raises NotApplied if there is still none.

    An empty state would make clients believe that their services, keys and tokens do not exist.
    """
    if endpoint.permission == "open" or Fact.NEEDS_NO_STATE in endpoint.facts:
        return
    await wait_for_event(registry.waiting.has_state, _STATE_WAIT_S)
    if not registry.store.history:
        raise NotApplied(_NO_STATE)
