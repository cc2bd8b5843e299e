"""``make test`` and ``make test-slow`` together run each test of ``make test-all`` once."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from pathlib import Path

from harness.dev import slow_tests
from harness.dev.tree import ROOT


def selection(target: str, *variables: str) -> tuple[str, set[str]]:
    """Return the expression of marks that a target passes to pytest, and the files."""
    command = ["make", "--dry-run", "PYTEST=pytest", target, *variables]
    recipe = subprocess.check_output(command, cwd=ROOT, env={"PATH": os.environ["PATH"]}, text=True)
    [words] = [shlex.split(line) for line in recipe.splitlines() if line.startswith("pytest -q -m ")]
    paths = [Path(ROOT, word) for word in words if word.startswith("tests/")]
    files = [file for path in paths for file in (path.rglob("test_*.py") if path.is_dir() else [path])]
    assert len(files) == len(set(files))
    return words[words.index("-m") + 1], {str(file.relative_to(ROOT)) for file in files}


def collected(marks: str, files: set[str]) -> list[str]:
    command = [sys.executable, "-m", "pytest", "-q", "--collect-only", "-m", marks, *files]
    return [line for line in subprocess.check_output(command, cwd=ROOT, text=True).splitlines() if "::" in line]


def test_each_target_gets_every_file_that_has_tests_for_it():
    _, every = selection("test-all")
    integration = {file for file in every if file.startswith("tests/integration/")}
    marked_quick = {file for file in integration if "mark.quick" in (ROOT / file).read_text()}
    listed = {function.partition("::")[0] for function in slow_tests.read()}
    assert selection("test")[1] == (every - integration) | marked_quick
    assert selection("test-slow")[1] == integration | (listed & every)


def test_marks_divide_the_tests():
    """These files have quick, listed, integration, system and long tests."""
    sample = {
        "tests/integration/test_make_run.py",
        "tests/integration/test_cluster.py",
        "tests/unit/dev/test_procfile.py",
    }
    quick, slow, every = (collected(selection(target)[0], sample) for target in ("test", "test-slow", "test-all"))
    assert sorted(quick + slow) == sorted(every)
    assert len({test.partition("::")[0] for test in quick}) == 2
    assert len({test.partition("::")[0] for test in slow}) == 2


def test_named_tests_run_even_if_they_are_slow():
    marks, files = selection("test", "T=tests/integration/test_cluster.py")
    assert marks == selection("test-all")[0]
    assert files == {"tests/integration/test_cluster.py"}


def test_halves_divide_the_slow_tests():
    marks, files = selection("test-slow")
    unit_marks, unit = selection("test-slow-unit")
    integration_marks, integration = selection("test-slow-integration")
    assert unit_marks == integration_marks == marks
    assert sorted([*unit, *integration]) == sorted(files)


def test_ci_runs_each_suite_once():
    lines = (ROOT / ".ci/run").read_text().splitlines()
    words = [word for line in lines if line.startswith("make ") for word in line.split()]
    targets = sorted(word for word in words if word.startswith("test"))
    assert targets == ["test", "test-setup", "test-slow-integration", "test-slow-unit", "test-system"]


def test_update_of_the_list_judges_the_tests_that_ran_and_keeps_the_others():
    here = "tests/unit/project/test_suites.py::"
    other, faster = f"{here}test_marks_divide_the_tests", f"{here}test_ci_runs_each_suite_once"
    listed = {other, faster, here + "renamed".upper(), "tests/unit/test_deleted.py::test_a"}
    durations_s = {faster: [0.01], "one slow case": [0.5], "many cases": [0.01] * 200, "few cases": [0.01] * 20}
    assert slow_tests.updated(listed, durations_s) == {other, "one slow case", "many cases"}
