"""Handlers for tokens: create, list and revoke. A secret appears only in the response that creates it."""

from __future__ import annotations

import time
from typing import Final

from aiohttp import web
from msgspec.structs import replace

from discovery import limits
from discovery.api.handlers import topics
from discovery.api.request.context import IDEMPOTENCY_KEY, Call
from discovery.api.request.pagination import PAGE_QUERY, names_after, page_of, take_page
from discovery.api.request.router import Endpoint, Route
from discovery.api.schema import codec, views
from discovery.api.schema.requests import LABEL
from discovery.api.schema.responses import NewToken, Tokens, TokenView
from discovery.api.schema.types import DURATION, Body, Field, Kind, described, list_of, nullable
from discovery.command import DropToken, PutToken
from discovery.core import acl, feature_levels, validation
from discovery.errors import Conflict, NotFound
from discovery.lease.leadership import require_level
from discovery.model import Token
from discovery.security import tokens


def _rule(field: str, value: object) -> str:
    text = codec.text(field, value)
    if acl.parse_rule(text) is None:
        codec.reject(field, acl.RULE_SYNTAX, text)
    return text


def _secret(field: str, value: object) -> str:
    if not isinstance(value, str) or not tokens.IMPORTED_SECRET.fullmatch(value):
        size = f"{limits.TOKEN_SECRET_CHARS_MIN}..{limits.TOKEN_SECRET_CHARS_MAX}"
        codec.reject(field, f"must be {size} letters, digits or -_~+/=, such as a UUID")  # never echo a secret
    return value


RULE: Final = described(Kind(_rule, {"type": "string"}), "A permission, optionally followed by its scope")
CREATE: Final = Body(
    {
        "name": Field(LABEL, "The token's name, which is also its prefix", required=True),
        "allow": Field(
            list_of(RULE, limits.TOKEN_RULES_MAX),
            "Rules such as read, register:default/web, operate:default, read:key:config/* or operate:alias:*.example",
            required=True,
        ),
        "ttl": Field(nullable(DURATION), "Time until the token expires; null means never"),
        "secret": Field(
            Kind(_secret, {"type": "string", "pattern": f"^{tokens.IMPORTED_SECRET.pattern}$"}),
            "An existing secret to import, such as that of a Consul token. Clients send it unchanged",
        ),
    }
)


async def create(call: Call) -> web.StreamResponse:
    """Create a token. Only this response contains its secret.

    An ``Idempotency-Key`` is rejected, because the secret of the first response is not stored.
    """
    if call.has_idempotency_key:
        codec.reject(IDEMPOTENCY_KEY, "is not supported here, because a response with a secret is not stored", None)
    fields = CREATE.read(call.body)
    ttl_ms = fields.get("ttl")
    if ttl_ms is not None and not limits.LEASE_TTL_MS_MIN <= ttl_ms <= limits.TOKEN_TTL_MS_MAX:
        codec.reject("ttl", "must be 1s..876000h (100 years), or null for no expiry", codec.seconds(ttl_ms))
    expires_ms = 0 if ttl_ms is None else round(time.time() * 1000) + ttl_ms
    text, token = tokens.generate(fields["name"], tuple(fields["allow"]), expires_ms)
    codec.reject_all(codec.field_error(error.field, error.rule, error.value) for error in validation.token(token))
    if "secret" in fields:
        text, token = fields["secret"], replace(token, digest=tokens.imported_digest(fields["secret"]))
        await _check_importable(call, token)
    result = await call.write(PutToken(token))
    body: NewToken = {"token": text, "name": token.name, "allow": list(token.rules), "expires": _expires(token)}
    return await call.write_response(result, 201, body)


async def _check_importable(call: Call, token: Token) -> None:
    """Raise Conflict if a node would not accept the secret, or if revoking this token would leave it valid."""
    require_level(call.registry.status(), feature_levels.SITES)
    await call.registry.tokens()
    now_ms = time.time() * 1000
    for other in call.store.tokens():
        if other.digest == token.digest and not 0 < other.expires_ms <= now_ms:
            raise Conflict(f"this secret is already imported as the token {other.name}; revoke that first")


async def revoke(call: Call) -> web.StreamResponse:
    """Revoke a token. Each node rejects it as soon as it has applied the change."""
    name = codec.ascii_lower(call.parameters["name"])
    result = await call.write(DropToken(name))
    if not result.deleted:
        raise NotFound(f"no token {codec.excerpt(name)}; see `discovery tokens list`")
    return await call.write_response(result, 204)


async def list_tokens(call: Call) -> web.StreamResponse:
    """List tokens, without their secrets."""
    store = call.store
    page = page_of(call)
    by_name = {token.name: token for token in store.tokens()}
    names, next_after = await take_page(names_after(list(by_name), page.after), page.limit, str)
    items = [_token_view(by_name[name]) for name in names]
    return call.read_response(views.page("tokens", items, next_after, store.revision), store.revision, store.revision)


def _token_view(token: Token) -> TokenView:
    created = views.timestamp(token.created_ms)
    return {"name": token.name, "allow": list(token.rules), "created": created, "expires": _expires(token)}


def _expires(token: Token) -> str | None:
    return views.timestamp(token.expires_ms) if token.expires_ms else None


ROUTES: Final = (
    Route(
        "tokens",
        "/api/v1/tokens",
        {
            "GET": Endpoint(
                list_tokens,
                "read",
                PAGE_QUERY,
                topic=topics.anything,
                responses={200: Tokens},
                permission="operate",
                scope="all",
            ),
            "POST": Endpoint(
                create,
                "write",
                body_max=limits.HTTP_BODY_BYTES_MAX,
                body=CREATE,
                responses={201: NewToken},
                permission="operate",
                scope="all",
            ),
        },
    ),
    Route(
        "token",
        "/api/v1/tokens/{name}",
        {"DELETE": Endpoint(revoke, "write", responses={204: None}, permission="operate", scope="all")},
    ),
)
