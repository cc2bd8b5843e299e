"""The basic client commands at a node and at an edge."""

from __future__ import annotations

import json
from typing import Any

from harness.cluster.cli import run_cli
from harness.cluster.nodes import Node, free_port
from harness.cluster.secured import SecuredCluster


def discovery(agent: Node, *arguments: str, code: int = 0) -> str:
    """Run a command against the agent. Return stdout on success, otherwise stderr."""
    result = run_cli(*arguments, code=code, env={"DISCOVERY_SERVER": agent.url})
    return result.stdout if code == 0 else result.stderr


def as_json(agent: Node, *arguments: str) -> Any:
    return json.loads(discovery(agent, *arguments, "--json"))


def test_instance_lifecycle_from_register_to_deregister(agent: Node) -> None:
    instance = as_json(agent, "register", "web", "-a", "10.0.0.7", "-p", "http=8080", "--id", "web-0", "--ttl", "60")
    assert instance["lease"]["ttl"] == 60
    lease = instance["lease"]["id"]
    assert "default/web/web-0" in discovery(agent, "instances", "web")
    assert "web" in discovery(agent, "services")
    assert discovery(agent, "resolve", "web.default.svc.cluster.local").endswith(" IN A 10.0.0.7\n")
    assert "8080 web-0.web" in discovery(agent, "resolve", "_http._tcp.web.default.svc.cluster.local", "SRV")
    assert discovery(agent, "heartbeat", "web", "web-0", "--lease", lease) == "renewed for 60 s\n"
    assert "held" in discovery(agent, "deregister", "web", "web-0", "--lease", "1" * 16, code=1).lower()
    assert discovery(agent, "deregister", "web", "web-0", "--lease", lease, "--visible", "cluster") == ""
    assert "NXDOMAIN" in discovery(agent, "resolve", "web.default.svc.cluster.local", code=1)
    kinds = [event["kind"] for event in as_json(agent, "events", "--service", "web")["events"]]
    assert kinds[-2:] == ["registered", "deregistered"]
    assert "deregistered" in discovery(agent, "events", "--service", "web")


def test_errors_name_the_invalid_field_and_the_remedy(agent: Node) -> None:
    stderr = discovery(agent, "register", "web", "-a", "10.0.0.7", "--weight", "70000", code=1)
    assert "weight: must be 0..65535 (got 70000)" in stderr
    assert stderr.count("must be 0..65535") == 1
    assert "register again" in discovery(agent, "heartbeat", "web", "nobody", code=1)


def test_kv_lifecycle_from_put_to_delete(agent: Node) -> None:
    discovery(agent, "kv", "put", "config/a", "1", "--if-revision", "0")
    discovery(agent, "kv", "put", "config//ü +%", "2")
    assert discovery(agent, "kv", "get", "config/a", "--strong") == "1"
    assert as_json(agent, "kv", "get", "config/a")["value_base64"] == "MQ=="
    assert [item["key"] for item in as_json(agent, "kv", "list", "config/")["items"]] == ["config//ü +%", "config/a"]
    assert "config/a" in discovery(agent, "kv", "list", "config/a", "--strong")
    assert "412" in discovery(agent, "kv", "put", "config/a", "3", "--if-revision", "0", code=1)
    assert as_json(agent, "kv", "delete", "config/", "--prefix")["deleted"] == 2
    assert "404" in discovery(agent, "kv", "get", "config/a", code=1)


def test_client_fails_over_when_a_server_is_down(node: Node, secured: SecuredCluster) -> None:
    token = "--token-file", str(secured.token_file)  # the profile's token goes only to its own servers
    dead_server = f"http://127.0.0.1:{free_port()}"
    assert discovery(node, "leader", "--server", dead_server, "--server", node.url, *token)
    assert "Connection refused" in discovery(node, "leader", "--server", dead_server, code=1)
