"""No main path gets clearly more expensive unnoticed. See docs/internals/benchmarks.md for what is counted."""

import json
import os
import subprocess
import sys
from collections import Counter

from harness.bench import call_counts

# Calls of the product's functions per request.
BUDGETS = {
    "heartbeat": 185,
    "list": 73,
    "key write": 364,
    "registration": 690,
    "Consul health list": 83,
    "Consul KV put": 407,
    "Consul TTL update": 542,
    "Consul catalog registration": 910,
    "DNS cache hit": 4,
    "DNS cache miss": 38,
}
HEADROOM = 1.05  # of a budget over the recorded count, plus one call
RECORD = "PYTHONSAFEPATH=1 .venv/bin/python -m harness.bench.call_counts --record"

Counts = dict[str, dict[str, int]]


def overruns(counts: Counts, recorded: Counts) -> list[str]:
    """Describe each path that exceeds its budget, with the functions whose calls rose."""
    lines = []
    for path, budget in BUDGETS.items():
        now, before = Counter(counts[path]), Counter(recorded[path])
        if now.total() > budget:
            lines.append(f"{path}: {now.total()} calls, up from {before.total()}; the budget is {budget}")
            lines += [f"    {before[name]} -> {now[name]}  {name}" for name, _ in (now - before).most_common()]
    return lines


def recorded_counts() -> Counts:
    return json.loads(call_counts.RECORDED.read_text())


def test_requests_stay_within_their_call_budgets():
    command = [sys.executable, "-P", "-m", call_counts.__name__]  # a node takes over the signals and may exit
    buffered = os.environ | {"PYTHONUNBUFFERED": ""}  # otherwise an interrupted write loses the rest
    counts = json.loads(subprocess.run(command, env=buffered, stdout=subprocess.PIPE, check=True, timeout=220).stdout)
    assert counts.keys() == BUDGETS.keys()
    assert all(counts.values())
    lines = overruns(counts, recorded_counts())
    assert not lines, "\n".join([*lines, f"Remove the new work, or run `{RECORD}` and raise the budget."])


def test_budgets_are_close_to_the_recorded_counts():
    totals = {path: sum(calls.values()) for path, calls in recorded_counts().items()}
    allowed = {path: (total, int(total * HEADROOM) + 1) for path, total in totals.items()}
    outside = {path: (low, high) for path, (low, high) in allowed.items() if not low <= BUDGETS[path] <= high}
    assert not outside, f"set these budgets within the ranges, or run `{RECORD}`"


def test_overrun_names_the_functions_that_rose():
    recorded = {path: {"a.py same": budget - 2, "a.py more": 1, "a.py gone": 1} for path, budget in BUDGETS.items()}
    assert overruns(recorded, recorded) == []
    budget = BUDGETS["list"]
    counts = recorded | {"list": {"a.py same": budget - 2, "a.py more": 2, "b.py new": 5}}
    assert overruns(counts, recorded) == [
        f"list: {budget + 5} calls, up from {budget}; the budget is {budget}",
        "    0 -> 5  b.py new",
        "    1 -> 2  a.py more",
    ]
