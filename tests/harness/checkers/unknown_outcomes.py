"""Infer the outcome of unknown writes from reads, so that the search does not have to guess it. No I/O.

If only one operation writes a value, and reads return it with one revision, then that operation wrote it at that
revision before the first such read ended. Values that were never read are interchangeable. Neither rule changes which
histories are linearizable. Both keep the search small when many outcomes are unknown.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

import msgspec

from harness.checkers.models import Delete, Get, GetResult, Input, Operation, Output, Put, PutResult, Txn, TxnResult

UNREAD: Final = "(unread value)"

_Value = tuple[str, str]
_ReadEnds = Mapping[int, float]
"""For each revision at which a value was read, the earliest end of such a read."""


def resolve_unknown(operations: Sequence[Operation]) -> list[Operation]:
    """Return the operations in the same order, with the outcomes that reads imply filled in."""
    writers = Counter((op.key, op.value) for operation in operations for op in _puts(operation.call))
    reads: dict[_Value, dict[int, float]] = {}
    for operation in operations:
        for key, result in _reads(operation):
            if result.value is not None and operation.returned is not None:
                ends = reads.setdefault((key, result.value), {})
                ends[result.revision] = min(operation.returned, ends.get(result.revision, operation.returned))
    return [
        operation if operation.output is not None else _resolve(operation, writers, reads) for operation in operations
    ]


def _puts(call: Input) -> list[Put]:
    ops: tuple[Get | Put | Delete, ...] = (*call.then, *call.orelse) if isinstance(call, Txn) else (call,)
    return [op for op in ops if isinstance(op, Put)]


def _reads(operation: Operation) -> Iterator[tuple[str, GetResult]]:
    if isinstance(operation.call, Get) and isinstance(operation.output, GetResult):
        yield operation.call.key, operation.output
    elif isinstance(operation.call, Txn) and isinstance(operation.output, TxnResult):
        branch = operation.call.then if operation.output.succeeded else operation.call.orelse
        for op, result in zip(branch, operation.output.results, strict=False):
            if isinstance(result, GetResult):
                yield op.key, result


def _resolve(operation: Operation, writers: Mapping[_Value, int], reads: Mapping[_Value, _ReadEnds]) -> Operation:
    """Resolve one unknown operation. If its reads conflict, return it unchanged for the search to reject."""
    ends: dict[int, float] = {}
    for op in _puts(operation.call):
        for revision, end in reads.get((op.key, op.value), {}).items():
            if writers[op.key, op.value] != 1:
                return operation
            ends[revision] = min(end, ends.get(revision, end))
    if not ends:
        return msgspec.structs.replace(operation, call=_mask_values(operation.call))
    [(revision, end), *others] = ends.items()
    output = _output(operation.call, revision)
    if others or output is None or end < operation.invoked:
        return operation
    return msgspec.structs.replace(operation, returned=end, output=output)


def _output(call: Input, revision: int) -> Output | None:
    if isinstance(call, Put):
        return PutResult(revision)
    if isinstance(call, Txn) and not any(isinstance(op, Put) for op in call.orelse):
        results = tuple(PutResult(revision) for op in call.then if isinstance(op, Put))
        return TxnResult(True, revision, results) if len(results) == len(call.then) else None
    return None


def _mask_values(call: Input) -> Input:
    if isinstance(call, Put):
        return msgspec.structs.replace(call, value=UNREAD)
    if isinstance(call, Txn):
        then, orelse = (tuple(map(_mask_values, branch)) for branch in (call.then, call.orelse))
        return msgspec.structs.replace(call, then=then, orelse=orelse)
    return call
