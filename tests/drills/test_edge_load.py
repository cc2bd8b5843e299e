"""A hundred edges on one machine: how soon all hear of a change, and what they cost a node while nothing happens.

The goals are 1 s and 1 % of a core for an edge. The edges share a process (:mod:`harness.bench.edge_load`).
"""

from __future__ import annotations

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
HEARD_MS_MAX = 1_000
CORE_EACH_MAX = 0.01


@contextmanager
def edges(node: Node) -> Iterator[Callable[[str], Any]]:
    """Edges that follow the node; takes a line and gives the answer."""
    line = [sys.executable, "-m", "harness.bench.edge_load", node.url, str(COUNT)]
    with subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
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


def change(node: Node, key: str, told: Callable[[str], Any]) -> list[float]:
    """After how many milliseconds each edge knew of a key that was written at ``node``."""
    told(f"expect {key}")
    begun = time.monotonic()
    assert node.request("PUT", f"kv/{key}", b"x").status == 200
    return list(told(f"measure {begun}"))


def idle(node: Node) -> float:
    """Part of a core that the node process takes."""
    pid, begun = node.node_process(), time.monotonic()
    before = cpu_s(pid)
    while time.monotonic() < begun + IDLE_S:
        time.sleep(0.2)
    return (cpu_s(pid) - before) / (time.monotonic() - begun)


@pytest.mark.long
def test_a_hundred_edges_hear_of_a_change_at_once_and_cost_next_to_nothing(
    cluster: Cluster, print_result: Callable[[str], None]
) -> None:
    node, other = cluster.followers()
    alone = idle(node)
    with edges(node) as told:
        change(other, "first", told)  # from here on all follow
        each = (idle(node) - alone) / COUNT
        heard = sorted(after for number in range(CHANGES) for after in change(other, f"change-{number}", told))
    p50, p99 = heard[len(heard) // 2], heard[len(heard) * 99 // 100]
    print_result(
        f"{COUNT} edges, {CHANGES} changes, from the request at another node: p50 {p50}, p99 {p99}, max {heard[-1]} ms"
    )
    print_result(
        f"an idle edge costs a node {each:.3%} of a core ({COUNT} of them: {alone:.1%} to {alone + each * COUNT:.1%})"
    )
    assert p99 < HEARD_MS_MAX
    assert each < CORE_EACH_MAX
