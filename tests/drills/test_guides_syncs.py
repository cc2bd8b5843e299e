"""The examples of the guides to the syncs, at a node and at an edge of a cluster from ``init`` and ``join``."""

import contextlib
import json
from pathlib import Path

import pytest

from harness.cluster.requirements import require_tool
from harness.cluster.walkthrough import EDGE, Operator, operating
from harness.consul.server import running_consul
from harness.guides import Page
from harness.kubernetes.apiserver import pod, running_api_server
from harness.sources.etcd import Etcd
from harness.sources.zookeeper import ZooKeeper
from harness.waiting import eventually

pytestmark = pytest.mark.long
WEB = "web.default.svc.cluster.local"


@pytest.fixture
def etcd(operator: Operator, tmp_path: Path):
    with operator.inside():
        server = Etcd(tmp_path)
        try:
            server.start()
            yield server
        finally:
            server.stop()


def test_sync_guide(operator: Operator, etcd: Etcd) -> None:
    page = Page("integrations/syncs/guide.md")
    operator.replacements["http://10.0.0.5:2379"] = etcd.url
    etcd.write({"/skydns/local/skydns/api/x1": {"host": "10.9.0.7", "port": 8080}})

    *_, dry_run, _, _ = operator.follow(page, "Start a sync")
    assert dry_run == "register default/api/x1 10.9.0.7 8080 ready"
    operator.resolves("api.default.svc.cluster.local", "10.9.0.7")
    operator.expect("discovery sync status", "…etcd/etcd  current…")
    operator.run("curl http://127.0.0.1:8503/readyz")

    register = "discovery register api --id new --address 10.9.0.7 --port 8080 --hostname x1 --ttl 2s"
    operator.run(register)
    eventually(lambda: "withholding mirrored instance" in operator.logs(), 60, "the warning")
    operator.resolves("api.default.svc.cluster.local")
    operator.follow(page, "Roll back a takeover")
    operator.resolves("api.default.svc.cluster.local", "10.9.0.7")

    operator.run("kill $!; wait $!")
    operator.run("discovery sync remove etcd/etcd --token-file sync.token")
    operator.resolves("api.default.svc.cluster.local")


def test_etcd_and_zookeeper_guide(operator: Operator, etcd: Etcd, tmp_path: Path) -> None:
    require_tool("etcdctl", "etcd-client")
    zookeeper = ZooKeeper(tmp_path)
    operator.replacements |= {"10.0.0.2:2379": etcd.url, "zk-1:2181,zk-2:2181,zk-3:2181": zookeeper.address}
    with contextlib.ExitStack() as stack:
        stack.callback(zookeeper.stop)
        zookeeper.start()
        stack.enter_context(zookeeper.curator("web", 8081, {"z1": "10.9.0.8"}))
        *_, srv = operator.follow(Page("integrations/etcd-zookeeper/migration.md"), "Try the syncs")
        assert srv == f"0 1 8081 z1.{WEB}."
        operator.resolves(WEB, "10.0.0.7", "10.9.0.8")


def test_consul_sync_guide(operator: Operator, tmp_path: Path) -> None:
    with operator.inside(), running_consul(tmp_path) as consul:
        operator.replacements |= {f"10.0.0.{number}": consul.url for number in (1, 2, 3)}
        consul.call("PUT", "/v1/agent/service/register", {"Name": "web", "Address": "10.9.0.7", "Port": 80})
        *_, answer = operator.follow(Page("integrations/consul/sync.md"), "Mirror Consul's services")
        assert answer == "10.9.0.7"

        operator.run("discovery register db --address 10.9.0.8 --port 5432 --ttl none")
        eventually(lambda: consul.call("GET", "/v1/health/service/db?passing"), 60, "the copy in Consul")
        operator.expect("discovery sync status", "…consul/consul  current…")


def test_kubernetes_guide(operator: Operator, tmp_path: Path) -> None:
    page = Page("integrations/kubernetes/guide.md")
    with operator.inside(), running_api_server(tmp_path / "kubernetes") as server:
        operator.write(".kube/config", json.dumps(server.config()).replace('"test"', '"blue"'))
        operator.replacements["./web"] = "sleep infinity"
        operator.follow(page, "Export")
        operator.expect("kubectl get endpointslices --namespace shop", "…10.0.0.5…")
        operator.run("kill $!; wait $!; true")

        server.service("cart", "shop", ports=[{"name": "http", "port": 80}])
        server.slice("cart", pod("cart-0", "10.9.0.7"), namespace="shop")
        operator.replacements["web.shop"] = "cart.shop"
        *_, answer = operator.follow(page, "Import Services")
        assert answer == "10.9.0.7"
        operator.expect("discovery sync status", "…kubernetes/blue…current…")


@pytest.mark.parametrize("host", ["n1", EDGE], ids=["node", "edge"])
def test_sites_guide(host: str, tmp_path: Path) -> None:
    with operating(tmp_path, host, others=["east"], init="--datacenter west") as operator:
        operator.run("discovery init --datacenter east", "east")
        operator.replacements["10.1.0.1"] = operator.machines["east"].address
        operator.follow(Page("integrations/syncs/sites.md"), "Mirror a site", "Fail over to another site")

        operator.run("kill $!; wait $!")
        operator.follow(Page("integrations/syncs/guide.md"), "Change the source")
        assert "/source" not in operator.run("discovery kv list sync/")
