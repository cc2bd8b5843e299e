"""The life of a token: its secrets, rotation, extension and expiry. No I/O.

A rotation gives a token a new secret with the next *serial*, and keeps the old ones for an *overlap*. Clients send
``NAME.SECRET`` for the first secret and ``NAME~SERIAL.SECRET`` for later ones. Each secret thus has a prefix of its
own, and an edge of any release can hold it as a token of that name. All times are Unix ms, and an expiry of 0 is never.
"""

import re
from collections.abc import Iterable
from typing import Final, Literal

from msgspec.structs import replace

from discovery.base import limits
from discovery.base.errors import Conflict
from discovery.base.model import OldSecret, Token

State = Literal["valid", "expiring", "expired"]

SHORT_LIFETIME_MS: Final = 24 * 3_600_000
"""A token with at most this lifetime is meant to expire."""
NOTICE_MS_MAX: Final = 30 * 24 * 3_600_000
_SEPARATOR: Final = "~"
_LOGIN_NAME: Final = re.compile(r"jwt-(.+)-[0-9a-f]{12}-[0-9a-f]{8}")
_CLOCK_SKEW_MS: Final = 60_000  # the leader sets the start of a lifetime, and the receiving node its end


def prefix(name: str, serial: int) -> str:
    """Return the text before the dot in a token."""
    return f"{name}{_SEPARATOR}{serial}" if serial else name


def name_of(text: str) -> str:
    """Return the name in a token or in its :func:`prefix`."""
    return text.partition(".")[0].partition(_SEPARATOR)[0]


def voucher_subject(token: Token) -> str:
    """Return the start of a token's vouchers. It stays the same in a rotation, but not if the name is used again."""
    return f"{name_of(token.name)}.{token.created_ms}."


def may_be_secret(text: str) -> bool:
    """Return whether a text in place of a token's name could be its value, and so must not be logged or stored."""
    return len(text) >= limits.TOKEN_SECRET_CHARS_MIN or name_of(text) != text


def is_expired(subject: Token | OldSecret, now_ms: float) -> bool:
    """Return whether a token or an old secret has expired."""
    return 0 < subject.expires_ms <= now_ms


def secrets_of(tokens: Iterable[Token]) -> list[Token]:
    """Return one plain token for each secret, named by its prefix, with old secrets first. Edges get these."""
    return [
        Token(
            prefix(token.name, secret.serial),
            secret.digest,
            token.rules,
            token.created_ms,
            _earlier(secret.expires_ms, token.expires_ms),
        )
        for token in tokens
        for secret in (*token.old_secrets, OldSecret(token.serial, token.digest, 0))
    ]


def old_secrets(token: Token, now_ms: float) -> tuple[OldSecret, ...]:
    """Return the old secrets that still work."""
    return () if is_expired(token, now_ms) else tuple(old for old in token.old_secrets if not is_expired(old, now_ms))


def overlap_end_ms(token: Token, old: OldSecret) -> int:
    """Return when an old secret ends, which is no later than its token, or 0 until the rotation is finished."""
    return old.expires_ms and _earlier(old.expires_ms, token.expires_ms)


def _earlier(first_ms: int, second_ms: int) -> int:
    return min(first_ms, second_ms) if first_ms and second_ms else first_ms or second_ms


def lifetime_ms(token: Token) -> int | None:
    """Return the TTL that the token was last given, or ``None`` if it never expires."""
    return token.expires_ms - (token.renewed_ms or token.created_ms) if token.expires_ms else None


def rotate(token: Token, digest: bytes, ttl_ms: int | None, now_ms: int) -> Token:
    """Give a token a new secret and a new lifetime. The secret that it replaces works until :func:`retire` ends it.

    Raises:
        Conflict: the token has too many old secrets.
    """
    kept = old_secrets(token, now_ms)
    if len(kept) >= limits.TOKEN_OLD_SECRETS_MAX:
        raise Conflict(
            f"token {token.name} already has {len(kept)} old secrets: wait until their overlap ends, or end it with "
            f"`discovery tokens extend {token.name} --overlap 0`"
        )
    if not is_expired(token, now_ms):
        kept += (OldSecret(token.serial, token.digest, 0),)
    expires_ms = 0 if ttl_ms is None else now_ms + ttl_ms
    return replace(
        token, digest=digest, serial=token.serial + 1, old_secrets=kept, expires_ms=expires_ms, renewed_ms=now_ms
    )


def retire(token: Token, overlap_ms: int, now_ms: int) -> Token:
    """End the old secrets within an overlap. One that ends sooner keeps its time."""
    return _with_deadlines(token, now_ms, [_earlier(old.expires_ms, now_ms + overlap_ms) for old in token.old_secrets])


def set_overlap(token: Token, overlap_ms: int, now_ms: int) -> Token:
    """End the old secrets that still work after an overlap, whether that is sooner or later than before."""
    return _with_deadlines(token, now_ms, [now_ms + overlap_ms] * len(token.old_secrets))


def _with_deadlines(token: Token, now_ms: int, deadlines_ms: list[int]) -> Token:
    """Drop a secret that ends now, so that it also ends on a host whose clock is behind."""
    working = old_secrets(token, now_ms)
    pairs = zip(token.old_secrets, deadlines_ms, strict=True)
    kept = (replace(old, expires_ms=end_ms) for old, end_ms in pairs if old in working and end_ms > now_ms)
    return replace(token, old_secrets=tuple(kept))


def extend(token: Token, ttl_ms: int | None, now_ms: int) -> Token:
    """Make a token valid for at least ``ttl_ms`` from now, or forever. This never shortens its life."""
    expires_ms = 0 if ttl_ms is None else now_ms + ttl_ms
    if _earlier(token.expires_ms, expires_ms) == expires_ms:
        return token
    return replace(token, expires_ms=expires_ms, renewed_ms=now_ms, old_secrets=old_secrets(token, now_ms))


def notice_ms(token: Token) -> int:
    """Return how long before its expiry a token needs attention: a quarter of its lifetime, or 0 for no warning."""
    lifetime = lifetime_ms(token) or 0
    if lifetime <= SHORT_LIFETIME_MS + _CLOCK_SKEW_MS or is_for_joining(token):
        return 0
    return min(lifetime // 4, NOTICE_MS_MAX)


def state(token: Token, now_ms: float) -> State:
    """Return whether a token is valid, should be rotated or extended soon, or has expired."""
    if is_expired(token, now_ms):
        return "expired"
    return "expiring" if is_expired(token, now_ms + notice_ms(token)) else "valid"


def is_for_joining(token: Token) -> bool:
    """Return whether a token is the one inside a join token."""
    return all(rule.startswith("register:system/join-") for rule in token.rules)


def login_issuer(name: str) -> str:
    """Return the issuer in the name of a token from a login with a JWT, or an empty string for any other token."""
    return match[1] if (match := _LOGIN_NAME.fullmatch(name)) else ""


def is_expiring_login(token: Token) -> bool:
    """Return whether a token is from a login and expires, so that its client is prepared to log in again."""
    return bool(token.expires_ms) and token.creator == f"jwt:{login_issuer(token.name)}"


def login_host(token: Token) -> str:
    """Return the agent with whose removal a token from a login ends, or an empty string if there is none."""
    return token.creator.partition("@")[2] if login_issuer(token.name) else ""


def supersedes(live: Token, saved: Token) -> bool:
    """Return whether a token is a later version of one in a backup. A restore must not undo a rotation."""
    return live.created_ms == saved.created_ms and (live.serial > saved.serial or live.digest == saved.digest)
