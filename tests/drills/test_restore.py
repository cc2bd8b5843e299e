"""An interrupted restore leaves every node empty, and the next restore succeeds."""

import contextlib
import http.client
import socket
from pathlib import Path

import pytest

from harness.cluster.edges import running_edge
from harness.cluster.nodes import HOST, Cluster, Node, running_cluster
from harness.waiting import eventually

VALUE = bytes(range(256)) * 400
KEYS = 40


@pytest.fixture(scope="module")
def node(open_node: Node) -> Node:
    """These tests interrupt uploads on plain sockets."""
    return open_node


@pytest.fixture(scope="module")
def data(node: Node) -> bytes:
    """Fill the module's node, and return its backup."""
    for number in range(KEYS):
        assert node.request("PUT", f"kv/k{number}", VALUE).status == 200
    return node.request("GET", "snapshot?consistency=strong").body


def start_upload(node: Node, data: bytes) -> socket.socket:
    """Send a restore request without its last 100 kB."""
    connection = socket.create_connection((HOST, node.http_port))
    head = f"PUT /api/v1/snapshot HTTP/1.1\r\nHost: {HOST}\r\nContent-Length: {len(data)}\r\n\r\n"
    connection.sendall(head.encode() + data[:-100_000])
    return connection


def log_bytes(node: Node) -> int:
    return sum(path.stat().st_size for path in node.data.rglob("wal-*"))


def keys(node: Node) -> int:
    return len(node.request("GET", "kv/?prefix=true&consistency=strong").json()["items"])


@pytest.mark.long
def test_killing_the_node_that_receives_a_restore_leaves_the_cluster_empty(cluster: Cluster, data: bytes) -> None:
    leader = cluster.leader()
    others = cluster.followers()
    before = others[0].request("GET", "cluster").json()["history"]
    with start_upload(leader, data):
        eventually(lambda: log_bytes(others[0]) > len(data) // 2, what="half of the backup in the others' logs")
        leader.kill()
    for node in others:
        assert eventually(lambda node=node: keys(node) == 0, what="an empty key space")
        assert node.request("GET", "cluster").json()["history"] == before
    leader.restart()
    response = others[1].request("PUT", "snapshot", data)
    assert response.status == 200
    for node in cluster:
        assert eventually(lambda node=node: keys(node) == KEYS, what="all keys on every node")
    for node in cluster:
        node.kill()
    cluster.start()
    assert [keys(node) for node in cluster] == [KEYS] * 3


@pytest.mark.long
def test_large_restore_into_a_non_empty_cluster_gets_an_explanation(node: Node, data: bytes) -> None:
    connection = http.client.HTTPConnection(HOST, node.http_port, timeout=10)
    with contextlib.suppress(ConnectionError):  # the node responds without reading the rest of the body
        connection.request("PUT", "/api/v1/snapshot", data)
    response = connection.getresponse()
    assert response.status == 409
    assert b"it holds %d key(s)" % KEYS in response.read()
    connection.close()


def live_agents(node: Node) -> list[str]:
    checks = node.request("GET", "/v1/health/state/passing").json()
    return sorted(check["Node"] for check in checks if check["CheckID"] == "serfHealth")


@pytest.mark.long
def test_restore_keeps_the_services_of_live_agents_and_fails_those_of_absent_ones(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "old", 1) as old, running_edge(tmp_path / "edges", old.urls) as edge:
        eventually(lambda: {"e1", "n1"} <= set(live_agents(old["n1"])), what="both agents")
        for agent, address in ((old["n1"], "10.0.0.1"), (edge, "10.0.0.2")):
            service = {"Name": "web", "Address": address}
            eventually(lambda a=agent, s=service: a.request("PUT", "/v1/agent/service/register", s).status == 200)
        data = old["n1"].request("GET", "snapshot?consistency=strong").body
    with running_cluster(tmp_path / "new") as new:
        node = new.leader()
        eventually(lambda: {"n1", "n2", "n3"} <= set(live_agents(node)), what="three agents")
        assert node.request("PUT", "snapshot", data).status == 200
        assert {"e1", "n1", "n2", "n3"} <= set(live_agents(node))
        eventually(lambda: "e1" not in live_agents(node), 60, "the absent edge to fail")
        eventually(lambda: node.query("web.default").addresses == ["10.0.0.1"], what="only the live instance")
        assert {"n1", "n2", "n3"} <= set(live_agents(node))
        failures = [
            event for event in node.request("GET", "events").json()["events"] if event["kind"] == "check_failed"
        ]
        assert [event["detail"] for event in failures] == ["agent e1 stopped renewing its lease"]
