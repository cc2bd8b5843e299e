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
from discovery.api.consul.protocol.request import Ask, Refusal
from discovery.api.handlers import kv
from discovery.api.http.problem import BadRequest
from discovery.api.request.context import Call, Registry, refusal
from discovery.api.request.router import Endpoint, Over, Route
from discovery.api.schema import codec
from discovery.core import acl
from discovery.core.acl import EVERYTHING, Access, What
from discovery.errors import RegistryError, Unauthorized, Unavailable
from discovery.model import Token
from discovery.security import tokens

log: Final = logging.getLogger("discovery.audit")
REFUSED_LINES_MAX: Final = 20  # in the log
REFUSED_EVERY_S: Final = 10.0
LOOK_EVERY_S: Final = 2.0  # whether those who watch still may
CATCH_UP_EVERY_S: Final = 0.05  # whatever strangers show
BELOW: Final = "/v1/"
_CONSUL: Final = istr("X-Consul-Token")


def _path(call: Call) -> Sequence[What]:
    given = call.parameters
    if "key" in given:
        return [What(key=codec.percent_decode("key", given["key"]), prefix=kv.is_prefix(call))]
    return [What(codec.lowered(given["namespace"]), codec.lowered(given["service"]))]


def _query(call: Call) -> Sequence[What]:
    prefix, namespace, service = call.option("key_prefix"), call.option("namespace"), call.option("service")
    if prefix is not None:
        return [What(key=prefix, prefix=True)]
    if namespace is None:
        return [EVERYTHING]
    return [What(codec.lowered(namespace), None if service is None else codec.lowered(service))]


def _asked(call: Call) -> Ask:
    try:
        return Ask(call)
    except Refusal as refused:
        raise BadRequest(refused.text) from None


def _consul_key(call: Call) -> Sequence[What]:
    """Trees are kept in one place or two, see :func:`discovery.api.consul.protocol.names.kv_prefixes`."""
    key, ask = codec.percent_decode("key", call.parameters["key"]), _asked(call)
    if ask.given("recurse") or ask.given("keys"):
        return [What(key=one, prefix=True) for one in names.kv_prefixes(key)]
    return [What(key=names.kv_key(key))]


_OVER: Final[Mapping[Over, Callable[[Call], Sequence[What]]]] = {
    "path": _path,
    "query": _query,
    "all": lambda _: [EVERYTHING],
    "default": lambda _: [What(names.NAMESPACE)],
    "consul key": _consul_key,
    "consul keys": lambda _: [What(key=names.KV, prefix=True)],
}


class Holder(Access):
    """What the holder of a token may do: what its rules say, and what ``anybody`` may who shows none."""

    __slots__ = ("token",)

    def __init__(self, token: Token, anybody: Access) -> None:
        super().__init__((*anybody.rules, *filter(None, map(acl.rule, token.rules))), token.name)
        self.token: Final = token


class Gate:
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
        self._known: Final[dict[str, Holder]] = {}
        self._watching: Final[dict[object, tuple[Access, Callable[[], object]]]] = {}
        self._looker: asyncio.TimerHandle | None = None
        self._next: asyncio.Task[bool] | None = None
        self._caught_up_at = float("-inf")
        self._refused = self._told = 0
        self._told_at = 0.0

    async def admit(self, call: Call, endpoint: Endpoint) -> None:
        """Pass, and note on the call what who asks may do. Raises Unauthorized, Forbidden."""
        if endpoint.right == "open":
            return
        text = _shown(call)
        access = call.access = await self.access(text)
        if endpoint.over == "each":
            if not access.somewhere(endpoint.right):
                raise refusal(access, endpoint.right, "anything")
            return
        for what in _OVER[endpoint.over](call):
            call.need(endpoint.right, what)

    def tell(self, call: Call, error: RegistryError) -> None:
        """A line for who was refused; of a flood only some, and how many there were."""
        self._refused += 1
        now = self._wall()
        if not 0 <= now - self._told_at < REFUSED_EVERY_S:
            self._told_at, self._told = now, 0
        self._told += 1
        if self._told <= REFUSED_LINES_MAX:
            log.info("refused: %s, %d so far: %s", _asked_for(call), self._refused, error.detail)

    async def access(self, text: str) -> Access:
        """What a token allows, or who shows none. Raises Unauthorized: it is none, or no more; Unavailable."""
        if not text:
            return self._anonymous
        name, _, secret = text.partition(".")
        token = self._fitting(name, secret) or await self._made_elsewhere(name, secret)
        if self._expired(token):
            raise Unauthorized(f"this token, {name}, has expired: have another made by `discovery tokens create`")
        known = self._known.get(name)
        if known is None or known.token is not token:
            if len(self._known) > limits.TOKENS_MAX:
                self._known.clear()
            known = self._known[name] = Holder(token, self._anonymous)
        return known

    def check(self, access: Access) -> None:
        """Of who was let in a while ago. Raises Unauthorized: his token has expired since, or was revoked."""
        if isinstance(access, Holder) and not self._good(access.token):
            raise Unauthorized("this token has expired, or was revoked")

    def _good(self, token: Token) -> bool:
        return self._find(token.name) == token and not self._expired(token)

    def _expired(self, token: Token) -> bool:
        return bool(token.expires_ms) and token.expires_ms <= self._wall() * 1000

    @contextlib.contextmanager
    def watching(self, access: Access, end: Callable[[], object]) -> Iterator[None]:
        """Have ``end`` called as soon as the token is worth nothing, within the block."""
        if access is self._anonymous:
            yield
            return
        key = object()
        self._watching[key] = (access, end)
        self._look_later()
        try:
            yield
        finally:
            del self._watching[key]

    def _look_later(self) -> None:
        if self._looker is None:
            self._looker = asyncio.get_running_loop().call_later(LOOK_EVERY_S, self._look)

    def _look(self) -> None:
        self._looker = None
        for access, end in list(self._watching.values()):
            try:
                self.check(access)
            except Unauthorized:
                end()
        if self._watching:
            self._look_later()

    def _find(self, name: str) -> Token | None:
        return self._own if self._own is not None and name == self._own.name else self._registry.store.token(name)

    def _fitting(self, name: str, secret: str) -> Token | None:
        token = self._find(name)
        return token if tokens.fits(token or _NOBODY, secret) else None

    async def _made_elsewhere(self, name: str, secret: str) -> Token:
        """A token that another node may have made a moment ago, or made anew in place of one that is known here.

        A wrong secret and a wrong name take the same time, so that nobody learns which names there are.
        Raises Unauthorized, Unavailable: that cannot be known now.
        """
        if "@" not in name and not await self._caught_up():  # a node's own is made by nobody else
            raise Unavailable("this node knows no such token, and cannot learn now whether there is one: ask another")
        if (token := self._fitting(name, secret)) is None:
            raise Unauthorized("this token is not known here: it is wrong, or was revoked")
        return token

    async def _caught_up(self) -> bool:
        """Whether all is known now that was done before. All who ask meanwhile share one round of the leader."""
        if self._next is None:
            self._next = asyncio.get_running_loop().create_task(self._catch_up())
        return await asyncio.shield(self._next)

    async def _catch_up(self) -> bool:
        loop = asyncio.get_running_loop()
        await asyncio.sleep(max(0.0, self._caught_up_at + CATCH_UP_EVERY_S - loop.time()))
        self._next, self._caught_up_at = None, loop.time()  # who comes from now on asks for what was done since
        try:
            async with asyncio.timeout(limits.TOKEN_CATCH_UP_S_MAX):
                await self._registry.tokens()
        except (TimeoutError, RegistryError):
            return False
        return True


@runtime_checkable
class EdgeRegistry(Protocol):
    """The part of :class:`discovery.edge.replica.Replica` that an :class:`EdgeGate` needs."""

    token_required: bool


class EdgeGate(Gate):
    """A gate that checks tokens only while the edge's cluster refuses anonymous reads.

    An edge redirects every other request to a node, so reading is the only permission to inherit.
    """

    def __init__(self, registry: Registry, own: Token | None) -> None:
        super().__init__(registry, acl.of("none"), own)
        assert isinstance(registry, EdgeRegistry)
        self._edge: Final[EdgeRegistry] = registry

    async def admit(self, call: Call, endpoint: Endpoint) -> None:
        """Authorize the request if the cluster is closed. Raises Unauthorized, Forbidden."""
        if self._edge.token_required:
            await super().admit(call, endpoint)

    def check(self, access: Access) -> None:
        """Also reject a waiting request that was admitted before the cluster closed. Raises Unauthorized."""
        if access is acl.FULL and self._edge.token_required:
            raise Unauthorized("the cluster now requires a token: repeat the request with one")
        super().check(access)


def gate(registry: Registry, anonymous: str, own: Token | None) -> Gate | None:
    """Who judges, if anybody must: not where who shows no token may do everything."""
    if anonymous == acl.INHERIT:
        return EdgeGate(registry, own)
    return None if anonymous == "operate" else Gate(registry, acl.of(anonymous), own)


_NOBODY: Final = Token("", bytes(32), ())


def _shown(call: Call) -> str:
    """The token that a request shows; Consul's clients have three ways."""
    headers = call.request.headers
    if text := bearer(headers.get(hdrs.AUTHORIZATION, "")):
        return text
    if call.request.raw_path.startswith(BELOW):
        return headers.get(_CONSUL, "") or _asked(call).text("token")
    return ""


def bearer(authorization: str) -> str:
    """The token of an ``Authorization`` header, or nothing (RFC 6750 section 2.1)."""
    scheme, _, text = authorization.partition(" ")
    return text.strip() if scheme.lower() == "bearer" else ""


def audited(route: Route) -> Route:
    """The route, with a line in the log for each request that takes the right to operate: who did what, and its end."""
    if all(one.right != "operate" for one in route.methods.values()):
        return route
    methods = {
        method: structs.replace(one, handler=_audited(one.handler)) if one.right == "operate" else one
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
            log.info("operating: %s: %s", _asked_for(call), outcome)

    return answer


def _asked_for(call: Call) -> str:
    """Who asked for what, for the log; the query may hold a token."""
    path = codec.shown(call.request.raw_path.partition("?")[0])
    return f"{call.actor or 'somebody'} asked {call.request.method} {path}"
