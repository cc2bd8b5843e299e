"""Measure what it costs an edge to put back the services of its host, after the restore of a backup that lacks them.

Each size gets a new cluster from ``init`` and ``join``. Ten native instances and ten Consul services send a heartbeat
every second. The others are Consul services, and every tenth of them has a TTL check. The CPU times count from the
start of the restore until a follower lists every service and the edge has caught up.

It exits with status 1 if the cost grows too fast with the number of services, or if a heartbeat gets 404.
Run by ``make bench``; it takes about five minutes.

    bench_restore.py                              print the tables
    BENCH_ROUNDS=1 bench_restore.py               restore each size only once
"""

import math
import os
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from typing import Literal, NamedTuple

from harness.bench.cpu import CpuUsage
from harness.bench.report import Range, Report
from harness.bench.runner import parse_options, progress, reporting
from harness.cluster.installations import Deployment, Host
from harness.dev.tree import ROOT
from harness.waiting import eventually

SMALL, LARGE = 100, 1_500
RATIO_MAX = 20
ROUNDS = int(os.environ.get("BENCH_ROUNDS", "3"))
GIVE_UP_S = 90
POLL_S = 0.1
SETTLE_S = 3.0
TTL_S = 600  # outlasts a round, so that no instance expires on a busy machine
HEARTBEAT_S = 1.0
CLIENTS_PER_API = 10
TTL_CHECK_EVERY = 10
TABLE = "From the restore until all services are back: medians, and the total of 404s"
COLUMNS = (
    "Services",
    "CPU of the edge",
    "CPU of its DNS workers",
    "CPU of the leader",
    "All back after",
    "Native ones after",
    "Reporting TTL checks after",
    "Heartbeats that got 404",
)


class Service(NamedTuple):
    """A service of the edge's host, with one instance."""

    name: str
    port: int
    kind: Literal["consul", "consul with a TTL check", "native"]

    def register(self, edge: Host, token: str) -> None:
        """Register it at the edge, as a local client does."""
        if self.kind == "native":
            path = f"namespaces/default/services/{self.name}/instances/i"
            body = {"address": edge.host, "port": self.port, "ttl": TTL_S}
        else:
            path = "/v1/agent/service/register"
            body = {"Name": self.name, "Port": self.port}
        if self.kind == "consul with a TTL check":
            body["Check"] = {"TTL": f"{TTL_S}s", "Status": "passing"}
        response = edge.request("PUT", path, body, token=token)
        assert response.status < 300, response.body

    @property
    def heartbeat_path(self) -> str:
        """The path that renews it."""
        if self.kind == "native":
            return f"namespaces/default/services/{self.name}/instances/i/heartbeat"
        return f"/v1/agent/check/pass/service:{self.name}"


# They are registered last and their names sort last, so only a priority can bring them back early.
REPORTING = [Service(f"z-ttl-{n}", 20_000 + n, "consul with a TTL check") for n in range(CLIENTS_PER_API)]
NATIVE = [Service(f"z-native-{n}", 21_000 + n, "native") for n in range(CLIENTS_PER_API)]
WITH_HEARTBEATS = REPORTING + NATIVE


class Round(NamedTuple):
    """The cost of one restore.

    Args:
        back_s: when each service was back; infinite if that took longer than ``GIVE_UP_S``.
        statuses: those of the heartbeats.
    """

    edge_cpu_s: float
    workers_cpu_s: float
    leader_cpu_s: float
    back_s: dict[Service, float]
    statuses: list[int]

    @property
    def missing(self) -> int:
        """The number of services that did not return."""
        return list(self.back_s.values()).count(math.inf)


def services_of(size: int) -> list[Service]:
    """Return the services of a host, in the order of their registration."""
    silent = [
        Service(
            f"service-{number}", 22_000 + number, "consul" if number % TTL_CHECK_EVERY else "consul with a TTL check"
        )
        for number in range(size - len(WITH_HEARTBEATS))
    ]
    return silent + WITH_HEARTBEATS


@contextmanager
def sending_heartbeats(edge: Host, token: str) -> Iterator[list[int]]:
    """Run a client for each service with heartbeats during the block. Yield the list of the statuses that they get."""
    statuses: list[int] = []
    stop = threading.Event()

    def run_client(number: int, service: Service) -> None:
        pause_s = HEARTBEAT_S * number / len(WITH_HEARTBEATS)  # spreads the clients over the interval
        with edge.connect(GIVE_UP_S) as connection:
            while not stop.wait(pause_s):
                statuses.append(edge.request("PUT", service.heartbeat_path, token=token, connection=connection).status)
                pause_s = HEARTBEAT_S

    with ThreadPoolExecutor(len(WITH_HEARTBEATS)) as pool:
        clients = [pool.submit(run_client, number, service) for number, service in enumerate(WITH_HEARTBEATS)]
        try:
            yield statuses
        finally:
            stop.set()
        for client in clients:
            client.result()


def position(host: Host) -> tuple[str, int]:
    """Return the history and the revision of a host's store."""
    headers = host.request("GET", "settings").headers
    return headers["x-registry-history"], int(headers["x-registry-revision"])


def wait_until_caught_up(host: Host, leader: Host) -> None:
    """Wait until a host has everything that the leader has now."""
    history, revision = position(leader)

    def has_caught_up() -> bool:
        own_history, own_revision = position(host)
        return own_history == history and own_revision >= revision

    eventually(has_caught_up, GIVE_UP_S, f"{host.id} to catch up")


def wait_until_back(node: Host, services: Sequence[Service], started_s: float) -> dict[Service, float]:
    """Return how long after ``started_s`` a node had each service."""
    back_s = dict.fromkeys(services, math.inf)
    missing = set(services)
    with node.connect() as connection:
        while True:
            names = node.request("GET", "/v1/catalog/services?stale", connection=connection).json()
            elapsed_s = time.monotonic() - started_s
            returned = {service for service in missing if service.name in names}
            back_s.update(dict.fromkeys(returned, elapsed_s))
            missing -= returned
            if not missing or elapsed_s > GIVE_UP_S:
                return back_s
            time.sleep(POLL_S)


def measure_round(site: Deployment, backup: bytes, services: Sequence[Service], token: str) -> Round:
    """Restore the backup once. A follower reports the progress, so that the measured processes do not pay for that."""
    edge = site.edge
    leader = site.cluster.leader()
    follower = next(node for node in site.nodes if node is not leader)
    with sending_heartbeats(edge, token) as statuses:
        time.sleep(SETTLE_S)
        assert set(statuses) == {200}, f"heartbeats failed before the restore: {statuses}"
        statuses.clear()
        cpu = CpuUsage([edge, leader])
        started_s = time.monotonic()
        response = leader.request("PUT", "snapshot?force=true", backup)
        assert response.status == 200, response.body
        wait_until_caught_up(follower, leader)
        back_s = wait_until_back(follower, services, started_s)
        wait_until_caught_up(edge, leader)
        used_s = cpu.node_s(edge.id), cpu.workers_s(edge.id), cpu.node_s(leader.id)
    return Round(*used_s, back_s, statuses)


def measure(folder: Path, size: int) -> list[Round]:
    """Measure a host with ``size`` services on a new cluster. A round that gives up is the last."""
    with ExitStack() as stack:
        site = Deployment(folder, ROOT, stack)
        site.start_with_init()
        leader = site.cluster.leader()
        token = leader.create_token("applications", "register", "read")
        eventually(lambda: len(leader.request("GET", "agents").json()["agents"]) == len(site.hosts), what="the agents")
        backup = leader.request("GET", "snapshot").body
        wait_until_caught_up(site.edge, leader)

        services = services_of(size)
        with ThreadPoolExecutor(16) as pool:
            list(pool.map(lambda service: service.register(site.edge, token), services))
        rounds = []
        for _ in range(ROUNDS):
            result = measure_round(site, backup, services, token)
            progress(f"{size:,} services", f"{result.edge_cpu_s:.2f} s of CPU, {size - result.missing:,} are back")
            rounds.append(result)
            if result.missing:
                break
        return rounds


def time_until_back(rounds: Sequence[Round], services: Sequence[Service]) -> str:
    """Describe how long the last of some services took to return."""
    times_s = [max(each.back_s[service] for service in services) for each in rounds]
    if math.inf in times_s:
        return f"over {GIVE_UP_S} s"
    return f"{median(times_s):.1f} s"


def report_size(report: Report, size: int, rounds: Sequence[Round]) -> bool:
    """Add the row of one size, and return whether it meets the goals."""
    statuses = [status for each in rounds for status in each.statuses]
    not_found = statuses.count(404)
    cells = (
        f"{size:,}",
        f"{median(each.edge_cpu_s for each in rounds):.2f} s",
        f"{median(each.workers_cpu_s for each in rounds):.2f} s",
        f"{median(each.leader_cpu_s for each in rounds):.2f} s",
        time_until_back(rounds, services_of(size)),
        time_until_back(rounds, NATIVE),
        time_until_back(rounds, REPORTING),
        f"{not_found:,} of {len(statuses):,}",
    )
    report.row(TABLE, *cells)
    is_complete = report.check_goal(f"services that did not return, of {size:,}", Range.of([rounds[-1].missing]), 0)
    has_no_404 = report.check_goal(f"heartbeats that got 404, {size:,} services", Range.of([not_found]), 0)
    return is_complete and has_no_404


def report_ratio(report: Report, small: Sequence[Round], large: Sequence[Round]) -> bool:
    """Add the ratio of the edge's CPU times, and return whether it meets the goal."""
    small_s = median(each.edge_cpu_s for each in small)
    ratio = Range.of([each.edge_cpu_s / small_s for each in large])
    name = f"CPU of the edge, {LARGE:,} services / {SMALL:,}"
    return report.check_goal(name, ratio, RATIO_MAX)


def main() -> None:
    parse_options("The benchmark of a host's restoration.", ())
    report = Report()
    report.table(TABLE, *COLUMNS)
    with reporting(report), tempfile.TemporaryDirectory() as folder:
        small = measure(Path(folder, "small"), SMALL)
        large = measure(Path(folder, "large"), LARGE)
        met = [report_size(report, SMALL, small), report_size(report, LARGE, large), report_ratio(report, small, large)]
    if not all(met):
        sys.exit("the restoration has missed a goal")


if __name__ == "__main__":
    main()
