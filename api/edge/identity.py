"""Build the headers of a forwarded request: the client's own, and those that describe the client to the node.

The edge's token and certificate never add to a client's permissions. The token travels in a header of its own, which
only vouches for the description. The node also learns what the edge permits without a token, and grants no more.
"""

import secrets
from collections.abc import Callable
from typing import Final

from aiohttp import hdrs

from discovery.api import caller as callers
from discovery.api.auth import Authorizer, request_token
from discovery.api.caller import AGENT, AGENT_TOKEN, ANONYMOUS, HOPS
from discovery.api.http.problem import BadRequest
from discovery.api.http.proxies import HIDDEN, NAMED, PROXY
from discovery.api.request.context import (
    AGENT_HELD,
    AGENT_LOCK,
    AGENT_RENEWAL,
    AGENT_WAIT_MS,
    CLIENT,
    IDEMPOTENCY_KEY,
    LEVEL,
    Call,
)
from discovery.api.request.senders import NEW_PROCESS
from discovery.base import feature_levels
from discovery.base.access import acl
from discovery.base.credentials import tokens
from discovery.base.errors import NotApplied
from discovery.base.model import Token, is_host_name

HOPS_MAX: Final = 8
_CONSUL_PREFIX: Final = "x-consul-"
_CONSUL_TOKEN: Final = "x-consul-token"  # noqa: S105 -- the name of a header
_PASSED_ON: Final = frozenset(
    name.lower()
    for name in (
        hdrs.ACCEPT,
        hdrs.ACCEPT_ENCODING,
        hdrs.AUTHORIZATION,
        hdrs.CONTENT_TYPE,
        hdrs.IF_MATCH,
        hdrs.IF_NONE_MATCH,
        IDEMPOTENCY_KEY,
        NEW_PROCESS,
        hdrs.LAST_EVENT_ID,
        hdrs.X_FORWARDED_FOR,
        AGENT_LOCK,
        AGENT_HELD,
        AGENT_RENEWAL,
        AGENT_WAIT_MS,
    )
)
_AUTHORIZATION: Final = hdrs.AUTHORIZATION.lower()


class Identity:
    """The credentials of an edge and its policy for requests without a token.

    Args:
        token: returns the edge's own token, or an empty string.
        local_token: the token in the edge's data directory, which no node knows.
    """

    def __init__(
        self, anonymous: str, authorizer: Authorizer | None, token: Callable[[], str], local_token: Token | None
    ) -> None:
        self._anonymous: Final = anonymous
        self._authorizer: Final = authorizer
        self._token: Final = token
        self._local_token: Final = local_token
        self._hop: Final = secrets.token_hex(4)  # edges that are not agents may share a name

    @property
    def has_policy(self) -> bool:
        """Whether the edge restricts requests without a token on its own, rather than leaving that to the nodes."""
        return self._anonymous not in (acl.INHERIT, "operate")

    @property
    def inherits_policy(self) -> bool:
        """Whether the nodes decide what a request without a token may do."""
        return self._anonymous == acl.INHERIT

    def client_headers(self, call: Call) -> dict[str, str]:
        """Return those of the client's headers that matter to a node, with names in lower case. Raises BadRequest.

        The holder of the edge's local token may do everything here, and gets the permissions of the edge's own token.
        """
        headers: dict[str, str] = {}
        for name, value in call.request.headers.items():
            lower = name.lower()
            if lower in _PASSED_ON or lower.startswith(_CONSUL_PREFIX):
                headers.setdefault(lower, _checked(name, value))
        if self.has_local_token(call):
            headers.pop(_CONSUL_TOKEN, None)
            headers.pop(_AUTHORIZATION, None)
            if token := self._token():
                headers[_AUTHORIZATION] = f"Bearer {token}"
        return headers

    def has_local_token(self, call: Call) -> bool:
        """Return whether the request has the token in the edge's data directory."""
        name, _, secret = request_token(call).partition(".")
        local = self._local_token
        return local is not None and name == local.name and tokens.matches(local, secret)

    def limits(self, call: Call) -> dict[str, str]:
        """Return the header that caps anonymous permissions: the strictest of this edge and the ones before it."""
        own = [self._anonymous] if self.has_policy and not self.has_local_token(call) else []
        earlier = [call.request.headers.get(ANONYMOUS, "")] if is_relayed(call) else []
        policies = [policy for policy in own + earlier if policy in acl.ANONYMOUS]
        return {ANONYMOUS: min(policies, key=acl.anonymous_rank)} if policies else {}

    def own_description(self, address: str, place: str, agent: str = "") -> dict[str, str]:
        """Return the headers that describe a client of this edge."""
        headers = {CLIENT: f"{address} {place}", HOPS: self._hop, AGENT: agent, AGENT_TOKEN: self._token()}
        headers[LEVEL] = str(feature_levels.LEVEL)
        return {name: value for name, value in headers.items() if value}

    async def description(self, call: Call, *, is_agent: bool) -> dict[str, str]:
        """Return the headers that describe the client. Raises BadRequest, Forbidden, NotApplied."""
        if is_relayed(call):
            return await self._relayed_description(call)
        caller = call.caller
        if is_agent:
            headers = self.own_description(caller.address, caller.place, caller.agent)
        else:
            headers = self.own_description(caller.address if is_host_name(caller.origin) else caller.origin, "remote")
        if call.route == "feed":  # its content depends on the release of the edge that reads it
            headers[LEVEL] = _checked(LEVEL, call.request.headers[LEVEL])
        if caller.is_proxied:
            headers[PROXY] = caller.proxy_fault or NAMED
        return headers

    async def _relayed_description(self, call: Call) -> dict[str, str]:
        """Pass on the description from an edge that follows this one, with that edge's token for the node to check."""
        received = call.request.headers
        hops = _checked(HOPS, received[HOPS]).split(",")
        if self._hop in hops or len(hops) >= HOPS_MAX:
            raise NotApplied(f"the request went in a circle or through {HOPS_MAX} edges; check their --follow options")
        names: list[str] = [name for name in (CLIENT, AGENT, AGENT_TOKEN, LEVEL, PROXY) if name in received]
        headers = {name: _checked(name, received[name]) for name in names}
        if self.has_policy and not await callers.is_from_edge(call, self._authorizer):
            if AGENT in received:
                raise callers.missing_permission()
            headers = {CLIENT: f"{callers.peer_address(call.request)} remote"}
            if PROXY in received:
                headers[PROXY] = HIDDEN
        return {**headers, HOPS: ",".join([*hops, self._hop])}


def is_relayed(call: Call) -> bool:
    """Return whether the request comes from another edge. The forwarding headers of any other client are dropped."""
    return HOPS in call.request.headers and CLIENT in call.request.headers


def _checked(name: str, value: str) -> str:
    if not value.replace("\t", " ").isprintable():
        raise BadRequest(f"the header {name} must be printable UTF-8")
    return value
