"""Handlers for tokens: create, list, change, rotate, extend and revoke. Only one response has each secret."""

import contextlib
from collections.abc import Callable, Mapping
from typing import Any, Final

from aiohttp import web
from msgspec import UNSET
from msgspec.structs import asdict, replace

from discovery.api.handlers import topics
from discovery.api.request.context import IDEMPOTENCY_KEY, Call
from discovery.api.request.facts import Fact
from discovery.api.request.pagination import PAGE_QUERY, names_after, page_of, take_page
from discovery.api.request.router import Endpoint, Route, for_operators
from discovery.api.schema import codec, views
from discovery.api.schema.requests import LABEL
from discovery.api.schema.responses.tokens import NewToken, OldSecretView, RevokedToken, RotatedToken, Tokens, TokenView
from discovery.api.schema.types import DURATION, TEXT, Body, Field, Kind, described, list_of, nullable
from discovery.base import limits
from discovery.base.access import acl, host_tokens, join_token, stored_rules, token_lifecycle
from discovery.base.command import DropToken, PutToken, ReplaceToken, Written
from discovery.base.credentials import tokens
from discovery.base.errors import Conflict, InvalidInput, NotApplied, NotFound, PreconditionFailed
from discovery.base.model import Token
from discovery.base.reserved_keys import catalog_names
from discovery.base.validation import token_rules
from discovery.cluster.catalog import away_hosts
from discovery.cluster.registry.clocks import cluster_time

ATTEMPTS_MAX: Final = 8
OVERLAP_MS_DEFAULT: Final = 3_600_000


def _rule(field: str, value: object) -> str:
    text = codec.text(field, value)
    rule = catalog_names.mapped_rule(text)
    if acl.parse_rule(rule) is None:
        codec.reject(field, acl.RULE_SYNTAX, text)
    return rule


def _secret(field: str, value: object) -> str:
    if not isinstance(value, str) or not tokens.IMPORTED_SECRET.fullmatch(value):
        size = f"{limits.TOKEN_SECRET_CHARS_MIN}..{limits.TOKEN_SECRET_CHARS_MAX}"
        codec.reject(field, f"must be {size} letters, digits or -_~+/=, such as a UUID")  # never echo a secret
    return value


def _name_as_given(field: str, value: object) -> object:
    """Validate a name but keep its case, so that a secret in its place can be recognized."""
    LABEL.read(field, value)
    return value


RULE: Final = described(Kind(_rule, {"type": "string"}), "A permission, optionally followed by its scope")
_ALLOW: Final = Field(
    list_of(RULE, limits.TOKEN_RULES_MAX),
    "Rules such as read:*, register:default/web, operate:default, read:key:config/* or operate:alias:*.example",
    required=True,
)
CREATE: Final = Body(
    {
        "name": Field(replace(LABEL, read=_name_as_given), "The token's name, which is also its prefix", required=True),
        "allow": _ALLOW,
        "ttl": Field(nullable(DURATION), "Time until the token expires; null means never"),
        "secret": Field(
            Kind(_secret, {"type": "string", "pattern": f"^{tokens.IMPORTED_SECRET.pattern}$"}),
            "An existing secret to import, such as that of a Consul token. Clients send it unchanged",
        ),
    }
)
RULES: Final = Body({"allow": _ALLOW})
ROTATE: Final = Body(
    {
        "overlap": Field(nullable(DURATION), "How long the old secrets still work; 1h by default, null until retired"),
        "ttl": Field(nullable(DURATION), "Time until the token expires; by default as long as before, null for never"),
    }
)
REVOKE: Final = Body({"token": Field(TEXT, "The value or the name of the token", required=True)})
RETIRE: Final = Body({"overlap": Field(DURATION, "The longest time that the old secrets still work", required=True)})
EXTEND: Final = Body(
    {
        "ttl": Field(nullable(DURATION), "The shortest time until the token expires; null means never"),
        "overlap": Field(DURATION, "How long the old secrets still work"),
    }
)


def _now_ms(call: Call) -> int:
    return round(cluster_time(call.registry) * 1000)


def _read(call: Call, body: Body) -> Mapping[str, Any]:
    """Read a body, and check the range of its durations. Raises InvalidInput."""
    fields = body.read(call.body or b"{}")
    ttl_ms, overlap_ms = fields.get("ttl"), fields.get("overlap")
    if ttl_ms is not None and not limits.LEASE_TTL_MS_MIN <= ttl_ms <= limits.TOKEN_TTL_MS_MAX:
        codec.reject("ttl", "must be 1s..876000h (100 years), or null for no expiry", codec.seconds(ttl_ms))
    if overlap_ms is not None and not 0 <= overlap_ms <= limits.TOKEN_TTL_MS_MAX:
        codec.reject("overlap", "must be 0s..876000h (100 years)", codec.seconds(overlap_ms))
    return fields


def _reject_idempotency_key(call: Call) -> None:
    if call.has_idempotency_key:
        codec.reject(IDEMPOTENCY_KEY, "is not supported here, because a response with a secret is not stored", None)


async def create(call: Call) -> web.StreamResponse:
    """Create a token. Only this response contains its secret.

    An ``Idempotency-Key`` is rejected, because the secret of the first response is not stored.
    """
    _reject_idempotency_key(call)
    fields = _read(call, CREATE)
    if await _owner(call, fields["name"]):
        codec.reject("name", "must not be the secret of a token")
    now_ms = _now_ms(call)
    expires_ms = 0 if fields.get("ttl") is None else now_ms + fields["ttl"]
    text, token = tokens.generate(codec.ascii_lower(fields["name"]), _stored(fields["allow"]), expires_ms)
    _check(token)
    if "secret" in fields:
        text, token = fields["secret"], replace(token, digest=tokens.imported_digest(fields["secret"]))
        await _check_importable(call, token)
    token = replace(token, voucher_key=tokens.new_key())  # now, so that every backup of the token has the key
    token = replace(token, renewed_ms=expires_ms and now_ms)  # the leader dates its creation by its own clock
    result = await call.write(PutToken(token))
    body = NewToken(token=text, name=token.name, allow=_shown(token), expires=_expires(token))
    return await call.write_response(result, 201, body)


def _stored(allow: list[str]) -> tuple[str, ...]:
    """Return the stored form of the rules in a request. Raises InvalidInput."""
    stored = stored_rules.to_store(allow)
    if len(stored) > limits.TOKEN_RULES_MAX:
        codec.reject("allow", f"must have at most {limits.TOKEN_RULES_MAX} rules, and read counts twice")
    return stored


def _shown(token: Token) -> list[str]:
    return list(stored_rules.to_show(token.rules))


def _check(token: Token) -> None:
    """Raise InvalidInput if a client may not ask for a token with this name or these rules."""
    codec.reject_all(codec.field_error(error.field, error.rule, error.value) for error in token_rules.token(token))
    if token_rules.has_container_rule(token) and join_token.RULES["edge"] not in token.rules:
        rule = "can have a rule for containers only in a join token: use `discovery tokens join --edge --containers`"
        codec.reject("allow", rule)


async def _check_importable(call: Call, token: Token) -> None:
    """Raise Conflict if revoking this token would leave its secret valid."""
    await call.registry.wait_for_tokens()
    for other in token_lifecycle.secrets_of(call.store.tokens()):
        if other.digest == token.digest and not token_lifecycle.is_expired(other, _now_ms(call)):
            name = token_lifecycle.name_of(other.name)
            raise Conflict(f"this secret is already imported as the token {name}; revoke that first")


async def rotate(call: Call) -> web.StreamResponse:
    """Give a token a new secret, which only this response contains. The old secrets work during the overlap."""
    _reject_idempotency_key(call)
    fields, secret = _read(call, ROTATE), tokens.new_secret()
    overlap_ms = fields.get("overlap", OVERLAP_MS_DEFAULT)

    def rotated(token: Token, now_ms: int) -> Token:
        if token_lifecycle.is_for_joining(token):
            raise Conflict(f"{token.name} is a join token: revoke it, and create another with `discovery tokens join`")
        ttl_ms = fields.get("ttl", token_lifecycle.lifetime_ms(token))
        token = token_lifecycle.rotate(token, tokens.digest(secret), ttl_ms, now_ms)
        return token if overlap_ms is None else token_lifecycle.retire(token, overlap_ms, now_ms)

    token, result = await change(call, _name(call), rotated)
    text = f"{token_lifecycle.prefix(token.name, token.serial)}.{secret}"
    view = _token_view(call, token)
    body = RotatedToken(token=text, **asdict(view), is_own=call.access.name == token.name)
    return await call.write_response(result, 200, body)


async def retire(call: Call) -> web.StreamResponse:
    """End the old secrets of a token within an overlap. Send this once the new secret is stored."""
    overlap_ms = _read(call, RETIRE)["overlap"]
    token, result = await change(call, _name(call), lambda old, now_ms: token_lifecycle.retire(old, overlap_ms, now_ms))
    return await call.write_response(result, 200, _token_view(call, token))


async def extend(call: Call) -> web.StreamResponse:
    """Postpone the expiry of a token, or change the overlap of its old secrets."""
    if not (fields := _read(call, EXTEND)):
        codec.reject("body", "must have ttl or overlap")

    def extended(token: Token, now_ms: int) -> Token:
        if "ttl" in fields:
            token = token_lifecycle.extend(token, fields["ttl"], now_ms)
        return token_lifecycle.set_overlap(token, fields["overlap"], now_ms) if "overlap" in fields else token

    token, result = await change(call, _name(call), extended)
    return await call.write_response(result, 200, _token_view(call, token))


async def rules(call: Call) -> web.StreamResponse:
    """Replace the rules of a token. Its secret stays valid."""
    stored = _stored(_read(call, RULES)["allow"])

    def with_rules(token: Token, now_ms: int) -> Token:
        if join_token.is_join_token(token.rules) or host_tokens.is_host_token(token.name, token.rules):
            raise Conflict(f"{token.name} is the token of a host or of a join, so its rules are fixed: create another")
        changed = replace(token, rules=stored)
        _check(changed)
        return changed

    token, result = await change(call, _name(call), with_rules)
    return await call.write_response(result, 200, _token_view(call, token))


async def change(call: Call, name: str, changed: Callable[[Token, int], Token]) -> tuple[Token, Written]:
    """Replace a token with a function of it and the time, and return the result. Raises RegistryError."""
    for _ in range(ATTEMPTS_MAX):
        await call.registry.barrier()
        if (old := call.store.token(name)) is None:
            raise _not_found(name)
        if token_lifecycle.login_issuer(name):
            raise Conflict(f"{name} is from a login, so its issuer sets its lifetime and it can only be revoked")
        new = changed(old, _now_ms(call))
        try:  # without the idempotency key, because a stored result would outlive a failed attempt
            result = await call.registry.write(ReplaceToken(old, new), actor=call.actor)
        except PreconditionFailed:
            continue
        assert isinstance(result, Written)
        return new, result
    raise NotApplied(f"cannot change the token {name} because of concurrent changes; try again")


def _name(call: Call) -> str:
    """Return the name in the path. If that is a whole token, the error does not repeat its secret."""
    text = call.parameters["name"]
    if token_lifecycle.name_of(text) != text:
        codec.reject("name", "must be the name of a token, which is the text before its first ~ or dot")
    return codec.ascii_lower(text)


def _not_found(name: str) -> NotFound:
    if token_lifecycle.may_be_secret(name):
        return NotFound("no token has this name or value; see `discovery tokens list`")
    return NotFound(f"no token {codec.excerpt(name)}; see `discovery tokens list`")


async def _owner(call: Call, text: str) -> str:
    """Return the name of the token that has a value, which may be a join or login token, or an empty string."""
    if not token_lifecycle.may_be_secret(text):
        return ""
    await call.registry.barrier()
    with contextlib.suppress(InvalidInput):
        text = join_token.decode(text).secret
    secret = call.app.tokens.verify(text)
    return "" if secret is None else token_lifecycle.name_of(secret.name)


async def _revoke(call: Call, text: str) -> tuple[str, Written]:
    """Revoke the token with a name or a value, and return its name. Raises NotFound."""
    name = await _owner(call, text) or codec.ascii_lower(text)
    if token_lifecycle.may_be_secret(name) and call.store.token(name) is None:
        name = ""  # keep it out of the Raft log, but let a repeated request find its stored result
    result = await call.write(DropToken(name))
    if not result.deleted:
        raise _not_found(codec.ascii_lower(text))
    return name, result


async def revoke(call: Call) -> web.StreamResponse:
    """Revoke a token. Each node rejects it as soon as it has applied the change."""
    _, result = await _revoke(call, call.parameters["name"])
    return await call.write_response(result, 204)


async def revoke_value(call: Call) -> web.StreamResponse:
    """Revoke a token by its value, without putting that into a URL."""
    name, result = await _revoke(call, REVOKE.read(call.body)["token"].strip())
    body = RevokedToken(name=name or None)
    return await call.write_response(result, 200, body)


async def list_tokens(call: Call) -> web.StreamResponse:
    """List tokens, without their secrets."""
    store, now_ms = call.store, _now_ms(call)
    page = page_of(call)
    by_name = {  # the token of a login is meant to expire, and the next new token removes it
        token.name: token
        for token in store.tokens()
        if not (token_lifecycle.is_expired(token, now_ms) and token_lifecycle.login_issuer(token.name))
    }
    names, next_after = await take_page(names_after(list(by_name), page.after), page.limit, str)
    deadlines_ms = away_hosts.token_deadlines_ms(store)
    items = [_token_view(call, by_name[name], deadlines_ms.get(name)) for name in names]
    body = Tokens(items, store.revision, next_after or UNSET)
    return call.read_response(body, store.revision, store.revision)


def _token_view(call: Call, token: Token, deadline_ms: int | None = None) -> TokenView:
    """Describe a token. That of an edge that is away ends at ``deadline_ms``, unless the edge returns."""
    now_ms = _now_ms(call)
    old_secrets = [
        OldSecretView(
            expires=views.timestamp(token_lifecycle.overlap_end_ms(token, old) or None),
            last_used=views.timestamp(call.app.tokens.last_use_ms(old.digest, now_ms)),
        )
        for old in token_lifecycle.old_secrets(token, now_ms)
    ]
    return TokenView(
        name=token.name,
        allow=_shown(token),
        created=views.timestamp(token.created_ms),
        creator=token.creator or None,
        expires=_expires(token) or views.timestamp(deadline_ms),
        state=token_lifecycle.state(token, now_ms),
        old_secrets=old_secrets,
        should_narrow=bool(stored_rules.added_by_upgrade(token.rules)),
    )


def _expires(token: Token) -> str | None:
    return views.timestamp(token.expires_ms) if token.expires_ms else None


def _post(handler: Callable[[Call], object], body: Body, response: type) -> Endpoint:
    facts = [Fact.CHANGES_TOKENS]
    return for_operators(handler, body=body, responses={200: response}, facts=facts)


def _action(handler: Callable[[Call], object], body: Body, response: type) -> Route:
    action = handler.__name__
    endpoint = _post(handler, body, response)
    return Route.of(f"token_{action}", f"/api/v1/tokens/{{name}}/{action}", POST=endpoint)


ROUTES: Final = (
    Route.of(
        "tokens",
        "/api/v1/tokens",
        GET=for_operators(
            list_tokens,
            PAGE_QUERY,
            topic=topics.anything,
            responses={200: Tokens},
        ),
        POST=for_operators(
            create,
            body=CREATE,
            responses={201: NewToken},
            facts=[Fact.CHANGES_TOKENS],
        ),
    ),
    Route.of(
        "token",
        "/api/v1/tokens/{name}",
        DELETE=for_operators(revoke, responses={204: None}, facts=[Fact.CHANGES_TOKENS]),
    ),
    Route.of("revocations", "/api/v1/revocations", POST=_post(revoke_value, REVOKE, RevokedToken)),
    _action(rotate, ROTATE, RotatedToken),
    _action(retire, RETIRE, TokenView),
    _action(extend, EXTEND, TokenView),
    _action(rules, RULES, TokenView),
)
