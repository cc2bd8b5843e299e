"""What a restore and a revocation do to the services of a host (guarantees 12 and 14), after ``init`` and ``join``."""

import contextlib
import http.client
import shutil
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.cluster.cli import run_cli
from harness.cluster.installations import Host
from harness.cluster.nodes import HOST, Node, bearer, free_port
from harness.cluster.secured import SecuredCluster, secured_cluster
from harness.fakes.tcp_server import TcpServer
from harness.waiting import eventually

REGISTER = "/v1/agent/service/register"


@pytest.fixture
def listener() -> Iterator[TcpServer]:
    with TcpServer(HOST, free_port()) as listener:
        yield listener


def register(agent: Node, service: str, token: str = "", **fields: object) -> None:
    headers = bearer(token) if token else None
    assert agent.request("PUT", REGISTER, {"Name": service, **fields}, headers=headers).status == 200


def other_host(secured: SecuredCluster, agent: Node) -> Node:
    """Return a host that shows the registry. The agent's own also shows the entries that it is trying to restore."""
    return secured.edge if agent is secured.node else secured.node


def deregister_from_another_host(secured: SecuredCluster, agent: Node, service: str) -> None:
    other = other_host(secured, agent)
    assert other.request("PUT", "/v1/catalog/deregister", {"Node": agent.id, "ServiceID": service}).status == 200


def recover(node: Host, data: Path | None = None) -> None:
    """Recover the cluster from a node, or from an earlier copy of its data directory."""
    assert node.terminate() == 0
    if data is not None:
        shutil.rmtree(node.data)
        data.rename(node.data)
    run_cli("recover", "--data-dir", str(node.data), "--yes")
    node.start().wait_ready()


def ports(node: Node, service: str) -> list[int]:
    return [entry["ServicePort"] for entry in node.request("GET", f"/v1/catalog/service/{service}").json()]


def restore(secured: SecuredCluster, backup: bytes) -> None:
    """Restore a backup, and wait until the edge has loaded it, if it runs."""
    assert secured.node.request("PUT", "snapshot?force=true", backup).status == 200
    if secured.edge.process is not None:
        eventually(lambda: secured.edge.request("GET", "cluster?consistency=strong").status == 200)


def test_restore_undoes_only_a_deregistration_from_another_host(
    secured: SecuredCluster, agent: Host, listener: socket.socket
) -> None:
    node = secured.node
    token = node.create_token(f"app-{agent.id}", "register:default")
    mistaken, moved, stopped, own, dead = (
        f"{name}-{agent.id}" for name in ("mistaken", "moved", "stopped", "own", "dead")
    )
    check = {"TCP": f"{HOST}:{listener.port}", "Interval": "1s"}
    for service in (mistaken, moved, stopped, own):
        register(agent, service, token, Port=80, Check=check)
    with TcpServer(HOST, free_port()) as doomed:
        register(agent, dead, token, Check={"TCP": f"{HOST}:{doomed.port}", "Interval": "1s"})
        eventually(lambda: node.query(f"{dead}.default").answers)
        backup = node.request("GET", "snapshot").body
        register(agent, moved, token, Port=81, Check=check)
        for service in (mistaken, moved, stopped, dead):
            deregister_from_another_host(secured, agent, service)
    eventually(lambda: ports(agent, dead) == [])
    assert agent.request("PUT", f"/v1/agent/service/deregister/{stopped}").status == 404
    assert agent.request("PUT", f"/v1/agent/service/deregister/{own}").status == 200
    agent.kill()
    agent.start()
    agent.wait_ready()

    restore(secured, backup)

    eventually(lambda: ports(node, own) == ports(node, stopped) == [], what="the agent's corrections")
    eventually(lambda: ports(node, moved) == [81], what="the latest definition")
    eventually(lambda: not node.query(f"{dead}.default").answers, what="the failure of the check")
    eventually(lambda: node.query(f"{mistaken}.default").answers)
    eventually(lambda: agent.query(f"{mistaken}.default").answers)
    assert f"removed service '{mistaken}'" not in agent.log()


@pytest.mark.parametrize("path", ["namespaces/default/services/{0}/instances/{0}", "/v1/catalog/deregister", "/v1/txn"])
def test_deregistration_by_a_local_client_is_final_on_every_route(
    secured: SecuredCluster, agent: Host, path: str
) -> None:
    node, service = secured.node, f"final-{agent.id}-{len(path)}"
    register(agent, service, Port=80)
    backup = node.request("GET", "snapshot").body
    if path == "/v1/txn":
        deletion = {"Verb": "delete", "Node": agent.id, "Service": {"ID": service}}
        assert agent.request("PUT", path, [{"Service": deletion}]).status == 200
    elif path.startswith("/v1/"):
        assert agent.request("PUT", path, {"Node": agent.id, "ServiceID": service}).status == 200
    else:
        assert agent.request("DELETE", path.format(service)).status == 204

    restore(secured, backup)

    eventually(lambda: ports(node, service) == [], what="the agent's correction")


def test_local_request_does_not_make_a_concurrent_deregistration_final(secured: SecuredCluster) -> None:
    node, edge = secured.node, secured.edge
    register(edge, "bystander", node.create_token("bystander", "register:default"), Port=80)
    backup = node.request("GET", "snapshot").body
    body = b'{"Node": "e1", "ServiceID": "unrelated"}'
    with contextlib.closing(http.client.HTTPConnection(HOST, edge.http_port)) as slow:
        slow.request("PUT", "/v1/catalog/deregister", headers={**bearer(edge.token), "Content-Length": len(body)})
        deregister_from_another_host(secured, edge, "bystander")
        eventually(lambda: ports(edge, "bystander") == [])
        slow.send(body)
        assert slow.getresponse().status == 200

    restore(secured, backup)

    register(edge, "after-the-corrections")
    eventually(lambda: edge.query("bystander.default").answers)
    assert ports(node, "bystander") == [80]


def test_restore_brings_back_an_instance_under_its_lease(secured: SecuredCluster, agent: Host) -> None:
    node, other = secured.node, secured.edge if agent is secured.node else secured.node
    mistaken, own = (f"namespaces/default/services/leased-{agent.id}/instances/{id}" for id in ("mistaken", "own"))
    lease = agent.request("PUT", mistaken, {"ttl": 600}).json()["lease"]["id"]
    assert agent.request("PUT", own, {"ttl": 600}).status == 201
    backup = node.request("GET", "snapshot").body
    assert other.request("DELETE", mistaken).status == 204
    assert agent.request("DELETE", own).status == 204

    restore(secured, backup)

    eventually(lambda: node.request("GET", own).status == 404, what="the agent's correction")
    assert agent.request("PUT", f"{mistaken}/heartbeat?lease={lease}").status == 200


@pytest.mark.long
def test_recovery_has_the_agent_put_back_only_the_holds_that_were_lost(tmp_path: Path) -> None:
    paths = {name: f"namespaces/default/services/{name}/instances/{name}" for name in ("ended", "lost")}
    with secured_cluster(tmp_path) as secured:
        node, edge = secured.node, secured.edge
        token = node.create_token("app", "register:default")
        for service in paths:
            register(edge, service, token, Port=80)
        assert edge.request("PUT", f"{paths['ended']}/holds/maintenance").status == 200
        eventually(lambda: (edge.data / "host.json").read_text().count('"app.') == 2, what="both vouchers")
        assert edge.terminate() == 0
        assert node.request("DELETE", f"{paths['ended']}/holds/maintenance").status == 200
        recover(node)
        edge.start().wait_ready()
        register(edge, "later", token, Port=80)
        eventually(lambda: node.query("ended.default").answers, 60, "the service whose maintenance has ended")

        assert node.terminate() == 0
        shutil.copytree(node.data, tmp_path / "survivor", ignore=shutil.ignore_patterns("*.sock"))
        node.start().wait_ready()
        eventually(lambda: edge.request("PUT", f"{paths['lost']}/holds/maintenance").status == 200, 60, "the hold")
        assert edge.terminate() == 0
        recover(node, tmp_path / "survivor")
        edge.start().wait_ready()

        eventually(lambda: node.request("GET", paths["lost"]).json()["status"] == "maintenance", 60, "the lost hold")
        assert node.request("GET", paths["ended"]).json()["status"] == "ready"
        records = node.request("GET", "audit?kind=status").json()["records"]
        assert [record["actor"] for record in records if record["name"] == "default/lost/lost"] == [edge.id]


def test_restore_keeps_a_deregistration_that_the_host_missed_before_the_backup(secured: SecuredCluster) -> None:
    node, edge = secured.node, secured.edge
    token = node.create_token("missed", "register:default")
    for service in ("missed", "returned"):
        register(edge, service, token, Port=80)
    deregister_from_another_host(secured, edge, "returned")
    early_backup = node.request("GET", "snapshot").body
    register(edge, "returned", token, Port=81)
    assert edge.terminate() == 0
    deregister_from_another_host(secured, edge, "missed")

    restore(secured, node.request("GET", "snapshot").body)
    edge.start()
    edge.wait_ready()

    eventually(lambda: edge.request("PUT", REGISTER, {"Name": "later"}).status == 200)
    eventually(lambda: not edge.query("missed.default").answers)
    assert ports(node, "missed") == []
    restore(secured, early_backup)
    eventually(lambda: ports(node, "returned") == [81], what="the registration that followed the deregistration")


def test_agent_does_not_restore_an_entry_of_a_revoked_token(secured: SecuredCluster, agent: Host) -> None:
    node = secured.node
    valid, revoked = (f"{name}-{agent.id}" for name in ("valid", "revoked"))
    backup = node.request("GET", "snapshot").body
    for service in (valid, revoked):
        register(agent, service, node.create_token(service, f"register:default/{service}"), Port=80)
    assert agent.terminate() == 0
    agent.start()
    agent.wait_ready()
    assert node.request("DELETE", f"tokens/{revoked}").status == 204
    node.create_token(revoked, "register")

    restore(secured, backup)

    other = other_host(secured, agent)
    eventually(lambda: ports(other, valid) == [80])
    eventually(lambda: f"cannot restore service '{revoked}'" in agent.log(), what="the refusal")
    assert ports(other, revoked) == []
    eventually(lambda: ports(agent, revoked) == [])


def test_agent_that_is_killed_after_its_response_has_saved_the_proof(secured: SecuredCluster, agent: Host) -> None:
    node = secured.node
    valid, revoked = (f"{name}-{agent.id}" for name in ("killed-valid", "killed-revoked"))
    backup = node.request("GET", "snapshot").body
    tokens = {service: node.create_token(service, f"register:default/{service}") for service in (valid, revoked)}
    register(agent, f"first-{agent.id}")  # a background save would pause after this one
    for service, token in tokens.items():
        register(agent, service, token, Port=80)
    agent.kill()
    agent.start().wait_ready()
    assert node.request("DELETE", f"tokens/{revoked}").status == 204

    restore(secured, backup)

    other = other_host(secured, agent)
    eventually(lambda: ports(other, valid) == [80])
    refusal = f"cannot restore service '{revoked}'"
    eventually(lambda: refusal in agent.log() or ports(other, revoked), what="the decision")
    assert ports(other, revoked) == []
    eventually(lambda: ports(agent, revoked) == [])


def test_rebuilt_record_restores_only_the_entries_whose_tokens_it_has_got_again(
    secured: SecuredCluster, agent: Host
) -> None:
    node = secured.node
    repeated, revoked = (f"{name}-{agent.id}" for name in ("repeated", "copied"))
    token = node.create_token(repeated, "register:default")
    backup = node.request("GET", "snapshot").body
    register(agent, repeated, token, Port=80)
    register(agent, revoked, node.create_token(revoked, "register:default"), Port=80)
    assert agent.terminate() == 0
    (agent.data / "host.json").unlink()
    agent.start()
    agent.wait_ready()
    eventually(lambda: revoked in (agent.data / "host.json").read_text(), what="the rebuilt record")
    register(agent, repeated, token, Port=80)
    assert node.request("DELETE", f"tokens/{revoked}").status == 204

    restore(secured, backup)

    other = other_host(secured, agent)
    eventually(lambda: ports(other, repeated) == [80])
    refusal = f"cannot restore service '{revoked}': this agent has no proof"
    eventually(lambda: refusal in agent.log() or ports(other, revoked), what="the decision")
    assert ports(other, revoked) == []
    eventually(lambda: ports(agent, revoked) == [])


def test_restarted_edge_says_why_it_cannot_restore_the_entry_of_an_operator(secured: SecuredCluster) -> None:
    edge, backup = secured.edge, secured.node.request("GET", "snapshot").body
    register(edge, "of-operator")
    assert edge.terminate() == 0
    edge.restart()

    restore(secured, backup)

    eventually(lambda: "cannot restore service 'of-operator': this agent has no proof" in edge.log())


def test_drain_outlasts_a_restore_even_without_the_token_of_the_entry(secured: SecuredCluster, agent: Host) -> None:
    node, consul, native = secured.node, f"drained-{agent.id}", f"held-{agent.id}"
    token = node.create_token(consul, "register:default")
    paths = [f"namespaces/default/services/{name}/instances/{name}" for name in (consul, native)]
    register(agent, consul, token)
    assert agent.request("PUT", paths[1], {"ttl": 600}, headers=bearer(token)).status == 201
    backup = node.request("GET", "snapshot").body
    for path in paths:
        assert agent.request("PUT", f"{path}/status", {"status": "draining"}).status == 200
    eventually(lambda: (agent.data / "host.json").read_text().count(f"{consul}.") == 2, what="both vouchers")
    assert node.request("DELETE", f"tokens/{consul}").status == 204

    restore(secured, backup)

    for path in paths:
        eventually(lambda path=path: node.request("GET", path).json()["status"] == "draining", 20, f"{path} to drain")


def test_restore_does_not_bring_back_a_maintenance_whose_end_the_host_missed(secured: SecuredCluster) -> None:
    node, edge = secured.node, secured.edge
    token = node.create_token("serviced", "register:default")
    native = "namespaces/default/services/serviced-native/instances/a"
    backup = node.request("GET", "snapshot").body
    register(edge, "serviced", token, Port=80)
    lease = edge.request("PUT", native, {"ttl": 600}, headers=bearer(token)).json()["lease"]["id"]
    assert edge.request("PUT", f"hosts/{edge.id}/maintenance").status == 204
    eventually(lambda: edge.request("GET", native).json()["status"] == "maintenance", what="the edge to see it")
    eventually(lambda: (edge.data / "host.json").read_text().count('"serviced.') == 2, what="both vouchers")
    assert edge.terminate() == 0
    assert node.request("DELETE", f"hosts/{edge.id}/maintenance").status == 204

    restore(secured, backup)
    edge.start().wait_ready()

    def have_returned() -> bool:
        edge.request("PUT", f"{native}/heartbeat?lease={lease}", headers=bearer(token))
        return ports(node, "serviced") == [80] and node.request("GET", native).status == 200

    eventually(have_returned, 60, "both services")
    assert node.request("GET", "holds").json()["hosts"] == []
    assert node.request("GET", native).json()["status"] == "ready"


def set_maintenance(agent: Node, service: str, token: str, enable: str) -> None:
    path = f"/v1/agent/service/maintenance/{service}?enable={enable}"
    assert agent.request("PUT", path, headers=bearer(token)).status == 200


def test_maintenance_of_a_client_outlasts_a_restore_without_its_token(secured: SecuredCluster, agent: Host) -> None:
    node, service = secured.node, f"paused-{agent.id}"
    token = node.create_token(service, "register:default")
    register(agent, service, token, Port=80)
    backup = node.request("GET", "snapshot").body
    set_maintenance(agent, service, token, "true")
    assert node.request("DELETE", f"tokens/{service}").status == 204

    restore(secured, backup)

    eventually(lambda: not node.query(f"{service}.default").answers, 20, "the maintenance")


def test_edge_without_its_record_takes_the_token_of_a_maintenance_request(secured: SecuredCluster) -> None:
    node, edge, token = secured.node, secured.edge, secured.node.create_token("resumed", "register:default")
    register(edge, "resumed", token, Port=80)
    set_maintenance(edge, "resumed", token, "true")
    backup = node.request("GET", "snapshot").body
    assert edge.terminate() == 0
    (edge.data / "host.json").unlink()
    edge.restart()
    eventually(lambda: (edge.data / "host.json").exists() and "resumed" in (edge.data / "host.json").read_text())
    set_maintenance(edge, "resumed", token, "false")

    restore(secured, backup)

    eventually(lambda: node.query("resumed.default").answers, 20, "the end of the maintenance")
