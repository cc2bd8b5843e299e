"""Who may ask for what: judged once for every request, after path and query were taken apart and before the body.

The table of routes says which right an endpoint takes and over what; here stands what that is for a request. Names are
compared as the handlers use them: decoded once, in lower case where they are labels.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from typing import Final, Protocol, runtime_checkable

from aiohttp import hdrs, web
from msgspec import structs
from multidict import istr

from discovery import limits
from discovery.api.consul.protocol import names
from discovery.api.consul.protocol.request import ConsulError, ConsulRequest
from discovery.api.handlers import kv
from discovery.api.http.problem import BadRequest
from discovery.api.request.context import Call, Registry, permission_error
from discovery.api.request.router import Endpoint, Route, Scope
from discovery.api.schema import codec
from discovery.core import acl
from discovery.core.acl import EVERYTHING, Access, AccessTarget
from discovery.errors import RegistryError, Unauthorized, Unavailable
from discovery.model import Token
from discovery.security import tokens

log: Final = logging.getLogger("discovery.audit")
DENIAL_LOG_LINES_MAX: Final = 20  # in the log
DENIAL_LOG_INTERVAL_S: Final = 10.0
RECHECK_INTERVAL_S: Final = 2.0  # whether those who watch still may
CATCH_UP_INTERVAL_S: Final = 0.05  # whatever strangers show
CONSUL_PREFIX: Final = "/v1/"
_CONSUL_TOKEN: Final = istr("X-Consul-Token")


def _path_resources(call: Call) -> Sequence[AccessTarget]:
    given = call.parameters
    if "key" in given:
        return [AccessTarget(key=codec.percent_decode("key", given["key"]), prefix=kv.is_prefix(call))]
    return [AccessTarget(codec.ascii_lower(given["namespace"]), codec.ascii_lower(given["service"]))]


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
    except ConsulError as refused:
        raise BadRequest(refused.text) from None


def _consul_key_resources(call: Call) -> Sequence[AccessTarget]:
    """Trees are kept in one place or two, see :func:`discovery.api.consul.protocol.names.kv_prefixes`."""
    key, ask = codec.percent_decode("key", call.parameters["key"]), _consul_request(call)
    if ask.has("recurse") or ask.has("keys"):
        return [AccessTarget(key=one, prefix=True) for one in names.kv_prefixes(key)]
    return [AccessTarget(key=names.kv_key(key))]


_RESOURCES_BY_SCOPE: Final[Mapping[Scope, Callable[[Call], Sequence[AccessTarget]]]] = {
    "path": _path_resources,
    "query": _query_resources,
    "all": lambda _: [EVERYTHING],
    "default": lambda _: [AccessTarget(names.NAMESPACE)],
    "consul key": _consul_key_resources,
    "consul keys": lambda _: [AccessTarget(key=names.KV, prefix=True)],
}


class TokenAccess(Access):
    """What the holder of a token may do: what its rules say, and what ``anybody`` may who shows none."""

    __slots__ = ("token",)

    def __init__(self, token: Token, anybody: Access) -> None:
        super().__init__((*anybody.rules, *filter(None, map(acl.parse_rule, token.rules))), token.name)
        self.token: Final = token


class Authorizer:
    """Judges requests.

    Args:
        registry: whose state has the tokens.
        anonymous: what who shows no token may do.
        own: the node's own token, which is no part of the state.
        wall: seconds since 1970.
    """

    def __init__(
        self, registry: Registry, anonymous: Access, own: Token | None, wall: Callable[[], float] = time.time
    ) -> None:
        self._registry: Final = registry
        self._anonymous: Final = anonymous
        self._own: Final = own
        self._wall: Final = wall
        self._access_by_name: Final[dict[str, TokenAccess]] = {}
        self._streams: Final[dict[object, tuple[Access, Callable[[], object]]]] = {}
        self._recheck_timer: asyncio.TimerHandle | None = None
        self._pending_catch_up: asyncio.Task[bool] | None = None
        self._caught_up_at = float("-inf")
        self._denials = self._logged = 0
        self._log_window_start = 0.0

    async def authorize(self, call: Call, endpoint: Endpoint) -> None:
        """Pass, and note on the call what who asks may do. Raises Unauthorized, Forbidden."""
        if endpoint.permission == "open":
            return
        text = _request_token(call)
        access = call.access = await self.authenticate(text)
        if endpoint.scope == "each":
            if not access.allows_any(endpoint.permission):
                raise permission_error(access, endpoint.permission, "anything")
            return
        for what in _RESOURCES_BY_SCOPE[endpoint.scope](call):
            call.require(endpoint.permission, what)

    def log_denial(self, call: Call, error: RegistryError) -> None:
        """A line for who was refused; of a flood only some, and how many there were."""
        self._denials += 1
        now = self._wall()
        if not 0 <= now - self._log_window_start < DENIAL_LOG_INTERVAL_S:
            self._log_window_start, self._logged = now, 0
        self._logged += 1
        if self._logged <= DENIAL_LOG_LINES_MAX:
            log.info("refused: %s, %d so far: %s", _describe(call), self._denials, error.detail)

    async def authenticate(self, text: str) -> Access:
        """What a token allows, or who shows none. Raises Unauthorized: it is none, or no more; Unavailable."""
        if not text:
            return self._anonymous
        name, _, secret = text.partition(".")
        token = self._verify(name, secret) or await self._verify_after_catch_up(name, secret)
        if self._is_expired(token):
            raise Unauthorized(f"this token, {name}, has expired: have another made by `discovery tokens create`")
        known = self._access_by_name.get(name)
        if known is None or known.token is not token:
            if len(self._access_by_name) > limits.TOKENS_MAX:
                self._access_by_name.clear()
            known = self._access_by_name[name] = TokenAccess(token, self._anonymous)
        return known

    def recheck(self, access: Access) -> None:
        """Of who was let in a while ago. Raises Unauthorized: his token has expired since, or was revoked."""
        if isinstance(access, TokenAccess) and not self._is_valid(access.token):
            raise Unauthorized("this token has expired, or was revoked")

    def _is_valid(self, token: Token) -> bool:
        return self._find(token.name) == token and not self._is_expired(token)

    def _is_expired(self, token: Token) -> bool:
        return bool(token.expires_ms) and token.expires_ms <= self._wall() * 1000

    @contextlib.contextmanager
    def on_token_invalid(self, access: Access, end: Callable[[], object]) -> Iterator[None]:
        """Have ``end`` called as soon as the token is worth nothing, within the block."""
        if access is self._anonymous:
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

    def _find(self, name: str) -> Token | None:
        return self._own if self._own is not None and name == self._own.name else self._registry.store.token(name)

    def _verify(self, name: str, secret: str) -> Token | None:
        token = self._find(name)
        return token if tokens.matches(token or _DUMMY_TOKEN, secret) else None

    async def _verify_after_catch_up(self, name: str, secret: str) -> Token:
        """A token that another node may have made a moment ago, or made anew in place of one that is known here.

        A wrong secret and a wrong name take the same time, so that nobody learns which names there are.
        Raises Unauthorized, Unavailable: that cannot be known now.
        """
        if "@" not in name and not await self._wait_for_catch_up():  # a node's own is made by nobody else
            raise Unavailable("this node knows no such token, and cannot learn now whether there is one: ask another")
        if (token := self._verify(name, secret)) is None:
            raise Unauthorized("this token is not known here: it is wrong, or was revoked")
        return token

    async def _wait_for_catch_up(self) -> bool:
        """Whether all is known now that was done before. All who ask meanwhile share one round of the leader."""
        if self._pending_catch_up is None:
            self._pending_catch_up = asyncio.get_running_loop().create_task(self._catch_up())
        return await asyncio.shield(self._pending_catch_up)

    async def _catch_up(self) -> bool:
        loop = asyncio.get_running_loop()
        await asyncio.sleep(max(0.0, self._caught_up_at + CATCH_UP_INTERVAL_S - loop.time()))
        self._pending_catch_up, self._caught_up_at = (
            None,
            loop.time(),
        )  # who comes from now on asks for what was done since
        try:
            async with asyncio.timeout(limits.TOKEN_CATCH_UP_S_MAX):
                await self._registry.tokens()
        except (TimeoutError, RegistryError):
            return False
        return True


@runtime_checkable
class EdgeRegistry(Protocol):
    """The part of :class:`discovery.edge.replica.Replica` that an :class:`EdgeAuthorizer` needs."""

    token_required: bool


class EdgeAuthorizer(Authorizer):
    """A gate that checks tokens only while the edge's cluster refuses anonymous reads.

    An edge redirects every other request to a node, so reading is the only permission to inherit.
    """

    def __init__(self, registry: Registry, own: Token | None) -> None:
        super().__init__(registry, acl.global_access("none"), own)
        assert isinstance(registry, EdgeRegistry)
        self._edge: Final[EdgeRegistry] = registry

    async def authorize(self, call: Call, endpoint: Endpoint) -> None:
        """Authorize the request if the cluster is closed. Raises Unauthorized, Forbidden."""
        if self._edge.token_required:
            await super().authorize(call, endpoint)

    def recheck(self, access: Access) -> None:
        """Also reject a waiting request that was admitted before the cluster closed. Raises Unauthorized."""
        if access is acl.FULL and self._edge.token_required:
            raise Unauthorized("the cluster now requires a token: repeat the request with one")
        super().recheck(access)


def make_authorizer(registry: Registry, anonymous: str, own: Token | None) -> Authorizer | None:
    """Who judges, if anybody must: not where who shows no token may do everything."""
    if anonymous == acl.INHERIT:
        return EdgeAuthorizer(registry, own)
    return None if anonymous == "operate" else Authorizer(registry, acl.global_access(anonymous), own)


_DUMMY_TOKEN: Final = Token("", bytes(32), ())


def _request_token(call: Call) -> str:
    """The token that a request shows; Consul's clients have three ways."""
    headers = call.request.headers
    if text := bearer_token(headers.get(hdrs.AUTHORIZATION, "")):
        return text
    if call.request.raw_path.startswith(CONSUL_PREFIX):
        return headers.get(_CONSUL_TOKEN, "") or _consul_request(call).param("token")
    return ""


def bearer_token(authorization: str) -> str:
    """The token of an ``Authorization`` header, or nothing (RFC 6750 section 2.1)."""
    scheme, _, text = authorization.partition(" ")
    return text.strip() if scheme.lower() == "bearer" else ""


def audited(route: Route) -> Route:
    """The route, with a line in the log for each request that takes the right to operate: who did what, and its end."""
    if all(one.permission != "operate" for one in route.methods.values()):
        return route
    methods = {
        method: structs.replace(one, handler=_audited(one.handler)) if one.permission == "operate" else one
        for method, one in route.methods.items()
    }
    return structs.replace(route, methods=methods)


def _audited(handler: Callable[[Call], Awaitable[web.StreamResponse]]) -> Callable[[Call], Awaitable[object]]:
    async def answer(call: Call) -> web.StreamResponse:
        outcome: object = "cut off"
        try:
            response = await handler(call)
            outcome = response.status
            return response
        except RegistryError as error:
            outcome = f"{error.status}, {error.detail}"
            raise
        finally:
            log.info("operating: %s: %s", _describe(call), outcome)

    return answer


def _describe(call: Call) -> str:
    """Who asked for what, for the log; the query may hold a token."""
    path = codec.excerpt(call.request.raw_path.partition("?")[0])
    return f"{call.actor or 'somebody'} asked {call.request.method} {path}"
