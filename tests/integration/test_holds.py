"""The commands for holds, on a cluster from ``init`` and ``join`` with an edge."""

import json
from pathlib import Path

import pytest

from harness.cluster.cli import run_cli
from harness.cluster.nodes import Node
from harness.cluster.secured import secured_cluster
from harness.waiting import eventually

pytestmark = pytest.mark.long


def statuses(host: Node) -> dict[str, str]:
    instances = host.request("GET", "namespaces/default/services/web/instances?consistency=strong").json()["instances"]
    return {each["id"]: each["status"] for each in instances}


def resolved(host: Node) -> list[str]:
    return sorted(host.query("web.default").addresses)


def agent_status(node: Node, name: str) -> str | None:
    return {each["name"]: each["status"] for each in node.request("GET", "agents").json()["agents"]}.get(name)


def test_maintenance_lasts_through_a_reboot_and_a_restore(tmp_path: Path) -> None:
    with secured_cluster(tmp_path) as secured:
        node, edge = secured.node, secured.edge
        on_edge = secured.environment(edge)
        eventually(lambda: agent_status(node, "e1") == "alive")
        edge.register("web", "a", "127.0.3.1", ttl=5)
        edge.register("web", "b", "127.0.3.2", ttl=600)
        eventually(lambda: resolved(edge) == ["127.0.3.1", "127.0.3.2"])
        run_cli("maintenance", "on", "web", "b")
        run_cli("deregister", "web", "b")
        started = run_cli("maintenance", "on", "--host", "e1", env=on_edge)
        assert "no ready instance is left in default/web" in started.stderr

        edge.kill()
        eventually(lambda: agent_status(node, "e1") == "failed", 60)
        report = run_cli("status").stdout
        assert "host e1" in report
        assert "default/web/b (not registered)" in report
        assert "failed hosts" not in report
        eventually(lambda: node.request("GET", "namespaces/default/services/web/instances/a").status == 404)
        report = run_cli("status").stdout
        assert "default/web is away with the host e1" in report
        assert "healthy" not in report
        verdict, *_ = run_cli("explain", "web", "--skip-resolver", code=1).stdout.splitlines()
        assert "is away with the host e1" in verdict

        run_cli("snapshot", "save", str(tmp_path / "backup"))
        run_cli("maintenance", "off", "--host", "e1")
        run_cli("snapshot", "restore", str(tmp_path / "backup"), "--force")
        node.kill()
        node.restart()
        edge.start().wait_ready()
        eventually(lambda: agent_status(node, "e1") == "alive", 60)
        edge.register("web", "a", "127.0.3.1", ttl=600, status="ready")
        edge.register("web", "c", "127.0.3.3", ttl=600)
        assert statuses(edge) == {"a": "maintenance", "c": "maintenance"}
        assert resolved(edge) == []
        assert "maintenance off --host e1" in run_cli("maintenance", "off", "web", "a").stdout

        run_cli("drain", "web", "c")
        run_cli("drain", "--host", "e1")
        run_cli("maintenance", "off", "--host", "e1", env=on_edge)
        run_cli("undrain", "--host", "e1", env=on_edge)
        assert statuses(node) == {"a": "ready", "c": "draining"}
        eventually(lambda: resolved(edge) == ["127.0.3.1"])

        assert "its hold has ended" in run_cli("maintenance", "off", "web", "b").stdout
        run_cli("undrain", "web", "--all")
        assert json.loads(run_cli("status", "--json").stdout)["holds"]["instances"] == []
