"""Revoke the tokens of a host that is removed. See :mod:`discovery.base.access.host_tokens`."""

import contextlib
import time
from typing import Final

from discovery.base import limits
from discovery.base.access import host_tokens, token_lifecycle
from discovery.base.command import Delete, DropToken, Put
from discovery.base.errors import ClientError, Overloaded
from discovery.cluster.registry.served import ServedRegistry
from discovery.cluster.store import Store

REVOKED: Final = "X-Registry-Revoked"
"""The response header of a removal that names the host's token."""


def is_granted(store: Store, name: str) -> bool:
    """Return whether a host's token exists."""
    return (token := store.token(name)) is not None and host_tokens.is_host_token(name, token.rules)


def is_revoked(store: Store, name: str) -> bool:
    """Return whether a token was revoked by the removal of its host, which has not joined again."""
    return store.token(name) is None and store.key(host_tokens.TOMBSTONES + name) is not None


def has_joined(store: Store, name: str) -> bool:
    """Return whether a host has this token, or had it until its removal."""
    return is_granted(store, name) or is_revoked(store, name)


async def revoke(registry: ServedRegistry, name: str, actor: str) -> None:
    """Revoke a host's token, unless there is none or a member has it. Raises ServerError."""
    if not _is_revocable(registry, name):
        return
    with contextlib.suppress(ClientError, Overloaded):  # a full quota must not keep the token valid
        await _write_tombstone(registry, name, actor)
    # A member's removal shows before it is committed. After a later write it is either committed or undone.
    if _is_revocable(registry, name):
        await registry.write(DropToken(name), actor=actor)


async def revoke_logins(registry: ServedRegistry, host: str, actor: str) -> None:
    """Revoke the tokens that would last until a host's workloads log out. Raises ServerError."""
    for token in registry.store.tokens():
        if token_lifecycle.login_host(token) == host:
            await registry.write(DropToken(token.name), actor=actor)


def _is_revocable(registry: ServedRegistry, name: str) -> bool:
    members = registry.status().members
    return is_granted(registry.store, name) and all(host_tokens.of_node(member.id) != name for member in members)


async def _write_tombstone(registry: ServedRegistry, name: str, actor: str) -> None:
    await registry.write(Put(host_tokens.TOMBSTONES + name, b"%d" % (time.time_ns() // 1_000_000)), actor=actor)
    oldest_first = sorted(registry.store.keys(host_tokens.TOMBSTONES), key=lambda item: item[1].value)
    for key, _ in oldest_first[: -limits.REMOVED_HOSTS_MAX]:
        await registry.write(Delete(key), actor=actor)
