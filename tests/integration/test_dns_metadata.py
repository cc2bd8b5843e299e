"""DNS needs no token, so it shows only the metadata that the operator has listed."""

import pytest

from harness.cluster.cli import run_cli
from harness.waiting import eventually

PAIRS = ("DATABASE_URL=postgres://app:pw@db/x", "rack=r7", "version=2", "user.name=actuator")


@pytest.fixture(scope="module", autouse=True)
def _instances(node):
    fields = {"instanceId": "o1", "app": "ORDERS", "hostName": "o1", "ipAddr": "10.0.0.5", "status": "UP"}
    fields |= {"port": {"$": 8080, "@enabled": "true"}, "leaseInfo": {"durationInSecs": 600}}
    fields |= {"dataCenterInfo": {"name": "MyOwn"}, "metadata": {"user.name": "actuator"}}
    assert node.request("POST", "/eureka/apps/ORDERS", {"instance": fields}).status == 204
    meta = [f"--meta={pair}" for pair in PAIRS[:3]]
    run_cli("register", "billing", "--id", "b1", "--address", "10.0.0.6", "--port", "http=8080", "--ttl", "none", *meta)
    catalog_node = {"Node": "far", "Address": "10.0.0.7", "NodeMeta": {"rack": "r7"}}
    assert node.request("PUT", "/v1/catalog/register", catalog_node).status == 200


def shown(host) -> set[str]:
    """Return the pairs in the list of both instances, which has their TXT records in its additional section."""
    eventually(lambda: len(host.query("_http._tcp.default", "PTR", tcp=True).answers) == 2)
    response = str(host.query("_http._tcp.default", "PTR", tcp=True).message)
    return {pair for pair in PAIRS if pair in response}


def test_dns_shows_no_metadata_by_default(agent):
    assert shown(agent) == set()
    assert agent.query("b1._http._tcp.billing.default", "TXT").answers == ('""',)
    assert "rack" not in str(agent.query("b1._http._tcp.billing.default", "ANY", tcp=True).message)
    eventually(lambda: agent.query("far.node.consul.").addresses == ["10.0.0.7"])
    assert agent.query("far.node.consul.", "TXT").answers == ()


@pytest.mark.parametrize(
    ("setting", "pairs"), [("all", PAIRS), ("filtered", ()), ("rack,user.name", ("rack=r7", "user.name=actuator"))]
)
def test_setting_chooses_the_metadata(secured, setting, pairs):
    edge = secured.join(id=f"shows-{len(pairs)}", options=["--dns-txt-meta", setting])
    assert shown(edge) == set(pairs)
