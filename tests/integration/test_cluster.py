"""Three real nodes: bootstrap, registration on any node, resolution on all nodes, and failover after kill -9."""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.cluster.measuring import also_measured
from harness.cluster.nodes import Cluster, Node, running_cluster
from harness.waiting import eventually


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running_cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster


@pytest.fixture
def own_cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Run a separate cluster for a test that breaks it."""
    with running_cluster(tmp_path) as cluster:
        yield cluster


def wait_until_resolved(cluster: Cluster, name: str, addresses: list[str], timeout_s: float = 30.0) -> None:
    for node in cluster.running:
        eventually(lambda node=node: node.query(name).addresses == addresses, timeout_s, f"{name} at {node.id}")


def test_all_nodes_report_the_same_cluster(cluster: Cluster) -> None:
    views = [node.request("GET", "cluster").json() for node in cluster]
    assert {view["node"] for view in views} == {"n1", "n2", "n3"}
    assert len({view["history"] for view in views}) == 1
    assert all([member["id"] for member in view["members"]] == ["n1", "n2", "n3"] for view in views)
    assert cluster.leader() in cluster.nodes


@pytest.mark.parametrize("id", ["n1", "n2", "n3"])
def test_registration_on_any_node_resolves_on_all(cluster: Cluster, id: str) -> None:
    response = cluster[id].register(f"from-{id}", "a", "10.0.0.1", ttl=None)
    assert response.status == 201
    assert cluster[id].query(f"from-{id}.default").addresses == ["10.0.0.1"]
    wait_until_resolved(cluster, f"from-{id}.default", ["10.0.0.1"])


@pytest.mark.parametrize("id", ["n1", "n2", "n3"])
def test_visible_cluster_waits_for_the_dns_of_every_node(cluster: Cluster, id: str) -> None:
    path = f"namespaces/default/services/seen-{id}/instances/a?visible=cluster"
    response = cluster[id].request("PUT", path, {"address": "10.0.0.2", "ttl": None})
    assert (response.status, response.headers["x-registry-visible"]) == (201, "true")
    assert [node.query(f"seen-{id}.default").addresses for node in cluster] == [["10.0.0.2"]] * 3


def test_heartbeat_on_any_node_keeps_an_instance_alive(cluster: Cluster) -> None:
    cluster["n1"].register("roaming", "a", "10.0.0.3", ttl=5)
    for round in range(75):
        node = cluster.nodes[round % 3]
        path = "namespaces/default/services/roaming/instances/a/heartbeat"
        statuses = eventually(lambda node=node, path=path: {node.request("PUT", path).status} - {503}, what="a leader")
        assert statuses == {200}
        time.sleep(0.1)
    wait_until_resolved(cluster, "roaming.default", ["10.0.0.3"])
    eventually(lambda: all(n.query("roaming.default").rcode == "NXDOMAIN" for n in cluster), 30, "the eviction")


def test_strong_reads_see_what_another_node_acknowledged(cluster: Cluster) -> None:
    for number in range(10):
        writer, reader = cluster.nodes[number % 3], cluster.nodes[(number + 1) % 3]
        assert writer.request("PUT", "kv/strong", str(number).encode()).status == 200
        assert reader.request("GET", "kv/strong?consistency=strong").body == str(number).encode()


def test_every_node_is_in_the_system_service(cluster: Cluster) -> None:
    for id in ("n1", "n2", "n3"):
        wait_until_resolved(cluster, f"{id}.discovery.system", ["127.0.0.1"], 30)


def seconds_until_write(nodes: list[Node], key: str, timeout_s: float = 30.0) -> float:
    """Return the seconds until one of ``nodes`` acknowledges a write."""
    started = time.monotonic()
    eventually(lambda: any(node.request("PUT", f"kv/{key}", b"1").status == 200 for node in nodes), timeout_s)
    return time.monotonic() - started


@also_measured
def test_leader_kill_loses_nothing_and_writes_resume(own_cluster: Cluster, measured: bool) -> None:
    leader = own_cluster.leader()
    assert leader.register("web", "a", "10.0.0.1", ttl=None).status == 201
    assert leader.request("PUT", "kv/acknowledged", b"yes").status == 200
    leader.kill()
    survivors = own_cluster.running
    gap = seconds_until_write(survivors, "after")
    if measured:
        assert gap < 10.0
    assert own_cluster.leader() is not leader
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


def test_failover_does_not_evict_a_live_instance(own_cluster: Cluster) -> None:
    leader = own_cluster.leader()
    follower = own_cluster.followers()[0]
    follower.register("lively", "a", "10.0.0.1", ttl=6)
    leader.kill()
    heartbeat_path = "namespaces/default/services/lively/instances/a/heartbeat"
    for _ in range(70):
        assert follower.query("lively.default").addresses == ["10.0.0.1"]
        follower.request("PUT", heartbeat_path, timeout_s=5)
        time.sleep(0.1)
    events = follower.request("GET", "events?namespace=default&service=lively").json()["events"]
    assert [event["kind"] for event in events] == ["registered"]


def test_acknowledged_writes_survive_kill_9_of_all_nodes(own_cluster: Cluster) -> None:
    for number, node in enumerate(own_cluster):
        assert node.request("PUT", f"kv/all/{number}", b"1").status == 200
    for node in own_cluster:
        node.kill()
    own_cluster.start()
    for number, node in enumerate(own_cluster):
        assert node.request("GET", f"kv/all/{number}?consistency=strong").body == b"1"


def test_without_quorum_writes_fail_and_dns_keeps_answering(own_cluster: Cluster) -> None:
    leader = own_cluster.leader()
    survivor = own_cluster.followers()[0]
    leader.register("web", "a", "10.0.0.1", ttl=7)
    ttl_end = time.monotonic() + 8
    wait_until_resolved(own_cluster, "web.default", ["10.0.0.1"])
    for node in list(own_cluster.running):
        if node is not survivor:
            node.kill()
    response = survivor.request("PUT", "kv/refused", b"1", timeout_s=30)
    assert response.status in (503, 504)
    eventually(lambda: time.monotonic() > ttl_end, what="the end of its TTL")
    assert survivor.query("web.default").addresses == ["10.0.0.1"]
    assert survivor.request("GET", "/readyz?for=writes").status == 503


@also_measured
def test_sigterm_of_the_leader_transfers_leadership(own_cluster: Cluster, measured: bool) -> None:
    leader = own_cluster.leader()
    followers = own_cluster.followers()
    assert leader.terminate() == 0
    gap = seconds_until_write(followers, "after")
    if measured:
        assert gap < 10.0


def test_wiped_node_is_refused_and_the_others_keep_working(own_cluster: Cluster) -> None:
    wiped = own_cluster.followers()[0]
    wiped.kill()
    shutil.rmtree(wiped.data)
    wiped.start()
    eventually(lambda: "not ready yet: waiting for" in wiped.log(), 30, "the wiped node's log message")
    assert own_cluster.leader().request("PUT", "kv/on", b"1").status == 200
    response = wiped.request("PUT", "kv/off", b"1")
    assert (response.status, response.headers["content-type"]) == (503, "application/problem+json")
    assert wiped.output() == ""
    assert wiped.terminate() == 0


def test_stored_members_override_peer_options_after_bootstrap(own_cluster: Cluster) -> None:
    node = own_cluster.followers()[0]
    assert node.terminate() == 0
    node.peers = {}
    node.restart()
    assert len(node.request("GET", "cluster").json()["members"]) == 3
    assert node.terminate() == 0
    node.peers = {"n8": "127.0.0.1:1", "n9": "127.0.0.1:2"}
    node.restart()
    assert "--peer differs from the stored members" in node.log()
    assert len(node.request("GET", "cluster").json()["members"]) == 3


def test_node_with_a_different_raft_secret_cannot_rejoin(tmp_path: Path) -> None:
    secrets = {name: tmp_path / name for name in ("secret", "other")}
    for name, file in secrets.items():
        file.write_text(f"the {name} of this cluster\n")
    with running_cluster(tmp_path, options=("--raft-secret-file", str(secrets["secret"]))) as cluster:
        node = cluster.followers()[0]
        assert node.terminate() == 0
        node.options = ("--raft-secret-file", str(secrets["other"]))
        node.start()
        eventually(lambda: "secret" in node.log(), 30, "a log message about the secret")
        assert node.output() == ""
        assert cluster.leader().request("PUT", "kv/on", b"1").status == 200
