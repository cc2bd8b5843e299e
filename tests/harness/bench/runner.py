"""Code shared by the benchmark scripts: options, a description of the machine, and output of the results."""

from __future__ import annotations

import argparse
import datetime
import os
import platform
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from discovery import __version__
from harness.bench import report as reports
from harness.bench.plot import PLOT, read_comparisons, to_svg
from harness.bench.report import Report


class Options(NamedTuple):
    """Command-line options: prefixes of the rows to measure (empty for all), and the page to update."""

    rows: tuple[str, ...]
    page: Path | None

    def selects(self, row: str) -> bool:
        """Return whether the row should be measured."""
        return not self.rows or row.startswith(self.rows)


def parse_options(description: str, rows: Iterable[str]) -> Options:
    """Parse the command line of a benchmark that has these rows."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("rows", nargs="*", help=f"prefixes of the rows to measure (default: all): {', '.join(rows)}")
    parser.add_argument("--page", type=Path, help="Markdown page to update with the results")
    options = parser.parse_args()
    return Options(tuple(options.rows), options.page)


@contextmanager
def publishing(benchmark: str, report: Report, page: Path | None, *programs: str) -> Iterator[None]:
    """Let the block fill the report. Then add the date and hardware, print it, and update the page and its plot."""
    load_before, started = os.getloadavg()[0], time.monotonic()
    yield
    load = f"Load average {load_before:.1f} before, {os.getloadavg()[0]:.1f} after"
    report.note(f"{_describe_environment(programs)} {load}; {time.monotonic() - started:.0f} s.")
    print(report.text(), flush=True)
    if page:
        text = reports.insert_results(page.read_text(), benchmark, report.text(goals=False))
        page.write_text(text)
        (page.parent / PLOT).parent.mkdir(exist_ok=True)
        (page.parent / PLOT).write_text(to_svg(read_comparisons(text)))


def progress(title: str, text: str) -> None:
    """Print a progress line to stderr."""
    print(f"{title:28} {text}", file=sys.stderr, flush=True)


def program_version(program: str | Path, *flags: str) -> str:
    """Return a program's name and the version that it prints for ``flags``, or a note that it is not installed."""
    name = Path(program).name
    if shutil.which(program) is None:
        return f"{name} (not installed)"
    output = subprocess.run([program, *flags], capture_output=True, text=True, check=False).stdout  # noqa: S603
    match = re.search(r"\d+\.\d+\.\d+", output)
    return f"{name} {match.group() if match else '(unknown version)'}"


def _describe_environment(programs: Iterable[str]) -> str:
    cpuinfo = Path("/proc/cpuinfo").read_text()
    model = next((line.partition(":")[2].strip() for line in cpuinfo.splitlines() if "model name" in line), "CPU")
    kernel = ".".join(platform.release().split(".")[:2])
    versions = ", ".join([f"CPython {platform.python_version()}", *programs])
    git = ["git", "describe", "--always", "--dirty"]
    commit = subprocess.run(git, cwd=Path(__file__).parent, capture_output=True, text=True, check=False).stdout  # noqa: S603
    build = f"discovery {__version__} ({commit.strip() or 'unknown commit'})"
    today = datetime.datetime.now(datetime.UTC).date()
    return f"{today}; {build}; {os.cpu_count()} x {model}; Linux {kernel}; {versions}."
