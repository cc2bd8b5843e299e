"""The linearizability checker accepts histories that an atomic store can produce, and rejects all others."""

import random
from collections.abc import Iterable
from pathlib import Path

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from harness.checkers import history
from harness.checkers.linearizability import CheckResult, check, partition
from harness.checkers.models import (
    Cell,
    ConditionFailed,
    Delete,
    DeleteResult,
    Get,
    GetResult,
    Input,
    Operation,
    Output,
    Put,
    PutResult,
    RegistryModel,
    State,
    Txn,
    TxnResult,
)
from harness.checkers.unknown_outcomes import resolve_unknown
from harness.scale import scaled

ABSENT = GetResult(None)


def op(invoked: float, returned: float | None, call: Input, output: Output | None = None) -> Operation:
    return Operation(0, call, invoked, returned, output)


def put(start: float, end: float | None, value: str, revision: int | None = None, **more: int) -> Operation:
    return op(start, end, Put("a", value, **more), None if end is None else PutResult(revision))


def get(start: float, end: float, value: str | None, revision: int = 0, as_of: int | None = None) -> Operation:
    return op(start, end, Get("a"), GetResult(value, revision, as_of))


def swap(start: float, end: float | None, value: str, expected: int, revision: int = 0) -> Operation:
    result = PutResult(revision) if revision else ConditionFailed()
    return op(start, end, Put("a", value, expected), None if end is None else result)


def delete(start: float, end: float | None, count: int, revision: int) -> Operation:
    return op(start, end, Delete("a"), None if end is None else DeleteResult(count, revision))


def move(start: float, end: float | None, *compare: tuple[str, int], result: TxnResult | None = None) -> Operation:
    then = (Put("a", "moved"), Put("b", "moved"))
    return op(start, end, Txn(compare, then, (Get("a"), Get("b"))), result)


GOOD = {
    "empty history": [],
    "sequential operations": [put(0, 1, "x", 5), get(2, 3, "x", 5), put(4, 5, "y", 6), get(6, 7, "y", 6)],
    "a read concurrent with a write sees the old value": [put(0, 1, "x", 5), put(2, 9, "y", 6), get(3, 4, "x", 5)],
    "a read concurrent with a write sees the new value": [put(0, 1, "x", 5), put(2, 9, "y", 6), get(3, 4, "y", 6)],
    "operations with equal times overlap": [put(0, 1, "x", 5), get(1, 2, None)],
    "concurrent writes apply in either order": [put(0, 9, "x", 6), put(0, 9, "y", 5), get(10, 11, "x", 6)],
    "an unknown write never took effect": [put(0, None, "x"), get(5, 6, None), get(7, 8, None)],
    "an unknown write took effect late": [put(0, None, "x"), get(5, 6, None), get(7, 8, "x", 9), get(9, 10, "x", 9)],
    "an unknown write concurrent with a known one": [
        *(put(0, None, "x"), put(1, 2, "y", 5), get(3, 4, "y", 5), get(5, 6, "x", 7), get(7, 8, "x", 7))
    ],
    "one of two swaps wins": [put(0, 1, "x", 5), swap(2, 9, "y", 5, 6), swap(2, 9, "z", 5), get(10, 11, "y", 6)],
    "a swap fails because of an unknown write": [put(0, 1, "x", 5), put(2, None, "y"), swap(3, 4, "z", 5)],
    "a swap on the revision of an unknown write": [put(0, None, "x"), swap(1, 2, "y", 7, 8), get(3, 4, "y", 8)],
    "an unknown swap took effect": [put(0, 1, "x", 5), swap(2, None, "y", 5), get(3, 4, "y", 6)],
    "created again after a deletion": [put(0, 1, "x", 5), delete(2, 3, 1, 6), swap(4, 5, "y", 0, 7)],
    "deletion of an absent key": [delete(0, 1, 0, 4), put(2, 3, "x", 5), delete(4, 5, 1, 6), delete(6, 7, 0, 6)],
    "an unknown deletion explains absence": [put(0, 1, "x", 5), op(2, None, Delete("a")), get(3, 4, None)],
    "a read reports the current revision": [put(0, 1, "x", 5), get(2, 3, "x", 5, 8), put(4, 5, "y", 9)],
    "a transaction wrote both keys": [
        move(0, 1, ("a", 0), ("b", 0), result=TxnResult(True, 5, (PutResult(5), PutResult(5)))),
        get(2, 3, "moved", 5),
        op(2, 3, Get("b"), GetResult("moved", 5)),
    ],
    "a transaction read both keys": [
        put(0, 1, "x", 5),
        move(2, 3, ("a", 0), result=TxnResult(False, 5, (GetResult("x", 5), GetResult(None)))),
    ],
    "an unknown transaction took effect": [move(0, None, ("a", 0)), op(2, 3, Get("b"), GetResult("moved", 5))],
    "an instance is created, replaced and created again": [
        op(0, 1, Put("a", "10.0.0.1"), PutResult(5, created=True)),
        op(2, 3, Put("a", "10.0.0.2"), PutResult(6, created=False)),
        op(4, 5, Delete("a"), DeleteResult()),
        op(6, 7, Put("a", "10.0.0.3"), PutResult(9, created=True)),
    ],
}

BAD = {
    "a stale read": [put(0, 1, "x", 5), put(2, 3, "y", 6), get(4, 5, "x", 5)],
    "a stale read of absence": [put(0, 1, "x", 5), get(2, 3, None)],
    "a lost write": [put(0, 1, "x", 5), get(2, 3, "x", 5), put(4, 5, "y", 6), get(6, 7, "x", 5)],
    "a later read returns an older value": [
        *(put(0, 1, "x", 5), put(2, 20, "y", 6), get(3, 4, "y", 6), get(5, 6, "x", 5))
    ],
    "readers that disagree about the order": [
        *(put(0, 3, "x", 5), put(0, 3, "y", 6), get(4, 5, "x", 5), get(6, 7, "y", 6))
    ],
    "a swap that succeeded twice": [put(0, 1, "x", 5), swap(2, 9, "y", 5, 6), swap(2, 9, "z", 5, 7)],
    "a swap on an old revision": [put(0, 1, "x", 5), put(2, 3, "y", 6), swap(4, 5, "z", 5, 7)],
    "a swap refused without a conflicting write": [put(0, 1, "x", 5), swap(2, 3, "y", 5)],
    "a refused swap that took effect": [put(0, 1, "x", 5), swap(2, 3, "y", 4), get(4, 5, "y", 6)],
    "created twice": [swap(0, 9, "x", 0, 5), swap(0, 9, "y", 0, 6)],
    "a value that was never written": [put(0, 1, "x", 5), get(2, 3, "ghost", 6)],
    "a failed write that took effect": [get(2, 3, "failed, so left out", 6)],
    "a value before it was written": [get(0, 1, "x", 5), put(2, 3, "x", 5)],
    "an unknown write before it was sent": [get(0, 1, "x", 5), put(2, None, "x")],
    "an unknown write that takes effect twice": [
        *(put(0, None, "x"), put(1, 2, "y", 5), get(3, 4, "x", 6), put(5, 6, "z", 7), get(7, 8, "x", 8))
    ],
    "one unknown write under two revisions": [put(0, None, "x"), get(1, 2, "x", 5), get(3, 4, "x", 6)],
    "an unknown swap after its revision has passed": [
        *(put(0, 1, "x", 5), swap(2, None, "y", 5), put(3, 4, "z", 6), get(5, 6, "z", 6), get(7, 8, "y", 7))
    ],
    "a resurrected value": [put(0, 1, "x", 5), delete(2, 3, 1, 6), get(4, 5, None), get(6, 7, "x", 5)],
    "deleted twice": [put(0, 1, "x", 5), delete(2, 9, 1, 6), delete(2, 9, 1, 7)],
    "a deletion that misses an existing key": [put(0, 1, "x", 5), delete(2, 3, 0, 5)],
    "a write below an earlier revision": [put(0, 1, "x", 5), put(2, 3, "y", 4)],
    "a revision used twice": [put(0, 1, "x", 5), put(2, 3, "y", 5)],
    "the right value under another revision": [put(0, 1, "x", 5), get(2, 3, "x", 6)],
    "a read at a revision below one already seen": [put(0, 1, "x", 5), get(2, 3, "x", 5, 8), get(4, 5, "x", 5, 7)],
    "half of a transaction": [
        move(0, 1, ("a", 0), ("b", 0), result=TxnResult(True, 5, (PutResult(5), PutResult(5)))),
        op(2, 3, Get("b"), ABSENT),
    ],
    "half of an unknown transaction": [*(move(0, None, ("a", 0)), get(2, 3, "moved", 5), op(4, 5, Get("b"), ABSENT))],
    "a transaction that saw one write and not the one before it": [
        *(put(0, 1, "x", 5), op(2, 3, Put("b", "y"), PutResult(6))),
        move(4, 5, ("b", 9), result=TxnResult(False, 6, (ABSENT, GetResult("y", 6)))),
    ],
    "a transaction whose condition did not hold": [
        put(0, 1, "x", 5),
        move(2, 3, ("a", 4), result=TxnResult(True, 6, (PutResult(6), PutResult(6)))),
    ],
    "a transaction refused although its condition held": [
        put(0, 1, "x", 5),
        move(2, 3, ("a", 5), result=TxnResult(False, 5, (GetResult("x", 5), ABSENT))),
    ],
    "a transaction with results of the wrong type": [
        put(0, 1, "x", 5),
        move(2, 3, ("a", 5), result=TxnResult(True, 6, (GetResult("x", 5), ABSENT))),
    ],
    "an instance created twice": [
        op(0, 9, Put("a", "10.0.0.1"), PutResult(5, created=True)),
        op(0, 9, Put("a", "10.0.0.2"), PutResult(6, created=True)),
    ],
    "an instance that survives its deregistration": [
        op(0, 1, Put("a", "10.0.0.1"), PutResult(5, created=True)),
        op(2, 3, Delete("a"), DeleteResult()),
        get(4, 5, "10.0.0.1", 5),
    ],
}


@pytest.mark.parametrize("name", GOOD)
def test_linearizable_history_is_accepted(name: str) -> None:
    assert check(GOOD[name]).outcome == "linearizable"


@pytest.mark.parametrize("name", BAD)
def test_non_linearizable_history_is_rejected(name: str) -> None:
    assert check(BAD[name]).outcome == "violation"


@pytest.mark.parametrize("name", BAD)
def test_violation_reports_the_shortest_failing_prefix(name: str) -> None:
    prefix = list(check(BAD[name]).operations)
    completed = [operation for operation in prefix if operation.returned is not None]
    last = completed[-1]
    without = [
        msgspec.structs.replace(operation, returned=None, output=None) if operation is last else operation
        for operation in prefix
    ]
    assert check(prefix).outcome == "violation"
    assert check(without).outcome == "linearizable"


def test_violation_names_the_offending_key() -> None:
    other_keys = [op(number, number + 0.5, Put(f"k{number}", "v"), PutResult(number + 1)) for number in range(20)]
    result = check([*other_keys, *BAD["a stale read"]])
    assert not result
    assert result.keys == ("a",)
    assert {operation.call.key for operation in result.operations if not isinstance(operation.call, Txn)} == {"a"}
    assert "violation" in str(result)
    assert "Get(key='a')" in str(result)


def test_partition_joins_only_the_keys_of_a_transaction() -> None:
    parts = partition([get(0, 1, None), op(0, 1, Get("c"), ABSENT), op(2, 3, Get("b"), ABSENT), move(4, None)])
    assert sorted(keys for keys, _ in parts) == [("a", "b"), ("c",)]


def test_step_limit_gives_an_undecided_result() -> None:
    writes = [swap(0, 1, f"v{number}", 0, number + 5) for number in range(12)]
    assert check(writes, steps_max=2).outcome == "undecided"
    assert check(writes).outcome == "violation"


def test_violation_takes_precedence_over_an_undecided_partition() -> None:
    elsewhere = [op(0, 1, Put("hard", f"v{number}"), PutResult(40 - number)) for number in range(14)]
    assert check([*BAD["a stale read"], *elsewhere], steps_max=60).outcome == "violation"
    assert check([*elsewhere, *GOOD["sequential operations"]], steps_max=60).outcome == "undecided"


def test_unknown_writes_do_not_double_the_search() -> None:
    unknown = [put(0, None, f"u{number}") for number in range(40)]
    reads = [get(number + 1, number + 1.5, f"u{number}", number + 10) for number in range(40)]
    result = check([*unknown, *reads, get(50, 51, "u3", 13)])
    assert result.outcome == "violation"
    assert result.steps < 100_000


def test_history_round_trips_through_a_file(tmp_path: Path) -> None:
    operations = [
        operation
        for name in ("a transaction wrote both keys", "an unknown swap took effect")
        for operation in GOOD[name]
    ]
    history.save(tmp_path / "history", operations)
    assert history.load(tmp_path / "history") == operations


def test_history_keeps_operations_that_may_have_taken_effect() -> None:
    times = iter(range(10))
    record = history.History(lambda: float(next(times)))
    ok, failed, unknown, still_open = (record.invoke(n, Put("a", f"v{n}")) for n in range(4))
    record.ok(ok, PutResult(5), "n1")
    record.failed(failed)
    record.unknown(unknown)
    assert record.operations() == [
        Operation(0, Put("a", "v0"), 0.0, 4.0, PutResult(5), "n1"),
        Operation(2, Put("a", "v2"), 2.0),
        Operation(3, Put("a", "v3"), 3.0),
    ]
    assert record.refused == [Operation(1, Put("a", "v1"), 1.0, 5.0)]
    assert record.outcomes == {"ok": 1, "failed": 1, "unknown": 1}
    assert still_open


def test_unknown_revision_is_fixed_by_the_first_read() -> None:
    [written] = RegistryModel().step(State(7), Put("a", "x"), None)
    assert written.cell("a") == Cell("x", None, 7)
    [read] = RegistryModel().step(written, Get("a"), GetResult("x", 9, 12))
    assert (read.cell("a"), read.floor) == (Cell("x", 9), 12)
    assert RegistryModel().step(written, Get("a"), GetResult("x", 7, 12)) == []
    assert RegistryModel().step(written, Get("a"), GetResult("x", 13, 12)) == []


# An independent implementation of an atomic store, used to generate histories of concurrent clients


class AtomicStore:
    """A store in which each operation takes effect instantly."""

    def __init__(self) -> None:
        self.keys: dict[str, tuple[str, int]] = {}
        self.revision = 0

    def revision_of(self, key: str) -> int:
        return self.keys[key][1] if key in self.keys else 0

    def read(self, key: str) -> GetResult:
        value, revision = self.keys.get(key, (None, 0))
        return GetResult(value, revision, self.revision)

    def execute(self, call: Input) -> Output:
        match call:
            case Get():
                return self.read(call.key)
            case Txn():
                return self._txn(call)
            case Put() | Delete() if call.if_revision is not None and call.if_revision != self.revision_of(call.key):
                return ConditionFailed()
            case Put():
                created = call.key not in self.keys
                self.revision += 1
                self.keys[call.key] = call.value, self.revision
                return PutResult(self.revision, created)
            case Delete():
                existed = self.keys.pop(call.key, None) is not None
                self.revision += existed
                return DeleteResult(int(existed), self.revision)

    def _txn(self, call: Txn) -> TxnResult:
        if any(self.revision_of(key) != revision for key, revision in call.compare):
            reads = [self.read(item.key) for item in call.orelse]
            return TxnResult(False, self.revision, tuple(GetResult(item.value, item.revision) for item in reads))
        self.revision += 1
        for item in call.then:
            assert isinstance(item, Put)
            self.keys[item.key] = item.value, self.revision
        return TxnResult(True, self.revision, tuple(PutResult(self.revision) for _ in call.then))


def call_of(choice: int, number: int, registry: AtomicStore) -> Input:
    """Return an operation on one of two keys. Its condition is often, but not always, true when it is sent."""
    key = "ab"[choice % 2]
    calls: list[Input] = [
        Get(key),
        Put(key, f"v{number}"),
        Put(key, f"v{number}", registry.revision_of(key)),
        Put(key, f"v{number}", 0),
        Delete(key),
        Delete(key, registry.revision_of(key)),
        Txn(
            (("a", registry.revision_of("a")),),
            (Put("a", f"v{number}"), Put("b", f"v{number}")),
            (Get("a"), Get("b")),
        ),
    ]
    return calls[choice // 2 % len(calls)]


def run_script(script: Iterable[tuple[int, int]]) -> list[Operation]:
    """Return the history of a script. Each (client, choice) makes that client send, take effect or complete."""
    registry, operations = AtomicStore(), []
    sent: dict[int, tuple[Input, float]] = {}
    outputs: dict[int, Output] = {}
    for now, (client, choice) in enumerate(script):
        if client not in sent:
            sent[client] = call_of(choice, now, registry), now
        elif client not in outputs:
            outputs[client] = registry.execute(sent[client][0])
        else:
            call, invoked = sent.pop(client)
            output = outputs.pop(client)
            lost = choice % 6 == 0
            operations.append(Operation(client, call, invoked, *((None, None) if lost else (now, output))))
    return [*operations, *(Operation(client, call, invoked) for client, (call, invoked) in sent.items())]


def brute_force(operations: list[Operation]) -> bool:
    """Try every order that respects real time, with every subset of unknown operations, without any pruning."""
    model = RegistryModel()

    def search(remaining: list[Operation], state: State) -> bool:
        if all(operation.returned is None for operation in remaining):
            return True
        first_response = min(operation.returned for operation in remaining if operation.returned is not None)
        for position, operation in enumerate(remaining):
            if operation.invoked <= first_response:
                others = remaining[:position] + remaining[position + 1 :]
                if any(
                    search(others, next_state) for next_state in model.step(state, operation.call, operation.output)
                ):
                    return True
        return False

    return search(operations, model.initial)


def mutated(output: Output, choice: int) -> Output:
    """Return a response that differs from the true one."""
    step = (-2, -1, 1, 2)[choice % 4]
    match output:
        case GetResult():
            other: list[Output] = [
                GetResult(f"v{choice % 30}", output.revision, output.as_of),
                GetResult(output.value, output.revision + step, output.as_of),
                GetResult(output.value, output.revision, (output.as_of or 0) + step),
                GetResult(None, 0, output.as_of),
            ]
        case PutResult():
            created = output.created
            other = [
                ConditionFailed(),
                PutResult((output.revision or 0) + step, created),
                PutResult(output.revision, not created),
            ]
        case DeleteResult():
            other = [
                ConditionFailed(),
                DeleteResult(1 - (output.count or 0), output.revision),
                DeleteResult(output.count, choice % 9),
            ]
        case ConditionFailed():
            other = [PutResult(choice % 30), DeleteResult(1, choice % 30)]
        case TxnResult():
            other = [
                msgspec.structs.replace(output, succeeded=not output.succeeded),
                msgspec.structs.replace(output, revision=output.revision + step),
                msgspec.structs.replace(output, results=(GetResult(None), *output.results[1:])),
            ]
    return other[choice // 4 % len(other)]


def scripts(max_size: int) -> st.SearchStrategy[list[tuple[int, int]]]:
    return st.lists(st.tuples(st.integers(0, 3), st.integers(0, 41)), max_size=max_size)


@given(scripts(60))
def test_histories_of_an_atomic_store_are_accepted(script: list[tuple[int, int]]) -> None:
    assert check(run_script(script)).outcome == "linearizable"


@given(scripts(21), st.integers(0, 50), st.integers(0, 200))
@settings(max_examples=scaled(80, 400))
def test_checker_agrees_with_brute_force_after_one_response_is_changed(
    script: list[tuple[int, int]], which: int, choice: int
) -> None:
    operations = run_script([*script, *[(0, 1)] * 3])  # three steps of one client always complete an operation
    completed = [operation for operation in operations if operation.output is not None]
    changed = completed[which % len(completed)]
    assert changed.output is not None
    altered = msgspec.structs.replace(changed, output=mutated(changed.output, choice))
    history = [altered if operation is changed else operation for operation in operations]
    accepted = bool(check(history))
    parts = [part for _, part in partition(history)]
    assert accepted == all(brute_force(resolve_unknown(part)) for part in parts)
    if not all(map(brute_force, parts)):  # without resolving unknown outcomes, brute force accepts more, never less
        assert not accepted


def long_history(operations: int, clients: int, seed: int, lost: float = 0.02) -> list[Operation]:
    """Return a history on two keys that transactions link. By default, one response in 50 is lost."""
    rng = random.Random(seed)
    choices = [choice for choice in range(14) if choice % 6]
    script = (
        (rng.randrange(clients), 0 if rng.random() < lost else rng.choice(choices)) for _ in range(operations * 3)
    )
    return run_script(script)


def test_long_history_of_many_clients_is_checked_in_few_steps() -> None:
    operations = long_history(2000, 12, seed=1)
    assert len(operations) > 1900
    result: CheckResult = check(operations)
    assert result
    assert result.steps < 200_000


def test_stale_read_late_in_a_long_history_is_found() -> None:
    operations = long_history(400, 8, seed=2)
    reads = [
        operation
        for operation in operations
        if isinstance(operation.output, GetResult) and operation.output.value is not None
    ]
    earlier, late = reads[10], next(operation for operation in reversed(reads) if operation.call == reads[10].call)
    stale = msgspec.structs.replace(late, output=msgspec.structs.replace(earlier.output, as_of=None))
    assert check([stale if operation is late else operation for operation in operations]).outcome == "violation"
