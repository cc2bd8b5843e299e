"""One real node end to end: registration, resolution, heartbeats, eviction, and starts that it refuses."""

import contextlib
import shutil
import socket
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.cluster.measuring import also_measured
from harness.cluster.nodes import HOST, Node, free_port
from harness.waiting import eventually, throughout

TTL_S = 3
SLACK_S = 0.25  # guarantee 4 in docs/guarantees.md


pytestmark = pytest.mark.serve(workers=2)


@pytest.fixture(scope="module")
def node(open_node: Node) -> Node:
    """These tests cover `discovery serve` with its defaults."""
    return open_node


@pytest.fixture
def copy(node: Node, tmp_path: Path) -> Iterator[Node]:
    """Yield a stopped node with the identity and the log of the running one."""
    with contextlib.closing(Node(node.id, tmp_path)) as copy:
        shutil.copytree(node.data / "raft", copy.data / "raft")
        shutil.copy(node.data / "identity.json", copy.data)
        yield copy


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
def test_instance_leaves_dns_one_ttl_after_its_last_heartbeat_and_not_before(node: Node, measured: bool) -> None:
    node.register("mortal", "a", "10.0.0.8", ttl=TTL_S)
    throughout(lambda: heartbeat(node, "mortal", "a") == 200 and node.query("mortal.default").answers, 1.2 * TTL_S)
    last = time.monotonic()
    assert heartbeat(node, "mortal", "a") == 200
    eventually(lambda: node.query("mortal.default").rcode == "NXDOMAIN", 30, "the eviction")
    lifetime_s = time.monotonic() - last
    assert lifetime_s >= TTL_S, "evicted early"
    if measured:
        assert lifetime_s <= TTL_S + 10 * SLACK_S
    events = node.request("GET", "events?namespace=default&service=mortal").json()["events"]
    assert [event["kind"] for event in events] == ["registered", "expired"]
    assert events[-1]["last_heartbeat"] is not None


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


def test_join_is_refused_over_plain_http(node: Node) -> None:
    body = {"id": "n2", "raft": f"{HOST}:{free_port()}", "http": f"https://{HOST}:{free_port()}"}
    response = node.request("POST", "join/node", body)
    assert (response.status, "plain HTTP" in response.json()["detail"]) == (403, True)


def test_second_process_on_the_same_data_directory_is_refused(node: Node, tmp_path: Path) -> None:
    second = Node("n1", tmp_path / "second", options=("--data-dir", str(node.data))).start()
    assert second.wait_exit() == 2
    assert f"{node.data}: in use by another process" in second.log()
    assert node.request("GET", "/readyz").status == 200


@pytest.mark.parametrize(("option", "key"), [("--http", "http_port"), ("--dns", "dns_port"), ("--raft", "raft_port")])
def test_port_in_use_exits_with_2_and_names_the_port(node: Node, tmp_path: Path, option: str, key: str) -> None:
    second = Node("n2", tmp_path / "second")
    setattr(second, key, getattr(node, key))
    second.start()
    assert second.wait_exit() == 2
    assert f"{option} (key {option[2:]}.listen)" in second.log()
    assert f"port {getattr(node, key)} is in use by another process" in second.log()


@pytest.mark.parametrize(
    ("option", "value", "owner"), [("--id", "n2", "--id n1"), ("--zone", "other.test", "--zone cluster.local")]
)
def test_id_or_zone_that_differs_from_the_data_directory_exits_with_2(
    copy: Node, option: str, value: str, owner: str
) -> None:
    copy.options = (option, value)
    assert copy.start().wait_exit() == 2
    assert f"belongs to {owner}" in copy.log()
    assert copy.output() == ""


def test_corrupt_data_directory_exits_with_1_without_a_restart_loop(copy: Node) -> None:
    (copy.data / "identity.json").write_text("{")
    assert copy.start().wait_exit() == 1
    assert "identity.json" in copy.log()
    assert copy.log().count(" ERROR ") == 1
