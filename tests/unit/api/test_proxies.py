"""A client behind an HTTP proxy, which runs on the host of the node or edge here."""

import copy
from typing import Any

import pytest

from discovery.api.edge.forwarder import Link
from discovery.api.edge.upstream import Upstream
from discovery.base.reserved_keys.agents import AgentInfo
from discovery.client.servers import to_list
from harness.api.server import serving

pytestmark = pytest.mark.usefixtures("agent_scope")
WEB = "/api/v1/namespaces/default/services/web/instances/web-0"
CONSUL = "/v1/agent/service/register"
EUREKA = "/eureka/apps/WEB"
PLACEHOLDERS = {
    "instance": {
        "instanceId": "web-0",
        "app": "WEB",
        "ipAddr": "127.0.0.1",
        "hostName": "localhost",
        "dataCenterInfo": {"name": "MyOwn"},
    }
}
LOOPBACK_CHECK = {"type": "http", "target": "127.0.0.1", "port": 8500}
OWN = "10.0.0.4"
CLIENT = "192.0.2.11"
FORWARDED = {"X-Forwarded-For": CLIENT}
TRUSTED = ("127.0.0.1", "10.9.0.0/16")


class Registered:
    """The state of an edge that has registered as an agent."""

    registered = True
    is_contested = False
    refusal = ""


@pytest.fixture(params=["node", "edge"])
async def agents(request, registry):
    """A node or an edge that trusts no proxy, and one that trusts those on its host."""
    if request.param == "node":
        agent = AgentInfo("n1", OWN)
        async with (
            serving(registry, agent=agent) as wary,
            serving(registry, agent=agent, trusted_proxies=TRUSTED) as trusting,
        ):
            yield wary, trusting
        return

    async def caught_up(history: str, revision: int) -> bool:
        return True

    def edge(**options: Any) -> Any:
        replica: Any = copy.copy(registry)
        replica.node_id = "e1"
        servers = to_list([f"http://127.0.0.1:{node.port}"])
        link = Link(Upstream(servers.order, servers), Registered(), caught_up=caught_up)
        return serving(replica, link=link, agent=AgentInfo("e1", OWN, "edge"), **options)

    async with serving(registry) as node, edge() as wary, edge(trusted_proxies=TRUSTED) as trusting:
        await node.add_edge("e1", OWN)
        yield wary, trusting


@pytest.fixture
def wary(agents):
    return agents[0]


@pytest.fixture
def trusting(agents):
    return agents[1]


async def instance(client):
    [found] = (await client.request("GET", WEB.removesuffix("/web-0"))).json["instances"]
    return found


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [("PUT", WEB, {}), ("PUT", CONSUL, {"Name": "web"}), ("POST", EUREKA, PLACEHOLDERS)],
    ids=["native", "consul", "eureka"],
)
async def test_client_of_trusted_proxies_gets_its_own_address(trusting, method, path, body):
    await trusting.request(method, path, body, {"X-Forwarded-For": f"198.51.100.1, {CLIENT}, 10.9.0.2"})

    assert (await instance(trusting))["addresses"] == [CLIENT]


async def test_client_of_a_trusted_proxy_does_not_get_the_proxys_host(trusting):
    await trusting.request("PUT", WEB, {}, FORWARDED)

    assert "host" not in await instance(trusting)


async def test_client_on_the_host_of_a_trusted_proxy_gets_the_address_of_that_host(trusting):
    await trusting.request("PUT", WEB, {}, {"X-Forwarded-For": "127.0.0.1"})

    assert (await instance(trusting))["addresses"] == [OWN]


async def test_direct_client_at_the_address_of_a_trusted_proxy_stays_local(trusting):
    response = await trusting.request("PUT", WEB, {"checks": [LOOPBACK_CHECK]})

    assert response.status == 201


@pytest.mark.parametrize(
    "headers", [FORWARDED, {"Forwarded": f"for={CLIENT}"}, {"x-real-ip": CLIENT}, {"Via": "1.1 squid"}], ids=str
)
async def test_registration_without_an_address_through_another_proxy_is_refused(wary, headers):
    native = await wary.request("PUT", WEB, {}, headers)
    consul = await wary.request("PUT", CONSUL, {"Name": "web"}, headers)

    assert native.status == 400
    assert b"http.trusted_proxies" in native.body
    assert consul.status == 400
    assert b"http.trusted_proxies" in consul.body


async def test_registration_is_refused_if_a_trusted_proxy_names_no_client(trusting):
    response = await trusting.request("PUT", WEB, {}, {"X-Forwarded-Proto": "https"})

    assert response.status == 400
    assert b"X-Forwarded-For" in response.body
    assert b"http.trusted_proxies" not in response.body


@pytest.mark.parametrize(("headers", "lacks_header"), [(FORWARDED, False), ({"Via": "1.1 squid"}, True)], ids=str)
async def test_refusal_asks_another_proxy_for_a_header_only_if_it_sends_none(wary, headers, lacks_header):
    response = await wary.request("PUT", WEB, {}, headers)

    assert (b"X-Forwarded-For" in response.body) == lacks_header


async def test_stated_address_is_accepted_through_any_proxy(wary):
    await wary.request("PUT", WEB, {"address": CLIENT}, FORWARDED)

    found = await instance(wary)
    assert found["addresses"] == [CLIENT]
    assert "host" not in found


@pytest.mark.parametrize(("forwarded_for", "address"), [(CLIENT, CLIENT), ("127.0.0.1", OWN)])
async def test_eureka_believes_any_proxy_about_a_placeholder(wary, forwarded_for, address):
    await wary.request("POST", EUREKA, PLACEHOLDERS, {"X-Forwarded-For": forwarded_for})

    assert (await instance(wary))["addresses"] == [address]


@pytest.mark.parametrize("forwarded_for", [CLIENT, "127.0.0.1"])
async def test_client_of_a_proxy_cannot_check_the_loopback_of_its_host(agents, forwarded_for):
    body = {"address": CLIENT, "checks": [LOOPBACK_CHECK]}
    for agent in agents:
        response = await agent.request("PUT", WEB, body, {"X-Forwarded-For": forwarded_for})
        assert response.status == 400
        assert b"loopback" in response.body


async def test_rate_limit_counts_each_client_of_a_trusted_proxy(registry):
    async with serving(registry, rate_limit=1, trusted_proxies=TRUSTED) as node:
        for number in range(5):
            response = await node.request("GET", "/healthz", None, {"X-Forwarded-For": f"192.0.2.{number}"})
            assert response.status == 200


async def test_resolve_answers_for_the_client_of_a_trusted_proxy(trusting):
    await trusting.request("GET", "/api/v1/resolve?name=web.default.svc.cluster.local", None, FORWARDED)

    assert trusting.server.app.resolver.client == CLIENT


async def test_resolve_does_not_answer_for_the_host_of_another_proxy(wary):
    await wary.request("GET", "/api/v1/resolve?name=web.default.svc.cluster.local", None, FORWARDED)

    assert wary.server.app.resolver.client == "0.0.0.0"


# The web UI


@pytest.mark.parametrize(
    "headers",
    [
        {"Origin": f"http://{OWN}:8080"},  # nginx replaces Host by default
        {"Origin": "https://ui:8443", "Host": "ui"},  # its $host has no port
        {"Origin": "https://ui:8443", "X-Forwarded-Host": "ui:8443"},
        {"Origin": "https://ui:8443", "Forwarded": f'for={CLIENT};host="ui:8443"'},
        {"Origin": "https://ui:8443", "Sec-Fetch-Site": "same-origin"},
    ],
    ids=str,
)
async def test_page_of_a_proxy_may_write_only_if_the_proxy_is_trusted(wary, trusting, headers):
    refused = await wary.request("PUT", WEB, {"address": CLIENT}, FORWARDED | headers)
    accepted = await trusting.request("PUT", WEB, {"address": CLIENT}, FORWARDED | headers)

    assert refused.status == 403
    assert b"http.trusted_proxies" in refused.body
    assert accepted.status == 201


@pytest.mark.parametrize(
    "headers",
    [
        {"Origin": "http://10.9.0.77"},
        {"Origin": "null"},
        {"Origin": "https://ui:9000", "Host": "ui", "Sec-Fetch-Site": "same-site"},
        {"Origin": "https://other.example.net", "X-Forwarded-Host": "ui"},
        {"Origin": "https://other.example.net", "X-Forwarded-Host": "other.example.net"},
        {"Origin": "https://other.example.net", "Sec-Fetch-Site": "same-origin"},
    ],
    ids=str,
)
async def test_page_of_another_site_may_not_write_through_a_trusted_proxy(registry, headers):
    async with serving(registry, trusted_proxies=TRUSTED) as node:
        response = await node.request("PUT", WEB, {"address": CLIENT}, FORWARDED | headers)
    assert response.status == 403


async def test_page_with_a_name_in_http_hosts_may_write_through_a_trusted_proxy(registry):
    headers = FORWARDED | {"Origin": "http://ui.example.com"}
    async with serving(registry, trusted_proxies=TRUSTED, names=frozenset({"ui.example.com"})) as node:
        response = await node.request("PUT", WEB, {"address": CLIENT}, headers)
    assert response.status == 201
