"""Compare what large operations and starts cost in this tree and in the previous release.

| Row | Measures |
| --- | --- |
| restore | Six restores of 100,000 instances that were registered at the node, which one edge follows |
| services | An uninvolved edge with the container network, while 90 hosts get 4,500 shared services; needs root |
| restart | An edge, from its start until it has passed on a heartbeat |

All times are CPU times, so a busy machine changes them little. It exits with status 1 if a goal is missed.
Run by ``make bench BENCHMARKS=operations BUILD=pip``; it takes about ten minutes.

    bench_operations.py [ROW...]                  print the tables
    BENCH_SCALE=0.1 bench_operations.py           use a tenth of the instances and hosts
"""

import os
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from statistics import median

from discovery.base import limits
from discovery.daemon.frontend.memory import SETTLE_S
from harness.bench.changing_edge import changing_edge
from harness.bench.cpu import cpu_s, node_cpu_s, own_pss_mib, runnable_s
from harness.bench.loop_stalls import longest_stall_s, watch_stalls
from harness.bench.report import Range, Report
from harness.bench.runner import parse_options, progress, reporting
from harness.cluster.installations import EdgeHost, Host
from harness.cluster.processes import children
from harness.cluster.releases import PREVIOUS, source_of
from harness.cluster.setup_hosts import join_commands
from harness.dev.tree import ROOT
from harness.waiting import eventually

SCALE = float(os.environ.get("BENCH_SCALE", "1"))
INSTANCES = int(100_000 * SCALE)
INSTANCES_PER_SERVICE = 10
HOSTS = int(90 * SCALE)
RESTORES = 6
RESTARTS = 5
TTL_S = 3600  # nothing expires during a run
TIMEOUT_S = 600.0
WINDOW_S = 1.0
BUSY_S = 0.6  # of a window
TABLE = "CPU time and memory"

NODE_MEMORY = "Node: memory after the restores / before"
EDGE_MEMORY = "Edge: memory after the restores / before"
RESTORE = "Node: CPU seconds until a restore is answered"
RESTORE_IN_ALL = "Node, edge and DNS workers: CPU seconds of a restore in all"
STALL = "Node: longest stall of its loop, CPU seconds"
SERVICES = "Uninvolved edge: CPU seconds while the services are created"
RESTART = "Edge: CPU seconds until it renews a lease"
GOALS = {NODE_MEMORY: 1.2, EDGE_MEMORY: 1.2, STALL: 0.1}
RATIO_GOALS = {RESTORE: 0.5, SERVICES: 0.1, RESTART: 0.5}

type Figures = dict[str, float]


@contextmanager
def node_and_edge(folder: Path, source: Path) -> Iterator[tuple[Host, Host]]:
    """Run a cluster from ``init`` and ``join`` whose daemons are children of this process."""
    with ExitStack() as stack:
        node = stack.enter_context(closing(Host("n1", folder).install(source)))
        edge = stack.enter_context(closing(EdgeHost("e1", folder).install(source)))
        _, join_edge = join_commands(node.set_up("init"))
        edge.set_up(*join_edge.split()[1:])
        for host in (edge, node):
            host.close()
            host.token = (node.home / "operator.token").read_text().strip()
        for host in (node, edge):
            host.start().wait_ready()
        yield node, edge


def wait_until_quiet(*hosts: Host) -> None:
    """Wait until no process of the hosts runs, or waits for a core, for most of a window."""
    pids = [pid for host in hosts for pid in children(host.supervisor)]

    def is_quiet() -> bool:
        before_s = {pid: runnable_s(pid) for pid in pids}
        time.sleep(WINDOW_S)
        return all(runnable_s(pid) - before_s[pid] < BUSY_S for pid in pids)

    eventually(is_quiet, TIMEOUT_S, "idle hosts")


def fill(node: Host) -> None:
    """Register the instances at the node, which becomes their host."""
    for first in range(0, INSTANCES, limits.REGISTRATIONS_PER_REQUEST_MAX):
        instances = [
            {
                "namespace": "many",
                "service": f"s{number // INSTANCES_PER_SERVICE}",
                "id": f"i{number}",
                "body": {"address": f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}", "port": 80, "ttl": TTL_S},
            }
            for number in range(first, min(first + limits.REGISTRATIONS_PER_REQUEST_MAX, INSTANCES))
        ]
        response = node.request("POST", "registrations", {"instances": instances}, timeout_s=TIMEOUT_S)
        assert not response.json()["failed"], response.body


def history_of(host: Host) -> str:
    return host.request("GET", "settings", timeout_s=TIMEOUT_S).headers["x-registry-history"]


def restore(node: Host, edge: Host, backup: bytes) -> tuple[float, float]:
    """Return the CPU seconds of the node process until its response, and of both hosts until they are idle."""
    process = node.node_process()
    process_s, hosts_s = cpu_s(process), node_cpu_s(node) + node_cpu_s(edge)
    response = node.request("PUT", "snapshot?force=true", backup, timeout_s=TIMEOUT_S)
    assert response.status == 200, response.body
    answered_s = cpu_s(process) - process_s
    eventually(lambda: history_of(edge) == response.json()["history"], TIMEOUT_S, "the edge's new state", poll_s=0.5)
    wait_until_quiet(node, edge)
    return answered_s, node_cpu_s(node) + node_cpu_s(edge) - hosts_s


def measure_restore(folder: Path, source: Path) -> Figures:
    with node_and_edge(folder, source) as (node, edge):
        fill(node)
        backup = node.request("GET", "snapshot", timeout_s=TIMEOUT_S).body
        wait_until_quiet(node, edge)
        node_process, edge_process = node.node_process(), edge.node_process()
        node_mib, edge_mib = own_pss_mib(node_process), own_pss_mib(edge_process)
        watch_stalls(node_process, folder / "stalls")
        answered_s, in_all_s = zip(*(restore(node, edge, backup) for _ in range(RESTORES)), strict=True)
        time.sleep(SETTLE_S)
        return {
            NODE_MEMORY: own_pss_mib(node_process) / node_mib,
            EDGE_MEMORY: own_pss_mib(edge_process) / edge_mib,
            RESTORE: median(answered_s),
            RESTORE_IN_ALL: median(in_all_s),
            STALL: longest_stall_s(folder / "stalls"),
        }


def measure_services(folder: Path, source: Path) -> Figures:
    folder.mkdir()
    with changing_edge(folder, source) as edge:
        return {SERVICES: edge.total_cost_s(lambda: edge.add_hosts(HOSTS))}


def restart(edge: Host) -> float:
    """Return the CPU seconds of all processes of an edge, from its start until a heartbeat through it succeeds."""
    edge.terminate()
    edge.start()
    path = "namespaces/default/services/web/instances/0/heartbeat"
    eventually(lambda: edge.request("PUT", path).status == 200, TIMEOUT_S, "a heartbeat", poll_s=0.02)
    return cpu_s(edge.supervisor, with_exited_children=True) + sum(map(cpu_s, children(edge.supervisor)))


def measure_restart(folder: Path, source: Path) -> Figures:
    with node_and_edge(folder, source) as (_, edge):
        edge.register("web", "0", "10.0.0.1", ttl=TTL_S)
        return {RESTART: median(restart(edge) for _ in range(RESTARTS))}


ROWS: dict[str, Callable[[Path, Path], Figures]] = {
    "restore": measure_restore,
    "services": measure_services,
    "restart": measure_restart,
}


def compare(report: Report, name: str, previous: float, current: float) -> bool:
    """Add a figure of both versions, and return whether it meets its goal."""
    report.row(TABLE, name, f"{previous:.2f}", f"{current:.2f}", f"{current / previous:.2f}")
    if name in RATIO_GOALS:
        return report.check_goal(f"{name} / {PREVIOUS}", Range.of([current / previous]), RATIO_GOALS[name])
    return name not in GOALS or report.check_goal(name, Range.of([current]), GOALS[name])


def main() -> None:
    options = parse_options("The benchmark of large operations and starts.", ROWS)
    report = Report()
    report.table(TABLE, "Measure", PREVIOUS, "This tree", "Ratio")
    met = []
    with reporting(report), tempfile.TemporaryDirectory() as folder:
        for row, measure in ROWS.items():
            if options.rows and not row.startswith(options.rows):
                continue
            previous = measure(Path(folder, f"{row}-previous"), source_of(PREVIOUS))
            progress(f"{row}, {PREVIOUS}", str(previous))
            current = measure(Path(folder, row), ROOT)
            progress(f"{row}, this tree", str(current))
            met += [compare(report, name, previous[name], current[name]) for name in current]
    if not all(met):
        sys.exit("an operation has missed its goal")


if __name__ == "__main__":
    main()
