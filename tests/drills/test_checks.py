"""Active checks on real nodes and edges: results, restarts, and takeovers before any lease expires."""

import re
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from discovery.base import limits
from discovery.host.checks import runner
from harness.cluster.edges import running_edge
from harness.cluster.nodes import Cluster, Node, running_cluster
from harness.cluster.processes import ahead_of_other_tests
from harness.fakes.tcp_server import TcpServer
from harness.waiting import eventually

INSTANCES = 12
TTL_S = 5
TAKEOVER_S_MAX = 20.0  # ten times the target


class Listener(ThreadingHTTPServer):
    request_queue_size = 128  # a connection beyond the backlog is retried after a second, which is a probe's timeout


class Target:
    """An HTTP server that records which node probed which path, and when. It responds with ``status``."""

    def __init__(self) -> None:
        target = self
        self.probes: list[tuple[float, str, str]] = []
        self.status = 204

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                node = re.search(r"health check by (\w+)", self.headers["User-Agent"])
                assert node is not None
                target.probes.append((time.monotonic(), node[1], self.path))
                self.send_response(target.status)
                self.end_headers()

            def log_message(self, *_: Any) -> None:
                pass

        self.server = Listener(("127.0.0.1", 0), Handler)
        self.port = self.server.server_port
        self.thread = threading.Thread(target=self.server.serve_forever, daemon=True)
        self.thread.start()

    def runners(self, since: float) -> dict[str, set[str]]:
        """Return the nodes that probed each path since the given time."""
        nodes = defaultdict(set)
        for when, node, path in list(self.probes):
            if when >= since:
                nodes[path].add(node)
        return nodes


@pytest.fixture
def target() -> Iterator[Target]:
    server = Target()
    yield server
    server.server.shutdown()
    server.server.server_close()


def register_checked(node: Node, port: int) -> None:
    """Register instances whose checks outlast a stall of the target, which runs in this process."""
    for number in range(INSTANCES):
        check = {"type": "http", "port": port, "path": f"/{number}", "interval": 1, "failure_threshold": 5}
        assert node.register("web", f"web-{number}", "127.0.0.1", ttl=TTL_S, checks=[check]).status == 201


def statuses(node: Node) -> Counter[str]:
    instances = node.request("GET", "namespaces/default/services/web/instances").json()["instances"]
    return Counter(instance["status"] for instance in instances)


def wait_for_probes(target: Target, predicate: Callable[[set[str]], bool], description: str) -> float:
    """Wait until the nodes that probe each path satisfy ``predicate``. Return how long that took."""
    start = time.monotonic()

    def settled() -> bool:
        runners = target.runners(time.monotonic() - 2.5)
        return len(runners) == INSTANCES and all(map(predicate, runners.values()))

    eventually(settled, TAKEOVER_S_MAX, description)
    return time.monotonic() - start


@pytest.mark.parametrize("role", ["leader", pytest.param("follower", marks=pytest.mark.long)])
def test_checks_fail_over_and_return_to_home_node(
    cluster: Cluster, target: Target, print_result: Callable[[str], None], role: str
) -> None:
    home = cluster.leader() if role == "leader" else cluster.followers()[0]
    register_checked(home, target.port)
    wait_for_probes(target, lambda nodes: nodes == {home.id}, "probes from the node that accepted the registration")
    other = next(node for node in cluster if node is not home)
    eventually(lambda: statuses(other) == {"ready": INSTANCES})
    events = other.request("GET", "events?service=web").json()["events"]

    home.kill()
    killed = time.monotonic()
    wait_for_probes(
        target, lambda nodes: len(nodes) == 1 and home.id not in nodes, "probes from exactly one other node"
    )
    first = dict(reversed([(path, when) for when, _, path in target.probes if when > killed]))
    print_result(
        f"{role} killed: another node probed the first instance after {min(first.values()) - killed:.1f} s, "
        f"the last after {max(first.values()) - killed:.1f} s"
    )
    eventually(lambda: time.monotonic() > killed + 1.5 * TTL_S, 2 * TTL_S, "one and a half TTLs")
    assert statuses(other) == {"ready": INSTANCES}
    assert other.request("GET", "events?service=web").json()["events"] == events

    home.start().wait_ready()
    wait_for_probes(target, lambda nodes: nodes == {home.id}, "probes from the home node again")
    target.status = 500
    eventually(lambda: statuses(other) == {"not_ready": INSTANCES}, TAKEOVER_S_MAX, "all instances not ready")
    events = other.request("GET", "events?service=web").json()["events"]
    failed = [event for event in events if event["kind"] == "check_failed"]
    assert [event["detail"].rpartition(": ")[2] for event in failed] == ["status 500"] * INSTANCES
    assert {event["actor"] for event in failed} == {home.id}
    eventually(lambda: not statuses(other), TAKEOVER_S_MAX, "expiry of the failing instances")


def register_consul(agent: Node, target: Target) -> None:
    check = {"HTTP": f"http://localhost:{target.port}/consul", "Interval": "1s"}
    response = agent.request("PUT", "/v1/agent/service/register", {"Name": "api", "Port": 80, "Check": check})
    assert response.status == 200, response.body


def consul_check(node: Node) -> dict[str, Any]:
    (check,) = node.request("GET", "/v1/health/checks/api").json()
    return dict(check)


def wait_for_consul_status(node: Node, status: str) -> None:
    eventually(lambda: consul_check(node)["Status"] == status, what=f"a {status} Consul check")


def test_edge_runs_checks_of_both_apis_and_its_restart_changes_nothing(tmp_path: Path, target: Target) -> None:
    with running_cluster(tmp_path, size=1) as cluster, running_edge(tmp_path, cluster.urls) as edge:
        [node] = cluster.nodes
        eventually(lambda: node.request("GET", "/v1/catalog/node/e1").json(), what="the edge's registration")
        register_consul(edge, target)
        timing = {"interval": 3, "timeout": 3, "failure_threshold": 1}
        check = {"type": "http", "port": target.port, "warning_statuses": [429], **timing}
        ttl_s = 3 * TTL_S  # it must outlast the restart, also on a busy machine
        assert edge.register("web", "a", "127.0.0.1", ttl=ttl_s, checks=[check]).status == 201
        wait_for_consul_status(node, "passing")
        assert consul_check(node)["Output"] == f"HTTP GET http://localhost:{target.port}/consul: 204 No Content"
        eventually(lambda: statuses(node) == {"ready": 1})

        serial, events = node.serial(), node.request("GET", "events").json()["events"]
        with ahead_of_other_tests():
            edge.kill()
            killed = time.monotonic()
            edge.restart()
        eventually(lambda: len(target.runners(killed + ttl_s)) == 2, 60, "probes after one TTL")
        assert (node.serial(), node.request("GET", "events").json()["events"]) == (serial, events)

        target.status = 429
        wait_for_consul_status(node, "warning")
        path = "namespaces/default/services/web/instances/a"
        eventually(lambda: node.request("GET", path).json().get("warning"), what="a warning of the native instance")
        assert statuses(node) == {"ready": 1}
        target.status = 500
        wait_for_consul_status(node, "critical")
        eventually(lambda: not statuses(node)["ready"], what="the failure of the native instance")
        assert not node.query("api.default").answers
        assert target.runners(0) == {"/": {"e1"}, "/consul": {"e1"}}


@pytest.mark.long
def test_node_takes_over_from_dead_edge_except_for_loopback_checks(tmp_path: Path, target: Target) -> None:
    with running_cluster(tmp_path, size=1) as cluster, running_edge(tmp_path, cluster.urls) as edge:
        [node] = cluster.nodes
        eventually(lambda: node.request("GET", "/v1/catalog/node/e1").json(), what="the edge's registration")
        register_consul(edge, target)
        node.register("db", "a", "127.0.0.1", ttl=None)
        alias = {"type": "alias", "alias": {"namespace": "default", "service": "db"}, "interval": 1}
        assert edge.register("web", "alias", "127.0.0.1", ttl=TTL_S, checks=[alias]).status == 201
        check = {"type": "http", "port": target.port, "interval": 1}
        assert edge.register("web", "loopback", "127.0.0.1", checks=[check]).status == 201
        wait_for_consul_status(node, "passing")
        eventually(lambda: statuses(node) == {"ready": 2})
        edge.kill()
        eventually(lambda: statuses(node) == {"ready": 1, "not_ready": 1}, 60, "the failure of the loopback check")
        assert not node.query("api.default").answers
        assert set().union(*target.runners(0).values()) == {"e1"}
        node.request("DELETE", "namespaces/default/services/db/instances/a")
        eventually(lambda: not statuses(node)["ready"], what="the node's result for the alias check")


@pytest.mark.long
def test_consul_result_is_written_after_an_election(cluster: Cluster, target: Target) -> None:
    leader, home = cluster.leader(), cluster.followers()[0]
    register_consul(home, target)
    wait_for_consul_status(home, "passing")
    leader.kill()
    target.status = 500
    wait_for_consul_status(home, "critical")
    assert target.runners(0) == {"/consul": {home.id}}


def probe_count(node: Node) -> float:
    lines = node.request("GET", "/metrics").body.decode().splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith("discovery_checks_tried_total"))


@pytest.mark.long
def test_probe_rate_is_limited_under_overload(tmp_path: Path, print_result: Callable[[str], None]) -> None:
    """The limit leaves the node time for heartbeats, which took 0.1 s each at 2,400 probes per second."""
    max_rate = runner.PROBES_PER_ROUND / runner.ROUND_INTERVAL_S
    with running_cluster(tmp_path, size=1) as cluster, TcpServer("127.0.0.1") as server:
        [node] = cluster.nodes
        check = {"type": "tcp", "port": server.port, "interval": 1}
        for number in range(int(2 * max_rate / 8)):
            assert node.register("flood", f"i{number}", "127.0.0.1", ttl=600, checks=[check] * 8).status == 201
        before, start = probe_count(node), time.monotonic()
        eventually(lambda: time.monotonic() > start + 3, what="some seconds")
        count = probe_count(node) - before
        rate = count / (time.monotonic() - start)
    print_result(f"{rate:.0f} probes per second, of {2 * max_rate:.0f} that were due")
    assert 0 < rate < 1.1 * max_rate + limits.CHECKS_OPEN_MAX / 3
