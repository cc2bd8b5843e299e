"""A hundred edges on one machine: how fast a change reaches them, and how much CPU they cost an idle node.

The goals are 1 s, and 1 % of a core per edge. The edges share one process (:mod:`harness.bench.edge_load`).
"""

import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from harness.bench.cpu import cpu_s
from harness.cluster.nodes import Cluster, Node

COUNT = 100
CHANGES = 20
IDLE_S = 20.0
DELAY_MS_MAX = 1_000
CORE_EACH_MAX = 0.01


@contextmanager
def edges(node: Node) -> Iterator[Callable[[str], Any]]:
    """Run edges that follow the node. Yield a function that sends them a command and returns the result."""
    argv = [sys.executable, "-m", "harness.bench.edge_load", node.url, str(COUNT)]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        output = process.stdout

        def send_command(text: str) -> Any:
            print(text, file=process.stdin, flush=True)
            return json.loads(output.readline())

        try:
            yield send_command
        finally:
            process.kill()


def change(node: Node, key: str, send_command: Callable[[str], Any]) -> list[float]:
    """Write a key at ``node`` and return the milliseconds until each edge has it."""
    send_command(f"expect {key}")
    started = time.monotonic()
    assert node.request("PUT", f"kv/{key}", b"x").status == 200
    return list(send_command(f"measure {started}"))


def idle(node: Node) -> float:
    """Return the share of a core that the idle node process uses."""
    pid, started = node.node_process(), time.monotonic()
    before = cpu_s(pid)
    time.sleep(IDLE_S)
    return (cpu_s(pid) - before) / (time.monotonic() - started)


@pytest.mark.long
def test_hundred_edges_receive_changes_quickly_and_cost_little_cpu(
    cluster: Cluster, print_result: Callable[[str], None]
) -> None:
    node, other = cluster.followers()
    assert node.request("PUT", "settings", {"edge_keys": True}).status == 200  # the measured changes are keys
    baseline = idle(node)
    with edges(node) as send_command:
        change(other, "first", send_command)  # wait until all edges are connected
        per_edge = (idle(node) - baseline) / COUNT
        delays = sorted(delay for number in range(CHANGES) for delay in change(other, f"change-{number}", send_command))
    p50, p99 = delays[len(delays) // 2], delays[len(delays) * 99 // 100]
    print_result(
        f"{COUNT} edges, {CHANGES} changes, written at another node: p50 {p50}, p99 {p99}, max {delays[-1]} ms"
    )
    print_result(
        f"an idle edge costs a node {per_edge:.3%} of a core "
        f"({COUNT} edges: {baseline:.1%} to {baseline + per_edge * COUNT:.1%})"
    )
    assert p99 < DELAY_MS_MAX
    assert per_edge < CORE_EACH_MAX
