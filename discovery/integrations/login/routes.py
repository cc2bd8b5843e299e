"""The route table, and the native handlers: the login, and the operator's list of issuers."""

import asyncio
import json
from typing import Final

import msgspec
from aiohttp import hdrs, web

from discovery.api.handlers import topics
from discovery.api.request.context import UNCACHED_WRITE, Call
from discovery.api.request.facts import Fact
from discovery.api.request.router import Endpoint, Route, for_operators
from discovery.api.schema import codec, views
from discovery.api.schema.requests import LABEL
from discovery.api.schema.types import DURATION, TEXT, Body, Field, Kind, list_of, nullable
from discovery.base import limits
from discovery.base.access import stored_rules
from discovery.base.command import Put
from discovery.base.errors import Conflict, NotFound
from discovery.base.reserved_keys.issuer_record import Issuer
from discovery.base.reserved_keys.issuer_rules import protects_nothing
from discovery.cluster.registry import audit
from discovery.cluster.registry.clocks import cluster_time
from discovery.integrations.login import consul, issuers, jwts, key_urls, rules
from discovery.integrations.login.exchange import Logins
from discovery.integrations.login.responses import Issuers, IssuerView, RemovedIssuer

TTL_MS_DEFAULT: Final = 3_600_000


def _unquoted(field: str, value: object) -> str:
    if not isinstance(value, str):
        codec.reject(field, "must be a string")  # never echo a secret
    return value


_SECRET: Final = Kind(_unquoted, {"type": "string"})
LOGIN: Final = Body(
    {
        "jwt": Field(_SECRET, "A JWT from a trusted issuer", required=True),
        "token": Field(nullable(_SECRET), "The token from an earlier login, to extend it"),
    }
)
ISSUER: Final = Body(
    {
        "issuer": Field(TEXT, "The claim iss of the JWTs", required=True),
        "audience": Field(TEXT, "A value that their claim aud must have", required=True),
        "allow": Field(list_of(TEXT, limits.TOKEN_RULES_MAX), "Rules such as register:{namespace}", required=True),
        "ttl": Field(DURATION, "The lifetime of a token; 1h by default"),
        "keys": Field(_SECRET, "The issuer's public keys, as a JWKS or in PEM"),
        "keys_url": Field(TEXT, "The HTTPS URL of its JWKS, instead of keys"),
        "keys_ca": Field(_SECRET, "The CA certificates of that URL in PEM; by default those of the system"),
    }
)


class Login(msgspec.Struct):
    """A token. Send it with a fresh JWT after ``renew_after``. Both durations are in seconds from now."""

    token: str
    name: str
    allow: tuple[str, ...]
    expires: str | None
    expires_after: float
    renew_after: float


async def login(call: Call) -> web.StreamResponse:
    """Exchange a JWT for a token, or extend the token of an earlier login."""
    fields = LOGIN.read(call.body)
    text, token = await call.app.state(Logins).log_in(call, fields["jwt"], current=fields.get("token") or "")
    left_s = round(max(0.0, token.expires_ms / 1000 - cluster_time(call.registry)), 3)
    allow = stored_rules.to_show(token.rules)
    body = Login(text, token.name, allow, views.timestamp(token.expires_ms), left_s, left_s / 2)
    return call.json_response(body, UNCACHED_WRITE)


def _view(issuer: Issuer) -> IssuerView:
    ids, ttl = [key.get("kid") for key in json.loads(issuer.keys)], issuer.ttl_ms / 1000
    allow = stored_rules.to_show(issuer.allow)
    view = IssuerView(issuer.name, issuer.issuer, issuer.audience, allow, ttl, ids, issuer.keys_url or None)
    view.should_narrow = bool(stored_rules.added_by_upgrade(issuer.allow))
    return view


async def list_issuers(call: Call) -> web.StreamResponse:
    """List the trusted issuers of JWTs."""
    store = call.store
    return call.read_response(Issuers(list(map(_view, issuers.find_all(store)))), store.revision, store.revision)


def _read_issuer(call: Call) -> Issuer:
    """Return the issuer in a request, with its keys as they were given. Raises InvalidInput."""
    name, fields = LABEL.read("name", call.parameters["name"]), dict(ISSUER.read(call.body))
    issuer = Issuer(name, allow=tuple(fields.pop("allow")), ttl_ms=fields.pop("ttl", TTL_MS_DEFAULT), **fields)
    if len(name) > limits.ISSUER_NAME_CHARS_MAX:
        codec.reject("name", f"must have at most {limits.ISSUER_NAME_CHARS_MAX} characters", name)
    for field in ("issuer", "audience", "allow"):
        if not getattr(issuer, field):
            codec.reject(field, "must not be empty")
    if len(stored_rules.to_store(issuer.allow)) > limits.TOKEN_RULES_MAX:
        codec.reject("allow", f"must have at most {limits.TOKEN_RULES_MAX} rules, and read counts twice")
    if not limits.LEASE_TTL_MS_MIN <= issuer.ttl_ms <= limits.LOGIN_TTL_MS_MAX:
        codec.reject("ttl", "must be 1s..24h", codec.seconds(issuer.ttl_ms))
    if ("keys" in fields) == ("keys_url" in fields):
        codec.reject("body", "must have either keys or keys_url")
    if "keys_url" in fields and (not issuer.keys_url.startswith("https://") or "@" in issuer.keys_url.split("/")[2]):
        codec.reject("keys_url", "must be an https:// URL without credentials")
    if issuer.keys_ca and (not issuer.keys_url or "PRIVATE KEY" in issuer.keys_ca):
        codec.reject("keys_ca", "must hold only certificates, and needs keys_url")
    return issuer


def _check_rules(new: Issuer, old: Issuer | None) -> None:
    """Raise InvalidInput for a bad rule. Stored ones that work pass, because a rotation of the keys repeats them."""
    working = [rule for rule in stored_rules.to_show(old.allow) if not protects_nothing(rule)] if old else []
    faults = {rule: rules.fault(rule, new.issuer) for rule in new.allow if rule not in working}
    codec.reject_all(codec.field_error("allow", fault, rule) for rule, fault in faults.items() if fault)


async def _keys(new: Issuer, old: Issuer | None) -> jwts.KeySet:
    """Return the keys to store. An outage of the issuer does not keep an operator from changing its rules."""
    try:
        return await (key_urls.fetch(new) if new.keys_url else asyncio.to_thread(jwts.public_keys, new.keys))
    except ValueError as error:
        if old is not None and new.keys_url and (old.keys_url, old.keys_ca) == (new.keys_url, new.keys_ca):
            return jwts.KeySet(old.keys)
        codec.reject("keys_url" if new.keys_url else "keys", f"cannot be used: {error}")


async def put_issuer(call: Call) -> web.StreamResponse:
    """Trust an issuer of JWTs, or replace its settings."""
    new = _read_issuer(call)
    for header in (hdrs.IF_MATCH, hdrs.IF_NONE_MATCH):  # the write must not be refused once tokens are revoked
        if header in call.request.headers:
            codec.reject(str(header), "is not supported here")
    await call.registry.barrier()
    _check_rules(new, issuers.find(call.store, new.name))
    key_set = await _keys(new, issuers.find(call.store, new.name))
    written = ",".join(new.allow)

    old = issuers.find(call.store, new.name)  # it may have changed while the keys were loaded
    # A rotation of the issuer's keys repeats its rules, and must not take a permission from its workloads.
    allow = stored_rules.to_store(new.allow, old.allow if old else ())
    new = msgspec.structs.replace(new, keys=key_set.keys, allow=allow)
    if old is None and len(issuers.find_all(call.store)) >= limits.ISSUERS_MAX:
        raise Conflict(f"the cluster already trusts {limits.ISSUERS_MAX} issuers; remove one first")
    withdrawn = issuers.withdrawn(old, new) if old else ()
    revoked = await issuers.revoke(call, new.name, withdrawn)  # first, because a retry no longer sees the old rules
    result = await call.registry.write(Put(issuers.PREFIX + new.name, msgspec.json.encode(new)), actor=call.actor)
    revoked += await issuers.revoke(call, new.name, withdrawn)
    detail = f"iss {new.issuer}; aud {new.audience}; keys {new.keys_url or 'given'}; allow {written}"
    await audit.note(
        call.registry, call.actor, "setting", "changed" if old else "created", f"issuer {new.name}", detail
    )
    view = msgspec.structs.replace(_view(new), revoked=revoked, ignored_keys=key_set.ignored)
    return await call.write_response(result, 200 if old else 201, view)


async def delete_issuer(call: Call) -> web.StreamResponse:
    """Stop trusting an issuer, and revoke its tokens. After a failure, repeat the request to revoke the rest."""
    name = LABEL.read("name", call.parameters["name"])
    await call.registry.barrier()
    if deleted := issuers.find(call.store, name) is not None:
        await call.write(Put(issuers.PREFIX + name, b""))
        await audit.note(call.registry, call.actor, "setting", "deleted", f"issuer {name}")
    if not (revoked := await issuers.revoke(call, name)) and not deleted:
        raise NotFound(f"no issuer {name}; see `discovery issuers list`")
    return call.json_response(RemovedIssuer(revoked), UNCACHED_WRITE)


_LOGIN: Final = Endpoint(
    login,
    body_max=limits.LOGIN_BYTES_MAX,
    body=LOGIN,
    responses={200: Login},
    permission="open",
    facts=[Fact.NEEDS_NODE, Fact.CHANGES_TOKENS],
)
_LIST: Final = for_operators(list_issuers, topic=topics.anything, responses={200: Issuers})
_PUT: Final = for_operators(
    put_issuer,
    body_max=limits.ISSUER_KEYS_BYTES_MAX,
    body=ISSUER,
    responses={200: IssuerView, 201: IssuerView},
    facts=[Fact.CHANGES_TOKENS],
)
_DELETE: Final = for_operators(delete_issuer, responses={200: RemovedIssuer}, facts=[Fact.CHANGES_TOKENS])
ROUTES: Final = (
    Route.of("login", "/api/v1/login", state=Logins, POST=_LOGIN),
    Route.of("issuers", "/api/v1/issuers", GET=_LIST),
    Route.of("issuer", "/api/v1/issuers/{name}", PUT=_PUT, DELETE=_DELETE),
    *consul.ROUTES,
)
