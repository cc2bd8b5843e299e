"""Five thousand who follow one service on one node: how soon all hear of a change, and what it costs.

The goal is 250 ms for 99 of 100 on a quiet machine with two cores; the bound here is ten times that.
"""

from __future__ import annotations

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
from harness.cluster.nodes import Node, eventually

COUNT = 5_000
GOAL_MS = 250
BYTES_EACH_MAX = 64 * 1024
LOOP_STALL_MS = 50


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard < COUNT + 2_000:
        pytest.skip(f"a process may have only {hard} files here")
    resource.setrlimit(resource.RLIMIT_NOFILE, (COUNT + 2_000, hard))
    node = Node("n1", tmp_path)
    try:
        yield node.start().wait_ready()
    finally:
        node.close()
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


class Load:
    """The process with all the clients."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def __call__(self, word: str, value: object) -> Any:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(f"{word} {value}\n")
        self._process.stdin.flush()
        return json.loads(self._process.stdout.readline())


@contextmanager
def load(node: Node, kind: str) -> Iterator[Load]:
    line = [sys.executable, "-m", "harness.bench.watch_load", str(node.http_port), str(COUNT), "web", kind]
    with subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield Load(process)
        finally:
            process.kill()


class Heartbeats:
    """Somebody else, who renews a lease all the time: how long that takes while a change is told, milliseconds."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self.took: list[float] = []
        self.told = False

    def __enter__(self) -> Heartbeats:
        assert self._node.register("other", "o", "10.0.0.1", ttl=60).status == 201
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._thread.join(30)

    def _run(self) -> None:
        while not self._stopped.wait(0.002):
            begun, told = time.monotonic(), self.told
            answer = self._node.request("PUT", "namespaces/default/services/other/instances/o/heartbeat", timeout_s=30)
            assert answer.status == 200
            if told:
                self.took.append((time.monotonic() - begun) * 1000)


def followers(node: Node) -> int:
    text = node.request("GET", "/metrics").body.decode()
    found = re.search(r"^discovery_http_followers (\S+)$", text, re.M)
    return int(float(found[1])) if found else 0


def memory(node: Node) -> int:
    """Resident bytes of the node process."""
    status = (Path("/proc") / str(node.node_process()) / "status").read_text()
    return int(re.findall(r"VmRSS:\s+(\d+) kB", status)[0]) * 1024


def change(node: Node, mark: str) -> int:
    answer = node.register("web", mark, "10.0.0.7", ttl=None)
    assert answer.status == 201
    return int(answer.json()["revision"])


@pytest.mark.parametrize("kind", ["watch", "blocking", "consul"])
def test_five_thousand_hear_of_a_change_soon(node: Node, kind: str, print_result: Callable[[str], None]) -> None:
    index = change(node, "first")
    before = memory(node)
    with load(node, kind) as tell:
        tell("connect", index)
        eventually(lambda: followers(node) == COUNT, 60, "all who follow")
        each = (memory(node) - before) // COUNT
        rounds, used = [], cpu_s(node.node_process())
        with Heartbeats(node) as others:
            for number in range(5):
                mark = f"mark-{number}"
                tell("expect", mark)
                others.told, begun = True, time.monotonic()
                change(node, mark)
                rounds.append(tell("measure", begun))
                others.told = False
                eventually(lambda: followers(node) == COUNT, 60, "all who follow again")
        used = (cpu_s(node.node_process()) - used) / len(rounds)
    best = {name: min(one[name] for one in rounds) for name in ("p50", "p99")}
    print_result(
        f"{COUNT:,} by {kind}, best of {len(rounds)}: p50 {best['p50']} ms, p99 {best['p99']} ms (worst of all: "
        f"{max(one['max'] for one in rounds)} ms); {each / 1024:.1f} KiB each; {used * 1000:.0f} ms of CPU a change; "
        f"heartbeats of others meanwhile: {max(others.took, default=0):.0f} ms at worst of {len(others.took)}"
    )
    assert all((one["count"], one["lost"]) == (COUNT, 0) for one in rounds)
    assert best["p99"] < GOAL_MS * 10
    assert each < BYTES_EACH_MAX
    assert not others.took or sorted(others.took)[len(others.took) // 2] < LOOP_STALL_MS * 10
