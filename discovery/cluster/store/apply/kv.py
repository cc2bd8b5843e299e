"""Key-value commands: put, delete and transactions, modeled on etcd.

Failure texts are replicated state and must not change; :mod:`discovery.cluster.store.failure_text` rewords them for
users.
"""

from collections.abc import Callable, Iterable, Sequence
from itertools import chain, islice
from operator import eq, gt, lt, ne
from typing import Any, Final

from discovery.base import feature_levels, limits
from discovery.base.command import Compare, Delete, Failure, Get, OpResult, Put, Result, Txn, TxnDone, TxnOp
from discovery.base.errors import FieldError
from discovery.base.model import KeyRecord
from discovery.base.reserved_keys import core_keys
from discovery.base.validation import key_rules, number_rules
from discovery.cluster.store.apply import fixed_limits
from discovery.cluster.store.apply.catalog import check_attachment_limit
from discovery.cluster.store.apply.context import ApplyContext, check_revision, invalid, unknown_lease
from discovery.cluster.store.apply.quotas import Growth, fits_any_keys

_OPERATORS: Final[dict[str, Callable[[Any, Any], bool]]] = {"==": eq, "!=": ne, "<": lt, ">": gt}
_ABSENT: Final = KeyRecord(b"", 0, 0, 0, 0)
_TARGETS: Final[dict[str, Callable[[KeyRecord], int | bytes]]] = {
    "revision": lambda record: record.mod_revision,
    "create_revision": lambda record: record.create_revision,
    "version": lambda record: record.version,
    "value": lambda record: record.value,
    "lease": lambda record: record.lease,
}


def put(ctx: ApplyContext, command: Put) -> Result:
    """Write a key."""
    if errors := _put_errors(command, ctx.level) + number_rules.revision(command.if_revision):
        return invalid(errors)
    old = ctx.tables.keys.records.get(command.key)
    if refusal := check_revision(command.if_revision, old.mod_revision if old else 0):
        return refusal
    is_free = not command.lease and ctx.level >= feature_levels.QUOTAS and fits_any_keys(ctx.tables, 1)
    if not is_free and (refusal := _check_capacity(ctx, [command])):
        return refusal
    ctx.put_key(command.key, command.value, command.lease)
    return ctx.written(created=old is None)


def delete(ctx: ApplyContext, command: Delete) -> Result:
    """Delete a key, or all keys with a prefix. A missing key is not an error."""
    errors = key_rules.key(command.key, prefix=command.prefix, level=ctx.level)
    errors += number_rules.revision(command.if_revision)
    if command.prefix and command.if_revision is not None:
        errors.append(FieldError("if_revision", "must not be given together with prefix"))
    if errors := errors + _limit_errors(command):
        return invalid(errors)
    old = ctx.tables.keys.records.get(command.key)
    refusal = check_revision(command.if_revision, old.mod_revision if old else 0) or _check_delete_limit(ctx, [command])
    return ctx.written(deleted=_delete(ctx, command)) if refusal is None else refusal


def _limit_errors(op: Delete) -> list[FieldError]:
    limit = limits.DELETIONS_PER_COMMAND_MAX if op.prefix else 0
    return [] if 0 <= op.limit <= limit else [FieldError("limit", f"must be 0..{limit}", op.limit)]


def _check_delete_limit(ctx: ApplyContext, ops: Iterable[TxnOp]) -> Failure | None:
    """Return a failure if the deletes would remove too many keys, which would stall every node.

    Counting stops at the limit. A key matched by two deletes counts twice.
    """
    if ctx.level < feature_levels.BOUNDED:
        return None
    limit = limits.DELETIONS_PER_COMMAND_MAX
    matching = chain.from_iterable(_matching(ctx, op) for op in ops if isinstance(op, Delete))
    keys = list(islice(matching, limit + 1))
    if len(keys) <= limit:
        return _check_deleted_size(keys)
    remedy = f"repeat DELETE with ?prefix=true&limit={limit}, or use longer prefixes"
    text = f"more than {limit} keys would go at once: {remedy}"
    return Failure("too_large", text, "prefix", f"must be of at most {limit} keys")


def _check_deleted_size(keys: list[str]) -> Failure | None:
    """Return a failure if the keys are too long for one revision. Only the keys of feature level 8 can be."""
    limit = limits.DELETED_KEYS_CHARS_MAX
    if sum(map(len, keys)) <= limit:
        return None
    text = f"the keys to delete have more than {limit} characters in total: use a longer prefix or a smaller limit"
    return Failure("too_large", text, "prefix", f"must match keys of at most {limit} characters in total")


def _matching(ctx: ApplyContext, op: Delete | Get) -> Iterable[str]:
    """Return the keys that an operation covers."""
    keys = ctx.tables.keys
    if not op.prefix:
        return [op.key] if op.key in keys.records else []
    limit = op.limit or None if isinstance(op, Delete) else None
    if ctx.level < feature_levels.OWN_KEYS:
        return islice(_with_own_keys(ctx, op), limit)
    if isinstance(op, Delete):
        return islice(keys.deletable(op.key, ctx.level), limit)
    return keys.listed(op.key, level=ctx.level)


def _with_own_keys(ctx: ApplyContext, op: Delete | Get) -> Iterable[str]:
    """Return the keys that a prefix covers below feature level 15. From level 8, it skips agents and settings."""
    keys = ctx.tables.keys
    names_folder = isinstance(op, Get) and op.key.startswith(core_keys.ALL)
    if ctx.level < feature_levels.AGENTS or names_folder:
        return keys.with_prefix(op.key)
    return keys.without_agent_records(keys.with_prefix(op.key))


def _delete(ctx: ApplyContext, op: Delete) -> int:
    keys = list(_matching(ctx, op))
    for key in keys:
        ctx.remove_key(key, "deleted")
    return len(keys)


def _put_errors(op: Put, level: int) -> list[FieldError]:
    errors = key_rules.key(op.key, level=level) + key_rules.value(op.value, op.key, level)
    return errors + number_rules.lease_id(op.lease) if op.lease else errors


def _check_capacity(ctx: ApplyContext, ops: Sequence[TxnOp]) -> Failure | None:
    """Return a failure if a lease is unknown or full, or if the keys would exceed a quota."""
    puts = [op for op in ops if isinstance(op, Put)]
    if not puts:
        return None
    if ctx.level < feature_levels.QUOTAS:
        return fixed_limits.key_refusal(ctx, puts) or _check_leases(ctx, puts)
    if fits_any_keys(ctx.tables, len(puts)):
        return _check_leases(ctx, puts)
    growth = Growth(ctx)
    deleted = chain.from_iterable(_matching(ctx, op) for op in ops if isinstance(op, Delete))
    for key in dict.fromkeys(islice(deleted, limits.DELETIONS_PER_COMMAND_MAX)):
        growth.delete_key(key)
    for op in puts:
        growth.put_key(op.key, op.value)
    return growth.refusal() or _check_leases(ctx, puts)


def _check_leases(ctx: ApplyContext, puts: list[Put]) -> Failure | None:
    by_lease: dict[int, list[str]] = {}
    for op in puts:
        if op.lease:
            by_lease.setdefault(op.lease, []).append(op.key)
    for lease_id, attached in by_lease.items():
        if lease_id not in ctx.tables.leases.records:
            return unknown_lease(lease_id)
        if refusal := check_attachment_limit(ctx, lease_id, attached):
            return refusal
    return None


def txn(ctx: ApplyContext, command: Txn) -> Result:
    """Evaluate the conditions and run one branch atomically, in one revision."""
    if errors := _txn_errors(command, ctx.level):
        return invalid(errors)
    succeeded = all(_holds(ctx, compare) for compare in command.compare)
    ops = command.then if succeeded else command.orelse
    refusal = _check_capacity(ctx, ops)
    if refusal is None and set(map(type, ops)) != {Put}:
        refusal = _check_delete_limit(ctx, ops) or _check_result_size(ctx, ops)
    if refusal is not None:
        return refusal
    results = tuple(_execute(ctx, op) for op in ops)
    written = ctx.written()
    return TxnDone(written.revision, written.changed, succeeded, results)


def _txn_errors(command: Txn, level: int) -> list[FieldError]:
    errors: list[FieldError] = []
    for field, items in (("compare", command.compare), ("then", command.then), ("else", command.orelse)):
        if len(items) > limits.TXN_OPS_MAX:
            errors.append(FieldError(field, f"must be at most {limits.TXN_OPS_MAX} entries", len(items)))
    if errors:
        return errors
    for position, compare in enumerate(command.compare):
        if found := _compare_errors(compare, level):
            errors += _prefix_fields(f"compare[{position}]", found)
    return errors + _branch_errors("then", command.then, level) + _branch_errors("else", command.orelse, level)


def _prefix_fields(path: str, errors: Iterable[FieldError]) -> list[FieldError]:
    return [FieldError(f"{path}.{error.field}", error.rule, error.value) for error in errors]


def _compare_errors(compare: Compare, level: int) -> list[FieldError]:
    errors = key_rules.key(compare.key, level=level)
    if isinstance(compare.value, bytes) != (compare.target == "value"):
        errors.append(FieldError("value", "must be bytes for target value, a number for any other target"))
    return errors


def _branch_errors(branch: str, ops: tuple[TxnOp, ...], level: int) -> list[FieldError]:
    errors: list[FieldError] = []
    for position, op in enumerate(ops):
        if found := _op_errors(op, level):
            errors += _prefix_fields(f"{branch}[{position}]", found)
    return errors if errors or len(ops) < 2 else _overlaps(branch, ops)


def _op_errors(op: TxnOp, level: int) -> list[FieldError]:
    errors = _put_errors(op, level) if isinstance(op, Put) else key_rules.key(op.key, prefix=op.prefix, level=level)
    if not isinstance(op, Get) and op.if_revision is not None:
        errors.append(FieldError("if_revision", "must be a compare of the transaction"))
    if isinstance(op, Delete) and op.limit:
        errors.append(FieldError("limit", "must not be given in a transaction"))
    return errors


def _overlaps(branch: str, ops: tuple[TxnOp, ...]) -> list[FieldError]:
    """Reject a branch that changes a key twice (as etcd does), since one revision cannot hold two versions of it."""
    puts = [op.key for op in ops if isinstance(op, Put)]
    if len(set(puts)) < len(puts):
        return [FieldError(branch, "must not put a key twice")]
    for op in ops:
        if isinstance(op, Delete):
            hit = next((key for key in puts if key == op.key or (op.prefix and key.startswith(op.key))), None)
            if hit is not None:
                return [FieldError(branch, "must not put and delete the same key", hit)]
    return []


def _holds(ctx: ApplyContext, compare: Compare) -> bool:
    record = ctx.tables.keys.records.get(compare.key, _ABSENT)
    if record is _ABSENT and compare.target == "value":
        return False
    return _OPERATORS[compare.op](_TARGETS[compare.target](record), compare.value)


def _check_result_size(ctx: ApplyContext, ops: tuple[TxnOp, ...]) -> Failure | None:
    """Return a failure if the gets could exceed the result limit, assuming that each also reads the puts.

    Counting stops at the limit, so that a hundred reads of a million keys cannot stall every node.
    """
    records = ctx.tables.keys.records
    row_overhead = limits.TXN_ROW_BYTES if ctx.level >= feature_levels.EXACT else 0
    gets = [op for op in ops if isinstance(op, Get)]
    size = len(gets) * sum(len(op.value) + len(op.key) for op in ops if isinstance(op, Put))
    for key in chain.from_iterable(_matching(ctx, op) for op in gets):
        if size > limits.TXN_RESULT_BYTES_MAX:
            break
        size += row_overhead + len(key) + len(records[key].value)
    if size <= limits.TXN_RESULT_BYTES_MAX:
        return None
    rule = f"must answer at most {limits.TXN_RESULT_BYTES_MAX} bytes"
    return Failure("too_large", f"the gets of a transaction {rule}: read fewer keys, or outside of it", "get", rule)


def _execute(ctx: ApplyContext, op: TxnOp) -> OpResult:
    if isinstance(op, Put):
        ctx.put_key(op.key, op.value, op.lease)
        return OpResult("put")
    if isinstance(op, Delete):
        return OpResult("delete", _delete(ctx, op))
    records = ctx.tables.keys.records
    return OpResult("get", 0, tuple((key, records[key]) for key in _matching(ctx, op)))
