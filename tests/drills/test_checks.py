"""Checks of instances outlive the node that ran them: another one goes on before any lease ends."""

from __future__ import annotations

import contextlib
import re
import socket
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from discovery import limits
from discovery.checks import runner
from harness.cluster.nodes import Cluster, Node, eventually, running_cluster

INSTANCES = 12
TTL_S = 5
TAKEN_OVER_S_MAX = 20.0  # ten times the goal


class Target:
    """An HTTP server that notes which node checked which path, and when; it can be told to fail."""

    def __init__(self) -> None:
        target = self
        self.tries: list[tuple[float, str, str]] = []
        self.failing = False

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                node = re.search(r"health check by (\w+)", self.headers["User-Agent"])
                assert node is not None
                target.tries.append((time.monotonic(), node[1], self.path))
                self.send_response(500 if target.failing else 204)
                self.end_headers()

            def log_message(self, *_: Any) -> None:
                pass

        self.server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.port = self.server.server_port
        self.thread = threading.Thread(target=self.server.serve_forever, daemon=True)
        self.thread.start()

    def runners(self, since: float) -> dict[str, set[str]]:
        """Which nodes tried each path since then."""
        found = defaultdict(set)
        for when, node, path in list(self.tries):
            if when >= since:
                found[path].add(node)
        return found


@pytest.fixture
def target() -> Iterator[Target]:
    one = Target()
    yield one
    one.server.shutdown()
    one.server.server_close()


def register(node: Node, port: int) -> None:
    for number in range(INSTANCES):
        check = {"type": "http", "port": port, "path": f"/{number}", "interval": 1, "failure_threshold": 2}
        assert node.register("web", f"web-{number}", "127.0.0.1", ttl=TTL_S, checks=[check]).status == 201


def statuses(node: Node) -> Counter[str]:
    found = node.request("GET", "namespaces/default/services/web/instances").json()["instances"]
    return Counter(one["status"] for one in found)


def all_by(target: Target, wanted: Callable[[set[str]], bool], what: str) -> float:
    """Wait until every path is tried by such nodes alone; returns how long that took."""
    began = time.monotonic()

    def settled() -> bool:
        runners = target.runners(time.monotonic() - 2.5)
        return len(runners) == INSTANCES and all(map(wanted, runners.values()))

    eventually(settled, TAKEN_OVER_S_MAX, what)
    return time.monotonic() - began


@pytest.mark.parametrize("role", ["leader", pytest.param("follower", marks=pytest.mark.long)])
def test_checks_survive_the_node_that_ran_them(
    cluster: Cluster, target: Target, say: Callable[[str], None], role: str
) -> None:
    home = cluster.leader() if role == "leader" else cluster.followers()[0]
    register(home, target.port)
    all_by(target, lambda nodes: nodes == {home.id}, "checks by the node that took the registration")

    home.kill()
    killed = time.monotonic()
    all_by(target, lambda nodes: len(nodes) == 1 and home.id not in nodes, "checks by one other node each")
    first = dict(reversed([(path, when) for when, _, path in target.tries if when > killed]))
    say(f"{role} killed: the first check by another node came after {min(first.values()) - killed:.1f} s, the last "
        f"after {max(first.values()) - killed:.1f} s")  # fmt: skip
    other = cluster.running[0]
    eventually(lambda: time.monotonic() > killed + 1.5 * TTL_S, 2 * TTL_S, "one and a half TTLs")
    assert statuses(other) == {"ready": INSTANCES}
    assert {event["kind"] for event in other.request("GET", "events?service=web").json()["events"]} == {"registered"}

    home.start().wait_ready()
    all_by(target, lambda nodes: nodes == {home.id}, "checks by their own node again")
    target.failing = True
    eventually(lambda: statuses(other) == {"not_ready": INSTANCES}, TAKEN_OVER_S_MAX, "out of the answers")
    events = other.request("GET", "events?service=web").json()["events"]
    failed = [event for event in events if event["kind"] == "check_failed"]
    assert len(failed) == INSTANCES
    assert {event["actor"] for event in failed} == {home.id}
    eventually(lambda: not statuses(other), TAKEN_OVER_S_MAX, "what fails for its TTL is gone")


def tried(node: Node) -> float:
    lines = node.request("GET", "/metrics").body.decode().splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith("discovery_checks_tried_total"))


def test_a_flood_of_checks_leaves_the_node_time_for_heartbeats(tmp_path: Path, say: Callable[[str], None]) -> None:
    """They were begun one after the other while any was due: with 2,400 a second a heartbeat took 0.1 s."""
    most = runner.PROBES_PER_ROUND / runner.ROUND_INTERVAL_S
    with running_cluster(tmp_path, size=1) as cluster, socket.create_server(("127.0.0.1", 0), backlog=4096) as server:
        threading.Thread(target=accept, args=(server,), daemon=True).start()
        [node] = cluster.nodes
        check = {"type": "tcp", "port": server.getsockname()[1], "interval": 1}
        for number in range(int(2 * most / 8)):
            assert node.register("flood", f"i{number}", "127.0.0.1", ttl=600, checks=[check] * 8).status == 201
        before, began = tried(node), time.monotonic()
        eventually(lambda: time.monotonic() > began + 3, what="some seconds")
        found = tried(node) - before
        rate = found / (time.monotonic() - began)
    say(f"{rate:.0f} checks a second of {2 * most:.0f} that were due")
    assert 0 < rate < 1.1 * most + limits.CHECKS_OPEN_MAX / 3


def accept(server: socket.socket) -> None:
    """Take connections until the socket is closed."""
    with contextlib.suppress(OSError):
        while True:
            server.accept()[0].close()
