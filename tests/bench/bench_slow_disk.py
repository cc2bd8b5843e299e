"""Measure lease heartbeats while log syncs take 0.4 s. Run by ``make bench``; it takes about 20 seconds.

It needs strace, which delays every fdatasync of a node process, and permission to attach it. Each round starts one
write, and sends heartbeats one after another until the write returns.

    bench_slow_disk.py                              print the table
"""

import contextlib
import shutil
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness.bench.report import Range, Report
from harness.bench.runner import parse_options, reporting
from harness.cluster.nodes import Cluster, Node, running_cluster
from harness.cluster.syscalls import injected

SYNC_S, ROUNDS, PAUSE_S = 0.4, 7, 0.01
HEARTBEAT_MS_MAX = 50
HEARTBEAT = "namespaces/default/services/web/instances/one/heartbeat"
TABLE = f"Slowest heartbeat during a write whose sync takes {SYNC_S} s, in ms: median (range)"


def slowest_heartbeat_ms(leader: Node, target: Node) -> float:
    """Write a key on the leader, and return the longest time that a heartbeat on ``target`` took meanwhile."""
    slowest_s, write_started = 0.0, time.monotonic()
    with ThreadPoolExecutor(1) as pool:
        write = pool.submit(leader.request, "PUT", "kv/slow", b"value")
        while not write.done():
            started = time.monotonic()
            assert target.request("PUT", HEARTBEAT).status == 200
            slowest_s = max(slowest_s, time.monotonic() - started)
            time.sleep(PAUSE_S)
    assert write.result().status == 200
    assert time.monotonic() - write_started >= SYNC_S, "the sync was not delayed"
    return slowest_s * 1000


def measure(cluster: Cluster, strace: str, report: Report) -> None:
    leader, followers = cluster.leader(), cluster.followers()
    assert leader.register("web", "one", "10.0.0.1", ttl=30).status == 201
    with contextlib.ExitStack() as tracers:
        for disks, nodes in (("the leader", [leader]), ("all nodes", followers)):
            for node in nodes:
                delay = f"delay_exit={SYNC_S * 1e6:.0f}"
                tracers.enter_context(injected(strace, node.node_process(), "fdatasync", delay))
            at_leader, at_follower = (
                Range.of([slowest_heartbeat_ms(leader, target) for _ in range(ROUNDS)])
                for target in (leader, followers[0])
            )
            report.row(TABLE, disks, str(at_leader), str(at_follower))
            slowest = max(at_leader, at_follower)
            name = f"slowest heartbeat during a {SYNC_S} s sync on {disks}"
            report.check_goal(name, slowest, HEARTBEAT_MS_MAX, " ms")
    assert cluster.leader() is leader, "the leader changed during the measurement"


def main() -> None:
    parse_options("The slow disk benchmark.", ())
    report = Report()
    strace = shutil.which("strace") or sys.exit("cannot delay syncs: strace is not installed (apt install strace)")
    report.table(TABLE, "slow disk on", "sent to the leader", "sent to a follower")
    with (
        reporting(report),
        tempfile.TemporaryDirectory() as folder,
        running_cluster(Path(folder)) as cluster,
    ):
        measure(cluster, strace, report)


if __name__ == "__main__":
    main()
