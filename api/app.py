"""The application: builds the parts of the HTTP API from the settings, and holds what the handlers share."""

import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from socket import socket
from ssl import SSLContext
from typing import Any, Final

import msgspec

from discovery.api import caller as callers
from discovery.api.admission import Admission
from discovery.api.auth import Authorizer, EdgeAuthorizer, audited, make_authorizer
from discovery.api.dispatch import Dispatcher
from discovery.api.edge.forwarder import Forwarder, Link
from discovery.api.edge.routes import KeyReads, at_edge
from discovery.api.http.body import Uploads
from discovery.api.http.request_guard import RequestGuard
from discovery.api.http.server import Runner, Server
from discovery.api.join.authority import Authority
from discovery.api.local_clients import with_record
from discovery.api.refusal_notes import RefusalNotes
from discovery.api.request import blocking, member_news
from discovery.api.request.backends import ReplacedStates, Resolver
from discovery.api.request.candidate_cache import CandidateCache
from discovery.api.request.coalescing import Coalescer
from discovery.api.request.context import Call
from discovery.api.request.list_cache import ListCache
from discovery.api.request.listing_cache import COPIES, ListingCache
from discovery.api.request.quorum import QuorumMonitor
from discovery.api.request.router import Endpoint, Route, Router
from discovery.api.responses import Responses
from discovery.api.routes import ALL_ROUTES
from discovery.api.schema.responses.instances import ConsulView
from discovery.api.watch.manager import WatchManager
from discovery.base import limits
from discovery.base.access import acl
from discovery.base.model import Instance, Token
from discovery.base.reserved_keys import catalog_names, core_keys
from discovery.base.reserved_keys.agents import AgentInfo, Caller
from discovery.base.reserved_keys.catalog_records import node_named, service_at
from discovery.cluster.catalog.checks.allowlist import Allowlist
from discovery.cluster.catalog.group_commit import GroupCommit
from discovery.cluster.catalog.index import CatalogIndex
from discovery.cluster.feed.frames import Sample
from discovery.cluster.registry.agent_directory import AgentDirectory
from discovery.cluster.registry.metrics import Exposition, ReadCounts, XdsStats
from discovery.cluster.registry.served import ServedRegistry
from discovery.cluster.registry.token_index import TokenIndex
from discovery.cluster.store import Store
from discovery.host.agent.host import RecordKeeper
from discovery.host.agent.view import HostView


class ApiSettings(msgspec.Struct, frozen=True):
    """The part of the configuration that the API needs.

    Args:
        zone: the DNS suffix, for the ``dns`` names of instances.
        hosts: advertised host names that are accepted in the ``Host`` header.
        anonymous: the cluster-wide permission of requests without a token, or ``none``.
        own: the node's local token, which is stored in its data directory and valid only on this node.
        rate_limit: requests per second and client; 0 means no limit.
        allowed: the addresses that health checks may connect to.
        names: other names that are accepted in the ``Host`` header, in lower case. ``*.ZONE`` stands for all names
            in a zone.
        agent: this node or edge as an agent; ``None`` for one that has the node's ID and a loopback address.
        certificate_names: returns the DNS names in the current HTTPS certificate.
        link: makes this an edge, and connects it to the nodes.
        reload: reloads the configuration as SIGHUP does.
        leave: takes this host out of the cluster in the name of an actor, and stops its daemon.
        failed_s: returns for how long an agent has failed at least.
        definition_errors: returns how many errors keep services or checks of this host's files from being registered.
        authority: the cluster's CA, with which hosts join; ``None`` without its key.
        host: the agent's record of what the clients on its host have registered.
        dns_addresses: the addresses on which this host serves DNS, ``IP:PORT``.
        is_unit: whether this daemon runs as ``discovery.service``.
        balancers: the current and the earlier external URLs.
        trusted_proxies: the networks of the HTTP proxies that may name their clients.
        replaced_states: where a node saves what a restore replaces.
    """

    zone: str = "cluster.local"
    hosts: frozenset[str] = frozenset()
    anonymous: str = "operate"
    own: Token | None = None
    rate_limit: int = 0
    allowed: Allowlist = Allowlist()
    names: frozenset[str] = frozenset()
    agent: AgentInfo | None = None
    certificate_names: Callable[[], Iterable[str]] = lambda: ()
    link: Link | None = None
    reload: Callable[[], Awaitable[None]] | None = None
    leave: Callable[[str], Awaitable[None]] | None = None
    failed_s: Callable[[str], float] = lambda agent: 0.0
    authority: Authority | None = None
    host: RecordKeeper | None = None
    dns_addresses: tuple[str, ...] = ()
    definition_errors: Callable[[], int] = lambda: 0
    is_unit: bool = False
    balancers: tuple[str, ...] = ()
    trusted_proxies: tuple[str, ...] = ()
    replaced_states: ReplacedStates | None = None


class App:
    """What the handlers of one node or edge share."""

    def __init__(
        self, registry: ServedRegistry, resolver: Resolver, settings: ApiSettings, now: Callable[[], float]
    ) -> None:
        self.registry = registry
        self.resolver = resolver
        self.zone = settings.zone
        self.dns_addresses = settings.dns_addresses
        self.is_unit = settings.is_unit
        self.agent = settings.agent or AgentInfo(registry.node_id, "127.0.0.1")
        self.agents = AgentDirectory.of(registry)
        self.link: Final = settings.link
        self.reload = settings.reload
        self.leave = settings.leave
        self.failed_s = settings.failed_s
        self.definition_errors = settings.definition_errors
        self.authority: Final = settings.authority
        self.certificate_names = settings.certificate_names
        self.anonymous: Final = settings.anonymous
        self.allowed = settings.allowed

        self.bodies = Uploads()
        self.backups = 0  # downloads in progress
        self.restoring = False
        self.replaced_states = settings.replaced_states
        self.long_polls: Final = blocking.LongPolls()
        self.view = HostView.of(registry)
        self.view.listeners.append(self.long_polls.follow_view)
        self.quorum = QuorumMonitor(registry)
        self.member_news = member_news.MemberNews(registry, now, settings.own)

        self.responses: Final = Responses(registry)
        self.group_commit = GroupCommit(registry)
        self.list_cache = ListCache(limits.LISTS_BYTES_MAX)
        self.listing_cache = ListingCache(limits.LISTINGS_BYTES_MAX, COPIES)
        self.candidate_cache = CandidateCache(limits.SELECTIONS_BYTES_MAX)
        CatalogIndex.attach(lambda: registry.store, registry.waiting)
        self.coalescer = Coalescer(registry.waiting, lambda: registry.store.revision, now, self.responses.encoder)
        self.watches = WatchManager(registry, settings.zone, now, self.consul_view)
        self._exposition: Exposition | None = None

        self.tokens = TokenIndex(lambda: registry.store.token_table, settings.own)
        self.authorizer: Final = make_authorizer(registry, settings.anonymous, settings.own, self.tokens)
        self._callers: Final = callers.Callers(lambda: self.agent, now, settings.balancers, settings.trusted_proxies)
        self.dispatcher: Final = self._make_dispatcher(settings, now)

        self.node_metrics: list[Callable[[], Iterable[Sample]]] = []
        self.on_shutdown: list[Callable[[], Awaitable[None]]] = []
        kinds = dict.fromkeys(route.state for route in ALL_ROUTES if route.state is not None)
        self._states: Final[dict[type, Any]] = {kind: kind(self) for kind in kinds}  # last: they use the rest

    def _make_dispatcher(self, settings: ApiSettings, now: Callable[[], float]) -> Dispatcher:
        """Wrap the routes of all APIs, so that an edge forwards them and an agent records its services."""
        routes: Iterable[Route] = ALL_ROUTES
        key_reads = None
        if self.link is not None:
            forwarder = Forwarder(self.link, self.registry, settings.anonymous, self.authorizer, settings.own)
            routes = [route.with_each(partial(at_edge, forwarder)) for route in routes]
            key_reads = KeyReads(self.registry, forwarder)
        refusal_notes = RefusalNotes(self.registry, self.link, now)
        routes = [route.with_each(refusal_notes.watching) for route in routes]
        if settings.host is not None:
            routes = with_record(routes, ALL_ROUTES, settings.host)
        router = Router([route.with_each(_translated).with_each(audited) for route in routes])

        hosts = frozenset(host.lower() for host in settings.hosts)
        admission = Admission(
            self.registry,
            RequestGuard(hosts, settings.names, settings.certificate_names),
            self._callers,
            self.authorizer,
            _stricter_authorizers(self.registry, settings, self.tokens),
            rate_limit=settings.rate_limit,
            is_member=self.link is None,
            now=now,
        )
        return Dispatcher(self, router, admission, self.responses, key_reads, refusal_notes, now)

    def state[State](self, kind: type[State]) -> State:
        """Return this server's instance of a route's ``state``."""
        state: State = self._states[kind]
        return state

    def caller(self, call: Call) -> Caller:
        """Identify the client of a request, and the agent that it called. Raises NotApplied."""
        if call.forwarded is not None:
            return callers.require_registered(call.forwarded)
        return self._callers.direct(call.request)

    def direct_caller(self, call: Call) -> Caller:
        """Identify the client or edge that sent a request to this process."""
        return self._callers.direct(call.request)

    def anonymous_policy(self) -> str:
        """Return ``http.anonymous``, or the value that an edge has inherited."""
        return self.authorizer.policy if isinstance(self.authorizer, EdgeAuthorizer) else self.anonymous

    def recheck_token(self, call: Call) -> None:
        """Check the token again after a wait. Raises Unauthorized if it has expired or was revoked."""
        if self.authorizer is not None:
            self.authorizer.recheck(call.access)

    def on_token_invalid(self, call: Call, end: Callable[[], object]) -> AbstractContextManager[None]:
        """Call ``end`` if the request's token expires or is revoked within the block."""
        return nullcontext() if self.authorizer is None else self.authorizer.on_token_invalid(call.access, end)

    def consul_view(self, spec: Instance, store: Store | None = None) -> ConsulView | None:
        """Return the names of an instance that was registered through the Consul API."""
        store = store or self.registry.store
        if spec.namespace != catalog_names.NAMESPACE:
            return None
        key = core_keys.key(catalog_names.SERVICES, spec.service, spec.id)
        record = service_at(spec.service, spec.id, store.key(key))
        if record is None:
            return None
        node = node_named(record.node, store.key(core_keys.key(core_keys.NODES, record.node)))
        return ConsulView(record.node, node.address if node else "", record.id, record.name)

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
        self._exposition = Exposition(self.registry, self.dispatcher.counters, server, lambda: self.reads, streams)
        if self.link is None:  # an edge cannot tell an old secret from a token
            self._exposition.add(lambda: self.tokens.samples(time.time() * 1000))
            for samples in self.node_metrics:
                self._exposition.add(samples)

    @property
    def reads(self) -> ReadCounts:
        """The numbers of reads and watches."""
        return ReadCounts(
            waiting=self.long_polls.count,
            queued=self.coalescer.queued,
            shared=self.coalescer.shared,
            rejected=self.dispatcher.reads_rejected,
            watches=self.watches.count,
            watches_ended=self.watches.ended,
        )


def _translated(route: Route, method: str, endpoint: Endpoint) -> Endpoint:
    if route.translate is None:
        return endpoint
    return msgspec.structs.replace(endpoint, handler=partial(route.translate, endpoint.handler))


def _stricter_authorizers(
    registry: ServedRegistry, settings: ApiSettings, tokens: TokenIndex
) -> dict[str, Authorizer | None]:
    """Return the authorizers for requests from edges that allow anonymous clients less than this node does."""
    stricter = list(acl.ANONYMOUS)[: acl.anonymous_rank(settings.anonymous)]
    return {anonymous: make_authorizer(registry, anonymous, settings.own, tokens) for anonymous in stricter}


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
    server = Server(app.dispatcher.handle, app.responses.raw_problem, app)
    app.attach(server, streams)
    server.on_shutdown.extend(app.on_shutdown)
    if app.link is not None:
        server.on_shutdown.append(app.link.upstream.close)
    return server


async def serve(
    server: Server, sockets: Iterable[socket], *, ssl_context: SSLContext | None = None, shutdown_timeout_s: float = 5.0
) -> Runner:
    """Serve on ``sockets``, which must be bound and may be listening. ``await runner.cleanup()`` drains and stops."""
    runner = Runner(server, shutdown_timeout=shutdown_timeout_s)
    await runner.setup()
    for bound in sockets:
        await runner.listen(bound, ssl_context)
    return runner
