"""Three nodes are upgraded one by one to a higher feature level while clients write and query."""

from __future__ import annotations

import http.client
import itertools
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from discovery import __version__
from discovery.core.feature_levels import AGENTS, BASE, EXACT, HANDOVER, LEVEL, MEMBERS, NETWORKS
from harness.bench.release import RELEASE, check_out, install, previous_release
from harness.cluster.edges import running_edge
from harness.cluster.nodes import Cluster, HttpResponse, Node, running_cluster
from harness.dev.tree import ROOT
from harness.waiting import eventually

OLDER = ("env", f"DISCOVERY_TESTING_LEVEL={BASE}")
RELEASES = {"0.1.0": RELEASE, "0.2.0": "86737fb"}
AGENTS_RELEASE = "e165457"  # 0.3.0
N4 = {"id": "n4", "raft": "127.0.0.1:1", "http": "http://127.0.0.1:1"}


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Run a cluster whose nodes all simulate an older version."""
    cluster = Cluster(tmp_path)
    for node in cluster:
        node.prefix = OLDER
    try:
        yield cluster.start()
    finally:
        cluster.close()


class Client(threading.Thread):
    """A thread that runs an action on each node in turn, without pausing. It skips the node being upgraded."""

    def __init__(self, cluster: Cluster, action: Callable[[Node, int], None]) -> None:
        super().__init__(daemon=True)
        self.cluster, self.action = cluster, action
        self.stopped = threading.Event()
        self.upgrading: Node | None = None
        self.errors: list[str] = []
        self.done = 0

    def run(self) -> None:
        for number in itertools.count():
            if self.stopped.is_set():
                return
            node = self.cluster.nodes[number % len(self.cluster.nodes)]
            if node is self.upgrading:
                continue
            try:
                self.action(node, number)
                self.done += 1
            except (OSError, http.client.HTTPException, ValueError) as error:
                if node is not self.upgrading:  # the upgrade may have started during the request
                    self.errors.append(f"{node.id}: {error!r}")


class Writes:
    """An action that writes a key and records it if the write is acknowledged."""

    def __init__(self) -> None:
        self.acknowledged: set[str] = set()

    def __call__(self, node: Node, number: int) -> None:
        headers = {"Idempotency-Key": f"w{number}"}
        response = node.request("PUT", f"kv/written/{number}", b"x", headers=headers, timeout_s=30)
        if response.status == 200:
            self.acknowledged.add(f"written/{number}")
        elif response.status not in (503, 504):
            raise ValueError(f"{response.status} {response.body!r}")


def query_dns(node: Node, _: int) -> None:
    response = node.query("web.default", timeout_s=10)
    if response.addresses != ["10.1.2.3"]:
        raise ValueError(str(response))


def level(node: Node) -> int:
    value: int = node.request("GET", "cluster").json()["level"]
    return value


def upgrade(node: Node, clients: list[Client]) -> None:
    """Stop the older version and start the current one on its data directory."""
    for client in clients:
        client.upgrading = node
    assert node.terminate() == 0
    node.prefix = ()
    node.start().wait_ready(60)
    for client in clients:
        client.upgrading = None


def keys(node: Node) -> set[str]:
    names: set[str] = set()
    after = ""
    while True:
        page = node.request("GET", f"kv/written/?prefix=true&consistency=strong&limit=5000{after}").json()
        names |= {item["key"] for item in page["items"]}
        if "next" not in page:
            return names
        after = f"&after={page['next']}"


def member_change_refused(node: Node, older: list[Node]) -> bool:
    """Return whether a membership change is refused with an error that names all older nodes.

    A new leader may take a moment to learn their levels.
    """
    response = node.request("POST", "cluster/members", N4, timeout_s=30)
    assert response.status in (409, 503, 504), response.body
    detail = str(response.json()["detail"])
    names_all = all(f"{node.id}, which supports only level {BASE}" in detail for node in older)
    return names_all and f"needs feature level {MEMBERS}, but the cluster is at {BASE}" in detail


def register_with_network(node: Node) -> HttpResponse:
    """Register an address with a network, which older versions would silently drop."""
    body = {"addresses": ["10.1.2.4", {"address": "10.9.2.4", "network": "blue"}], "ttl": None}
    return node.request("PUT", "namespaces/default/services/db/instances/a", body, timeout_s=30)


def network_refused(node: Node) -> bool:
    """Return whether that registration is refused because of the feature level."""
    response = register_with_network(node)
    assert response.status in (409, 503, 504), response.body
    return f"needs feature level {NETWORKS}, but the cluster is at level {BASE}" in str(response.json()["detail"])


def test_rolling_upgrade_loses_nothing_and_raises_the_level_after_the_last_node(cluster: Cluster) -> None:
    assert cluster.leader().register("web", "a", address="10.1.2.3", ttl=None).status == 201
    for node in cluster:
        eventually(lambda node=node: node.query("web.default").addresses, 30, "the registration everywhere")
    writes = Writes()
    clients = [Client(cluster, writes), Client(cluster, query_dns)]
    for client in clients:
        client.start()
    older = [*cluster.followers(), cluster.leader()]
    while older:
        assert {level(node) for node in cluster} == {BASE}
        eventually(lambda: member_change_refused(cluster.nodes[0], older), 30, "the refusal of a membership change")
        eventually(lambda: network_refused(cluster.nodes[0]), 30, "the refusal of an address on a network")
        upgrade(older.pop(0), clients)
    for node in cluster:
        eventually(lambda node=node: level(node) == LEVEL, 30, f"the new level at {node.id}")
    for client in clients:
        client.stopped.set()
        client.join(60)
        assert client.errors == []
        assert client.done > 0
    print(f"\n  {len(writes.acknowledged)} writes and {clients[1].done} queries during three upgrades")
    for node in cluster:
        assert writes.acknowledged <= keys(node)
    assert register_with_network(cluster.nodes[1]).json()["networks"] == [None, "blue"]
    assert cluster.nodes[1].request("POST", "cluster/members", N4).status == 200
    assert cluster.nodes[2].request("DELETE", "cluster/members/n4").status == 204


def heartbeat(node: Node, _: int) -> None:
    response = node.request("PUT", "namespaces/default/services/web/instances/a/heartbeat", timeout_s=30)
    if response.status not in (200, 503, 504):
        raise ValueError(f"{response.status} {response.body!r}")


def versions(node: Node) -> set[str]:
    return {member["version"] for member in node.request("GET", "cluster").json()["members"]}


@pytest.mark.long
def test_live_upgrade_from_previous_release_loses_no_write_and_no_dns_answer(tmp_path: Path) -> None:
    """Run the real previous release, which needs the git history. DNS is queried on the upgrading node too."""
    release = check_out(RELEASE, tmp_path / "release")
    cluster = Cluster(tmp_path, workers=2)
    for node in cluster:
        install(release, tmp_path / f"site-{node.id}")
        node.prefix = ("env", f"PYTHONPATH={tmp_path / f'site-{node.id}'}")
    writes = Writes()
    clients = [Client(cluster, writes), Client(cluster, heartbeat), dns := Client(cluster, query_dns)]
    try:
        leader = cluster.start().leader()
        eventually(lambda: versions(leader) == {"0.1.0"}, 30, "three nodes of the previous release")
        assert leader.register("web", "a", address="10.1.2.3", ttl=10).status == 201
        for node in cluster:
            eventually(lambda node=node: node.query("web.default").addresses, 30, "the registration everywhere")
        for client in clients:
            client.start()
        for node in [leader, *cluster.followers()]:
            install(ROOT, tmp_path / f"site-{node.id}")
            clients[0].upgrading = clients[1].upgrading = node
            command = [sys.executable, "-P", "-m", "discovery", "upgrade", "--data-dir", str(node.data)]
            result = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
            assert result.returncode == 0, result.stdout + result.stderr
            clients[0].upgrading = clients[1].upgrading = None
            target = len(writes.acknowledged) + 100
            eventually(lambda target=target: len(writes.acknowledged) > target, 60, "writes after the upgrade")
        for node in cluster:
            eventually(lambda node=node: level(node) == LEVEL, 30, f"the new level at {node.id}")
        for client in clients:
            client.stopped.set()
            client.join(60)
            assert client.errors == []
        print(f"\n  {len(writes.acknowledged)} writes and {dns.done} queries during three live upgrades")
        assert versions(leader) == {__version__}
        for node in cluster:
            assert writes.acknowledged <= keys(node)
            assert "Traceback" not in node.log()
    finally:
        for client in clients:
            client.stopped.set()
        cluster.close()


def write_new_data(node: Node, suffix: str) -> None:
    """Write one of everything that an edge below feature level 8 does not know."""
    ports, alias = {"http": 80}, {"type": "alias", "alias": {"namespace": "system", "service": "discovery"}}
    consul = {"Name": "db", "ID": f"c{suffix}", "Address": "db.example", "Port": 80, "Tags": ["", "t" * 300]}
    responses = [
        node.register("db", f"named.{suffix}", "db.example", ports=ports, ttl=None),
        node.register("web", f"named.{suffix}", "web.example", ports=ports, ttl=None),
        node.register("web", f"a{suffix}", f"10.0.0.{suffix}", ports=ports, checks=[alias]),
        node.request("PUT", "/v1/agent/service/register", consul),
        node.request("PUT", "/v1/agent/service/register", {**consul, "Name": "t", "ID": suffix, "Address": "10.0.1.1"}),
        node.request("PUT", f"/v1/kv/{suffix}{'k' * 4_000}", bytes(512 * 1024)),
    ]
    assert [response.body for response in responses if response.status not in (200, 201)] == []


@pytest.mark.long
@pytest.mark.parametrize("version", RELEASES)
def test_edge_of_an_earlier_release_serves_what_it_can_until_it_is_upgraded(tmp_path: Path, version: str) -> None:
    install(check_out(RELEASES[version], tmp_path / "release"), site := tmp_path / "site")
    with running_cluster(tmp_path / "nodes", 1) as cluster:
        node = cluster.leader()
        eventually(lambda: node.request("GET", "agents").json()["agents"], what="the node as an agent")
        write_new_data(node, "1")  # reaches the edge in a full state
        with running_edge(tmp_path / "edges", cluster.urls, prefix=("env", f"PYTHONPATH={site}")) as edge:
            write_new_data(node, "2")  # reaches it as changes
            assert node.request("DELETE", "namespaces/default/services/web/instances/named.1").status == 204
            assert node.register("last", "a", "10.0.0.9", ttl=None).status == 201
            eventually(lambda: edge.query("last.default").addresses, what="the last write at the edge")
            assert sorted(edge.query("web.default").addresses) == ["10.0.0.1", "10.0.0.2"]
            assert edge.query("t.default").addresses == ["10.0.1.1"]
            assert edge.query("db.default").answers == edge.query("_http._tcp.db.default", "SRV").answers == ()
            assert edge.request("GET", "/v1/health/service/db?passing").json() == []
            assert len(edge.request("GET", "/v1/kv/?keys").json()) == 2
            for path in ("instances", "kv/?prefix=true", "/v1/catalog/nodes", "/v1/health/state/any"):
                assert edge.request("GET", path).status == 200
            envoy = edge.request("POST", "/v3/discovery:endpoints", {"resource_names": ["web.default"]})
            assert (envoy.status, b".example" in envoy.body) == (200, False)
            assert edge.full_syncs() == 1
            assert edge.terminate() == 0
            assert "Traceback" not in edge.log()
            edge.prefix = ()
            edge.start().wait_ready()
            eventually(lambda: len(edge.request("GET", "/v1/health/service/db?passing").json()) == 4, what="db")


@pytest.mark.long
@pytest.mark.parametrize("commit", [*RELEASES.values(), AGENTS_RELEASE])
def test_edge_of_an_earlier_release_resolves_names_with_underscores(tmp_path: Path, commit: str) -> None:
    install(check_out(commit, tmp_path / "release"), site := tmp_path / "site")
    port = "http-legacy_discovery"
    with running_cluster(tmp_path / "nodes", 1) as cluster:
        node = cluster.leader()

        def write(number: int) -> None:
            fields: dict[str, Any] = {"ports": {port: 80}, "hostname": f"db_{number}", "ttl": None}
            assert node.register("proj_db", f"i{number}", f"10.0.0.{number}", **fields).status == 201
            external = {"type": "external", "external_name": "my_db.corp.example"}
            assert node.request("PUT", f"namespaces/my_shop/services/out_{number}", external).status == 201

        eventually(lambda: level(node) == LEVEL, what="the new level")
        write(1)  # reaches the edge in a full state
        with running_edge(tmp_path / "edges", cluster.urls, prefix=("env", f"PYTHONPATH={site}")) as edge:
            write(2)  # reaches it as changes
            eventually(lambda: edge.query("out_2.my_shop", "CNAME").answers, what="the last write at the edge")
            assert edge.query("db_2.proj_db.default").addresses == ["10.0.0.2"]
            assert len(edge.query(f"_{port}._tcp.proj_db.default", "SRV").answers) == 2
            for path in ("instances", "/v1/catalog/services", "/v1/health/state/any"):
                assert edge.request("GET", path).status == 200
            assert edge.full_syncs() == 1
            assert edge.terminate() == 0
            assert "Traceback" not in edge.log()


@pytest.mark.long
def test_names_with_underscores_are_refused_while_a_member_is_older(tmp_path: Path) -> None:
    old, new = previous_release(tmp_path, AGENTS_RELEASE), Node("n2", tmp_path / "new")
    cluster = Cluster.of([old, new])
    try:
        cluster.start().leader()
        eventually(lambda: level(new) == level(old) == AGENTS, what="the highest common level")
        refused = new.register("proj_db", "a", "10.0.0.1", ttl=None)
        assert (refused.status, "needs feature level 9" in refused.json()["detail"]) == (409, True)
        assert new.register("db", "a", "10.0.0.1", ttl=None).status == 201
        eventually(lambda: old.query("db.default").addresses == ["10.0.0.1"], what="the write at the older member")
    finally:
        cluster.close()


def write_consul_data(node: Node) -> None:
    """Register a service, an external node whose check is named like an agent's, and a prepared query."""
    external = {"Node": "ext", "Address": "10.0.0.7", "Check": {"CheckID": "serfHealth", "Status": "passing"}}
    responses = [
        node.request("PUT", "/v1/agent/service/register", {"Name": "web", "Address": "10.0.0.1", "Tags": ["v1"]}),
        node.request("PUT", "/v1/catalog/register", external),
        node.request("POST", "/v1/query", {"Name": "best", "Service": {"Service": "web", "Tags": ["v1"]}}),
    ]
    assert [response.body for response in responses if response.status != 200] == []


CONSUL_NAMES = {"v1.web.service": ["10.0.0.1"], "ext.node": ["10.0.0.7"], "best.query": ["10.0.0.1"]}


def consul_answers(node: Node) -> dict[str, list[str]]:
    return {name: node.query(f"{name}.consul.", timeout_s=10).addresses for name in CONSUL_NAMES}


@pytest.mark.long
def test_live_upgrade_keeps_a_configured_consul_zone(tmp_path: Path) -> None:
    def query_consul(node: Node, _: int) -> None:
        if (answers := consul_answers(node)) != CONSUL_NAMES:
            raise ValueError(str(answers))

    node = previous_release(tmp_path, workers=2, options=("--dns-consul-zone", "consul"))
    client = Client(Cluster.of([node]), query_consul)
    try:
        write_consul_data(node.start().wait_ready())
        client.start()
        install(ROOT, tmp_path / "site")
        command = [sys.executable, "-P", "-m", "discovery", "upgrade", "--data-dir", str(node.data)]
        result = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
        assert result.returncode == 0, result.stdout + result.stderr
        eventually(lambda: node.request("GET", "agents").json()["agents"], what="the node as an agent")
        assert node.register("db", "a", "db.example", ttl=None).status == 201
        assert node.query("db.service.consul.").addresses == ["db.example."]
        client.stopped.set()
        client.join(60)
        assert (client.errors, client.done > 0) == ([], True)
        assert "Traceback" not in node.log()
    finally:
        client.stopped.set()
        node.close()


@pytest.mark.long
def test_backup_of_previous_release_keeps_its_settings_on_nodes_and_edges(tmp_path: Path) -> None:
    old = previous_release(tmp_path)
    try:
        write_consul_data(old.start().wait_ready())
        backup = old.request("GET", "snapshot?consistency=strong").body
    finally:
        old.close()
    with running_cluster(tmp_path / "new", 1) as cluster, running_edge(tmp_path / "edges", cluster.urls) as edge:
        node = cluster.leader()
        for agent in (node, edge):
            eventually(lambda agent=agent: agent.query("e1.node.consul.").addresses, what="the Consul zone")
        assert node.request("PUT", "snapshot", backup).status == 200
        for agent in (node, edge):
            eventually(lambda agent=agent: agent.query("web.default").addresses, what="the restored service")
            assert agent.query("e1.node.consul.").rcode == "REFUSED"
            assert agent.request("GET", "settings").json().items() >= {("consul_ids", "cluster")}
            assert list(agent.request("GET", "/v1/agent/services").json()) == ["web"]
        service = {"Name": "web", "Address": "10.0.0.1", "Tags": ["v1"], "Port": 81}
        assert edge.request("PUT", "/v1/agent/service/register", service).status == 200
        [entry] = node.request("GET", "/v1/catalog/service/web").json()
        assert (entry["Node"], entry["ServicePort"]) == ("discovery", 81)
        assert node.request("PUT", "settings", {"consul_ids": "cluster", "consul_zone": True}).status == 200
        for agent in (node, edge):
            eventually(lambda agent=agent: consul_answers(agent) == CONSUL_NAMES, what="the Consul zone")
            assert "Traceback" not in agent.log()


@pytest.mark.long
@pytest.mark.parametrize(("version", "common_level"), [("0.1.0", EXACT), ("0.2.0", HANDOVER)])
def test_cluster_with_an_older_member_stays_readable_for_it(tmp_path: Path, version: str, common_level: int) -> None:
    old = previous_release(tmp_path, RELEASES[version])
    new, empty = Node("n2", tmp_path / "new"), Node("n3", tmp_path / "empty", prefix=old.prefix)
    cluster = Cluster.of([old, new])
    path, once = "namespaces/default/services/db/instances/a", {"Idempotency-Key": "once"}
    body = {"address": "10.0.0.2", "ttl": None}
    try:
        cluster.start().leader()
        eventually(lambda: level(new) == level(old) == common_level, what="the highest common level")
        write_consul_data(new)
        assert [node.request("PUT", path, body, headers=once).status for node in (new, old)] == [201, 201]
        assert new.register("db", "b", "db.example", ttl=None).status == 409
        for query in ("/v1/health/service/web", "/v1/health/node/ext", "/v1/query/best/execute"):
            assert old.request("GET", f"{query}?consistent").status == 200
        assert "web" in old.request("GET", "/v1/agent/services").json()
        listings = [node.request("GET", "kv/?prefix=true&consistency=strong").json()["items"] for node in cluster]
        assert listings[0] == listings[1]
        backup = new.request("GET", "snapshot?consistency=strong").body
        assert "Traceback" not in old.log() + new.log()
        cluster.close()
        restored = empty.start().wait_ready().request("PUT", "snapshot", backup)
        assert restored.status == 200, restored.body
        eventually(lambda: empty.query("web.default").addresses == ["10.0.0.1"], what="the restored service")
    finally:
        cluster.close()
        empty.close()
