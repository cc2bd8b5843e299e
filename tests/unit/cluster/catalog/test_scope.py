"""Service and check IDs that belong to agents: replicas, the fallback, host death, addresses and old entries."""

import asyncio
import random
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from discovery.base import limits
from discovery.base.command import Batch, Register, Revoke
from discovery.base.credentials import tokens
from discovery.base.model import Instance
from discovery.base.reserved_keys import catalog_names, core_keys
from discovery.base.reserved_keys.agents import AgentInfo, Caller, liveness_key
from discovery.base.reserved_keys.catalog_records import NodeRecord
from discovery.cluster.catalog import check_plan, node_plan
from discovery.cluster.catalog.reader import CatalogReader
from discovery.cluster.catalog.writer import CatalogWriter
from harness.api.cluster_wide_ids import store_service
from harness.api.server import serving

TTL = {"TTL": "300s", "Status": "passing"}
AT_H2 = Caller("h2", "10.0.0.2", "127.0.0.1", "host")


async def plan(registry: Any, operation: Any) -> Any:
    return await CatalogWriter(registry, "test").run(operation)


async def start_edge(registry: Any, name: str, address: str) -> None:
    await plan(registry, lambda catalog: node_plan.put_agent(catalog, NodeRecord(name, address, role="edge")))


async def kill(registry: Any, name: str) -> None:
    """End an agent's lease, and do what the leader does then."""
    await registry.write(Revoke(registry.store.key(liveness_key(name)).lease))
    await plan(
        registry,
        lambda catalog: check_plan.expire(catalog, core_keys.key(catalog_names.CHECKS, "", name, "serfHealth")),
    )


@pytest.fixture
async def hosts(registry: Any) -> AsyncIterator[Any]:
    """Local clients of the node ``n1``, which has not registered yet, and of the edges ``h2`` and ``h3``."""
    registry.enable_agents()
    async with serving(registry, agent=AgentInfo("n1", "10.0.0.1")) as client:
        for number in (2, 3):
            await start_edge(registry, f"h{number}", f"10.0.0.{number}")
        yield SimpleNamespace(n1=client, h2=client.via("h2"), h3=client.via("h3"))


def remote(hosts: Any, agent: str, address: str = "10.0.0.9") -> Any:
    return hosts.n1.via(agent, address, "remote")


async def put(client: Any, path: str, body: Any = None) -> int:
    return (await client.request("PUT", f"/v1/{path}", body)).status


async def get(client: Any, path: str) -> Any:
    return (await client.request("GET", f"/v1/{path}")).json


async def add_checked(client: Any, **fields: Any) -> None:
    await client.register_consul(**{"Port": 80, "Check": TTL, **fields})


def ready(registry: Any, service: str = "web") -> list[str]:
    """Return the addresses that DNS publishes."""
    specs = [record.spec for record in registry.store.instances("default", service).values()]
    return sorted(address for spec in specs if spec.status == "ready" for address in spec.addresses)


async def nodes_of(client: Any, query: str = "") -> list[str]:
    return sorted(entry["Node"]["Node"] for entry in await get(client, f"health/service/web{query}"))


# Replicas


async def test_hosts_that_share_an_id_have_one_instance_each(hosts: Any, registry: Any) -> None:
    for client in (hosts.n1, hosts.h2, hosts.h3):
        await add_checked(client)
    assert ready(registry) == ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
    first = registry.store.instance("default", "web", "web").spec
    assert (first.node, first.inherits_address, first.local) == ("n1", True, True)
    listed = await get(hosts.n1, "catalog/service/web")
    assert {item["Node"]: (item["ServiceID"], item["ServiceAddress"]) for item in listed} == dict.fromkeys(
        ("n1", "h2", "h3"), ("web", "")
    )
    assert await put(hosts.n1, "agent/check/fail/service:web") == 200
    assert await put(hosts.h2, "agent/service/deregister/web") == 200
    assert ready(registry) == ["10.0.0.3"]
    assert await put(hosts.h3, "agent/check/pass/service:web") == 200
    assert [node["Node"] for node in await get(hosts.n1, "catalog/nodes")] == ["h2", "h3", "n1"]


async def test_agent_endpoints_show_only_the_agents_own_entries(hosts: Any) -> None:
    await add_checked(hosts.h2, ID="web-a")
    await add_checked(hosts.h3, ID="web-b")
    assert await put(hosts.h3, "agent/service/maintenance/web-b?enable=true") == 200
    assert list(await get(hosts.h2, "agent/services")) == ["web-a"]
    assert list(await get(hosts.h2, "agent/checks")) == ["service:web-a"]
    assert await get(hosts.n1, "agent/services") == await get(hosts.n1, "agent/checks") == {}
    for client, path, expected in (
        (hosts.h2, "name/web", (200, b"passing")),
        (hosts.h2, "id/web-a", (200, b"passing")),
        (hosts.h3, "name/web", (503, b"maintenance")),
        (hosts.h3, "id/web-a", (404, b"ServiceId web-a not found")),
        (hosts.n1, "name/web", (404, b"ServiceName web Not Found")),
    ):
        for query, headers in (("?format=text", None), ("", {"Accept": "text/plain"})):
            response = await client.request("GET", f"/v1/agent/health/service/{path}{query}", headers=headers)
            assert (response.status, response.body) == expected


@pytest.mark.parametrize(
    ("start", "end"),
    [("maintenance?enable=true", "maintenance?enable=false"), ("check/register", "check/pass/disk")],
)
async def test_node_check_and_maintenance_affect_one_agent(hosts: Any, registry: Any, start: str, end: str) -> None:
    await add_checked(hosts.h2)
    await add_checked(hosts.h3)
    assert await put(hosts.h2, f"agent/{start}", {"Name": "disk", "TTL": "300s"} if "check" in start else None) == 200
    assert (ready(registry), await nodes_of(hosts.n1, "?passing")) == (["10.0.0.3"], ["h3"])
    await put(hosts.h3, f"agent/{end}")
    assert ready(registry) == ["10.0.0.3"]
    assert await put(hosts.h2, f"agent/{end}") == 200
    assert ready(registry) == ["10.0.0.2", "10.0.0.3"]


async def test_clients_cannot_change_liveness_or_the_record_of_an_agent(hosts: Any, registry: Any) -> None:
    revision = registry.store.revision
    for path, body in (
        ("agent/check/pass/serfHealth", None),
        ("agent/check/deregister/serfHealth", None),
        ("agent/check/register", {"Name": "serfHealth", "TTL": "10s"}),
        ("agent/service/register", {"Name": "web", "Check": {"CheckID": "serfHealth", "TTL": "10s"}}),
        ("catalog/register", {"Node": "h2", "Address": "10.0.0.2", "Check": {"CheckID": "serfHealth", "Name": "x"}}),
        ("catalog/deregister", {"Node": "h2", "CheckID": "serfHealth"}),
        ("catalog/deregister", {"Node": "h2"}),
    ):
        assert await put(hosts.h2, path, body) == 400, path
    assert await put(hosts.h2, "catalog/register", {"Node": "h2", "Address": "10.9.9.9"}) == 200
    assert registry.store.revision == revision
    body = {"Node": "h2", "Address": "10.9.9.9", "Service": {"Service": "web"}}
    assert (await put(hosts.n1, "catalog/register", body), ready(registry)) == (200, ["10.0.0.2"])
    await kill(registry, "h2")
    assert (await put(hosts.n1, "catalog/deregister", {"Node": "h2"}), ready(registry)) == (200, [])


async def test_repeated_registrations_write_nothing(hosts: Any, registry: Any) -> None:
    async def register_all() -> None:
        await start_edge(registry, "h2", "10.0.0.2")
        for client in (hosts.n1, hosts.h2, remote(hosts, "h3")):
            await add_checked(client)

    await register_all()
    index = registry.index
    await register_all()
    assert registry.index == index


async def test_remote_client_of_an_edge_writes_nothing_by_registering_again_after_a_report(hosts, registry):
    client = remote(hosts, "h3")
    await add_checked(client)
    assert await put(client, "agent/check/warn/service:web") == 200
    index = registry.index

    await add_checked(client)

    assert registry.index == index


async def test_many_hosts_register_and_remove_one_id_without_conflicts(hosts: Any, registry: Any) -> None:
    clients = [hosts.n1.via(f"e{number}") for number in range(40)]
    for number in range(len(clients)):
        await start_edge(registry, f"e{number}", f"10.1.0.{number + 1}")
    await add_checked(hosts.h2)
    await add_checked(hosts.h3)
    write, batches = registry.write, []

    async def write_together(command: Batch, **options: Any) -> Any:
        batches.append(command)
        await planned.wait()
        return await write(command, **options)

    registry.write = write_together
    for request in (add_checked, lambda client: put(client, "agent/service/deregister/web")):
        planned = asyncio.Barrier(len(clients))
        await asyncio.wait_for(asyncio.gather(*map(request, clients)), 60)  # a second attempt would wait forever
    assert max(len(batch.guards.keys) + sum(guard[1] for guard in batch.guards.prefixes) for batch in batches) < 30
    assert ready(registry) == ["10.0.0.2", "10.0.0.3"]


# Fallback


@pytest.mark.parametrize("id", ["web", "web-80", "unique"])
async def test_second_deregistration_leaves_the_other_replica(hosts: Any, registry: Any, id: str) -> None:
    for client in (hosts.h2, hosts.h3):
        await add_checked(client, ID=id)
    assert await put(hosts.h2, f"agent/service/deregister/{id}") == 200
    for client in (hosts.h2, remote(hosts, "h2")):
        for path in ("service/deregister/", "check/pass/service:", "check/fail/service:"):
            response = await client.request("PUT", f"/v1/agent/{path}{id}")
            assert (response.status, b"Agent h3 has this ID" in response.body) == (404, True)
    assert ready(registry) == ["10.0.0.3"]


async def test_id_is_not_shared_after_its_last_owner_left(hosts: Any, registry: Any) -> None:
    for client in (hosts.h2, hosts.h3):
        await add_checked(client, ID="unique")
    for client in (hosts.h2, hosts.h3):
        await put(client, "agent/service/deregister/unique")
    assert not registry.store.keys(catalog_names.OWNERS)
    await add_checked(hosts.h2, ID="unique")
    assert await put(hosts.h3, "agent/check/pass/service:unique") == 200
    assert await put(hosts.h3, "agent/service/deregister/unique") == 404
    assert await put(remote(hosts, "h3"), "agent/service/deregister/unique") == 200


async def test_check_of_a_shared_service_is_unknown_to_other_hosts(hosts: Any) -> None:
    await add_checked(hosts.h2, ID="unique")
    await add_checked(hosts.h3, ID="unique", Check=None)
    assert await put(hosts.h3, "agent/check/pass/service:unique") == 404


async def test_default_id_of_another_host_is_unknown(hosts: Any) -> None:
    await add_checked(hosts.h2)
    assert await put(hosts.h3, "agent/check/pass/service:web") == 404
    assert await put(remote(hosts, "h3", "10.0.0.2"), "agent/check/pass/service:web") == 200


async def test_remote_client_moves_its_entry_with_instance_and_checks(hosts: Any, registry: Any) -> None:
    await add_checked(remote(hosts, "h2"), Check={"TTL": "300s"})
    assert await put(remote(hosts, "h3"), "agent/check/pass/service:web?note=fine") == 200
    before = registry.store.instance("default", "web", "web")
    await add_checked(remote(hosts, "h3"), Check={"TTL": "300s"})
    [after] = registry.store.instances("default", "web").values()
    assert (after.create_revision, after.spec.status, after.spec.node) == (before.create_revision, "ready", "h3")
    assert (await get(hosts.h3, "agent/checks"))["service:web"]["Output"] == "fine"
    assert await get(hosts.h2, "agent/services") == await get(hosts.h2, "agent/checks") == {}


async def test_remote_client_does_not_displace_another_hosts_entry(hosts: Any, registry: Any) -> None:
    await add_checked(remote(hosts, "h2"))
    await add_checked(hosts.h3)
    await add_checked(remote(hosts, "h3"), Tags=["new"])
    assert ready(registry) == ["10.0.0.3", "10.0.0.9"]
    assert (await get(hosts.h2, "agent/services"))["web"]["Tags"] == ["new"]
    assert await put(remote(hosts, "h3"), "agent/service/deregister/web") == 200
    assert ready(registry) == ["10.0.0.3"]


async def test_agents_of_one_machine_keep_replicas_with_different_ports(hosts: Any, registry: Any) -> None:
    await start_edge(registry, "h3", "10.0.0.2")
    await add_checked(hosts.h2)
    await add_checked(hosts.h3)
    assert await nodes_of(hosts.n1) == ["h3"]
    await add_checked(hosts.h2, Port=81)
    assert [await put(hosts.h2, "agent/service/deregister/web") for _ in range(2)] == [200, 404]
    assert await nodes_of(hosts.n1) == ["h3"]


async def test_unknown_id_does_not_name_an_owner_that_the_client_may_not_read(hosts: Any, registry: Any) -> None:
    await add_checked(hosts.h2)
    secret, token = tokens.generate("other", ("register:default/db",))
    async with serving(registry, "none", token) as client:
        response = await client.request(
            "PUT", "/v1/agent/service/deregister/web", headers={"Authorization": f"Bearer {secret}"}
        )
    assert (response.status, b"h2" in response.body) == (404, False)


# Host death


async def test_agent_returns_in_a_full_store(hosts: Any, registry: Any, monkeypatch: Any) -> None:
    await add_checked(hosts.h2)
    await kill(registry, "h2")
    used = {usage.resource: usage.used for usage in registry.store.usage(0, registry.level)}
    monkeypatch.setattr(limits, "CONSUL_RECORDS_MAX", used["consul_records"])
    assert await put(hosts.h3, "agent/service/register", {"Name": "new"}) == 500
    await start_edge(registry, "h2", "10.0.0.2")
    assert ready(registry) == ["10.0.0.2"]


async def test_dead_agent_takes_out_only_local_services_until_it_returns(hosts: Any, registry: Any) -> None:
    await add_checked(hosts.h2, Check=None)
    await add_checked(remote(hosts, "h2"), ID="far")
    await kill(registry, "h2")
    assert ready(registry) == ["10.0.0.9"]
    checks = {
        entry["Service"]["ID"]: [(check["CheckID"], check["Status"]) for check in entry["Checks"]]
        for entry in await get(hosts.n1, "health/service/web")
    }
    assert checks == {"web": [("serfHealth", "critical")], "far": [("service:far", "passing")]}
    await start_edge(registry, "h2", "10.0.0.2")
    assert ready(registry) == ["10.0.0.2", "10.0.0.9"]


async def test_node_check_of_a_dead_host_spares_remote_services(hosts: Any, registry: Any) -> None:
    await add_checked(remote(hosts, "h2"))
    await put(hosts.h2, "agent/check/register", {"Name": "disk", "TTL": "300s"})
    assert ready(registry) == []
    await kill(registry, "h2")
    assert (ready(registry), await nodes_of(hosts.n1, "?passing")) == (["10.0.0.9"], ["h2"])


async def test_report_through_another_agent_detaches_a_service_once(hosts: Any, registry: Any) -> None:
    await add_checked(hosts.h2)
    await kill(registry, "h2")
    client = remote(hosts, "h3", "10.0.0.2")
    assert (await put(client, "agent/check/pass/service:web"), ready(registry)) == (200, ["10.0.0.2"])
    index = registry.index
    assert (await put(client, "agent/check/pass/service:web"), registry.index) == (200, index)
    assert not registry.store.local_instances("h2")


async def test_report_of_a_local_client_does_not_revive_a_service_of_a_failed_agent(hosts: Any, registry: Any) -> None:
    await add_checked(hosts.h2)
    await start_edge(registry, "renamed", "10.0.0.2")
    client = hosts.n1.via("renamed")
    assert await put(client, "agent/check/pass/service:web") == 200
    await kill(registry, "h2")
    assert await put(client, "agent/check/pass/service:web") == 404
    assert ready(registry) == []
    await add_checked(client)
    assert await nodes_of(hosts.n1, "?passing") == ["renamed"]


async def test_removed_agent_leaves_its_node_to_remote_services(hosts: Any, registry: Any) -> None:
    await add_checked(hosts.h2)
    await add_checked(remote(hosts, "h2"), ID="far")
    await kill(registry, "h2")
    for name in ("h2", "h3"):
        await plan(registry, lambda catalog, name=name: node_plan.remove_agent(catalog, name))
    assert (ready(registry), await nodes_of(hosts.n1, "?passing")) == (["10.0.0.9"], ["h2"])
    assert await put(hosts.n1.remote("10.0.0.9"), "agent/service/deregister/far") == 200
    assert [key for key, _ in registry.store.keys(core_keys.ALL)] == ["consul/settings"]


# Addresses


async def test_inherited_address_follows_its_node(hosts: Any, registry: Any) -> None:
    await add_checked(hosts.h2)
    await add_checked(hosts.h2, ID="fixed", Address="10.0.0.2")
    await start_edge(registry, "h2", "10.0.0.22")
    assert ready(registry) == ["10.0.0.2", "10.0.0.22"]
    await put(hosts.n1, "catalog/register", {"Node": "ext", "Address": "10.0.1.1", "Service": {"Service": "db"}})
    await put(hosts.n1, "catalog/register", {"Node": "ext", "Address": "db.corp.test"})
    await put(hosts.n1, "catalog/register", {"Node": "ext", "SkipNodeUpdate": True, "Service": {"Service": "db2"}})
    assert ready(registry, "db") == ready(registry, "db2") == ["db.corp.test"]
    assert await put(hosts.n1, "catalog/register", {"Node": "ext", "Address": "not an address"}) == 400
    [entry] = await get(hosts.n1, "health/service/db")
    assert (entry["Service"]["Address"], entry["Checks"]) == ("", [])


async def test_service_without_any_address_is_rejected(hosts: Any) -> None:
    body = {"Node": "ext", "SkipNodeUpdate": True, "Service": {"Service": "db"}}
    assert await put(hosts.n1, "catalog/register", body) == 400


async def test_tagged_address_adds_the_other_family(hosts: Any, registry: Any) -> None:
    await add_checked(hosts.h2, TaggedAddresses={"lan_ipv6": {"Address": "fd00::7", "Port": 80}})
    assert ready(registry) == ["10.0.0.2", "fd00::7"]


# Old entries


async def test_external_service_without_its_node_reads_as_before(hosts: Any, registry: Any) -> None:
    node = {"Node": "ext", "Address": "10.0.1.1"}
    await put(hosts.n1, "catalog/register", {**node, "Service": {"Service": "db", "Address": "10.0.1.1"}})
    [record] = registry.store.all_instances()
    registry.register(replace(record.spec, node=""))
    before = await get(hosts.n1, "health/service/db")
    await plan(registry, lambda catalog: catalog.instances.affected.add(("", "ext")))
    assert await get(hosts.n1, "health/service/db") == before
    await put(hosts.n1, "catalog/register", {**node, "NodeMeta": {"rack": "7"}})
    assert [record.spec.node for record in registry.store.instances("default", "db").values()] == ["ext"]


@pytest.mark.parametrize("caller", [None, AT_H2])
@pytest.mark.parametrize("id", ["web", "unique"])
async def test_cluster_wide_entry_goes_to_its_host(hosts: Any, registry: Any, caller: Caller | None, id: str) -> None:
    await store_service(registry, caller, ID=id, Address="10.0.0.2", Port=80, Check=TTL)
    created = registry.store.instance("default", "web", id).create_revision
    if id == "web":
        assert await put(hosts.h3, "agent/check/pass/service:web") == 404
    await add_checked(hosts.h3, ID=id)
    assert [await put(hosts.h3, f"agent/service/deregister/{id}") for _ in range(2)] == [200, 404]
    assert await put(hosts.h3, f"agent/check/pass/service:{id}") == 404
    assert await put(hosts.h2, f"agent/check/pass/service:{id}") == 200
    await add_checked(hosts.h2, ID=id)
    assert await nodes_of(hosts.n1) == ["h2"]
    assert registry.store.instance("default", "web", id).create_revision == created


@pytest.mark.parametrize("seed", range(3))
async def test_random_requests_keep_indexes_and_instances_consistent(hosts: Any, registry: Any, seed: int) -> None:
    rng = random.Random(seed)
    clients = [
        hosts.n1,
        hosts.h2,
        hosts.h3,
        *(remote(hosts, a, o) for a in ("h2", "h3") for o in ("10.0.0.2", "10.0.0.9")),
    ]
    for _ in range(120):
        client, id = rng.choice(clients), rng.choice(["web", "unique"])
        choice = rng.random()
        if choice < 0.1:
            await store_service(registry, rng.choice([None, AT_H2]), ID=id, Address="10.0.0.2", Port=80, Check=TTL)
        elif choice < 0.6:
            check = {**TTL, "CheckID": rng.choice(["alive", f"service:{id}"])}
            await add_checked(client, ID=id, Name=rng.choice(["web", "web", "db"]), Check=check)
        else:
            paths = [f"service/deregister/{id}", f"service/maintenance/{id}?enable=true", "check/pass/alive"]
            assert await put(client, f"agent/{rng.choice(paths)}") in (200, 404)
        count = {
            prefix: len(registry.store.keys(prefix)) for prefix in (catalog_names.SERVICES, catalog_names.SERVICE_IDS)
        }
        assert set(count.values()) == {registry.store.totals().instances}
        assert len(registry.store.keys(catalog_names.CHECKS)) == len(registry.store.keys(catalog_names.CHECK_IDS))
    reader = CatalogReader(registry.store, ())
    entries = [entry for label in registry.store.services("default") for entry in reader.entries_of(label)]
    for entry in entries:
        assert await put(hosts.n1, "catalog/deregister", {"Node": entry.node.name, "ServiceID": entry.id}) == 200
    assert not registry.store.keys(catalog_names.OWNERS) + registry.store.keys(catalog_names.SERVICE_IDS)


# Active checks


async def test_result_is_recorded_only_for_the_definition_that_was_run(hosts: Any, registry: Any) -> None:
    definition = {"HTTP": "http://10.0.0.2/", "Interval": "10s", "Header": {"Authorization": ["secret"]}}
    await add_checked(hosts.h2, Check=definition)
    _, check = CatalogReader(registry.store, ()).check("h2", "service:web")

    async def record(output: str) -> tuple[bool, str, str]:
        recorded = await plan(registry, lambda catalog: check_plan.record_result(catalog, check, "warning", output))
        response = await hosts.n1.request("GET", "/v1/health/service/web")
        assert b"secret" not in response.body
        return recorded, response.json[0]["Checks"][1]["Output"], response.headers["X-Consul-Index"]

    _, _, index = await record("one")
    assert await record("two") == (True, "two", index)
    assert (check.agent, registry.store.instance("default", "web", "web").spec.warning) == ("h2", True)
    await add_checked(hosts.h2, Check={**definition, "Interval": "20s"})
    assert (await record("three"))[:2] == (False, "two")


async def test_script_check_is_critical_even_if_it_replaces_a_passing_check(hosts: Any, registry: Any) -> None:
    await add_checked(hosts.h2)
    await add_checked(hosts.h2, Check={"Args": ["/bin/true"], "Interval": "1s", "Status": "passing"})
    assert ready(registry) == []
    assert "script" in (await get(hosts.h2, "agent/checks"))["service:web"]["Output"].lower()


async def test_datacenter_is_in_every_response_and_mesh_lists_are_empty(registry: Any) -> None:
    registry.enable_agents()
    async with serving(registry, agent=AgentInfo("n1", "10.0.0.1", datacenter="eu")) as client:
        await add_checked(client)
        for path in (
            "agent/services",
            "agent/service/web",
            "catalog/nodes",
            "catalog/service/web",
            "health/service/web",
        ):
            body = (await client.request("GET", f"/v1/{path}")).body
            assert (b'"Datacenter":"eu"' in body, b"dc1" in body) == (True, False)
        for path in ("health/connect", "health/ingress", "catalog/connect"):
            assert await get(client, f"{path}/web") == []


# Remote clients that change agents


@pytest.mark.parametrize("other", ["local", "remote"])
async def test_remote_client_without_its_entry_leaves_the_agents_replica(hosts: Any, registry: Any, other: str) -> None:
    await add_checked(remote(hosts, "h2"))
    await add_checked(hosts.h3 if other == "local" else remote(hosts, "h3", "10.0.0.3"))
    client = remote(hosts, "h3")
    assert await put(client, "agent/service/deregister/web") == 200
    for path in ("service/deregister/web", "check/fail/service:web", "check/pass/service:web"):
        assert await put(client, f"agent/{path}") == 404, path
    assert ready(registry) == ["10.0.0.3"]
    assert await put(remote(hosts, "h3", "10.0.0.77"), "agent/service/deregister/web") == 200  # an operator


async def test_remote_client_moves_its_node_check(hosts: Any, registry: Any) -> None:
    check = {"Name": "disk", **TTL}
    for client in (hosts.n1, remote(hosts, "h2"), remote(hosts, "h3")):
        assert await put(client, "agent/check/register", check) == 200
    assert [list(await get(agent, "agent/checks")) for agent in (hosts.n1, hosts.h2, hosts.h3)] == [
        ["disk"],
        [],
        ["disk"],
    ]


async def test_node_check_that_expires_before_its_agent_spares_remote_services(hosts: Any, registry: Any) -> None:
    await add_checked(hosts.h2)
    await add_checked(remote(hosts, "h2"), ID="far")
    await put(hosts.h2, "agent/check/register", {"Name": "disk", **TTL})
    key, check = CatalogReader(registry.store, ()).check("h2", "disk")
    await registry.write(Revoke(check.lease))
    await plan(registry, lambda catalog: check_plan.expire(catalog, key))
    assert (ready(registry), await nodes_of(hosts.n1, "?passing")) == (["10.0.0.9"], ["h2"])


# Fields that two writers share


async def test_repeated_registration_keeps_overridden_tags(hosts: Any) -> None:
    async def tags_after_registration(**fields: Any) -> list[str]:
        await add_checked(hosts.h2, **fields)
        return (await get(hosts.h2, "agent/services"))["web"]["Tags"]

    async def override() -> None:
        service = {"Service": "web", "Port": 80, "Tags": ["primary"], "EnableTagOverride": True}
        assert await put(hosts.n1, "catalog/register", {"Node": "h2", "Address": "10.0.0.2", "Service": service}) == 200

    await add_checked(hosts.h2, Tags=["replica"], EnableTagOverride=True)
    for _ in range(2):
        await override()
        assert await tags_after_registration(Tags=["replica"], EnableTagOverride=True) == ["primary"]
    assert await tags_after_registration(Tags=["new"], EnableTagOverride=True) == ["new"]
    await override()
    assert await tags_after_registration(Tags=["new"]) == ["new"]


async def test_native_instance_with_a_warning_is_not_passing(hosts: Any, registry: Any) -> None:
    spec = Instance("default", "web", "one", ("10.0.0.7",), warning=True)
    await registry.write(Register(spec, status_given=True, ttl_ms=None, ttl_given=True, join=0, holder=0, new_lease=0))
    assert [check["Status"] for check in await get(hosts.n1, "health/checks/web")] == ["warning"]
    assert await nodes_of(hosts.n1, "?passing") == []


async def test_transaction_refuses_the_deletions_that_the_catalog_refuses(hosts: Any, registry: Any) -> None:
    await add_checked(hosts.n1)
    await kill(registry, "n1")
    spec = Instance("default", "db", "one", ("10.0.0.7",))
    await registry.write(Register(spec, status_given=True, ttl_ms=None, ttl_given=True, join=0, holder=0, new_lease=0))
    for op in (
        {"Node": {"Verb": "delete", "Node": {"Node": "n1"}}},
        {"Service": {"Verb": "delete", "Node": "discovery", "Service": {"ID": "db:one"}}},
        {"Check": {"Verb": "delete", "Check": {"Node": "discovery", "CheckID": "service:db:one"}}},
    ):
        assert await put(hosts.h2, "txn", [op]) == 409, op


async def test_agent_health_follows_a_cluster_wide_entry(hosts: Any, registry: Any) -> None:
    await store_service(registry, AT_H2, Port=80, Check=TTL)
    for agent, status in (("h2", 200), ("h3", 404)):
        for path in ("id/web", "name/web"):
            response = await remote(hosts, agent).request("GET", f"/v1/agent/health/service/{path}")
            assert response.status == status, (agent, path)


async def test_prepared_query_with_a_limit_selects_among_all_instances(hosts: Any) -> None:
    for client in (hosts.h2, hosts.h3):
        await add_checked(client)
    await hosts.n1.request("POST", "/v1/query", {"Name": "q", "Service": {"Service": "web"}})
    results = [await get(hosts.n1, "query/q/execute?limit=1") for _ in range(40)]
    assert {node["Node"]["Node"] for result in results for node in result["Nodes"]} == {"h2", "h3"}


async def test_narrow_token_neither_sees_nor_changes_other_services(hosts: Any, registry: Any) -> None:
    await add_checked(hosts.h2, ID="hidden-id", Tags=["hidden-tag"])
    await hosts.n1.request(
        "POST",
        "/v1/query",
        {"Name": "q-", "Template": {"Type": "name_prefix_match"}, "Service": {"Service": "${name.suffix}"}},
    )
    secret, token = tokens.generate("other", ("register:default/db",))
    headers = {"Authorization": f"Bearer {secret}"}
    service = {"Node": "h2", "Service": {"ID": "hidden-id", "Service": "db"}}
    check = {"Check": {"Node": "h2", "CheckID": "service:hidden-id", "Name": "x"}}
    operations = [
        {kind: {"Verb": verb, **fields}}
        for kind, fields in (("Service", service), ("Check", check), ("Node", {"Node": {"Node": "h2"}}))
        for verb in ("get", "set", "cas", "delete", "delete-cas")
    ]
    requests = [
        *(("PUT", "/v1/txn", [operation]) for operation in operations),
        *(("GET", f"/v1/{path}", None) for path in ("health/node/h2", "catalog/node/h2", "query/q-web/execute")),
        ("GET", "/v1/snapshot", None),
        ("PUT", "/v1/agent/maintenance?enable=true", None),
        ("PUT", "/v1/agent/check/register", {"Name": "disk", **TTL}),
        ("PUT", "/api/v1/agents/h2", {"address": "10.0.0.2"}),
        ("PUT", "/api/v1/settings", {"consul_zone": False}),
    ]
    async with serving(registry, "none", token) as client:
        revision = registry.store.revision
        for method, path, body in requests:
            response = await client.request(method, path, body, headers)
            assert b"hidden-tag" not in response.body, (path, body)
            assert registry.store.revision == revision, (path, body)
