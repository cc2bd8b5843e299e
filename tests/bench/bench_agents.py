"""Measure what 1,000 idle edges cost a cluster of three nodes. Run by ``make bench``; it takes about two minutes.

Each simulated edge sends real heartbeats and holds a feed connection (:mod:`harness.bench.agent_load`).

    bench_agents.py                              print the table
    bench_agents.py --page docs/performance.md   also update the table in that page
"""

from __future__ import annotations

import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from harness.bench.cpu import CpuUsage
from harness.bench.report import Range, Report
from harness.bench.runner import parse_options, publishing
from harness.cluster.nodes import Cluster, running_cluster

EDGES, ROUNDS, ROUND_S, SETTLE_S, LISTINGS = 1_000, 3, 15.0, 6.0, 50
LEADER_PERCENT_MAX = 10
TABLE = "CPU usage of the node process with idle edges, in percent of a core: median (range)"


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


def listing_ms(cluster: Cluster) -> float:
    """Return the CPU time that a follower needs to list the agents, all of which must be alive."""
    node = cluster.followers()[0]
    cpu = CpuUsage([node])
    for _ in range(LISTINGS):
        agents = node.request("GET", "/api/v1/agents").json()["agents"]
        assert sum(agent["status"] == "alive" for agent in agents) == EDGES + len(cluster.nodes)
    return cpu.node_s(node.id) / LISTINGS * 1000


def measure(cluster: Cluster, report: Report) -> None:
    report.row(TABLE, "0", *map(str, usage(cluster)), "")
    command = [sys.executable, "-m", "harness.bench.agent_load", str(EDGES), *cluster.urls]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as load:
        try:
            assert load.stdout is not None
            assert load.stdout.readline(), "the edges could not connect"
            time.sleep(SETTLE_S)
            revision = cluster.leader().request("GET", "/api/v1/settings").headers["x-registry-revision"]
            leader, follower = usage(cluster)
            after = cluster.leader().request("GET", "/api/v1/settings").headers["x-registry-revision"]
            assert (after, load.poll()) == (revision, None), "an edge failed during the measurement"
            report.row(TABLE, f"{EDGES:,}", str(leader), str(follower), f"{listing_ms(cluster):.0f} ms")
        finally:
            load.kill()
    report.check_goal(f"leader with {EDGES:,} idle edges, % of a core", leader, LEADER_PERCENT_MAX)


def main() -> None:
    options, report = parse_options("The agent benchmark.", ()), Report()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    report.table(TABLE, "edges", "leader", "follower", "CPU per `GET /api/v1/agents`")
    with (
        publishing("agents", report, options.page),
        tempfile.TemporaryDirectory() as folder,
        running_cluster(Path(folder)) as cluster,
    ):
        measure(cluster, report)


if __name__ == "__main__":
    main()
