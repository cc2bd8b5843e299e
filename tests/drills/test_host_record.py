"""An agent and the registry agree again after a cut, a failure and a restore (guarantee 12)."""

import contextlib
import os
import re
import shutil
import signal
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from discovery.base import limits
from harness.cluster.edges import Edge, running_edge
from harness.cluster.link import Link
from harness.cluster.nodes import HOST, Node, bearer, free_port, running_cluster, running_node
from harness.cluster.requirements import PROGRAM
from harness.fakes.tcp_server import TcpServer
from harness.fleet.site import Host, empty_site
from harness.waiting import eventually, throughout

REGISTER = "/v1/agent/service/register"


def resolves(agent: Node, service: str) -> bool:
    return bool(agent.query(f"{service}.default").answers)


def instance(service: str) -> str:
    return f"namespaces/default/services/{service}/instances/{service}"


@contextlib.contextmanager
def registered_run(command: list[str], log: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Start ``discovery run``, and wait for its lease. An edge's DNS can have the instance before the response."""
    with log.open("w") as output, subprocess.Popen(command, stderr=output, start_new_session=True) as run:
        try:
            eventually(lambda: "registered as" in log.read_text(), 60, "the lease")
            yield run
        finally:
            os.killpg(run.pid, signal.SIGKILL)


def is_listed(node: Node, service: str, **options: object) -> bool:
    return node.request("GET", instance(service), **options).status == 200


def status_of(node: Node, agent: str, **options: object) -> str:
    agents = node.request("GET", "agents", **options).json()["agents"]
    return next(item["status"] for item in agents if item["name"] == agent)


@pytest.fixture
def backend() -> Iterator[TcpServer]:
    with TcpServer(HOST, free_port()) as listener:
        yield listener


def test_cut_edge_of_a_closed_cluster_speaks_only_for_its_clients(tmp_path: Path, backend: TcpServer) -> None:
    with contextlib.ExitStack() as stack:
        node = stack.enter_context(running_node(tmp_path / "nodes", options=["--http-anonymous", "read"]))
        operator = node.operator
        (tmp_path / "token").write_text(node.create_token("edge", "read", "register:system/agents"))
        admin, app = node.create_token("admin", "operate"), bearer(node.create_token("app", "register:default"))
        link = stack.enter_context(contextlib.closing(Link(node.http_port)))
        options = ["--token-file", str(tmp_path / "token"), "--agent-address", "10.0.0.4"]
        edge = stack.enter_context(running_edge(tmp_path / "edges", [link.url], options=options))

        def put(path: str, body: object = None, headers: dict[str, str] = app) -> int:
            return edge.request("PUT", path, body, headers=headers, timeout_s=60).status

        reaped = {"TTL": "10m", "Status": "passing", "DeregisterCriticalServiceAfter": "1s"}
        probed = {"address": "10.0.0.4", "ttl": 2, "checks": [{"type": "tcp", "target": HOST, "interval": "1s"}]}
        probed["port"] = backend.port
        assert put(REGISTER, {"Name": "reaped", "Check": reaped | {"TTL": "6s"}}) == 200
        assert put(REGISTER, {"Name": "quiet", "Check": reaped}) == 200
        assert put(REGISTER, {"Name": "failing", "Check": {"TTL": "10m", "Status": "passing"}}) == 200
        assert put(REGISTER, {"Name": "leaving"}) == 200
        assert put(REGISTER, {"Name": "admins"}, bearer(admin)) == 200
        for name in ("probed", "removed", "drained"):
            assert put(instance(name), probed) == 201
        assert put("/v1/agent/check/pass/service:reaped") == 200

        link.cut()
        assert (
            node.request("PUT", f"{instance('drained')}/status", {"status": "draining"}, headers=operator).status == 200
        )
        eventually(lambda: edge.request("GET", "/readyz").status == 503, what="the edge to notice the cut")
        assert put("/v1/agent/check/fail/service:failing") == 200
        assert [put("/v1/agent/service/deregister/leaving") for _ in range(2)] == [200, 200]
        eventually(lambda: not resolves(edge, "failing") and not resolves(edge, "leaving"), what="the edge's DNS")
        assert put("/v1/agent/check/fail/service:quiet", headers={}) == 500, "the cluster would refuse this client"

        def while_reporting(condition: object) -> bool:
            assert put("/v1/agent/check/pass/service:reaped") == 200
            return bool(condition)

        def is_lost() -> bool:
            return status_of(node, edge.id) == "failed" and not any(is_listed(node, n) for n in ("reaped", "removed"))

        eventually(lambda: while_reporting(is_lost()), 60, "the registry to lose the services")
        assert node.request("DELETE", instance("removed"), headers=operator).status == 204

        link.heal()
        link.disconnect()

        def has_returned() -> bool:
            assert while_reporting(all(resolves(edge, name) for name in live)), "the host lost a live service"
            assert not resolves(node, "failing")
            assert not resolves(node, "leaving")
            assert not resolves(node, "drained")
            return all(resolves(node, name) for name in live) and is_listed(node, "drained")

        live = ("reaped", "quiet", "admins", "probed")
        eventually(has_returned, 60, "the live services")
        assert node.request("GET", instance("drained")).json()["status"] == "draining"
        eventually(lambda: not resolves(edge, "removed"), what="the edge to learn of the deregistration")
        assert (is_listed(node, "removed"), is_listed(node, "leaving")) == (False, False)
        assert edge.terminate() == 0
        saved = (edge.data / "host.json").read_text()
        assert app["Authorization"].split(".")[1] not in saved
        assert admin.split(".")[1] not in saved
        assert not re.search(r'"admin\.\d+\.\w', saved), "an operator's voucher must stay in memory"
        assert re.search(r'"app\.\d+\.\w', saved), "the voucher of the application"


@pytest.mark.long
def test_only_live_services_return_with_a_failed_agent(
    tmp_path: Path, backend: TcpServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    with contextlib.ExitStack() as stack:
        node = stack.enter_context(running_node(tmp_path / "nodes"))

        def start(number: int) -> Edge:
            options = ["--agent-address", f"10.0.0.{number}"]
            return stack.enter_context(running_edge(tmp_path / "edges", [node.url], f"e{number}", options=options))

        rebooted, recreated, replaced = edges = [start(number) for number in (1, 2, 3)]
        doomed = stack.enter_context(TcpServer(HOST, free_port()))
        for name, listener in (("dead", doomed), ("live", backend)):
            check = {"TCP": f"{HOST}:{listener.port}", "Interval": "10s", "FailuresBeforeCritical": 3}
            assert rebooted.request("PUT", REGISTER, {"Name": name, "Check": check}).status == 200
        silent = {"Name": "silent", "Check": {"TTL": "10m", "Status": "passing"}}
        assert rebooted.request("PUT", REGISTER, silent).status == 200
        assert recreated.request("PUT", REGISTER, {"Name": "kept"}).status == 200
        assert replaced.request("PUT", REGISTER, {"Name": "old"}).status == 200
        lease = rebooted.register("beating", "beating", "10.0.0.1", ttl=10).json()["lease"]["id"]
        assert rebooted.register("stopped", "stopped", "10.0.0.1", ttl=10).status == 201
        eventually(lambda: resolves(node, "dead") and resolves(node, "live"), what="the first probes")
        for edge in edges:
            assert edge.terminate() == 0
        doomed.close()
        eventually(lambda: all(status_of(node, edge.id) == "failed" for edge in edges), 60, "the agents to fail")

        shutil.rmtree(recreated.data)
        shutil.rmtree(replaced.data)
        rebooted.start()
        recreated.start()
        monkeypatch.setenv("DISCOVERY_TESTING_BOOT_ID", "another host")
        replaced.start()

        def have_returned() -> bool:
            assert [name for name in ("dead", "silent", "old", "stopped") if resolves(node, name)] == []
            is_alive = all(status_of(node, edge.id) == "alive" for edge in edges)
            return is_alive and resolves(node, "live") and resolves(node, "kept")

        beat = f"{instance('beating')}/heartbeat?lease={lease}"
        eventually(lambda: have_returned() is not None and rebooted.request("PUT", beat).status == 200, 60, "the lease")
        eventually(have_returned, 60, "the agents and their live services")
        assert (resolves(node, "beating"), is_listed(node, "old")) == (True, False)
        assert rebooted.request("PUT", "/v1/agent/check/pass/service:silent").status == 200
        eventually(lambda: resolves(node, "silent"), what="the new report")


@pytest.mark.parametrize("role", ["node", "edge"])
def test_restore_keeps_what_the_host_did_since_the_backup(tmp_path: Path, role: str) -> None:
    with contextlib.ExitStack() as stack:
        node = stack.enter_context(running_node(tmp_path / "nodes"))
        agent = node if role == "node" else stack.enter_context(running_edge(tmp_path / "edges", [node.url]))

        def put(path: str, body: object = None) -> None:
            assert agent.request("PUT", path, body).status == 200

        def port_of(service: str) -> list[int]:
            return [entry["ServicePort"] for entry in node.request("GET", f"/v1/catalog/service/{service}").json()]

        check = {"TTL": "10m", "Status": "passing"}
        for name in ("left", "moved", "failed"):
            put(REGISTER, {"Name": name, "Port": 80, "Check": check})
        assert agent.register("static", "static", "10.2.0.9", ttl=None).status == 201
        backup = node.request("GET", "snapshot").body
        put("/v1/agent/service/deregister/left")
        put("/v1/agent/check/fail/service:failed")
        put(REGISTER, {"Name": "moved", "Port": 81, "Check": check})
        put(REGISTER, {"Name": "new", "Port": 82, "Check": check})
        put("/v1/agent/check/register", {"Name": "disk", **check})
        assert agent.request("DELETE", instance("static")).status == 204

        assert node.request("PUT", "snapshot?force=true", backup).status == 200

        def state() -> object:
            disk = [
                item["Status"]
                for item in node.request("GET", f"/v1/health/node/{agent.id}").json()
                if item["CheckID"] == "disk"
            ]
            return (
                [port_of(name) for name in ("left", "moved", "new")],
                resolves(node, "new"),
                resolves(node, "failed"),
                disk,
            )

        eventually(lambda: state() == ([[], [81], [82]], True, False, ["passing"]), what="the host's state")
        assert is_listed(node, "static"), "a permanent instance is the operator's, so the restore brings it back"


def test_checks_decide_at_the_end_of_maintenance(tmp_path: Path, backend: TcpServer) -> None:
    with running_node(tmp_path) as node:
        for name, number in (("dead", free_port()), ("live", backend.port)):
            checks = [{"type": "tcp", "interval": "1h"}]
            assert node.register(name, name, HOST, port=number, status="not_ready", checks=checks).status == 201
        eventually(lambda: resolves(node, "live"), what="the first probe")
        for name in ("dead", "live"):
            assert node.request("PUT", f"{instance(name)}/status", {"status": "maintenance"}).status == 200
        assert node.request("PUT", f"{instance('dead')}/status", {"status": "ready"}).json()["status"] == "not_ready"
        assert node.request("PUT", f"{instance('live')}/status", {"status": "ready"}).status == 200
        eventually(lambda: resolves(node, "live"), what="the result of the last probe")
        assert not resolves(node, "dead")


@pytest.mark.long
@pytest.mark.parametrize("role", ["node", "edge"])
def test_crash_does_not_undo_what_an_agent_has_acknowledged(tmp_path: Path, role: str) -> None:
    """The agent starts without a leader, from a saved state or a commit index that is older than its last answers."""
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(running_cluster(tmp_path / "nodes"))
        node = cluster.leader()
        agent = node if role == "node" else stack.enter_context(running_edge(tmp_path / "edges", [node.url]))
        for name in ("live", "left", "paused", "failed"):
            check = {"TTL": "10m", "Status": "passing"} if name == "failed" else None
            assert agent.request("PUT", REGISTER, {"Name": name, "Check": check}).status == 200
        for name in ("deleted", "drained"):
            assert agent.register(name, name, "10.0.0.1", ttl=600).status == 201
        if role == "edge":
            assert agent.terminate() == 0  # saves its state
            agent.restart()
        eventually(lambda: agent.request("PUT", "kv/a?visible=cluster", b"").status == 200, what="a write")

        for _ in range(2):  # the saved state has only the first registration
            assert agent.register("deleted", "deleted", "10.0.0.1", ttl=600).status < 300
            assert agent.request("DELETE", instance("deleted")).status == 204
        assert agent.request("PUT", f"{instance('drained')}/status", {"status": "draining"}).status == 200
        for path in ("service/deregister/left", "check/fail/service:failed", "service/maintenance/paused?enable=true"):
            assert agent.request("PUT", f"/v1/agent/{path}").status == 200
        for host in (agent, *cluster.nodes):
            host.close()

        agent.start()
        eventually(lambda: resolves(agent, "live"), what="the agent's DNS")
        assert [name for name in ("deleted", "drained", "left", "failed", "paused") if resolves(agent, name)] == []


@pytest.mark.long
def test_cut_edge_delivers_a_new_service_with_an_active_check(tmp_path: Path, backend: TcpServer) -> None:
    with contextlib.ExitStack() as stack:
        node = stack.enter_context(running_node(tmp_path / "nodes"))
        link = stack.enter_context(contextlib.closing(Link(node.http_port)))
        edge = stack.enter_context(running_edge(tmp_path / "edges", [link.url]))
        check = {"TCP": f"{HOST}:{backend.port}", "Interval": "1s", "Status": "passing"}
        assert edge.request("PUT", REGISTER, {"Name": "db"}).status == 200  # shows the edge that no token is needed
        link.cut()
        eventually(lambda: edge.request("GET", "/readyz").status == 503, what="the edge to notice the cut")

        assert edge.request("PUT", REGISTER, {"Name": "web", "Check": check}, timeout_s=60).status == 200

        eventually(lambda: resolves(edge, "web"), what="the edge's DNS")
        link.disconnect()
        link.heal()
        eventually(lambda: resolves(node, "web"), 60, "the delivery")


@pytest.mark.parametrize("returns_first", ["client", pytest.param("edge", marks=pytest.mark.long)])
def test_rebuild_keeps_the_holds_of_a_client_that_registers_again_at_a_node(tmp_path: Path, returns_first: str) -> None:
    holds = {"drained": ("drain", "draining"), "repaired": ("maintenance", "maintenance")}
    body = {"address": "10.2.0.9", "ttl": 600}
    with contextlib.ExitStack() as stack:
        node = stack.enter_context(running_node(tmp_path / "nodes"))
        edge = stack.enter_context(running_edge(tmp_path / "edges", [node.url]))
        (tmp_path / "backup").write_bytes(node.request("GET", "snapshot").body)
        leases = {}
        for service, (hold, _) in holds.items():
            leases[service] = edge.request("PUT", instance(service), body).json()["lease"]["id"]
            assert edge.request("PUT", f"{instance(service)}/holds/{hold}").status == 200
        edge.terminate()
        node.terminate()

        shutil.rmtree(node.data)
        node.options = ["--restore", str(tmp_path / "backup")]
        node.start().wait_ready()
        if returns_first == "edge":
            edge.start().wait_ready()
            eventually(lambda: len(node.request("GET", "holds").json()["instances"]) == 2, what="both holds")
        for service, lease in leases.items():
            assert node.request("PUT", f"{instance(service)}?lease={lease}", body).status == 201
        if returns_first == "client":
            edge.start().wait_ready()

        def statuses() -> list[str]:
            return [node.request("GET", instance(service)).json()["status"] for service in holds]

        eventually(lambda: statuses() == [status for _, status in holds.values()], what="the holds")
        assert not resolves(node, "drained")
        assert not resolves(node, "repaired")


@pytest.mark.long
def test_edge_is_awaited_until_it_reaches_the_rebuilt_cluster(tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        node = stack.enter_context(running_node(tmp_path / "nodes"))
        edge = stack.enter_context(running_edge(tmp_path / "edges", [node.url]))

        def awaited() -> list[str]:
            return [agent["name"] for agent in node.request("GET", "agents").json()["agents"] if agent["awaited"]]

        eventually(lambda: len(node.request("GET", "agents").json()["agents"]) == 2, what="the edge to register")
        (tmp_path / "backup").write_bytes(node.request("GET", "snapshot").body)
        edge.kill()
        node.terminate()
        node.start().wait_ready()
        assert awaited() == [], "a restart is no restore"

        assert node.request("PUT", "snapshot?force=true", (tmp_path / "backup").read_bytes()).status == 200
        assert awaited() == [edge.id]

        edge.start().wait_ready()
        eventually(lambda: awaited() == [], what="the edge's heartbeat")


@pytest.mark.long
def test_run_leaves_the_dns_of_a_cut_edge_when_its_drain_begins(tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        node = stack.enter_context(running_node(tmp_path / "nodes"))
        link = stack.enter_context(contextlib.closing(Link(node.http_port)))
        edge = stack.enter_context(running_edge(tmp_path / "edges", [link.url]))
        command = [PROGRAM, "run", "web", "--server", edge.url, "--drain", "120", "--", "sleep", "600"]
        run = stack.enter_context(registered_run(command, tmp_path / "run.log"))
        eventually(lambda: resolves(edge, "web"), 60, "the registration")

        link.cut()
        eventually(lambda: edge.request("GET", "/readyz").status == 503, what="the edge to notice the cut")
        assert resolves(edge, "web")
        run.terminate()

        eventually(lambda: not resolves(edge, "web"), 60, "the drain")
        throughout(lambda: not resolves(edge, "web"), 6, "a heartbeat during the drain")
        assert run.poll() is None


@pytest.mark.long
def test_dns_of_a_cut_edge_follows_the_check_of_discovery_run(tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        node = stack.enter_context(running_node(tmp_path / "nodes"))
        link = stack.enter_context(contextlib.closing(Link(node.http_port)))
        edge = stack.enter_context(running_edge(tmp_path / "edges", [link.url]))
        address = (HOST, free_port())
        server = stack.enter_context(TcpServer(*address))
        options = ["--server", edge.url, "--address", HOST, "--check-tcp", str(address[1]), "--check-interval", "1"]
        command = [PROGRAM, "run", "web", *options, "--", "sleep", "600"]
        stack.enter_context(registered_run(command, tmp_path / "run.log"))
        eventually(lambda: resolves(edge, "web"), 60, "the registration")
        link.cut()
        eventually(lambda: edge.request("GET", "/readyz").status == 503, what="the edge to notice the cut")

        server.close()
        eventually(lambda: not resolves(edge, "web"), 40, "the failure")

        stack.enter_context(TcpServer(*address))
        eventually(lambda: resolves(edge, "web"), 60, "the recovery")


def advice_on_proof(node: Host) -> list[dict[str, str]]:
    return [finding for finding in node.status()["findings"] if "no proof" in finding["what"]]


@pytest.mark.long
def test_node_restores_the_instance_of_a_remote_client_only_after_a_local_registration(tmp_path: Path) -> None:
    with empty_site(tmp_path) as site, contextlib.ExitStack() as stack:
        site.start(nodes=1, edges=0)
        node, machine = site["n1"], site["n4"]  # the latter has no agent
        operator = node.operator_token
        with node.inside():
            stack.enter_context(TcpServer(node.address, 9000))
        backup = node.request("GET", "/api/v1/snapshot", token=operator).body

        def register(client: Host, service: str) -> None:
            server = [f"DISCOVERY_SERVER=https://{node.address}:{node.agent.http_port}"]
            credentials = [f"DISCOVERY_TOKEN_FILE={tmp_path / service}", f"DISCOVERY_CA_FILE={node.agent.home}/ca.pem"]
            options = ["--id", service, "--host", node.name, "--address", machine.address]
            check = ["--check-tcp", f"{node.address}:9000", "--check-interval", "1"]
            client.run(*server, *credentials, PROGRAM, "register", service, *options, *check)

        def is_registered(service: str) -> bool:
            return node.request("GET", f"/api/v1/{instance(service)}?consistency=strong").status == 200

        for service in ("repeated", "revoked"):
            (tmp_path / service).write_text(site.create_token(service, [f"register:default/{service}"]))
            register(machine, service)
        eventually(lambda: reports(node, "and 1 more"), 60, "both instances in `discovery status`")

        register(node, "repeated")  # the remedy
        [advice] = advice_on_proof(node)
        assert advice["kind"] == "advice"
        assert advice["node"] == node.name
        assert "revoked" in advice["what"]
        assert "more" not in advice["what"]
        assert "again from this host" in advice["remedy"]

        assert node.request("DELETE", "/api/v1/tokens/revoked", token=operator).status == 204
        assert node.request("PUT", "/api/v1/snapshot?force=true", backup, token=operator).status == 200

        eventually(lambda: is_registered("repeated"), 60, "the agent's correction")
        eventually(
            lambda: "cannot restore instance" in node.agent.log() or is_registered("revoked"), 60, "the decision"
        )
        assert not is_registered("revoked")


FULL_RECORD = "cannot restore all of them"
JOBS = "/api/v1/namespaces/default/services/job"


def register_jobs(agent: Host, count: int, token: str) -> None:
    for start in range(0, count, limits.REGISTRATIONS_PER_REQUEST_MAX):
        numbers = range(start, start + limits.REGISTRATIONS_PER_REQUEST_MAX)
        jobs = [{"namespace": "default", "service": "job", "id": f"j{n}", "body": {"ttl": 600}} for n in numbers]
        assert agent.request("POST", "/api/v1/registrations", {"instances": jobs}, token=token).json()["failed"] == 0


def wait_until_saved(host: Host, service: str) -> None:
    saved = host.agent.data / "host.json"
    eventually(lambda: f'"{service}"' in saved.read_text(), 60, f"{service} in the saved record")


def reports(node: Host, text: str) -> bool:
    return any(text in finding["what"] for finding in node.status()["findings"])


@pytest.mark.long
def test_edge_restores_a_service_that_its_full_record_left_out_once_it_is_registered_again(tmp_path: Path) -> None:
    with empty_site(tmp_path) as site:
        site.start(nodes=1, edges=1)
        node, edge = site["n1"], site["n4"]
        token = site.create_token("app", ["register:default"])
        eventually(lambda: edge.request("GET", "/v1/agent/services", token=token).status == 200, 60, "the new token")
        backup = node.request("GET", "/api/v1/snapshot", token=node.operator_token).body

        register_jobs(edge, limits.HOST_ENTRIES_MAX, token)
        assert edge.request("PUT", REGISTER, {"Name": "web"}, token=token).status == 200
        eventually(lambda: reports(node, FULL_RECORD), 60, "the full record in `discovery status`")
        edge.restart_agent()
        eventually(lambda: edge.call("GET", "/v1/health/service/web?consistent", token=token), 60, "the restarted edge")
        eventually(lambda: reports(node, FULL_RECORD), 60, "the full record after the restart")

        assert edge.request("DELETE", f"{JOBS}/instances/j0", token=token).status == 204
        eventually(lambda: not reports(node, FULL_RECORD), 60, "room in the record")
        eventually(lambda: reports(node, "cannot restore service 'web'"), 60, "the missing proof in `discovery status`")
        assert edge.request("PUT", REGISTER, {"Name": "web"}, token=token).status == 200
        eventually(lambda: not advice_on_proof(node), 60, "the advice to end")

        assert node.request("PUT", "/api/v1/snapshot?force=true", backup, token=node.operator_token).status == 200
        eventually(lambda: node.call("GET", "/v1/health/service/web?consistent"), 60, "the agent's correction")
        eventually(lambda: node.query("web.service.consul").addresses == [edge.address], 60, "the service in DNS")


@pytest.mark.long
def test_node_does_not_restore_a_service_of_a_revoked_token_that_its_full_record_dropped(tmp_path: Path) -> None:
    with empty_site(tmp_path) as site:
        site.start(nodes=1, edges=0)
        node = site["n1"]
        operator = node.operator_token
        token = site.create_token("app", ["register:default"])
        revoked = site.create_token("revoked", ["register:default"])
        backup = node.request("GET", "/api/v1/snapshot", token=operator).body
        assert node.request("PUT", REGISTER, {"Name": "web"}, token=token).status == 200
        register_jobs(node, 2 * limits.HOST_ENTRIES_MAX, token)
        assert node.request("PUT", REGISTER, {"Name": "junk"}, token=revoked).status == 200
        eventually(lambda: reports(node, FULL_RECORD), 60, "the full record in `discovery status`")
        jobs = [f"{JOBS}/instances/j{number}" for number in range(2 * limits.HOST_ENTRIES_MAX)]
        with ThreadPoolExecutor(16) as pool:
            statuses = pool.map(lambda job: node.request("DELETE", job, token=token).status, jobs)
            assert set(statuses) == {204}
        eventually(lambda: reports(node, "cannot restore service 'junk'"), 60, "the dropped token in the status")
        wait_until_saved(node, "junk")
        node.restart_agent()
        eventually(lambda: node.call("GET", "/v1/health/service/junk?consistent"), 60, "the restarted node")

        assert node.request("DELETE", "/api/v1/tokens/revoked", token=operator).status == 204
        assert node.request("PUT", "/api/v1/snapshot?force=true", backup, token=operator).status == 200

        eventually(lambda: node.call("GET", "/v1/health/service/web?consistent"), 60, "the agent's correction")
        eventually(
            lambda: reports(node, "no proof that its client may register it"), 60, "the refusal in `discovery status`"
        )
        assert node.call("GET", "/v1/health/service/junk?consistent") == []
