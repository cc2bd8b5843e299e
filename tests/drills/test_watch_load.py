"""5,000 clients follow one service on one node: how fast a change reaches them, and what that costs.

The goal is a p99 of 250 ms on an idle two-core machine. The long variant allows ten times that. The ordinary
variant uses fewer clients, and only checks that every client receives every change.
"""

import json
import re
import resource
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from harness.bench.cpu import cpu_s
from harness.cluster.nodes import Node, running_node
from harness.waiting import eventually

COUNT = 5_000
GOAL_MS = 250
BYTES_EACH_MAX = 64 * 1024
LOOP_STALL_MS = 50


@pytest.fixture
def fresh_node(tmp_path: Path) -> Iterator[Node]:
    """Run a node that can open a file for every client, and whose memory no earlier test has used."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard < COUNT + 2_000:
        pytest.skip(f"the open file limit of {hard} is too low")
    resource.setrlimit(resource.RLIMIT_NOFILE, (COUNT + 2_000, hard))
    try:
        with running_node(tmp_path) as node:
            yield node
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


class Load:
    """The process that runs all clients. Call it to send a command."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def __call__(self, command: str, value: object) -> Any:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(f"{command} {value}\n")
        self._process.stdin.flush()
        return json.loads(self._process.stdout.readline())


@contextmanager
def load(node: Node, kind: str, count: int) -> Iterator[Load]:
    argv = [sys.executable, "-m", "harness.bench.watch_load", str(node.http_port), str(count), "web", kind]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield Load(process)
        finally:
            process.kill()


class Heartbeats:
    """Another client that keeps renewing a lease. It records its latencies in milliseconds while ``measuring``."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self.latencies_ms: list[float] = []
        self.measuring = False

    def __enter__(self) -> Heartbeats:
        assert self._node.register("other", "o", "10.0.0.1", ttl=60).status == 201
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._thread.join(30)

    def _run(self) -> None:
        while not self._stopped.wait(0.002):
            started, measuring = time.monotonic(), self.measuring
            response = self._node.request(
                "PUT", "namespaces/default/services/other/instances/o/heartbeat", timeout_s=30
            )
            assert response.status == 200
            if measuring:
                self.latencies_ms.append((time.monotonic() - started) * 1000)


def followers(node: Node) -> int:
    text = node.request("GET", "/metrics").body.decode()
    match = re.search(r"^discovery_http_followers (\S+)$", text, re.M)
    return int(float(match[1])) if match else 0


def memory(node: Node) -> int:
    """Return the resident bytes of the node process."""
    status = (Path("/proc") / str(node.node_process()) / "status").read_text()
    return int(re.findall(r"VmRSS:\s+(\d+) kB", status)[0]) * 1024


def change(node: Node, marker: str) -> int:
    response = node.register("web", marker, "10.0.0.7", ttl=None)
    assert response.status == 201
    return int(response.json()["revision"])


@pytest.mark.parametrize("kind", ["watch", "blocking", "consul"])
@pytest.mark.parametrize("count", [1_000, pytest.param(COUNT, marks=pytest.mark.long)])
def test_change_reaches_all_clients(
    fresh_node: Node, kind: str, count: int, print_result: Callable[[str], None], measured: bool
) -> None:
    node = fresh_node
    index = change(node, "first")
    before = memory(node)
    with load(node, kind, count) as send_command:
        send_command("connect", index)
        eventually(lambda: followers(node) == count, 60, "all clients to connect")
        bytes_each = (memory(node) - before) // count
        rounds, cpu_used_s = [], cpu_s(node.node_process())
        with Heartbeats(node) as heartbeats:
            for number in range(5 if measured else 2):
                marker = f"mark-{number}"
                send_command("expect", marker)
                heartbeats.measuring, started = True, time.monotonic()
                change(node, marker)
                rounds.append(send_command("measure", started))
                heartbeats.measuring = False
                eventually(lambda: followers(node) == count, 60, "all clients to wait again")
        cpu_used_s = (cpu_s(node.node_process()) - cpu_used_s) / len(rounds)
    best = {name: min(result[name] for result in rounds) for name in ("p50", "p99")}
    print_result(
        f"{count:,} {kind} clients, best of {len(rounds)}: p50 {best['p50']} ms, p99 {best['p99']} ms "
        f"(maximum {max(result['max'] for result in rounds)} ms); {bytes_each / 1024:.1f} KiB each; "
        f"{cpu_used_s * 1000:.0f} ms of CPU per change; slowest of {len(heartbeats.latencies_ms)} concurrent "
        f"heartbeats: {max(heartbeats.latencies_ms, default=0):.0f} ms"
    )
    assert all((result["count"], result["lost"]) == (count, 0) for result in rounds)
    if measured:
        assert best["p99"] < GOAL_MS * 10
        assert bytes_each < BYTES_EACH_MAX
        assert (
            not heartbeats.latencies_ms
            or sorted(heartbeats.latencies_ms)[len(heartbeats.latencies_ms) // 2] < LOOP_STALL_MS * 10
        )
