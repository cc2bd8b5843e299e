"""What all benchmarks do around their rows: arguments, machine and load, printing, and the figures' place in a page."""

from __future__ import annotations

import argparse
import datetime
import os
import platform
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from harness.bench import report as reports
from harness.bench.report import Report


class Options(NamedTuple):
    """What the caller asked for: beginnings of rows (none: all), and the page for the tables."""

    rows: tuple[str, ...]
    page: Path | None

    def selects(self, row: str) -> bool:
        """Whether a row is to be measured."""
        return not self.rows or row.startswith(self.rows)


def parse_options(what: str, rows: Iterable[str]) -> Options:
    """The command line of a benchmark whose rows have these names."""
    parser = argparse.ArgumentParser(description=what)
    parser.add_argument("rows", nargs="*", help=f"beginnings of {', '.join(rows)}; none: all")
    parser.add_argument("--page", type=Path, help="put the tables into this page")
    options = parser.parse_args()
    return Options(tuple(options.rows), options.page)


@contextmanager
def publishing(report: Report, page: Path | None, *programs: str) -> Iterator[None]:
    """Fill the report within; then it is printed, and put into the page, with where and when it was measured."""
    before, began = os.getloadavg()[0], time.monotonic()
    yield
    load = f"Load average {before:.1f} before, {os.getloadavg()[0]:.1f} after"
    report.note(f"{_describe_environment(programs)} {load}; {time.monotonic() - began:.0f} s.")
    print(report.text(), flush=True)
    if page:
        page.write_text(reports.insert_results(page.read_text(), report.text()))


def _describe_environment(programs: Iterable[str]) -> str:
    cpuinfo = Path("/proc/cpuinfo").read_text()
    model = next((line.partition(":")[2].strip() for line in cpuinfo.splitlines() if "model name" in line), "CPU")
    kernel = ".".join(platform.release().split(".")[:2])
    versions = ", ".join([f"CPython {platform.python_version()}", *programs])
    return f"{datetime.datetime.now(datetime.UTC).date()}; {os.cpu_count()} x {model}; Linux {kernel}; {versions}."
