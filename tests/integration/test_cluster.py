"""Three real nodes: bootstrap, registration on any node, resolution on all nodes, and failover after kill -9."""

import dataclasses
import itertools
import json
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from harness.cluster.cli import run_cli
from harness.cluster.measuring import also_measured
from harness.cluster.nodes import Cluster, Node
from harness.waiting import eventually, throughout

TTL_S = 3


@pytest.fixture(autouse=True)
def restart_stopped_nodes(nodes: Cluster) -> None:
    nodes.start().leader()


def wait_until_resolved(nodes: Cluster, name: str, addresses: list[str], timeout_s: float = 30.0) -> None:
    for node in nodes.running:
        eventually(lambda node=node: node.query(name).addresses == addresses, timeout_s, f"{name} at {node.id}")


def heartbeat(node: Node, service: str) -> int:
    return node.request("PUT", f"namespaces/default/services/{service}/instances/a/heartbeat").status


def test_all_nodes_report_the_same_cluster(nodes: Cluster) -> None:
    views = [node.request("GET", "cluster").json() for node in nodes]
    assert {view["node"] for view in views} == {"n1", "n2", "n3"}
    assert len({view["history"] for view in views}) == 1
    assert all([member["id"] for member in view["members"]] == ["n1", "n2", "n3"] for view in views)
    assert nodes.leader() in nodes.nodes


def test_members_leader_and_status_commands_describe_the_cluster(nodes: Cluster) -> None:
    def output(*arguments: str, code: int | None = 0) -> str:
        return run_cli(*arguments, code=code, env={"DISCOVERY_SERVER": ",".join(nodes.urls)}).stdout

    eventually(lambda: output("status", code=None).startswith("healthy\n"), 60, "a healthy cluster")
    assert [member["id"] for member in json.loads(output("members", "--json"))["members"]] == ["n1", "n2", "n3"]
    leader = output("leader").strip()
    assert leader in ("n1", "n2", "n3")
    assert "leader" in output("members")
    status = json.loads(output("status", "--json"))
    assert (status["ready"], status["missing"], status["leader"]) == (True, [], leader)
    assert (status["verdict"], status["findings"]) == ("healthy", [])


@pytest.mark.parametrize("id", ["n1", "n2", "n3"])
def test_registration_on_any_node_resolves_on_all(nodes: Cluster, id: str) -> None:
    response = nodes[id].register(f"from-{id}", "a", "10.0.0.1", ttl=None)
    assert response.status == 201
    assert nodes[id].query(f"from-{id}.default").addresses == ["10.0.0.1"]
    wait_until_resolved(nodes, f"from-{id}.default", ["10.0.0.1"])


@pytest.mark.parametrize("id", ["n1", "n2", "n3"])
def test_visible_cluster_waits_for_the_dns_of_every_node(nodes: Cluster, id: str) -> None:
    path = f"namespaces/default/services/seen-{id}/instances/a?visible=cluster"
    response = nodes[id].request("PUT", path, {"address": "10.0.0.2", "ttl": None})
    assert (response.status, response.headers["x-registry-visible"]) == (201, "true")
    assert [node.query(f"seen-{id}.default").addresses for node in nodes] == [["10.0.0.2"]] * 3


def test_heartbeat_on_any_node_keeps_an_instance_alive(nodes: Cluster) -> None:
    nodes["n1"].register("roaming", "a", "10.0.0.3", ttl=TTL_S)
    in_turn = itertools.cycle(nodes)

    def renewed() -> bool:
        node = next(in_turn)
        return eventually(lambda: {heartbeat(node, "roaming")} - {503}, what="a leader") == {200}

    throughout(renewed, 1.5 * TTL_S)
    wait_until_resolved(nodes, "roaming.default", ["10.0.0.3"])
    eventually(lambda: all(n.query("roaming.default").rcode == "NXDOMAIN" for n in nodes), 30, "the eviction")


def test_strong_reads_see_what_another_node_acknowledged(nodes: Cluster) -> None:
    for number in range(10):
        writer, reader = nodes.nodes[number % 3], nodes.nodes[(number + 1) % 3]
        assert writer.request("PUT", "kv/strong", str(number).encode()).status == 200
        assert reader.request("GET", "kv/strong?consistency=strong").body == str(number).encode()


def test_every_node_is_in_the_system_service(nodes: Cluster) -> None:
    for id in ("n1", "n2", "n3"):
        wait_until_resolved(nodes, f"{id}.discovery.system", ["127.0.0.1"], 30)


def seconds_until_write(nodes: list[Node], key: str, timeout_s: float = 30.0) -> float:
    """Return the seconds until one of ``nodes`` acknowledges a write."""
    started = time.monotonic()
    eventually(lambda: any(node.request("PUT", f"kv/{key}", b"1").status == 200 for node in nodes), timeout_s)
    return time.monotonic() - started


@also_measured
def test_leader_kill_loses_no_write_and_evicts_no_live_instance(nodes: Cluster, measured: bool) -> None:
    leader = nodes.leader()
    assert leader.register("web", "a", "10.0.0.1", ttl=None).status in (200, 201)
    assert leader.request("PUT", "kv/acknowledged", b"yes").status == 200
    assert leader.register("lively", "a", "10.0.0.4", ttl=TTL_S + 1).status in (200, 201)
    leader.kill()
    survivors = nodes.running
    gap = seconds_until_write(survivors, "after")
    if measured:
        assert gap < 10.0
    assert nodes.leader() is not leader

    def stays_registered() -> bool:
        assert heartbeat(survivors[0], "lively") != 404
        return survivors[1].query("lively.default").addresses == ["10.0.0.4"]

    throughout(stays_registered, TTL_S + 1.5)
    for node in survivors:
        assert node.query("web.default").addresses == ["10.0.0.1"]
        assert node.request("GET", "kv/acknowledged?consistency=strong").body == b"yes"
        for path in ("kv/named", "namespaces/default/services/named"):
            response = node.request("PUT", f"{path}?visible=cluster", {})
            assert (response.headers["x-registry-visible"], response.headers["x-registry-missing"]) == (
                "true",
                leader.id,
            )
    leader.restart()
    assert leader.query("web.default").addresses == ["10.0.0.1"]
    assert leader.request("GET", "kv/after?consistency=strong").body == b"1"


def test_dns_outlasts_the_quorum_and_writes_survive_kill_9_of_all_nodes(nodes: Cluster) -> None:
    leader, (survivor, other) = nodes.leader(), nodes.followers()
    for node in nodes:
        assert node.request("PUT", f"kv/all/{node.id}", b"1").status == 200
    assert survivor.register("stranded", "a", "10.0.0.1", ttl=TTL_S).status == 201
    leader.kill()
    other.kill()
    with ThreadPoolExecutor(1) as pool:
        write = pool.submit(survivor.request, "PUT", "kv/refused", b"1", timeout_s=30)
        throughout(lambda: survivor.query("stranded.default").addresses == ["10.0.0.1"], TTL_S + 1)
    assert write.result().status in (503, 504)
    assert survivor.request("GET", "/readyz?for=writes").status == 503
    survivor.kill()
    for node in nodes.start():
        assert node.request("GET", f"kv/all/{node.id}?consistency=strong").body == b"1"


@also_measured
def test_sigterm_of_the_leader_transfers_leadership(nodes: Cluster, measured: bool) -> None:
    leader = nodes.leader()
    followers = nodes.followers()
    assert leader.terminate() == 0
    gap = seconds_until_write(followers, "after")
    if measured:
        assert gap < 10.0


@pytest.mark.parametrize("peers", [{}, {"n8": "127.0.0.1:1", "n9": "127.0.0.1:2"}], ids=["none", "others"])
def test_stored_members_override_peer_options_after_bootstrap(
    nodes: Cluster, monkeypatch: pytest.MonkeyPatch, peers: dict[str, str]
) -> None:
    node = nodes.followers()[0]
    assert node.terminate() == 0
    monkeypatch.setattr(node, "peers", peers)
    node.restart()
    assert len(node.request("GET", "cluster").json()["members"]) == 3
    assert not peers or "--peer differs from the stored members" in node.log()


def test_wiped_node_is_refused_and_the_others_keep_working(nodes: Cluster, tmp_path: Path) -> None:
    follower = nodes.followers()[0]
    follower.kill()
    with closing(dataclasses.replace(follower, folder=tmp_path)) as wiped:
        wiped.start()
        eventually(lambda: "not ready yet: waiting for" in wiped.log(), 30, "the wiped node's log message")
        assert nodes.leader().request("PUT", "kv/on", b"1").status == 200
        response = wiped.request("PUT", "kv/off", b"1")
        assert (response.status, response.headers["content-type"]) == (503, "application/problem+json")
        assert wiped.output() == ""
        assert wiped.terminate() == 0


def test_nodes_form_a_cluster_only_with_the_same_raft_secret(tmp_path: Path) -> None:
    with closing(Cluster(tmp_path, 2)) as pair:
        n1, n2 = pair
        for node in pair:
            (file := tmp_path / f"{node.id}.key").write_text(f"the secret of node {node.id}\n")
            node.options = ("--raft-secret-file", str(file))
            node.start()
        eventually(lambda: "does not know the cluster secret" in n1.log(), 60, "a log message about the secret")
        assert n1.output() == n2.output() == ""
        n2.kill()
        n2.options = n1.options
        assert pair.start().leader().request("PUT", "kv/on", b"1").status == 200
