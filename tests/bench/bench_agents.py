"""Measure what 1,000 edges cost a cluster of three nodes, while idle and when they all return after a cut.

Each simulated edge has three services with checks, sends real heartbeats and holds a feed connection
(:mod:`harness.bench.agent_load`). Run by ``make bench``; it takes under three minutes.

    bench_agents.py                              print the tables
    bench_agents.py --page docs/performance.md   also update the tables in that page
    BENCH_EDGES=50 bench_agents.py               use another number of edges
"""

from __future__ import annotations

import os
import resource
import select
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

from discovery.core.agents import TTL_MS
from harness.bench.agent_load import SERVICES_PER_EDGE
from harness.bench.cpu import CpuUsage
from harness.bench.report import Range, Report
from harness.bench.runner import parse_options, progress, publishing
from harness.cluster.nodes import Cluster, running_cluster
from harness.waiting import eventually

EDGES = int(os.environ.get("BENCH_EDGES", "1000"))
ROUNDS, ROUND_S, SETTLE_S, LISTINGS = 3, 8.0, 4.0, 50
BYSTANDERS, BYSTANDER_TTL_S, BYSTANDER_BEAT_S = 30, 3, 1.0
STEP_S_MAX = 70.0
LEADER_PERCENT_MAX = 10
TABLE = "CPU usage of the node process with idle edges, in percent of a core: median (range)"
RETURN_TABLE = f"Simultaneous return of failed edges, beside {BYSTANDERS} instances with a TTL of {BYSTANDER_TTL_S} s"


def usage(cluster: Cluster) -> tuple[Range, Range]:
    """Return the CPU usage of the leader and of the busier follower."""
    leader, followers = cluster.leader(), cluster.followers()
    rounds = []
    for _ in range(ROUNDS):
        cpu, started = CpuUsage(cluster), time.monotonic()
        time.sleep(ROUND_S)
        percent = 100 / (time.monotonic() - started)
        rounds.append((cpu.node_s(leader.id) * percent, max(cpu.node_s(node.id) for node in followers) * percent))
    assert cluster.leader() is leader, "the leader changed during the measurement"
    return Range.of([pair[0] for pair in rounds]), Range.of([pair[1] for pair in rounds])


def live_edges(cluster: Cluster) -> int:
    """Return the number of edges that a follower lists as alive."""
    agents = cluster.followers()[0].request("GET", "/api/v1/agents").json()["agents"]
    return sum(agent["status"] == "alive" and agent["role"] == "edge" for agent in agents)


def listing_ms(cluster: Cluster) -> float:
    """Return the CPU time that a follower needs to list the agents, all of which must be alive."""
    node = cluster.followers()[0]
    cpu = CpuUsage([node])
    for _ in range(LISTINGS):
        agents = node.request("GET", "/api/v1/agents").json()["agents"]
        assert sum(agent["status"] == "alive" for agent in agents) == EDGES + len(cluster.nodes)
    return cpu.node_s(node.id) / LISTINGS * 1000


def result_of(load: subprocess.Popen[bytes], step: str) -> bytes:
    """Wait for the line with which the edges end a step."""
    assert load.stdout is not None
    progress("edges", step)
    assert select.select([load.stdout], [], [], STEP_S_MAX)[0], f"the edges did not {step} within {STEP_S_MAX:g} s"
    line = load.stdout.readline()
    assert line, f"the edges could not {step}"
    return line


def perform(load: subprocess.Popen[bytes], step: str) -> bytes:
    """Start the next step of the edges, and return its result."""
    assert load.stdin is not None
    load.stdin.write(b"\n")
    return result_of(load, step)


@contextmanager
def bystanders(cluster: Cluster) -> Iterator[set[int]]:
    """Renew short leases within the block, each at one node. Yield the numbers of the evicted ones."""
    stop, evicted = threading.Event(), set[int]()

    def keep_alive(number: int) -> None:
        node = cluster.nodes[number % len(cluster.nodes)]
        path = f"/api/v1/namespaces/default/services/bystander/instances/b{number}"
        time.sleep(BYSTANDER_BEAT_S * number / BYSTANDERS)
        sent = time.monotonic()
        assert node.request("PUT", path, {"address": f"10.7.0.{number + 1}", "ttl": BYSTANDER_TTL_S}).status == 201
        while not stop.wait(sent + BYSTANDER_BEAT_S - time.monotonic()):
            sent = time.monotonic()
            with suppress(OSError):
                if node.request("PUT", f"{path}/heartbeat").status == 404:
                    evicted.add(number)

    with ThreadPoolExecutor(BYSTANDERS) as pool:
        results = pool.map(keep_alive, range(BYSTANDERS))
        try:
            yield evicted
        finally:
            stop.set()
        list(results)


def term(cluster: Cluster) -> int:
    """Return the leader's term."""
    return int(cluster.leader().request("GET", "/api/v1/cluster").json()["term"])


def measure_idle(cluster: Cluster, load: subprocess.Popen[bytes], report: Report) -> None:
    time.sleep(SETTLE_S)
    revision = cluster.leader().request("GET", "/api/v1/settings").headers["x-registry-revision"]
    leader, follower = usage(cluster)
    after = cluster.leader().request("GET", "/api/v1/settings").headers["x-registry-revision"]
    assert (after, load.poll()) == (revision, None), "an edge failed during the measurement"
    report.row(TABLE, f"{EDGES:,}", str(leader), str(follower), f"{listing_ms(cluster):.0f} ms")
    report.check_goal(f"leader with {EDGES:,} idle edges, % of a core", leader, LEADER_PERCENT_MAX)


def measure_return(cluster: Cluster, load: subprocess.Popen[bytes], report: Report) -> None:
    """Let all edges fail and return. Elections and evictions count from their silence until a TTL after the return."""
    first_term = term(cluster)
    with bystanders(cluster) as evicted:
        perform(load, "fall silent")
        time.sleep(TTL_MS / 1000)
        eventually(lambda: not live_edges(cluster), STEP_S_MAX, "all edges to fail")
        started = time.monotonic()
        perform(load, "return")
        return_s = time.monotonic() - started
        time.sleep(TTL_MS / 1000)
        failed_again = max(int(perform(load, "count their losses")), EDGES - live_edges(cluster))
    elections = term(cluster) - first_term
    counts = (f"{EDGES:,}", f"{EDGES * SERVICES_PER_EDGE:,}")
    report.row(RETURN_TABLE, *counts, f"{return_s:.1f} s", *map(str, (elections, len(evicted), failed_again)))
    report.check_goal(f"elections when {EDGES:,} edges return", Range.of([elections]), 0)
    report.check_goal(f"false evictions when {EDGES:,} edges return", Range.of([len(evicted) + failed_again]), 0)


def measure(cluster: Cluster, report: Report) -> None:
    report.row(TABLE, "0", *map(str, usage(cluster)), "")
    command = [sys.executable, "-m", "harness.bench.agent_load", str(EDGES), *cluster.urls]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as load:
        try:
            result_of(load, "connect")
            measure_idle(cluster, load, report)
            measure_return(cluster, load, report)
        finally:
            load.kill()


def main() -> None:
    options, report = parse_options("The agent benchmark.", ()), Report()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    report.table(TABLE, "edges", "leader", "follower", "CPU per `GET /api/v1/agents`")
    columns = ("edges", "services", "all ready after", "elections", "instances evicted", "edges failed again")
    report.table(RETURN_TABLE, *columns)
    with (
        publishing("agents", report, options.page),
        tempfile.TemporaryDirectory() as folder,
        running_cluster(Path(folder)) as cluster,
    ):
        measure(cluster, report)


if __name__ == "__main__":
    main()
