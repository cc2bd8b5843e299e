"""The request context: a handler's inputs, permission checks and response builders.

The API reaches the registry and the DNS lookup code only through the protocols :class:`ServedRegistry` and
:class:`Resolver`. It never imports the Raft engine or the DNS server.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, BinaryIO, Final, Protocol

import msgspec
from aiohttp import hdrs, web
from multidict import istr

from discovery import feature_levels, limits
from discovery.access import acl, actors
from discovery.access.acl import Access, AccessTarget, Permission, permission_error
from discovery.agent.view import HostView
from discovery.api.http.body import Uploads
from discovery.api.request import editions, member_news
from discovery.api.request.candidate_cache import CandidateCache
from discovery.api.request.coalescing import Coalescer
from discovery.api.request.facts import Fact
from discovery.api.request.list_cache import ListCache
from discovery.api.request.listing_cache import ListingCache
from discovery.api.request.member_news import MemberNews
from discovery.api.request.quorum import QuorumMonitor
from discovery.api.schema import codec, requests, views
from discovery.api.schema.views import ConsulView
from discovery.api.watch.manager import WatchManager
from discovery.checks.allowlist import Allowlist
from discovery.command import (
    Command,
    Delete,
    DeleteService,
    Deregister,
    Idempotency,
    Put,
    Register,
    SetService,
    TxnDone,
    Written,
)
from discovery.consul.group_commit import GroupCommit
from discovery.errors import RegistryError
from discovery.lease.heartbeats import Beat, HeartbeatResult, Records
from discovery.lease.leadership import Consensus
from discovery.model import DEFAULTS_SERVICE, Instance, Lease
from discovery.naming import sites
from discovery.registry.agent_directory import AgentDirectory
from discovery.registry.metrics import NodeStats
from discovery.registry.readiness import Problem
from discovery.registry.token_index import TokenIndex
from discovery.registry.topics import Topic
from discovery.registry.waiters import ChangeNotifier
from discovery.reserved_keys import consul_names, core_keys
from discovery.reserved_keys.agents import AgentInfo, Caller, is_loopback, read_settings
from discovery.store import Snapshot, Store
from discovery.traffic import reach
from discovery.traffic.reach import Viewpoint

JSON: Final = "application/json"
BYTES: Final = "application/octet-stream"
REVISION: Final = istr("X-Registry-Revision")
STALENESS: Final = istr("X-Registry-Staleness-Ms")
INDEX: Final = istr("X-Registry-Index")
HISTORY: Final = istr("X-Registry-History")
VIEW: Final = istr("X-Registry-View")
"""In a response, the edition of the host's view that it shows. In a request, ``off`` or ``on``."""
VISIBLE: Final = istr("X-Registry-Visible")
MISSING: Final = istr("X-Registry-Missing")
POSITION: Final = istr("X-Registry-Position")
ZONE: Final = istr("X-Registry-Zone")
DEFAULT_MIN_HEALTHY: Final = istr("X-Registry-Default-Min-Healthy")
SITE_STALE: Final = istr("X-Registry-Site-Stale")
"""Whether the site of the mirror namespace in the path is unreachable."""
CLIENT: Final = istr("X-Registry-Client")
"""``ADDRESS LOCALITY`` of the edge's client. Every forwarded request has it."""
AGENT_LOCK: Final = istr("X-Registry-Agent-Lock")
"""``AgentInfo.lock``, in an edge's own requests. Earlier nodes would reject a new field."""
AGENT_HELD: Final = istr("X-Registry-Agent-Held")
"""In a registration: ``true`` if this process held the name and was not refused since, ``false`` if it is a copy."""
LEVEL: Final = istr("X-Registry-Level")
"""The highest feature level of the client's edge. Some earlier nodes keep omitted policies without it."""
IDEMPOTENCY_KEY: Final = "Idempotency-Key"
_KEY_HEADER: Final = istr(IDEMPOTENCY_KEY)

_KEY: Final = re.compile(rf"[!-~]{{1,{limits.IDEMPOTENCY_KEY_CHARS_MAX}}}")

ALREADY_VISIBLE: Final[dict[str, str]] = {VISIBLE: "true"}
"""The headers of a write that changes no DNS name, so that there is nothing to wait for."""
UNCACHED_WRITE: Final = ALREADY_VISIBLE | {hdrs.CACHE_CONTROL: "no-store"}
"""The same for a response that may hold a credential."""


class Resolver(Protocol):
    """The DNS lookup code, applied to this node's state (``GET /api/v1/resolve``)."""

    @property
    def ttl_max(self) -> int:
        """The zone's maximum TTL in seconds."""

    @property
    def service_ttl(self) -> int | None:
        """The TTL in seconds of a service that sets none. ``None`` means :attr:`ttl_max`."""

    @property
    def service_zones(self) -> tuple[str, ...]:
        """The zones in which the names below ``svc`` can only be those of services."""

    def alias_rule(self, alias: str) -> str | None:
        """Return the rule that keeps this node's zones from serving an alias, or ``None``."""

    def has_static(self, name: str) -> bool:
        """Return whether this node has a static record with that name."""

    def service_of_alias(self, name: str, type: str = "A") -> tuple[str, str] | None:
        """Return the namespace and name of the service that answers for a name through an alias, or ``None``."""

    def query(self, name: str, type: str, client: str = "", source: Store | None = None) -> Mapping[str, Any]:
        """Return ``{"rcode", "answers", "stale"}``. Raises InvalidInput for an invalid name or type."""


class ServedRegistry(NodeStats, Protocol):
    """What the API serves: the ``Registry`` of a node, or the ``Replica`` of an edge."""

    async def write(
        self,
        command: Command,
        *,
        idempotency: Idempotency | None = None,
        actor: str = "",
        timeout_s: float = limits.WRITE_TIMEOUT_S,
    ) -> Written | TxnDone:
        """Apply a command through Raft. Raises the errors in :mod:`discovery.errors`."""

    async def visible(self, result: Written | TxnDone, *, cluster: bool = False) -> tuple[bool, list[str]]:
        """Return whether DNS serves the write, and which nodes did not confirm it."""

    async def heartbeat(self, items: Sequence[Beat], records: Records | None = None) -> HeartbeatResult:
        """Renew the leases of instances (namespace, service, id, lease or 0). ``records`` saves looking them up."""

    async def renew_lease(self, id: int) -> Lease:
        """Renew one lease. Raises NotFound."""

    async def remaining(self, lease_ids: Sequence[int], *, recent: bool = False) -> dict[int, int | None]:
        """Return the remaining milliseconds on the leader's clock, ``None`` if unknown. ``recent`` ones can be old."""

    async def barrier(self) -> None:
        """Wait until local reads are linearizable. Raises Unavailable."""

    async def wait_for_tokens(self) -> None:
        """Wait until this node knows every token created before this call. Raises Unavailable."""

    def is_member(self, node: str) -> bool:
        """Return whether ``node`` is a member of the cluster."""

    @property
    def removal(self) -> str:
        """Why this host serves nothing, if it was removed from the cluster; otherwise empty."""

    def readiness(self) -> Sequence[Problem]:
        """Return the reasons why this node is not ready."""

    @property
    def waiting(self) -> ChangeNotifier:
        """The source of change notifications."""

    def consensus(self) -> Consensus:
        """Return Raft, for membership changes. Raises NotApplied if it has not started."""


class LongPolls(Protocol):
    """A counter of blocking queries and watches."""

    def track(self, call: Call, on_new_edition: Callable[[], object] | None) -> AbstractContextManager[None]:
        """Count a request within the block. Raises Overloaded at a limit."""


class ReplacedStates(Protocol):
    """A node's files with the states that restores have replaced, by their histories."""

    async def save_replaced(self, snapshot: Snapshot) -> None:
        """Save a state that is about to be replaced. Raises OSError."""

    async def flush(self) -> None:
        """After a restore, bring that file up to the last write."""

    async def discard_replaced(self, history: str) -> None:
        """Delete the file if the history is still the current one."""

    async def open_replaced(self, history: str) -> BinaryIO:
        """Open a file. Raises OSError."""


class Application(Protocol):
    """The part of :class:`discovery.api.app.App` that handlers use."""

    backups: int
    restoring: bool

    @property
    def replaced_states(self) -> ReplacedStates | None:
        """The copies for undoing a restore, or ``None`` if this server stores no state."""

    def refuse_during_rotation(self) -> None:
        """Raise Conflict if a new node would get only half of the cluster's credentials."""

    @property
    def bodies(self) -> Uploads:
        """The request bodies that are still arriving."""

    @property
    def long_polls(self) -> LongPolls:
        """The counter of blocking queries and watches."""

    @property
    def quorum(self) -> QuorumMonitor:
        """The consistent reads that are waiting."""

    @property
    def member_news(self) -> MemberNews:
        """The list of members that clients learn."""

    @property
    def listing_cache(self) -> ListingCache:
        """The cached listings of the web UI."""

    @property
    def candidate_cache(self) -> CandidateCache:
        """The cached candidates of large services."""

    @property
    def group_commit(self) -> GroupCommit:
        """The Consul registrations that are on their way to the log."""

    @property
    def list_cache(self) -> ListCache:
        """The cache of encoded instance lists."""

    @property
    def coalescer(self) -> Coalescer:
        """The queued and shared reads."""

    @property
    def watches(self) -> WatchManager:
        """The open watches."""

    @property
    def tokens(self) -> TokenIndex:
        """The secrets of the tokens, and their recent use."""

    @property
    def view(self) -> HostView:
        """The store as the callers on this host see it."""

    def consul_view(self, spec: Instance, store: Store | None = None) -> ConsulView | None:
        """Return the names of an instance that was registered through the Consul API."""

    @property
    def registry(self) -> ServedRegistry:
        """The target of reads and writes."""

    @property
    def resolver(self) -> Resolver:
        """The DNS lookup code."""

    @property
    def allowed(self) -> Allowlist:
        """The addresses that health checks may connect to."""

    @property
    def zone(self) -> str:
        """The DNS suffix."""

    @property
    def dns_addresses(self) -> Sequence[str]:
        """The addresses on which this host serves DNS, ``IP:PORT``."""

    @property
    def is_unit(self) -> bool:
        """Whether this daemon runs as ``discovery.service``."""

    @property
    def agent(self) -> AgentInfo:
        """The description of this node or edge as an agent."""

    @property
    def agents(self) -> AgentDirectory:
        """The agents of the cluster, with their hosts."""

    @property
    def reload(self) -> Callable[[], Awaitable[None]] | None:
        """Reloads the configuration as SIGHUP does; ``None`` without a supervisor."""

    @property
    def definition_errors(self) -> Callable[[], int]:
        """Returns how many errors keep services or checks of this host's files from being registered."""

    def caller(self, call: Call) -> Caller:
        """Identify the client of a request, and the agent that it called."""

    def rejects_anonymous_reads(self) -> bool:
        """Return whether every read needs a token."""

    def recheck_token(self, call: Call) -> None:
        """Check the token again after a wait. Raises Unauthorized if it has expired or was revoked."""

    def on_token_invalid(self, call: Call, end: Callable[[], object]) -> AbstractContextManager[None]:
        """Call ``end`` if the request's token expires or is revoked within the block."""

    def respond(
        self, status: int, body: bytes | None, content_type: str, headers: Mapping[str, str] | None = None
    ) -> web.Response:
        """Return a response with the common headers."""

    def respond_json(
        self, request: web.BaseRequest, status: int, body: bytes | None, headers: Mapping[str, str]
    ) -> web.StreamResponse:
        """Return a JSON response like :meth:`respond`, but already serialized for most clients."""

    def stream(self, content_type: str, headers: Mapping[str, str]) -> web.StreamResponse:
        """Return a streamed 200 response with the common headers."""

    def problem(self, error: RegistryError) -> web.Response:
        """Return the error as problem+json."""

    def ca_digest(self) -> str:
        """Return the digest of the CAs that clients must trust, or an empty string without the CA key."""

    def metrics(self) -> bytes:
        """Return the body of ``/metrics``."""


class Call:
    """The context of one request: decoded path parameters, query and body, and methods that build its response."""

    __slots__ = (
        "_direct_caller",
        "access",
        "allow_raw",
        "app",
        "body",
        "edition",
        "facts",
        "fixed_store",
        "forwarded",
        "log_denial",
        "parameters",
        "per_agent",
        "query",
        "raw_query",
        "registry",
        "request",
        "route",
        "strong",
        "topics",
        "viewed_services",
        "with_etag",
    )

    def __init__(self, app: Application, request: web.BaseRequest, parameters: dict[str, str], raw_query: str) -> None:
        self.app = app
        self.registry = app.registry
        self.request = request
        self.parameters = parameters
        self.raw_query = raw_query
        self.query: Mapping[str, str | list[str]] = {}
        self.body = b""
        self.route = ""
        self.facts: Collection[Fact] = ()
        self.edition = 0  # that of the host's view, if the request reads it
        self.viewed_services: Sequence[tuple[str, str]] = ()  # those that it reads in the view; empty for all
        self.fixed_store: Store | None = None  # what it reads in place of the current state
        self.topics: tuple[Topic, ...] = ()  # what it reads, for the index in the view
        self.strong = False
        self.with_etag = False
        self.per_agent = False  # whether the response depends on this agent's position or the client's viewpoint
        self.allow_raw = False  # whether a small response may be serialized at once
        self.access: Access = acl.FULL
        self.forwarded: Caller | None = None  # set if an edge forwarded the request
        self._direct_caller: Caller | None = None
        self.log_denial: Callable[[Call, RegistryError], None] | None = None  # for a denial that is not raised

    @property
    def store(self) -> Store:
        """The current state machine. A snapshot from the leader can replace it, so do not keep it across a wait."""
        if self.edition:
            return self.app.view.store_of(self.viewed_services)
        return self.registry.store if self.fixed_store is None else self.fixed_store

    @property
    def view_index(self) -> int:
        """The index of what the request reads in the host's view."""
        store = self.registry.store
        committed = max(map(self.registry.waiting.index, self.topics), default=store.revision)
        return editions.index(self.edition, committed, store.revision)

    @property
    def history(self) -> str:
        """The ID under which a watch can continue this read. It names the edition, unless the client declines."""
        history = self.registry.store.history
        if not self.edition or self.request.headers.get(VIEW) == "on":
            return history
        return f"{history}.{self.registry.node_id}.{self.edition}"

    @property
    def caller(self) -> Caller:
        """The client, and the agent that it called: this one, or the edge that forwarded the request.

        Raises NotApplied if that edge is not registered.
        """
        if self.forwarded is not None:
            return self.app.caller(self)
        if self._direct_caller is None:
            self._direct_caller = self.app.caller(self)
        return self._direct_caller

    @property
    def source(self) -> str:
        """The IP address that identifies the client's host."""
        if self.forwarded is not None:
            return self.forwarded.origin
        return self.request.remote or ""

    @property
    def forwarded_for(self) -> str:
        """The client's address according to a proxy, or empty. Any client can send it, so it must grant nothing."""
        return self.request.headers.get(hdrs.X_FORWARDED_FOR, "").partition(",")[0].strip()

    @property
    def viewpoint(self) -> Viewpoint | None:
        """The viewpoint of the client's host, or ``None`` if it gets the registered addresses."""
        hosts = self.app.agents.hosts
        return hosts.viewpoint_of_caller(self.source) if hosts.have_viewpoints else None

    @property
    def agent_scoped(self) -> bool:
        """Whether Consul IDs belong to the agent that takes a request, rather than to the whole cluster."""
        stored = self.store.key(core_keys.SETTINGS)
        return (
            stored is not None
            and read_settings(stored.value).consul_ids == "agent"
            and self.registry.level >= feature_levels.AGENTS
        )

    # Permissions

    def can_read(self, namespace: str, service: str) -> bool:
        """Return whether the client may read the service. Lists skip the services that it may not read."""
        return self.access is acl.FULL or self.access.allows("read", AccessTarget(namespace, service))

    def require(self, permission: Permission, resource: AccessTarget) -> None:
        """Check that the client has ``permission`` on ``resource``. Raises Unauthorized, Forbidden."""
        if self.access is acl.FULL:
            return
        permission, resource = consul_names.required_permission(permission, resource)
        if not self.access.allows(permission, resource):
            raise permission_error(self.access, permission, resource)

    async def require_lease(self, lease_id: int) -> None:
        """Check that the client may register everything attached to a lease, without revealing what that is.

        A client that attaches something to another's lease could keep it alive, or prevent its owner from renewing it.
        Raises Unauthorized, Forbidden, or Unavailable if this node cannot catch up.
        """
        if not lease_id or self.access.allows("operate"):
            return
        await self.registry.barrier()  # this node may not have applied the latest attachments yet
        if (lease := self.store.lease(lease_id)) is None:
            return
        attached = [
            *(AccessTarget(*service) for service in {item[:2] for item in lease.instances}),
            *(AccessTarget(key=key) for key in lease.keys),
        ]
        if not all(self.access.allows(*consul_names.required_permission("register", item)) for item in attached):
            raise permission_error(self.access, "register", "everything attached to this lease")

    # Path and query

    def service_in_path(self) -> tuple[str, str]:
        """Return the namespace and the service in the path, in lower case. Raises InvalidInput."""
        return requests.names(self.parameters["namespace"], self.parameters["service"])[:2]

    def instance_in_path(self) -> tuple[str, str, str]:
        """Return :meth:`service_in_path` and the instance ID in the path. Raises InvalidInput."""
        return requests.names(self.parameters["namespace"], self.parameters["service"], self.parameters["id"])

    def option(self, name: str) -> str | None:
        """Return a query parameter, or ``None``."""
        value = self.query.get(name)
        assert not isinstance(value, list)
        return value

    def number(self, name: str) -> int | None:
        """Return a decimal query parameter, or ``None``."""
        value = self.option(name) if self.query else None
        return None if value is None else codec.decimal(name, value)

    def flag(self, name: str) -> bool:
        """Return a boolean query parameter, which is false if it is absent."""
        value = self.option(name)
        return value is not None and codec.query_flag(name, value)

    def name_option(self, name: str) -> str | None:
        """Return ``?namespace=`` or ``?service=`` in lower case, or ``None``. Raises InvalidInput."""
        value = self.option(name)
        return None if value is None else requests.name(name, value)

    def lease_option(self) -> int:
        """Return ``?lease=`` as a number, or 0 if it is absent."""
        value = self.option("lease") if self.query else None
        return 0 if value is None else codec.lease_id("lease", value)

    def json_response(self, value: object, headers: Mapping[str, str] | None = None) -> web.Response:
        """Return a 200 response with ``value`` as JSON, without the headers of a read or a write."""
        return self.app.respond(200, codec.encode(value), JSON, headers)

    # Reads

    def read_response(self, value: object, index: int, revision: int) -> web.StreamResponse:
        """Return a 200 response with ``value`` as JSON, as of ``revision``."""
        return self.bytes_response(codec.encode(value), index, revision, JSON, {})

    def bytes_response(
        self, body: bytes, index: int, revision: int, content_type: str, extra: Mapping[str, str]
    ) -> web.StreamResponse:
        """Return a 200 response with ``body``. ``revision`` is that of the read; the store may have advanced since."""
        headers = {**self.read_headers(index), REVISION: str(revision), **extra}
        if self.with_etag:
            headers[hdrs.ETAG] = f'W/"{self.etag(index)}"'
        if self.allow_raw and content_type is JSON and len(body) < limits.GZIP_BYTES_MIN:
            return self.app.respond_json(self.request, 200, body, headers)
        return self.app.respond(200, body, content_type, headers)

    def etag(self, index: int) -> str:
        """Return the ETag value: the history ID, the index and the client's read permissions determine the content."""
        scope = self.access.read_scope
        tag = f"{self.history}-{index}-{scope}" if scope else f"{self.history}-{index}"
        if not self.per_agent:
            return tag
        tag += f"@{self.app.agent.name}/{self.app.agent.locality}"
        viewpoint = self.viewpoint
        if viewpoint is not None:
            tag += "/" + hashlib.blake2b(viewpoint.to_header().encode(), digest_size=8).hexdigest()
        return tag

    def not_found(self, error: RegistryError, index: int) -> web.Response:
        """Return a 404 response with the headers of a read, because a missing resource has an index too."""
        response = self.app.problem(error)
        response.headers.update(self.read_headers(index))
        return response

    def read_headers(self, index: int) -> dict[str, str]:
        """Return the staleness and index headers of a read. A strong read has a staleness of 0."""
        headers: dict[str, str] = {
            STALENESS: "0" if self.strong else str(self.registry.staleness_ms()),
            INDEX: str(index),
        }
        if self.edition:
            headers[INDEX] = str(self.view_index)
            if self.route == "watch" or not self.learns_members:
                headers[HISTORY] = self.history
            headers[VIEW] = str(self.edition)
        if sites.SEPARATOR in (namespace := self.parameters.get("namespace", "")):
            site = sites.split(codec.ascii_lower(namespace))[1]
            headers[SITE_STALE] = "true" if site in self.store.stale_sites else "false"
        return headers

    def selection_headers(self) -> dict[str, str]:
        """Return what clients need besides a service's settings to apply the selection rules themselves."""
        headers: dict[str, str] = {POSITION: " ".join(self.app.agent.position).rstrip(), ZONE: self.app.zone}
        if default_ppm := self.store.min_healthy_ppm(*DEFAULTS_SERVICE):
            headers[DEFAULT_MIN_HEALTHY] = f"{default_ppm / views.PPM:f}"
        return headers

    @property
    def learns_members(self) -> bool:
        """Whether the client follows the membership. It may take another history for another cluster."""
        return member_news.HEADER in self.request.headers

    @property
    def asks_for_viewpoint(self) -> bool:
        """Whether the client chooses the addresses of instances itself, and so needs its viewpoint."""
        return reach.HEADER in self.request.headers

    def viewpoint_headers(self) -> dict[str, str]:
        """Return the header with the client's viewpoint, if it has asked for it and has one."""
        viewpoint = self.viewpoint if self.asks_for_viewpoint else None
        return {} if viewpoint is None else {reach.HEADER: viewpoint.to_header()}

    # Writes

    async def write(self, command: Command) -> Written:
        """Apply a command whose result is :class:`Written`."""
        result = await self._write(command)
        assert isinstance(result, Written)
        return result

    async def write_and_wait(self, command: Command) -> Written:
        """Apply a command, and wait until this node serves the result over HTTP and DNS."""
        result = await self.write(command)
        await self.registry.visible(result)
        return result

    async def transact(self, command: Command) -> TxnDone:
        """Apply a transaction."""
        result = await self._write(command)
        assert isinstance(result, TxnDone)
        return result

    @property
    def actor(self) -> str:
        """The client's address, token name and edge. A local client has the address of its host."""
        forwarded, peer = self.forwarded, self.request.remote or ""
        if forwarded is None:
            return actors.request_actor(self.app.agent.address if is_loopback(peer) else peer, self.access.name)
        edge = peer if forwarded.agent == self.app.agent.name else forwarded.agent
        address = forwarded.origin or forwarded.address
        names_edge = edge != address and self.registry.level >= feature_levels.AUDIT
        return actors.request_actor(address, self.access.name, edge if names_edge else "")

    def _write(self, command: Command) -> Awaitable[Written | TxnDone]:
        headers = self.request.headers
        if hdrs.IF_MATCH in headers or hdrs.IF_NONE_MATCH in headers:
            command = _conditional(command, headers)
        idempotency = self.idempotency() if _KEY_HEADER in headers else None
        return self.registry.write(command, idempotency=idempotency, actor=self.actor, timeout_s=limits.WRITE_TIMEOUT_S)

    @property
    def has_idempotency_key(self) -> bool:
        """Whether the request has an ``Idempotency-Key``, so that its result may be that of an earlier request."""
        return _KEY_HEADER in self.request.headers

    def idempotency(self) -> Idempotency | None:
        """Return the request's ``Idempotency-Key`` with a digest of its method, target and body."""
        key = self.idempotency_key()
        if key is None:
            return None
        # scope the key to the token: another client could guess it, and read the result or block the key
        if self.access.name:
            key = hashlib.blake2b(f"{self.access.name} {key}".encode(), digest_size=32).hexdigest()
        target = self.request.raw_path.encode("utf-8", "surrogateescape")
        material = b"\0".join((self.request.method.encode(), target, self.body))
        return Idempotency(key, hashlib.blake2b(material, digest_size=16).digest())

    def idempotency_key(self) -> str | None:
        """Return the request's ``Idempotency-Key``, if any. Raises InvalidInput."""
        key = self.request.headers.get(_KEY_HEADER)
        if key is not None and not _KEY.fullmatch(key):
            rule = f"must be 1..{limits.IDEMPOTENCY_KEY_CHARS_MAX} visible ASCII characters"
            codec.reject(IDEMPOTENCY_KEY, rule, key)
        return key

    async def write_response(self, result: Written | TxnDone, status: int, value: object = None) -> web.StreamResponse:
        """Return the response to a write once DNS serves it or the wait times out. Without ``value`` it has no body."""
        cluster = "visible" in self.query
        is_visible, missing = await self.registry.visible(result, cluster=cluster)
        headers: dict[str, str] = {VISIBLE: "true" if is_visible else "false"}
        if missing:
            headers[MISSING] = ", ".join(missing)
        body = None if value is None else codec.encode(value)
        return self.app.respond_json(self.request, status, body, headers)

    def heartbeat_response(self, value: object) -> web.StreamResponse:
        """Return the response to a heartbeat. It changes no DNS name, so there is nothing to wait for."""
        return self.app.respond_json(self.request, 200, codec.encode(value), ALREADY_VISIBLE)


def _conditional(command: Command, headers: Mapping[str, str]) -> Command:
    """Apply the request's precondition headers to the command. They must not be ignored (RFC 9110 section 13.2.1).

    ``If-None-Match: *`` means ``if_revision=0``. Our ETags are weak, so they never match ``If-Match``.
    """
    name = hdrs.IF_MATCH if hdrs.IF_MATCH in headers else hdrs.IF_NONE_MATCH
    create_only = name is hdrs.IF_NONE_MATCH and headers[name].strip() == "*"
    if not create_only or not isinstance(command, _CONDITIONAL_COMMANDS) or command.if_revision:
        rule = "is not supported here; keys, instances and services accept ?if_revision=N or If-None-Match: *"
        codec.reject(str(name), rule, headers[name])
    return msgspec.structs.replace(command, if_revision=0)


_CONDITIONAL_COMMANDS: Final = (Register, Deregister, SetService, DeleteService, Put, Delete)
