"""Run the soak test: ``python -m harness.soak.runner``. ``docs/internals/testing.md`` describes it."""

import argparse
import asyncio
import contextlib
import os
import random
import signal
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from discovery.base import limits
from discovery.cluster.raft.storage.wal_format import is_segment_name
from harness.bench.cpu import node_cpu_s
from harness.bench.report import Report
from harness.bench.runner import reporting
from harness.cluster.edges import running_edge
from harness.cluster.nodes import HOST, Cluster, Node, free_port
from harness.soak.churn import Churn, Target
from harness.soak.heap import HeapReports
from harness.soak.trend import Trend

SAMPLES: Final = 1200
PROGRESS_LINES: Final = 24
ROUNDS_PER_S: Final = 4.0  # fills the bounded tables in the first 40 minutes
DNS_WORKERS: Final = 2  # the daemon's default
FAILED_SHARE_MAX: Final = 0.01  # of the runs of each scenario
MEMORY: Final = "resident memory, MiB"
HEAP: Final = "heap in use, MiB"
DESCRIPTORS: Final = "descriptors"
LOG: Final = "Raft log, MiB"
FILES: Final = "other files, MiB"
RISE_MAX: Final = {
    MEMORY: 1.0,
    HEAP: 1.0,
    DESCRIPTORS: 4.0,
    LOG: limits.WAL_SEGMENT_BYTES / 2**20,  # the log is freed in whole segments
    FILES: 1.0,
}
FRAGMENTATION_MIB_MAX: Final = 8.0  # the limit for the resident memory of a process whose heap is judged

Series = Mapping[tuple[str, str], Sequence[float]]
"""Samples by measure and by process or host."""


class Process(NamedTuple):
    """A process that must run from the first sample to the last."""

    name: str
    pid: int


@contextlib.contextmanager
def _running_hosts(folder: Path, prefix: Sequence[str]) -> Iterator[list[Target]]:
    """Run three nodes and, as the last target, an edge."""
    ports = [free_port() for _ in range(4)]
    options = [("--xds", f"{HOST}:{port}") for port in ports]
    nodes = [Node(f"n{i + 1}", folder, workers=DNS_WORKERS, options=options[i], prefix=prefix) for i in range(3)]
    with (
        contextlib.closing(Cluster.of(nodes)) as cluster,
        running_edge(folder, cluster.start().urls, workers=DNS_WORKERS, options=options[3], prefix=prefix) as edge,
    ):
        yield list(map(Target, [*nodes, edge], ports, strict=False))


def _processes(host: Node) -> Iterator[Process]:
    yield Process(host.id, host.node_process())
    yield Process(f"{host.id} supervisor", host.supervisor)
    for number, pid in enumerate(host.worker_processes()):
        yield Process(f"{host.id} dns-{number}", pid)


def _disk_mib(folder: Path) -> dict[str, float]:
    """Return the size of a data directory by measure. Backups take two days to level off, and have their own limit."""
    sizes = {LOG: 0.0, FILES: 0.0}
    for path in set(folder.rglob("*")).difference(folder.glob("backups/*")):
        measure = LOG if is_segment_name(path.name) else FILES
        with contextlib.suppress(FileNotFoundError):
            sizes[measure] += path.stat().st_size / 2**20
    return sizes


def _sample(
    hosts: Sequence[Node], processes: Sequence[Process], heaps: HeapReports
) -> Iterator[tuple[tuple[str, str], float]]:
    host_ids = {host.id for host in hosts}
    for name, pid in processes:
        try:
            pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
            descriptors = len(list(Path(f"/proc/{pid}/fd").iterdir()))
        except OSError:
            raise RuntimeError(f"{name} has exited, and a new process would hide its growth") from None
        yield (MEMORY, name), pages * os.sysconf("SC_PAGE_SIZE") / 2**20
        yield (DESCRIPTORS, name), descriptors
        if name in host_ids:
            yield (HEAP, name), heaps.mib(pid)
    for host in hosts:
        for measure, size in _disk_mib(host.data).items():
            yield (measure, host.id), size


async def _measure(
    hosts: Sequence[Node], heaps: HeapReports, churn: Churn, duration_s: float, rounds_per_s: float
) -> Series:
    """Sample the hosts under the load."""
    processes = [process for host in hosts for process in _processes(host)]
    series = defaultdict[tuple[str, str], list[float]](list)
    started = time.monotonic()
    load = asyncio.create_task(churn.run(rounds_per_s))
    for number in range(SAMPLES + 1):
        # At regular times, samples would drift through the cycle of the load, which looks like a trend.
        due = started + duration_s * (number - random.random()) / SAMPLES  # noqa: S311
        await asyncio.wait([load], timeout=max(0, due - time.monotonic()))
        if load.done():
            load.result()
        for key, value in _sample(hosts, processes, heaps):
            series[key].append(value)
        if number % (SAMPLES // PROGRESS_LINES) == 0:
            memory = " ".join(f"{host.id} {series[MEMORY, host.id][-1]:.1f}" for host in hosts)
            print(
                f"{(time.monotonic() - started) / 60:5.1f} min: {churn.finished.total()} scenarios, "
                f"{churn.failed.total()} failed; MiB: {memory}, log {series[LOG, hosts[0].id][-1]:.1f}",
                file=sys.stderr,
            )
    load.cancel()
    await asyncio.wait([load])
    return series


def judge(series: Series, churn: Churn, report: Report) -> list[str]:
    """Add the results to a report, and return the reasons why the run has failed."""
    problems = [
        f"{name} failed {count} of {churn.finished[name]} times, last at {churn.last_errors[name]}"
        for name, count in churn.failed.items()
        if count > FAILED_SHARE_MAX * churn.finished[name]
    ]
    if not churn.finished:
        problems.append("no scenario has finished")
    for (measure, name), samples in series.items():
        trend = Trend.of(samples)
        report.table(measure, "", *Trend._fields)
        report.row(measure, name, *(f"{value:.{0 if measure == DESCRIPTORS else 1}f}" for value in trend))
        may_fragment = measure == MEMORY and (HEAP, name) in series
        rise_max = FRAGMENTATION_MIB_MAX if may_fragment else RISE_MAX[measure]
        if trend.rise > rise_max:
            problems.append(f"{name} still rises by {trend.rise:.1f} ({measure}); the limit is {rise_max:g}")
    return problems


def _positive(text: str) -> float:
    if not 0 < (value := float(text)) < float("inf"):
        raise argparse.ArgumentTypeError("must be a positive number")
    return value


def main() -> None:
    """Run the test, print its tables, and exit with the reasons if it has failed."""
    parser = argparse.ArgumentParser(description="Check that a cluster under steady churn levels off.")
    parser.add_argument("--minutes", type=_positive, default=120.0)
    parser.add_argument("--rate", type=_positive, default=ROUNDS_PER_S, help="rounds per second")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # the daemons have their own sessions, so stop them
    report, duration_s = Report(), options.minutes * 60
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="soak-")))
        heaps = HeapReports(folder / "heaps")
        targets = stack.enter_context(_running_hosts(folder, heaps.prefix))
        stack.enter_context(reporting(report))

        hosts = [target.host for target in targets]
        churn, cpu_s = Churn(targets, hosts[:-1]), sum(map(node_cpu_s, hosts))
        problems = judge(asyncio.run(_measure(hosts, heaps, churn, duration_s, options.rate)), churn, report)
        cores = (sum(map(node_cpu_s, hosts)) - cpu_s) / duration_s
        report.note(
            f"{churn.finished.total():,} scenarios, of which {churn.failed.total():,} failed. The daemons used "
            f"{cores:.2f} cores, and the load {time.process_time() / duration_s:.2f}."
        )
    sys.exit("\n".join(problems) or None)


if __name__ == "__main__":
    main()
