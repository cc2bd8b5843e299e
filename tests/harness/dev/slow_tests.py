"""The list of the unit and simulation tests that ``make test`` leaves to ``make test-slow``.

It names test functions, so that it outlasts new parameters. An outdated list only makes ``make test`` slower: a new or
renamed test counts as quick, and a line without a test has no effect.
"""

import collections
from collections.abc import Mapping, Sequence
from typing import Final

import pytest

from harness.dev.tree import ROOT

LIST: Final = ROOT / "tests/slow.txt"
HEADER: Final = "# The tests that `make test` leaves to `make test-slow`. `make slow-list` updates this file."
DIRECTORIES: Final = ("tests/unit/", "tests/simulation/")
CASE_S_MAX: Final = 0.05  # the mean of a quick function's cases
FUNCTION_S_MAX: Final = 1.0  # their sum
REMINDER_S: Final = 5.0  # far above both, because the machine may be busy


def function_of(node_id: str) -> str:
    """Return the ID of a test without its parameters."""
    return node_id.partition("[")[0]


def read() -> set[str]:
    return {line for line in LIST.read_text().splitlines() if not line.startswith("#")}


def is_slow(cases_s: Sequence[float]) -> bool:
    return sum(cases_s) > min(FUNCTION_S_MAX, CASE_S_MAX * len(cases_s))


def exists(function: str) -> bool:
    file, *_, name = function.split("::")
    path = ROOT / file
    return path.exists() and name in path.read_text()


def updated(listed: set[str], durations_s: Mapping[str, Sequence[float]]) -> set[str]:
    """Return the list with the verdicts for the functions that ran, and without those that no longer exist."""
    kept = {function for function in listed if function not in durations_s and exists(function)}
    return kept | {function for function, cases_s in durations_s.items() if is_slow(cases_s)}


class Timer:
    """A pytest plugin that times the tests. It updates the list on request, and says when ``make test`` needs that."""

    def __init__(self) -> None:
        self._cases_s: dict[str, float] = collections.defaultdict(float)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.nodeid.startswith(DIRECTORIES) and "quick" not in report.keywords:
            self._cases_s[report.nodeid] += report.duration

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
        durations_s = collections.defaultdict(list)
        for node_id, seconds in self._cases_s.items():
            durations_s[function_of(node_id)].append(seconds)
        if config.getoption("--update-slow-list"):
            LIST.write_text("\n".join([HEADER, *sorted(updated(read(), durations_s)), ""]))
        elif "not slow" in config.option.markexpr:
            for function, cases_s in durations_s.items():
                if sum(cases_s) > REMINDER_S:
                    advice = f"If the machine was idle, run: make slow-list T={function}"
                    terminalreporter.write_line(f"A quick test took {sum(cases_s):.0f} s. {advice}")
