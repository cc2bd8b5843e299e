"""An edge of three real nodes that hang and die."""

import signal
from collections.abc import Iterator

import dns.edns
import dns.message
import dns.query
import pytest

from harness.cluster.edges import Edge, running_edge
from harness.cluster.nodes import Cluster, Node
from harness.waiting import eventually

WEB = "web.default"


@pytest.fixture(autouse=True)
def restart_stopped_nodes(nodes: Cluster) -> None:
    nodes.start().leader()


@pytest.fixture(scope="module")
def edge(nodes: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Edge]:
    with running_edge(tmp_path_factory.mktemp("edge"), nodes.urls) as edge:
        yield edge


def addresses(edge: Edge) -> set[str]:
    return set(edge.query(WEB).answers)


def is_marked_stale(edge: Edge) -> bool:
    """Return whether a DNS response is marked as possibly stale (EDE 3, RFC 8914 section 4.4)."""
    query = dns.message.make_query(f"{WEB}.svc.cluster.local", "A", use_edns=0)
    options = dns.query.udp(query, edge.host, 5, edge.dns_port).options
    return [option.code for option in options if isinstance(option, dns.edns.EDEOption)] == [3]


def staleness_ms(edge: Edge) -> int:
    return int(edge.request("GET", "instances").headers["x-registry-staleness-ms"])


def lags(node: Node) -> dict[str, int | None]:
    return {agent["name"]: agent["lag_revisions"] for agent in node.request("GET", "agents").json()["agents"]}


def test_every_node_reports_the_lag_of_all_agents(nodes: Cluster, edge: Edge) -> None:
    for node in (*nodes, edge):
        eventually(lambda node=node: lags(node) == {"e1": 0, "n1": 0, "n2": 0, "n3": 0})


def test_strong_read_at_an_edge_sees_all_acknowledged_writes(nodes: Cluster, edge: Edge) -> None:
    for number in range(30):
        response = nodes.nodes[number % 3].request("PUT", "kv/count", str(number).encode())
        assert response.status == 200
        assert edge.request("GET", "kv/count?consistency=strong").body == str(number).encode()


def test_paused_node_does_not_apply_a_check_update_that_the_edge_repeated(nodes: Cluster, edge: Edge) -> None:
    assert edge.request("PUT", "/v1/agent/service/register", {"Name": "paused", "Check": {"TTL": "9m"}}).status == 200
    paused = eventually(lambda: edge.followed_node(nodes), what="the followed node")
    if paused is nodes.leader():
        assert paused.request("POST", "cluster/leader", {"to": nodes.followers()[0].id}).status == 200
    paused.signal_processes(signal.SIGSTOP)
    try:
        for verb in ("pass", "fail"):
            assert edge.request("PUT", f"/v1/agent/check/{verb}/service:paused", timeout_s=60).status == 200
    finally:
        paused.signal_processes(signal.SIGCONT)
    for _ in range(3):  # these follow any write that was waiting at the node
        eventually(lambda: paused.request("PUT", "kv/a", b"1").status == 200, what="the node to resume")
    assert paused.request("GET", "/v1/health/checks/paused?consistent").json()[0]["Status"] == "critical"


def test_edge_keeps_serving_and_forwarding_through_node_failures(nodes: Cluster, edge: Edge) -> None:
    """Kill the followed node, then the leader, then all nodes. The edge needs no further full sync."""

    def write(key: str) -> int:
        return edge.request("PUT", f"kv/{key}", b"1", headers={"Idempotency-Key": key}, timeout_s=60).status

    full_syncs = edge.full_syncs()
    assert edge.request("PUT", "/v1/agent/service/register", {"Name": "local", "Port": 80}).status == 200
    followed = eventually(lambda: edge.followed_node(nodes), what="the followed node")
    followed.kill()
    assert write("followed") == 200
    eventually(lambda: edge.followed_url() not in ("", followed.url), 30, "another node")
    eventually(lambda: lags(nodes.running[0]) == {"e1": 0, "n1": 0, "n2": 0, "n3": 0, followed.id: None})
    followed.restart()
    nodes.leader().kill()
    assert write("leader") == 200
    other = nodes.running[0]
    eventually(lambda: other.register("web", "web-0", "10.0.0.1", ttl=None).status == 201, 30, "a registration")
    eventually(lambda: addresses(edge) == {"10.0.0.1"}, 30, "the instance at the edge")

    nodes.close()
    eventually(lambda: is_marked_stale(edge), 30, "the stale mark")
    assert addresses(edge) == {"10.0.0.1"}
    assert staleness_ms(edge) >= 2000
    assert edge.request("GET", "/readyz").status == 503
    assert edge.request("GET", "/readyz?for=dns").status == 200
    response = edge.register("web", "web-1", "10.0.0.2")
    assert (response.status, nodes.urls[0] in response.json()["detail"]) == (503, True)
    for node in nodes.nodes[:2]:
        node.start()
    eventually(lambda: nodes["n1"].register("web", "web-1", "10.0.0.2", ttl=None).status == 201, 60, "a registration")
    eventually(lambda: addresses(edge) == {"10.0.0.1", "10.0.0.2"}, 30, "the new instance")
    eventually(lambda: not is_marked_stale(edge), 30, "answers without the mark")
    assert edge.full_syncs() == full_syncs

    assert edge.terminate() == 0
    [entry] = edge.restart().request("GET", "/v1/health/service/local?passing").json()
    assert (entry["Node"]["Node"], entry["Node"]["ID"]) == (edge.id, (edge.data / "agent-id").read_text().strip())
