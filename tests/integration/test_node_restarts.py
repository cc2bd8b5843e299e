"""One real node whose processes are killed, stalled and stopped."""

import contextlib
import http.client
import os
import signal
import socket
from typing import Any

import pytest

from harness.cluster.nodes import HOST, Node
from harness.waiting import eventually


@pytest.fixture(scope="module")
def node(open_node: Node) -> Node:
    """These tests harm the node, and hold plain sockets open meanwhile."""
    return open_node


def test_dns_keeps_answering_and_api_returns_after_the_node_process_is_killed(node: Node) -> None:
    node.register("api", "a", "10.0.0.7", ttl=None)
    workers = node.worker_processes()
    killed = node.node_process()
    os.kill(killed, signal.SIGKILL)
    answers = 0

    def api_is_ready() -> bool:
        nonlocal answers
        assert node.query("api.default").addresses == ["10.0.0.7"]
        answers += 1
        return node.request("GET", "/readyz", timeout_s=0.1).status == 200

    eventually(api_is_ready, 30, "the API to become ready")
    assert answers > 1
    assert node.node_process() != killed
    assert node.worker_processes() == workers
    assert node.register("api", "b", "10.0.0.8", ttl=None).headers["x-registry-visible"] == "true"
    assert node.query("api.default").addresses == ["10.0.0.7", "10.0.0.8"]


def test_killed_worker_is_replaced_and_receives_changes(node: Node) -> None:
    node.register("killed", "a", "10.0.0.7", ttl=None)
    (killed,) = node.worker_processes()
    os.kill(killed, signal.SIGKILL)
    eventually(lambda: node.worker_processes() not in ([], [killed]), 30, "another worker")
    assert eventually(lambda: node.query("killed.default", timeout_s=0.5).addresses, 30, "an answer") == ["10.0.0.7"]
    eventually(lambda: node.request("GET", "/readyz").status == 200, 30, "readiness")
    assert node.register("killed", "b", "10.0.0.8", ttl=None).headers["x-registry-visible"] == "true"
    assert node.query("killed.default").addresses == ["10.0.0.7", "10.0.0.8"]


def test_stalled_worker_is_replaced_and_the_write_is_reported_as_not_visible(node: Node) -> None:
    (stopped,) = node.worker_processes()
    os.kill(stopped, signal.SIGSTOP)
    response = node.register("stalled", "a", "10.0.0.7", ttl=None)
    assert (response.status, response.headers["x-registry-visible"]) == (201, "false")
    eventually(lambda: node.worker_processes() not in ([], [stopped]), 30, "another worker")
    assert eventually(lambda: node.query("stalled.default", timeout_s=0.5).addresses, 30, "an answer") == ["10.0.0.7"]
    eventually(lambda: node.request("GET", "/readyz").status == 200, 30, "readiness")


def test_sigterm_completes_a_request_in_flight_and_a_restart_has_all_data(node: Node) -> None:
    node.register("web", "a", "10.0.0.7", ttl=None)
    head = b"PUT /api/v1/kv/late HTTP/1.1\r\nHost: localhost\r\nContent-Length: 6\r\n\r\n"
    with socket.create_connection((HOST, node.http_port), timeout=10) as sock:
        sock.sendall(head + b"abc")
        assert node.process is not None
        node.process.terminate()
        eventually(lambda: "node: draining" in node.log())
        sock.sendall(b"def")
        assert sock.recv(65536).startswith(b"HTTP/1.1 200")
    assert node.wait_exit() == 0
    assert "Traceback" not in node.log()
    node.restart()
    assert node.query("web.default").addresses == ["10.0.0.7"]
    assert node.request("GET", "kv/late").body == b"abcdef"


def test_kill_9_loses_nothing_and_no_outdated_state_is_served_during_log_replay(node: Node) -> None:
    """Without a snapshot the entire log is replayed. Serving during the replay would deny names that exist."""
    body = {"address": "10.1.0.1", "ttl": 600}
    for service in range(4):  # each item is a log entry
        items = [{"namespace": "default", "service": f"s{service}", "id": f"i{n}", "body": body} for n in range(500)]
        assert node.request("POST", "registrations", {"instances": items}, timeout_s=60).json()["failed"] == 0
    node.register("last", "one", "10.1.0.2", ttl=None)
    eventually(lambda: node.query("n1.discovery.system").addresses, what="the node's own registration")
    key = {"Idempotency-Key": "deploy-7"}
    first = node.request("PUT", "kv/counter?if_revision=0", b"1", headers=key)
    revision = first.json()["revision"]
    node.kill()
    node.start()
    results: list[object] = []

    def both_succeeded() -> bool:
        with contextlib.suppress(OSError):
            results.append(node.query("last.default", timeout_s=0.2).rcode)
        with contextlib.suppress(OSError, http.client.HTTPException):
            results.append(node.request("GET", "namespaces/default/services/last/instances/one", timeout_s=1).status)
        return {"NOERROR", 200} <= set(results)

    eventually(both_succeeded, what="successful DNS and HTTP responses")
    assert set(results) <= {"SERVFAIL", "NOERROR", 200}

    assert node.wait_ready().query("n1.discovery.system").addresses == [HOST]
    # the node's own registration was not rewritten
    assert int(node.request("GET", "/healthz").headers["x-registry-revision"]) == revision
    again = node.request("PUT", "kv/counter?if_revision=0", b"1", headers=key)
    assert (again.status, again.body) == (200, first.body)
    assert node.request("PUT", "kv/counter?if_revision=0", b"2", headers=key).status == 422
    response = node.request("GET", "kv/counter")
    assert (response.body, int(response.headers["x-key-revision"])) == (b"1", revision)


def test_repeated_process_restarts_are_counted(node: Node) -> None:
    def worker() -> dict[str, Any]:
        return next(each for each in node.request("GET", "cluster").json()["processes"] if each["name"] == "dns-0")

    starts = worker()["starts"]
    for count in (starts + 1, starts + 2):
        os.kill(eventually(node.worker_processes)[0], signal.SIGKILL)
        eventually(lambda count=count: worker() == {"name": "dns-0", "starts": count, "held": 0.0})
    metrics = node.request("GET", "/metrics").body.decode()
    assert f'discovery_process_starts_total{{process="dns-0"}} {starts + 2}.0' in metrics
    eventually(lambda: node.request("GET", "/readyz").status == 200, 30, "readiness")
