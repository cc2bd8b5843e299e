"""``discovery explain`` against a real node and edge. Only the test in a network namespace uses the system resolver."""

from __future__ import annotations

import json
import socket
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from discovery.cli.explain import collect, host
from discovery.cli.explain.command import explain as command
from harness.cluster.edges import running_edge
from harness.cluster.nodes import Node, eventually, free_port, running_cluster
from harness.containers.netns import SEARCH, container

ZONE = "svc.cluster.local"


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with running_cluster(tmp_path_factory.mktemp("cluster"), 1) as cluster:
        node = cluster.nodes[0]
        eventually(lambda: node.request("GET", "agents").json()["agents"], what="the node's agent")
        node.register("web", "web-0", "10.0.0.7", ports={"http": 80}, tags=["v1"], ttl=600)
        node.register("web", "Web:1", "10.0.0.8", status="draining", ttl=None)
        node.register("db", "db-0", "10.0.1.7", "prod", ttl=None)
        node.request(
            "PUT", "namespaces/default/services/alias", {"type": "external", "external_name": f"x.prod.{ZONE}"}
        )
        service = {"Name": "My_Shop", "ID": "s", "Check": {"TTL": "10m"}}
        node.request("PUT", "/v1/agent/service/register", service)
        node.request("PUT", "/v1/agent/check/update/service:s", {"Status": "critical", "Output": "disk\x1b[0m full"})
        node.request("POST", "/v1/query", {"Name": "canary", "Service": {"Service": "web", "Tags": ["v2"]}})
        yield node


@pytest.fixture(autouse=True)
def resolver_without_names(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    def fail(name: str) -> list[str]:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(host, "system_resolver", fail)
    monkeypatch.setattr(host, "RESOLV_CONF", tmp_path / "resolv.conf")


def explain(server: Node, *arguments: str) -> Any:
    """Run the command in both formats, check its exit code, and return the JSON."""
    line = [*arguments, "--server", server.url]
    text, result = (CliRunner().invoke(command, line + flags, catch_exceptions=False) for flags in ([], ["--json"]))
    document = json.loads(result.stdout)
    assert result.exit_code == (0 if document["resolves"] else 1)
    assert all(row.isprintable() for row in text.stdout.split("\n"))
    return document


def errors(document: Any) -> list[str]:
    return [finding["code"] for finding in document["findings"] if finding["severity"] == "error"]


@pytest.mark.parametrize(
    "name",
    [
        "web",
        "db.prod",
        "default/web/web-0",
        f"web-0.web.default.{ZONE}",
        "_http._tcp.web",
        "10.0.0.7",
        "v1.web.service.consul",
        "_web._tcp.service.dc1.consul",
        "n1.node.consul",
    ],
)
def test_name_resolves(node: Node, name: str) -> None:
    document = explain(node, name)
    assert (document["resolves"], errors(document)) == (True, [])


@pytest.mark.parametrize(
    ("name", "code", "phrase"),
    [
        ("wbe", "no_service", "Did you mean default/web?"),
        ("db", "no_service", "Did you mean prod/db?"),
        ("web.defualt", "no_service", "Did you mean default/web?"),
        (f"my_shop.default.{ZONE}", "ttl_check_expired", "disk"),
        ("my-shop", "no_service", "Did you mean default/my-shop-"),
        ("default/web/Web:1", "draining", "discovery undrain default/web/Web:1"),
        ("web-9.web.default", "no_instance", "web-0"),
        ("_https._tcp.web", "no_port", "_http._tcp"),
        ("alias", "external", f"discovery explain x.prod.{ZONE}"),
        ("My_Shop", "ttl_check_expired", "disk\x1b[0m full"),
        ("my_shop.service.consul", "ttl_check_expired", "disk\x1b[0m full"),
        ("v2.web.service.consul", "no_tag", "v1"),
        ("web.service.dc2.consul", "datacenter", "dc1"),
        ("n11.node.consul", "no_node", "n1.node.consul"),
        ("canary.query.consul", "no_tag", "v2"),
        ("canry.query.consul", "no_query", "canary.query.consul"),
        ("web.consul", "no_record", "SERVICE.service"),
        ("web.default.svc.cluster.test", "outside", f"web.default.{ZONE}"),
        ("x" * 70, "invalid_name", "63"),
    ],
)
def test_name_does_not_resolve(node: Node, name: str, code: str, phrase: str) -> None:
    document = explain(node, name)
    first = document["findings"][0]
    assert (document["resolves"], first["code"]) == (False, code)
    assert phrase in first["message"] + first["remedy"]


@pytest.mark.parametrize("name", ["", "a..b", "default/", "a\x1bb"])
def test_text_that_is_no_name_is_a_usage_error(node: Node, name: str) -> None:
    result = CliRunner().invoke(command, [name, "--server", node.url])
    assert (result.exit_code, "is not a name" in result.stderr) == (2, True)


def test_eviction_is_explained(node: Node) -> None:
    node.register("brief", "b", "10.0.2.7", ttl=2)
    eventually(lambda: errors(explain(node, "brief")) == ["all_removed"], what="the eviction")
    assert [(event["id"], event["kind"]) for event in explain(node, "brief")["removals"]] == [("b", "expired")]


def test_braked_instance_is_explained(node: Node) -> None:
    node.request("PUT", "namespaces/default/services/kept", {"min_healthy": 1})
    node.register("kept", "k", "10.0.2.8", ttl=2)
    eventually(lambda: explain(node, "kept")["instances"][0]["cause"] == "braked", what="the brake")
    assert explain(node, "kept")["resolves"] is True


def test_check_that_never_passed_has_an_output(node: Node) -> None:
    port = free_port()
    node.register("closed", "c", "127.0.0.1", status="not_ready", checks=[{"type": "tcp", "port": port, "interval": 1}])
    eventually(lambda: errors(explain(node, "closed")) == ["check_failing"], what="the first probe")
    assert f"tcp 127.0.0.1:{port}: " in explain(node, "closed")["verdict"]


def test_problems_beyond_the_first_page_are_listed(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(collect, "INSTANCES_MAX", 5)
    for number in range(30):
        node.register("big", f"i{number:02}", f"10.0.3.{number + 1}", ttl=None)
    node.register("big", "last", "10.0.3.99", status="maintenance", ttl=None)
    listed = explain(node, "big")["instances"]
    assert (len(listed), listed[0]["id"], listed[0]["cause"]) == (20, "last", "maintenance")


def test_server_without_the_checks_route_gives_consul_outputs(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    path = collect._service_path
    monkeypatch.setattr(collect, "_service_path", lambda *parts: path(*parts).replace("/checks", "/absent"))
    assert "disk\x1b[0m full" in explain(node, "my_shop.service.consul")["verdict"]


def test_limited_token_gets_the_instances_and_the_missing_rule(tmp_path: Path) -> None:
    with running_cluster(tmp_path, 1, options=("--http-anonymous", "none")) as cluster:
        closed = cluster.nodes[0]
        operator = {"Authorization": f"Bearer {(closed.data / 'operator-token').read_text().strip()}"}
        closed.request("PUT", "namespaces/default/services/web/instances/a", {"address": "10.0.0.7"}, headers=operator)

        def create() -> str:
            body = {"name": "web", "allow": ["read:default/web"]}
            return closed.request("POST", "tokens", body, headers=operator).json().get("token")

        (tmp_path / "token").write_text(eventually(create, what="a token"))
        flag = f"--token-file={tmp_path / 'token'}"
        assert explain(closed, "web")["resolves"] is None
        assert "permission" in [finding["code"] for finding in explain(closed, "db.prod")["findings"]]
        assert explain(closed, "web", flag)["resolves"] is True
        document = explain(closed, "web.service.consul", flag)
        assert (document["resolves"], len(document["instances"])) == (None, 1)
        assert "the rule read." in document["findings"][0]["remedy"]
        assert [finding["code"] for finding in explain(closed, "db", flag, "--skip-resolver")["findings"]] == [
            "permission"
        ] * 2


def test_edge_gives_the_same_explanation(node: Node, tmp_path: Path) -> None:
    with running_edge(tmp_path, [node.url]) as edge:
        eventually(lambda: explain(edge, "web")["resolves"], what="the edge's copy")
        assert explain(edge, "My_Shop")["instances"] == explain(node, "My_Shop")["instances"] != []


@pytest.mark.system
def test_system_resolver_is_compared_with_the_cluster(tmp_path: Path) -> None:
    def findings(resolv_conf: str) -> list[str]:
        (namespace.etc / "resolv.conf").write_text(resolv_conf)
        result = namespace.run(sys.executable, "-P", "-m", "discovery", "explain", "web", "--json")
        assert result.returncode == 0, result.stderr
        return [finding["code"] for finding in json.loads(result.stdout)["findings"]]

    with container(tmp_path) as namespace:
        namespace.register("web", "a", address="10.1.2.3")
        eventually(lambda: namespace.addresses("discovery.system"), what="the node's own registration")
        assert findings(f"nameserver 127.0.0.53\nsearch {SEARCH}\n") == ["resolver_ok"]
        assert findings("nameserver 127.0.0.53\n") == ["search_domain", "resolver_ok"]
        assert findings(f"nameserver 127.0.0.9\nsearch {SEARCH}\n") == ["resolver_elsewhere"]
