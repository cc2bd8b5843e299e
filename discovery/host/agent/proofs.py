"""Turn the tokens of a host's clients into proofs (:mod:`.permission`), and tell when a token has ended.

Tokens stay in memory, because the disk of a removed host would otherwise keep their access. The disk gets a *voucher*
instead, which only this agent can use (:mod:`discovery.api.agents.vouchers`). An edge obtains its vouchers from a node,
and does not save those of ``operate`` tokens. A node trusts its own disk, so its vouchers only name their tokens.
"""

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final
from weakref import WeakValueDictionary

from discovery.base.access import acl, token_lifecycle
from discovery.base.errors import ClientError, Forbidden
from discovery.base.model import Token
from discovery.cluster.registry.token_index import TokenIndex, token_of_voucher
from discovery.cluster.store import Store
from discovery.host.agent.permission import OPEN, OWN, Proof

RECENT_VOUCHERS_MAX: Final = 256


def _is_local(token: str) -> bool:
    """Return whether a token is a daemon's local token, whose name has an ``@``."""
    return "@" in token.partition(".")[0]


async def _no_voucher(token: str) -> str:
    return ""


class Proofs:
    """The proofs that the entries of a host use.

    Args:
        own_token: returns an edge's own token. It is ``None`` on a node.

    Attributes:
        request_voucher: asks a node for the voucher of a token. Raises RegistryError.
    """

    def __init__(self, store: Callable[[], Store], own_token: Callable[[], str] | None) -> None:
        self.request_voucher: Callable[[str], Awaitable[str]] = _no_voucher
        self._store: Final = store
        self._own_token: Final = own_token
        self._index: Final = TokenIndex(lambda: store().token_table)
        self._in_use: Final[WeakValueDictionary[str, Proof]] = WeakValueDictionary()
        # An application that has stopped may start again during a cut, when no node can give the edge a voucher.
        self._recent: Final[deque[Proof]] = deque(maxlen=RECENT_VOUCHERS_MAX)
        self._requesting: Final = asyncio.Lock()

    def load(self, saved: str) -> Proof:
        """Return the proof that the disk has as this text."""
        if (known := self._in_use.get(saved)) is not None:
            return known
        name, dot, signature = saved.rpartition(".")
        is_voucher = dot and (signature or self._own_token is None)
        return self._in_use.setdefault(name + dot or saved, Proof(saved, saved if is_voucher else ""))

    def of(self, token: str) -> Proof:
        """Return the proof for a token that the cluster has accepted, or that this host has verified."""
        if not token:
            return self.load(OPEN)
        if _is_local(token):
            return self.load(OWN)
        if (secret := self._valid(token)) is None:  # the store may lag behind the node that has accepted it
            proof = self._in_use.setdefault(token, Proof())
        else:
            proof = self.load(token_lifecycle.voucher_subject(secret))
        proof.token = token
        return proof

    def of_file(self, token: str) -> Proof:
        """Return the proof for a service file. One without a token has the daemon's own rights."""
        return self.of(token) if token else self.load(OWN)

    def or_default(self, proof: Proof) -> Proof:
        """Return a proof, unless it is of no use and the cluster has no tokens, so that it accepts any entry."""
        return proof if proof.is_usable or self._store().token_table else self.load(OPEN)

    def has_ended(self, proof: Proof) -> bool:
        """Return whether the token of a proof has expired or was revoked."""
        try:
            if "." in proof.saved:
                token_of_voucher(self._store(), proof.saved)
        except Forbidden:
            return True
        return False

    def is_valid(self, proof: Proof) -> bool:
        """Return whether the cluster would accept a proof, as far as this host can tell."""
        return proof.is_usable and not self.has_ended(proof)

    async def request_vouchers(self, on_change: Callable[[], None]) -> None:
        """Get the vouchers that an edge lacks. Raises ServerError."""
        async with self._requesting:
            history = self._store().history
            for proof in list(self._in_use.values()):
                if proof.history != history and (secret := self._valid(proof.token)) is not None:
                    await self._request(proof, secret)
                    proof.history = history
                    on_change()

    async def _request(self, proof: Proof, secret: Token) -> None:
        try:
            proof.voucher = await self.request_voucher(proof.token)
        except ClientError:
            return
        self._recent.append(proof)
        is_operator = any(rule.startswith("operate") for rule in secret.rules)
        proof.saved = token_lifecycle.voucher_subject(secret) if is_operator else proof.voucher

    # What the cluster would allow, as far as this host can tell

    @property
    def needs_no_token(self) -> bool:
        """Whether the cluster has no tokens, or has accepted an entry of this host without one."""
        return not self._store().token_table or OPEN in self._in_use

    def is_open(self, proof: Proof) -> bool:
        """Return whether the cluster would let a client without a token change the entry of a proof."""
        return not self._store().token_table or proof.saved == OPEN

    def secret_of(self, token: str) -> Token | None:
        """Return the valid secret that a node would check. An edge sends its own in place of its local token."""
        if self._own_token is not None and _is_local(token):
            token = self._own_token()
        return self._valid(token)

    def access_of_file(self, token: str) -> acl.Access:
        """Return the permissions of a service file with this token."""
        is_own_file_of_node = not token and self._own_token is None
        if is_own_file_of_node or not self._store().token_table:
            return acl.FULL
        if self._own_token is not None:
            token = token or self._own_token()
        secret = self._valid(token)
        rules = () if secret is None else secret.rules
        return acl.Access(list(filter(None, map(acl.parse_rule, rules))))

    def _valid(self, token: str) -> Token | None:
        secret = self._index.verify(token)
        if secret is None or token_lifecycle.is_expired(secret, time.time() * 1000):
            return None
        return secret
