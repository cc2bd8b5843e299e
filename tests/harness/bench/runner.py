"""Code shared by the benchmark scripts: options, a description of the machine, and output of the results."""

import argparse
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
from harness.bench.report import Report, insert_results, set_run
from harness.cluster.requirements import CLIENTS, PIP_PROGRAM, PROGRAM, PROGRAM_PYTHON

ETCD: Final = CLIENTS / "bin/etcd-newest"
COREDNS: Final = CLIENTS / "bin/coredns-newest"
_PROGRAM_FILES: Final = (":/discovery", ":/api", ":/dns", ":/packaging", ":/requirements")


class Options(NamedTuple):
    """Command-line options: prefixes of the rows to measure (empty for all), and the page to update."""

    rows: tuple[str, ...]
    page: Path | None

    def selects(self, row: str) -> bool:
        """Return whether the row should be measured."""
        return not self.rows or row.startswith(self.rows)


def parse_options(description: str, rows: Iterable[str], *, publishes: bool = False) -> Options:
    """Parse the command line of a benchmark that has these rows. One that ``publishes`` has the option ``--page``."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("rows", nargs="*", help=f"prefixes of the rows to measure (default: all): {', '.join(rows)}")
    parser.set_defaults(page=None)
    if publishes:
        parser.add_argument("--page", type=Path, help="Markdown page to update with the results")
    options = parser.parse_args()
    if options.page and PROGRAM == PIP_PROGRAM:  # its results would replace all those of the package
        parser.error("--page needs the packaged build in TESTS_PROGRAM, as `make bench` sets it")
    return Options(tuple(options.rows), options.page)


@contextmanager
def reporting(report: Report) -> Iterator[str]:
    """Let the block fill the report, and then print all of it. Yield a description of the build and the machine."""
    run = _describe_run()
    load_before = os.getloadavg()[0]
    started = time.monotonic()
    yield run
    system = ", ".join([f"Linux {'.'.join(platform.release().split('.')[:2])}", *report.programs])
    load = f"Load average {load_before:.1f} before, {os.getloadavg()[0]:.1f} after"
    report.note(f"{run}; {system}. {load}; {time.monotonic() - started:.0f} s.")
    print(report.text(), flush=True)


@contextmanager
def publishing(benchmark: str, report: Report, page: Path | None) -> Iterator[None]:
    """Do what :func:`reporting` does, and put the report's headlines on the page and in the page's plot.

    Raises:
        ValueError: the page has no markers for this benchmark. The block has not run.
    """
    if page:
        insert_results(page.read_text(), benchmark, "")
    with reporting(report) as run:
        yield
    if page:
        text = set_run(page.read_text(), run)
        text = insert_results(text, benchmark, report.headlines())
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
    """Return the last commit of a work tree that changed the program, marked if the program was edited since."""
    if shutil.which("git") is None:
        return "unknown commit"

    def git(*arguments: str) -> str:
        command = ["git", "-C", str(tree), *arguments]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()  # noqa: S603

    edited = git("status", "--porcelain", "--untracked-files=no", "--", *_PROGRAM_FILES)
    commit = git("log", "-1", "--format=%h", "--", *_PROGRAM_FILES) or "unknown commit"
    return f"{commit}-dirty" if edited else commit


def _describe_run() -> str:
    cpuinfo = Path("/proc/cpuinfo").read_text()
    model = next((line.partition(":")[2].strip() for line in cpuinfo.splitlines() if "model name" in line), "CPU")
    build = f"discovery {__version__} ({describe_commit(Path(__file__).parent)})"
    python = program_version(PROGRAM_PYTHON, "--version").replace("python", "CPython")
    origin = "pip" if PROGRAM == PIP_PROGRAM else "the package"
    return f"{build} from {origin}, with {python}, on {os.cpu_count()} cores ({model})"
