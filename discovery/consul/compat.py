"""Commit a plan below feature level ``ATOMIC``, which lacks the command ``Batch``."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator

import msgspec

from discovery import limits
from discovery.command import (
    Batch,
    Command,
    Compare,
    Delete,
    Deregister,
    Put,
    Register,
    Revoke,
    SetStatus,
    Txn,
    TxnDone,
    Written,
)
from discovery.errors import ClientError, Overloaded, PreconditionFailed
from discovery.reserved_keys import consul_names
from discovery.store.apply.batch import target


def separate_commands(batch: Batch) -> Iterator[Command]:
    """Split a batch into several commands. Only writes stay guarded.

    Keys are written before their instance and deleted after it, so a client can repeat an interrupted request.
    """
    yield from batch.grants
    yield from (change for change in batch.instances if isinstance(change, Deregister))
    key_guards = dict(batch.guards.keys)
    ops: list[Put | Delete] = [*batch.puts, *map(Delete, batch.deletes)]
    for start in range(0, len(ops), limits.TXN_OPS_MAX):
        chunk = tuple(ops[start : start + limits.TXN_OPS_MAX])
        keys = (_guarded_key(op.key) for op in chunk if isinstance(op, Put))
        yield Txn(
            tuple(Compare(key, "revision", "==", key_guards[key]) for key in keys if key in key_guards), chunk, ()
        )
    revisions = {guard[:3]: guard[3] for guard in batch.guards.instances}
    for change in batch.instances:
        if isinstance(change, Register):
            yield msgspec.structs.replace(change, if_revision=revisions.get(target(change)))
        elif isinstance(change, SetStatus):
            yield change


def _guarded_key(key: str) -> str:
    """Return the key whose revision guards a write to ``key``: an output depends on its check."""
    return consul_names.CHECKS + key.removeprefix(consul_names.OUTPUTS) if key.startswith(consul_names.OUTPUTS) else key


async def grant_then_transact(batch: Batch, write: Callable[[Command], Awaitable[Written | TxnDone]]) -> None:
    """Grant the leases of a batch, and write its keys in one transaction.

    :func:`separate_commands` is not enough for locks: it guards only the written keys, and they also depend on others.
    """
    for grant in batch.grants:
        await write(grant)
    compares = tuple(Compare(key, "revision", "==", revision) for key, revision in batch.guards.keys)
    try:
        result = await write(Txn(compares, (*map(Delete, batch.deletes), *batch.puts), ()))
        if isinstance(result, TxnDone) and not result.succeeded:
            raise PreconditionFailed("a key changed after it was read")
    except (ClientError, Overloaded):
        for grant in batch.grants:
            await write(Revoke(grant.id))
        raise
