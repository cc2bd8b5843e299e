"""Consul's login, logout and ``token/self``. An auth method is an issuer, and an accessor ID is a token's name."""

from typing import Final

from aiohttp import web

from discovery.api.auth import request_token
from discovery.api.consul_wire.request import ConsulRequest, Handler
from discovery.api.consul_wire.routes import route
from discovery.api.request.context import UNCACHED_WRITE
from discovery.api.request.facts import Fact
from discovery.api.request.router import Route
from discovery.api.schema import views
from discovery.base import limits
from discovery.base.access import stored_rules, token_lifecycle
from discovery.base.command import DropToken
from discovery.base.errors import Forbidden, Unauthorized
from discovery.base.model import Token
from discovery.cluster.catalog.fields import reject
from discovery.cluster.registry.clocks import cluster_time
from discovery.integrations.login import issuers
from discovery.integrations.login.exchange import Logins, act_as, app_of

_DISABLED: Final = "ACL support disabled"  # clients recognize a cluster without tokens by this text


def _respond(request: ConsulRequest, text: str, token: Token) -> web.Response:
    created_ms = token.created_ms or round(cluster_time(request.call.registry) * 1000)
    body = {
        "AccessorID": token_lifecycle.name_of(token.name),
        "SecretID": text,
        "Description": ", ".join(stored_rules.to_show(token.rules)),
        "Local": True,
        "AuthMethod": token_lifecycle.login_issuer(token.name),
        "CreateTime": views.timestamp(created_ms),
        "ExpirationTime": views.timestamp(token.expires_ms or None),
    }
    response = request.respond_json({name: value for name, value in body.items() if value})
    response.headers.update(UNCACHED_WRITE)
    return response


async def login(request: ConsulRequest) -> web.Response:
    """Handle ``POST /v1/acl/login``."""
    call, app = request.call, app_of(request.call)
    if app.authorizer is None and not issuers.find_all(call.store):
        reject(_DISABLED, 401)
    body = await request.body(limits.LOGIN_BYTES_MAX)
    method, jwt = body.get("authmethod"), body.get("bearertoken")
    if not isinstance(method, str) or not isinstance(jwt, str):
        reject("AuthMethod and BearerToken are required")
    try:
        return _respond(request, *await call.app.state(Logins).log_in(call, jwt, method=method.lower()))
    except (Unauthorized, Forbidden) as error:
        if app.authorizer is not None:
            app.authorizer.log_denial(call, error)
        raise


async def _own_token(request: ConsulRequest) -> Token:
    """Return the token of the request, also on a node that requires none."""
    call, authorizer = request.call, app_of(request.call).authorizer
    text = request_token(call)
    try:
        if authorizer is not None:
            await authorizer.authenticate(text)
    except Unauthorized as error:
        reject(f"ACL not found: {error.detail}", 403)
    if (token := call.app.tokens.verify(text)) is None:
        reject(*((_DISABLED, 401) if authorizer is None else ("ACL not found: the request has no token", 403)))
    return token


async def read_self(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/acl/token/self``."""
    response = _respond(request, request_token(request.call), await _own_token(request))
    response.headers.update(request.read_headers(request.call.store.revision or 1))
    return response


async def logout(request: ConsulRequest) -> web.Response:
    """Handle ``POST /v1/acl/logout``."""
    name = token_lifecycle.name_of((await _own_token(request)).name)
    if not (issuer := token_lifecycle.login_issuer(name)):
        reject("Permission denied: this token is not from a login; use `discovery tokens revoke`", 403)
    await request.call.registry.write(DropToken(name), actor=act_as(request.call, issuer))
    return request.respond_json(True)


def _route(path: str, method: str, handler: Handler, *facts: Fact) -> Route:
    return route(f"acl/{path}", "path", Fact.NEEDS_NODE, *facts, read="open", write="open", **{method: handler})


ROUTES: Final = (
    _route("login", "POST", login, Fact.CHANGES_TOKENS),
    _route("logout", "POST", logout, Fact.CHANGES_TOKENS),
    _route("token/self", "GET", read_self),
)
