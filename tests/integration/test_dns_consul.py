"""The Consul zone of a real node: from a request to the Consul API to the answers of its workers."""

import pytest

from harness.cluster.nodes import Node
from harness.waiting import eventually

pytestmark = pytest.mark.serve("--agent-meta", "rack=a", "--dns-txt-meta", "rack", init=["--datacenter", "eu"])


@pytest.fixture(scope="module", autouse=True)
def own_records(node: Node) -> None:
    eventually(lambda: data(node, "n1.node", "TXT"), what="the agent's registration")
    eventually(lambda: data(node, "consul.service"), what="the node's own instance")


def data(node: Node, name: str, rtype: str = "A") -> list[str]:
    """Return the RDATA of the answers for a name in the Consul zone."""
    return node.query(f"{name}.consul.", rtype).addresses


def send(node: Node, path: str, body: object = None, method: str = "PUT") -> None:
    response = node.request(method, f"/v1/{path}", body)
    assert response.status == 200, response.body


def test_inherited_address_has_node_as_srv_target(node: Node) -> None:
    send(node, "agent/service/register", {"Name": "api", "Port": 80, "Weights": {"Passing": 7, "Warning": 2}})
    assert data(node, "api.service.eu", "SRV") == ["1 7 80 n1.node.eu.consul."]
    assert data(node, "api.service") == data(node, "n1.node.eu") == ["127.0.0.1"]
    assert '"rack=a"' in data(node, "n1.node", "TXT")
    assert data(node, "consul.service", "SRV")[0].endswith(" n1.node.eu.consul.")


def test_service_follows_its_node_to_host_name(node: Node) -> None:
    send(node, "catalog/register", {"Node": "ext", "Address": "10.0.0.1", "Service": {"Service": "mv", "Port": 80}})
    assert data(node, "mv.service", "SRV") == ["1 1 80 ext.node.eu.consul."]
    send(node, "catalog/register", {"Node": "ext", "Address": "db.corp.test"})
    assert data(node, "mv.service") == data(node, "ext.node") == ["db.corp.test."]
    assert data(node, "mv.service", "SRV") == ["1 1 80 db.corp.test."]
    assert node.query("mv.default").answers[0] == "db.corp.test."


def test_template_applies_warnings_and_node_metadata(node: Node) -> None:
    check = {"TTL": "300s", "Status": "passing"}
    send(node, "agent/service/register", {"Name": "shop", "Address": "10.0.0.2", "Check": check})
    service = {"Service": "${match(1)}", "OnlyPassing": True, "NodeMeta": {"rack": "${match(2)}"}}
    template = {"Type": "name_prefix_match", "Regexp": "^q-(.+)-(.+)$"}
    send(node, "query", {"Name": "q-", "Template": template, "Service": service}, "POST")
    assert (data(node, "q-shop-a.query"), data(node, "q-shop-b.query")) == (["10.0.0.2"], [])
    send(node, "agent/check/warn/service:shop")
    assert (data(node, "q-shop-a.query"), data(node, "shop.service")) == ([], ["10.0.0.2"])


def test_check_reports_and_outputs_keep_serial(node: Node) -> None:
    check = {"TTL": "300s", "Status": "passing"}
    send(node, "agent/service/register", {"Name": "quiet", "Address": "10.0.0.3", "Check": check})
    serial = node.serial()
    for number in range(3):
        send(node, f"agent/check/pass/service:quiet?note=output{number}")
    assert node.serial() == serial


def test_cluster_setting_switches_zone(node: Node) -> None:
    for enabled, rcode in ((False, "REFUSED"), (True, "NOERROR")):
        assert node.request("PUT", "settings", {"consul_ids": "agent", "consul_zone": enabled}).status == 200
        eventually(lambda rcode=rcode: node.query("consul.service.consul.").rcode == rcode, what=rcode)
        assert node.request("GET", "resolve?name=consul.service.consul&type=A").json()["rcode"] == rcode


def test_other_sites_reach_workers_without_changing_the_serial(node: Node) -> None:
    names = ("cart.default.svc.cluster.local.", "cart.service.consul.", "cart.query.consul.")

    def answers() -> set[tuple[str, ...]]:
        resolved = [node.request("GET", f"resolve?name={name}&type=A").json()["answers"] for name in names]
        by_workers = {node.query(name).answers for name in names * 3}
        return by_workers | {tuple(record["data"] for record in records) for records in resolved}

    assert node.request("PUT", "namespaces/default/services/cart", {"failover": ["east", "*"]}).status == 201
    send(node, "query", {"Name": "cart", "Service": {"Service": "cart", "Failover": {"NearestN": 2}}}, "POST")
    serial = node.serial()
    for site, address in (("west", "10.0.2.1"), ("east", "10.0.1.1")):
        assert node.register("cart", "a", address, f"default@{site}", ttl=None).status == 201
        assert answers() == {(address,)}
    assert node.serial() == serial
    assert data(node, "cart.service.west") == ["10.0.2.1"]
    assert node.request("PUT", "kv/sync/cluster/east/stale", b'{"since": 1}').status in (200, 201)
    eventually(lambda: answers() == {("10.0.2.1",)}, what="the stale mark")
    assert node.register("cart", "a", "10.0.0.1", ttl=None).status == 201
    assert answers() == {("10.0.0.1",)}
    assert node.query("cart.default.svc.clusterset.local.").addresses == ["10.0.0.1", "10.0.1.1", "10.0.2.1"]


def test_named_port_has_its_own_name(node: Node) -> None:
    ports = [{"Name": "http", "Port": 80, "Default": True}, {"Name": "admin", "Port": 81}]
    send(node, "agent/service/register", {"Name": "multi", "Ports": ports})
    assert data(node, "multi.service.admin.port", "SRV") == ["1 1 81 n1.node.eu.consul."]
    assert data(node, "multi.service.http.port.eu.dc", "SRV") == ["1 1 80 n1.node.eu.consul."]


def test_session_check_is_refused_with_its_whole_registration(node: Node) -> None:
    check = {"CheckID": "esm", "Name": "ESM", "Type": "session", "Definition": {"SessionName": "esm"}}
    response = node.request("PUT", "/v1/catalog/register", {"Node": "esm", "Address": "10.0.0.8", "Check": check})
    assert response.status == 400
    assert b"Check type session is not supported" in response.body
    assert node.request("GET", "/v1/catalog/node/esm").json() is None
