"""Find the stored secret that a token's text matches, and report the tokens that need an operator's attention."""

import time
from collections.abc import Callable, Iterator, Mapping
from typing import Final

from discovery.base.access import token_lifecycle
from discovery.base.credentials import tokens
from discovery.base.errors import Forbidden
from discovery.base.model import Token
from discovery.cluster.feed.frames import Sample
from discovery.cluster.store import Store

IN_USE_MS: Final = 15 * 60_000
"""An old secret counts as in use for this long after a request."""
INVALID_VOUCHER: Final = "the voucher is invalid, or its token has expired or was revoked"
_DUMMY: Final = Token("", bytes(32), ())


def token_of_voucher(store: Store, voucher: str) -> Token:
    """Return the token that a voucher names, without checking the MAC. Raises Forbidden if that token has ended."""
    token = store.token(voucher.partition(".")[0])
    if (
        token is None
        or not voucher.startswith(token_lifecycle.voucher_subject(token))
        or token_lifecycle.is_expired(token, time.time() * 1000)
    ):
        raise Forbidden(INVALID_VOUCHER)
    return token


class TokenIndex:
    """The secrets of all tokens, in the form of :func:`discovery.base.access.token_lifecycle.secrets_of`.

    Args:
        table: returns the stored tokens. Every change replaces the mapping.
        local: the token in the data directory, which is not replicated.
    """

    def __init__(self, table: Callable[[], Mapping[str, Token]], local: Token | None = None) -> None:
        self._table: Final = table
        self._local: Final = local
        self._indexed: object = None
        self._by_prefix: dict[str, Token] = {}
        self._by_digest: dict[bytes, Token] = {}
        self._old: set[bytes] = set()
        self._used_ms: dict[bytes, float] = {}

    def _refresh(self) -> None:
        table = self._table()
        if table is self._indexed:
            return
        secrets = token_lifecycle.secrets_of(table[name] for name in sorted(table))
        self._indexed = table
        self._by_prefix = {secret.name: secret for secret in (*secrets, self._local) if secret is not None}
        self._by_digest = {secret.digest: secret for secret in sorted(secrets, key=_lasting)}
        self._old = {old.digest for token in table.values() for old in token.old_secrets}
        self._used_ms = {digest: used_ms for digest, used_ms in self._used_ms.items() if digest in self._old}

    def find(self, prefix: str) -> Token | None:
        """Return the secret with a prefix, even if it has expired."""
        self._refresh()
        return self._by_prefix.get(prefix)

    def verify(self, text: str) -> Token | None:
        """Return the secret that a client sent, even an expired one. A wrong name takes as long as a wrong secret."""
        self._refresh()
        prefix, dot, secret = text.partition(".")
        if not dot:
            return self._by_digest.get(tokens.imported_digest(text))
        found = self._by_prefix.get(prefix)
        return found if tokens.matches(found or _DUMMY, secret) else None

    def note_use(self, secret: Token, now_ms: float) -> None:
        """Remember that a request was accepted with a secret from :meth:`verify`."""
        if secret.digest in self._old:
            self._used_ms[secret.digest] = now_ms

    def last_use_ms(self, digest: bytes, now_ms: float) -> int | None:
        """Return when this process last accepted an old secret, if that was within :data:`IN_USE_MS`."""
        used_ms = self._used_ms.get(digest)
        return round(used_ms) if used_ms is not None and now_ms - used_ms <= IN_USE_MS else None

    def samples(self, now_ms: float) -> Iterator[Sample]:
        """Yield the metrics of a node. They have no token names, which only operators may list."""
        table = self._table().values()
        expiring = [token.expires_ms for token in table if token_lifecycle.state(token, now_ms) == "expiring"]
        old = [secret for token in table for secret in token_lifecycle.old_secrets(token, now_ms)]
        yield Sample("tokens_expiring", (), len(expiring))
        yield Sample("token_old_secrets", (), len(old))
        in_use = sum(self.last_use_ms(secret.digest, now_ms) is not None for secret in old)
        yield Sample("token_old_secrets_in_use", (), in_use)
        if watched := [t.expires_ms for t in table if t.expires_ms > now_ms and token_lifecycle.notice_ms(t)]:
            yield Sample("token_expiry_timestamp_seconds", (), min(watched) / 1000)


def _lasting(secret: Token) -> float:
    """Sort last the token that lives longest, because a secret can be imported again once it has expired."""
    return secret.expires_ms or float("inf")
