"""One request on its way: what a handler is given, and the answers it makes.

The registry and the DNS answer code are reached through two protocols only, :class:`Registry` and :class:`Resolver`:
the API never imports Raft's engine or DNS.
"""

from __future__ import annotations

import hashlib
import os
import re
import struct
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, Final, Protocol

import msgspec
from aiohttp import hdrs, web
from multidict import istr

from discovery import limits
from discovery.api.http.body import Uploads
from discovery.api.request.coalescing import Coalescer
from discovery.api.request.list_cache import ListCache
from discovery.api.schema import codec
from discovery.api.watch.manager import WatchManager
from discovery.checks.allowlist import Allowlist
from discovery.command import Command, Delete, Deregister, Idempotency, Put, Register, SetService, TxnDone, Written
from discovery.core import acl, consul_names
from discovery.core.acl import Access, AccessTarget, Permission
from discovery.errors import Forbidden, RegistryError, Unauthorized
from discovery.lease.heartbeats import Beat, HeartbeatResult, Records
from discovery.lease.leadership import Consensus
from discovery.model import Lease
from discovery.registry.metrics import NodeStats
from discovery.registry.readiness import Problem
from discovery.registry.waiters import ChangeNotifier
from discovery.store import Store

JSON: Final = "application/json"
BYTES: Final = "application/octet-stream"
REVISION: Final = istr("X-Registry-Revision")
STALENESS: Final = istr("X-Registry-Staleness-Ms")
INDEX: Final = istr("X-Registry-Index")
VISIBLE: Final = istr("X-Registry-Visible")
MISSING: Final = istr("X-Registry-Missing")
IDEMPOTENCY_KEY: Final = "Idempotency-Key"
_KEY_HEADER: Final = istr(IDEMPOTENCY_KEY)

_KEY: Final = re.compile(rf"[!-~]{{1,{limits.IDEMPOTENCY_KEY_CHARS_MAX}}}")


class Resolver(Protocol):
    """The DNS answer code over this node's own view (``GET /api/v1/resolve``)."""

    def query(self, name: str, type: str, client: str = "") -> Mapping[str, Any]:
        """``{"rcode", "answers", "stale"}``; raises InvalidInput for a name or type that no query can carry."""


class Registry(NodeStats, Protocol):
    """What the API asks of ``discovery.registry.service.Registry``: what ``/metrics`` shows, and this."""

    async def write(
        self,
        command: Command,
        *,
        idempotency: Idempotency | None = None,
        actor: str = "",
        timeout_s: float = limits.WRITE_TIMEOUT_S,
    ) -> Written | TxnDone:
        """Apply a command through Raft; raises :mod:`discovery.errors`."""

    async def visible(self, result: Written | TxnDone, *, cluster: bool = False) -> tuple[bool, list[str]]:
        """Whether DNS shows the write, and which nodes were not reached."""

    async def heartbeat(self, items: Sequence[Beat], records: Records | None = None) -> HeartbeatResult:
        """Renew the leases of instances (namespace, service, id, holder or 0), whose records are at hand or not."""

    async def renew_lease(self, id: int) -> Lease:
        """Renew one lease; raises NotFound."""

    async def remaining(self, lease_ids: Sequence[int]) -> dict[int, int | None]:
        """Remaining milliseconds by the leader's clocks, ``None`` when unknown."""

    async def barrier(self) -> None:
        """Wait until local reads are linearizable; raises Unavailable."""

    async def tokens(self) -> None:
        """Wait until every token that was made before this call is known here; raises Unavailable."""

    def readiness(self) -> Sequence[Problem]:
        """What keeps this node from being ready."""

    @property
    def waiting(self) -> ChangeNotifier:
        """Who wants to hear of changes of the state."""

    def consensus(self) -> Consensus:
        """Raft, for who changes its members; raises NotApplied before it is there."""


class LongPolls(Protocol):
    """Counts the requests that wait for something to happen."""

    def track(self, client: str) -> AbstractContextManager[None]:
        """One more of ``client`` within the block. Raises Overloaded."""


class Application(Protocol):
    """What a call needs of the application."""

    backups: int
    restoring: bool

    @property
    def bodies(self) -> Uploads:
        """Those that are under way."""

    @property
    def long_polls(self) -> LongPolls:
        """Who waits for changes."""

    @property
    def list_cache(self) -> ListCache:
        """Lists of services that are there as text."""

    @property
    def coalescer(self) -> Coalescer:
        """Answers that many wait for."""

    @property
    def watches(self) -> WatchManager:
        """Who is told of them."""

    @property
    def registry(self) -> Registry:
        """Where reads and writes go."""

    @property
    def resolver(self) -> Resolver:
        """Who answers as DNS does."""

    @property
    def allowed(self) -> Allowlist:
        """Where checks may go."""

    @property
    def zone(self) -> str:
        """The DNS suffix served."""

    def recheck_token(self, call: Call) -> None:
        """Of who has waited. Raises Unauthorized: his token is worth nothing any more."""

    def on_token_invalid(self, call: Call, end: Callable[[], object]) -> AbstractContextManager[None]:
        """Have ``end`` called once the token of who watches within the block is worth nothing."""

    def respond(
        self, status: int, body: bytes | None, content_type: str, headers: Mapping[str, str] | None = None
    ) -> web.Response:
        """A response with the headers that every answer carries."""

    def respond_json(
        self, request: web.BaseRequest, status: int, body: bytes | None, headers: Mapping[str, str]
    ) -> web.StreamResponse:
        """The same for JSON, as writes and heartbeats are answered."""

    def stream(self, content_type: str, headers: Mapping[str, str]) -> web.StreamResponse:
        """A 200 whose body comes piece by piece."""

    def problem(self, error: RegistryError) -> web.Response:
        """An error as problem+json."""

    def metrics(self) -> bytes:
        """The exposition of ``/metrics``."""


class Call:
    """One request: decoded path parameters and query, body, and the ways to answer it."""

    __slots__ = (
        "access",
        "allow_raw",
        "app",
        "body",
        "parameters",
        "query",
        "raw_query",
        "registry",
        "request",
        "strong",
        "with_etag",
    )  # fmt: skip

    def __init__(self, app: Application, request: web.BaseRequest, parameters: dict[str, str], raw_query: str) -> None:
        self.app = app
        self.registry = app.registry
        self.request = request
        self.parameters = parameters
        self.raw_query = raw_query
        self.query: Mapping[str, str | list[str]] = {}
        self.body = b""
        self.strong = False
        self.with_etag = False  # whether its answer carries an ETag
        self.allow_raw = False  # whether its answer, if small, may be made as bytes at once
        self.access: Access = acl.FULL

    @property
    def store(self) -> Store:
        """The state machine as it is now (a snapshot from the leader may have put another in its place)."""
        return self.registry.store

    # Rights

    def can_read(self, namespace: str, service: str) -> bool:
        """Whether who asks may read of the service; lists pass over the others."""
        return self.access is acl.FULL or self.access.allows("read", AccessTarget(namespace, service))

    def require(self, right: Permission, what: AccessTarget) -> None:
        """Refuse who has not got the right over ``what``. Raises Unauthorized, Forbidden."""
        if self.access is acl.FULL:
            return
        right, what = consul_names.required_permission(right, what)
        if not self.access.allows(right, what):
            raise permission_error(self.access, right, str(what))

    async def require_lease(self, lease_id: int) -> None:
        """Refuse who may not register all that hangs on a lease, without a word of what that is.

        Who hangs something on it could renew it for the others, or keep them from it. Raises Unavailable: who knows it?
        """
        if not lease_id or self.access.allows("operate"):
            return
        await self.registry.barrier()  # what hangs on it may do so for a moment only, and not be known here
        if (held := self.store.lease(lease_id)) is None:
            return
        hanging = [
            *(AccessTarget(one[0], one[1]) for one in held.instances),
            *(AccessTarget(key=key) for key in held.keys),
        ]
        if not all(self.access.allows(*consul_names.required_permission("register", one)) for one in hanging):
            raise permission_error(self.access, "register", "what hangs on this lease")

    # Query

    def option(self, name: str) -> str | None:
        """A parameter of the query, or ``None``."""
        value = self.query.get(name)
        assert not isinstance(value, list)
        return value

    def number(self, name: str) -> int | None:
        """A decimal parameter of the query, or ``None``."""
        value = self.option(name)
        return None if value is None else codec.decimal(name, value)

    def lease_option(self) -> int:
        """``?lease=`` as a number, 0 when absent."""
        value = self.option("lease")
        return 0 if value is None else codec.lease_id("lease", value)

    # Reading

    def read_response(self, value: object, index: int, revision: int) -> web.StreamResponse:
        """200 with ``value`` as JSON, as it stood at ``revision``."""
        return self.bytes_response(codec.encode(value), index, revision, JSON, {})

    def bytes_response(
        self, body: bytes, index: int, revision: int, content_type: str, extra: Mapping[str, str]
    ) -> web.StreamResponse:
        """200 with ``body``. The revision is that of the reading: the registry may have moved on since."""
        headers = {**self.read_headers(index), REVISION: str(revision), **extra}
        if self.with_etag:
            headers[hdrs.ETAG] = f'W/"{self.etag(index)}"'
        if self.allow_raw and content_type is JSON and len(body) < limits.GZIP_BYTES_MIN:
            return self.app.respond_json(self.request, 200, body, headers)
        return self.app.respond(200, body, content_type, headers)

    def etag(self, index: int) -> str:
        """Equal for equal things: a history has one state at each index, of which everybody sees what he may read."""
        view = self.access.view
        return f"{self.store.history}-{index}-{view}" if view else f"{self.store.history}-{index}"

    def not_found(self, error: RegistryError, index: int) -> web.Response:
        """A 404 that carries what a reading carries: absence has an index too."""
        response = self.app.problem(error)
        response.headers.update(self.read_headers(index))
        return response

    def read_headers(self, index: int) -> dict[str, str]:
        """How fresh a reading is, and its index. A strong reading is as fresh as can be."""
        return {STALENESS: "0" if self.strong else str(self.registry.staleness_ms()), INDEX: str(index)}

    # Writing

    async def write(self, command: Command) -> Written:
        """Apply a command that answers :class:`Written`."""
        result = await self._write(command)
        assert isinstance(result, Written)
        return result

    async def transact(self, command: Command) -> TxnDone:
        """Apply a transaction."""
        result = await self._write(command)
        assert isinstance(result, TxnDone)
        return result

    @property
    def actor(self) -> str:
        """Who asks, for events and the log: his address, and the name of his token."""
        remote = self.request.remote or ""
        return f"{remote} {self.access.name}" if self.access.name else remote

    async def _write(self, command: Command) -> Written | TxnDone:
        headers = self.request.headers
        if hdrs.IF_MATCH in headers or hdrs.IF_NONE_MATCH in headers:
            command = _conditional(command, headers)
        return await self.registry.write(
            command,
            idempotency=self._idempotency(),
            actor=self.actor,
            timeout_s=limits.WRITE_TIMEOUT_S,
        )

    @property
    def has_idempotency_key(self) -> bool:
        """Whether the request carries an ``Idempotency-Key``, so that its answer may be that of an earlier one."""
        return _KEY_HEADER in self.request.headers

    def _idempotency(self) -> Idempotency | None:
        """The request's ``Idempotency-Key`` with a digest of all that makes the request: method, target, body."""
        key = self.idempotency_key()
        if key is None:
            return None
        if self.access.name:  # a key is its user's: others could guess it, and take his answer or his place
            key = hashlib.blake2b(f"{self.access.name} {key}".encode(), digest_size=32).hexdigest()
        target = self.request.raw_path.encode("utf-8", "surrogateescape")
        material = b"\0".join((self.request.method.encode(), target, self.body))
        return Idempotency(key, hashlib.blake2b(material, digest_size=16).digest())

    def idempotency_key(self) -> str | None:
        """The request's ``Idempotency-Key``, if any."""
        key = self.request.headers.get(_KEY_HEADER)
        if key is not None and not _KEY.fullmatch(key):
            rule = f"must be 1..{limits.IDEMPOTENCY_KEY_CHARS_MAX} visible ASCII characters"
            codec.reject(IDEMPOTENCY_KEY, rule, key)
        return key

    async def write_response(self, result: Written | TxnDone, status: int, value: object = None) -> web.StreamResponse:
        """The answer to a write, once DNS shows it (or the wait was given up): 204 when there is no ``value``."""
        cluster = self.option("visible") is not None
        seen, missing = await self.registry.visible(result, cluster=cluster)
        headers: dict[str, str] = {VISIBLE: "true" if seen else "false"}
        if missing:
            headers[MISSING] = ", ".join(missing)
        body = None if value is None else codec.encode(value)
        return self.app.respond_json(self.request, status, body, headers)

    def heartbeat_response(self, value: object) -> web.StreamResponse:
        """The answer to a heartbeat: it touches no name, so nothing has to become visible."""
        return self.app.respond_json(self.request, 200, codec.encode(value), {VISIBLE: "true"})


def _conditional(command: Command, headers: Mapping[str, str]) -> Command:
    """The command on the condition of the request's headers, which must not be passed over (RFC 9110 section 13.2.1).

    ``If-None-Match: *`` is ``if_revision=0``. Our tags are weak ones, which never hold for ``If-Match``.
    """
    name = hdrs.IF_MATCH if hdrs.IF_MATCH in headers else hdrs.IF_NONE_MATCH
    new = name is hdrs.IF_NONE_MATCH and headers[name].strip() == "*"
    if not new or not isinstance(command, _CONDITIONAL_COMMANDS) or command.if_revision:
        rule = "is no condition of this write: keys, instances and services take ?if_revision=N, or If-None-Match: *"
        codec.reject(str(name), rule, headers[name])
    return msgspec.structs.replace(command, if_revision=0)


_CONDITIONAL_COMMANDS: Final = (Register, Deregister, SetService, Put, Delete)


def permission_error(access: Access, right: Permission, what: str) -> RegistryError:
    """What is said to who lacks a right: which one, and never whether there is what he asked for."""
    if not access.name:
        return Unauthorized(f"this takes a token with the right to {right} {what}: Authorization: Bearer TOKEN")
    return Forbidden(f"this token lacks the right to {right} {what}")


def new_lease_id() -> int:
    """A random 63-bit lease id, never 0."""
    return next(_lease_ids)


def _random_ids() -> Iterator[int]:
    """Asked of the kernel by the hundred: a registration would notice a system call of its own."""
    while True:
        yield from (one >> 1 or 1 for one in _RANDOM.unpack(os.urandom(_RANDOM.size)))


_RANDOM: Final = struct.Struct("256Q")
_lease_ids: Final = _random_ids()
