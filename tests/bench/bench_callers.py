"""Count the calls that ordinary callers fail with and without a service address, on hosts that boot.

``make bench`` runs it. It needs root, and takes about seven minutes. docs/internals/benchmarks.md describes
the method.

    bench_callers.py                              print the table
    bench_callers.py Kill Power                   run only the events with these prefixes
    bench_callers.py --page docs/performance.md   also put the totals on that page
"""

import tempfile
from pathlib import Path

from harness.bench.report import Range, Report
from harness.bench.runner import parse_options, progress, publishing
from harness.containers.callers import CALLERS, EVENTS, SERVICES, Side, failed_calls, stage

TABLE = "Failed calls, with / without a service address"
SHARE_MAX = 0.1
LABELS = {
    "nginx": "nginx, plain `proxy_pass`",
    "HAProxy": "HAProxy, `server … check`",
    "Java": "Java's `HttpClient`",
    "gRPC": "grpc-go",
    "UDP": "A kept UDP socket",
}


def tabulate(results: dict[str, list[Side]], report: Report) -> None:
    """Add a row for each caller, and one for all. ``results`` has the two sides of each event."""
    rows = [[LABELS[caller], *(f"{a[caller]} / {b[caller]}" for a, b in results.values())] for caller in CALLERS]
    rows.append(["**All**", *(f"**{failed_calls(a)}** / {failed_calls(b)}" for a, b in results.values())])
    columns = ("Caller", *results)
    report.table(TABLE, *columns)
    for cells in rows:
        report.row(TABLE, *cells)
    for event, (balanced, direct) in results.items():
        report.headline({"Event": event, "With": f"{failed_calls(balanced):,}", "Without": f"{failed_calls(direct):,}"})

    with_address = sum(failed_calls(side) for side, _ in results.values())
    without_address = sum(failed_calls(side) for _, side in results.values())
    if without_address:
        share = Range.of([with_address / without_address])
        report.check_goal("failed calls, relative to those without a service address", share, SHARE_MAX)


def main() -> None:
    options = parse_options("The benchmark of ordinary callers.", EVENTS, publishes=True)
    report = Report()
    results = {}
    with (
        publishing("callers", report, options.page),
        tempfile.TemporaryDirectory() as folder,
        stage(Path(folder)) as cluster,
    ):
        for title in filter(options.selects, EVENTS):
            sides = cluster.run(title)
            results[title] = [sides[service] for service in SERVICES]
            progress(title, " / ".join(str(failed_calls(side)) for side in results[title]))
        tabulate(results, report)


if __name__ == "__main__":
    main()
