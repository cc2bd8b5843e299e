"""Compare the maximum throughput of several clusters in alternating rounds."""

import statistics
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol

from harness.bench.dns_load import on_cpu_s
from harness.bench.http_clients import LoadResult, run_wrk
from harness.bench.http_clusters import Request
from harness.bench.report import Range

ROUNDS: Final = 5


class Target(Protocol):
    """A cluster that receives load, by default at its leader."""

    def leader(self) -> int:
        """Return the HTTP port of the current leader."""

    def pids(self) -> Sequence[int]:
        """Return the roots of the cluster's process trees."""


@dataclass
class Throughput:
    """The results of one cluster, with one value for each round."""

    rates: list[float] = field(default_factory=list)
    cpu_us: list[float] = field(default_factory=list)
    p50_ms: list[float] = field(default_factory=list)
    p99_ms: list[float] = field(default_factory=list)

    def add(self, load: LoadResult, cpu_s: float) -> None:
        """Add a round in which the cluster used ``cpu_s``."""
        self.cpu_us.append(1e6 * cpu_s / load.requests)
        self.rates.append(load.requests / load.seconds)
        self.p50_ms.append(load.p50_ms)
        self.p99_ms.append(load.p99_ms)

    def relative_to(self, other: Throughput) -> tuple[Range, Range]:
        """Return the ratios of rate and of CPU time in adjacent rounds."""
        return Range.of_ratios(self.rates, other.rates), Range.of_ratios(self.cpu_us, other.cpu_us)

    def rate(self) -> str:
        """Return the median rate as a table cell."""
        return f"{statistics.median(self.rates):,.0f}/s"

    def cpu(self) -> str:
        """Return the median CPU time as a table cell."""
        return f"{statistics.median(self.cpu_us):.0f} µs"

    def cells(self) -> list[str]:
        """Return the median rate, CPU time, p50 and p99 as table cells."""
        p50, p99 = map(statistics.median, (self.p50_ms, self.p99_ms))
        return [self.rate(), self.cpu(), f"{p50:.2f} ms", f"{p99:.1f} ms"]


def measure_throughput[Cluster: Target](
    clusters: Sequence[Cluster],
    make_requests: Callable[[Cluster], Sequence[Request]],
    clients: int,
    *,
    once: bool = False,
    port: Callable[[Cluster], int] = lambda cluster: cluster.leader(),
) -> list[Throughput]:
    """Load the clusters in turn, one second at a time, and return their results. A warm-up round is discarded.

    Args:
        make_requests: returns the requests of one round.
        clients: the number of connections.
        once: no request may be sent twice.
        port: returns the member that receives the load.
    """
    results = [Throughput() for _ in clusters]
    for turn in range(ROUNDS + 1):
        for cluster, result in zip(clusters, results, strict=True):
            requests, member, pids = make_requests(cluster), port(cluster), cluster.pids()
            before = on_cpu_s(pids)
            load = run_wrk(member, requests, clients, once=once)
            if turn:
                result.add(load, on_cpu_s(pids) - before)
    return results
