"""Authentication, authorization, and the log of refusals and of operators' requests.

Each request is authorized once, after its path and query are parsed and before its body is read. The route table gives
the permission and scope of each endpoint; this module resolves the scope to resources. Names are compared as the
handlers use them: percent-decoded once, and in lower case if they are labels.
"""

import asyncio
import base64
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from typing import Final, Protocol, runtime_checkable
from urllib.parse import unquote

from aiohttp import hdrs, web
from msgspec import structs
from multidict import istr

from discovery.api.consul_wire import paths as consul_paths
from discovery.api.consul_wire.request import ConsulRequest
from discovery.api.http.log_limit import REASON_CHARS_MAX, LogLimit
from discovery.api.http.problem import BadRequest
from discovery.api.request import containers
from discovery.api.request.context import Call
from discovery.api.request.facts import Fact
from discovery.api.request.router import Endpoint, Route, Scope
from discovery.api.request.token_access import EdgeAccess, TokenAccess, access_of, require_follower
from discovery.api.schema import codec
from discovery.base import limits
from discovery.base.access import acl, host_tokens, token_lifecycle
from discovery.base.access.acl import EVERYTHING, Access, AccessTarget, permission_error
from discovery.base.errors import HostRemoved, RegistryError, Unauthorized, Unavailable
from discovery.base.model import Token
from discovery.base.reserved_keys import catalog_names, edge_keys
from discovery.base.reserved_keys.agents import LOST_NAME, TAKEN_NAME
from discovery.cluster.catalog.fields import ConsulError
from discovery.cluster.registry import host_removal
from discovery.cluster.registry.served import ServedRegistry
from discovery.cluster.registry.token_index import TokenIndex

logger: Final = logging.getLogger("discovery.audit")
RECHECK_INTERVAL_S: Final = 2.0  # how often the tokens of open watches are checked
CATCH_UP_INTERVAL_S: Final = 0.05  # limits the load that unknown tokens can put on the leader
_TOKEN_PATHS: Final = ("/api/v1/tokens/", "/v1/acl/")
_CONSUL_TOKEN: Final = istr("X-Consul-Token")
_POLICY_BY_ACCESS: Final = {access: policy for policy, access in acl.ANONYMOUS.items()} | {acl.FULL: "read"}
"""The policy that an edge's open request relies on, by the permissions that it got without a token."""


def _path_resources(call: Call) -> Sequence[AccessTarget]:
    parameters = call.parameters
    if "key" in parameters:
        return [AccessTarget(key=codec.percent_decode("key", parameters["key"]), prefix=call.flag("prefix"))]
    return [AccessTarget(codec.ascii_lower(parameters["namespace"]), codec.ascii_lower(parameters["service"]))]


def _query_resources(call: Call) -> Sequence[AccessTarget]:
    prefix, namespace, service = call.option("key_prefix"), call.option("namespace"), call.option("service")
    if prefix is not None:
        return [AccessTarget(key=prefix, prefix=True)]
    if namespace is None:
        return [EVERYTHING]
    return [AccessTarget(codec.ascii_lower(namespace), None if service is None else codec.ascii_lower(service))]


def _consul_request(call: Call) -> ConsulRequest:
    try:
        return ConsulRequest(call)
    except ConsulError as error:
        raise BadRequest(error.text) from None


def _consul_key_resources(call: Call) -> Sequence[AccessTarget]:
    """Return the requested key or prefixes. A Consul key tree is stored under one or two prefixes."""
    key, request = codec.percent_decode("key", call.parameters["key"]), _consul_request(call)
    if request.has("recurse") or request.has("keys"):
        return [AccessTarget(key=prefix, prefix=True) for prefix in catalog_names.kv_prefixes(key)]
    return [AccessTarget(key=catalog_names.kv_key(key))]


_RESOURCES_BY_SCOPE: Final[Mapping[Scope, Callable[[Call], Sequence[AccessTarget]]]] = {
    "path": _path_resources,
    "instance": _path_resources,
    "holder": _path_resources,
    "query": _query_resources,
    "all": lambda _: [EVERYTHING],
    "caller": lambda _: [EVERYTHING],
    "default": lambda _: [AccessTarget(catalog_names.NAMESPACE)],
    "consul key": _consul_key_resources,
    "consul keys": lambda _: [AccessTarget(key=catalog_names.KV, prefix=True)],
}


def concerns_keys_of_users(call: Call, endpoint: Endpoint) -> bool:
    """Return whether a read of keys covers any that an edge may lack. Raises BadRequest."""
    if endpoint.scope == "each":
        return True
    targets = _RESOURCES_BY_SCOPE[endpoint.scope](call)
    return any(edge_keys.is_of_users(target.key or "", target.prefix) for target in targets)


class Authorizer:
    """The access control of one node.

    Args:
        registry: holds the tokens.
        anonymous: the permissions of requests without a token.
        local_token: the node's local token, which is not in the replicated state.
        wall_clock: returns Unix time in seconds.
        index: the index of those tokens, if other authorizers share it.
    """

    def __init__(
        self,
        registry: ServedRegistry,
        anonymous: Access,
        local_token: Token | None,
        wall_clock: Callable[[], float] = time.time,
        index: TokenIndex | None = None,
    ) -> None:
        self._registry: Final = registry
        self._anonymous = anonymous
        self._index: Final = index or TokenIndex(lambda: registry.store.token_table, local_token)
        self._wall_clock: Final = wall_clock
        self._access_by_name: Final[dict[str, TokenAccess]] = {}
        self._streams: Final[dict[object, tuple[Access, Callable[[], object]]]] = {}
        self._recheck_timer: asyncio.TimerHandle | None = None
        self._pending_catch_up: asyncio.Task[bool] | None = None
        self._caught_up_at = float("-inf")
        self._denials: Final = LogLimit()

    async def authorize(self, call: Call, endpoint: Endpoint) -> None:
        """Check the endpoint's permission and set ``call.access``. Raises Unauthorized, Forbidden."""
        if (endpoint.permission == "open" and endpoint.scope != "caller") or endpoint.scope == "exact":
            return
        text = request_token(call)
        access = call.access = await self.authenticate(text)
        if endpoint.scope == "each":  # the handler checks each resource that it touches
            call.log_denial = self.log_denial
            if not access.allows_any(endpoint.permission):
                if not text and Fact.TAKES_TOKEN_AS_PASSWORD in endpoint.facts:
                    raise Unauthorized("a token is required: make it the password in the URL (eureka:TOKEN@HOST)")
                raise permission_error(access, endpoint.permission, "anything")
            return
        if endpoint.scope == "edge":
            if not access.allows_any("read"):  # a 401 tells an edge that the cluster requires tokens
                raise permission_error(access, "read", "the feed")
            require_follower(access)
            return
        resources = _RESOURCES_BY_SCOPE[endpoint.scope](call)
        if isinstance(access, EdgeAccess) and endpoint.scope in ("instance", "holder"):
            if containers.authorize_service(call, resources[0]) and endpoint.scope == "holder":
                await self._require_own_container(call)
            return
        for resource in resources:
            call.require(endpoint.permission, resource)
        if isinstance(access, EdgeAccess) and resources[0].key is not None:
            call.access = reader = EdgeAccess(access.token, self._anonymous, self._hides_keys)
            reader.reads_keys = tuple(resources)

    async def _require_own_container(self, call: Call) -> None:
        """Check that the lease in a request is that of a container of the token's edge. Raises Forbidden."""
        names = call.instance_in_path()
        lease = call.lease_option()
        record = call.store.instance(*names)
        # A cut-off edge must learn that its container has stopped. The node checks a forwarded request again.
        is_known_to_edge = record is not None and record.lease == lease and isinstance(self._registry, EdgeRegistry)
        if not is_known_to_edge:
            await self._registry.barrier()
        containers.require_own_lease(call, names, lease)

    def _hides_keys(self) -> bool:
        state = self._registry.store.key
        return edge_keys.are_kept_off(state) or edge_keys.awaits_default(state)

    def log_denial(self, call: Call, error: RegistryError) -> None:
        """Log a denied request. Log lines are rate limited, and each includes the total count."""
        if self._denials.admit(self._wall_clock()):
            detail = error.detail[:REASON_CHARS_MAX]
            logger.info("access denied: %s (denials so far: %d): %s", _describe(call), self._denials.total, detail)

    async def authenticate(self, text: str) -> Access:
        """Return the permissions of a token, or the anonymous ones for an empty string.

        Raises:
            Unauthorized: the token is unknown, expired or revoked.
            Unavailable: this node cannot find out whether the token exists.
        """
        if not text:
            return self._anonymous
        token = self._index.verify(text) or await self._verify_after_catch_up(text)
        name, now_ms = token.name, self._wall_clock() * 1000
        if token_lifecycle.is_expired(token, now_ms):
            if token_lifecycle.login_issuer(name):
                raise Unauthorized(f"token {name} has expired: log in again with a current JWT")
            raise Unauthorized(
                f"token {token_lifecycle.name_of(name)} has expired, or this secret was replaced: use its newest "
                "secret, or ask an operator to run `discovery tokens rotate` or `discovery tokens extend`"
            )
        self._index.note_use(token, now_ms)
        access = self._access_by_name.get(name)
        if access is None or access.token is not token or access.anonymous is not self._anonymous:
            if len(self._access_by_name) > 2 * len(self._registry.store.token_table):  # most were revoked
                self._access_by_name.clear()
            access = self._access_by_name[name] = access_of(token, self._anonymous, self._hides_keys)
        return access

    def recheck(self, access: Access) -> None:
        """Check an earlier authorization again. Raises Unauthorized if its token has since expired or been revoked."""
        if isinstance(access, TokenAccess) and not self._is_valid(access.token):
            raise Unauthorized("this token has expired or was revoked, or its rules have changed")
        if isinstance(access, EdgeAccess) and not all(access.allows("read", keys) for keys in access.reads_keys):
            raise Unauthorized("the cluster now keeps keys off edges: use a token that may read these keys")

    def _is_valid(self, token: Token) -> bool:
        current, now_ms = self._index.find(token.name), self._wall_clock() * 1000
        if current is None or (current.digest, current.rules) != (token.digest, token.rules):
            return False
        self._index.note_use(current, now_ms)
        return not token_lifecycle.is_expired(current, now_ms)

    @contextlib.contextmanager
    def on_token_invalid(self, access: Access, end: Callable[[], object]) -> Iterator[None]:
        """Call ``end`` if the token expires or is revoked within the block."""
        if access is self._anonymous and not isinstance(self, EdgeAuthorizer):  # only an edge's policy can change
            yield
            return
        key = object()
        self._streams[key] = (access, end)
        self._schedule_recheck()
        try:
            yield
        finally:
            del self._streams[key]

    def _schedule_recheck(self) -> None:
        if self._recheck_timer is None:
            self._recheck_timer = asyncio.get_running_loop().call_later(RECHECK_INTERVAL_S, self._recheck_streams)

    def _recheck_streams(self) -> None:
        self._recheck_timer = None
        for access, end in list(self._streams.values()):
            try:
                self.recheck(access)
            except Unauthorized:
                end()
        if self._streams:
            self._schedule_recheck()

    async def _verify_after_catch_up(self, text: str) -> Token:
        """Verify a token that another node may have just created or replaced.

        A wrong secret and a wrong name take the same time, so that timing does not reveal which names exist.

        Raises:
            Unauthorized: the token is invalid.
            Unavailable: this node cannot catch up with the leader.
        """
        # a node's local token (NAME@NODE) is never created elsewhere
        if "@" not in text.partition(".")[0] and not await self._wait_for_catch_up():
            raise Unavailable("cannot verify the token: this node is not in sync with a leader; try another node")
        if (token := self._index.verify(text)) is None:
            if host_removal.is_revoked(self._registry.store, name := token_lifecycle.name_of(text)):
                raise HostRemoved(f"the token {name} was revoked, because its host was removed from the cluster")
            if host_tokens.is_of_edge(name) and self._is_from_later_join(name):
                raise Unauthorized(f"invalid token: {LOST_NAME}", (TAKEN_NAME,))
            raise Unauthorized("invalid token: it is unknown to this node or was revoked")
        return token

    def _is_from_later_join(self, name: str) -> bool:
        """Return whether a join, and no rotation, has replaced the secret of a host's token."""
        token = self._registry.store.token(name)
        return token is not None and not token.serial

    async def _wait_for_catch_up(self) -> bool:
        """Return whether this node has applied all earlier writes. Concurrent callers share one read barrier."""
        if self._pending_catch_up is None:
            self._pending_catch_up = asyncio.get_running_loop().create_task(self._catch_up())
        return await asyncio.shield(self._pending_catch_up)

    async def _catch_up(self) -> bool:
        loop = asyncio.get_running_loop()
        await asyncio.sleep(max(0.0, self._caught_up_at + CATCH_UP_INTERVAL_S - loop.time()))
        self._pending_catch_up = None  # later callers need a new barrier
        self._caught_up_at = loop.time()
        try:
            async with asyncio.timeout(limits.TOKEN_CATCH_UP_S_MAX):
                await self._registry.wait_for_tokens()
        except TimeoutError, RegistryError:
            return False
        return True


@runtime_checkable
class EdgeRegistry(Protocol):
    """The part of :class:`discovery.daemon.edge.replica.Replica` that an :class:`EdgeAuthorizer` needs."""

    anonymous: str


class EdgeAuthorizer(Authorizer):
    """The authorizer of an edge. It checks tokens only for what the cluster does not let everybody read.

    A node authorizes every other request when the edge forwards it, so reading is the only permission to inherit.
    """

    def __init__(self, registry: ServedRegistry, local_token: Token | None, index: TokenIndex | None = None) -> None:
        super().__init__(registry, acl.ANONYMOUS["none"], local_token, index=index)
        assert isinstance(registry, EdgeRegistry)
        self._edge: Final[EdgeRegistry] = registry

    @property
    def policy(self) -> str:
        """The cluster's ``http.anonymous``."""
        return self._edge.anonymous

    @property
    def checks_reads(self) -> bool:
        """Whether some reads need a token."""
        return self._edge.anonymous in acl.HIDES_KEYS

    async def authorize(self, call: Call, endpoint: Endpoint) -> None:
        """Authorize the request if the cluster may require a token for it. Raises Unauthorized, Forbidden."""
        if self.checks_reads:
            await super().authorize(call, endpoint)

    async def authenticate(self, text: str) -> Access:
        """Return the permissions of a token under the cluster's current policy. Raises Unauthorized, Unavailable."""
        self._anonymous = acl.ANONYMOUS[self._edge.anonymous]
        return await super().authenticate(text)

    def recheck(self, access: Access) -> None:
        """Also reject a waiting request that was admitted under a wider policy. Raises Unauthorized."""
        without_token = access.anonymous if isinstance(access, TokenAccess) else access
        if acl.anonymous_rank(self.policy) < acl.anonymous_rank(_POLICY_BY_ACCESS.get(without_token, "none")):
            raise Unauthorized("the cluster now requires a token: repeat the request with one")
        super().recheck(access)


def make_authorizer(
    registry: ServedRegistry, anonymous: str, local_token: Token | None, index: TokenIndex | None = None
) -> Authorizer | None:
    """Return the authorizer for an anonymous permission, or ``None`` if anonymous requests may do everything."""
    if anonymous == acl.INHERIT:
        return EdgeAuthorizer(registry, local_token, index)
    if anonymous == "operate":
        return None
    return Authorizer(registry, acl.ANONYMOUS[anonymous], local_token, index=index)


def request_token(call: Call) -> str:
    """Return the request's token, or an empty string. Consul clients can send it in three ways."""
    headers = call.request.headers
    if text := bearer_token(headers.get(hdrs.AUTHORIZATION, "")):
        return text
    if call.request.raw_path.startswith(consul_paths.PREFIX):
        return headers.get(_CONSUL_TOKEN, "") or (_consul_request(call).param("token") if call.raw_query else "")
    if Fact.TAKES_TOKEN_AS_PASSWORD in call.facts:
        return _basic_password(headers.get(hdrs.AUTHORIZATION, ""))
    return ""


def _basic_password(authorization: str) -> str:
    """Return the password in an ``Authorization`` header, or an empty string (RFC 7617). Raises BadRequest."""
    scheme, _, encoded = authorization.partition(" ")
    if scheme.lower() != "basic":
        return ""
    try:
        return base64.b64decode(encoded.strip(), validate=True).decode().partition(":")[2]
    except ValueError:
        raise BadRequest("the credentials in the header Authorization must be USER:TOKEN in base64") from None


def bearer_token(authorization: str) -> str:
    """Return the token in an ``Authorization`` header, or an empty string (RFC 6750 section 2.1)."""
    scheme, _, text = authorization.partition(" ")
    return text.strip() if scheme.lower() == "bearer" else ""


def audited(route: Route, method: str, endpoint: Endpoint) -> Endpoint:
    """Return the endpoint with its ``operate`` requests logged, also those that fail and so leave no audit record.

    Reads are not logged, because clients poll them. The exception is a backup, which exports every key.
    """
    is_plain_read = method == "GET" and Fact.TRANSFERS_BACKUP not in endpoint.facts
    if endpoint.permission != "operate" or is_plain_read:
        return endpoint
    return structs.replace(endpoint, handler=_audited(endpoint.handler))


def _audited(handler: Callable[[Call], Awaitable[web.StreamResponse]]) -> Callable[[Call], Awaitable[object]]:
    async def handle(call: Call) -> web.StreamResponse:
        outcome: object = "aborted"
        request = _describe(call)  # while a token that it revokes still exists
        try:
            response = await handler(call)
            outcome = response.status
            return response
        except RegistryError as error:
            outcome = f"{error.status}, {error.detail}"
            raise
        finally:
            logger.info("operator request: %s, result: %s", request, outcome)

    return handle


def _describe(call: Call) -> str:
    """Describe a request for the log, without its query or any part of its path that may be a token's value."""
    path = call.request.raw_path.partition("?")[0]
    if any(token_path in unquote(path) for token_path in _TOKEN_PATHS):
        path = "/".join(
            "REDACTED" if token_lifecycle.may_be_secret(part) and call.store.token(part) is None else part
            for part in path.split("/")
        )
    return f"{call.actor or 'unknown'} {call.request.method} {codec.excerpt(path)}"
