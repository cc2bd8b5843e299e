"""Execute a Consul transaction as one ``Batch`` command, which can hold what a ``Txn`` command cannot.

That is catalog operations, and writes below a tree that the same transaction deletes. The command is conditional on
everything that was read, including whole trees, and is planned again after a conflict.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence, Set
from typing import Any

import msgspec

from discovery import feature_levels, limits
from discovery.api.consul.backend.txn_catalog import CatalogOp, CatalogTxn, Result
from discovery.api.consul.backend.txn_executor import with_revision
from discovery.api.consul.backend.txn_plan import READ_VERBS, Op, OpError, OpResult, TxnPlan
from discovery.api.consul.protocol.request import ConsulRequest
from discovery.catalog.fields import ConsulError, reject
from discovery.catalog.planner import CatalogPlan
from discovery.catalog.sessions import expired_delays
from discovery.catalog.writer import CatalogWriter
from discovery.errors import RegistryError, TooLarge
from discovery.model import KeyRecord


class BatchOutcome(msgspec.Struct, frozen=True):
    """The results in the order of their operations, or the errors that prevented the transaction."""

    results: Sequence[OpResult | dict[str, Any]] = ()
    errors: Sequence[OpError] = ()


class _Aborted(Exception):
    """Operations failed, so the plan must not be committed."""

    def __init__(self, errors: list[OpError], delays: list[KeyRecord]) -> None:
        super().__init__()
        self.errors = errors
        self.delays = delays


def needs_batch(ops: Sequence[Op | CatalogOp]) -> bool:
    """Return whether a transaction has a catalog operation, or writes a key below a tree that it has deleted."""
    deleted: tuple[str, ...] = ()
    for op in ops:
        if isinstance(op, CatalogOp):
            return True
        if op.verb == "delete-tree":
            deleted += (op.key,)
        elif op.verb not in READ_VERBS and op.key.startswith(deleted):
            return True
    return False


class _Evaluation:
    """The operation for :class:`CatalogWriter`. It keeps the results of its last run."""

    def __init__(
        self, request: ConsulRequest, ops: Sequence[Op | CatalogOp], check_op: Callable[[CatalogOp], None]
    ) -> None:
        self._request = request
        self._ops = ops
        self._check_op = check_op
        self.expired_lock_delays: Set[int] = frozenset()
        self._results: list[OpResult | tuple[str, Result]] = []

    def __call__(self, catalog: CatalogPlan) -> None:
        keys = TxnPlan((), catalog.plan, self.expired_lock_delays)
        entries = CatalogTxn(catalog, self._request)
        self._results = []
        for position, op in enumerate(self._ops):
            if isinstance(op, Op):
                self._results += keys.run(position, op)
                continue
            try:
                self._check_op(op)
                if (result := entries.run(op)) is not None:
                    self._results.append((op.kind, result))
            except ConsulError as error:
                keys.errors.append(OpError(position, error.text))
        if keys.errors:
            raise _Aborted(keys.errors, keys.delays)
        keys.add_writes(catalog.plan)
        catalog.changes_definitions = True  # the quota that is reserved for health changes is not for transactions

    def results(self, revision: int) -> list[OpResult | dict[str, Any]]:
        return [
            with_revision(item, revision) if isinstance(item, OpResult) else {item[0]: item[1](revision)}
            for item in self._results
        ]


async def execute_batch(
    request: ConsulRequest, ops: Sequence[Op | CatalogOp], check_op: Callable[[CatalogOp], None]
) -> BatchOutcome:
    """Apply all operations, or none of them.

    Args:
        check_op: raises :class:`ConsulError` for an operation that is not allowed.

    Raises:
        ConsulError: if the transaction is too large, or the cluster cannot apply it atomically.
        RegistryError: if a permission is missing, or the write failed or its outcome is unknown.
    """
    call = request.call
    if call.registry.level < feature_levels.ATOMIC:
        reject(
            "A transaction cannot have Node, Service or Check operations, or write below a tree that it deletes, "
            f"until all members are upgraded to feature level {feature_levels.ATOMIC}"
        )
    evaluation = _Evaluation(request, ops, check_op)
    while True:
        writer = CatalogWriter(call.registry, call.actor, call.access)
        try:
            await writer.request(evaluation)
        except _Aborted as aborted:
            leases = await expired_delays(aborted.delays, call.registry.remaining)
            if leases <= evaluation.expired_lock_delays:
                return BatchOutcome(errors=aborted.errors)
            evaluation.expired_lock_delays |= leases
            continue
        except TooLarge:
            reject(f"Transaction is too large: it may write at most {limits.COMMAND_BYTES_MAX} bytes; split it", 413)
        except RegistryError:
            if not writer.revision:  # otherwise it is applied, and the leader updates the rest of a node's instances
                raise
        return BatchOutcome(evaluation.results(writer.revision))
