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
from typing import Final, NamedTuple

from discovery import __version__
from harness.bench.plot import PLOT, read_comparisons, to_svg
from harness.bench.report import Report, insert_results
from harness.cluster.requirements import CLIENTS, PIP_PROGRAM, PROGRAM, PROGRAM_PYTHON

ETCD: Final = CLIENTS / "bin/etcd-newest"
COREDNS: Final = CLIENTS / "bin/coredns-newest"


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
def publishing(benchmark: str, report: Report, page: Path | None) -> Iterator[None]:
    """Let the block fill the report. Then print all of it, and put its headlines on the page and in the page's plot.

    Raises:
        ValueError: the page has no markers for this benchmark. The block has not run.
    """
    if page:
        insert_results(page.read_text(), benchmark, "")
    run, load_before, started = _describe_run(), os.getloadavg()[0], time.monotonic()
    yield
    system = ", ".join([f"Linux {'.'.join(platform.release().split('.')[:2])}", *report.programs])
    load = f"Load average {load_before:.1f} before, {os.getloadavg()[0]:.1f} after"
    report.note(f"{run}; {system}. {load}; {time.monotonic() - started:.0f} s.")
    print(report.text(), flush=True)
    if page:
        text = insert_results(page.read_text(), benchmark, f"{report.headlines()}\n\n{run}; load {load_before:.1f}.")
        page.write_text(text)
        (page.parent / PLOT).parent.mkdir(exist_ok=True)
        (page.parent / PLOT).write_text(to_svg(read_comparisons(text)))


def progress(title: str, text: str) -> None:
    """Print a progress line to stderr."""
    print(f"{title:28} {text}", file=sys.stderr, flush=True)


def program_version(program: str | Path, *flags: str) -> str:
    """Return a program's name and the version that it prints for ``flags``, or a note that it is not installed."""
    name = Path(program).name.removesuffix("-newest")
    if shutil.which(program) is None:
        return f"{name} (not installed)"
    output = subprocess.run([program, *flags], capture_output=True, text=True, check=False).stdout  # noqa: S603
    match = re.search(r"\d+\.\d+\.\d+", output)
    return f"{name} {match.group() if match else '(unknown version)'}"


def describe_commit(tree: Path) -> str:
    """Return the commit of a work tree, marked if the code was edited. Publishing edits ``docs``, which is no code."""
    if shutil.which("git") is None:
        return "unknown commit"

    def git(*arguments: str) -> str:
        command = ["git", "-C", str(tree), *arguments]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()  # noqa: S603

    edited = git("status", "--porcelain", "--untracked-files=no", "--", ":/", ":!/docs")
    return (git("rev-parse", "--short", "HEAD") or "unknown commit") + ("-dirty" if edited else "")


def _describe_run() -> str:
    cpuinfo = Path("/proc/cpuinfo").read_text()
    model = next((line.partition(":")[2].strip() for line in cpuinfo.splitlines() if "model name" in line), "CPU")
    build = f"discovery {__version__} ({describe_commit(Path(__file__).parent)})"
    today = datetime.datetime.now(datetime.UTC).date()
    python = program_version(PROGRAM_PYTHON, "--version").replace("python", "CPython")
    return f"{today}; {build}; {'pip' if PROGRAM == PIP_PROGRAM else 'package'}, {python}; {os.cpu_count()} x {model}"
