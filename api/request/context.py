"""The request context: a handler's inputs, its permission checks, and the headers of its response."""

import hashlib
import re
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Final

import msgspec
from aiohttp import hdrs, web
from multidict import istr

from discovery.api.http.proxies import is_proxied
from discovery.api.request import editions, member_news
from discovery.api.request.application import Application
from discovery.api.request.facts import Fact
from discovery.api.schema import codec, requests, views
from discovery.base import limits
from discovery.base.access import acl, actors
from discovery.base.access.acl import Access, AccessTarget, Permission, permission_error
from discovery.base.command import (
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
from discovery.base.errors import RegistryError
from discovery.base.model import DEFAULTS_SERVICE
from discovery.base.naming import sites
from discovery.base.reserved_keys import catalog_names
from discovery.base.reserved_keys.agents import Caller, is_loopback
from discovery.base.traffic import reach
from discovery.base.traffic.reach import Viewpoint
from discovery.cluster.registry.topics import Topic
from discovery.cluster.store import Store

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
"""``AgentInfo.lock``, in an edge's own requests."""
AGENT_RENEWAL: Final = istr("X-Registry-Agent-Renewal")
"""``AgentInfo.renewal``, in an edge's registration. Nodes of the previous release would refuse it as a field."""
AGENT_WAIT_MS: Final = istr("X-Registry-Agent-Wait-Ms")
"""In an edge's heartbeat: for how long new connections have waited there. The previous release ignores it."""
AGENT_HELD: Final = istr("X-Registry-Agent-Held")
"""In a registration: ``true`` if this process held the name and was not refused since, ``false`` if it is a copy."""
LEVEL: Final = istr("X-Registry-Level")
"""In a request, the highest feature level of the client's edge. In a watch's response, the cluster's level."""
IDEMPOTENCY_KEY: Final = "Idempotency-Key"
_KEY_HEADER: Final = istr(IDEMPOTENCY_KEY)

_NO_HOST: Final = "0.0.0.0"  # noqa: S104 -- nothing binds to it
_KEY: Final = re.compile(rf"[!-~]{{1,{limits.IDEMPOTENCY_KEY_CHARS_MAX}}}")

ALREADY_VISIBLE: Final[dict[str, str]] = {VISIBLE: "true"}
"""The headers of a write that changes no DNS name, so that there is nothing to wait for."""
UNCACHED_WRITE: Final = ALREADY_VISIBLE | {hdrs.CACHE_CONTROL: "no-store"}
"""The same for a response that may hold a credential."""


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
        "responses",
        "route",
        "strong",
        "topics",
        "viewed_services",
        "with_etag",
    )

    def __init__(
        self, app: Application[Call], request: web.BaseRequest, parameters: dict[str, str], raw_query: str
    ) -> None:
        self.app = app
        self.registry = app.registry
        self.responses = app.responses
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
        """The IP address that identifies the client's host. If a proxy hides it, that of no host."""
        if self.forwarded is None and not is_proxied(self.request.headers):
            return self.request.remote or ""
        caller = self.forwarded or self.caller
        return _NO_HOST if caller.is_hidden else caller.origin

    @property
    def forwarded_for(self) -> str:
        """The client's address according to any proxy, or empty. A client can pose as one, so it grants nothing."""
        if not is_proxied(self.request.headers):
            return ""
        caller = self.forwarded or self.caller
        if caller.is_proxied and not caller.is_hidden:
            return caller.address
        return self.request.headers.get(hdrs.X_FORWARDED_FOR, "").partition(",")[0].strip()

    @property
    def viewpoint(self) -> Viewpoint | None:
        """The viewpoint of the client's host, or ``None`` if it gets the registered addresses."""
        hosts = self.app.agents.hosts
        return hosts.viewpoint_of_caller(self.source) if hosts.have_viewpoints else None

    # Permissions

    def can_read(self, namespace: str, service: str) -> bool:
        """Return whether the client may read the service. Lists skip the services that it may not read."""
        return self.access is acl.FULL or self.access.allows("read", AccessTarget(namespace, service))

    def require(self, permission: Permission, resource: AccessTarget) -> None:
        """Check that the client has ``permission`` on ``resource``. Raises Unauthorized, Forbidden."""
        if self.access is acl.FULL:
            return
        permission, resource = catalog_names.required_permission(permission, resource)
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
        if not all(self.access.allows(*catalog_names.required_permission("register", item)) for item in attached):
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
        return self.responses.build(200, codec.encode(value), JSON, headers)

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
            return self.responses.json(self.request, 200, body, headers)
        return self.responses.build(200, body, content_type, headers)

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
        response = self.responses.problem(error)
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
        forwarded, peer = self.forwarded, self.request.remote or "127.0.0.1"  # a Unix socket has no address
        if is_proxied(self.request.headers):
            peer = self.app.direct_caller(self).address
        if forwarded is None:
            return actors.request_actor(self.app.agent.address if is_loopback(peer) else peer, self.access.name)
        edge = peer if forwarded.agent == self.app.agent.name else forwarded.agent
        address = forwarded.origin or forwarded.address
        return actors.request_actor(address, self.access.name, edge if edge != address else "")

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
        return self.responses.json(self.request, status, body, headers)

    def heartbeat_response(self, value: object) -> web.StreamResponse:
        """Return the response to a heartbeat. It changes no DNS name, so there is nothing to wait for."""
        return self.responses.json(self.request, 200, codec.encode(value), ALREADY_VISIBLE)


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
