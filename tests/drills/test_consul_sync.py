"""``discovery sync consul`` against a real Consul server, in both directions."""

import contextlib
import itertools
import json
import signal
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from discovery.base.reserved_keys import catalog_names
from harness.cluster.certificates import Authority
from harness.cluster.nodes import Node, free_port, running_cluster
from harness.cluster.requirements import require_tool
from harness.cluster.secured import SecuredCluster
from harness.cluster.setup_hosts import join_commands, machines
from harness.consul.daemons import start_consul, start_edge, stop_joined_edge
from harness.consul.server import MANAGEMENT_TOKEN, Consul, running_consul
from harness.consul.sync import run_sync, running_sync
from harness.waiting import eventually

WAIT_S = 60
READ_ALL = 'node_prefix "" { policy = "read" }\nservice_prefix "" { policy = "read" }\n'
numbers = itertools.count()


@dataclass
class Pair:
    """A Consul server and a node. Each test has its own sync name and tag, so that tests can share the servers."""

    consul: Consul
    node: Node
    folder: Path

    def __post_init__(self) -> None:
        self.name = f"t{next(numbers)}"
        self.log = self.folder / "sync.log"
        self.port = free_port()
        self.token_file = self.folder / "consul.token"
        self.token_file.write_text(MANAGEMENT_TOKEN)
        self.options = ["--source", self.consul.url, "--server", self.node.url, "--name", self.name]
        self.options += ["--source-token-file", str(self.token_file)]

    def sync(self, *options: str, listen: bool = True) -> contextlib.AbstractContextManager[Any]:
        address = ["--listen", f"127.0.0.1:{self.port}"] if listen else []
        return running_sync(self.log, [*self.options, "--tag", self.name, *address, *options])

    def once(self, *options: str) -> str:
        result = run_sync(self.folder, "consul", *self.options, *options)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def register(self, node: str, service: str, id: str = "", status: str = "", **fields: Any) -> None:
        body: dict[str, Any] = {"Node": node, "Address": "10.1.0.1", "NodeMeta": {"rack": "r1"}}
        body["Service"] = {"Service": service, "ID": id or service, "Tags": [self.name], "Port": 80, **fields}
        if status:
            body["Check"] = {"CheckID": f"c-{id}", "Name": "c", "ServiceID": id or service, "Status": status}
        self.consul.call("PUT", "/v1/catalog/register", body)

    def register_own(self, service: str, id: str, **fields: Any) -> None:
        body = {"Name": service, "ID": id, "Tags": [self.name], "Address": "10.2.0.1", "Port": 81, **fields}
        assert self.node.request("PUT", "/v1/agent/service/register", body).status == 200

    def mirrored(self, service: str) -> dict[str, Any]:
        views = self.node.request("GET", f"namespaces/default/services/{service}/instances").json()["instances"]
        return {view["mirror"].get("id", view["id"]): view for view in views if "mirror" in view}

    def copies(self, service: str) -> dict[str, Any]:
        entries = self.consul.call("GET", f"/v1/health/service/{service}")
        return {e["Service"]["ID"]: e for e in entries if (e["Node"]["Meta"] or {}).get("discovery-sync")}

    def own_nodes(self) -> list[str]:
        return [
            node["Node"] for node in self.consul.call("GET", f"/v1/catalog/nodes?node-meta=discovery-sync:{self.name}")
        ]

    def is_stale(self) -> bool:
        return self.node.request("GET", f"kv/sync/consul/{self.name}/stale").status == 200

    def metric(self, name: str) -> float:
        with urllib.request.urlopen(f"http://127.0.0.1:{self.port}/metrics") as response:
            lines = response.read().decode().splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith(name))


def wait(condition: Any, what: str) -> Any:
    return eventually(condition, WAIT_S, what)


@pytest.fixture(scope="module")
def consul(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Consul]:
    with running_consul(tmp_path_factory.mktemp("consul"), acl=True) as server:
        yield server


@pytest.fixture
def pair(consul: Consul, node: Node, tmp_path: Path) -> Pair:
    return Pair(consul, node, tmp_path)


def test_catalog_is_mirrored_with_node_id_and_health(pair: Pair) -> None:
    tags = [pair.name, "", "rule=" + "x" * 400]
    fields = {"Tags": tags, "Meta": {"v": "2"}, "Weights": {"Passing": 7, "Warning": 2}}
    pair.register("Host.A", "My_Shop", "shop/1", "passing", **fields)
    pair.register("host-b", "My_Shop", "bad", Address="not an address")
    pair.register("host-b", "My_Shop", "untagged", Tags=[])
    pair.register("host-b", "My_Shop", "proxy", Kind="connect-proxy", Proxy={"DestinationServiceName": "x"})
    label = catalog_names.label("My_Shop")
    with pair.sync():
        assert list(wait(lambda: pair.mirrored(label), "the instance")) == ["shop/1"]
        (entry,) = pair.node.request("GET", "/v1/health/service/My_Shop").json()
        assert (entry["Node"]["Node"], entry["Node"]["Meta"]["rack"]) == ("Host.A", "r1")
        service = entry["Service"]
        assert (service["ID"], service["Service"], service["Port"]) == ("shop/1", "My_Shop", 80)
        assert (service["Tags"], service["Meta"], service["Weights"]["Passing"]) == (tags, {"v": "2"}, 7)
        assert pair.node.query("my_shop.service.consul.").addresses == ["10.1.0.1"]
        assert pair.log.read_text().count("host-b/bad") == 1

        pair.register("Host.A", "My_Shop", "shop/1", "warning", **fields)
        wait(lambda: pair.mirrored(label)["shop/1"]["weight"] == 2, "the weight for warnings")
        revision = pair.mirrored(label)["shop/1"]["revision"]
        check = {"CheckID": "c-shop/1", "Name": "c", "ServiceID": "shop/1", "Status": "warning", "Output": "new"}
        pair.consul.call("PUT", "/v1/catalog/register", {"Node": "Host.A", "SkipNodeUpdate": True, "Check": check})
        pair.register("host-b", "marker")
        wait(lambda: pair.mirrored("marker"), "a later change")
        assert pair.mirrored(label)["shop/1"]["revision"] == revision

        check = {"CheckID": "disk", "Name": "disk", "Status": "critical"}
        pair.consul.call("PUT", "/v1/catalog/register", {"Node": "Host.A", "SkipNodeUpdate": True, "Check": check})
        wait(lambda: pair.mirrored(label)["shop/1"]["status"] == "not_ready", "the node check")
        pair.consul.call("PUT", "/v1/catalog/deregister", {"Node": "Host.A"})
        wait(lambda: not pair.mirrored(label), "the removal")


@pytest.mark.long
def test_killed_sync_resumes_in_both_directions(pair: Pair) -> None:
    for id in ("kept", "gone"):
        pair.register("host-c", "My.Cart", id)
        pair.register_own("My.Cart", f"own-{id}")
    label = catalog_names.label("My.Cart")
    with pair.sync("--direction", "both"):
        wait(lambda: len(pair.mirrored(label)) == len(pair.copies("My.Cart")) == 2, "both copies")
    before = pair.mirrored(label)["kept"]["revision"], pair.copies("My.Cart")["own-kept"]
    pair.consul.call("PUT", "/v1/catalog/deregister", {"Node": "host-c", "ServiceID": "gone"})
    pair.node.request("PUT", "/v1/agent/service/deregister/own-gone")
    pair.register("host-c", "My.Cart", "new")
    pair.register_own("My.Cart", "own-new")
    with pair.sync("--direction", "both"):
        wait(lambda: pair.mirrored(label).keys() == {"kept", "new"}, "the changes from Consul")
        wait(lambda: pair.copies("My.Cart").keys() == {"own-kept", "own-new"}, "the changes to Consul")
    assert (pair.mirrored(label)["kept"]["revision"], pair.copies("My.Cart")["own-kept"]) == before


@pytest.mark.long
def test_replicas_copy_health_to_consul_and_repair_the_copies(pair: Pair) -> None:
    check = {"TTL": "10m", "Status": "passing"}
    pair.register_own(
        "Pay", "pay-1", Check=check, Meta={"v": "1", "not.valid": "x"}, Weights={"Passing": 5, "Warning": 2}
    )
    pair.node.register("pay", "native", "10.2.0.2", port=82, tags=[pair.name], ttl=None)
    both = "--direction", "both"
    with pair.sync(*both) as first, pair.sync(*both, listen=False):
        wait(lambda: pair.copies("pay").keys() == {"pay-1", "pay:native"}, "the copies")
        copy = pair.copies("pay")["pay-1"]
        assert (copy["Node"]["Node"], copy["Service"]["Service"]) == (f"n1-discovery-{pair.name}", "Pay")
        assert (copy["Service"]["Meta"]["v"], copy["Service"]["Weights"]) == ("1", {"Passing": 5, "Warning": 2})

        first.send_signal(signal.SIGSTOP)
        pair.consul.call("PUT", "/v1/catalog/deregister", {"Node": copy["Node"]["Node"], "ServiceID": "pay-1"})
        pair.node.request("PUT", "/v1/agent/check/fail/service:pay-1")
        wait(
            lambda: [c["Status"] for c in pair.copies("pay").get("pay-1", copy)["Checks"]] == ["critical"], "the repair"
        )
        first.send_signal(signal.SIGCONT)
        pair.node.request("DELETE", "namespaces/default/services/pay/instances/native")
        wait(lambda: pair.own_nodes() == [copy["Node"]["Node"]], "the removal of the empty node")
        assert pair.copies("pay")["pay-1"]["Checks"][0]["Status"] == "critical"
        assert not pair.mirrored("pay")


@pytest.mark.long
def test_once_dry_run_and_remove_leave_the_entries_of_others(pair: Pair) -> None:
    pair.register_own("mail", "mail-1")
    pair.register("host-d", "mail", "theirs")
    own, options = f"n1-discovery-{pair.name}", ("--direction", "both", "--service", "mail")
    planned = pair.once(*options, "--dry-run")
    assert f"consul-register {own}/mail-1" in planned
    assert catalog_names.mirror_id("host-d", "theirs") in planned
    assert (pair.own_nodes(), pair.mirrored("mail")) == ([], {})
    pair.once(*options, "--once")
    assert (list(pair.copies("mail")), list(pair.mirrored("mail"))) == (["mail-1"], ["theirs"])

    guest = {"Node": own, "SkipNodeUpdate": True, "Service": {"Service": "mail", "ID": "guest"}}
    pair.consul.call("PUT", "/v1/catalog/register", guest)
    pair.once("--remove")
    assert {entry["ServiceID"] for entry in pair.consul.call("GET", "/v1/catalog/service/mail")} == {"guest", "theirs"}

    pair.consul.call("PUT", "/v1/catalog/register", {"Node": own, "Address": "10.9.9.9", "NodeMeta": {"a": "b"}})
    result = run_sync(pair.folder, "consul", *pair.options, "--direction", "to-consul", "--service", "mail", "--once")
    assert (result.returncode, f"node {own} belongs to another client" in result.stderr) == (1, True)
    assert pair.consul.call("GET", f"/v1/catalog/node/{own}")["Node"]["Address"] == "10.9.9.9"


@pytest.mark.long
def test_other_consul_with_the_same_datacenter_is_refused(pair: Pair, tmp_path: Path) -> None:
    pair.register("host", "only-first")
    pair.once("--once", "--tag", pair.name)
    with running_consul(tmp_path) as other:
        options = "--source", other.url, "--server", pair.node.url, "--name", pair.name, "--once"
        result = run_sync(tmp_path, "consul", *options)
    assert (result.returncode, "mirrors another source" in result.stderr) == (1, True), result.stderr
    assert list(pair.mirrored("only-first")) == ["only-first"]


def test_catalog_hidden_by_acls_is_stale_and_not_empty(pair: Pair) -> None:
    pair.register("host-e", "vault")
    pair.register("host-e", "open")
    token = pair.consul.create_acl_token(READ_ALL)
    pair.token_file.write_text(token["SecretID"])
    policy = token["Policies"][0]

    def allow(rules: str) -> None:
        pair.consul.call("PUT", f"/v1/acl/policy/{policy['ID']}", {"Name": policy["Name"], "Rules": rules})
        pair.register("host-e", "open", Port=1 + next(numbers))  # wakes the query

    with pair.sync():
        wait(lambda: pair.mirrored("vault"), "the instance")
        for rules, reason in (
            (READ_ALL + 'service "vault" { policy = "deny" }', "may not read the service 'vault'"),
            ('key_prefix "" { policy = "read" }', "Consul lists no node"),
        ):
            allow(rules)
            wait(lambda reason=reason: pair.is_stale() and reason in pair.log.read_text(), reason)
            assert pair.mirrored("vault")
        allow(READ_ALL)
        wait(lambda: not pair.is_stale(), "the recovery")
        pair.consul.call("DELETE", f"/v1/acl/token/{token['AccessorID']}")
        wait(lambda: pair.is_stale() and "ACL not found" in pair.log.read_text(), "the rejected token")
        assert pair.mirrored("vault")
        pair.token_file.write_text(MANAGEMENT_TOKEN)
        wait(lambda: not pair.is_stale(), "the new token")
    assert token["SecretID"] not in pair.log.read_text()


@pytest.mark.long
def test_source_must_not_be_a_discovery_agent(secured: SecuredCluster, tmp_path: Path) -> None:
    result = run_sync(tmp_path, "consul", "--source", secured.edge.url, "--direction", "both", "--once")
    assert "is a discovery agent, not Consul" in result.stderr
    assert result.returncode == 1


@pytest.mark.long
def test_handover_refuses_sessions_and_other_names(node: Node, tmp_path: Path) -> None:
    with running_consul(tmp_path, "n1") as agent, running_consul(tmp_path, "other") as other:
        command = "consul-handover", "--server", node.url, "--one-way", "--source"
        assert "but the discovery agent is 'n1'" in run_sync(tmp_path, *command, other.url).stderr
        session = agent.call("PUT", "/v1/session/create", {"Name": "patroni"})["ID"]
        agent.call("PUT", "/v1/agent/service/register", {"Name": "db", "Port": 5432, "Check": {"TTL": "1m"}})
        agent.call("PUT", "/v1/agent/service/maintenance/db?enable=true&reason=a%26b")
        result = run_sync(tmp_path, *command, agent.url)
        assert (result.returncode, "sessions, which do not move: patroni" in result.stderr) == (1, True)
        assert "db" not in node.request("GET", "/v1/agent/services").json()
        agent.call("PUT", f"/v1/session/destroy/{session}")
        assert run_sync(tmp_path, *command, agent.url).returncode == 0
    checks = node.request("GET", "/v1/agent/checks").json()
    assert (checks["service:db"]["Status"], checks["_service_maintenance:db"]["Notes"]) == ("critical", "a&b")


@pytest.mark.long
def test_handover_refuses_mistakes_and_resumes_after_an_interruption(tmp_path: Path) -> None:
    with running_consul(tmp_path, "n1") as agent, running_cluster(tmp_path / "cluster", 1) as cluster:
        node = cluster.nodes[0]
        pair = Pair(agent, node, tmp_path)

        def handover(*options: str, status: int = 1) -> str:
            result = run_sync(tmp_path, "consul-handover", *pair.options, *options)
            assert result.returncode == status, result.stdout + result.stderr
            return result.stdout + result.stderr

        body = {"Name": "db", "Port": 80, "Tags": [pair.name], "Check": {"TTL": "10m", "Status": "passing"}}
        agent.call("PUT", "/v1/agent/service/register", body)
        assert "one --source and one --server" in handover("--one-way", "--source", node.url, status=2)
        assert not node.request("GET", "/v1/agent/services").json()

        handover("--one-way", status=0)
        assert node.request("PUT", "/v1/agent/check/fail/service:db").status == 200  # as when --grace has passed
        assert "renew check service:db" in handover("--one-way", "--wait", "20s", status=0)

        assert f"the sync '{pair.name}' is not running" in handover("--back", "--wait", "1s")
        assert list(node.request("GET", "/v1/agent/services").json()) == ["db"]
        with pair.sync("--ttl", "5m"):  # it is killed, but counts as a replica for that long
            wait(lambda: any(sync["connected"] for sync in node.request("GET", "syncs").json()["syncs"]), "the sync")
        for _ in range(2):
            assert "timed out waiting for the services db" in handover("--back", "--wait", "1s")
            assert not node.request("GET", "/v1/agent/services").json()


@pytest.mark.long
def test_handover_refuses_what_it_cannot_see_or_keep(tmp_path: Path) -> None:
    options = ["--http-anonymous", "none"]
    with (
        running_consul(tmp_path, "n1", acl=True) as agent,
        running_cluster(tmp_path / "c", 1, options=options) as nodes,
    ):
        node = nodes["n1"]
        writer = node.create_token("writer", "register:default", "read:key:consul/kv/*")

        def handover(*options: str, consul_token: str = MANAGEMENT_TOKEN, token: str = writer) -> tuple[int, str]:
            command = "consul-handover", "--source", agent.url, "--server", node.url, "--one-way", *options
            result = run_sync(tmp_path, *command, env={"CONSUL_HTTP_TOKEN": consul_token, "DISCOVERY_TOKEN": token})
            return result.returncode, result.stderr

        def refusal(*options: str, **tokens: str) -> str:
            status, error = handover(*options, **tokens)
            assert status == 1
            return error

        body = {"Name": "db", "Port": 80, "Tags": ["primary"]}
        agent.call("PUT", "/v1/agent/service/register", body)
        rules = {kind: f'{kind}_prefix "" {{ policy = "read" }}\n' for kind in ("agent", "node", "service", "session")}
        for kind in ("node", "service", "session"):
            token = agent.create_acl_token("".join(rule for other, rule in rules.items() if other != kind))
            assert f"lacks read on {kind}" in refusal(consul_token=token["SecretID"])
        assert "403" in refusal("--back", token=node.create_token("narrow", "register:default/web"))
        assert handover(consul_token=agent.create_acl_token("".join(rules.values()))["SecretID"])[0] == 0

        agent.call("PUT", "/v1/agent/service/register", {**body, "Tags": ["replica"]})
        assert "services db; check their health, ports, tags and weights" in refusal("--wait", "1s")
        proxy = {"Kind": "connect-proxy", "Port": 1, "Proxy": {"DestinationServiceName": "db"}}
        agent.call("PUT", "/v1/agent/service/register", {"ID": "_nomad-task-1-sidecar-proxy", "Name": "p", **proxy})
        assert "Nomad runs tasks of the service mesh" in refusal()


@pytest.mark.long
def test_handover_refuses_while_the_edge_cannot_register_its_service_files(tmp_path: Path) -> None:
    require_tool("curl", "curl")
    with machines(tmp_path, ["n1", "web1"]) as (node, host):
        join = join_commands(node.output("discovery init"))[1]
        token = node.output("discovery tokens create web --allow read --allow register:default").strip()
        web = {"name": "web", "port": 80, "check": {"ttl": "1h", "status": "passing"}}

        def define(**fields: Any) -> None:
            host.output(f"mkdir -p /etc/consul.d; echo '{json.dumps({'service': web | fields})}' >/etc/consul.d/a.json")

        def get(path: str) -> str:
            return host.shell(f"curl -fsS -H 'X-Consul-Token: {token}' {path}").stdout

        define()
        start_consul(host, "-server -bootstrap -config-dir /etc/consul.d")
        stop_joined_edge(host, host.output(f"{join} --http-port 8510 --dns-port 8610"))
        start_edge(host, "spare", "--services-dir /etc/consul.d")
        handover = "discovery sync consul-handover --source :8500 --server :8510 --one-way"
        assert "(401 from" in host.shell(f"DISCOVERY_TOKEN=web.wrong {handover}").stderr
        handover = f"DISCOVERY_TOKEN={token} {handover}"

        wait(lambda: "service definition refused" in (host.folder / "spare.log").read_text(), "the refusal")
        assert "has errors in its service files" in host.shell(handover).stderr
        assert json.loads(get("localhost:8510/v1/agent/services")) == {}

        define(token=token)
        wait(lambda: "web" in get("localhost:8510/v1/agent/services"), "the service")
        host.output("echo { >/etc/consul.d/b.json")
        wait(
            lambda: "has errors in its service files" in host.shell(f"{handover} --dry-run").stderr, "the invalid file"
        )
        host.output("rm /etc/consul.d/b.json")
        wait(lambda: host.shell(handover).stdout == "the Consul agent of web1 can stop now\n", "the handover")


def test_agent_does_not_restore_a_service_file_that_was_handed_back(tmp_path: Path) -> None:
    (tmp_path / "files").mkdir()
    (tmp_path / "files/all.json").write_text('{"services": [{"name": "Back"}, {"name": "lost"}]}')
    with running_cluster(tmp_path, 1, options=["--services-dir", str(tmp_path / "files")]) as cluster:
        (node,) = cluster.nodes
        wait(lambda: len(node.request("GET", "/v1/agent/services").json()) == 2, "the services")
        for target in ("Back?mirror=consul/consul", "lost"):
            assert node.request("PUT", f"/v1/agent/service/deregister/{target}").status == 200
        wait(lambda: "restored service 'lost'" in node.log(), "the other service")
        assert list(node.request("GET", "/v1/agent/services").json()) == ["lost"]


@pytest.mark.long
def test_handover_both_ways_with_a_node_name_that_is_not_a_label(tmp_path: Path) -> None:
    def nodes() -> list[str]:
        return [entry["Node"]["Node"] for entry in node.request("GET", "/v1/health/service/news?passing").json()]

    with running_consul(tmp_path, "N1.example.com") as agent, running_cluster(tmp_path, 1) as cluster:
        node = cluster.nodes[0]
        pair = Pair(agent, node, tmp_path)
        body = {"Name": "news", "Port": 80, "Tags": [pair.name], "Check": {"TTL": "10m", "Status": "passing"}}
        agent.call("PUT", "/v1/agent/service/register", body)
        with pair.sync("--direction", "both"):
            wait(lambda: nodes() == ["N1.example.com"], "the mirrored instance")
            for options, owner in (((), "n1"), (("--back",), "N1.example.com")):
                result = run_sync(tmp_path, "consul-handover", *pair.options, *options)
                assert result.returncode == 0, result.stderr
                wait(lambda owner=owner: nodes() == [owner], f"only the instance of {owner}")
                if not options:  # with fields that this Consul would reject
                    ports = [{"Name": "admin", "Port": 81}, {"Name": "http", "Port": 82, "Default": True}]
                    pair.register_own("new", "new", Port=0, Ports=ports, Locality={"Region": "eu", "Zone": "a"})
            assert "copy service new without Locality and Ports" in result.stdout
            assert agent.call("GET", "/v1/agent/service/new")["Port"] == 82
            wait(lambda: not pair.own_nodes(), "the removal of the copy")


@pytest.mark.long
def test_source_restart_and_lower_index_over_tls(node: Node, tmp_path: Path) -> None:
    authority, port = Authority(tmp_path), free_port()
    files = authority.files("server")
    authority.install(files, authority.issue("server", "127.0.0.1"))
    tls = {"ports": {"https": port}, "cert_file": files.cert, "key_file": files.key}
    with running_consul(tmp_path, config=tls) as consul:
        pair = Pair(consul, node, tmp_path)
        pair.options[:2] = "--source", f"127.0.0.1:{free_port()}", "--source", f"127.0.0.1:{port}"
        for number in range(50):
            pair.register("host", "blog", "old", Port=1 + number)
        with pair.sync("--source-ca", str(authority.ca)):
            revision = wait(lambda: pair.mirrored("blog"), "the instance")["old"]["revision"]
            consul.kill()
            wait(pair.is_stale, "the stale mark")
            consul.start().wait_ready()
            wait(lambda: not pair.is_stale(), "the recovery")
            assert pair.mirrored("blog")["old"]["revision"] == revision

            consul.kill()
            consul.wipe()
            consul.start().wait_ready()
            pair.register("host", "blog", "new")
            wait(lambda: list(pair.mirrored("blog")) == ["new"], "the new catalog")
            pair.register("host", "blog", "newer")
            wait(lambda: len(pair.mirrored("blog")) == 2, "a change at a lower index")

            consul.process.send_signal(signal.SIGSTOP)
            wait(pair.is_stale, "the silent server")


@pytest.mark.long
def test_server_without_a_leader_is_stale_and_not_empty(node: Node, tmp_path: Path) -> None:
    with running_consul(tmp_path) as consul:
        pair = Pair(consul, node, tmp_path)
        pair.register("host", "wiki")
        with pair.sync():
            wait(lambda: pair.mirrored("wiki"), "the instance")
            consul.kill()
            consul.wipe()
            consul.servers, consul.config = 3, {"performance": {"rpc_hold_timeout": "100ms"}}
            consul.start()
            wait(lambda: pair.is_stale() and "No cluster leader" in pair.log.read_text(), "the missing leader")
            assert pair.mirrored("wiki")


@pytest.mark.long
def test_copies_outlast_the_registry_until_keep_stale(consul: Consul, tmp_path: Path) -> None:
    with running_cluster(tmp_path, 1) as cluster:
        pair = Pair(consul, cluster.nodes[0], tmp_path)
        pair.register_own("chat", "chat-1")
        with pair.sync("--direction", "to-consul", "--keep-stale", "5s"):
            copy = wait(lambda: pair.copies("chat"), "the copy")
            pair.node.kill()
            wait(lambda: f"discovery-stale-{pair.name}" in pair.own_nodes(), "the stale mark")
            assert pair.copies("chat") == copy
            wait(lambda: not pair.copies("chat"), "the removal")
            pair.node.start().wait_ready()
            wait(lambda: pair.copies("chat") and len(pair.own_nodes()) == 1, "the recovery")


@pytest.mark.long
def test_thousands_of_services_need_few_connections(node: Node, tmp_path: Path) -> None:
    with running_consul(tmp_path, config={"limits": {"http_max_conns_per_client": 8}}) as consul:
        pair = Pair(consul, node, tmp_path)
        for host in range(60):
            services = [{"Service": f"s{host}-{n}", "ID": f"s{n}", "Port": 80, "Tags": [pair.name]} for n in range(50)]
            operations = [{"Service": {"Verb": "set", "Node": f"h{host}", "Service": item}} for item in services]
            address = {"Node": {"Verb": "set", "Node": {"Node": f"h{host}", "Address": "10.1.0.1"}}}
            consul.call("PUT", "/v1/txn", [address, *operations])
        for number in range(100):
            pair.register_own("many", f"many-{number}")
        with pair.sync("--direction", "both"):
            wait(lambda: len(pair.copies("many")) == 100, "the copies")
            wait(lambda: pair.metric("discovery_sync_registered") == 3000, "all instances")
            pair.register("h7", "s7-7", "s7", Port=81)
            wait(lambda: pair.mirrored("s7-7")["s7"]["ports"][0]["port"] == 81, "a change")
        assert "cannot follow" not in pair.log.read_text()


def test_mistyped_filter_removes_nothing(pair: Pair) -> None:
    pair.register("node-1", "filtered")
    pair.once("--once", "--tag", pair.name)
    for typo in ("--tag=typo", "--service=fitlered"):
        refused = run_sync(pair.folder, "consul", *pair.options, "--once", typo)
        assert list(pair.mirrored("filtered")) == ["filtered"]
        assert "matches nothing" in refused.stderr
