"""The basic client commands against a real node."""

from __future__ import annotations

import json
from typing import Any

from harness.cluster.cli import run_cli
from harness.cluster.nodes import Node, free_port


def discovery(node: Node, *arguments: str, code: int = 0) -> str:
    """Run a command against the node. Return stdout on success, otherwise stderr."""
    result = run_cli(*arguments, code=code, env={"DISCOVERY_SERVER": node.url})
    return result.stdout if code == 0 else result.stderr


def as_json(node: Node, *arguments: str) -> Any:
    return json.loads(discovery(node, *arguments, "--json"))


def test_instance_lifecycle_from_register_to_deregister(node: Node) -> None:
    instance = as_json(node, "register", "web", "-a", "10.0.0.7", "-p", "http=8080", "--id", "web-0", "--ttl", "60")
    assert instance["lease"]["ttl"] == 60
    lease = instance["lease"]["id"]
    assert "default/web/web-0" in discovery(node, "instances", "web")
    assert "web" in discovery(node, "services")
    assert discovery(node, "resolve", "web.default.svc.cluster.local").endswith(" IN A 10.0.0.7\n")
    assert "8080 web-0.web" in discovery(node, "resolve", "_http._tcp.web.default.svc.cluster.local", "SRV")
    assert discovery(node, "heartbeat", "web", "web-0", "--lease", lease) == "renewed for 60 s\n"
    assert "held" in discovery(node, "deregister", "web", "web-0", "--lease", "1" * 16, code=1).lower()
    assert discovery(node, "deregister", "web", "web-0", "--lease", lease, "--visible", "cluster") == ""
    assert "NXDOMAIN" in discovery(node, "resolve", "web.default.svc.cluster.local", code=1)
    kinds = [event["kind"] for event in as_json(node, "events", "--service", "web")["events"]]
    assert kinds == ["registered", "deregistered"]
    assert "deregistered" in discovery(node, "events", "--service", "web")


def test_errors_name_the_invalid_field_and_the_remedy(node: Node) -> None:
    stderr = discovery(node, "register", "web", "-a", "10.0.0.7", "--weight", "70000", code=1)
    assert "weight: must be 0..65535 (got 70000)" in stderr
    assert stderr.count("must be 0..65535") == 1
    assert "register again" in discovery(node, "heartbeat", "web", "nobody", code=1)


def test_kv_lifecycle_from_put_to_delete(node: Node) -> None:
    discovery(node, "kv", "put", "config/a", "1", "--if-revision", "0")
    discovery(node, "kv", "put", "config//ü +%", "2")
    assert discovery(node, "kv", "get", "config/a", "--strong") == "1"
    assert as_json(node, "kv", "get", "config/a")["value_base64"] == "MQ=="
    assert [item["key"] for item in as_json(node, "kv", "list", "config/")["items"]] == ["config//ü +%", "config/a"]
    assert "config/a" in discovery(node, "kv", "list", "config/a", "--strong")
    assert "412" in discovery(node, "kv", "put", "config/a", "3", "--if-revision", "0", code=1)
    assert as_json(node, "kv", "delete", "config/", "--prefix")["deleted"] == 2
    assert "404" in discovery(node, "kv", "get", "config/a", code=1)


def test_client_fails_over_when_a_server_is_down(node: Node) -> None:
    dead_server = f"http://127.0.0.1:{free_port()}"
    assert discovery(node, "leader", "--server", dead_server, "--server", node.url)
    assert "Connection refused" in discovery(node, "leader", "--server", dead_server, code=1)
