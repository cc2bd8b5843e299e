"""Instances whose address is a host name or is omitted, in every native response."""

import pytest

from discovery.base import feature_levels
from discovery.base.command import Put
from discovery.base.model import Instance, Port
from discovery.cluster.feed import edge_frames

WEB = "/api/v1/namespaces/default/services/web/instances"
NAMED = Instance("default", "web", "db.1", ("db.example",), (Port("http", 80),))


@pytest.mark.parametrize("body", [{"address": "DB.Example."}, {"addresses": ["db.example"]}])
async def test_host_name_is_normalized(client, body):
    response = await client.request("PUT", f"{WEB}/db.1", body)
    assert (response.status, response.json["addresses"]) == (201, ["db.example"])


@pytest.mark.parametrize(
    ("body", "field"),
    [
        ({"address": "10.0.0.256"}, "address"),
        ({"address": ""}, "address"),
        ({"addresses": []}, "addresses"),
        ({"addresses": ["10.0.0.1", "db.example"]}, "addresses[1]"),
    ],
)
async def test_invalid_address_changes_nothing(client, registry, body, field):
    response = await client.request("PUT", f"{WEB}/a", body)
    assert (response.status, [name for name, _ in response.errors]) == (400, [field])
    assert not registry.store.instances("default", "web")


@pytest.mark.parametrize(
    ("source", "locality", "address"),
    [("127.0.0.1", "host", "10.0.0.4"), ("172.17.0.2", "container", "10.0.0.4"), ("10.9.0.1", "remote", "10.9.0.1")],
)
async def test_omitted_address_is_that_of_the_clients_host(client, registry, source, locality, address):
    registry.enable_agents()
    await client.add_edge("e1", "10.0.0.4")
    body = {"checks": [{"type": "tcp", "port": 80}]}
    response = await client.via("e1", source, locality).request("PUT", f"{WEB}/a", body)
    assert (response.status, response.json["addresses"]) == (201, [address])
    assert registry.store.instance("default", "web", "a").spec.checks.node == "e1"


async def test_warning_and_node_appear_only_when_set(client, registry):
    registry.register(NAMED)
    registry.register(Instance("default", "web", "x", ("10.0.0.1",), node="e1", warning=True))
    items = (await client.request("GET", WEB)).json["instances"]
    assert [(item.get("node", ""), item.get("warning", "")) for item in items] == [("", ""), ("e1", True)]


async def test_prometheus_gets_the_host_name(client, registry):
    registry.register(NAMED)
    registry.register(Instance("default", "web", "x", ("10.0.0.1",), NAMED.ports, priority=5))
    targets = (await client.request("GET", "/api/v1/sd/prometheus")).json
    assert [group["targets"] for group in targets] == [["db.example:80"], ["10.0.0.1:80"]]


async def test_feed_of_an_old_edge_lacks_the_secrets_of_a_check_that_no_edge_runs(client, registry):
    headers = {edge_frames.LEVEL_HEADER: str(feature_levels.FLOOR)}
    await registry.write(Put("consul/check/web/a/http", b'{"definition":{"header":{"X-Key":["secret"]}}}'))
    state = edge_frames.unpack([(await client.request("GET", "/api/v1/feed", headers=headers)).body])
    changes = b""
    async with client.session.get(f"http://127.0.0.1:{client.port}/api/v1/feed?since=0", headers=headers) as response:
        while b"}}" not in changes:
            changes += await response.content.readany()
    values = [state.key("consul/check/web/a/http").value, state.changes_since(0)[0].changes[0].record.value, changes]
    assert [b"secret" in value for value in values] == [False] * 3
