"""Authorize a join. The routes are open to the general authorizer, because no ordinary rule may imply a join."""

import time
from collections.abc import Callable
from typing import Protocol, cast

from discovery.api.auth import Authorizer, request_token
from discovery.api.join.authority import OWN_CERTIFICATES, Authority
from discovery.api.request.context import CLIENT, Call
from discovery.api.request.token_access import TokenAccess
from discovery.api.schema import views
from discovery.base.access import join_token
from discovery.base.access.join_token import Role
from discovery.base.credentials import tokens
from discovery.base.errors import Conflict, Forbidden, Unauthorized


class JoinApp(Protocol):
    """The part of :class:`discovery.api.app.App` that joins need."""

    authority: Authority | None
    authorizer: Authorizer | None
    anonymous: str
    link: object
    failed_s: Callable[[str], float]


def app_of(call: Call) -> JoinApp:
    """Return the application that received a request."""
    return cast(JoinApp, call.app)


def require_authority(call: Call) -> Authority:
    """Return the CA if hosts can join through this connection. Raises Forbidden, Conflict."""
    app = app_of(call)
    if app.link is not None or CLIENT in call.request.headers:
        raise Forbidden("hosts cannot join through an edge: use the address of a node")
    if not call.request.secure:
        raise Forbidden(
            "hosts cannot join over plain HTTP. Create the cluster with `discovery init`, or add a node with "
            "`discovery members add`"
        )
    if app.authority is None:
        raise Conflict(f"hosts cannot join: this node does not have the CA key (tls.ca_key). {OWN_CERTIFICATES}")
    if app.authorizer is None:
        raise Conflict(
            "hosts cannot join while anyone may create a join token: set http.anonymous to none or read-services"
        )
    return app.authority


async def authorize(call: Call, role: Role) -> Authority:
    """Check the connection and the token against the current state, and set ``call.access``.

    Raises:
        Unauthorized, Forbidden: the token is invalid, or is not for this role.
        Conflict: hosts cannot join this cluster.
        Unavailable: there is no quorum, so the token may have been revoked.
    """
    authority, authorizer = require_authority(call), app_of(call).authorizer
    assert authorizer is not None
    try:
        access = call.access = await authorizer.authenticate(request_token(call))
        if not isinstance(access, TokenAccess):
            raise Unauthorized("no token")
        _check_role(access, role)
        await call.registry.barrier()
        authorizer.recheck(access)
    except Unauthorized:
        raise Unauthorized(f"{_refusal(call)}; create a new one with `discovery tokens join` on a node") from None
    return authority


def _check_role(access: TokenAccess, role: Role) -> None:
    roles = join_token.roles(access.token.rules)
    if role not in roles:
        what = f"admits only {''.join(roles)}s, not {role}s" if roles else "is not a join token"
        command = "discovery tokens join --edge" if role == "edge" else "discovery tokens join"
        raise Forbidden(f"the token {access.name} {what}; create one with `{command}` on a node")


def _refusal(call: Call) -> str:
    """Say why a token is invalid. This reveals whether a name exists only for join tokens, whose names are random."""
    text = request_token(call)
    if not text:
        return "a join token is required"
    name, _, secret = text.partition(".")
    token = call.store.token(name)
    if token is not None and tokens.matches(token, secret) and 0 < token.expires_ms <= time.time() * 1000:
        return f"the join token expired at {views.timestamp(token.expires_ms)}"
    if token is not None and join_token.is_join_token(token.rules):
        return "the join token is wrong: its secret does not match"
    return "the join token was revoked, or was removed after it expired"
