"""The targets divide the tests among them, and the long ones resume where they stopped."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from harness.dev import parts, slow_tests
from harness.dev.tree import ROOT


def recipe_of(target: str, *variables: str) -> str:
    command = ["make", "--dry-run", "PYTEST=pytest", target, *variables]
    return subprocess.check_output(command, cwd=ROOT, env={"PATH": os.environ["PATH"]}, text=True)


def selection(target: str, *variables: str) -> tuple[str, set[str]]:
    """Return the expression of marks that a target passes to pytest, and the files."""
    recipe = recipe_of(target, *variables)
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
        "tests/unit/cli/dev/test_procfile.py",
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


def parts_of(target: str) -> dict[str, tuple[str, list[str]]]:
    """Return the command and the tests of each part."""
    [words] = [shlex.split(line) for line in recipe_of(target).splitlines() if "harness.dev.parts" in line]
    starts = [index for index, word in enumerate(words) if word == "--part"]
    return {words[start + 1]: (words[start + 2], words[start + 3].split()) for start in starts}


def selected_by_parts(target: str) -> list[str]:
    return [test for _, tests in parts_of(target).values() for test in tests]


def test_suites_name_only_files_that_exist():
    assert "Everyday" in recipe_of("help", "CHECK_FILES=1")


def test_ci_leaves_out_no_file():
    """Together with the marks, this makes CI run every test that is not long."""
    files = {str(file.relative_to(ROOT)) for file in ROOT.glob("tests/*/test_*.py")}
    assert {file for file in files if "/simulation/" not in file} <= selection("test-system")[1]
    assert not re.search(r"(?m)^make .*\b(T|\w+_FILES?)=", (ROOT / ".ci/run").read_text())


def test_each_file_is_in_one_long_part():
    files = [*ROOT.glob("tests/drills/test_*.py"), *ROOT.glob("tests/integration/test_*.py")]
    expected = ["tests/simulation", "tests/unit", *(str(file.relative_to(ROOT)) for file in files)]
    assert sorted(selected_by_parts("test-long")) == sorted(expected)


def test_release_gate_names_only_long_tests():
    """The gate would fail for any other, but only after it has run for an hour."""
    selected = selected_by_parts("test-release")
    tests = collected("long", set(selected))
    assert [each for each in selected if not any(test.startswith(each) for test in tests)] == []


def test_dist_installs_the_project_in_a_fresh_clone(tmp_path: Path):
    """The script that builds the package imports it."""
    recipe = recipe_of("dist", f"VENV={tmp_path}/venv")
    assert "Installing discovery" in recipe.partition("packaging/bundle.py")[0]


def test_long_targets_set_up_only_what_their_files_need():
    assert "install-packages arm64" not in recipe_of("test-long", "PARTS=network")
    assert "dist ARCHITECTURES='amd64 arm64'" in recipe_of("test-long", "PARTS=packages")
    assert "install-packages lintian" in recipe_of("test-long", "T=tests/drills/test_packages.py::TestPolicyRcD")


def built_by(target: str, *variables: str) -> set[str]:
    """Return the layers and programs that a target builds on a fresh machine, beyond those of CI."""
    recipe = recipe_of(target, "--always-make", *variables)
    return set(re.findall(r"tests/install-(?:layers|programs) (\S+)", recipe)) - {"consul", "consul-go-client", "helm"}


@pytest.mark.parametrize(
    ("target", "variables", "expected"),
    [
        ("test-release", ["PARTS=fleet"], ""),
        ("test-long", ["T=tests/drills/test_debian_resolver.py"], "network-manager plain-bookworm podman workloads"),
        ("test-system", [], "engines"),
    ],
)
def test_target_builds_only_the_layers_and_programs_of_its_files(target, variables, expected):
    hosts = {"systemd", "python", "wheels"} if expected else set()
    assert built_by(target, *variables) == hosts | set(expected.split())


def test_every_layer_and_slow_program_is_built_for_some_long_test():
    layers = set(re.findall(r"(?m)^    ([\w-]+)\)", (ROOT / "tests/install-layers").read_text()))
    [programs] = re.findall(r"(?m)^SLOW_PROGRAMS := (.*)", (ROOT / "Makefile").read_text())
    below_others = {"debian", "bookworm"}
    assert (layers - below_others) | set(programs.split()) <= built_by("test-long")


class Checkout:
    """A tree with two parts. Its drills are shell scripts, and each notes that it has run."""

    GUIDE = "# Guide\n\nProse.\n\n## Start\n\n```sh\n# a comment\ndiscovery init\n```\n\n## Limits\n"
    FIRST, SECOND = "tests/drills/test_first.py", "tests/drills/test_second.py"

    def __init__(self, folder: Path) -> None:
        self.root, self.log, self.results = folder / "tree", folder / "log", folder / "results/gate.jsonl"
        self.environment: dict[str, str] = {}
        self.write("discovery/node.py", "one")
        self.write("docs/guide.md", self.GUIDE)
        self.write_drill(self.FIRST, "true")
        self.write_drill(self.SECOND, "true")

    def write(self, name: str, text: str) -> None:
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).write_text(text)

    def write_drill(self, name: str, script: str) -> None:
        self.write(name, f"echo {name} >>{self.log}; {script}")

    def source(self) -> str:
        files = [str(path.relative_to(self.root)) for path in self.root.rglob("*")]
        return parts.source_digest(self.root, files, self.environment)

    def run(self, *names: str) -> tuple[bool, list[str]]:
        """Run some parts, or both. Return whether they have passed, and the drills that ran."""
        self.log.write_text("")
        command = f"env --chdir {self.root} sh"
        steps = {"first": parts.steps_of(self.root, command, self.FIRST)}
        steps["second"] = parts.steps_of(self.root, command, self.SECOND)
        record = parts.Record(self.results, self.source(), "abc123")
        passed = parts.run([step for name in names or steps for step in steps[name]], record, self.source)
        self.summary = record.summary(steps).splitlines()
        return passed, self.log.read_text().split()


@pytest.fixture
def checkout(tmp_path: Path) -> Checkout:
    return Checkout(tmp_path)


def test_failed_part_stops_no_other_and_only_it_runs_again(checkout: Checkout, tmp_path: Path):
    checkout.write_drill(checkout.FIRST, f"test -e {tmp_path}/lucky")

    assert checkout.run() == (False, [checkout.FIRST, checkout.SECOND])
    assert checkout.summary[0].endswith(f"FAILED: {checkout.FIRST}")

    (tmp_path / "lucky").touch()
    assert checkout.run() == (True, [checkout.FIRST])
    assert "only at a later attempt" in checkout.summary[0]
    assert checkout.summary[2].startswith("2 of 2 parts have passed on this source")


@pytest.mark.parametrize(
    ("name", "text", "again"),
    [
        pytest.param("docs/guide.md", Checkout.GUIDE.replace("Prose", "Text").replace("Limits", "End"), [], id="prose"),
        pytest.param("docs/new.md", "# New\n", [], id="new page"),
        pytest.param("docs/performance.md", "```sh\nmake bench\n```\n", [], id="figures"),
        pytest.param(Checkout.FIRST, "", ["first"], id="drill"),
        pytest.param("docs/guide.md", Checkout.GUIDE.replace("init", "join"), ["first", "second"], id="example"),
        pytest.param("docs/guide.md", Checkout.GUIDE.replace("Start", "Run"), ["first", "second"], id="its heading"),
        pytest.param("discovery/node.py", "two", ["first", "second"], id="source"),
        pytest.param("tests/harness/new.py", "", ["first", "second"], id="harness"),
    ],
)
def test_change_discards_only_the_results_that_it_can_affect(checkout: Checkout, name: str, text: str, again):
    checkout.run()

    checkout.write(name, text)
    checkout.run()

    results = parts.Record(checkout.results, "", "").results
    assert [result.path for result in results[2:]] == [f"tests/drills/test_{part}.py" for part in again]


def test_file_without_a_selected_test_is_no_pass(checkout: Checkout):
    checkout.write_drill(checkout.FIRST, f"exit {parts.NO_TESTS}")
    assert checkout.run("first") == (False, [checkout.FIRST])


def test_other_seeds_run_again(checkout: Checkout):
    checkout.run()
    checkout.environment["FLEET_SEEDS"] = "31..60"
    assert checkout.run() == (True, [checkout.FIRST, checkout.SECOND])


def test_summary_names_the_older_source_of_a_part_that_did_not_run_again(checkout: Checkout):
    checkout.run("first")
    assert "not run" in checkout.summary[1]
    before = checkout.source()

    checkout.write("discovery/node.py", "two")

    assert checkout.run("second") == (True, [checkout.SECOND])
    assert checkout.summary[0].endswith(f"on source {before} (abc123)")
    assert checkout.summary[1].endswith("on this source")
    assert checkout.summary[2].startswith("1 of 2 parts have passed on this source")


def test_result_does_not_count_if_the_source_changes_during_the_run(checkout: Checkout):
    checkout.write_drill(checkout.FIRST, "echo two >discovery/node.py")
    assert checkout.run() == (False, [checkout.FIRST])
    assert not checkout.results.exists()
