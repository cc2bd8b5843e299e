"""Commit a small plan of keys and leases, provided that no key that it read has changed (its *guards*).

From feature level ``ATOMIC`` on, this is one command. Below it, leases are granted first and the keys are written in
one transaction. :func:`.plan.separate_commands` is not enough there: it guards only the written keys, and locks also
depend on others.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from discovery import feature_levels
from discovery.catalog.plan import Plan
from discovery.command import Batch, Command, Compare, Delete, Revoke, Txn, TxnDone, Written
from discovery.errors import ClientError, NotFound, Overloaded, PreconditionFailed

Write = Callable[[Command], Awaitable[Written | TxnDone]]
"""Applies a command and returns once the local state includes it."""


async def commit_keys(plan: Plan, write: Write, level: int) -> bool:
    """Apply the plan; return false if it is out of date and nothing was changed. Raises RegistryError."""
    batch = plan.batch()
    try:
        await (write(batch) if level >= feature_levels.ATOMIC else _grant_then_transact(batch, write))
    except (PreconditionFailed, NotFound):  # a guard failed, or a new lease expired before it was used
        return False
    return True


async def _grant_then_transact(batch: Batch, write: Write) -> None:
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
