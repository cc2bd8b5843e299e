"""The Consul API against real nodes with unmodified clients: py-consul, node-consul, dig and VictoriaMetrics."""

import contextlib
import json
import os
import subprocess
from pathlib import Path

import pytest

from harness.cluster.nodes import HOST, Cluster, Node, free_port, request, running_cluster
from harness.cluster.requirements import require_client, require_node_client, require_tool
from harness.cluster.secured import SecuredCluster
from harness.waiting import eventually

WAIT_S = 60.0
SCRIPT = """
import consul, sys
c = consul.Consul(host="127.0.0.1", port=int(sys.argv[1]), token=sys.argv[2])
c.http.session.headers["X-Consul-Token"] = sys.argv[2]  # some of its methods send no token
assert c.agent.self()["Config"]["Datacenter"] == "dc1"
check = consul.Check.ttl("10s")
assert c.agent.service.register("web", service_id="web-1", address="10.0.0.7", port=8080, tags=["v1"], check=check)
index, nodes = c.health.service("web", passing=True)
assert nodes == [], nodes
assert c.agent.check.ttl_pass("service:web-1", notes="fine")
index, nodes = c.health.service("web", passing=True)
assert nodes[0]["Service"]["Port"] == 8080 and int(index) > 0, nodes
assert {check["CheckID"] for check in nodes[0]["Checks"]} == {"serfHealth", "service:web-1"}
again, _ = c.health.service("web", passing=True, index=index, wait="200ms")
assert again == index, (again, index)
assert c.catalog.services()[1]["web"] == ["v1"]
assert c.catalog.service("web", tag="v1")[1][0]["ServiceID"] == "web-1"
assert c.agent.services()["web-1"]["Service"] == "web"
assert c.agent.checks()["service:web-1"]["Output"] == "fine"
c.agent.service.maintenance("web-1", True, "why")
assert c.health.service("web", passing=True)[1] == []
c.agent.service.maintenance("web-1", False)
assert len(c.health.service("web", passing=True)[1]) == 1
c.catalog.register("router", "192.0.2.1", service={"service": "dns", "id": "dns1", "port": 53, "tags": ["a"]})
assert [entry["Node"] for entry in c.catalog.service("dns")[1]] == ["router"]
assert {entry["Node"] for entry in c.catalog.nodes()[1]} == {"router", "n1", "e1"}
c.catalog.deregister("router")
assert c.catalog.service("dns")[1] == []
assert c.health.state("any")[1]
assert c.agent.service.deregister("web-1")
assert c.catalog.service("web")[1] == []
assert c.status.leader() in c.status.peers()
print("done")
"""

NODE_SCRIPT = """
const assert = require("node:assert");
const Consul = require("consul");
const consul = new Consul({host: "127.0.0.1", port: Number(process.argv[2]), defaults: {token: process.argv[3]}});

// Queue the results of a watch, which uses blocking queries.
function follow(method, options) {
  const watch = consul.watch({method, options});
  const queued = [], waiting = [];
  watch.on("change", (data) => (waiting.length ? waiting.shift()(data) : queued.push(data)));
  watch.on("error", (error) => { console.error(error); process.exit(1); });
  const next = () => new Promise((done) => (queued.length ? done(queued.shift()) : waiting.push(done)));
  const until = async (predicate) => { for (;;) { const data = await next(); if (predicate(data)) return data; } };
  return {end: () => watch.end(), until};
}

async function services() {
  const watch = follow(consul.health.service, {service: "js", passing: true});
  const none = (data) => data.length === 0, some = (data) => data.length === 1;
  await watch.until(none);
  const check = {name: "alive", ttl: "60s", status: "passing"};
  await consul.agent.service.register({name: "js", id: "js-1", address: "10.0.0.8", port: 8081, tags: ["v1"], check});
  const [entry] = await watch.until(some);
  assert.strictEqual(entry.Service.Port, 8081);
  assert.strictEqual((await consul.agent.service.list())["js-1"].Service, "js");
  await consul.agent.check.fail("service:js-1");
  await watch.until(none);
  await consul.agent.check.pass("service:js-1");
  await watch.until(some);
  await consul.agent.service.deregister("js-1");
  await watch.until(none);
  watch.end();
}

async function keys() {
  assert.strictEqual(await consul.kv.get("js/lock"), undefined);
  const {ID: session} = await consul.session.create({ttl: "30s", behavior: "delete"});
  assert.strictEqual(await consul.kv.set({key: "js/lock", value: "mine", acquire: session}), true);
  const {ID: other} = await consul.session.create({ttl: "30s"});
  assert(!(await consul.kv.set({key: "js/lock", value: "no", acquire: other})));
  const watch = follow(consul.kv.get, {key: "js/lock"});
  const held = await watch.until((data) => data);
  assert.deepStrictEqual([held.Value, held.Session], ["mine", session]);
  assert.strictEqual((await consul.session.renew(session))[0].ID, session);
  await consul.session.destroy(session);
  await watch.until((data) => !data);
  watch.end();
  await consul.session.destroy(other);
  await consul.kv.set("js/a", "1");
  assert.deepStrictEqual(await consul.kv.keys("js/"), ["js/a"]);
  await consul.kv.del({key: "js/", recurse: true});
}

services().then(keys).then(() => console.log("done")).catch((error) => { console.error(error); process.exit(1); });
"""


def register_consul(node: Node, name: str, **fields: object) -> None:
    body = {"Name": name, "Address": "10.0.0.7", "Port": 8080, **fields}
    response = node.request("PUT", "/v1/agent/service/register", body)
    assert response.status == 200, response.body


def passing(node: Node, name: str) -> int:
    return len(node.request("GET", f"/v1/health/service/{name}?passing").json())


@pytest.mark.system
def test_py_consul_client(secured: SecuredCluster, tmp_path: Path) -> None:
    # A new edge reports its CA a moment after it has registered, which raises the index of its services.
    eventually(lambda: b'"ca"' in secured.edge.request("GET", "kv/consul/node/e1").body, WAIT_S)
    script = tmp_path / "client.py"
    script.write_text(SCRIPT)
    command = [require_client(), str(script), str(secured.edge.http_port), secured.edge.token]
    env = {name: value for name, value in os.environ.items() if not name.startswith(("CONSUL_", "PYTHONPATH"))}
    result = subprocess.run(command, capture_output=True, text=True, timeout=120, env=env, cwd=tmp_path, check=False)
    assert result.stdout == "done\n", result.stderr


def test_expired_ttl_check_leaves_dns_until_next_pass(node: Node) -> None:
    register_consul(node, "expiring", Check={"TTL": "4s", "Status": "passing"})
    assert node.query("expiring.default").addresses == ["10.0.0.7"]
    eventually(lambda: node.query("expiring.default").addresses == [], WAIT_S, "removal from DNS")
    [check] = node.request("GET", "/v1/health/checks/expiring").json()
    assert (check["Status"], check["Output"]) == ("critical", "TTL expired")
    assert "expiring" in node.request("GET", "/v1/catalog/services").json()
    node.request("PUT", "/v1/agent/check/pass/service:expiring")
    assert node.query("expiring.default").addresses == ["10.0.0.7"]
    node.request("PUT", "/v1/agent/service/deregister/expiring")


@pytest.mark.system
def test_node_consul_client(secured: SecuredCluster, tmp_path: Path) -> None:
    program, folder = require_node_client("consul")
    script = tmp_path / "client.js"
    script.write_text(NODE_SCRIPT)
    env = {"PATH": os.environ["PATH"], "NODE_PATH": str(folder / "node_modules")}
    command = [program, str(script), str(secured.edge.http_port), secured.edge.token]
    result = subprocess.run(command, capture_output=True, text=True, timeout=120, env=env, cwd=tmp_path, check=False)
    assert result.stdout == "done\n", result.stderr


@pytest.mark.system
def test_dig_resolves_consul_names(node: Node) -> None:
    def dig(*question: str) -> list[str]:
        command = [
            require_tool("dig", "bind9-dnsutils"),
            f"@{HOST}",
            "-p",
            str(node.dns[1]),
            "+short",
            "+time=10",
            *question,
        ]
        return subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stdout.split("\n")[:-1]

    register_consul(node, "shop_API", Port=81, Tags=["v1"], Check={"TTL": "1h", "Status": "passing"})
    assert dig("SHOP_api.service.consul") == dig("v1.shop_api.service.dc1.consul", "+tcp") == ["10.0.0.7"]
    assert dig("_shop_api._v1.service.consul", "SRV") == ["1 1 81 0a000007.addr.dc1.consul."]
    assert dig("consul.service.consul") == dig("n1.node.consul") == [HOST]
    result = node.request("GET", "resolve?name=shop_api.service.consul&type=A").json()
    assert [response["data"] for response in result["answers"]] == ["10.0.0.7"]
    router = {"Node": "router", "Address": "192.0.2.1"}
    for method, addresses in (("register", ["192.0.2.1"]), ("deregister", [])):
        assert node.request("PUT", f"/v1/catalog/{method}", router).status == 200
        assert dig("router.node.consul") == addresses
    query = {"Name": "shop", "Service": {"Service": "shop_API", "Tags": ["!old"]}}
    id = node.request("POST", "/v1/query", query).json()["ID"]
    assert dig("shop.query.consul") == ["10.0.0.7"]
    assert node.request("DELETE", f"/v1/query/{id}").status == 200
    assert dig("shop.query.consul") == []
    node.request("PUT", "/v1/agent/check/fail/service:shop_API")
    assert dig("shop_api.service.consul") == []
    node.request("PUT", "/v1/agent/service/deregister/shop_API")


def test_critical_service_is_deregistered_after_timeout(node: Node) -> None:
    register_consul(node, "brief", Check={"TTL": "1s", "Status": "passing", "DeregisterCriticalServiceAfter": "1s"})
    eventually(lambda: "brief" not in node.request("GET", "/v1/catalog/services").json(), WAIT_S, "deregistration")
    events = node.request("GET", "events?namespace=default&service=brief").json()["events"]
    assert events[-1]["kind"] == "check_failed"
    assert "critical for 1 s" in events[-1]["detail"]


def test_checks_pass_on_any_node_and_survive_leader_loss(tmp_path: Path) -> None:
    with running_cluster(tmp_path) as cluster:
        leader, others = cluster.leader(), cluster.followers()
        register_consul(others[0], "web", Check={"TTL": "20s", "Status": "passing"})
        register_consul(leader, "expiring", Check={"TTL": "2s", "Status": "passing"})
        index = int(others[1].request("GET", "/v1/health/service/web").headers["x-consul-index"])
        leader.kill()
        eventually(lambda: _passed(others[1], "service:web"), WAIT_S, "a pass at another node")
        assert passing(others[0], "web") == 1
        assert int(others[0].request("GET", "/v1/health/service/web").headers["x-consul-index"]) >= index
        eventually(lambda: passing(others[0], "expiring") == 0, WAIT_S, "expiry of the unreported check")
        assert _listed(cluster, others, "expiring")


def _passed(node: Node, check: str) -> bool:
    return node.request("PUT", f"/v1/agent/check/pass/{check}").status == 200


def _listed(cluster: Cluster, nodes: list[Node], name: str) -> bool:
    return all(name in node.request("GET", "/v1/catalog/services").json() for node in nodes)


@pytest.mark.system
def test_victoria_metrics_discovers_targets_by_consul_sd(node: Node, tmp_path: Path) -> None:
    binary = require_tool("victoria-metrics", "victoria-metrics")
    port = free_port()
    access = {"token": node.token, "tls_config": {"ca_file": str(node.home / "ca.pem")}}
    job = {
        "job_name": "consul",
        "consul_sd_configs": [{"server": node.url, "services": ["app"], **access}],
        "relabel_configs": [{"source_labels": ["__meta_consul_service_id"], "target_label": "id"}],
    }
    config = {"scrape_configs": [job]}
    (tmp_path / "config.yml").write_text(json.dumps(config))  # JSON is YAML
    command = [binary, f"-promscrape.config={tmp_path}/config.yml", f"-httpListenAddr={HOST}:{port}"]
    command += [f"-storageDataPath={tmp_path}/data", "-promscrape.consulSDCheckInterval=1s"]

    def targets() -> list[str]:
        response = request(f"http://{HOST}:{port}", "GET", "/api/v1/targets")
        active = response.json()["data"]["activeTargets"] if response.status == 200 else []
        return sorted(target["discoveredLabels"]["__meta_consul_service_id"] for target in active)

    with (tmp_path / "log").open("wb") as log:
        process = subprocess.Popen(command, stdout=log, stderr=log, stdin=subprocess.DEVNULL)
        try:
            register_consul(
                node, "app", ID="app-1", Address=HOST, Port=node.http_port
            )  # it scrapes the targets that it finds
            eventually(lambda: targets() == ["app-1"], WAIT_S, "one target")
            register_consul(node, "app", ID="app-2", Address=HOST, Port=node.http_port)
            eventually(lambda: targets() == ["app-1", "app-2"], WAIT_S, "two targets")
            for id in ("app-1", "app-2"):
                node.request("PUT", f"/v1/agent/service/deregister/{id}")
        finally:
            process.kill()
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(10)
