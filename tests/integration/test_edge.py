"""An edge of a real node gives the same answers, acts as the agent of its host, and starts without the node."""

import os
import re
import shutil
import signal
import socket
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from pathlib import Path

import pytest

from harness.cluster.edges import Edge
from harness.cluster.installations import EdgeHost
from harness.cluster.nodes import Node, free_port
from harness.cluster.secured import SecuredCluster
from harness.waiting import eventually

ADDRESS = "10.0.0.4"
OtherEdge = Callable[[str, Node, str], AbstractContextManager[Edge]]


@pytest.fixture(scope="module")
def edge(secured: SecuredCluster) -> Edge:
    return secured.join(options=["--agent-address", ADDRESS])


@pytest.fixture(scope="module")
def other_edge(node: Node, tmp_path_factory: pytest.TempPathFactory) -> OtherEdge:
    """Return a function that runs an edge without ``discovery join``, with a token that speaks for every edge."""
    folder = tmp_path_factory.mktemp("token")
    (folder / "token").write_text(node.create_token("edges", "read", "register:system/agents"))
    access = "--token-file", str(folder / "token"), "--ca-file", str(node.home / "ca.pem")

    @contextmanager
    def running(id: str, followed: Node, address: str) -> Iterator[Edge]:
        settings = {"follow": [followed.url], "options": [*access, "--agent-address", address], "token": node.token}
        with closing(EdgeHost(id, tmp_path_factory.mktemp("other"), **settings)) as edge:
            yield edge.start().wait_ready()

    return running


def addresses(edge: Edge, service: str) -> set[str]:
    return set(edge.query(f"{service}.default").answers)


def test_edge_gives_the_same_answers_as_a_node(node: Node, edge: Edge) -> None:
    assert node.register("web", "web-0", "10.0.0.1", ports={"http": 80}, ttl=60).status == 201
    eventually(lambda: addresses(edge, "web") == {"10.0.0.1"}, 30, "the instance at the edge")
    for name, kind in (("_http._tcp.web.default", "SRV"), ("web-0.web.default", "A"), ("missing.default", "A")):
        assert edge.query(name, kind).answers == node.query(name, kind).answers
        assert edge.query(name, kind).rcode == node.query(name, kind).rcode

    def listing(server: Node | Edge) -> object:
        body = server.request("GET", "namespaces/default/services/web/instances").json()
        for instance in body["instances"]:
            del instance["lease"]["remaining"]
        return body

    # A background write can raise the revision between the two reads.
    eventually(lambda: listing(edge) == listing(node), 30, "the same list at the edge")
    eventually(lambda: edge.request("GET", "events").json() == node.request("GET", "events").json())
    assert edge.request("GET", "resolve?name=web.default.svc.cluster.local").json()["answers"]


def test_write_at_an_edge_is_visible_there_when_it_returns(edge: Edge) -> None:
    for number in range(20):
        response = edge.register("written", "a", f"10.0.0.{number + 1}")
        assert (response.status, response.headers["x-registry-visible"]) == (200 if number else 201, "true")
        assert addresses(edge, "written") == {f"10.0.0.{number + 1}"}
        assert edge.request("PUT", "/v1/kv/count", str(number).encode()).json() is True
        assert edge.request("GET", "/v1/kv/count?raw&stale").body == str(number).encode()


def test_chain_of_edges_keeps_the_identity_of_the_first(edge: Edge, other_edge: OtherEdge) -> None:
    with other_edge("leaf", edge, "10.0.0.5") as leaf:
        for agent in (edge, leaf):
            assert agent.request("PUT", "/v1/agent/service/register", {"Name": "chained", "Port": 80}).status == 200
        assert addresses(leaf, "chained") == {ADDRESS, "10.0.0.5"}
        assert leaf.register("api", "api-0", "10.0.0.5", ttl=60).status == 201
        assert leaf.request("PUT", "namespaces/default/services/api/instances/api-0/heartbeat").json()["ttl"] == 60
        assert leaf.request("PUT", "/v1/agent/service/deregister/chained").status == 200
        assert addresses(leaf, "chained") == {ADDRESS}


def test_edge_runs_the_checks_of_its_clients(edge: Edge) -> None:

    def status() -> str:
        return edge.request("GET", "/v1/agent/checks").json()["service:checked"]["Status"]

    with socket.create_server(("127.0.0.1", 0)) as service:
        check = {"TCP": f"127.0.0.1:{service.getsockname()[1]}", "Interval": "1s"}
        assert edge.request("PUT", "/v1/agent/service/register", {"Name": "checked", "Check": check}).status == 200
        eventually(lambda: status() == "passing", what="the check to pass")
    eventually(lambda: status() == "critical", what="the check to fail")


@pytest.mark.parametrize("address", ["10.0.0.6", ADDRESS], ids=["other host", "same host"])
def test_second_edge_with_the_same_name_is_not_an_agent(
    node: Node, edge: Edge, other_edge: OtherEdge, address: str
) -> None:
    with other_edge(edge.id, node, address) as second:
        assert edge.request("PUT", "/v1/agent/service/register", {"Name": "first"}).status == 200
        assert second.request("PUT", "/v1/agent/service/deregister/first").status == 403
        assert second.request("PUT", "/v1/kv/a", b"1").json() is True
        assert addresses(second, "first") == {ADDRESS}
        assert b"discovery_edge_is_agent 0" in second.request("GET", "/metrics").body


def test_backup_and_restore_through_an_edge(edge: Edge) -> None:
    value = os.urandom(400_000)
    for key in "abcdef":
        assert edge.request("PUT", f"kv/{key}", value).status == 200
    history = edge.request("GET", "cluster").json()["history"]
    backup = edge.request("GET", "snapshot").body
    assert len(edge.request("GET", "/v1/snapshot").body) > 6 * len(value)
    assert edge.request("DELETE", "kv/a").status == 200
    assert edge.request("PUT", "snapshot", backup[:100_000]).status == 409
    assert edge.request("PUT", "snapshot?force=true", backup[:-9]).status == 400
    assert edge.request("PUT", "snapshot?force=true", backup, timeout_s=60).status == 200
    eventually(lambda: edge.request("GET", "kv/a").body == value, what="the restored key")
    assert edge.request("GET", "cluster").json()["history"] != history
    eventually(lambda: edge.request("PUT", "/v1/agent/service/register", {"Name": "restored"}).status == 200)


def test_threads_have_no_heaps_of_their_own(node: Node, edge: Edge) -> None:
    """glibc reserves an aligned block of 64 MiB for such a heap, of which only the start is accessible."""
    heap = re.compile(r"^\w+[048c]000000-(\w+) rw-p .*\n\1-\w+[048c]000000 ---p", re.MULTILINE)
    for host in (edge, node):
        process = Path(f"/proc/{host.node_process()}")
        assert len(list((process / "task").iterdir())) > 1
        assert heap.findall((process / "maps").read_text()) == []


def test_edge_keeps_answering_during_upgrade_and_reload(node: Node, edge: Edge) -> None:
    assert node.register("kept", "a", "10.0.0.1", ttl=None).status == 201
    eventually(lambda: addresses(edge, "kept") == {"10.0.0.1"}, 30, "the instance at the edge")
    before = {edge.node_process(), *edge.worker_processes()}
    os.kill(edge.supervisor, signal.SIGUSR2)
    eventually(lambda: "upgrade complete" in edge.log(), 60, "the upgrade")
    assert addresses(edge, "kept") == {"10.0.0.1"}
    assert before.isdisjoint({edge.node_process(), *edge.worker_processes()})
    os.kill(edge.supervisor, signal.SIGHUP)
    eventually(lambda: "SIGHUP: no option changed" in edge.log(), 30, "the reload")
    assert edge.request("PUT", "/v1/agent/reload").status == 200
    assert edge.log().count("SIGHUP: no option changed") == 2


def test_edge_that_never_synced_reports_it(tmp_path: Path) -> None:
    with closing(Edge("e1", tmp_path, follow=[f"http://127.0.0.1:{free_port()}"])) as edge:
        edge.start()
        eventually(lambda: edge.request("GET", "/healthz").status == 200, 60, "its API")
        response = edge.request("GET", "instances")
        assert (response.status, "has not received the cluster's state" in response.json()["detail"]) == (503, True)
        assert eventually(lambda: edge.query("web.default").rcode, 30, "its DNS port") == "SERVFAIL"
        assert edge.request("GET", "/readyz?for=dns").status == 503
        eventually(lambda: "waiting for the initial state from" in edge.log(), 30, "the log message")
        assert edge.terminate() == 0


def test_edge_refuses_the_data_directory_of_a_node(node: Node, tmp_path: Path) -> None:
    with closing(Edge(node.id, tmp_path, follow=[node.url])) as edge:
        shutil.copytree(node.data, edge.data)
        assert edge.start().wait_exit(60) == 2
        assert "belongs to a node" in edge.log()
