"""Exchange a JWT for a token, or renew the token that its holder already has."""

import asyncio
import importlib
import logging
import secrets
import sys
import time
from collections import Counter
from collections.abc import Iterator
from itertools import compress
from typing import Final, Protocol, cast
from urllib.parse import quote

from msgspec.structs import replace

from discovery.api.auth import Authorizer
from discovery.api.http.request_guard import RateLimiter
from discovery.api.http.server import client_of
from discovery.api.request.application import Application
from discovery.api.request.context import Call
from discovery.base import limits
from discovery.base.access import actors, token_lifecycle
from discovery.base.access.acl import Access
from discovery.base.command import DropToken, PutToken, ReplaceToken
from discovery.base.conditions import Condition
from discovery.base.credentials import tokens
from discovery.base.errors import Forbidden, NotApplied, PreconditionFailed, TooLarge, TooManyRequests, Unauthorized
from discovery.base.model import Token
from discovery.base.reserved_keys.issuer_record import Issuer
from discovery.cluster.registry import audit
from discovery.cluster.registry.clocks import cluster_time
from discovery.cluster.registry.served import ServedRegistry
from discovery.integrations.login import issuers, jwts, rules
from discovery.integrations.login.key_urls import RETRY_S, KeyUrls

logger: Final = logging.getLogger("discovery.audit")

_NOMAD_CLAIM: Final = "nomad_allocation_id"
_SUBJECT_CHARS_MAX: Final = 256  # in the audit trail
_RETRY_AFTER_S: Final = 60
_REASONS_MAX: Final = 5  # in one refusal
_REPORTED_SUBJECTS_MAX: Final = 3  # so that they do not displace the host's other conditions


class App(Protocol):
    """The part of :class:`discovery.api.app.App` that logins need."""

    authorizer: Authorizer | None


def app_of(call: Call) -> App:
    """Return the application of a request."""
    return cast(App, call.app)


def act_as(call: Call, name: str) -> str:
    """Return the actor for a request of a workload. In the audit trail, an actor displaces its own records first."""
    call.access = Access((), f"jwt:{name}")
    return call.actor


class Logins:
    """The logins at one node."""

    def __init__(self, app: Application[Call]) -> None:
        registry = app.registry
        self.key_urls: Final = KeyUrls(registry)
        app.on_shutdown.append(self.key_urls.close)
        registry.conditions.append(self.key_urls.conditions)
        self._limiter: Final = RateLimiter(limits.LOGINS_MAX)
        self._quota: Final = _Quota(registry)
        registry.conditions.append(self._quota.conditions)

    async def log_in(self, call: Call, jwt: str, *, current: str = "", method: str | None = None) -> tuple[str, Token]:
        """Return the text and the record of a token for a JWT. Raises RegistryError.

        Args:
            current: the client's token, which is extended if it expires and belongs to the same subject.
            method: the name of the issuer, for a login through the Consul API.
        """
        self._limiter.check(client_of(actors.parse(call.actor).address), time.monotonic())
        if len(jwt) > limits.JWT_CHARS_MAX:
            raise TooLarge(f"cannot log in: the JWT has more than {limits.JWT_CHARS_MAX} characters")
        await call.registry.barrier()
        issuer, claims, grant = await self._admit(call, jwt.strip(), method)
        subject = _subject(claims)
        permissions = grant.permissions
        prefix = issuers.token_prefix(issuer, claims["sub"])
        now_ms = round(cluster_time(call.registry) * 1000)
        # Nomad logs in once for an allocation, never renews the token, and logs out when the allocation stops.
        expires_ms = 0 if method is not None and _NOMAD_CLAIM in claims else now_ms + issuer.ttl_ms

        name, _, secret = current.partition(".")
        old = call.store.token(token_lifecycle.name_of(name)) if name.startswith(prefix) else None
        if old is not None and token_lifecycle.is_expiring_login(old) and tokens.matches(old, secret):
            renewed = replace(old, rules=permissions, expires_ms=expires_ms, renewed_ms=now_ms)
            return current, await _renew(call, issuer, old, renewed)

        self._quota.take(prefix, issuer.name, subject, expires=bool(expires_ms))
        text, token = tokens.generate(prefix + secrets.token_hex(4), permissions, expires_ms)
        token = replace(token, voucher_key=tokens.new_key(), renewed_ms=expires_ms and now_ms)
        await _create(call, issuer, token)
        actor = act_as(call, f"{issuer.name}:{subject}")
        await audit.note(call.registry, actor, "identity", "login", token.name, f"issuer {issuer.name}; sub {subject}")
        if grant.unfit:
            fields = {"issuer": issuer.name, "subject": subject, "reason": _summary(grant.unfit)}
            logger.info("skipping rules in a login", extra=fields)
        return text, token

    async def _admit(self, call: Call, jwt: str, method: str | None) -> tuple[Issuer, rules.Claims, rules.Grant]:
        """Return the first issuer that verifies a JWT and has a rule for it. Several can have the same ``iss``.

        The issuers that lack the JWT's key get a second round, before which their keys may be fetched again.
        """
        undecided = await _candidates(call, jwt, method)
        refusal = Unauthorized(jwts.UNKNOWN_KEY)
        empty_grants = []
        with_current_keys: set[str] = set()
        signer_urls = set()  # of the issuers that have the JWT's key; empty text stands for a file
        for lacks_key in (False, True):
            names = [issuer.name for issuer in undecided]
            are_current = await asyncio.gather(
                *(self.key_urls.refresh(each, lacks_key=lacks_key) for each in undecided)
            )
            with_current_keys.update(compress(names, are_current))

            undecided = []
            for name in names:
                issuer = issuers.find(call.store, name)  # again, because a refresh stores new keys
                if issuer is None:
                    continue
                try:
                    claims = jwts.verify(jwt, issuer.keys, issuer.issuer, issuer.audience, cluster_time(call.registry))
                except jwts.UnknownKey:
                    undecided.append(issuer)
                    continue
                except Unauthorized as error:
                    refusal = error
                else:
                    act_as(call, f"{issuer.name}:{_subject(claims)}")  # names the subject in the log of refusals
                    grant = rules.grant(issuer.allow, claims)
                    if grant.permissions:
                        return issuer, claims, grant
                    empty_grants.append(grant)
                signer_urls.add(issuer.keys_url)

        for issuer in undecided:
            may_get_key = not signer_urls or issuer.keys_url in signer_urls
            if may_get_key and issuer.name not in with_current_keys:
                raise _key_not_fetched()
        if empty_grants:
            raise _no_rule_applies(empty_grants)
        raise refusal


async def _candidates(call: Call, jwt: str, method: str | None) -> list[Issuer]:
    """Return the issuers that a JWT claims to be from. Raises Unauthorized if there are none."""
    trusted = [issuer for issuer in issuers.find_all(call.store) if method in (None, issuer.name)]
    if trusted:
        if "jwt" not in sys.modules:
            await asyncio.to_thread(importlib.import_module, "jwt")
        _, claimed = jwts.peek(jwt)
        candidates = [issuer for issuer in trusted if issuer.issuer == claimed]
        if candidates:
            return candidates
    where = "" if method is None else " under the name of this auth method"
    raise Unauthorized(
        f"cannot log in: the JWT's issuer is not trusted{where}; ask an operator to run `discovery issuers add`"
    )


def _subject(claims: rules.Claims) -> str:
    return quote(claims["sub"], safe=":/@", errors="replace")[:_SUBJECT_CHARS_MAX]


def _summary(reasons: list[str]) -> str:
    return "; ".join(list(dict.fromkeys(reasons))[:_REASONS_MAX])


def _no_rule_applies(grants: list[rules.Grant]) -> Forbidden:
    unfit = [reason for grant in grants for reason in grant.unfit]
    unmet = [reason for grant in grants for reason in grant.unmet]
    return Forbidden(
        f"cannot log in: the JWT is valid, but no rule applies to its claims ({_summary(unfit + unmet)}); "
        "ask an operator to compare them with `discovery issuers list`"
    )


def _key_not_fetched() -> TooManyRequests:
    """Return a temporary error. With a 503, anybody could make edges take the node for failed, and raise an alert."""
    return TooManyRequests(
        "cannot log in: the JWT's key is not among those last fetched from its issuer; try again, and see "
        "`discovery status` if this continues",
        retry_after_s=round(RETRY_S),
    )


class _Quota:
    """The limits that keep logins from taking the room of other subjects or of operators.

    A token counts while it is valid. If its logout leaves a revocation, it also counts for the rest of the hour,
    because the cluster remembers only a limited number of those.
    """

    def __init__(self, registry: ServedRegistry) -> None:
        self._registry: Final = registry
        self._hour = 0
        self._created: Counter[str] = Counter()  # in that hour, by the prefix of the names
        self._at_limit: Final[dict[str, tuple[str, str]]] = {}  # prefix -> issuer and subject; they may have recovered

    def take(self, prefix: str, issuer: str, subject: str, *, expires: bool) -> None:
        """Count a new token of a subject. Raises TooManyRequests."""
        valid = self._valid_names()
        room = self._room(prefix, valid)
        if room <= 1:  # also if this login takes the last token
            self._at_limit[prefix] = issuer, subject
            if len(self._at_limit) > _REPORTED_SUBJECTS_MAX:
                del self._at_limit[next(iter(self._at_limit))]
        if room <= 0:
            detail = f"a subject gets at most {self._reached_limit(prefix)}; renew the token"
            raise TooManyRequests(f"cannot log in: {detail} instead of getting new ones", (), _RETRY_AFTER_S)
        if _is_full(len(valid)):
            detail = "the cluster has too many tokens; ask an operator to check `discovery tokens list`"
            raise TooManyRequests(f"cannot log in: {detail}", (), _RETRY_AFTER_S)
        if not expires:  # its logout leaves a revocation
            self._created[prefix] += 1

    def conditions(self) -> Iterator[Condition]:
        """Yield the limits that refuse logins now."""
        store = self._registry.store
        if not self._at_limit and not _is_full(len(store.token_table)):
            return
        valid = self._valid_names()
        if _is_full(len(valid)) and issuers.find_all(store):
            remedy = "revoke unused tokens from `discovery tokens list`, or give the issuers a shorter --ttl"
            yield Condition("login_limit", "refuses all new logins, because the cluster has too many tokens", remedy)
        for prefix, (issuer, subject) in list(self._at_limit.items()):
            if self._room(prefix, valid) > 0 or issuers.find(store, issuer) is None:
                del self._at_limit[prefix]
                continue
            yield Condition(
                "login_limit",
                f"refuses new logins of the subject {subject} of the issuer {issuer}, which has reached its limit of "
                f"{self._reached_limit(prefix)}",
                "make the workload keep one client and close it at the end, or give the issuer a shorter --ttl; "
                f"`discovery tokens list` shows its tokens as {prefix}*",
            )

    def _reached_limit(self, prefix: str) -> str:
        period = "per hour" if self._created[prefix] >= limits.LOGIN_TOKENS_MAX else "at a time"
        return f"{limits.LOGIN_TOKENS_MAX} tokens {period}"

    def _valid_names(self) -> list[str]:
        now_ms = round(cluster_time(self._registry) * 1000)
        stored = self._registry.store.token_table
        return [name for name, token in stored.items() if not token_lifecycle.is_expired(token, now_ms)]

    def _room(self, prefix: str, valid: list[str]) -> int:
        """Return how many more tokens a subject can get now."""
        hour = int(time.monotonic() // 3600)
        if hour != self._hour:
            self._hour = hour
            self._created.clear()
        held = sum(name.startswith(prefix) for name in valid)
        return limits.LOGIN_TOKENS_MAX - max(self._created[prefix], held)


def _is_full(token_count: int) -> bool:
    return token_count >= limits.TOKENS_MAX - limits.LOGIN_RESERVED_TOKENS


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
