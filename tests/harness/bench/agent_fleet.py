"""Control the simulated edges of :mod:`harness.bench.agent_load`, and observe what they do to a cluster."""

import json
import os
import select
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from discovery.base.credentials.client_tls import CA_VARIABLE
from harness.bench.cpu import CpuUsage, cpu_s
from harness.bench.runner import progress
from harness.cluster.hosts import hosts, run
from harness.cluster.installations import Host
from harness.cluster.nodes import Cluster, Node
from harness.cluster.requirements import require_root

BYSTANDERS: Final = 30
BYSTANDER_BEAT_S: Final = 1.0
STEP_S_MAX: Final = 120.0
OWN_WRITE_PAUSE_S: Final = 0.1


class Fleet:
    """The process that simulates the edges."""

    def __init__(self, process: subprocess.Popen[bytes], count: int) -> None:
        self.process, self.count = process, count

    def perform(self, step: str, *arguments: float) -> Any:
        """Run a step of :class:`harness.bench.agent_load.Steps`, and return its result."""
        stdin, stdout = self.process.stdin, self.process.stdout
        assert stdin is not None
        assert stdout is not None
        progress("edges", step)
        stdin.write(json.dumps([step, *arguments]).encode() + b"\n")
        assert select.select([stdout], [], [], STEP_S_MAX)[0], f"the step {step} took more than {STEP_S_MAX:g} s"
        line = stdout.readline()
        assert line, f"the step {step} failed"
        return json.loads(line)


@contextmanager
def fleet_network() -> Iterator[None]:
    """Run the block in a network namespace that has the edges' addresses. Nodes do not probe hosts on loopback."""
    require_root()
    with hosts(0) as network, network.inside():
        run("ip", "route", "add", "local", "10.8.0.0/16", "dev", "lo")
        yield


@contextmanager
def running_fleet(cluster: Cluster, count: int, *, token_file: Path | str = "", ca: Path | str = "") -> Iterator[Fleet]:
    """Run edges that are registered and follow the nodes for the duration of the block."""
    command = [sys.executable, "-m", "harness.bench.agent_load", f"--token-file={token_file}", str(count)]
    env, pipe = {**os.environ, CA_VARIABLE: str(ca)}, subprocess.PIPE
    # Linux shares the cores among sessions (autogroup), and each node has its own.
    with subprocess.Popen(  # noqa: S603
        [*command, *cluster.urls], stdin=pipe, stdout=pipe, bufsize=0, env=env, start_new_session=True
    ) as process:
        try:
            fleet = Fleet(process, count)
            fleet.perform("connect")
            yield fleet
        finally:
            process.kill()


def live_edges(cluster: Cluster) -> int:
    """Return the number of simulated edges that a follower lists as alive."""
    agents = cluster.followers()[0].request("GET", "/api/v1/agents").json()["agents"]
    return sum(agent["status"] == "alive" and agent["name"].startswith("sim") for agent in agents)


def term(cluster: Cluster) -> int:
    """Return the leader's term."""
    return int(cluster.leader().request("GET", "/api/v1/cluster").json()["term"])


@contextmanager
def bystanders(cluster: Cluster, ttl_s: int) -> Iterator[set[int]]:
    """Renew leases within the block, each at one node. Yield the numbers of the evicted ones."""
    stop, evicted = threading.Event(), set[int]()

    def keep_alive(number: int) -> None:
        node = cluster.nodes[number % len(cluster.nodes)]
        path = f"/api/v1/namespaces/default/services/bystander/instances/b{number}"
        time.sleep(BYSTANDER_BEAT_S * number / BYSTANDERS)
        sent = time.monotonic()
        assert node.request("PUT", path, {"address": f"10.7.0.{number + 1}", "ttl": ttl_s}).status == 201
        with ExitStack() as stack:  # a TLS handshake for each heartbeat would cost more than the edges' heartbeats
            reuse = {"connection": stack.enter_context(node.connect())} if isinstance(node, Host) else {}
            while not stop.wait(sent + BYSTANDER_BEAT_S - time.monotonic()):
                sent = time.monotonic()
                with suppress(OSError):
                    if node.request("PUT", f"{path}/heartbeat", **reuse).status == 404:
                        evicted.add(number)
        if node.request("DELETE", path).status == 404:
            evicted.add(number)

    with ThreadPoolExecutor(BYSTANDERS) as pool:
        results = pool.map(keep_alive, range(BYSTANDERS))
        try:
            yield evicted
        finally:
            stop.set()
        list(results)


@contextmanager
def own_writes(edge: Node) -> Iterator[list[float]]:
    """Write at a real edge and read each value back, within the block. Yield the seconds that the writes took."""
    stop, durations = threading.Event(), list[float]()

    def write() -> None:
        while not durations or not stop.wait(OWN_WRITE_PAUSE_S):
            value, started = str(len(durations)).encode(), time.monotonic()
            response = edge.request("PUT", "kv/own", value)
            durations.append(time.monotonic() - started)
            assert response.status in (200, 201), response.body
            assert edge.request("GET", "kv/own").body == value

    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(write)
        try:
            yield durations
        finally:
            stop.set()
        result.result()


class UnderChanges(NamedTuple):
    """The result of :func:`measure_changes`.

    Args:
        deliveries: the number of pairs of a write and an edge that received it. The percentiles are of their delays.
        own_write_ms: the median time of a write at a real edge, which responds once its own copy has the result.
        evictions: of bystanders and of edges.
        leader, follower, generator: CPU usage in percent of a core. The busier follower counts.
    """

    deliveries: int
    p50_ms: int
    p99_ms: int
    max_ms: int
    own_write_ms: float
    elections: int
    evictions: int
    leader: float
    follower: float
    generator: float


def measure_changes(cluster: Cluster, fleet: Fleet, edge: Node, per_s: int, seconds: int, ttl_s: int) -> UnderChanges:
    """Let the edges write at a steady rate, beside bystanders with a TTL of ``ttl_s`` and a client of a real edge."""
    first_term, leader, followers = term(cluster), cluster.leader(), cluster.followers()
    with bystanders(cluster, ttl_s) as evicted, own_writes(edge) as durations:
        cpu, generator_s, started = CpuUsage(cluster), cpu_s(fleet.process.pid), time.monotonic()
        fleet.perform("write", per_s, seconds)
        percent = 100 / (time.monotonic() - started)
        busier_s = max(cpu.node_s(node.id) for node in followers)
        used_s = cpu.node_s(leader.id), busier_s, cpu_s(fleet.process.pid) - generator_s
    deliveries, p50_ms, p99_ms, max_ms = fleet.perform("delays")
    evictions = len(evicted) + max(fleet.perform("losses"), fleet.count - live_edges(cluster))
    own_write_ms, elections = statistics.median(durations) * 1000, term(cluster) - first_term
    usage = (each * percent for each in used_s)
    return UnderChanges(deliveries, p50_ms, p99_ms, max_ms, own_write_ms, elections, evictions, *usage)
