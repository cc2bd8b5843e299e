"""Measure what 1,000 edges cost a cluster of three nodes: idle, under changes, and when they all return after a cut.

Each simulated edge has three services with checks, sends real heartbeats and holds a feed connection
(:mod:`harness.bench.agent_load`). The last row measures what a real edge adds to a renewal.
A delay counts from when a write was due, for every pair of a write and an edge. For the return, all edges fall silent
until they have failed, and then come back at once.
Run by ``make bench``; it takes about four minutes.

    bench_agents.py                              print the tables
    bench_agents.py changes tls                  measure only these rows
    BENCH_EDGES=50 bench_agents.py               use another number of edges
"""

import os
import resource
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median

from discovery.base.reserved_keys.agents import TTL_MS
from harness.bench.agent_fleet import (
    BYSTANDERS,
    STEP_S_MAX,
    Fleet,
    bystanders,
    fleet_network,
    live_edges,
    measure_changes,
    running_fleet,
    term,
)
from harness.bench.agent_load import SERVICES_PER_EDGE
from harness.bench.cpu import CpuUsage
from harness.bench.report import Range, Report
from harness.bench.runner import Options, parse_options, reporting
from harness.cluster.edges import running_edge
from harness.cluster.installations import Deployment, Host
from harness.cluster.nodes import Cluster, Node, running_cluster
from harness.dev.tree import ROOT
from harness.waiting import eventually

EDGES = int(os.environ.get("BENCH_EDGES", "1000"))
PLAIN_ROWS = ("idle", "changes", "return")
ROUNDS, ROUND_S, SETTLE_S, LISTINGS = 3, 8.0, 4.0, 50
CHANGES_PER_S, CHANGES_S = 200, 15  # longer than the TTL of an edge
BYSTANDER_TTL_S = 3
LEADER_PERCENT_MAX, DELAY_MS_MAX = 10, 1_000
BESIDE = f"beside {BYSTANDERS} instances with a TTL of {BYSTANDER_TTL_S} s"
TABLE = "CPU usage of the node process with idle edges, in percent of a core: median (range)"
CHANGES_TABLE = f"From a write to its arrival at an edge, at {CHANGES_PER_S} changes a second, {BESIDE}"
RETURN_TABLE = f"Simultaneous return of failed edges, {BESIDE}"
RENEWED, RENEWAL_RATIO_MAX = 400, 3
DEFAULT_TTL_MS = 15_000  # a longer pass would let such instances expire
RENEWAL_TABLE = "Time per renewal, with TLS and tokens"
RENEWAL_COLUMNS = (f"One client renews {RENEWED} instances in turn", "At a node", "At an edge", "Edge / node")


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


def measure_idle(cluster: Cluster, fleet: Fleet, report: Report) -> None:
    time.sleep(SETTLE_S)
    revision = cluster.leader().request("GET", "/api/v1/settings").headers["x-registry-revision"]
    leader, follower = usage(cluster)
    after = cluster.leader().request("GET", "/api/v1/settings").headers["x-registry-revision"]
    assert (after, fleet.process.poll()) == (revision, None), "an edge failed during the measurement"
    report.row(TABLE, f"{EDGES:,}", str(leader), str(follower), f"{listing_ms(cluster):.0f} ms")
    report.check_goal(f"leader with {EDGES:,} idle edges, % of a core", leader, LEADER_PERCENT_MAX)


def report_changes(cluster: Cluster, fleet: Fleet, edge: Node, report: Report, transport: str) -> None:
    time.sleep(SETTLE_S)
    result = measure_changes(cluster, fleet, edge, CHANGES_PER_S, CHANGES_S, BYSTANDER_TTL_S)
    assert result.deliveries == EDGES * CHANGES_PER_S * CHANGES_S
    times = (f"{ms:,.0f} ms" for ms in (result.p50_ms, result.p99_ms, result.max_ms, result.own_write_ms))
    cpu = " / ".join(f"{percent:.0f}" for percent in (result.leader, result.follower, result.generator))
    report.row(CHANGES_TABLE, f"{EDGES:,}", transport, *times, cpu, str(result.elections), str(result.evictions))
    case = f"{EDGES:,} edges under changes, {transport}"
    report.check_goal(f"p99 of the delay, {case}", Range.of([result.p99_ms]), DELAY_MS_MAX, " ms")
    report.check_goal(f"elections and false evictions, {case}", Range.of([result.elections + result.evictions]), 0)


def measure_return(cluster: Cluster, fleet: Fleet, report: Report) -> None:
    """Let all edges fail and return. Elections and evictions count from their silence until a TTL after the return."""
    first_term = term(cluster)
    with bystanders(cluster, BYSTANDER_TTL_S) as evicted:
        fleet.perform("fall_silent")
        time.sleep(TTL_MS / 1000)
        eventually(lambda: not live_edges(cluster), STEP_S_MAX, "all edges to fail")
        started = time.monotonic()
        fleet.perform("come_back")
        return_s = time.monotonic() - started
        time.sleep(TTL_MS / 1000)
        failed_again = max(fleet.perform("losses"), EDGES - live_edges(cluster))
    elections = term(cluster) - first_term
    counts = (f"{EDGES:,}", f"{EDGES * SERVICES_PER_EDGE:,}")
    report.row(RETURN_TABLE, *counts, f"{return_s:.1f} s", *map(str, (elections, len(evicted), failed_again)))
    report.check_goal(f"elections when {EDGES:,} edges return", Range.of([elections]), 0)
    report.check_goal(f"false evictions when {EDGES:,} edges return", Range.of([len(evicted) + failed_again]), 0)


def measure_plain(folder: Path, options: Options, report: Report) -> None:
    with running_cluster(folder) as cluster:
        if options.selects("idle"):
            report.row(TABLE, "0", *map(str, usage(cluster)), "")
        with running_fleet(cluster, EDGES) as fleet:
            if options.selects("idle"):
                measure_idle(cluster, fleet, report)
            if options.selects("changes"):
                with running_edge(folder, cluster.urls) as edge:
                    report_changes(cluster, fleet, edge, report, "HTTP")
            if options.selects("return"):
                measure_return(cluster, fleet, report)


def register_for_renewal(host: Host, api: str, name: str) -> str:
    """Register an instance whose lease outlasts the set-up, and return the path that renews it."""
    if api == "Consul":
        check = {"TTL": "600s", "Status": "passing"}
        response = host.request("PUT", "/v1/agent/service/register", {"Name": name, "Check": check})
        path = f"/v1/agent/check/pass/service:{name}"
    elif api == "Eureka":
        instance = {
            "instanceId": "i",
            "hostName": host.host,
            "ipAddr": host.host,
            "app": name,
            "dataCenterInfo": {"name": "MyOwn"},
            "leaseInfo": {"durationInSecs": 600},
        }
        response = host.request("POST", f"/eureka/apps/{name}", {"instance": instance})
        path = f"/eureka/apps/{name}/i"
    else:
        instance = {"address": host.host, "ttl": 600}
        response = host.request("PUT", f"namespaces/default/services/{name}/instances/i", instance)
        path = f"namespaces/default/services/{name}/instances/i/heartbeat"
    assert response.status < 300, response.body
    return path


def renew_in_turn_ms(host: Host, paths: list[str]) -> float:
    """Renew the instances on one connection, and return the mean time of a renewal."""
    with host.connect() as connection:
        started = time.monotonic()
        for path in paths:
            response = host.request("PUT", path, connection=connection)
            assert response.status == 200, (path, response.body)
        return (time.monotonic() - started) * 1000 / len(paths)


def measure_renewals(site: Deployment, api: str, report: Report) -> None:
    """Let a client at the edge and one at a follower take turns."""
    leader = site.cluster.leader()
    node = next(node for node in site.nodes if node is not leader)
    paths = {}
    with ThreadPoolExecutor(16) as pool:
        for host in (site.edge, node):
            names = [f"{api.lower()}-{host.id}-{number}" for number in range(RENEWED)]
            paths[host.id] = list(pool.map(partial(register_for_renewal, host, api), names))
    edge_ms, node_ms = [], []
    for _ in range(ROUNDS):
        edge_ms.append(renew_in_turn_ms(site.edge, paths[site.edge.id]))
        node_ms.append(renew_in_turn_ms(node, paths[node.id]))
    ratio = Range.of_ratios(edge_ms, node_ms)
    cells = (api, f"{median(node_ms):.1f} ms", f"{median(edge_ms):.1f} ms", str(ratio))
    report.row(RENEWAL_TABLE, *cells)
    report.check_goal(f"{api} renewals in turn, edge / node", ratio, RENEWAL_RATIO_MAX)
    slowest_pass = Range.of([max(edge_ms) * RENEWED])
    report.check_goal(f"{api} renewals in turn, slowest pass at the edge", slowest_pass, DEFAULT_TTL_MS, " ms")


def measure_all_renewals(folder: Path, report: Report) -> None:
    with ExitStack() as stack:
        site = Deployment(folder, ROOT, stack)
        site.start_with_init()
        for api in ("Native", "Consul", "Eureka"):
            measure_renewals(site, api, report)


def measure_tls(folder: Path, report: Report) -> None:
    """Measure the changes on a cluster that ``init`` and ``join`` made."""
    with ExitStack() as stack:
        site = Deployment(folder, ROOT, stack)
        site.start_with_init()
        with running_fleet(site.cluster, EDGES, token_file=site.token_file, ca=site.nodes[0].home / "ca.pem") as fleet:
            report_changes(site.cluster, fleet, site.edge, report, "TLS and tokens")


def main() -> None:
    options, report = parse_options("The agent benchmark.", (*PLAIN_ROWS, "tls", "renewals")), Report()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    report.table(TABLE, "edges", "leader", "follower", "CPU per `GET /api/v1/agents`")
    delays, cpu = ("median", "p99", "maximum", "write at an edge"), "% of a core: leader / follower / generator"
    report.table(CHANGES_TABLE, "edges", "transport", *delays, cpu, "elections", "evictions")
    columns = ("edges", "services", "all ready after", "elections", "instances evicted", "edges failed again")
    report.table(RETURN_TABLE, *columns)
    report.table(RENEWAL_TABLE, *RENEWAL_COLUMNS)
    with reporting(report), tempfile.TemporaryDirectory() as folder, fleet_network():
        if any(map(options.selects, PLAIN_ROWS)):
            measure_plain(Path(folder, "plain"), options, report)
        if options.selects("tls"):
            measure_tls(Path(folder, "tls"), report)
        if options.selects("renewals"):
            measure_all_renewals(Path(folder, "renewals"), report)


if __name__ == "__main__":
    main()
