"""Compare the packaged build with a pip installation in this script's Python. Run by ``make bench``.

Each build runs three nodes, and they take turns under the load of 64 clients. A command's figure is the CPU time of its
whole process, with cached bytecode.

    bench_install.py                              run everything (about two minutes) and print the tables
    bench_install.py commands                     run only the rows with these prefixes
"""

import itertools
import platform
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from harness.bench.cpu import pss_mib
from harness.bench.http_clients import Connection
from harness.bench.http_clusters import PER_SERVICE, DiscoveryCluster, Request
from harness.bench.report import Range, Report
from harness.bench.runner import parse_options, reporting
from harness.bench.throughput import measure_throughput
from harness.cluster.edges import running_edge
from harness.cluster.nodes import running_cluster, running_node
from harness.cluster.releases import PREVIOUS, running_from, source_of
from harness.cluster.requirements import PIP_PROGRAM, PROGRAM

PROGRAMS = (PROGRAM, PIP_PROGRAM)
KNOWN, WRITES_MAX, CLIENTS = 1000, 25_000, 64
COMMAND_ROUNDS, IDLE_S = 15, 10
COMMAND_CPU_MAX = 1.1
TABLE = "The package and pip"
COLUMNS = ("Measurement", "Package", f"pip, CPython {platform.python_version()}", "pip / package")


class Workload(NamedTuple):
    """A kind of request. With ``once``, no request may be sent twice."""

    requests: Callable[[DiscoveryCluster], Sequence[Request]]
    once: bool = False


def add_row(report: Report, name: str, unit: str, package: Sequence[float], pip: Sequence[float]) -> None:
    figures = (f"{statistics.median(values):,.0f} {unit}" for values in (package, pip))
    cells = (name, *figures, str(Range.of_ratios(pip, package)))
    report.row(TABLE, *cells)


def requests(folder: Path, report: Report) -> None:
    """Compare the CPU time that three nodes need for a request."""
    numbers = itertools.count(KNOWN)
    workloads = {
        "heartbeat": Workload(lambda nodes: [nodes.heartbeat(number) for number in range(KNOWN)]),
        "list of 5 instances": Workload(
            lambda nodes: [nodes.list(n, strong=False) for n in range(KNOWN // PER_SERVICE)]
        ),
        "registration": Workload(lambda nodes: [nodes.put(next(numbers)) for _ in range(WRITES_MAX)], once=True),
    }
    with ExitStack() as stack:
        started = [running_cluster(folder / str(n), program=program) for n, program in enumerate(PROGRAMS)]
        clusters = [DiscoveryCluster(stack.enter_context(cluster)) for cluster in started]
        for cluster in clusters:
            with Connection(cluster.leader()) as client:
                for number in range(KNOWN):
                    client.call(cluster.put(number))
        for name, workload in workloads.items():
            package, pip = measure_throughput(clusters, workload.requests, CLIENTS, once=workload.once)
            add_row(report, f"CPU per {name}", "us", package.cpu_us, pip.cpu_us)


def command_ms(*command: str | Path) -> float:
    """Run a command, which must succeed, and return its CPU time."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run(command, stdout=subprocess.DEVNULL, check=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return 1000 * (after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime)


def commands(folder: Path, report: Report) -> None:
    """Compare the CPU time of short commands. The goal is relative to the previous release."""
    baseline = (*running_from(source_of(PREVIOUS)), PIP_PROGRAM)
    with running_node(folder) as node:
        for number in range(PER_SERVICE):
            node.register("web", str(number), f"10.0.0.{number + 1}", ttl=None)
        for arguments in (("--help",), ("instances", "web", f"--server={node.url}")):
            lines = [*((program, *arguments) for program in PROGRAMS), (*baseline, *arguments)]
            rounds = [[command_ms(*line) for line in lines] for _ in range(COMMAND_ROUNDS + 1)]
            package, pip, released = zip(*rounds[1:], strict=True)  # the first round caches the bytecode
            name = f"CPU of `discovery {arguments[0]}`"
            add_row(report, name, "ms", package, pip)
            ratio = Range.of_ratios(pip, released)
            report.check_goal(f"{name}, relative to {PREVIOUS}", ratio, COMMAND_CPU_MAX)


def edge_mib(folder: Path, program: Path) -> float:
    with (
        running_node(folder, program=program) as node,
        running_edge(folder, [node.url], workers=0, program=program) as edge,
    ):
        time.sleep(IDLE_S)
        node.kill()
        return pss_mib(edge.supervisor)


def memory(folder: Path, report: Report) -> None:
    """Compare the memory of an idle edge that shares no pages with a node."""
    package, pip = ([edge_mib(folder / str(number), program)] for number, program in enumerate(PROGRAMS))
    add_row(report, "Memory of an idle edge", "MiB", package, pip)


ROWS: dict[str, Callable[[Path, Report], None]] = {"requests": requests, "commands": commands, "memory": memory}


def main() -> None:
    options, report = parse_options("The benchmark of the ways to install.", ROWS), Report()
    if PROGRAM == PIP_PROGRAM:
        print("TESTS_PROGRAM names no packaged build, skipping the comparison with pip", file=sys.stderr)
        return
    report.table(TABLE, *COLUMNS)
    with reporting(report):
        for title, row in ROWS.items():
            if options.selects(title):
                with tempfile.TemporaryDirectory() as folder:
                    row(Path(folder), report)


if __name__ == "__main__":
    main()
