"""The application: routes each request to its handler and turns every error into problem+json.

There is no middleware chain. :meth:`App.handle` does everything that all requests need, because at 10,000 heartbeats a
second each microsecond costs 1% of a core.
"""

from __future__ import annotations

import logging
import re
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from socket import socket
from ssl import SSLContext
from typing import Final

import msgspec
from aiohttp import EMPTY_PAYLOAD, HttpVersion10, HttpVersion11, hdrs, web
from multidict import istr

from discovery import limits
from discovery.access import acl
from discovery.agent.host import Host
from discovery.agent.view import HostView
from discovery.api import caller as callers
from discovery.api import integrations
from discovery.api.auth import Authorizer, audited, make_authorizer
from discovery.api.consul import routes as consul
from discovery.api.edge.forwarder import Forwarder, Link
from discovery.api.edge.routes import KeyReads, at_edge, is_key_read
from discovery.api.edge.upstream import Upstream
from discovery.api.http import problem, read_budget
from discovery.api.http.body import Uploads, read_body
from discovery.api.http.chunked import Transfers, is_large
from discovery.api.http.compression import Compressor
from discovery.api.http.problem import TEXT, BadRequest, ReadRejected
from discovery.api.http.raw_response import RawEncoder, has_bytes_body, is_keep_alive
from discovery.api.http.request_guard import RateLimiter, RequestGuard, UnknownHost
from discovery.api.http.server import Runner, Server, client_of, connection_of
from discovery.api.identity import routes as identity
from discovery.api.join.authority import Authority
from discovery.api.local_clients import with_record
from discovery.api.login.exchange import Logins
from discovery.api.request import blocking, local_reads, member_news
from discovery.api.request.candidate_cache import CandidateCache
from discovery.api.request.coalescing import Coalescer
from discovery.api.request.context import (
    CLIENT,
    HISTORY,
    IDEMPOTENCY_KEY,
    JSON,
    REVISION,
    Call,
    ReplacedStates,
    Resolver,
    ServedRegistry,
)
from discovery.api.request.list_cache import ListCache
from discovery.api.request.listing_cache import COPIES, ListingCache
from discovery.api.request.quorum import QuorumMonitor
from discovery.api.request.reads import ReadPipeline
from discovery.api.request.router import QUERY_BY_KIND, Endpoint, Route, Router
from discovery.api.routes import ROUTES
from discovery.api.schema.codec import parse_query, reject
from discovery.api.schema.views import ConsulView
from discovery.api.startup import require_state
from discovery.api.watch.manager import WatchManager
from discovery.checks.allowlist import Allowlist
from discovery.consul.group_commit import GroupCommit
from discovery.consul.index import CatalogIndex
from discovery.errors import Forbidden, MethodNotAllowed, NotApplied, NotFound, RegistryError, Unauthorized, Unavailable
from discovery.model import Instance, Token
from discovery.registry import forwarded, unconfirmed
from discovery.registry.agent_directory import AgentDirectory
from discovery.registry.metrics import Exposition, HttpCounters, ReadCounts, XdsStats
from discovery.registry.token_index import TokenIndex
from discovery.reserved_keys import consul_names, core_keys
from discovery.reserved_keys.agents import AgentInfo, Caller
from discovery.reserved_keys.consul_records import node_named, service_at
from discovery.store import Store

logger: Final = logging.getLogger(__name__)

CSP: Final = "default-src 'none'; frame-ancestors 'none'"
_NODE: Final = istr("X-Registry-Node")
_NOSNIFF: Final = istr("X-Content-Type-Options")
_CSP: Final = istr("Content-Security-Policy")
_ABSOLUTE: Final = re.compile(r"https?://([^/?#]*)(.*)", re.IGNORECASE)
_FOREIGN_PATTERNS: Final = frozenset(route.pattern for route in integrations.ROUTES)
_VERSIONS: Final = (HttpVersion11, HttpVersion10)
_ELECTION_MS: Final = 500


class ApiSettings(msgspec.Struct, frozen=True):
    """The part of the configuration that the API needs.

    Args:
        zone: the DNS suffix, for the ``dns`` names of instances.
        hosts: advertised host names that are accepted in the ``Host`` header.
        anonymous: the cluster-wide permission of requests without a token, or ``none``.
        own: the node's local token, which is stored in its data directory and valid only on this node.
        rate_limit: requests per second and client; 0 means no limit.
        allowed: the addresses that health checks may connect to.
        elsewhere: makes this an edge that is not an agent; returns the URL of the node to forward writes to.
        names: other names that are accepted in the ``Host`` header, in lower case. ``*.ZONE`` stands for all names
            in a zone.
        agent: this node or edge as an agent; ``None`` for one that has the node's ID and a loopback address.
        certificate_names: returns the DNS names in the current HTTPS certificate.
        link: makes this an edge, and connects it to the nodes. It takes precedence over ``elsewhere``.
        reload: reloads the configuration as SIGHUP does.
        definition_errors: returns how many errors keep services or checks of this host's files from being registered.
        authority: the cluster's CA, with which hosts join; ``None`` without its key.
        host: the agent's record of what the clients on its host have registered.
        dns_addresses: the addresses on which this host serves DNS, ``IP:PORT``.
        is_unit: whether this daemon runs as ``discovery.service``.
        balancers: the current and the earlier external URLs.
        replaced_states: where a node saves what a restore replaces.
    """

    zone: str = "cluster.local"
    hosts: frozenset[str] = frozenset()
    anonymous: str = "operate"
    own: Token | None = None
    rate_limit: int = 0
    allowed: Allowlist = Allowlist()
    elsewhere: Callable[[], str] | None = None
    names: frozenset[str] = frozenset()
    agent: AgentInfo | None = None
    certificate_names: Callable[[], Iterable[str]] = lambda: ()
    link: Link | None = None
    reload: Callable[[], Awaitable[None]] | None = None
    authority: Authority | None = None
    host: Host | None = None
    dns_addresses: tuple[str, ...] = ()
    definition_errors: Callable[[], int] = lambda: 0
    is_unit: bool = False
    balancers: tuple[str, ...] = ()
    replaced_states: ReplacedStates | None = None


def _common_headers(node_id: str) -> dict[str, str]:
    return {_NODE: node_id, _NOSNIFF: "nosniff", _CSP: CSP, hdrs.SERVER: "discovery"}


class App:
    """The request dispatcher of one node."""

    def __init__(
        self, registry: ServedRegistry, resolver: Resolver, settings: ApiSettings, now: Callable[[], float]
    ) -> None:
        self.registry: Final = registry
        self.resolver: Final = resolver
        self.zone: Final = settings.zone
        self.dns_addresses: Final = settings.dns_addresses
        self.is_unit: Final = settings.is_unit
        self.agent = settings.agent or AgentInfo(registry.node_id, "127.0.0.1")
        self.agents: Final = AgentDirectory.of(registry)
        self.link: Final = _link(settings)
        self._is_member: Final = self.link is None
        self.reload: Final = settings.reload
        self.definition_errors: Final = settings.definition_errors
        self.authority: Final = settings.authority
        self.signing: Final = identity.Signing(registry, settings.certificate_names)
        self.logins: Final = Logins(registry)
        self.anonymous: Final = settings.anonymous
        self.allowed: Final = settings.allowed

        self.bodies: Final = Uploads()
        self.backups = 0  # downloads in progress
        self.restoring = False
        self.replaced_states: Final = settings.replaced_states
        self.long_polls: Final = blocking.LongPolls()
        self.view: Final = HostView.of(registry)
        self.view.listeners.append(self.long_polls.follow_view)
        self.quorum: Final = QuorumMonitor(registry)
        self.member_news: Final = member_news.MemberNews(registry, now, settings.own)

        self._common_headers: Final = _common_headers(registry.node_id)
        self._raw: Final = RawEncoder(self._common_headers)
        self._head_key: object = None  # the inputs of the cached head prefix, see respond_json
        self._head_prefix = b""

        self.group_commit: Final = GroupCommit(registry)
        self.list_cache: Final = ListCache(limits.LISTS_BYTES_MAX)
        self.listing_cache: Final = ListingCache(limits.LISTINGS_BYTES_MAX, COPIES)
        self.candidate_cache: Final = CandidateCache(limits.SELECTIONS_BYTES_MAX)
        CatalogIndex.attach(lambda: registry.store, registry.waiting)
        self.coalescer: Final = Coalescer(registry.waiting, lambda: registry.store.revision, now, self._raw)
        self.transfers: Final = Transfers()
        self._reads_rejected = 0
        self._reads: Final = ReadPipeline(self.coalescer, Compressor(), self._raw)
        self.watches: Final = WatchManager(registry, settings.zone, now, self.consul_view)
        self.counters: Final = HttpCounters()
        self._exposition: Exposition | None = None

        self._guard: Final = RequestGuard(
            frozenset(host.lower() for host in settings.hosts), settings.names, settings.certificate_names
        )
        self.tokens: Final = TokenIndex(lambda: registry.store.token_table, settings.own)
        self.authorizer: Final = make_authorizer(registry, settings.anonymous, settings.own, self.tokens)
        self._stricter_authorizers: Final = _stricter_authorizers(registry, settings, self.tokens)
        self._callers: Final = callers.Callers(now, settings.balancers)
        self._rate_limiter: Final = RateLimiter(settings.rate_limit) if settings.rate_limit else None

        self._key_reads: KeyReads | None = None
        self._router: Final = Router(self._set_up_routes(settings))
        self._now: Final = now

    def _set_up_routes(self, settings: ApiSettings) -> Iterable[Route]:
        """Return the routes of all APIs, wrapped so that an edge forwards them and an agent records its services."""
        node_routes = (*ROUTES, *integrations.ROUTES)
        routes: Iterable[Route] = node_routes
        if self.link is not None:
            forwarder = Forwarder(self.link, self.registry, settings.anonymous, self.authorizer, settings.own)
            routes = [route.with_each(partial(at_edge, forwarder)) for route in routes]
            self._key_reads = KeyReads(self.registry, forwarder)
        if settings.host is not None:
            routes = with_record(routes, node_routes, settings.host)
        return [route.with_each(_translated).with_each(audited) for route in routes]

    # Requests

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        """Handle one request. Raises nothing but CancelledError."""
        started = self._now()
        route_name = "unmatched"
        response: web.StreamResponse
        headers = request.headers
        is_forwarded = CLIENT in headers
        try:
            if request.protocol.writing_paused:
                await _drain(request)
            if self._rate_limiter is not None and not is_forwarded:
                self._rate_limiter.check(connection_of(request).peer, started)
            path, query = self._target(request)
            self._guard.check(headers)

            match = self._router.match(path)
            if match is None:
                response = self._no_route(request.method, path, query)
            else:
                route, parameters = match
                route_name = route.name
                if is_forwarded:
                    with forwarded.serving(forwarded.ForwardedRequest(started, connection_of(request).is_abandoned)):
                        response = await self._dispatch(request, route, parameters, query)
                    self.watches.hurry(request.remote)  # the edge responds once its copy shows the result
                else:
                    response = await self._dispatch(request, route, parameters, query)
        except RegistryError as error:
            if isinstance(error, ReadRejected):
                self._reads_rejected += 1
            response = self._error_response(request, error)
            if isinstance(error, UnknownHost):
                response.force_close()
        except Exception as error:
            logger.exception("internal error in a request handler; please report it", extra={"route": route_name})
            response = self._error_response(request, problem.internal_error(error))

        if response.status >= 500 and route_name != "readyz" and self._callers.uses_balancer(request):
            response.force_close()  # the client can get to another node only with a new connection
        self.counters.count(route_name, request.method, response.status, self._now() - started)
        return response

    def _target(self, request: web.BaseRequest) -> tuple[str, str]:
        """Return the raw path and raw query of the request target (RFC 9112 section 3.2)."""
        raw = request.raw_path
        if request.version not in _VERSIONS:  # the parser accepts 0.9 and 2.0
            raise BadRequest("only HTTP/1.0 and HTTP/1.1 are supported")
        if "#" in raw:
            raise BadRequest("the request target must not contain a fragment; encode # as %23")
        if hdrs.HOST not in request.headers and request.version >= HttpVersion11:
            raise BadRequest("a request must have exactly one Host header (RFC 9112 section 3.2)")
        if not raw.startswith("/") and raw != "*":
            raw = self._origin_form(raw)
        path, _, query = raw.partition("?")
        return path, query

    def _origin_form(self, absolute: str) -> str:
        """Return the path and query of an absolute request target."""
        match = _ABSOLUTE.fullmatch(absolute)
        if match is None or not self._guard.accepts(match[1]):
            raise Forbidden("the host in the request target is not this node")
        rest = match[2]
        return rest if rest.startswith("/") else "/" + rest

    async def _dispatch(
        self, request: web.BaseRequest, route: Route, parameters: dict[str, str], query: str
    ) -> web.StreamResponse:
        """Admit and authorize a request, run its handler, and choose how to send the response."""
        method = request.method
        endpoint = route.methods.get("GET" if method == "HEAD" else method)
        if endpoint is None or (endpoint.kind == "stream" and method == "HEAD"):
            return self._other_method(request, route)
        call = await self._admit(request, route, endpoint, parameters, query)

        authorizer = self.authorizer
        end_token_checks = None
        try:
            if CLIENT in request.headers:
                authorizer = await self._admit_forwarded(call, route)
            if authorizer is not None:
                await authorizer.authorize(call, endpoint)
                if method != "GET" and not self.registry.has_leader():  # this node may have missed a revocation
                    end_token_checks = unconfirmed.begin(partial(authorizer.recheck, call.access))

            response = await self._run_handler(call, route, endpoint, query)
        except (Unauthorized, Forbidden) as error:
            if authorizer is not None:
                authorizer.log_denial(call, error)
            raise
        except NotFound as error:
            response = self._error_response(request, error)
        finally:
            if end_token_checks is not None:
                end_token_checks()
            if self._key_reads is not None:
                self._key_reads.finish(call)

        if member_news.HEADER in request.headers and endpoint.permission != "open":
            self.member_news.add(request, call.access, response)
        if endpoint.permission == "read" and method != "HEAD" and is_large(response):
            return await self.transfers.send(request, response)
        if route.pattern in _FOREIGN_PATTERNS:  # native handlers serialize their own responses
            return self._serialized(request, response)
        return response

    async def _run_handler(self, call: Call, route: Route, endpoint: Endpoint, query: str) -> web.StreamResponse:
        """Prepare what the handler of an authorized request needs, and run it."""
        if self._key_reads is not None and is_key_read(call):
            endpoint = self._key_reads.start(endpoint, call)
        if self.view.edition:  # this host knows of changes that the cluster lacks
            call.edition = local_reads.edition_for(call)

        if endpoint.kind in ("read", "stream"):
            return await self._reads.respond(call, endpoint)
        if endpoint.kind == "write":
            if query or IDEMPOTENCY_KEY in call.request.headers:
                _check_write_options(call)
            if call.request.content is not EMPTY_PAYLOAD and not endpoint.streams_body:
                await self._read_body(call, endpoint)
        elif route.name == "metrics":
            await read_budget.wait_in_lane(route.name)
        response: web.StreamResponse = await endpoint.handler(call)
        return response

    async def _admit(
        self, request: web.BaseRequest, route: Route, endpoint: Endpoint, parameters: dict[str, str], query: str
    ) -> Call:
        """Reject a request that this host would serve to no client. Otherwise return it with its query parsed."""
        is_foreign = route.pattern in _FOREIGN_PATTERNS
        if is_foreign and route.pattern.startswith(consul.PREFIX):
            # Check here, before an edge forwards the request or an agent accepts it alone.
            consul.check_supported(route.pattern, query, request.headers)
        if self.registry.removal and (is_foreign or route.pattern.startswith("/api/v1/")):
            raise Unavailable(self.registry.removal)
        if not self.registry.store.history and self._is_member:  # no history ID: the node has no state yet
            await require_state(self.registry, endpoint)

        call = Call(self, request, parameters, query)
        call.route = route.name
        call.facts = endpoint.facts
        if query and endpoint.kind != "plain":
            call.query = parse_query(query, endpoint.query | QUERY_BY_KIND[endpoint.kind])
        return call

    def _serialized(self, request: web.BaseRequest, response: web.StreamResponse) -> web.StreamResponse:
        """Serialize a small 200 response, which is cheaper than letting aiohttp send it. Return any other as it is."""
        if request.method == "HEAD" or not has_bytes_body(response) or response.status != 200:
            return response
        stays_open = is_keep_alive(request) and request.content.is_eof()
        if not stays_open or is_large(response):
            return response
        return self._raw.encode(response)

    async def _admit_forwarded(self, call: Call, route: Route) -> Authorizer | None:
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
            client = connection.peer
            if trusted:  # each client of an edge has its own limit
                address, *_ = callers.described_client(call)
                client += f" {client_of(address)}"
            self._rate_limiter.check(client, self._now())
        if not self._is_member:
            return self.authorizer

        if headers.get(HISTORY, call.store.history) != call.store.history:
            raise NotApplied("the edge has the state of another cluster, or one from before a restore; see its log")
        needs_leader = call.request.method not in ("GET", "HEAD") and route.name != identity.ROUTE.name
        if needs_leader and self._is_cut_off():
            raise NotApplied("this node has no leader, and nothing was changed; retry")
        call.forwarded = await callers.forwarded_caller(call, trusted, self._callers.uses_balancer(call.request))
        return self._stricter_authorizers.get(headers.get(callers.ANONYMOUS, ""), self.authorizer)

    def _is_cut_off(self) -> bool:
        """Return whether an edge does better to try another node than to wait here for a leader."""
        return not self.registry.has_leader() and self.registry.staleness_ms() >= _ELECTION_MS

    def _no_route(self, method: str, path: str, query: str) -> web.Response:
        if method == "OPTIONS" and path == "*":  # the server as a whole (RFC 9110 section 9.3.7)
            return self.respond(204, None, "", {hdrs.ALLOW: "DELETE, GET, HEAD, OPTIONS, POST, PUT"})
        if method in ("GET", "HEAD"):  # a write is not redirected, because curl -f takes a 301 for success
            if redirect := consul.redirect(path, query):  # like Consul, for a base URL with a trailing slash
                return self.respond(301, b"", TEXT, redirect)
            # Relative links would break below /ui/. The redirect is relative too, for a proxy that adds a prefix.
            if path in ("/ui/", "/docs/"):
                return self.respond(302, None, "", {hdrs.LOCATION: ".." + path.removesuffix("/")})

        suggestion = self._router.nearest(path)
        hint = f"did you mean {suggestion}? " if suggestion else "the API is under /api/v1. "
        raise NotFound(f"no such path; {hint}See /docs for all paths")

    def _other_method(self, request: web.BaseRequest, route: Route) -> web.Response:
        if request.method == "OPTIONS":
            return self.respond(204, None, "", {hdrs.ALLOW: route.allow})
        response = self._error_response(request, MethodNotAllowed(f"{route.pattern} allows only {route.allow}"))
        response.headers[hdrs.ALLOW] = route.allow
        return response

    async def _read_body(self, call: Call, endpoint: Endpoint) -> None:
        call.body = await read_body(self.bodies, call.request, endpoint.body_max or limits.HTTP_BODY_BYTES_MAX)
        takes_body = endpoint.body is not None or endpoint.body_max
        if call.body and not takes_body and call.body.strip() not in (b"", b"{}", b"null"):
            reject("body", "must be empty for this endpoint")

    def caller(self, call: Call) -> Caller:
        """Identify the client of a request, and the agent that it called. Raises NotApplied."""
        if call.forwarded is not None:
            return callers.require_registered(call.forwarded)
        return self._callers.direct(call, self.agent)

    def rejects_anonymous_reads(self) -> bool:
        """Return whether every read needs a token."""
        return self.authorizer is not None and self.authorizer.rejects_anonymous_reads()

    def recheck_token(self, call: Call) -> None:
        """Check the token again after a wait. Raises Unauthorized if it has expired or was revoked."""
        if self.authorizer is not None:
            self.authorizer.recheck(call.access)

    def on_token_invalid(self, call: Call, end: Callable[[], object]) -> AbstractContextManager[None]:
        """Call ``end`` if the request's token expires or is revoked within the block."""
        return nullcontext() if self.authorizer is None else self.authorizer.on_token_invalid(call.access, end)

    def respond(
        self, status: int, body: bytes | None, content_type: str, headers: Mapping[str, str] | None = None
    ) -> web.Response:
        """Return a response with the common headers."""
        all_headers = self._headers(headers)
        if body is not None:
            all_headers.setdefault(hdrs.CONTENT_TYPE, content_type)
        return web.Response(status=status, body=body, headers=all_headers)

    def respond_json(
        self, request: web.BaseRequest, status: int, body: bytes | None, headers: Mapping[str, str]
    ) -> web.StreamResponse:
        """Return a JSON response like :meth:`respond`, but already serialized for most clients. For hot paths."""
        if not is_keep_alive(request):
            return self.respond(status, body, JSON, headers)
        store = self.registry.store
        key = (status, store.revision, store.history, headers)
        if key != self._head_key:  # thousands of heartbeats arrive between two revisions
            self._head_prefix = self._raw.head_prefix(status, {**self._state_headers(), **headers})
            self._head_key = key
        return self._raw.json(self._head_prefix, status, body)

    def stream(self, content_type: str, headers: Mapping[str, str]) -> web.StreamResponse:
        """Return a streamed 200 response with the common headers."""
        return web.StreamResponse(headers={hdrs.CONTENT_TYPE: content_type, **self._headers(headers)})

    def _headers(self, extra: Mapping[str, str] | None) -> dict[str, str]:
        headers = self._state_headers() | self._common_headers
        if extra:
            headers.update(extra)
        return headers

    def _state_headers(self) -> dict[str, str]:
        """Return the headers that identify the current state."""
        store = self.registry.store
        return {REVISION: str(store.revision), HISTORY: store.history}

    def consul_view(self, spec: Instance, store: Store | None = None) -> ConsulView | None:
        """Return the names of an instance that was registered through the Consul API."""
        store = store or self.registry.store
        if spec.namespace != consul_names.NAMESPACE:
            return None
        key = core_keys.key(consul_names.SERVICES, spec.service, spec.id)
        record = service_at(spec.service, spec.id, store.key(key))
        if record is None:
            return None
        node = node_named(record.node, store.key(core_keys.key(core_keys.NODES, record.node)))
        return ConsulView(record.node, node.address if node else "", record.id, record.name)

    def problem(self, error: RegistryError) -> web.Response:
        """Return the error as problem+json."""
        return self.respond(error.status, problem.body(error), problem.CONTENT_TYPE, problem.headers(error))

    def _error_response(self, request: web.BaseRequest, error: RegistryError) -> web.Response:
        """Return the error in the format of the requested API: Consul clients expect plain text."""
        if request.raw_path.startswith(consul.PREFIX):
            # Consul's 401 means that ACLs are disabled
            status = 403 if isinstance(error, Unauthorized) else error.status
            return self.respond(status, problem.plain_text(error), TEXT, problem.headers(error))
        return self.problem(error)

    def raw_problem(self, error: RegistryError) -> bytes:
        """Return the error as a serialized response, for a connection without a valid request."""
        response = self.problem(error)
        body = response.body
        assert isinstance(body, bytes)
        response.headers[hdrs.CONTENT_LENGTH] = str(len(body))
        response.headers[hdrs.CONNECTION] = "close"
        head = "".join(f"{name}: {value}\r\n" for name, value in response.headers.items())
        return f"HTTP/1.1 {error.status} {response.reason}\r\n{head}\r\n".encode() + body

    def refuse_during_rotation(self) -> None:
        """Raise Conflict if a new node would get only half of the cluster's credentials."""
        if self.authority is not None:
            self.authority.refuse_during_rotation()

    def ca_digest(self) -> str:
        """Return the digest of the CAs that clients must trust, or an empty string without the CA key."""
        return "" if self.authority is None else self.authority.digest

    def metrics(self) -> bytes:
        """Return the body of ``/metrics``."""
        assert self._exposition is not None
        return self._exposition.text()

    def attach(self, server: Server, streams: XdsStats | None) -> None:
        """Include the connections of ``server`` and the xDS streams, if any, in ``/metrics``."""
        self._exposition = Exposition(self.registry, self.counters, server, self, streams)
        if self._is_member:  # an edge cannot tell an old secret from a token
            self._exposition.add(lambda: self.tokens.samples(time.time() * 1000))
            self._exposition.add(self.signing.audit.samples)

    @property
    def waiting_count(self) -> int:
        """The number of blocking queries and watches."""
        return self.long_polls.count

    @property
    def reads(self) -> ReadCounts:
        """The numbers of queued, shared and rejected reads."""
        return ReadCounts(self.coalescer.queued, self.coalescer.shared, self._reads_rejected)

    @property
    def watch_count(self) -> int:
        """The number of open watches."""
        return self.watches.count

    @property
    def watches_ended(self) -> Mapping[str, int]:
        """The number of ended watches, by reason."""
        return self.watches.ended


def _translated(route: Route, method: str, endpoint: Endpoint) -> Endpoint:
    if route.translate is None:
        return endpoint
    return msgspec.structs.replace(endpoint, handler=partial(route.translate, endpoint.handler))


def _check_write_options(call: Call) -> None:
    visible = call.option("visible")
    if visible is not None and visible != "cluster":
        reject("visible", "must be cluster", visible)
    call.idempotency_key()  # reject an invalid key even on endpoints that do not store it


def _stricter_authorizers(
    registry: ServedRegistry, settings: ApiSettings, tokens: TokenIndex
) -> dict[str, Authorizer | None]:
    """Return the authorizers for requests from edges that allow anonymous clients less than this node does."""
    own_level = acl.LEVEL.get(settings.anonymous, 0)
    stricter = [anonymous for anonymous in ("none", "read", "register") if acl.LEVEL.get(anonymous, 0) < own_level]
    return {anonymous: make_authorizer(registry, anonymous, settings.own, tokens) for anonymous in stricter}


def _link(settings: ApiSettings) -> Link | None:
    """Return an edge's link to the nodes, or ``None`` on a node."""
    if settings.link is not None:
        return settings.link
    node_url = settings.elsewhere
    if node_url is None:
        return None
    return Link(Upstream(lambda: [node_url()]))


async def _drain(request: web.BaseRequest) -> None:
    """Wait until the client has read the earlier responses on this connection."""
    try:
        await request.writer.drain()
    except ConnectionError:
        raise BadRequest("the client disconnected") from None


def make_app(
    registry: ServedRegistry,
    *,
    resolver: Resolver,
    settings: ApiSettings,
    streams: XdsStats | None = None,
    now: Callable[[], float] = time.monotonic,
) -> Server:
    """Return the HTTP server of a node, for :func:`serve` or ``aiohttp.web.ServerRunner``. Needs a running loop.

    ``streams`` is the node's xDS server, if any, for ``/metrics``. The result is a low-level aiohttp server, not an
    ``Application``: see :mod:`discovery.api.http.server`.
    """
    app = App(registry, resolver, settings, now)
    server = Server(app.handle, app)
    app.attach(server, streams)
    server.on_shutdown.append(app.signing.audit.close)
    server.on_shutdown.append(app.logins.key_urls.close)
    if app.link is not None:
        server.on_shutdown.append(app.link.upstream.close)
    return server


async def serve(
    server: Server, sockets: Iterable[socket], *, ssl_context: SSLContext | None = None, shutdown_timeout_s: float = 5.0
) -> web.ServerRunner:
    """Serve on ``sockets``, which must be bound and may be listening. ``await runner.cleanup()`` drains and stops."""
    runner = Runner(server, shutdown_timeout=shutdown_timeout_s)
    await runner.setup()
    for bound in sockets:
        await runner.listen(bound, ssl_context)
    return runner
