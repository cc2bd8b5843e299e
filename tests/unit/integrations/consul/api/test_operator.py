"""The Consul endpoints that describe agents and the cluster, event filters, and the refused operator endpoints."""

from typing import Any

import pytest

from harness.api.server import serving


async def get(client: Any, path: str) -> Any:
    response = await client.request("GET", f"/v1/{path}")
    assert response.status == 200, response.body
    return response.json


async def test_members_list_edges_as_clients(client: Any) -> None:
    await client.add_edge("h4", "10.0.0.4")
    await client.request("PUT", "/v1/catalog/register", {"Node": "external", "Address": "10.0.0.8"})
    members = [
        (member["Name"], member["Tags"]["role"], member["Status"]) for member in await get(client, "agent/members")
    ]
    assert members == [("n1", "consul", 1), ("h4", "node", 1)]
    described = await get(client, "agent/self")
    assert (described["Config"]["NodeName"], described["Member"]["Name"]) == ("n1", "n1")


async def test_agent_self_has_what_nomad_fingerprints(registry: Any) -> None:
    async with serving(registry, dns_addresses=("127.0.0.1:8600", "[fd00::4]:53")) as client:
        described = await get(client, "agent/self")
    assert described["Member"]["Tags"]["build"].startswith("1.20.0:")
    config = described["DebugConfig"]
    assert [config[name] for name in ("ConnectEnabled", "GRPCPort", "GRPCTLSPort", "DNSPort")] == [False, -1, -1, 53]
    assert config["DNSAddrs"] == [
        "tcp://[fd00::4]:53", "tcp://127.0.0.1:8600", "udp://[fd00::4]:53", "udp://127.0.0.1:8600"
    ]  # fmt: skip


async def test_autopilot_reports_unreachable_member(client: Any, registry: Any) -> None:
    for name, role in (("n2", "follower"), ("n3", "follower"), ("n4", "learner")):
        registry.set_member(name, role=role)
    health = await get(client, "operator/autopilot/health")
    assert (health["Healthy"], health["FailureTolerance"]) == (True, 1)
    servers = (await get(client, "operator/raft/configuration"))["Servers"]
    assert [(server["Leader"], server["Voter"]) for server in servers] == [
        (True, True), (False, True), (False, True), (False, False)
    ]  # fmt: skip
    registry.set_member("n2", alive=False)
    response = await client.request("GET", "/v1/operator/autopilot/health")
    assert (response.status, response.json["Healthy"], response.json["FailureTolerance"]) == (429, False, 0)
    state = await get(client, "operator/autopilot/state")
    assert [server["Status"] for server in state["Servers"].values()] == ["leader", "voter", "voter", "non-voter"]
    assert state["Servers"][state["Leader"]]["Name"] == "n1"


async def test_metrics_come_as_json_or_prometheus_text(client: Any) -> None:
    text = (await client.request("GET", "/v1/agent/metrics?format=prometheus")).body.decode()
    metrics = await get(client, "agent/metrics")
    for kind in ("Gauges", "Counters"):
        assert metrics[kind]
        assert all(metric["Name"] in text for metric in metrics[kind] if metric["Name"].startswith("process_"))


@pytest.mark.parametrize(
    ("method", "path", "remedy"),
    [
        ("PUT", "agent/join/10.0.0.1", "discovery edge"),
        ("DELETE", "operator/raft/peer?id=1", "discovery members remove"),
        ("PUT", "operator/autopilot/configuration", "discovery members"),
    ],
)
async def test_unsupported_operation_names_remedy(client: Any, method: str, path: str, remedy: str) -> None:
    response = await client.request(method, f"/v1/{path}")
    assert (response.status, remedy in response.body.decode()) == (501, True)


@pytest.mark.usefixtures("agent_scope")
async def test_event_filters_select_agents_when_event_is_fired(client: Any) -> None:
    h4, h5 = await client.add_edge("h4", "10.0.0.4"), await client.add_edge("h5", "10.0.0.5")
    await h4.request("PUT", "/v1/agent/service/register", {"Name": "web", "Tags": ["v1"]})
    await h5.request("PUT", "/v1/agent/service/register", {"Name": "web", "Tags": ["v2"]})
    filters = {"all": "", "node": "node=5$", "web": "service=^we", "v1": "service=web&tag=1", "db": "service=db"}
    for name, query in filters.items():
        assert (await client.request("PUT", f"/v1/event/fire/{name}?{query}")).status == 200
    await h4.request("PUT", "/v1/agent/service/deregister/web")
    await h5.request("PUT", "/v1/agent/service/register", {"Name": "db"})
    listed = [[event["Name"] for event in await get(host, "event/list")] for host in (client, h4, h5)]
    assert listed == [["all"], ["all", "web", "v1"], ["all", "node", "web"]]


@pytest.mark.usefixtures("agent_scope")
@pytest.mark.parametrize("query", ["node=(", "service=[", "tag=v1"])
async def test_invalid_event_filter_is_rejected(client: Any, query: str) -> None:
    assert (await client.request("PUT", f"/v1/event/fire/e?{query}")).status == 400
    assert await get(client, "event/list") == []
