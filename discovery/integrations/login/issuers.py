"""The issuers that the cluster trusts, and their tokens.

An issuer is a reserved key, so only an operator can write it, and backups hold it. A restore keeps the cluster's own
version, so a removed issuer leaves an empty key. A token's name says which issuer and subject it belongs to.
"""

import asyncio
import contextlib
import hashlib
from collections.abc import Collection
from typing import Final

import msgspec

from discovery.api.request.context import Call
from discovery.base.access import stored_rules, token_lifecycle
from discovery.base.command import DropToken
from discovery.base.model import Token
from discovery.base.reserved_keys import core_keys
from discovery.base.reserved_keys.issuer_record import Issuer
from discovery.cluster.store import Store
from discovery.integrations.login import rules

PREFIX: Final = core_keys.ISSUERS
_REVOCATIONS_AT_ONCE: Final = 16
_decode: Final = msgspec.json.Decoder(Issuer).decode


def find(store: Store, name: str) -> Issuer | None:
    """Return the issuer with a name. A key that an operator has overwritten with something else is none."""
    if (record := store.key(PREFIX + name)) is not None:
        with contextlib.suppress(msgspec.MsgspecError, ValueError):
            return issuer if (issuer := _decode(record.value)).name == name else None
    return None


def find_all(store: Store) -> list[Issuer]:
    """Return the issuers, ordered by name."""
    return list(filter(None, (find(store, key.removeprefix(PREFIX)) for key, _ in store.keys(PREFIX))))


def withdrawn(old: Issuer, new: Issuer | None) -> set[str]:
    """Return the rules that no longer hold after a change."""
    is_same = new is not None and (new.issuer, new.audience) == (old.issuer, old.audience)
    kept = stored_rules.to_show(new.allow) if new and is_same else ()
    return set(stored_rules.to_show(old.allow)).difference(kept)


def token_prefix(issuer: Issuer, subject: str) -> str:
    """Return the start of the names of a subject's tokens; see :func:`token_lifecycle.login_issuer`."""
    digest = hashlib.sha256(repr((issuer.issuer, subject)).encode()).hexdigest()
    return f"jwt-{issuer.name}-{digest[:12]}-"


async def revoke(call: Call, name: str, granted_by: Collection[str] | None = None) -> int:
    """Revoke an issuer's tokens, and return their number. Raises RegistryError.

    Args:
        granted_by: revoke only the tokens that never expire and may have a permission from one of these rules.
    """
    tokens = [token for token in call.store.tokens() if token_lifecycle.login_issuer(token.name) == name]
    if granted_by is not None:
        tokens = [token for token in tokens if not token.expires_ms and _may_be_from(token, granted_by)]
    for start in range(0, len(tokens), _REVOCATIONS_AT_ONCE):
        batch = tokens[start : start + _REVOCATIONS_AT_ONCE]
        await asyncio.gather(*(call.registry.write(DropToken(token.name), actor=call.actor) for token in batch))
    return len(tokens)


def _may_be_from(token: Token, granted_by: Collection[str]) -> bool:
    permissions = stored_rules.to_show(token.rules)
    return any(rules.may_have_granted(rule, permission) for rule in granted_by for permission in permissions)
