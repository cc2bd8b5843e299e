"""Service files and script checks on real nodes and edges."""

import contextlib
import json
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from harness.cluster.cli import run_cli
from harness.cluster.edges import Edge, running_edge
from harness.cluster.link import Link
from harness.cluster.nodes import Node, running_cluster
from harness.cluster.processes import ahead_of_other_tests
from harness.cluster.requirements import PROGRAM
from harness.cluster.secured import secured_cluster
from harness.waiting import eventually

DISCOVERY = str(PROGRAM)


@pytest.fixture
def files(tmp_path: Path) -> Path:
    (tmp_path / "files").mkdir()
    return tmp_path / "files"


@pytest.fixture(params=[pytest.param("node", marks=pytest.mark.long), "edge"])
def agent(request: pytest.FixtureRequest, tmp_path: Path, files: Path) -> Iterator[Node]:
    options = ["--services-dir", str(files), "--checks-scripts"]
    with secured_cluster(tmp_path, options=options if request.param == "node" else []) as cluster:
        yield cluster.node if request.param == "node" else cluster.join(options=options)


@pytest.fixture
def token(agent: Node) -> dict[str, str]:
    """Return the field that a definition needs on an edge. On a node, it needs none."""
    return {"token": agent.create_token("files", "register:default")} if isinstance(agent, Edge) else {}


def write(path: Path, **content: Any) -> None:
    path.write_text(json.dumps(content))


def put(agent: Node, path: str, body: object = None, **options: Any) -> None:
    response = agent.request("PUT", path, body, **options)
    assert response.status == 200, response.body


def listed(agent: Node, kind: str, **options: Any) -> dict[str, Any]:
    return dict(agent.request("GET", f"/v1/agent/{kind}", **options).json())


def test_files_are_applied_and_entries_of_clients_are_left_alone(
    agent: Node, files: Path, token: dict[str, str]
) -> None:
    field = "".join(f'{name} = "{value}"\n' for name, value in token.items())
    web = f'name = "web", port = 80\n {field} check {{ id = "a/1", ttl = "1h" }}'
    (files / "web.hcl").write_text(f"service {{ {web} }}\nui = true")
    services = [{"name": "db", **token}, {"name": "old", **token}]
    write(files / "db.json", services=services, check={"name": "disk", "ttl": "1h", **token})
    agent.process.send_signal(signal.SIGHUP)  # type: ignore[union-attr]
    eventually(lambda: set(listed(agent, "checks")) == {"a/1", "disk"})
    assert "ignoring keys in the service files" in agent.log()
    put(agent, "/v1/agent/service/register", {"Name": "http"})
    put(agent, "/v1/agent/check/register", {"Name": "added", "ServiceID": "web", "TTL": "1h"})
    backup = agent.request("GET", "/v1/snapshot").body

    put(agent, "/v1/agent/service/deregister/db")
    eventually(lambda: "db" in listed(agent, "services"), what="the restored service")

    (files / "web.hcl").unlink()
    (files / "web.json").write_text('{\n"service": }')
    response = agent.request("PUT", "/v1/agent/reload")
    assert response.status >= 400
    assert b"web.json: line 2" in response.body
    assert set(listed(agent, "services")) == {"web", "db", "old", "http"}

    write(files / "web.json", service={"name": "web", "port": 81, **token})
    put(agent, "/v1/agent/reload")
    assert set(listed(agent, "checks")) == {"added", "disk"}
    assert listed(agent, "services")["web"]["Port"] == 81

    agent.terminate()
    write(files / "db.json", service={"name": "new", **token})
    agent.start().wait_ready()

    def is_applied() -> bool:
        services, checks = listed(agent, "services"), listed(agent, "checks")
        return (set(services), set(checks)) == ({"web", "new", "http"}, {"added"}) and services["web"]["Port"] == 81

    eventually(is_applied, what="the files after a restart")
    history = agent.request("GET", "/v1/agent/services").headers["x-registry-history"]
    put(agent, "/v1/snapshot", backup)
    eventually(lambda: agent.request("GET", "/v1/agent/services").headers["x-registry-history"] != history)
    eventually(is_applied, what="the files after a restore")

    assert agent.query("new.default").addresses
    agent.terminate()
    agent.options = []
    agent.start().wait_ready()
    eventually(lambda: set(listed(agent, "services")) == {"http"}, what="the removal of the directory's services")
    eventually(lambda: not agent.query("new.default").addresses)


def test_only_the_command_in_the_file_runs(agent: Node, files: Path, tmp_path: Path, token: dict[str, str]) -> None:
    code, runs, forbidden = tmp_path / "code", tmp_path / "runs", tmp_path / "forbidden"
    code.write_text("0")
    command = f"echo >>{runs}; yes secret | tr a-z A-Z | head -c 9000; exit $(cat {code})"
    check = {"id": "c", "args": ["sh", "-c", command], "interval": "1s"}
    write(files / "web.json", service={"name": "web", "check": check, **token})
    put(agent, "/v1/agent/reload")
    eventually(lambda: listed(agent, "checks")["c"]["Status"] == "passing")
    assert len(listed(agent, "checks")["c"]["Output"]) == 4096
    assert b"secret" not in agent.request("GET", "/v1/health/service/web").body

    for args in (["touch", str(forbidden)], ["<hidden>"]):
        replacement = {"Name": "c", "ServiceID": "web", "Args": args, "Interval": "1s", "Status": "passing"}
        for name in ("c", "other"):
            body = {**replacement, "Name": name}
            put(agent, "/v1/agent/check/register", body, headers={"X-Registry-Client": "0.0.0.0 host"})
        assert listed(agent, "checks")["other"]["Status"] == "critical"
    code.write_text("1")
    eventually(lambda: listed(agent, "checks")["c"]["Status"] == "warning")

    def modify_index() -> int:
        checks = agent.request("GET", "/v1/health/checks/web").json()
        return next(int(check["ModifyIndex"]) for check in checks if check["CheckID"] == "c")

    index, count = modify_index(), len(runs.read_text())
    with ahead_of_other_tests():
        agent.terminate()
        agent.restart()
    eventually(lambda: len(runs.read_text()) > count + 2)
    assert modify_index() == index, "the restart changed the check"
    assert "never run" in listed(agent, "checks")["other"]["Output"]
    assert not forbidden.exists()


@pytest.mark.long
def test_disabled_scripts_do_not_run(tmp_path: Path, files: Path) -> None:
    options = ["--services-dir", str(files)]
    with (
        running_cluster(tmp_path, 1, options=options) as cluster,
        running_edge(tmp_path, cluster.urls, options=options) as edge,
    ):
        node = cluster.leader()
        check = {"id": "c", "args": ["touch", str(tmp_path / "ran")], "interval": "1s", "status": "passing"}
        write(files / "web.json", service={"name": "web", "check": check})
        put(node, "/v1/agent/reload")
        put(edge, "/v1/agent/reload")
        eventually(lambda: "--checks-scripts" in listed(edge, "checks").get("c", {}).get("Output", ""))
        assert listed(edge, "checks")["c"]["Status"] == "critical"
        assert list(listed(node, "services")) == ["web"]
        assert not (tmp_path / "ran").exists()


def test_definition_uses_its_token_or_else_the_agents(tmp_path: Path, files: Path) -> None:
    options = ["--services-dir", str(files)]
    with running_cluster(tmp_path, 1, options=[*options, "--http-anonymous", "read"]) as cluster:
        node = cluster.leader()

        (tmp_path / "token").write_text(
            node.create_token("edge", "read", "register:system/agents", "register:default/own")
        )
        token = node.create_token("web", "register:default/web")
        services = [{"name": "db", "token": token}, {"name": "web", "token": token}, {"name": "own"}, {"name": "any"}]
        write(files / "a.json", services=services)
        assert b"service 'db'" in node.request("PUT", "/v1/agent/reload", headers=node.operator).body
        assert set(listed(node, "services")) == {"web", "own", "any"}
        with running_edge(tmp_path, cluster.urls, options=[*options, "--token-file", str(tmp_path / "token")]) as edge:
            eventually(lambda: all(f"cannot register service '{name}'" in edge.log() for name in ("db", "any")))
            eventually(lambda: set(listed(edge, "services")) >= {"web", "own"})
            assert set(listed(edge, "services")) == {"web", "own"}
            (files / "a.json").unlink()
            edge.process.send_signal(signal.SIGHUP)  # type: ignore[union-attr]
            eventually(lambda: not listed(edge, "services"))
            assert token not in edge.log() + node.log()


@pytest.mark.long
def test_joined_edge_reports_a_definition_without_a_token(tmp_path: Path, files: Path) -> None:
    write(files / "web.json", service={"name": "web"})
    with secured_cluster(tmp_path) as cluster:
        edge = cluster.join(options=["--services-dir", str(files)])
        eventually(lambda: "give the definition a `token`" in run_cli("status", code=None).stdout)
        write(files / "web.json", service={"name": "web", "token": edge.create_token("web", "register:default/web")})
        put(edge, "/v1/agent/reload")
        eventually(lambda: run_cli("status", code=None).exit_code == 0)
        assert list(listed(edge, "services")) == ["web"]


def test_registration_waits_for_a_quorum(tmp_path: Path, files: Path) -> None:
    with running_cluster(tmp_path, 2, options=["--services-dir", str(files)]) as cluster:
        first, second = cluster
        second.kill()
        eventually(lambda: first.request("GET", "/v1/status/leader").body.strip() == b'""')
        write(files / "web.json", service={"name": "web"})
        first.process.send_signal(signal.SIGHUP)  # type: ignore[union-attr]
        eventually(lambda: "read 1 definitions" in first.log())
        second.start().wait_ready()
        eventually(lambda: len(first.request("GET", "/v1/catalog/service/web?stale").json()) == 2)


@pytest.mark.long
def test_cut_off_edge_stops_serving_what_its_files_have_removed_or_moved(tmp_path: Path, files: Path) -> None:
    def define(**addresses: str) -> None:
        write(files / "a.json", services=[{"name": name, "address": at, "port": 80} for name, at in addresses.items()])

    def served() -> list[str]:
        return [at for name in ("kept", "moved", "gone") for at in edge.query(f"{name}.default").answers]

    define(kept="10.0.0.1", moved="10.0.0.2", gone="10.0.0.3")
    with (
        running_cluster(tmp_path, 1) as cluster,
        contextlib.closing(Link(cluster.leader().http_port)) as link,
        running_edge(tmp_path, [link.url], options=["--services-dir", str(files)]) as edge,
    ):
        eventually(lambda: served() == ["10.0.0.1", "10.0.0.2", "10.0.0.3"])
        link.cut()
        define(kept="10.0.0.1", moved="10.0.0.4")
        eventually(lambda: served() == ["10.0.0.1"], 40, what="the changed files during the cut")
        own = {"name": "moved", "address": "127.0.0.1", "port": edge.http_port}
        write(files / "a.json", service=own | {"check": {"tcp": f"127.0.0.1:{edge.http_port}", "interval": "1s"}})
        eventually(lambda: served() == ["127.0.0.1"], 40, what="a checked service of this host during the cut")
        define(kept="10.0.0.1", moved="10.0.0.4")
        link.heal()
        link.disconnect()
        eventually(lambda: served() == ["10.0.0.1", "10.0.0.4"], 40, what="the new address")


def test_check_config_validates_the_directory(files: Path) -> None:
    write(files / "a.json", server=True, check={"name": "c", "args": ["true"], "interval": "1s"})
    write(files / "b.json", service={"name": "web", "prot": 80})
    command = [DISCOVERY, "check-config", "--json", "--services-dir", str(files)]
    result = subprocess.run(command, capture_output=True, check=False, cwd=files, env={})  # variables add notes
    report = json.loads(result.stdout)
    assert result.returncode == 2
    assert report["faults"] == [f'{files}/b.json: line 1: service \'web\': unknown field "prot": did you mean "Port"?']
    assert ["server" in report["notes"][0], "--checks-scripts" in report["notes"][1]] == [True, True]
