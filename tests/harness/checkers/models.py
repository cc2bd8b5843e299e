"""The sequential specification of the key-value store, for the linearizability checker. No I/O.

:meth:`RegistryModel.step` returns the states that an operation can lead to, given its response. An empty result means
that the response is impossible in that state.

Revisions are part of the specification. One counter increases with every change, so a write's revision exceeds all
revisions observed before it, and a read reports the revision at which it was served. After a write with an unknown
outcome, the key's revision is unknown until a client reads it. A comparison with it may then go either way, so the
model errs toward accepting the history.
"""

from math import inf
from typing import Final

import msgspec


class Get(msgspec.Struct, frozen=True, tag=True):
    """A strong read of one key."""

    key: str


class Put(msgspec.Struct, frozen=True, tag=True):
    """A write. ``if_revision`` makes it a compare-and-swap; 0 means that the key must not exist."""

    key: str
    value: str
    if_revision: int | None = None


class Delete(msgspec.Struct, frozen=True, tag=True):
    """A deletion. Deleting an absent key changes nothing."""

    key: str
    if_revision: int | None = None


class Txn(msgspec.Struct, frozen=True, tag=True):
    """A transaction. It runs ``then`` if each key in ``compare`` has that revision (0: absent), else ``orelse``."""

    compare: tuple[tuple[str, int], ...]
    then: tuple[Get | Put | Delete, ...]
    orelse: tuple[Get | Put | Delete, ...] = ()


class GetResult(msgspec.Struct, frozen=True, tag=True):
    """The result of a read: the value (``None`` if absent), its revision, and the store's revision at that time."""

    value: str | None
    revision: int = 0
    as_of: int | None = None


class PutResult(msgspec.Struct, frozen=True, tag=True):
    """A successful write. ``created`` is whether the key was absent before, if the response reports that."""

    revision: int | None = None
    created: bool | None = None


class DeleteResult(msgspec.Struct, frozen=True, tag=True):
    """A successful deletion. ``count`` and ``revision`` are set if the response reports them."""

    count: int | None = None
    revision: int | None = None


class ConditionFailed(msgspec.Struct, frozen=True, tag=True):
    """The result of a conditional operation whose condition was false. Nothing changed."""


class TxnResult(msgspec.Struct, frozen=True, tag=True):
    """The result of a transaction: the branch taken, the revision, and the result of each operation."""

    succeeded: bool
    revision: int
    results: tuple[GetResult | PutResult | DeleteResult, ...]


Input = Get | Put | Delete | Txn
Output = GetResult | PutResult | DeleteResult | ConditionFailed | TxnResult


class Operation(msgspec.Struct, frozen=True):
    """One operation as a client observed it, with times in monotonic seconds.

    ``returned`` and ``output`` are ``None`` if the outcome is unknown. ``note`` names the node that responded.
    """

    client: int
    call: Input
    invoked: float
    returned: float | None = None
    output: Output | None = None
    note: str = ""

    def __str__(self) -> str:
        end = "…" if self.returned is None else f"{self.returned:.4f}"
        result = "unknown" if self.output is None else str(self.output)
        node = f" at {self.note}" if self.note else ""
        return f"[{self.invoked:.4f} - {end}] client {self.client}{node}: {self.call} → {result}"


class Cell(msgspec.Struct, frozen=True):
    """An existing key. ``revision`` is ``None`` until a client observes it, and is then known to exceed ``above``."""

    value: str
    revision: int | None
    above: int = 0


class State(msgspec.Struct, frozen=True):
    """The existing keys, and the highest revision that any client has observed (``floor``)."""

    floor: int = 0
    cells: tuple[tuple[str, Cell], ...] = ()

    def cell(self, key: str) -> Cell | None:
        """Return the key's cell, or ``None`` if the key is absent."""
        return next((cell for name, cell in self.cells if name == key), None)

    def with_cell(self, key: str, cell: Cell | None) -> State:
        """Return a copy with this key changed. ``None`` removes the key."""
        others = [item for item in self.cells if item[0] != key]
        return State(self.floor, tuple(sorted([*others, (key, cell)] if cell else others, key=_name)))

    def observe(self, revision: int | None) -> State:
        """Return the state after a client has observed a revision."""
        return self if revision is None or revision <= self.floor else State(revision, self.cells)


def _name(item: tuple[str, Cell]) -> str:
    return item[0]


YES: Final = (True,)
NO: Final = (False,)
EITHER: Final = (True, False)


def _matches(state: State, key: str, revision: int | None) -> tuple[bool, ...]:
    """Return the possible results of comparing a key's revision."""
    cell = state.cell(key)
    if revision is None:
        return YES
    if cell is None:
        return YES if revision == 0 else NO
    if cell.revision is not None:
        return YES if revision == cell.revision else NO
    return EITHER if revision > cell.above else NO


def keys_of(operation: Input) -> tuple[str, ...]:
    """Return the keys that an operation touches."""
    if not isinstance(operation, Txn):
        return (operation.key,)
    inner = [op.key for op in (*operation.then, *operation.orelse)]
    return tuple(dict.fromkeys([*(key for key, _ in operation.compare), *inner]))


class RegistryModel:
    """A sequential store with compare-and-swap, deletion and transactions.

    Instances are modeled as keys whose writes also report whether they created the key.
    """

    initial: Final = State()

    def clock(self, state: State) -> float:
        """Return a logical time that no step decreases."""
        return state.floor

    def deadline(self, output: Output | None) -> float:
        """Return the highest clock at which ``output`` is possible."""
        match output:
            case GetResult(as_of=int(as_of)):
                return as_of
            case PutResult(revision=int(revision)):
                return revision - 1
            case DeleteResult(revision=int(revision)) | TxnResult(revision=revision):
                return revision
        return inf

    def step(self, state: State, call: Input, output: Output | None) -> list[State]:
        """Return the states that ``call`` can lead to if it returned ``output``.

        Args:
            output: ``None`` if the outcome is unknown. Only changed states are returned then, because the search
                already covers the case that the operation never happened.
        """
        if isinstance(call, Get):
            return _get(state, call, output)
        if isinstance(call, Txn):
            return _txn(state, call, output)
        comparison = _matches(state, call.key, call.if_revision)
        if isinstance(output, ConditionFailed):
            return [state] if False in comparison else []
        if True not in comparison:
            return []
        state = state.observe(call.if_revision)
        return _put(state, call, output) if isinstance(call, Put) else _delete(state, call, output)


def _get(state: State, call: Get, output: Output | None) -> list[State]:
    if output is None or not isinstance(output, GetResult) or (output.as_of is not None and output.as_of < state.floor):
        return []
    cell = state.cell(call.key)
    if cell is None or output.value is None:
        return [state.observe(output.as_of)] if cell is None and output.value is None else []
    if cell.value != output.value:
        return []
    if cell.revision is None:
        if output.revision <= cell.above or (output.as_of is not None and output.revision > output.as_of):
            return []
        state = state.with_cell(call.key, Cell(cell.value, output.revision))
    elif cell.revision != output.revision:
        return []
    return [state.observe(output.revision).observe(output.as_of)]


def _put(state: State, call: Put, output: Output | None) -> list[State]:
    if output is None:
        return [state.with_cell(call.key, Cell(call.value, None, state.floor))]
    if not isinstance(output, PutResult) or (output.revision is not None and output.revision <= state.floor):
        return []
    if output.created is not None and output.created != (state.cell(call.key) is None):
        return []
    above = 0 if output.revision is not None else state.floor
    return [state.with_cell(call.key, Cell(call.value, output.revision, above)).observe(output.revision)]


def _delete(state: State, call: Delete, output: Output | None) -> list[State]:
    exists = state.cell(call.key) is not None
    if output is None:
        return [state.with_cell(call.key, None)] if exists else []
    if not isinstance(output, DeleteResult) or (output.count is not None and output.count != exists):
        return []
    if output.revision is not None and output.revision < state.floor + (1 if exists else 0):
        return []
    return [state.with_cell(call.key, None).observe(output.revision)]


def _txn(state: State, call: Txn, output: Output | None) -> list[State]:
    if output is not None and not isinstance(output, TxnResult):
        return []
    comparisons = [_matches(state, key, revision) for key, revision in call.compare]
    branches = [True] if all(True in comparison for comparison in comparisons) else []
    branches += [False] if any(False in comparison for comparison in comparisons) else []
    states = []
    for succeeded in branches:
        if output is None or output.succeeded == succeeded:
            states += _branch(_learn_revisions(state, call) if succeeded else state, call, succeeded, output)
    return states


def _learn_revisions(state: State, call: Txn) -> State:
    """Record the revisions revealed by the transaction's successful comparisons."""
    for key, revision in call.compare:
        cell = state.cell(key)
        if cell is not None and cell.revision is None:
            state = state.with_cell(key, Cell(cell.value, revision))
        state = state.observe(revision)
    return state


_RESULT_TYPES: Final = {Get: GetResult, Put: PutResult, Delete: DeleteResult}


def _branch(state: State, call: Txn, succeeded: bool, output: TxnResult | None) -> list[State]:
    ops = call.then if succeeded else call.orelse
    before, changed = state, False
    revision = output.revision if output is not None else None
    if output is not None and [type(result) for result in output.results] != [_RESULT_TYPES[type(op)] for op in ops]:
        return []
    for position, op in enumerate(ops):
        cell = state.cell(op.key)
        result = output.results[position] if output is not None else None
        if isinstance(op, Get):
            states = [state] if result is None else _get(state, op, result)
            if not states:
                return []
            [state] = states
        elif isinstance(op, Put):
            changed = True
            state = state.with_cell(op.key, Cell(op.value, revision, state.floor if revision is None else 0))
        else:
            if isinstance(result, DeleteResult) and result.count is not None and result.count != (cell is not None):
                return []
            changed = changed or cell is not None
            state = state.with_cell(op.key, None)
    if output is None:
        return [state] if state.cells != before.cells else []
    if output.revision < state.floor + (1 if changed else 0):
        return []
    return [state.observe(output.revision)]
