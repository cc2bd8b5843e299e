"""Tokens: made, listed, revoked. Their secret is in one answer and nowhere else."""

from __future__ import annotations

import time
from typing import Final

from aiohttp import web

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
from discovery.core import acl, validation
from discovery.errors import NotFound
from discovery.model import Token
from discovery.security import tokens


def _rule(field: str, value: object) -> str:
    text = codec.text(field, value)
    if acl.parse_rule(text) is None:
        codec.reject(field, acl.RULE_SYNTAX, text)
    return text


RULE: Final = described(Kind(_rule, {"type": "string"}), "a right, and where it holds")
CREATE: Final = Body(
    {
        "name": Field(LABEL, "what it is called; the token begins with it", required=True),
        "allow": Field(
            list_of(RULE, limits.TOKEN_RULES_MAX),
            "such as read, register:default/web, operate:default or read:key:config/*",
            required=True,
        ),
        "ttl": Field(nullable(DURATION), "after which it is worth nothing; null: never"),
    }
)


async def create(call: Call) -> web.StreamResponse:
    """``POST /api/v1/tokens``: the answer has the token, this once.

    To repeat it is refused: nobody keeps the secret that the first answer had.
    """
    if call.has_idempotency_key:
        codec.reject(IDEMPOTENCY_KEY, "must not be given: an answer with a secret is not kept", None)
    fields = CREATE.read(call.body)
    ttl_ms = fields.get("ttl")
    if ttl_ms is not None and not limits.LEASE_TTL_MS_MIN <= ttl_ms <= limits.TOKEN_TTL_MS_MAX:
        codec.reject("ttl", "must be 1s..876000h, 100 years; null: for ever", codec.seconds(ttl_ms))
    expires_ms = 0 if ttl_ms is None else round(time.time() * 1000) + ttl_ms
    text, token = tokens.generate(fields["name"], tuple(fields["allow"]), expires_ms)
    codec.reject_all(codec.field_error(one.field, one.rule, one.value) for one in validation.token(token))
    result = await call.write(PutToken(token))
    shown: NewToken = {"token": text, "name": token.name, "allow": list(token.rules), "expires": _expires(token)}
    return await call.write_response(result, 201, shown)


async def revoke(call: Call) -> web.StreamResponse:
    """``DELETE /api/v1/tokens/{name}``: worth nothing from now on, on every node that hears of it."""
    name = codec.ascii_lower(call.parameters["name"])
    result = await call.write(DropToken(name))
    if not result.deleted:
        raise NotFound(f"no token {codec.excerpt(name)}: `discovery tokens list` shows those there are")
    return await call.write_response(result, 204)


async def list_tokens(call: Call) -> web.StreamResponse:
    """``GET /api/v1/tokens``: all of them, without their secrets."""
    store = call.store
    page = page_of(call)
    known = {one.name: one for one in store.tokens()}
    names, following = await take_page(names_after(list(known), page.after), page.limit, str)
    shown = [_token_view(known[name]) for name in names]
    return call.read_response(views.page("tokens", shown, following, store.revision), store.revision, store.revision)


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
