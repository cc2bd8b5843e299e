"""One real node end to end: registration, resolution, heartbeats, eviction, and the failure of its processes."""

from __future__ import annotations

import contextlib
import http.client
import os
import signal
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.cluster.measuring import also_measured
from harness.cluster.nodes import HOST, Node
from harness.waiting import eventually

SLACK_S = 0.25  # guarantee 4 in docs/guarantees.md


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    node = Node("n1", tmp_path_factory.mktemp("single"), workers=2)
    try:
        yield node.start().wait_ready()
    finally:
        node.close()


@pytest.fixture
def own_node(tmp_path: Path) -> Iterator[Node]:
    """Run a separate node for a test that breaks it."""
    node = Node("n1", tmp_path)
    try:
        yield node.start().wait_ready()
    finally:
        node.close()


def heartbeat(node: Node, service: str, id: str) -> int:
    path = f"namespaces/default/services/{service}/instances/{id}/heartbeat"
    return node.request("PUT", path).status


def test_ready_line_lists_all_addresses(node: Node) -> None:
    assert node.output() == f"ready id=n1 http={node.url} dns={HOST}:{node.dns_port} raft={node.raft}\n"


def test_registration_resolves_when_its_request_returns(node: Node) -> None:
    response = node.register("web", "web-0", "10.0.0.7", ports={"http": 8080})
    assert (response.status, response.headers["x-registry-visible"]) == (201, "true")
    assert node.query("web.default").addresses == ["10.0.0.7"]
    assert node.query("web-0.web.default").addresses == ["10.0.0.7"]
    assert node.query("_http._tcp.web.default", "SRV").answers == ("0 1 8080 web-0.web.default.svc.cluster.local.",)
    assert node.query("web.default", tcp=True).addresses == ["10.0.0.7"]


def test_hundred_registrations_and_deregistrations_are_each_visible_immediately(node: Node) -> None:
    for number in range(100):
        assert node.register("many", f"m{number}", f"10.1.0.{number}", ttl=None).status == 201
        assert f"10.1.0.{number}" in node.query(f"m{number}.many.default").addresses
    for number in range(100):
        path = f"namespaces/default/services/many/instances/m{number}"
        assert node.request("DELETE", path).status == 204
        assert node.query(f"m{number}.many.default").rcode == "NXDOMAIN"


@also_measured
def test_instance_without_heartbeats_leaves_dns_after_its_ttl_and_not_before(node: Node, measured: bool) -> None:
    node.register("mortal", "a", "10.0.0.8", ttl=5)
    last = time.monotonic()
    assert heartbeat(node, "mortal", "a") == 200
    eventually(lambda: node.query("mortal.default").rcode == "NXDOMAIN", 30, "the eviction")
    lifetime_s = time.monotonic() - last
    assert lifetime_s >= 5.0, "evicted early"
    if measured:
        assert lifetime_s <= 5.0 + 10 * SLACK_S
    events = node.request("GET", "events?namespace=default&service=mortal").json()["events"]
    assert [event["kind"] for event in events] == ["registered", "expired"]
    assert events[-1]["last_heartbeat"] is not None


def test_heartbeats_keep_an_instance_beyond_its_ttl(node: Node) -> None:
    node.register("lively", "a", "10.0.0.9", ttl=5)
    end = time.monotonic() + 8
    while time.monotonic() < end:
        assert heartbeat(node, "lively", "a") == 200
        assert node.query("lively.default").addresses == ["10.0.0.9"]
        time.sleep(0.1)


def test_nodes_are_registered_as_a_service(node: Node) -> None:
    name = "n1.discovery.system"
    assert eventually(lambda: node.query(name).addresses, 30, "the node's own name") == [HOST]
    assert eventually(lambda: node.query("_http._tcp.discovery.system", "SRV").answers)[0].split()[2] == str(
        node.http_port
    )


def test_health_readiness_and_metrics_endpoints_respond(node: Node) -> None:
    assert node.request("GET", "/healthz").status == 200
    assert eventually(lambda: node.request("GET", "/readyz").status == 200, 30, "readiness")
    assert b"discovery_" in node.request("GET", "/metrics").body


def test_resolving_over_http_agrees_with_dns(node: Node) -> None:
    node.register("both", "a", "10.0.0.10")
    resolved = node.request("GET", "resolve?name=both.default.svc.cluster.local&type=A").json()
    assert resolved["rcode"] == "NOERROR"
    assert "10.0.0.10" in str(resolved["answers"])


def test_garbage_on_the_raft_port_closes_the_connection(node: Node) -> None:
    for garbage in (b"\x80\x04\x95" + b"\xff" * 200, b"\xff\xff\xff\xff", b"GET / HTTP/1.1\r\n\r\n", b""):
        with socket.create_connection((HOST, node.raft_port), timeout=5) as sock:
            sock.sendall(garbage)
            with contextlib.suppress(ConnectionResetError):
                while sock.recv(65536):
                    pass
    assert node.request("GET", "/healthz").status == 200


def test_dns_keeps_answering_and_api_returns_after_the_node_process_is_killed(own_node: Node) -> None:
    own_node.register("web", "a", "10.0.0.7", ttl=None)
    workers = own_node.worker_processes()
    killed = own_node.node_process()
    os.kill(killed, signal.SIGKILL)
    answers = 0

    def api_is_ready() -> bool:
        nonlocal answers
        assert own_node.query("web.default").addresses == ["10.0.0.7"]
        answers += 1
        return own_node.request("GET", "/readyz", timeout_s=0.1).status == 200

    eventually(api_is_ready, 30, "the API to become ready")
    assert answers > 1
    assert own_node.node_process() != killed
    assert own_node.worker_processes() == workers
    assert own_node.register("web", "b", "10.0.0.8").headers["x-registry-visible"] == "true"
    assert own_node.query("web.default").addresses == ["10.0.0.7", "10.0.0.8"]


def test_killed_worker_is_replaced_and_receives_changes(own_node: Node) -> None:
    own_node.register("web", "a", "10.0.0.7", ttl=None)
    (killed,) = own_node.worker_processes()
    os.kill(killed, signal.SIGKILL)
    eventually(lambda: own_node.worker_processes() not in ([], [killed]), 30, "another worker")
    assert eventually(lambda: own_node.query("web.default", timeout_s=0.5).addresses, 30, "an answer") == ["10.0.0.7"]
    eventually(lambda: own_node.request("GET", "/readyz").status == 200, 30, "readiness")
    assert own_node.register("web", "b", "10.0.0.8").headers["x-registry-visible"] == "true"
    assert own_node.query("web.default").addresses == ["10.0.0.7", "10.0.0.8"]


def test_stalled_worker_is_replaced_and_the_write_is_reported_as_not_visible(own_node: Node) -> None:
    (stopped,) = own_node.worker_processes()
    os.kill(stopped, signal.SIGSTOP)
    response = own_node.register("web", "a", "10.0.0.7", ttl=None)
    assert (response.status, response.headers["x-registry-visible"]) == (201, "false")
    eventually(lambda: own_node.worker_processes() not in ([], [stopped]), 30, "another worker")
    assert eventually(lambda: own_node.query("web.default", timeout_s=0.5).addresses, 30, "an answer") == ["10.0.0.7"]


def test_acknowledged_writes_survive_kill_9(own_node: Node) -> None:
    own_node.register("web", "a", "10.0.0.7", ttl=None)
    revision = own_node.request("PUT", "kv/config/a", b"1").json()["revision"]
    own_node.kill()
    own_node.restart()
    assert own_node.query("web.default").addresses == ["10.0.0.7"]
    assert eventually(lambda: own_node.query("n1.discovery.system").addresses) == [HOST]
    # the node's own registration was not rewritten
    assert int(own_node.request("GET", "/healthz").headers["x-registry-revision"]) == revision
    response = own_node.request("GET", "kv/config/a")
    assert (response.body, int(response.headers["x-key-revision"])) == (b"1", revision)


def test_sigterm_exits_with_0_and_a_restart_has_all_data(own_node: Node) -> None:
    own_node.register("web", "a", "10.0.0.7", ttl=None)
    assert own_node.terminate() == 0
    assert "Traceback" not in own_node.log()
    own_node.restart()
    assert own_node.query("web.default").addresses == ["10.0.0.7"]


def test_request_in_flight_completes_during_shutdown(own_node: Node) -> None:
    head = b"PUT /api/v1/kv/late HTTP/1.1\r\nHost: localhost\r\nContent-Length: 6\r\n\r\n"
    with socket.create_connection((HOST, own_node.http_port), timeout=10) as sock:
        sock.sendall(head + b"abc")
        assert own_node.process is not None
        own_node.process.terminate()
        eventually(lambda: "node: draining" in own_node.log())
        sock.sendall(b"def")
        assert sock.recv(65536).startswith(b"HTTP/1.1 200")
    assert own_node.wait_exit() == 0
    own_node.restart()
    assert own_node.request("GET", "kv/late").body == b"abcdef"


def test_second_process_on_the_same_data_directory_is_refused(own_node: Node, tmp_path: Path) -> None:
    second = Node("n1", tmp_path / "second", options=("--data-dir", str(own_node.data))).start()
    assert second.wait_exit() == 2
    assert f"{own_node.data}: in use by another process" in second.log()
    assert own_node.request("GET", "/readyz").status == 200


@pytest.mark.parametrize(
    ("option", "value", "owner"), [("--id", "n2", "--id n1"), ("--zone", "other.test", "--zone cluster.local")]
)
def test_id_or_zone_that_differs_from_the_data_directory_exits_with_2(
    own_node: Node, option: str, value: str, owner: str
) -> None:
    assert own_node.terminate() == 0
    own_node.options = (option, value)
    own_node.start()
    assert own_node.wait_exit() == 2
    assert f"belongs to {owner}" in own_node.log()
    assert own_node.output() == ""


def test_corrupt_data_directory_exits_with_1_without_a_restart_loop(own_node: Node) -> None:
    assert own_node.terminate() == 0
    (own_node.data / "identity.json").write_text("{")
    own_node.start()
    assert own_node.wait_exit() == 1
    assert "identity.json" in own_node.log()
    assert own_node.log().count(" ERROR ") == 1


@pytest.mark.parametrize(("option", "key"), [("--http", "http_port"), ("--dns", "dns_port"), ("--raft", "raft_port")])
def test_port_in_use_exits_with_2_and_names_the_port(own_node: Node, tmp_path: Path, option: str, key: str) -> None:
    second = Node("n2", tmp_path / "second")
    setattr(second, key, getattr(own_node, key))
    second.start()
    assert second.wait_exit() == 2
    assert f"{option} (key {option[2:]}.listen)" in second.log()
    assert f"port {getattr(own_node, key)} is in use by another process" in second.log()


def test_restart_serves_no_outdated_state_during_log_replay(own_node: Node) -> None:
    """Without a snapshot the entire log is replayed. Serving during the replay would deny names that exist."""
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda number: own_node.register(f"s{number % 50}", f"i{number}", "10.1.0.1"), range(2_000)))
    own_node.register("last", "one", "10.1.0.2", ttl=None)
    own_node.kill()
    own_node.start()
    results: list[object] = []

    def both_succeeded() -> bool:
        with contextlib.suppress(OSError):
            results.append(own_node.query("last.default", timeout_s=0.2).rcode)
        with contextlib.suppress(OSError, http.client.HTTPException):
            results.append(
                own_node.request("GET", "namespaces/default/services/last/instances/one", timeout_s=1).status
            )
        return {"NOERROR", 200} <= set(results)

    eventually(both_succeeded, what="successful DNS and HTTP responses")
    assert set(results) <= {"SERVFAIL", "NOERROR", 200}


def test_repeated_process_restarts_are_counted(own_node: Node) -> None:
    for count in (2, 3):
        os.kill(own_node.worker_processes()[0], signal.SIGKILL)

        def started(count: int = count) -> bool:
            processes = own_node.request("GET", "cluster").json()["processes"]
            worker = next(process for process in processes if process["name"] == "dns-0")
            return worker == {"name": "dns-0", "starts": count, "held": 0.0} and bool(own_node.worker_processes())

        eventually(started, 30, f"start number {count}")
    assert 'discovery_process_starts_total{process="dns-0"} 3.0' in own_node.request("GET", "/metrics").body.decode()
