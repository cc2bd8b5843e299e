"""An edge of a real cluster gives the same answers as the nodes, survives their failures and starts without them."""

from __future__ import annotations

import os
import signal
import socket
import time
from collections.abc import Iterator
from pathlib import Path

import dns.edns
import dns.message
import dns.query
import pytest

from discovery.security import ca
from harness.cluster.certificates import Authority
from harness.cluster.edges import Edge, running_edge
from harness.cluster.nodes import Cluster, Node, free_port, running_cluster
from harness.waiting import eventually

WEB = "web.default"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with running_cluster(tmp_path / "nodes") as cluster:
        yield cluster


@pytest.fixture
def edge(cluster: Cluster, tmp_path: Path) -> Iterator[Edge]:
    with running_edge(tmp_path / "edges", cluster.urls) as edge:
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


def test_edge_gives_the_same_answers_as_a_node(cluster: Cluster, edge: Edge) -> None:
    node = cluster.nodes[0]
    assert node.register("web", "web-0", "10.0.0.1", ports={"http": 80}, ttl=60).status == 201
    eventually(lambda: addresses(edge) == {"10.0.0.1"}, 30, "the instance at the edge")
    for name, kind in (("_http._tcp.web.default", "SRV"), ("web-0.web.default", "A"), ("missing.default", "A")):
        assert edge.query(name, kind).answers == node.query(name, kind).answers
        assert edge.query(name, kind).rcode == node.query(name, kind).rcode
    at_edge, at_node = (
        server.request("GET", "namespaces/default/services/web/instances").json() for server in (edge, node)
    )
    for instance in (*at_edge["instances"], *at_node["instances"]):
        del instance["lease"]["remaining"]
    assert at_edge == at_node
    assert edge.request("GET", "events").json() == node.request("GET", "events").json()
    assert edge.request("GET", f"resolve?name={WEB}.svc.cluster.local").json()["answers"]


def test_strong_read_at_an_edge_sees_all_acknowledged_writes(cluster: Cluster, edge: Edge) -> None:
    for number in range(30):
        response = cluster.nodes[number % 3].request("PUT", "kv/count", str(number).encode())
        assert response.status == 200
        assert edge.request("GET", "kv/count?consistency=strong").body == str(number).encode()


def test_write_at_an_edge_is_visible_there_when_it_returns(edge: Edge) -> None:
    for number in range(20):
        response = edge.register("web", "web-0", f"10.0.0.{number + 1}")
        assert (response.status, response.headers["x-registry-visible"]) == (200 if number else 201, "true")
        assert addresses(edge) == {f"10.0.0.{number + 1}"}
        assert edge.request("PUT", "/v1/kv/count", str(number).encode()).json() is True
        assert edge.request("GET", "/v1/kv/count?raw&stale").body == str(number).encode()


def test_edge_stays_an_agent_and_forwards_while_nodes_fail(cluster: Cluster, edge: Edge) -> None:
    assert edge.request("PUT", "/v1/agent/service/register", {"Name": "web", "Port": 80}).status == 200
    for number, pick in enumerate((lambda: edge.followed_node(cluster), cluster.leader)):
        victim = eventually(pick, what="the node to kill")
        victim.kill()
        response = edge.request("PUT", "kv/a", b"%d" % number, headers={"Idempotency-Key": str(number)}, timeout_s=60)
        assert response.status == 200
        victim.restart()
    assert edge.terminate() == 0
    edge.restart()
    [entry] = edge.request("GET", "/v1/health/service/web?passing").json()
    assert entry["Node"]["Node"] == edge.id
    assert entry["Node"]["ID"] == (edge.data / "agent-id").read_text().strip()


def test_paused_node_does_not_apply_a_check_update_that_the_edge_repeated(cluster: Cluster, edge: Edge) -> None:
    assert edge.request("PUT", "/v1/agent/service/register", {"Name": "web", "Check": {"TTL": "9m"}}).status == 200
    paused = eventually(lambda: edge.followed_node(cluster), what="the followed node")
    if paused is cluster.leader():
        assert paused.request("POST", "cluster/leader", {"to": cluster.followers()[0].id}).status == 200
    paused.signal_processes(signal.SIGSTOP)
    try:
        for verb in ("pass", "fail"):
            assert edge.request("PUT", f"/v1/agent/check/{verb}/service:web", timeout_s=60).status == 200
    finally:
        paused.signal_processes(signal.SIGCONT)
    for _ in range(3):  # these follow any write that was waiting at the node
        eventually(lambda: paused.request("PUT", "kv/a", b"1").status == 200, what="the node to resume")
    assert paused.request("GET", "/v1/health/checks/web?consistent").json()[0]["Status"] == "critical"


def test_chain_of_edges_keeps_the_identity_of_the_first(tmp_path: Path) -> None:
    with (
        running_cluster(tmp_path / "nodes", 1) as cluster,
        running_edge(tmp_path / "edges", cluster.urls, "site", options=["--agent-address", "10.0.0.4"]) as site,
        running_edge(tmp_path / "edges", [site.url], "leaf", options=["--agent-address", "10.0.0.5"]) as leaf,
    ):
        for edge in (site, leaf):
            assert edge.request("PUT", "/v1/agent/service/register", {"Name": "web", "Port": 80}).status == 200
        assert addresses(leaf) == {"10.0.0.4", "10.0.0.5"}
        assert leaf.register("api", "api-0", "10.0.0.5", ttl=60).status == 201
        assert leaf.request("PUT", "namespaces/default/services/api/instances/api-0/heartbeat").json()["ttl"] == 60
        assert leaf.request("PUT", "/v1/agent/service/deregister/web").status == 200
        assert addresses(leaf) == {"10.0.0.4"}


def test_edge_runs_the_checks_of_its_clients(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "nodes", 1) as cluster, running_edge(tmp_path / "edges", cluster.urls) as edge:

        def status() -> str:
            return edge.request("GET", "/v1/agent/checks").json()["service:web"]["Status"]

        with socket.create_server(("127.0.0.1", 0)) as service:
            check = {"TCP": f"127.0.0.1:{service.getsockname()[1]}", "Interval": "1s"}
            assert edge.request("PUT", "/v1/agent/service/register", {"Name": "web", "Check": check}).status == 200
            eventually(lambda: status() == "passing", what="the check to pass")
        eventually(lambda: status() == "critical", what="the check to fail")


@pytest.mark.parametrize("address", ["10.0.0.5", "10.0.0.4"], ids=["other host", "same host"])
def test_second_edge_with_the_same_name_is_not_an_agent(tmp_path: Path, address: str) -> None:
    with (
        running_cluster(tmp_path / "nodes", 1) as cluster,
        running_edge(tmp_path / "first", cluster.urls, options=["--agent-address", "10.0.0.4"]) as first,
        running_edge(tmp_path / "second", cluster.urls, options=["--agent-address", address]) as second,
    ):
        assert first.request("PUT", "/v1/agent/service/register", {"Name": "web"}).status == 200
        assert second.request("PUT", "/v1/agent/service/deregister/web").status == 403
        assert second.request("PUT", "/v1/kv/a", b"1").json() is True
        assert addresses(second) == {"10.0.0.4"}
        assert b"discovery_edge_is_agent 0" in second.request("GET", "/metrics").body


def test_backup_and_restore_through_an_edge(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "nodes", 1) as cluster, running_edge(tmp_path / "edges", cluster.urls) as edge:
        value = os.urandom(400_000)
        for key in "abcdef":
            assert edge.request("PUT", f"kv/{key}", value).status == 200
        backup = edge.request("GET", "snapshot").body
        assert len(edge.request("GET", "/v1/snapshot").body) > 6 * len(value)
        assert edge.request("DELETE", "kv/a").status == 200
        assert edge.request("PUT", "snapshot", backup[:100_000]).status == 409
        assert edge.request("PUT", "snapshot?force=true", backup[:-9]).status == 400
        assert edge.request("PUT", "snapshot?force=true", backup, timeout_s=60).status == 200
        eventually(lambda: edge.request("GET", "kv/a").body == value, what="the restored key")
        eventually(lambda: edge.request("PUT", "/v1/agent/service/register", {"Name": "web"}).status == 200)


def test_edge_keeps_serving_through_node_failures(cluster: Cluster, edge: Edge) -> None:
    """Kill the followed node, then the leader, then all nodes. The edge needs only one full sync."""
    followed = eventually(lambda: edge.followed_node(cluster), what="the followed node")
    followed.kill()
    eventually(lambda: edge.followed_url() not in ("", followed.url), 30, "another node")
    followed.restart()
    leader = cluster.leader()
    leader.kill()
    other = cluster.running[0]
    eventually(lambda: other.register("web", "web-0", "10.0.0.1", ttl=None).status == 201, 30, "a registration")
    eventually(lambda: addresses(edge) == {"10.0.0.1"}, 30, "the instance at the edge")
    for node in cluster.running:
        node.kill()
    eventually(lambda: is_marked_stale(edge), 30, "the stale mark")
    assert addresses(edge) == {"10.0.0.1"}
    assert staleness_ms(edge) >= 2000
    assert edge.request("GET", "/readyz").status == 503
    assert edge.request("GET", "/readyz?for=dns").status == 200
    response = edge.register("web", "web-1", "10.0.0.2")
    assert (response.status, cluster.nodes[0].url in response.json()["detail"]) == (503, True)
    for node in cluster:
        node.start()
    eventually(lambda: other.register("web", "web-1", "10.0.0.2", ttl=None).status == 201, 60, "a registration")
    eventually(lambda: addresses(edge) == {"10.0.0.1", "10.0.0.2"}, 30, "the new instance")
    eventually(lambda: not is_marked_stale(edge), 30, "answers without the mark")
    assert edge.full_syncs() == 1


def test_edge_follows_over_https_with_a_token(tmp_path: Path) -> None:
    """The edge sends its token, trusts the CA, and requires a token from its own clients."""
    authority = Authority(tmp_path / "certificates")
    files = authority.files("n1")
    subject = ca.Subject("n1", addresses=("127.0.0.1",))
    authority.install(files, ca.issue(authority.pair, subject, 30, time.time()))
    options = ["--http-cert", files.cert, "--http-key", files.key, "--http-anonymous", "none"]
    node = Node("n1", tmp_path / "nodes", options=options)
    try:
        node.start().wait_ready()
        edge_options = [
            "--ca-file",
            files.ca,
            "--token-file",
            str(node.data / "operator-token"),
            "--http-anonymous",
            "none",
        ]
        with running_edge(tmp_path / "edges", [f"https://127.0.0.1:{node.http_port}"], options=edge_options) as edge:
            assert edge.query("discovery.system").answers == ("127.0.0.1",)
            assert edge.request("GET", "instances").status == 401
            token = (edge.data / "operator-token").read_text().strip()
            assert edge.request("GET", "instances", headers={"Authorization": f"Bearer {token}"}).status == 200
            assert edge.request("PUT", "kv/a", b"1").status == 401
            assert edge.request("PUT", f"/v1/kv/a?token={token}", b"1").json() is True
    finally:
        node.close()


def test_edge_keeps_answering_during_upgrade_and_reload(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "nodes", 1) as cluster, running_edge(tmp_path / "edges", cluster.urls) as edge:
        assert cluster.nodes[0].register("web", "web-0", "10.0.0.1", ttl=None).status == 201
        eventually(lambda: addresses(edge) == {"10.0.0.1"}, 30, "the instance at the edge")
        before = {edge.node_process(), *edge.worker_processes()}
        os.kill(edge.supervisor, signal.SIGUSR2)
        eventually(lambda: "upgrade complete" in edge.log(), 60, "the upgrade")
        assert addresses(edge) == {"10.0.0.1"}
        assert before.isdisjoint({edge.node_process(), *edge.worker_processes()})
        os.kill(edge.supervisor, signal.SIGHUP)
        eventually(lambda: "SIGHUP: no option changed" in edge.log(), 30, "the reload")
        assert edge.request("PUT", "/v1/agent/reload").status == 200
        assert edge.log().count("SIGHUP: no option changed") == 2


def test_edge_switches_history_after_a_restore(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "old", 1) as old:
        assert old.nodes[0].register("web", "web-0", "10.0.0.1", ttl=None).status == 201
        backup = old.nodes[0].request("GET", "snapshot").body
    with running_cluster(tmp_path / "new", 1) as new, running_edge(tmp_path / "edges", new.urls) as edge:
        before = edge.request("GET", "cluster").json()["history"]
        assert eventually(lambda: new.nodes[0].request("PUT", "snapshot", backup).status == 200, 30, "a restore")
        eventually(lambda: addresses(edge) == {"10.0.0.1"}, 30, "the restored instance")
        assert edge.request("GET", "cluster").json()["history"] != before


def test_edge_that_never_synced_reports_it(tmp_path: Path) -> None:
    edge = Edge("e1", tmp_path, follow=[f"http://127.0.0.1:{free_port()}"])
    try:
        edge.start()
        eventually(lambda: edge.request("GET", "/healthz").status == 200, 60, "its API")
        response = edge.request("GET", "instances")
        assert (response.status, "has not received the cluster's state" in response.json()["detail"]) == (503, True)
        assert eventually(lambda: edge.query(WEB).rcode, 30, "its DNS port") == "SERVFAIL"
        assert edge.request("GET", "/readyz?for=dns").status == 503
        eventually(lambda: "waiting for the initial state from" in edge.log(), 30, "the log message")
        assert edge.terminate() == 0
    finally:
        edge.close()


def test_edge_refuses_the_data_directory_of_a_node(cluster: Cluster, tmp_path: Path) -> None:
    edge = Edge("n1", cluster.nodes[0].folder, follow=cluster.urls)
    cluster.nodes[0].kill()
    try:
        assert edge.start().wait_exit(60) == 2
        assert "belongs to a node" in edge.log()
    finally:
        edge.close()
