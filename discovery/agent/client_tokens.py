"""Keep the tokens with which clients registered their entries, because restoring an entry needs the same permission.

Tokens stay in memory, because the disk of a removed host would otherwise keep their access. The disk gets a *voucher*
instead: a proof of the token that only this agent can use (:mod:`discovery.api.agents.vouchers`). An edge obtains its
vouchers from a node, and does not save those of ``operate`` tokens. A node trusts its own disk, so its vouchers only
name their tokens.
"""

from __future__ import annotations

import asyncio
import hmac
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Final, NamedTuple

from discovery.access import acl, token_lifecycle
from discovery.agent.entries import Name
from discovery.errors import ClientError, Forbidden
from discovery.model import Token
from discovery.registry.token_index import TokenIndex, token_of_voucher
from discovery.store import Store

_DROPPED: Final = "?"
"""The voucher of an entry whose token was not kept. No token has this name, so every restoration with it is refused."""


class Credentials(NamedTuple):
    """The proof that an entry may be restored. Without either, the agent's own permissions apply."""

    token: str = ""
    voucher: str = ""


def _is_local(token: str) -> bool:
    """Return whether a token is a daemon's local token, whose name has an ``@``."""
    return "@" in token.partition(".")[0]


async def _no_voucher(token: str) -> str:
    return ""


class ClientTokens:
    """The token or voucher of each entry.

    An agent acknowledges a registration before its record has the entry if it lags, is loading a snapshot, or has a
    full record. Until then the entry is *awaited*: its token is kept, because a restoration needs it.

    Args:
        saved: the vouchers from the disk. An empty one stands for a client without a token.
        own_token: returns the edge's own token, which covers the entries that have no other; ``None`` on a node.

    Attributes:
        request_voucher: asks a node for the voucher of a token. Raises RegistryError.
        has_dropped: :meth:`mark_dropped` has marked an entry. It stays true until a restart.
    """

    def __init__(
        self,
        saved: Mapping[Name, str],
        store: Callable[[], Store],
        own_token: Callable[[], str] | None,
        clock: Callable[[], float],
    ) -> None:
        self.request_voucher: Callable[[str], Awaitable[str]] = _no_voucher
        self.has_dropped = _DROPPED in saved.values()
        self._store: Final = store
        self._own_token: Final = own_token
        self._clock: Final = clock
        self._index: Final = TokenIndex(lambda: store().token_table)
        self._tokens: dict[Name, str] = {}
        self._vouchers = dict(saved)
        self._awaited: Final = dict.fromkeys(saved, clock())  # when the token of each entry was accepted
        self._issued: dict[str, str] = {}  # the voucher of each token; empty if the cluster refused to issue one
        self._issued_in = ""  # the history in which they were issued, because a restore can make them invalid
        self._of_operators: set[str] = set()  # the vouchers of `operate` tokens, which must not be saved
        self._requesting: Final = asyncio.Lock()

    def __contains__(self, name: Name) -> bool:
        return name in self._tokens or self._vouchers.get(name, _DROPPED) != _DROPPED

    def __len__(self) -> int:
        return max(len(self._tokens), len(self._vouchers))

    def _valid(self, token: str) -> Token | None:
        secret = self._index.verify(token)
        if secret is None or token_lifecycle.is_expired(secret, time.time() * 1000):
            return None
        return secret

    def _has_voucher_for(self, name: Name, token: str) -> bool:
        voucher = self._vouchers.get(name)
        if not (voucher and token):
            return voucher == token
        secret = self._valid(token)
        return secret is not None and voucher.startswith(token_lifecycle.voucher_subject(secret))

    def knows(self, name: Name, token: str) -> bool:
        """Return whether this is the token that the cluster last accepted for an entry, or a rotation of it.

        An edge that is cut off relies on this to decide whether a client may change the entry.
        """
        if self._own_token is None:  # a node has checked the token itself
            return True
        known = self._tokens.get(name) if name in self else self._own_token()
        if known is not None and hmac.compare_digest(known.encode(errors="replace"), token.encode(errors="replace")):
            return True
        return self._has_voucher_for(name, token)

    def is_outdated(self, name: Name, token: str) -> bool:
        """Return whether an entry has no token, or one other than ``token`` that has expired or was revoked."""
        if known := self._tokens.get(name):
            return known != token and self._valid(known) is None and self._valid(token) is not None
        try:
            if voucher := self._vouchers.get(name):
                token_of_voucher(self._store(), voucher)
        except Forbidden:
            return True
        return name not in self

    def accept(self, name: Name, token: str) -> bool:
        """Note the token of an entry's client, and return whether it differs from the one noted before."""
        self._awaited[name] = self._clock()
        if self._tokens.get(name) == token:
            return False
        self._tokens[name] = token
        if not token:
            self._vouchers[name] = ""
            return True
        if self._own_token is None:  # a node issues its own vouchers
            secret = self._valid(token)
            if secret is not None:
                self._issued[token] = token_lifecycle.voucher_subject(secret)
        if voucher := self._issued.get(token):
            self._vouchers[name] = voucher
        elif not self._has_voucher_for(name, token):
            self._vouchers.pop(name, None)
        return True

    def mark_dropped(self, names: Iterable[Name]) -> bool:
        """Prevent the restoration of those of these entries that have no token. Return whether any is newly marked.

        The agent would restore them with its own permissions, even after their token was revoked.
        """
        if self.needs_no_token:
            return False
        dropped = [name for name in names if name not in self._tokens and name not in self._vouchers]
        self._vouchers |= dict.fromkeys(dropped, _DROPPED)
        if dropped:
            self.has_dropped = True
        return bool(dropped)

    def was_dropped(self, name: Name) -> bool:
        """Return whether :meth:`mark_dropped` has marked an entry, and its client has sent no token since."""
        return self._vouchers.get(name) == _DROPPED

    async def request_vouchers(self, on_change: Callable[[], None]) -> None:
        """Get the missing vouchers. Raises ServerError."""
        async with self._requesting:
            history = self._store().history
            if self._issued_in != history:
                self._issued = {}
                self._issued_in = history
            for token in set(self._tokens.values()) - self._issued.keys():
                if (secret := self._valid(token)) is not None:
                    await self._request(token, secret)
                    on_change()

    async def _request(self, token: str, secret: Token) -> None:
        try:
            voucher = await self.request_voucher(token)
        except ClientError:
            voucher = ""
        self._issued[token] = voucher
        if any(rule.startswith("operate") for rule in secret.rules):
            self._of_operators.add(voucher)
        if voucher:
            self._vouchers |= {name: voucher for name, own in self._tokens.items() if own == token}

    def credentials(self, name: Name) -> list[Credentials]:
        """Return the proofs with which to restore an entry, in the order in which to try them."""
        proofs = []
        if voucher := self._vouchers.get(name):
            proofs.append(Credentials(voucher=voucher))
        token = self._tokens.get(name)
        if token and not _is_local(token):  # no node knows an edge's local token
            proofs.append(Credentials(token))
        return proofs or [Credentials()]

    @property
    def needs_no_token(self) -> bool:
        """Whether the cluster has no tokens, or has accepted a registration from this host without one."""
        return not self._store().token_table or "" in self._vouchers.values()

    def secret_of(self, token: str) -> Token | None:
        """Return the valid secret that a node would check. An edge sends its own in place of its local token."""
        if self._own_token is not None and _is_local(token):
            token = self._own_token()
        return self._valid(token)

    def access_of_file(self, token: str) -> acl.Access:
        """Return what the cluster would allow a service file with this token, as far as this host can tell."""
        if not self._store().token_table:
            return acl.FULL
        if not token:
            if self._own_token is None:
                return acl.FULL
            token = self._own_token()
        secret = self._valid(token)
        rules = () if secret is None else secret.rules
        return acl.Access([rule for rule in map(acl.parse_rule, rules) if rule is not None])

    def subject_of(self, token: str) -> str:
        """Return what identifies a token of the cluster without granting anything; empty for any other."""
        secret = self.secret_of(token)
        return "" if secret is None else token_lifecycle.voucher_subject(secret)

    def has_ended(self, subject: str) -> bool:
        """Return whether the token with this subject has expired or was revoked."""
        try:
            if subject:
                token_of_voucher(self._store(), subject)
        except Forbidden:
            return True
        return False

    def credentials_of(self, token: str, subject: str) -> Credentials:
        """Return the proof with which to deliver a declaration. After a restart, only the subject is known."""
        if token and not _is_local(token):
            return Credentials(token)
        if self._own_token is None or not subject:
            return Credentials(voucher=subject)
        vouchers = (each for each in self._vouchers.values() if each.startswith(subject))
        return Credentials(voucher=next(vouchers, ""))

    def awaited(self, accepted_by_s: float) -> list[Name]:
        """Return the awaited entries whose tokens were accepted by this time."""
        return [name for name, at_s in self._awaited.items() if at_s <= accepted_by_s]

    def stop_awaiting(self, name: Name) -> None:
        """Keep the token of an awaited entry only as long as the record has that entry."""
        del self._awaited[name]

    def keep(self, recorded: set[Name]) -> dict[Name, str]:
        """Forget the entries that are neither recorded nor awaited, and return the vouchers to save."""
        names = recorded | self._awaited.keys()
        self._tokens = {name: token for name, token in self._tokens.items() if name in names}
        self._vouchers = {name: voucher for name, voucher in self._vouchers.items() if name in names}
        self._issued = {token: self._issued[token] for token in self._issued.keys() & self._tokens.values()}
        self._of_operators &= {*self._vouchers.values(), *self._issued.values()} - {""}
        return {name: voucher for name, voucher in self._vouchers.items() if voucher not in self._of_operators}
