"""Run the parts of ``make test-long`` or ``make test-release``, and skip the files that have passed on the same source.

Each file of a part gets a pytest process of its own. They run one after another, because some measure speed.
"""

import argparse
import hashlib
import json
import os
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final, NamedTuple

from harness.dev.tree import ROOT

# No long test depends on these, and the release checklist changes some of them after the tests.
UNTESTED: Final = (
    *("CHANGELOG.md", "CONTRIBUTING.md", "docs/performance.md"),
    *("docs/decisions/", "docs/internals/", "docs/pictures/", "tests/bench/"),
)
# These belong to the key of a step instead, so that the repair of one drill keeps the results of the others.
IN_KEYS: Final = ("tests/suites.mk", "tests/drills/test_")
VARIABLES: Final = ("FLEET_", "TESTS_", "CONSUL_PROGRAMS_", "PYTEST_ADDOPTS")
NO_TESTS: Final = 5  # pytest's exit code
_HEADING_OR_BLOCK: Final = re.compile(r"^(#+ [^\n]*)$|^( *```.*?^ *```)$", re.M | re.S)


class Step(NamedTuple):
    """The tests of one file or directory. The key changes with the command, and with the text of a drill."""

    path: str
    command: list[str]
    key: str


@dataclass(frozen=True)
class Result:
    """One run of a step. The commit only helps a reader to find the source."""

    key: str
    path: str
    source: str
    commit: str
    passed: bool
    duration_s: int


def examples(page: str) -> list[str]:
    """Return what tests take from a page: its code blocks, and the headings by which they find them."""
    found = []
    title = ""
    for heading, block in _HEADING_OR_BLOCK.findall(page):
        title = heading or title
        if block:
            found += [title, block]
    return found


def digest(value: object) -> str:
    """Return a short hash of a value that has a stable ``repr``."""
    return hashlib.sha256(repr(value).encode()).hexdigest()[:12]


def source_digest(root: Path, files: Iterable[str], environment: Mapping[str, str]) -> str:
    """Return a hash of the files and variables that can affect any test."""
    inputs: list[object] = [sorted(item for item in environment.items() if item[0].startswith(VARIABLES))]
    for name in sorted(files):
        path = root / name
        if name.startswith(UNTESTED + IN_KEYS) or not path.is_file():
            continue
        if path.suffix != ".md":
            inputs.append((name, os.access(path, os.X_OK), hashlib.sha256(path.read_bytes()).digest()))
        elif blocks := examples(path.read_text()):
            inputs.append((name, blocks))
    return digest(inputs)


def steps_of(root: Path, command: str, tests: str) -> list[Step]:
    """Group a part's tests by file, because those of a file often share hosts that take a minute to set up."""
    by_path: dict[str, list[str]] = {}
    for test in tests.split():
        by_path.setdefault(test.partition("::")[0], []).append(test)
    steps = []
    for path, selected in by_path.items():
        words = [*shlex.split(command), *selected]
        drill = (root / path).read_text() if path.startswith(IN_KEYS) else ""
        steps.append(Step(path, words, digest((words, drill))))
    return steps


class Record:
    """The results of all earlier runs, one JSON object to a line."""

    def __init__(self, file: Path, source: str, commit: str) -> None:
        self.file, self.source, self.commit = file, source, commit
        lines = file.read_text().splitlines() if file.exists() else []
        self.results = [Result(**json.loads(line)) for line in lines]

    def add(self, step: Step, passed: bool, duration_s: float) -> None:
        result = Result(step.key, step.path, self.source, self.commit, passed, round(duration_s))
        self.results.append(result)
        self.file.parent.mkdir(exist_ok=True)
        with self.file.open("a") as file:
            print(json.dumps(asdict(result)), file=file)

    def runs(self, step: Step) -> list[Result]:
        """Return the step's runs on this source. Without any, return its last run on another one."""
        runs = [result for result in self.results if result.key == step.key]
        return [result for result in runs if result.source == self.source] or runs[-1:]

    def has_passed(self, step: Step) -> bool:
        return any(result.passed and result.source == self.source for result in self.runs(step))

    def describe(self, steps: Sequence[Step]) -> str:
        """Say whether a part has passed, and on which source."""
        latest = [runs[-1] for step in steps if (runs := self.runs(step))]
        if failed := [result.path for result in latest if not result.passed]:
            return f"FAILED: {' '.join(failed)}"
        if len(latest) < len(steps):
            return f"not run: {len(steps) - len(latest)} of {len(steps)} files"
        sources = {result.source: f"source {result.source} ({result.commit})" for result in latest}
        if self.source in sources:
            sources[self.source] = "this source"
        minutes = sum(result.duration_s for result in latest) / 60
        text = f"passed in {minutes:.1f} min on {' and '.join(sources.values())}"
        if repeated := [step.path for step in steps if len(self.runs(step)) > 1]:
            text += f", but only at a later attempt: {' '.join(repeated)}"
        return text

    def summary(self, parts: Mapping[str, Sequence[Step]]) -> str:
        lines = [f"{name:<12} {self.describe(steps)}" for name, steps in parts.items()]
        count = sum(all(map(self.has_passed, steps)) for steps in parts.values())
        lines.append(f"{count} of {len(parts)} parts have passed on this source, {self.source} ({self.commit}).")
        return "\n".join(lines)


def run(
    steps: Sequence[Step], record: Record, current_source: Callable[[], str], *, may_be_empty: bool = False
) -> bool:
    """Run the steps that have not passed on the record's source, and return whether all have now."""
    for step in steps:
        if record.has_passed(step):
            continue
        print(f"\nRunning {step.path}", flush=True)
        started_s = time.monotonic()
        code = subprocess.call(step.command)  # noqa: S603
        # The tests use both the working tree and a package from the start of the run, so they would test a mixture.
        if current_source() != record.source:
            print(f"The source changed while {step.path} ran, so its result does not count. Run make again.")
            break
        record.add(step, code == 0 or (may_be_empty and code == NO_TESTS), time.monotonic() - started_s)
    return all(map(record.has_passed, steps))


def _git(*arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True).strip()  # noqa: S603, S607


def _current_source() -> str:
    files = _git("ls-files", "-z", "--cached", "--others", "--exclude-standard").split("\0")
    return source_digest(ROOT, files, os.environ)


def main() -> None:
    """Run the selected parts, and print the state of all."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("record", type=Path)
    parser.add_argument("--part", nargs=3, action="append", required=True, metavar=("NAME", "COMMAND", "TESTS"))
    parser.add_argument("--run", nargs="*", default=[], metavar="NAME")
    parser.add_argument("--build", required=True, metavar="COMMAND", help="builds the package that the tests install")
    parser.add_argument("--may-be-empty", action="store_true", help="pass a file of which no test is selected")
    options = parser.parse_args()
    parts = {name: steps_of(ROOT, command, tests) for name, command, tests in options.part}
    if unknown := [name for name in options.run if name not in parts]:
        sys.exit(f"error: there is no part {unknown[0]}; PARTS can name: {' '.join(parts)}")
    record = Record(options.record, _current_source(), _git("describe", "--always", "--dirty", "--exclude=*"))
    # The record has its source first, so that an edit during the build cannot pass with the older package.
    subprocess.check_call(shlex.split(options.build))  # noqa: S603
    steps = [step for name in options.run for step in parts[name]]
    try:
        passed = run(steps, record, _current_source, may_be_empty=options.may_be_empty)
    finally:
        print(f"\n{record.summary(parts)}")
    sys.exit(not passed)


if __name__ == "__main__":
    main()
