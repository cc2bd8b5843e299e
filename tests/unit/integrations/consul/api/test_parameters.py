"""A parameter, header or field that would change the result is applied or refused, but never ignored."""

import re

import pytest

from discovery.integrations.consul.routes import ROUTES

pytestmark = pytest.mark.usefixtures("agent_scope")


async def test_every_route_refuses_another_namespace(client, registry):
    revision = registry.store.revision
    for route in ROUTES:
        for method in route.methods:
            response = await client.request(method, re.sub(r"\{.*?\}", "x", route.pattern) + "?ns=team-a")
            assert (response.status, b"parameter ns" in response.body) == (400, True), (method, route.pattern)
    assert registry.store.revision == revision


async def test_other_tenants_are_refused_in_every_spelling(client):
    queries = ["namespace=a", "partition=a", "ap=a", "peer=a", "peer=default", "sameness-group=a", "sg=a", "ns=*"]
    for query in [*queries, "ns=&ns=a", "stale&%6Es=a"]:
        assert (await client.request("GET", f"/v1/health/service/web?{query}")).status == 400, query
    for header in ("X-Consul-Namespace", "x-consul-partition"):
        response = await client.request("PUT", "/v1/kv/a", b"1", {header: "team-a"})
        assert (response.status, header.lower() in response.body.decode().lower()) == (400, True)
    assert (await client.request("GET", "/v1/kv/a")).status == 404


async def test_defaults_of_clients_are_accepted(client):
    headers = {"X-Consul-Namespace": "default", "X-Consul-Partition": "", "Cache-Control": "max-age=30"}
    for path in (
        "health/service/web?ns=default&partition=Default&peer=&sameness-group=&ns&cached&merge-central-config",
        "catalog/service/nomad?dc=dc1&near=_agent&stale=&tag=rpc&wait=2000ms",
        "catalog/services?connect=true&dns=1",
        "agent/members?segment=_all",
    ):
        assert (await client.request("GET", f"/v1/{path}", headers=headers)).status == 200, path


async def test_parameters_of_one_endpoint_are_refused(client):
    await client.request("POST", "/v1/query", {"Name": "q", "Service": {"Service": "web"}})
    assert (await client.request("GET", "/v1/query/q/execute?connect=false")).status == 200
    for method, path in (
        ("GET", "query/q/execute?connect=true"),
        ("GET", "agent/members?segment=alpha"),
        ("GET", "event/list?filter=Name==a"),
        ("PUT", "agent/force-leave/h4?wan=1"),
    ):
        response = await client.request(method, f"/v1/{path}")
        assert (response.status, b"not supported" in response.body) == (400, True), path


async def test_other_tenants_are_refused_in_bodies(client):
    await client.request("PUT", "/v1/catalog/register", {"Node": "db", "Address": "10.0.0.8"})
    failover = {"Targets": [{"Datacenter": "east", "Namespace": "a"}]}
    for method, path, body in (
        ("PUT", "catalog/deregister", {"Node": "db", "Partition": "a"}),
        ("PUT", "catalog/deregister", {"Node": "db", "PeerName": "a"}),
        ("PUT", "catalog/deregister", {"Node": "db", "EnterpriseMeta": {"Namespace": "a"}}),
        ("PUT", "session/create", {"Namespace": "a"}),
        ("PUT", "session/create", {"ServiceChecks": [{"ID": "serfHealth", "Namespace": "a"}]}),
        ("PUT", "agent/service/register", {"Name": "web", "Check": {"TTL": "5s", "Namespace": "a"}}),
        ("POST", "query", {"Service": {"Service": "web", "Failover": failover}}),
    ):
        response = await client.request(method, f"/v1/{path}", body)
        assert (response.status, b"supported" in response.body) == (400, True), body
    assert (await client.request("GET", "/v1/catalog/node/db")).json["Node"]["Node"] == "db"


async def test_other_spellings_are_applied(client):
    await client.request("PUT", "/v1/kv/a/b/c", b"1")
    assert (await client.request("GET", "/v1/kv/a/?keys&seperator=/")).json == ["a/b/"]
    assert (await client.request("GET", "/v1/kv/a/b/c?datacenter=east")).body == b"No path to datacenter"


async def test_members_are_filtered(client):
    await client.add_edge("h4", "10.0.0.4")
    members = (await client.request("GET", "/v1/agent/members?filter=Tags.role==node")).json
    assert [member["Name"] for member in members] == ["h4"]


@pytest.mark.parametrize(("query", "barriers"), [("max_stale=5s", 2), ("max_stale=1m", 0), ("leader", 2), ("stale", 0)])
async def test_read_asks_the_leader_if_the_copy_is_too_old(client, registry, monkeypatch, query, barriers):
    await client.register("a")
    calls = []

    async def barrier():
        calls.append(1)

    monkeypatch.setattr(registry, "barrier", barrier)
    monkeypatch.setattr(registry, "staleness_ms", lambda: 10_000)
    for _ in range(2):  # the second response could come from the cache
        assert (await client.request("GET", f"/v1/health/service/web?{query}")).status == 200
    assert len(calls) == barriers


async def test_near_sorts_by_host_zone_and_region(client):
    for node, region, zone in (("a", "us", "x"), ("b", "eu", "y"), ("c", "eu", "x"), ("d", "eu", "x")):
        body = {"Node": node, "Address": "10.0.0.8", "Locality": {"Region": region, "Zone": zone}}
        body |= {"Service": {"Service": "web"}, "Check": {"Name": "up", "ServiceID": "web", "Status": "passing"}}
        assert (await client.request("PUT", "/v1/catalog/register", body)).status == 200
    await client.request("POST", "/v1/query", {"Name": "q", "Service": {"Service": "web", "Near": "a"}})

    async def nodes(path):
        found = (await client.request("GET", f"/v1/{path}")).json
        names = (item["Node"] for item in (found["Nodes"] if isinstance(found, dict) else found))
        return "".join(name if isinstance(name, str) else name["Node"] for name in names).replace("n1", "")

    for path in ("catalog/nodes", "catalog/service/web", "health/service/web", "health/checks/web", "health/state/any"):
        assert await nodes(f"{path}?near=d") == "dcba", path
        assert await nodes(f"{path}?near=unknown") == await nodes(path), path
    assert await nodes("query/q/execute?limit=1") == "a"
    assert await nodes("query/q/execute?limit=3&near=d") == "dcb"


async def test_near_agent_puts_its_own_host_first(client):
    await client.register("a", host="h4")
    await client.register("b", host="n1")
    entries = (await client.request("GET", "/v1/health/service/web?near=_agent")).json
    assert [entry["Service"]["ID"] for entry in entries] == ["web:b", "web:a"]
