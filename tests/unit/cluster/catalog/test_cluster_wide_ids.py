"""Entries that were stored with cluster-wide IDs, and clusters that had chosen such IDs."""

import pytest

from discovery.base.command import Put
from discovery.base.reserved_keys import catalog_names
from discovery.base.reserved_keys.agents import (
    SETTINGS_KEY,
    AgentInfo,
    Caller,
    ClusterSettings,
    stored_flags,
    stored_settings,
)
from discovery.daemon.node.setting_defaults import SettingDefaults
from harness.api.cluster_wide_ids import store_node_check, store_service
from harness.api.server import serving

TTL = {"TTL": "300s", "Status": "passing"}
AT_H2 = Caller("h2", "10.0.0.2", "127.0.0.1", "host")
REMOTE = Caller("h2", "10.0.0.2", "10.0.0.9", "remote")


@pytest.fixture(params=[None, ClusterSettings("cluster")], ids=["no settings", "chosen"])
async def client(request, registry):
    if request.param:
        registry.enable_agents(request.param)
    async with serving(registry, agent=AgentInfo("n1", "10.0.0.1")) as client:
        for number in (2, 3):
            await client.add_edge(f"h{number}", f"10.0.0.{number}")
        yield client


async def put(client, path, body=None):
    return (await client.request("PUT", f"/v1/agent/{path}", body)).status


async def listed(client):
    entries = (await client.request("GET", "/v1/catalog/service/web")).json
    return sorted((entry["Node"], entry["ServiceAddress"] or entry["Address"]) for entry in entries)


def leftovers(registry):
    prefixes = (catalog_names.SERVICES, catalog_names.SERVICE_IDS, catalog_names.OWNERS, catalog_names.CHECKS + "web/")
    return [key for prefix in prefixes for key, _ in registry.store.keys(prefix)] + [*registry.store.all_instances()]


async def test_hosts_get_their_own_ids_without_a_change_of_the_settings(client):
    for agent in ("h2", "h3"):
        await client.via(agent).register_consul()
    assert await listed(client) == [("h2", "10.0.0.2"), ("h3", "10.0.0.3")]
    assert (await client.request("GET", "/api/v1/settings")).json["consul_ids"] == "agent"


@pytest.mark.parametrize("registers_again", [False, True])
@pytest.mark.parametrize("id", ["web", "web-a"])
@pytest.mark.parametrize("has_origin", [False, True])
@pytest.mark.parametrize("caller", [AT_H2, REMOTE], ids=["local", "remote"])
async def test_client_keeps_its_entry(client, registry, caller, has_origin, id, registers_again):
    body = {"ID": id, "Address": "10.0.5.5", "Port": 80, "Check": TTL}
    await store_service(registry, caller if has_origin else None, **body)
    own = client.via(caller.agent, caller.address, caller.place)
    assert await listed(client) == [("discovery", "10.0.5.5")]
    assert (await own.request("GET", f"/v1/agent/service/{id}")).json["Port"] == 80
    for verb, ready in (("fail", 0), ("pass", 1)):
        assert await put(own, f"check/{verb}/service:{id}") == 200
        assert registry.store.counts("default", "web") == (1, ready)
    if registers_again:
        await own.register_consul(**body)
        assert await listed(client) == [("h2", "10.0.5.5")]
        assert await put(own, f"check/pass/service:{id}") == 200
    assert await put(own, f"service/deregister/{id}") == 200
    assert leftovers(registry) == []


@pytest.mark.parametrize("caller", [None, REMOTE], ids=["no origin", "former address"])
async def test_unique_id_that_returns_at_another_address_replaces_its_entry(client, registry, caller):
    await store_service(registry, caller, ID="web-a", Address="10.0.0.9")
    moved = client.via("h3", "10.0.0.10", "remote")
    await moved.register_consul(ID="web-a")
    assert await listed(client) == [("h3", "10.0.0.10")]
    assert await put(moved, "service/deregister/web-a") == 200
    assert leftovers(registry) == []


async def test_host_replaces_the_entry_at_its_address(client, registry):
    await store_service(registry, Address="10.0.0.2")
    await client.via("h2").register_consul(Address="10.0.5.5")
    assert await listed(client) == [("h2", "10.0.5.5")]


async def test_replica_with_the_default_id_leaves_the_entry_of_another_client(client, registry):
    await store_service(registry, Address="10.0.0.9")
    await client.via("h3").register_consul()
    assert await listed(client) == [("discovery", "10.0.0.9"), ("h3", "10.0.0.3")]


async def test_agent_lists_the_entries_that_are_not_another_hosts(client, registry):
    async def ids(agent, kind="services"):
        return sorted((await client.via(agent).request("GET", f"/v1/agent/{kind}")).json)

    await store_service(registry, AT_H2, ID="at-h2", Check=TTL)
    assert (await ids("h2"), await ids("h3")) == (["at-h2"], [])
    await store_service(registry, ID="anywhere", Address="10.0.5.5")
    await store_service(registry, ID="at-h3", Address="10.0.0.3")
    assert (await ids("h2"), await ids("h3")) == (["anywhere", "at-h2"], ["anywhere", "at-h3"])
    assert (await ids("h2", "checks"), await ids("h3", "checks")) == (["service:at-h2"], [])
    await client.via("h3").register_consul(ID="anywhere", Address="10.0.5.5")
    assert await put(client.via("h2"), "service/deregister/at-h2") == 200
    assert (await ids("h2"), await ids("h3")) == ([], ["anywhere", "at-h3"])


async def test_node_check_moves_to_the_agent_with_its_status(client, registry):
    await store_node_check(registry, Name="disk", **TTL)
    host = client.via("h2")
    assert await put(host, "check/pass/disk") == 200
    assert await put(host, "check/register", {"Name": "disk", "TTL": "300s"}) == 200
    assert (await host.request("GET", "/v1/agent/checks")).json["disk"]["Status"] == "passing"
    assert await put(host, "check/deregister/disk") == 200
    assert (await client.request("GET", "/v1/health/node/discovery?filter=CheckID==disk")).json == []
    assert leftovers(registry) == []


async def test_only_agent_ids_can_be_chosen(client, registry):
    revision = registry.store.revision
    refused = await client.request("PUT", "/api/v1/settings", {"consul_ids": "cluster", "consul_zone": True})
    assert refused.status == 400
    assert refused.errors == [("consul_ids", "must be agent: cluster-wide Consul IDs are no longer supported")]
    assert registry.store.revision == revision
    accepted = await client.request("PUT", "/api/v1/settings", {"consul_ids": "Agent"})
    assert accepted.json["consul_ids"] == "agent"


@pytest.mark.parametrize("is_chosen", [False, True])
async def test_leader_stores_agent_ids_in_place_of_cluster_wide_ones(registry, is_chosen):
    registry.apply(Put(SETTINGS_KEY, ClusterSettings("cluster", consul_zone=True).encode(edge_keys_chosen=is_chosen)))
    await SettingDefaults(registry).work()
    assert stored_settings(registry.store.key) == ClusterSettings("agent", consul_zone=True, edge_keys=is_chosen)
    assert stored_flags(registry.store.key)["edge_keys_chosen"] == is_chosen
    revision = registry.store.revision
    await SettingDefaults(registry).work()
    assert registry.store.revision == revision
