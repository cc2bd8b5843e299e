"""Exchange a JWT for a token, or renew the token that its holder already has."""

from __future__ import annotations

import asyncio
import importlib
import secrets
import sys
import time
from collections import Counter
from typing import Final, Protocol, cast
from urllib.parse import quote

from msgspec.structs import replace

from discovery import limits
from discovery.access import actors, token_lifecycle
from discovery.access.acl import Access
from discovery.api.auth import Authorizer
from discovery.api.http.request_guard import RateLimiter
from discovery.api.http.server import client_of
from discovery.api.login import issuers, jwts, rules
from discovery.api.login.issuers import Issuer
from discovery.api.login.key_urls import KeyUrls
from discovery.api.request.context import Call, ServedRegistry
from discovery.command import DropToken, PutToken, ReplaceToken
from discovery.errors import NotApplied, PreconditionFailed, TooLarge, TooManyRequests, Unauthorized
from discovery.model import Token
from discovery.registry import audit
from discovery.registry.clocks import cluster_time
from discovery.security import tokens

_NOMAD_CLAIM: Final = "nomad_allocation_id"
_SUBJECT_CHARS_MAX: Final = 256  # in the audit trail
_RETRY_AFTER_S: Final = 60


class App(Protocol):
    """The part of :class:`discovery.api.app.App` that logins need."""

    authorizer: Authorizer | None
    logins: Logins


def app_of(call: Call) -> App:
    """Return the application of a request."""
    return cast(App, call.app)


def act_as(call: Call, name: str) -> str:
    """Return the actor for a request of a workload. In the audit trail, an actor displaces its own records first."""
    call.access = Access((), f"jwt:{name}")
    return call.actor


class Logins:
    """The logins at one node."""

    def __init__(self, registry: ServedRegistry) -> None:
        self.key_urls: Final = KeyUrls(registry)
        registry.conditions.append(self.key_urls.conditions)
        self._limiter: Final = RateLimiter(limits.LOGINS_MAX)
        self._hour = 0
        self._created: Counter[str] = Counter()  # in that hour, by the prefix of the names

    async def log_in(self, call: Call, jwt: str, *, current: str = "", method: str | None = None) -> tuple[str, Token]:
        """Return the text and the record of a token for a JWT. Raises RegistryError.

        Args:
            current: the client's token, which is extended if it belongs to the same subject.
            method: the name of the issuer, for a login through the Consul API.
        """
        self._limiter.check(client_of(actors.parse(call.actor).address), time.monotonic())
        if len(jwt) > limits.JWT_CHARS_MAX:
            raise TooLarge(f"cannot log in: the JWT has more than {limits.JWT_CHARS_MAX} characters")
        await call.registry.barrier()
        issuer, claims = await self._verify(call, jwt.strip(), method)
        subject = quote(claims["sub"], safe=":/@", errors="replace")[:_SUBJECT_CHARS_MAX]
        act_as(call, f"{issuer.name}:{subject}")  # names the subject in the log of refusals
        permissions, prefix = rules.permissions(issuer.allow, claims), issuers.token_prefix(issuer, claims["sub"])
        now_ms = round(cluster_time(call.registry) * 1000)
        # Nomad logs in once for an allocation, never renews the token, and logs out when the allocation stops.
        expires_ms = 0 if method is not None and _NOMAD_CLAIM in claims else now_ms + issuer.ttl_ms

        name, _, secret = current.partition(".")
        old = call.store.token(token_lifecycle.name_of(name)) if name.startswith(prefix) else None
        if old is not None and tokens.matches(old, secret):
            renewed = replace(old, rules=permissions, expires_ms=expires_ms, renewed_ms=now_ms)
            return current, await _renew(call, issuer, old, renewed)

        self._check_quota(call, prefix, now_ms)
        text, token = tokens.generate(prefix + secrets.token_hex(4), permissions, expires_ms)
        token = replace(token, voucher_key=tokens.new_key(), renewed_ms=expires_ms and now_ms)
        await _create(call, issuer, token)
        actor = act_as(call, f"{issuer.name}:{subject}")
        await audit.note(call.registry, actor, "identity", "login", token.name, f"issuer {issuer.name}; sub {subject}")
        return text, token

    async def _verify(self, call: Call, jwt: str, method: str | None) -> tuple[Issuer, rules.Claims]:
        """Return the issuer that signed a JWT, and its claims. Several can have the same ``iss``."""
        trusted = [issuer for issuer in issuers.find_all(call.store) if method in (None, issuer.name)]
        if trusted and "jwt" not in sys.modules:
            await asyncio.to_thread(importlib.import_module, "jwt")
        claimed = jwts.peek(jwt)[1] if trusted else None
        candidates = [issuer for issuer in trusted if issuer.issuer == claimed]
        refusal = None
        for lacks_key in (False, True):
            await asyncio.gather(*(self.key_urls.refresh(issuer, lacks_key=lacks_key) for issuer in candidates))
            for issuer in filter(None, (issuers.find(call.store, each.name) for each in candidates)):
                try:
                    return issuer, jwts.verify(
                        jwt, issuer.keys, issuer.issuer, issuer.audience, cluster_time(call.registry)
                    )
                except Unauthorized as error:
                    refusal = error if refusal is None or isinstance(refusal, jwts.UnknownKey) else refusal
            if not isinstance(refusal, jwts.UnknownKey):
                break
        where = "" if method is None else " under the name of this auth method"
        raise refusal or Unauthorized(
            f"cannot log in: the JWT's issuer is not trusted{where}; ask an operator to run `discovery issuers add`"
        )

    def _check_quota(self, call: Call, prefix: str, now_ms: int) -> None:
        """Count a new token. Raises TooManyRequests if it would take the room of other subjects or of operators."""
        if (hour := int(time.monotonic() // 3600)) != self._hour:
            self._hour, self._created = hour, Counter()
        valid = [
            name for name, token in call.store.token_table.items() if not token_lifecycle.is_expired(token, now_ms)
        ]
        if max(self._created[prefix], sum(name.startswith(prefix) for name in valid)) >= limits.LOGIN_TOKENS_MAX:
            detail = f"a subject gets at most {limits.LOGIN_TOKENS_MAX} tokens at a time and per hour; renew the token"
            raise TooManyRequests(f"cannot log in: {detail} instead of getting new ones", (), _RETRY_AFTER_S)
        if len(valid) >= limits.TOKENS_MAX - limits.LOGIN_RESERVED_TOKENS:
            detail = "the cluster has too many tokens; ask an operator to check `discovery tokens list`"
            raise TooManyRequests(f"cannot log in: {detail}", (), _RETRY_AFTER_S)
        self._created[prefix] += 1


async def _create(call: Call, issuer: Issuer, token: Token) -> None:
    """Store a token. An operator who changed the issuer before this write did not see the token, so it is revoked.

    A lost host never logs out, so the creator of a token without an expiry names it: :func:`.login_host`.
    """
    host = f"@{call.caller.agent}" if not token.expires_ms and call.caller.is_local else ""
    actor = act_as(call, issuer.name + host)
    await call.registry.write(PutToken(token), actor=actor)
    if issuers.withdrawn(issuer, issuers.find(call.store, issuer.name)):
        await call.registry.write(DropToken(token.name), actor=actor)
        raise NotApplied("cannot log in: an operator has just changed the issuer; try again")


async def _renew(call: Call, issuer: Issuer, old: Token, new: Token) -> Token:
    """Return the token after a renewal. One that follows another at once writes nothing."""
    if old.rules == new.rules and abs(new.expires_ms - old.expires_ms) < issuer.ttl_ms // 10:
        return old
    try:
        await call.registry.write(ReplaceToken(old, new), actor=act_as(call, issuer.name))
    except PreconditionFailed:
        raise NotApplied("cannot renew the token, because another request has just changed it; try again") from None
    return new
