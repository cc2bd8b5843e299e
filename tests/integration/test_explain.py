"""``discovery explain`` against a real node and edge. Only the test in a network namespace uses the system resolver."""

import json
import re
import socket
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from discovery.cli.explain import collect
from discovery.cli.services import catalog
from discovery.cli.services.explain import explain as command
from harness.cluster.nodes import Node, free_port, running_node
from harness.cluster.secured import SecuredCluster, secured_cluster
from harness.containers.netns import SEARCH, container
from harness.waiting import eventually

ZONE = "svc.cluster.local"


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecuredCluster]:
    """Run a node with static records, and with services in the states that the command explains."""
    folder = tmp_path_factory.mktemp("explain")
    hosts, zone = folder / "hosts", folder / "zone"
    hosts.write_text("10.9.0.1 printer.corp.internal\n10.9.0.2 nas.example web\n")
    zone.write_text('$ORIGIN corp.internal.\nnote 60 TXT "hello"\n')
    options = [
        "--locality=eu/a",
        "--dns-extra-zone=corp.internal",
        f"--dns-hosts-file={hosts}",
        f"--dns-zone-file={zone}",
    ]
    with secured_cluster(folder, options=options) as cluster:
        node = cluster.node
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
        register_store(node)
        yield cluster


@pytest.fixture(scope="module")
def server(secured: SecuredCluster) -> Node:
    return secured.node


def register_store(node: Node) -> None:
    """Register a service in which each rule leaves out one instance, and a service with only an alias."""
    members = {
        "near": ("eu/a", ["v1", "EU"], 0),
        "far": ("eu/b", ["v1", "EU"], 0),
        "canary": ("us/a", ["v2", "1.2"], 0),
        "spare": ("eu/a", ["v1"], 1),
        "old": ("eu/a", ["v0"], 0),
    }
    for number, (id, (locality, tags, priority)) in enumerate(members.items(), 1):
        fields = {"host": f"h{number}", "locality": locality, "tags": tags, "priority": priority, "ttl": None}
        assert node.register("store", id, f"10.0.5.{number}", ports={"http": 80}, **fields).status == 201
    policy = {"prefer": ["zone"], "use_priority": True, "split": {"v1": 90, "v2": 10}}
    aliases = ["store.corp.internal", "*.store.cluster.local"]
    assert node.request("PUT", "namespaces/default/services/store", policy | {"aliases": aliases}).status == 201
    node.request("POST", "/v1/query", {"Name": "stock", "Service": {"Service": "store"}})
    assert node.request("PUT", "namespaces/prod/services/idle", {"aliases": ["idle.corp.internal"]}).status == 201


@pytest.fixture(autouse=True)
def resolver_without_names(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    def fail(name: str) -> list[str]:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(collect, "system_resolver", fail)
    monkeypatch.setattr(collect, "RESOLV_CONF", tmp_path / "resolv.conf")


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
        "v1._tag.web",
        f"_http._tcp.v1._tag.web.default.{ZONE}",
    ],
)
def test_name_resolves(server: Node, name: str) -> None:
    document = explain(server, name)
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
        ("v1.v9._tag.store", "no_tag", "matches the tag v9."),
        ("v2.eu._tag.store", "no_tag", "all of the tags v2, eu."),
        ("_dns._udp.v1._tag.store", "no_port", "_http._tcp"),
        ("_dns._udp.store.corp.internal", "no_port", "_http._tcp"),
        ("idle.corp.internal", "no_service", "prod/idle has settings, but no instances"),
        ("nothing.corp.internal", "no_record", "Names in corp.internal are aliases or static records"),
        ("a.service.corp.internal", "no_record", "Names in corp.internal"),
        ("_tag.store", "no_record", "TAG._tag.SERVICE"),
        ("x" * 70, "invalid_name", "63"),
    ],
)
def test_name_does_not_resolve(server: Node, name: str, code: str, phrase: str) -> None:
    document = explain(server, name)
    first = document["findings"][0]
    assert (document["resolves"], first["code"]) == (False, code)
    assert phrase in first["message"] + first["remedy"]


@pytest.mark.parametrize("name", ["", "a..b", "default/", "a\x1bb"])
def test_text_that_is_no_name_is_a_usage_error(server: Node, name: str) -> None:
    result = CliRunner().invoke(command, [name, "--server", server.url])
    assert (result.exit_code, "is not a name" in result.stderr) == (2, True)


def selected(document: Any) -> dict[str, float]:
    return {each["id"]: each["percent"] for each in document["selection"]["instances"] if each["selected"]}


def test_policy_names_the_rule_for_each_instance(server: Node) -> None:
    document = explain(server, "store", "--skip-resolver")
    assert (document["resolves"], document["findings"]) == (True, [])
    assert document["selection"]["position"] == {"host": "n1", "locality": "eu/a"}
    assert {each["id"]: (each["in_dns"], each["cause"]) for each in document["instances"]} == {
        "near": (True, ""),
        "canary": (True, ""),
        "far": (False, "farther_tier"),
        "spare": (False, "standby"),
        "old": (False, "no_share"),
    }
    text = CliRunner().invoke(command, ["store", "--server", server.url]).stdout
    assert "Selection for a client on n1 in eu/a:\n  priority: " in text
    assert re.search(r"near .* h1 +eu/a +yes, 90% as v1 ", text)
    assert re.search(r"far .* h2 +eu/b +no, farther tier .*\n +is outside the client's zone eu/a", text)


@pytest.mark.parametrize(
    ("name", "expected", "notes"),
    [
        ("store", {"near": 90, "canary": 10}, []),
        ("eu._tag.store", {"near": 100}, []),
        ("1.2._tag.store", {"canary": 100}, []),
        ("v0._tag.store", {"old": 100}, []),
        ("_http._tcp.v2._tag.store", {"canary": 100}, []),
        ("store.service.consul", {"near": 90, "canary": 10}, []),
        ("v1.store.service.consul", {"near": 100}, []),
        ("store.corp.internal", {"near": 90, "canary": 10}, ["alias"]),
        ("a.b.store.cluster.local", {"near": 90, "canary": 10}, ["alias"]),
        ("_http._tcp.store.corp.internal", {"near": 90, "canary": 10}, ["alias"]),
    ],
)
def test_selection_contains_the_dns_answer(server: Node, name: str, expected: dict[str, int], notes: list[str]) -> None:
    document = explain(server, name, "--skip-resolver")
    assert (selected(document), [finding["code"] for finding in document["findings"]]) == (expected, notes)
    chosen = [each for each in document["instances"] if each["id"] in expected]
    data = {text for each in chosen for text in (each["addresses"][0], f"{each['name']}.")}
    assert document["answers"]
    assert {record["data"].split()[-1] for record in document["answers"]} <= data


@pytest.mark.parametrize("name", ["spare.store.default", "stock.query.consul"])
def test_policy_does_not_apply_to_an_instance_or_a_prepared_query(server: Node, name: str) -> None:
    document = explain(server, name, "--skip-resolver")
    assert (document["selection"], document["findings"][0]["code"]) == (None, "policy")
    assert sum(each["in_dns"] for each in document["instances"]) == len(document["answers"]) > 0


def test_policy_is_explained_for_another_position(server: Node) -> None:
    document = explain(server, "store", "--from-locality", "EU/b")
    assert (selected(document), document["resolver"]) == ({"far": 90, "canary": 10}, None)
    assert "selects far, canary for a client in eu/b" in document["verdict"]
    assert explain(server, "store", "--from-host", "n1")["selection"]["position"] == {"host": "n1", "locality": "eu/a"}
    codes = [finding["code"] for finding in explain(server, "store", "--from-host", "n9")["findings"]]
    assert (codes[0], "agent_locality" in codes) == ("no_agent", False)
    result = CliRunner().invoke(command, ["store", "--from-locality", "eu/a/1", "--server", server.url])
    assert (result.exit_code, "REGION" in result.stderr) == (2, True)


@pytest.mark.parametrize("name", ["printer.corp.internal", "note.corp.internal", "nas.example", "10.9.0.1"])
def test_static_record_is_explained(server: Node, name: str) -> None:
    document = explain(server, name, "--skip-resolver")
    assert (document["resolves"], document["kind"], document["findings"][0]["code"]) == (True, "static", "static")


def test_service_takes_precedence_over_a_static_record_of_its_short_name(server: Node) -> None:
    document = explain(server, "web")
    assert (document["name"], document["source"], document["selection"]) == (f"web.default.{ZONE}", None, None)


@pytest.mark.parametrize(
    "name", ["v2._tag.store", "v2._tag.store.default", "store.corp.internal", "a.store.cluster.local"]
)
def test_resolve_accepts_tag_names_and_aliases(server: Node, name: str) -> None:
    result = CliRunner().invoke(catalog.resolve, [name, "--server", server.url])
    assert (result.exit_code, result.stdout.split()[-1] in ("10.0.5.1", "10.0.5.3")) == (0, True)


def test_instance_list_has_hosts_and_localities(server: Node) -> None:
    lines = CliRunner().invoke(catalog.instances, ["store", "--server", server.url]).stdout.splitlines()
    assert [line.split()[6:9] for line in lines[:2]] == [["HOST", "LOCALITY", "TAGS"], ["h3", "us/a", "v2,1.2"]]


def test_selected_instance_beyond_the_first_page_is_listed(server: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(collect, "INSTANCES_MAX", 5)
    for number in range(30):
        server.register("wide", f"i{number:02}", f"10.0.6.{number + 1}", ttl=None, priority=int(number < 29))
    server.request("PUT", "namespaces/default/services/wide", {"use_priority": True})
    document = explain(server, "wide")
    assert (selected(document), len(document["instances"])) == ({"i29": 100}, 20)


def test_eviction_is_explained(server: Node) -> None:
    server.register("brief", "b", "10.0.2.7", ttl=1)
    eventually(lambda: errors(explain(server, "brief")) == ["all_removed"], what="the eviction")
    assert "If a sync mirrored it" in str(explain(server, "brief"))
    assert [(event["id"], event["kind"]) for event in explain(server, "brief")["removals"]] == [("b", "expired")]


def test_braked_instance_is_explained(server: Node) -> None:
    server.request("PUT", "namespaces/default/services/kept", {"min_healthy": 1})
    server.register("kept", "k", "10.0.2.8", ttl=1)
    eventually(lambda: explain(server, "kept")["instances"][0]["cause"] == "braked", what="the brake")
    assert explain(server, "kept")["resolves"] is True


def test_check_that_never_passed_has_an_output(server: Node) -> None:
    port = free_port()
    server.register(
        "closed", "c", "127.0.0.1", status="not_ready", checks=[{"type": "tcp", "port": port, "interval": 1}]
    )
    eventually(lambda: errors(explain(server, "closed")) == ["check_failing"], what="the first probe")
    assert f"tcp 127.0.0.1:{port}: " in explain(server, "closed")["verdict"]


def test_problems_beyond_the_first_page_are_listed(server: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(collect, "INSTANCES_MAX", 5)
    for number in range(30):
        server.register("big", f"i{number:02}", f"10.0.3.{number + 1}", ttl=None)
    server.register("big", "last", "10.0.3.99", status="maintenance", ttl=None)
    listed = explain(server, "big")["instances"]
    assert (len(listed), listed[0]["id"], listed[0]["cause"]) == (20, "last", "maintenance")


def test_limited_token_gets_the_instances_and_the_missing_rule(tmp_path: Path) -> None:
    with running_node(tmp_path, options=("--http-anonymous", "none")) as closed:
        operator = closed.operator
        closed.request("PUT", "namespaces/default/services/web/instances/a", {"address": "10.0.0.7"}, headers=operator)
        (tmp_path / "token").write_text(closed.create_token("web", "read:default/web"))
        flag = f"--token-file={tmp_path / 'token'}"
        assert explain(closed, "web")["resolves"] is None
        assert "permission" in [finding["code"] for finding in explain(closed, "db.prod")["findings"]]
        assert explain(closed, "web", flag)["resolves"] is True
        for name in ("web", "db"):
            settings = {"aliases": [f"{name}.shop.cluster.local"], "use_priority": True}
            closed.request("PUT", f"namespaces/default/services/{name}", settings, headers=operator)
        assert selected(explain(closed, "web.shop.cluster.local", flag)) == {"a": 100}
        document = explain(closed, "db.shop.cluster.local", flag, "--skip-resolver")
        assert (document["source"], document["findings"][0]["code"]) == (None, "permission")
        document = explain(closed, "web.service.consul", flag)
        assert (document["resolves"], len(document["instances"])) == (None, 1)
        assert "the rule read." in document["findings"][0]["remedy"]
        assert [finding["code"] for finding in explain(closed, "db", flag, "--skip-resolver")["findings"]] == [
            "permission"
        ] * 2


def test_edge_gives_the_same_explanation(secured: SecuredCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    at_node = explain(secured.node, "My_Shop")["instances"]
    monkeypatch.setenv("DISCOVERY_PROFILE", str(secured.edge.profile))
    eventually(lambda: explain(secured.edge, "web")["resolves"], what="the edge's copy")
    assert explain(secured.edge, "My_Shop")["instances"] == at_node != []


@pytest.mark.system
def test_system_resolver_is_compared_with_the_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DISCOVERY_PROFILE", "")  # the namespace has a node of its own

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
