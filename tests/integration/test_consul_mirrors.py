"""Mirrored instances in the Consul API of a real node and edge: takeover by service files, and other sites."""

import json
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from discovery.base.reserved_keys.catalog_names import mirror_id
from harness.cluster.edges import Edge
from harness.cluster.nodes import Node
from harness.cluster.requirements import require_client
from harness.cluster.secured import SecuredCluster
from harness.waiting import eventually

WAIT_S = 60.0


@pytest.fixture(scope="module")
def edge(secured: SecuredCluster) -> Edge:
    (services := secured.node.folder / "services").mkdir()
    return secured.join(options=("--services-dir", str(services), "--checks-scripts"))


def statuses(agent: Node) -> dict[str, str]:
    return {id: check["Status"] for id, check in agent.request("GET", "/v1/agent/checks").json().items()}


def takeover_revision(node: Node) -> int:
    (check,) = node.request("GET", '/v1/health/checks/web?filter=CheckID=="ttl"').json()
    return int(check["CreateIndex"])


def test_service_file_takes_over_without_a_gap(node: Node, edge: Edge, tmp_path: Path) -> None:
    ids = ("script", "ttl", "separate", "disk")
    checks = [{"id": id, "name": id, "status": "passing", "of_node": id == "disk"} for id in ids]
    mirror = {"sync": "consul/old", "node": edge.id, "id": "w1", "checks": checks}
    created = node.register("web", mirror_id(edge.id, "w1"), "10.0.0.7", ttl="5m", mirror=mirror)
    go = tmp_path / "go"
    script = {"args": ["/bin/sh", "-c", f"until [ -e {go} ]; do sleep 0.1; done; exit 2"], "interval": "1s"}
    own = [{"id": "script", "timeout": "5m", **script}, {"id": "ttl", "ttl": "5m"}]
    token = node.create_token("files", "register:default")
    definitions = {
        "service": {"id": "w1", "name": "web", "address": "10.0.0.7", "checks": own, "token": token},
        "checks": [
            {"id": "separate", "name": "s", "service_id": "w1", "ttl": "5m"},
            {"id": "disk", "name": "d", "ttl": "5m", "token": token},
        ],
    }
    (edge.folder / "services" / "web.json").write_text(json.dumps(definitions))
    assert edge.request("PUT", "/v1/agent/reload").status == 200
    eventually(lambda: len(statuses(edge)) == len(ids), WAIT_S, "the takeover")
    assert statuses(edge) == dict.fromkeys(ids, "passing")

    (instance,) = node.request("GET", "namespaces/default/services/web/instances").json()["instances"]
    assert (instance["created_revision"], "mirror" in instance) == (created.json()["revision"], False)
    assert instance["revision"] == takeover_revision(node), "a later check changed the status"
    assert edge.query("web.default").addresses == ["10.0.0.7"]
    go.touch()
    eventually(lambda: edge.query("web.default").addresses == [], WAIT_S, "the first result of the script")


def test_edge_blocks_on_another_site(node: Node, edge: Edge) -> None:
    path, mirror = "/v1/health/service/db?passing&dc=east", {"sync": "cluster/east", "node": "h1"}
    node.register("db", "a", "10.1.0.1", "default@east", ttl="5m", mirror=mirror)
    eventually(lambda: edge.request("GET", path).status == 200, WAIT_S, "the site to reach the edge")
    index = edge.request("GET", path).headers["x-consul-index"]
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(edge.request, "GET", f"{path}&index={index}", timeout_s=WAIT_S)
        node.register("db", "b", "10.1.0.2", "default@east", ttl="5m", mirror=mirror)
        assert [entry["Service"]["ID"] for entry in waiting.result().json()] == ["a", "b"]
    assert edge.request("PUT", "/v1/kv/a?dc=east", b"x").status == 400


@pytest.mark.system
def test_consul_cli_reads_another_site(node: Node) -> None:
    def consul(*arguments: str) -> str:
        env = {
            "CONSUL_HTTP_ADDR": node.url,
            "CONSUL_CACERT": str(node.home / "ca.pem"),
            "CONSUL_HTTP_TOKEN": node.token,
        }
        command = [require_client("consul"), *arguments]
        result = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, env=env, check=False)
        return result.stdout + result.stderr

    mirror = {"sync": "cluster/west", "node": "h1", "node_address": "10.2.0.1"}
    node.register("api", "a", "10.2.0.7", "default@west", ttl="5m", tags=["v1"], mirror=mirror)
    assert {"dc1", "west"} <= set(consul("catalog", "datacenters").split())
    assert consul("catalog", "services", "-datacenter=west", "-node=h1", "-tags").split() == ["api", "v1"]
    assert consul("catalog", "nodes", "-datacenter=west", "-service=api").split()[-3:] == ["h1", "10.2.0.1", "west"]
    (entry,) = json.loads(consul("watch", "-datacenter=west", "-type=service", "-service=api"))
    assert entry["Service"]["Address"] == "10.2.0.7"
    assert "read-only mirror" in consul("kv", "put", "-datacenter=west", "a", "b")
    assert "No path to datacenter" in consul("catalog", "services", "-datacenter=north")
