"""Check that a history is linearizable: each operation appears to take effect at one instant while it is open.

No I/O. This is the search of Wing and Gong ("Testing and verifying concurrent objects", 1993) with two optimizations
from Lowe ("Testing for linearizability", 2017) and porcupine. Visited states are not searched again, and an operation
is linearized only when a response forces it ("just in time"). Linearizability is local (Herlihy and Wing), so the
history is partitioned by key. Keys that one transaction touches stay in the same partition.

A *configuration* is one possibility at a point in time: the open operations that have taken effect, and the state. An
operation with an unknown outcome stays open forever and may take effect at any later time, or never. If two
configurations differ only in such operations, the one that has used a subset dominates the other, which is dropped.
Without this, every unknown write would double the search.
"""

import heapq
from bisect import bisect
from collections import defaultdict
from collections.abc import Hashable, Iterable, Sequence
from math import inf
from typing import Any, Final, Literal, Protocol

import msgspec

from harness.checkers.models import Operation, RegistryModel, keys_of
from harness.checkers.unknown_outcomes import resolve_unknown

STEPS_MAX: Final = 2_000_000
PRINTED_MAX: Final = 30


class Model(Protocol):
    """A sequential specification; see :class:`harness.checkers.models.RegistryModel`."""

    @property
    def initial(self) -> Hashable:
        """The state before the first operation."""

    def step(self, state: Any, call: Any, output: Any) -> Sequence[Hashable]:
        """Return the possible states after ``call`` returned ``output``. An empty result means it is impossible."""

    def clock(self, state: Any) -> float:
        """Return a logical time that no step decreases."""

    def deadline(self, output: Any) -> float:
        """Return the highest clock at which ``output`` is possible, or infinity if there is no bound."""


class CheckResult(msgspec.Struct, frozen=True):
    """The result of a check. ``undecided`` means that the search reached its step limit.

    For a violation, ``operations`` is the shortest non-linearizable prefix of the history of ``keys``. It holds the
    operations sent before the offending response; those that completed later are marked unknown. The last completed
    operation is the offending one.
    """

    outcome: Literal["linearizable", "violation", "undecided"]
    steps: int = 0
    keys: tuple[str, ...] = ()
    operations: tuple[Operation, ...] = ()

    def __bool__(self) -> bool:
        return self.outcome == "linearizable"

    def __str__(self) -> str:
        completed = [op for op in self.operations if op.returned is not None]
        printed = [*completed[-PRINTED_MAX:], *[op for op in self.operations if op.returned is None]]
        omitted = len(completed) - PRINTED_MAX
        head = f"{self.outcome} after {self.steps} steps; keys: {', '.join(self.keys) or 'none'}"
        return "\n".join(
            [head, *([f"({omitted} earlier operations omitted)"] if omitted > 0 else []), *map(str, printed)]
        )


class StepLimitExceeded(Exception):
    """The search reached its step limit."""


def check(operations: Iterable[Operation], model: Model | None = None, steps_max: int = STEPS_MAX) -> CheckResult:
    """Check a history and report the first partition that is not linearizable.

    Args:
        operations: the history without failed operations, as returned by ``History.operations``.
        model: the specification of one partition. The default is :class:`RegistryModel`.
        steps_max: the limit on search steps for all partitions together.
    """
    model = model or RegistryModel()
    steps = 0
    undecided: tuple[str, ...] = ()
    for keys, part in partition(operations):
        search = Search(model, resolve_unknown(part), steps_max - steps)
        try:
            linearizable = search.run()
        except StepLimitExceeded:
            linearizable, undecided = True, keys
        steps += search.steps
        if not linearizable:
            return CheckResult("violation", steps, keys, tuple(shortest_violation(part, model, steps_max)))
    return CheckResult("undecided", steps, undecided) if undecided else CheckResult("linearizable", steps)


def partition(operations: Iterable[Operation]) -> list[tuple[tuple[str, ...], list[Operation]]]:
    """Split the history by key. Keys that one operation touches together share a partition (union-find)."""
    history = list(operations)
    parent: dict[str, str] = {}

    def root(key: str) -> str:
        while parent.setdefault(key, key) != key:
            key = parent[key]
        return key

    for operation in history:
        first, *others = keys_of(operation.call)
        for key in others:
            parent[root(key)] = root(first)
        root(first)
    parts: defaultdict[str, list[Operation]] = defaultdict(list)
    for operation in history:
        parts[root(keys_of(operation.call)[0])].append(operation)
    names: defaultdict[str, list[str]] = defaultdict(list)
    for key in sorted(parent):
        names[root(key)].append(key)
    return [(tuple(names[key]), part) for key, part in parts.items()]


def shortest_violation(operations: Sequence[Operation], model: Model, steps_max: int) -> list[Operation]:
    """Return the shortest non-linearizable prefix. Every longer prefix fails too, so binary search finds it."""
    times = sorted({op.returned for op in operations if op.returned is not None})

    def violates(time: float) -> bool:
        try:
            return not Search(model, resolve_unknown(history_until(operations, time)), steps_max).run()
        except StepLimitExceeded:
            return False

    return history_until(
        operations, times[bisect(range(len(times) - 1), False, key=lambda index: violates(times[index]))]
    )


def history_until(operations: Iterable[Operation], end: float) -> list[Operation]:
    """Return the history as known at time ``end``: later calls are omitted and later responses are unknown."""
    invoked = [op for op in operations if op.invoked <= end]
    replace = msgspec.structs.replace
    prefix = [
        op if op.returned is not None and op.returned <= end else replace(op, returned=None, output=None)
        for op in invoked
    ]
    return sorted(prefix, key=lambda op: (op.returned is None, op.returned or 0.0, op.invoked))


Configuration = tuple[int, int, Hashable]
"""Bit sets of the open operations that have taken effect (with a known and an unknown outcome), and the state."""


class Frontier:
    """A set of configurations in which none dominates another. See the module docstring."""

    def __init__(self) -> None:
        self._minimal: defaultdict[tuple[int, Hashable], list[int]] = defaultdict(list)

    def add(self, configuration: Configuration) -> bool:
        """Add a configuration and return True, unless an existing one dominates it."""
        known, unknown, state = configuration
        minimal = self._minimal[known, state]
        if any(other & ~unknown == 0 for other in minimal):
            return False
        minimal[:] = [other for other in minimal if unknown & ~other]
        minimal.append(unknown)
        return True


class Search:
    """The search over one partition. It always continues from the configuration that has advanced furthest."""

    def __init__(self, model: Model, operations: Sequence[Operation], steps_max: int) -> None:
        self._model = model
        self._operations = operations
        self._steps_max = steps_max
        self._responses, self._open = _timeline(operations)
        self._equivalent = _equivalent_predecessors(operations)
        self._deadlines = [model.deadline(op.output) for op in operations]
        self._later_deadlines = _earliest_later_deadlines(operations, self._responses, self._deadlines)
        self._seen = [Frontier() for _ in self._responses]
        self._heap: list[tuple[int, int, int, bool, Configuration]] = []
        self._done = False
        self.steps = 0

    def run(self) -> bool:
        """Return whether some order explains every response. Raises :class:`StepLimitExceeded`."""
        self._reach(0, (0, 0, self._model.initial))
        while not self._done:
            if not self._heap:
                return False
            position, unknown_count, _, try_unknown, configuration = heapq.heappop(self._heap)
            self._expand(-position, configuration, try_unknown)
            if not try_unknown:
                heapq.heappush(self._heap, (position, unknown_count + 1, self._step(), True, configuration))
        return True

    def _reach(self, position: int, configuration: Configuration) -> None:
        """Queue a configuration before response number ``position``, skipping responses that it already explains."""
        known, unknown, state = configuration
        while position < len(self._responses) and known >> self._responses[position] & 1:
            known &= ~(1 << self._responses[position])
            position += 1
        if position < len(self._responses) and not self._feasible(position, known | unknown, state):
            return
        self._done = self._done or position == len(self._responses)
        if not self._done and self._seen[position].add((known, unknown, state)):
            heapq.heappush(self._heap, (-position, unknown.bit_count(), self._step(), False, (known, unknown, state)))

    def _feasible(self, position: int, used: int, state: Hashable) -> bool:
        """Return whether the clock still allows every completed operation that has yet to take effect."""
        clock = self._model.clock(state)
        if self._later_deadlines[position] < clock:
            return False
        return all(used >> bit & 1 or self._deadlines[bit] >= clock for bit in self._open[position])

    def _expand(self, position: int, configuration: Configuration, try_unknown: bool) -> None:
        """Try each open operation as the next one. Those with an unknown outcome are tried in a second pass."""
        known, unknown, state = configuration
        used = known | unknown
        for bit in self._open[position]:
            operation = self._operations[bit]
            if try_unknown is not (operation.returned is None) or used >> bit & 1 or self._equivalent[bit] & ~used:
                continue
            self._step()
            for next_state in self._model.step(state, operation.call, operation.output):
                applied = (known, unknown | 1 << bit) if try_unknown else (known | 1 << bit, unknown)
                self._reach(position, (*applied, next_state))

    def _step(self) -> int:
        self.steps += 1
        if self.steps > self._steps_max:
            raise StepLimitExceeded
        return self.steps


def _timeline(operations: Sequence[Operation]) -> tuple[list[int], list[tuple[int, ...]]]:
    """Return the operations in order of response, and for each response the operations open just before it."""
    events = [(op.invoked, 0, bit) for bit, op in enumerate(operations)]
    events += [(op.returned, 1, bit) for bit, op in enumerate(operations) if op.returned is not None]
    responses, open_at_response = [], []
    open_now: dict[int, None] = {}
    for _, is_response, bit in sorted(events):  # at equal times calls sort first, so the operations overlap
        if is_response:
            responses.append(bit)
            open_at_response.append(tuple(open_now))
            del open_now[bit]
        else:
            open_now[bit] = None
    return responses, open_at_response


def _equivalent_predecessors(operations: Sequence[Operation]) -> list[int]:
    """Return, for each unknown operation, the bit set of earlier unknown operations with an identical call.

    Identical calls are interchangeable, so the search uses them only in the order of invocation.
    """
    predecessors, by_call = [0] * len(operations), defaultdict[Any, int](int)
    for _, bit in sorted((op.invoked, bit) for bit, op in enumerate(operations) if op.returned is None):
        predecessors[bit] = by_call[operations[bit].call]
        by_call[operations[bit].call] |= 1 << bit
    return predecessors


def _earliest_later_deadlines(
    operations: Sequence[Operation], responses: Sequence[int], deadlines: Sequence[float]
) -> list[float]:
    """Return, for each response, the earliest deadline of the operations invoked after it."""
    unsent = sorted(range(len(operations)), key=lambda bit: operations[bit].invoked)
    later, earliest = [], inf
    for bit in reversed(responses):
        while unsent and operations[unsent[-1]].invoked > (operations[bit].returned or 0.0):
            earliest = min(earliest, deadlines[unsent.pop()])
        later.append(earliest)
    return later[::-1]
