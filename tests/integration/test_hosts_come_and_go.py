"""Hosts that leave, return, and are removed or replaced, in a cluster from ``init`` and ``join``."""

import json
import os
import signal
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import pytest

from discovery.base.access import host_tokens
from discovery.cli.setup import runners
from discovery.cluster.catalog.failed_agents import EPHEMERAL_REAP_AFTER_S
from harness.cluster.cli import run_cli
from harness.cluster.installations import EdgeHost, Host
from harness.cluster.secured import SecuredCluster, secured_cluster
from harness.waiting import eventually


def agents(cluster: SecuredCluster) -> dict[str, str]:
    return {agent["name"]: agent["status"] for agent in cluster.node.request("GET", "agents").json()["agents"]}


def held_hosts(cluster: SecuredCluster) -> list[str]:
    return [host["name"] for host in cluster.node.request("GET", "holds").json()["hosts"]]


def findings_about(name: str, kind: str = "") -> list[dict[str, str]]:
    findings = json.loads(run_cli("status", "--json", code=None).stdout)["findings"]
    return [each for each in findings if name in str(each) and kind in ("", each["kind"])]


def add_consul_service(cluster: SecuredCluster, host: Host, name: str) -> None:
    token = cluster.node.create_token(name, f"register:default/{name}")
    service = {"Name": name, "Address": "10.0.0.5", "Port": 80}
    response = host.request("PUT", "/v1/agent/service/register", service, token=token)
    assert response.status == 200, response.body


def resolves(cluster: SecuredCluster, name: str) -> bool:
    return bool(cluster.node.query(f"{name}.default").addresses)


@pytest.fixture
def machine(tmp_path: Path) -> Path:
    """The folder of a fresh machine."""
    return tmp_path / "fresh"


def test_next_machine_of_a_removed_name_gets_traffic(secured: SecuredCluster, machine: Path) -> None:
    old = secured.join(id="ip-11", host="127.0.0.11")
    secured.node.register("dead", "dead-0", "10.0.0.6", host="ip-11", ttl=300)
    secured.node.register("hostless", "h-0", "127.0.0.11", host="", ttl=300)
    for host in ("ip-11", "127.0.0.11"):
        run_cli("maintenance", "on", "--host", host)
    old.terminate()

    run_cli("members", "remove", "--yes", "ip-11")

    assert held_hosts(secured) == []
    assert not resolves(secured, "dead")
    fresh = secured.join(id="ip-11", folder=machine)
    add_consul_service(secured, fresh, "next")
    assert resolves(secured, "next")
    secured.node.register("hostless", "h-0", "127.0.0.11", host="", ttl=300)
    assert resolves(secured, "hostless")
    assert "default/next" in run_cli("members", "remove", "ip-11", code=1).stderr
    assert resolves(secured, "next")
    run_cli("members", "remove", "--yes", "ip-11")
    fresh.close()


def test_ephemeral_edge_leaves_only_when_it_stops_and_stays_out_once_removed(secured: SecuredCluster) -> None:
    edge = secured.join("--ephemeral", id="spot")
    add_consul_service(secured, edge, "worker")
    run_cli("maintenance", "on", "--host", "spot")

    for end_process in (signal.SIGKILL, signal.SIGTERM):  # the supervisor restarts it
        before = edge.node_process()
        os.kill(before, end_process)
        eventually(lambda before=before: edge.node_process() != before)
        eventually(lambda: edge.request("GET", "/readyz").status == 200)
    run_cli("upgrade", "--data-dir", str(edge.data))
    assert held_hosts(secured) == ["spot"]

    assert edge.terminate() == 0
    assert "spot" not in agents(secured)
    assert findings_about("spot", "problem") == []

    edge.restart()
    eventually(lambda: "spot" in agents(secured))
    assert held_hosts(secured) == ["spot"]
    run_cli("maintenance", "off", "--host", "spot")
    eventually(lambda: resolves(secured, "worker"))
    tokens = {token["name"]: token for token in secured.node.request("GET", "tokens").json()["tokens"]}
    assert tokens[host_tokens.of_edge("spot")]["expires"] is None

    edge.terminate()
    assert findings_about("spot") == []
    assert findings_about("worker") == []
    assert "worker" not in [each["service"] for each in secured.node.request("GET", "outages").json()["services"]]

    run_cli("members", "remove", "--yes", "spot")
    edge.start()
    eventually(lambda: "this edge was removed from the cluster" in edge.log())
    assert "spot" not in agents(secured)
    edge.close()


def test_next_machine_takes_the_name_of_an_ephemeral_edge_that_has_left(secured: SecuredCluster, machine: Path) -> None:
    original = secured.join("--ephemeral", id="reused")
    run_cli("maintenance", "on", "--host", "reused")
    original.terminate()

    fresh = secured.join("--ephemeral", id="reused", folder=machine)

    add_consul_service(secured, fresh, "successor")
    assert resolves(secured, "successor")
    original.start()
    eventually(lambda: "cannot register as an agent: invalid token: another host has joined" in original.log())
    assert "--token-file" not in original.log()
    run_cli("members", "remove", "--yes", "reused")
    for edge in (original, fresh):
        edge.close()


def test_edge_that_has_lost_its_name_joins_with_another(secured: SecuredCluster, machine: Path) -> None:
    def join_as(id: str, code: int) -> str:
        def restart(_: object) -> None:
            edge.terminate()
            edge.start()

        arguments = [*secured.join_edge, "--ephemeral", *edge.set_up_flags(), "--id", id, "--wait", "20"]
        with patch.object(runners.Detached, "restart", restart):  # the daemon stays a child of this process
            return run_cli(*arguments, env={"DISCOVERY_PROFILE": str(edge.profile)}, code=code).stderr

    edge = secured.join("--ephemeral", id="lost")
    add_consul_service(secured, edge, "moved")
    assert "`discovery members remove lost`" in join_as("found", code=1)
    edge.terminate()
    assert "left the cluster" in run_cli("explain", "moved", "--skip-resolver", code=1).stdout
    successor = secured.join("--ephemeral", id="lost", folder=machine)
    edge.start()
    eventually(lambda: "--id" in run_cli("status", env={"DISCOVERY_PROFILE": str(edge.profile)}, code=None).stdout)
    config = (edge.home / "discovery.toml").read_text()
    join_as("n1", code=1)
    assert (edge.home / "discovery.toml").read_text() == config

    notes = join_as("found", code=0)

    assert agents(secured)["found"] == "alive"
    assert agents(secured)["lost"] == "alive"
    assert "register them again" in notes
    add_consul_service(secured, edge, "renamed")
    assert resolves(secured, "renamed")
    for name, host in (("found", edge), ("lost", successor)):
        run_cli("members", "remove", "--yes", name)
        host.close()


def test_edge_leaves_through_the_consul_api(secured: SecuredCluster, machine: Path) -> None:
    edge = secured.join(id="leaver")
    add_consul_service(secured, edge, "left")
    assert edge.request("PUT", "/v1/agent/leave", token=secured.node.create_token("reader", "read")).status == 403

    response = edge.request("PUT", "/v1/agent/leave")

    assert response.status == 200, response.body
    assert "leaver" not in agents(secured)
    assert not resolves(secured, "left")
    assert edge.wait_exit() == 0
    with closing(EdgeHost("leaver", machine)) as refused:
        result = run_cli(*secured.join_edge, *refused.set_up_flags(), code=1)
    assert "--replace" in result.stderr
    edge.restart()
    eventually(lambda: resolves(secured, "left"))
    run_cli("members", "remove", "--yes", "leaver")
    edge.close()


def test_only_node_cannot_leave(secured: SecuredCluster) -> None:
    response = secured.node.request("PUT", "/v1/agent/leave")
    assert response.status == 409
    assert secured.node.request("GET", "/readyz").status == 200


def test_name_of_a_rebooting_edge_needs_replace(secured: SecuredCluster, machine: Path) -> None:
    rebooting, itself, dead = (secured.join(id=name) for name in ("rebooting", "itself", "dead"))
    doomed = secured.join("--ephemeral", id="doomed")
    run_cli("maintenance", "on", "--host", "rebooting")
    for edge in (rebooting, itself, dead, doomed):
        edge.kill()
    eventually(lambda: list(agents(secured).values()).count("failed") == 4)
    assert findings_about("doomed", "problem") == []
    assert findings_about("dead", "problem") != []

    with closing(EdgeHost("rebooting", machine / "refused")) as refused:
        result = run_cli(*secured.join_edge, *refused.set_up_flags(), code=1)
    assert "--replace" in result.stderr
    assert (
        secured.node.request("GET", "agents", token=(rebooting.home / "edge.token").read_text().strip()).status == 200
    )

    run_cli("tokens", "revoke", host_tokens.of_edge("itself"))
    itself.start()
    eventually(lambda: "cannot register as an agent" in itself.log())
    secured.rejoin(itself)
    assert agents(secured)["itself"] == "alive"

    secured.join("--replace", id="rebooting", folder=machine)
    assert agents(secured)["rebooting"] == "alive"
    assert held_hosts(secured) == []


@pytest.mark.long
@pytest.mark.timeout(300)
def test_node_leaves_and_is_replaced(tmp_path: Path) -> None:
    with secured_cluster(tmp_path, size=3) as cluster:
        _, leaving, dead = cluster.nodes
        for host in ("n2", "n3"):
            run_cli("maintenance", "on", "--host", host)
        dead.kill()
        with closing(Host("n3", tmp_path / "refused")) as refused:
            result = run_cli(*cluster.join_node, *refused.set_up_flags(), code=1)
        assert "--replace" in result.stderr

        cluster.add_node("--replace", id="n3", folder=tmp_path / "fresh")
        assert held_hosts(cluster) == ["n2"]

        response = leaving.request("PUT", "/v1/agent/leave")
        assert response.status == 200, response.body
        assert leaving.wait_exit() == 0
        assert [member["id"] for member in cluster.node.request("GET", "cluster").json()["members"]] == ["n1", "n3"]
        assert held_hosts(cluster) == []


@pytest.mark.long
@pytest.mark.timeout(600)
def test_frozen_ephemeral_edge_is_removed_and_returns(secured: SecuredCluster) -> None:
    edge = secured.join("--ephemeral", id="frozen")
    add_consul_service(secured, edge, "thawed")
    edge.signal_processes(signal.SIGSTOP)
    eventually(lambda: "frozen" not in agents(secured), EPHEMERAL_REAP_AFTER_S + 60)
    assert findings_about("frozen") == []

    edge.signal_processes(signal.SIGCONT)
    eventually(lambda: agents(secured).get("frozen") == "alive")
    eventually(lambda: resolves(secured, "thawed"))
