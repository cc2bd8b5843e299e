"""DNS needs no token, so it withholds the metadata that may hold credentials."""

import pytest

from harness.waiting import eventually


@pytest.fixture(scope="module", autouse=True)
def _instances(node):
    fields = {"instanceId": "o1", "app": "ORDERS", "hostName": "o1", "ipAddr": "10.0.0.5", "status": "UP"}
    fields |= {"port": {"$": 8080, "@enabled": "true"}, "leaseInfo": {"durationInSecs": 600}}
    fields |= {"dataCenterInfo": {"name": "MyOwn"}, "metadata": {"user.name": "actuator"}}
    assert node.request("POST", "/eureka/apps/ORDERS", {"instance": fields}).status == 204
    node.register("web", "w1", "10.0.0.6", ttl=None, ports={"http": 80}, meta={"dbPassword": "hunter2", "rack": "r7"})


def browse(host) -> str:
    """Return the response that lists both instances, with their TXT records in its additional section."""
    eventually(lambda: len(host.query("_http._tcp.default", "PTR", tcp=True).answers) == 2)
    return str(host.query("_http._tcp.default", "PTR", tcp=True).message)


def test_browsing_shows_no_credentials_by_default(agent):
    response = browse(agent)
    assert "rack=r7" in response
    assert "hunter2" not in response
    assert "actuator" not in response
    assert "eureka." not in response


@pytest.mark.parametrize("setting", ["all", "none"])
def test_setting_publishes_all_metadata_or_none(secured, setting):
    response = browse(secured.join(id=f"shows-{setting}", options=["--dns-txt-meta", setting]))
    for pair in ("rack=r7", "dbPassword=hunter2", "user.name=actuator"):
        assert (pair in response) == (setting == "all")
