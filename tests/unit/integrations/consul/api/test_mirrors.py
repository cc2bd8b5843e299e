"""Mirrored instances in the Consul API: reads, refusals, takeover, handover and other sites."""

import asyncio
import json
import random
import time
from typing import Any

import msgspec
import pytest

from discovery.base import limits
from discovery.base.command import Batch, Delete, Deregister, Put, Register
from discovery.base.credentials import tokens
from discovery.base.errors import PreconditionFailed
from discovery.base.model import Instance, InstanceRecord, Mirror, MirroredCheck, Port, is_instance_id
from discovery.base.reserved_keys import catalog_names, core_keys, sync_keys
from discovery.base.reserved_keys.catalog_names import mirror_id
from discovery.cluster.catalog.active_checks import StoredChecks
from discovery.cluster.catalog.index import CatalogIndex, MirrorIndex
from discovery.cluster.store import Store
from harness.api.cluster_wide_ids import store_service
from harness.api.mounted import is_mounted
from harness.api.registry import MemoryRegistry
from harness.api.server import serving
from harness.scale import scaled
from harness.waiting import until
lazy from discovery.integrations.syncs.consul import convert, handover_plan, objects
lazy from discovery.integrations.syncs.consul.handover_plan import Registrations

SERF = MirroredCheck("serfHealth", "Serf Health Status", "passing", of_node=True)
OWN = MirroredCheck("service:w1", "Service 'Web' check", "passing")
DISK = MirroredCheck("disk", "Disk", "passing", of_node=True)
WEB = {"ID": "w1", "Name": "Web", "Address": "10.0.0.7", "Port": 80}
HTTP = {"HTTP": "http://127.0.0.1:1/", "Interval": "10s"}
REGISTER = "/v1/agent/service/register"


def copy_of(node: str = "h1", id: str = "w1", *checks: MirroredCheck, **fields: Any) -> Instance:
    """Return an instance as the Consul sync writes it."""
    origin = Mirror("consul/old", node, "192.0.2.1", (("rack", "r1"),), id, "Web", checks or (SERF, OWN))
    spec = Instance("default", "web", mirror_id(node, id), ("10.0.0.7",), (Port(None, 80),), mirror=origin)
    return msgspec.structs.replace(spec, **fields)


def at_site(site: str, id: str = "w1", **fields: Any) -> Instance:
    """Return an instance as the cluster sync writes it."""
    spec = Instance(f"default@{site}", "web", id, ("10.1.0.7",), mirror=Mirror(f"cluster/{site}", "h1", "10.1.0.1"))
    return msgspec.structs.replace(spec, **fields)


async def put(registry: Any, spec: Instance, if_revision: int | None = None) -> None:
    await registry.write(Register(spec, True, 60_000, True, 0, 0, registry.index + 1, if_revision))


async def get(client: Any, path: str) -> Any:
    response = await client.request("GET", f"/v1/{path}")
    assert response.status == 200, response.body
    return response.json


async def write(client: Any, path: str, body: object = None) -> None:
    response = await client.request("PUT", path, body)
    assert response.status == 200, response.body


async def statuses(client: Any, path: str) -> dict[str, str]:
    return {check["CheckID"]: check["Status"] for check in await get(client, path)}


def history(registry: Any, since: int) -> list[tuple[str, str]]:
    """Return the ID and status of each change to an instance after a revision."""
    changes = (change for group in registry.store.changes_since(since) for change in group.changes)
    return [
        (change.name, change.record.spec.status if isinstance(change.record, InstanceRecord) else "deleted")
        for change in changes
        if change.resource == "instance"
    ]


@pytest.fixture(autouse=True)
def settings(registry: Any) -> None:
    registry.enable_agents()


@pytest.fixture
async def h1(client: Any) -> Any:
    """A client on the host of the agent ``h1``."""
    return await client.add_edge("h1", "192.0.2.9")


def test_mirror_ids_are_valid_and_distinct() -> None:
    parts = ["a", "a.b", "b", "A", "a/b", "a b", "é", "è", "x" * 200, "x" * 201, "discovery"]
    ids = {mirror_id(node, id) for node in parts for id in parts}
    assert len(ids) == len(parts) ** 2
    assert all(map(is_instance_id, ids))


# Reads


async def test_reads_show_the_node_id_and_checks_of_the_source(client: Any, registry: Any) -> None:
    await put(registry, copy_of(tags=("v1",), meta=(("a", "b"),), weight=3))
    (entry,) = await get(client, "health/service/web?passing&tag=v1&node-meta=rack:r1")
    node, service = entry["Node"], entry["Service"]
    assert (node["Node"], node["Address"], node["Meta"]) == ("h1", "192.0.2.1", {"rack": "r1"})
    assert (service["ID"], service["Service"], service["Meta"]) == ("w1", "Web", {"a": "b"})
    assert (service["Weights"]["Passing"], service["Mirror"]) == (3, "consul/old")
    assert service["TaggedAddresses"]["lan_ipv4"] == {"Address": "10.0.0.7", "Port": 80}
    assert [(check["CheckID"], check["ServiceID"]) for check in entry["Checks"]] == [(SERF.id, ""), (OWN.id, "w1")]
    assert (await get(client, "catalog/services"))["Web"] == ["v1"]
    assert await get(client, "catalog/services?node-meta=rack:r1") == {"Web": ["v1"]}
    assert await get(client, "catalog/nodes?node-meta=rack:r1") == [node]
    assert await get(client, "catalog/node/h1") == {"Node": node, "Services": {"w1": service}}
    assert await get(client, "catalog/node-services/h1") == {"Node": node, "Services": [service]}
    assert len(await get(client, 'catalog/service/web?filter=Node=="h1"')) == 1
    assert await get(client, "health/node/h1") == entry["Checks"]
    assert await get(client, "health/checks/web") == entry["Checks"][1:]
    assert await get(client, 'health/state/passing?filter=Node=="h1"') == entry["Checks"]


@pytest.mark.parametrize("checks", [(), (SERF,), (SERF, OWN)])
@pytest.mark.parametrize("fields", [{"status": "not_ready"}, {"status": "draining"}, {"warning": True}])
async def test_status_counts_even_if_no_check_shows_it(client: Any, registry: Any, checks: Any, fields: Any) -> None:
    await put(registry, copy_of(mirror=Mirror("etcd/old", "h1", id="w1", checks=checks), **fields))
    assert await get(client, "health/service/web?passing") == []
    assert len(await statuses(client, "health/node/h1")) == len(checks) + 1


async def test_instance_without_a_node_is_on_its_host_or_the_cluster_node(client: Any, registry: Any) -> None:
    for id, host in (("a", "h7"), ("b", "")):
        await put(registry, Instance("default", "web", id, ("10.0.0.7",), host=host, mirror=Mirror("etcd/old")))
    entries = await get(client, "catalog/service/web")
    assert [(entry["Node"], entry["ServiceID"]) for entry in entries] == [("h7", "web:a"), ("discovery", "web:b")]
    assert list((await get(client, "catalog/node/h7"))["Services"]) == ["web:a"]
    assert list((await get(client, "catalog/node/discovery"))["Services"]) == ["web:b"]
    response = await client.request("PUT", "/v1/catalog/deregister", {"Node": "discovery", "ServiceID": "web:b"})
    assert response.status == 409


async def test_agent_and_mirror_are_one_node_but_the_agent_lists_no_mirror(h1: Any, registry: Any) -> None:
    await put(registry, copy_of("h1", "w1", msgspec.structs.replace(SERF, status="warning"), DISK, OWN))
    await write(h1, REGISTER, {"Name": "db"})
    assert [node["Address"] for node in await get(h1, "catalog/nodes") if node["Node"] == "h1"] == ["192.0.2.9"]
    assert (await get(h1, "catalog/service/web"))[0]["Address"] == "192.0.2.9"
    assert set((await get(h1, "catalog/node/h1"))["Services"]) == {"db", "w1"}
    assert await statuses(h1, "health/node/h1") == dict.fromkeys((SERF.id, "disk", OWN.id), "passing")
    assert (list(await get(h1, "agent/services")), await get(h1, "agent/checks")) == (["db"], {})
    for path in ("service/w1", "health/service/id/w1", "health/service/name/web"):
        assert (await h1.request("GET", f"/v1/agent/{path}")).status == 404


@pytest.mark.parametrize(
    ("path", "body", "status"),
    [
        ("catalog/deregister", {"Node": "h1", "ServiceID": "w1"}, 409),
        ("catalog/deregister", {"Node": "h1", "CheckID": OWN.id}, 409),
        ("catalog/deregister", {"Node": "h2"}, 409),
        ("catalog/register", {"Node": "h2", "Address": "192.0.2.1", "Check": {"Name": "c", "ServiceID": "w1"}}, 409),
        ("txn", [{"Service": {"Verb": "delete", "Node": "h1", "Service": {"ID": "w1"}}}], 409),
        ("agent/service/deregister/w1", None, 404),
        ("agent/service/maintenance/w1?enable=true", None, 404),
        (f"agent/check/fail/{OWN.id}", None, 404),
    ],
)
async def test_write_to_a_mirror_names_its_sync(h1: Any, registry: Any, path: str, body: Any, status: int) -> None:
    await put(registry, copy_of("h1"))
    await put(registry, copy_of("h2"))
    revision = registry.store.revision
    response = await h1.request("PUT", f"/v1/{path}", body)
    assert (response.status, b"consul/old" in response.body, registry.store.revision) == (status, True, revision)


async def random_write(rng: random.Random, client: Any, registry: Any) -> None:
    pick = rng.choice
    node, id = pick(["h1", "h2"]), pick(["w1", "w2"])
    checks = [msgspec.structs.replace(check, status=pick(["passing", "warning"])) for check in (SERF, OWN)]
    origin = Mirror("consul/old", node, pick(["192.0.2.1", "192.0.2.2"]), id=id, checks=tuple(checks))
    host = {"Node": node, "Address": pick(["192.0.2.3", "192.0.2.4"])}
    spec = pick(
        [
            copy_of(node, id, mirror=origin, tags=(pick("xy"),)),
            at_site("east", id, mirror=origin, tags=(pick("xy"),)),
            Instance("default", "web", "e", ("10.0.0.9",), host=node, mirror=Mirror("etcd/old")),
        ]
    )
    stored = registry.store.instance(spec.namespace, "web", spec.id)
    if rng.random() < 0.3:
        body = pick([host, host | {"Service": {"ID": id, "Service": "web"}}])
        await client.request("PUT", f"/v1/catalog/{pick(['register', 'register', 'deregister'])}", body)
    elif stored is None or (stored.spec.mirror and rng.random() < 0.5):
        await put(registry, spec)
    elif stored.spec.mirror:
        await registry.write(Deregister(spec.namespace, "web", spec.id))


async def test_lists_and_indexes_follow_random_writes(client: Any, registry: Any) -> None:
    routes = ["health/service/web", "catalog/services", "catalog/nodes", "health/state/any"]
    paths = [f"/v1/{route}?dc={dc}" for route in (*routes, "health/node/h1", "catalog/node/h2") for dc in ("", "east")]
    rng, last = random.Random(1), dict[str, tuple[int, bytes]]()
    await put(registry, at_site("east", "first"))
    for step in range(scaled(40, 80)):
        await random_write(rng, client, registry)
        for path in paths:
            response = await client.request("GET", path)
            current = int(response.headers["X-Consul-Index"]), response.body
            assert current[0] > last.get(path, (0,))[0] or current == last[path], (step, path)
            last[path] = current
        if step % 8 == 7:  # a restarted node has no cache, and must not miss a change
            restarted = MemoryRegistry()
            restarted.store, restarted.level = Store.load(registry.store.snapshot().chunks()), registry.level
            async with serving(restarted) as other:
                for path, (index, body) in last.items():
                    response = await other.request("GET", path)
                    assert response.body == body, (step, path)
                    assert int(response.headers["X-Consul-Index"]) >= index, (step, path)


@pytest.mark.parametrize("dc", ["dc1", "east"])
@pytest.mark.parametrize("route", ["health/service/web", "catalog/node/h1", "catalog/nodes", "health/state/any"])
async def test_removal_wakes_blocking_query(client: Any, registry: Any, route: str, dc: str) -> None:
    spec = copy_of(namespace="default" if dc == "dc1" else "default@east")
    await put(registry, at_site("east", service="db", mirror=Mirror("cluster/east")))
    await put(registry, spec)
    first = await client.request("GET", f"/v1/{route}?dc={dc}")
    waiting = asyncio.create_task(get(client, f"{route}?dc={dc}&index={first.headers['X-Consul-Index']}"))
    await until(lambda: registry.waiting._topics)
    await registry.write(Deregister(spec.namespace, "web", spec.id))
    assert b'"h1"' in first.body
    assert '"h1"' not in json.dumps(await asyncio.wait_for(waiting, 30))


async def test_restarted_node_dates_the_removal_of_a_mirror(client: Any, registry: Any) -> None:
    await put(registry, copy_of("h1", "w1"))
    await put(registry, copy_of("h1", "w2"))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limits, "CHANGE_LOG_CHANGES_MAX", 3)
        for number in range(5):
            await registry.write(Put(f"k{number}", b""))
        await registry.write(Deregister("default", "web", mirror_id("h1", "w2")))
    assert registry.store.floor
    restarted = MemoryRegistry()
    restarted.store = Store.load(registry.store.snapshot().chunks())
    async with serving(restarted) as other:
        response = await other.request("GET", "/v1/catalog/node/h1")
    assert int(response.headers["X-Consul-Index"]) == registry.store.revision


async def test_loading_a_state_does_not_replay_its_mirrors(registry: Any, monkeypatch: Any) -> None:
    await put(registry, copy_of("h1"))
    await put(registry, copy_of("h2"))
    restarted = MemoryRegistry()
    restarted.store = Store.load(registry.store.snapshot().chunks())
    monkeypatch.delattr(MirrorIndex, "update")
    async with serving(restarted) as other:
        assert {"h1", "h2"} <= {item["Node"] for item in await get(other, "catalog/nodes")}


@pytest.mark.parametrize(
    ("alias", "check"),
    [({"AliasService": "w1"}, OWN), ({"AliasService": "w1", "AliasNode": "h2"}, OWN), ({"AliasNode": "h2"}, SERF)],
)
async def test_alias_check_follows_a_mirror(h1: Any, registry: Any, alias: Any, check: Any) -> None:
    await write(h1, REGISTER, {"Name": "proxy", "Check": alias})
    ((key, _),) = registry.store.keys(core_keys.key(catalog_names.CHECKS, "proxy") + "/")
    node = alias.get("AliasNode", "h1")
    await put(registry, copy_of("h3"))
    assert StoredChecks().alias(registry.store, key).status == "critical"
    for status in ("passing", "warning", "critical", "passing"):
        await put(registry, spec := copy_of(node, "w1", msgspec.structs.replace(check, status=status)))
        assert StoredChecks().alias(registry.store, key).status == status
    await registry.write(Deregister("default", "web", spec.id))
    assert StoredChecks().alias(registry.store, key).status == "critical"


# Takeover


async def test_registration_has_no_takeover_guards_without_mirrors(h1: Any, registry: Any) -> None:
    apply, guards = registry.write, []

    async def recording(command: Any, **options: Any) -> Any:
        guards.append((len(command.guards.keys), len(command.guards.instances)))
        return await apply(command, **options)

    for name in ("before", "after"):
        registry.write = recording
        await write(h1, REGISTER, {"Name": name})
        await write(h1, "/v1/agent/check/register", {"Name": name, "ServiceID": name, "TTL": "10s"})
        registry.write = apply
        await put(registry, spec := copy_of())
        await registry.write(Deregister("default", "web", spec.id))
    assert guards[:2] == guards[2:]


@pytest.mark.parametrize("check", [{"TTL": "10s"}, HTTP, {"CheckID": "renamed", "TTL": "10s"}])
async def test_registration_replaces_the_mirror_in_one_change(h1: Any, registry: Any, check: Any) -> None:
    await put(registry, spec := copy_of())
    revision = registry.store.revision
    for _ in range(2):
        await write(h1, REGISTER, WEB | {"Check": check})
    assert history(registry, revision) == [(spec.id, "ready")]
    stored = registry.store.instance("default", "web", spec.id)
    assert (stored.spec.mirror, stored.lease) == (None, 0)
    assert [entry["Service"]["ID"] for entry in await get(h1, "health/service/web?passing")] == ["w1"]
    assert list(await get(h1, "agent/services")) == ["w1"]
    with pytest.raises(PreconditionFailed):
        await put(registry, spec, if_revision=revision)
    await write(h1, "/v1/agent/service/deregister/w1")
    assert await get(h1, "health/service/web") == []


@pytest.mark.parametrize(
    ("mirror", "check", "expected"),
    [
        (copy_of("h1", "w1", MirroredCheck(OWN.id, "", "warning"), warning=True), {"TTL": "10s"}, "warning"),
        (copy_of(status="not_ready"), {"TTL": "10s"}, "critical"),
        (copy_of(), {"TTL": "10s", "Status": "warning"}, "warning"),
        (copy_of(), {"Args": ["true"], "Interval": "10s"}, "critical"),  # nothing would ever run it
        (copy_of("h2"), {"TTL": "10s"}, "critical"),
    ],
)
async def test_initial_status(h1: Any, registry: Any, mirror: Instance, check: Any, expected: str) -> None:
    await put(registry, mirror)
    await write(h1, REGISTER, WEB | {"Check": check})
    assert (await get(h1, "agent/checks"))[OWN.id]["Status"] == expected


@pytest.mark.parametrize(("given", "expected"), [({}, "passing"), ({"Status": "critical"}, "critical")])
async def test_catalog_takeover_keeps_a_reported_status(client: Any, registry: Any, given: Any, expected: str) -> None:
    await put(registry, copy_of())
    check = {"CheckID": "c", "Name": "c", "ServiceID": "w1"} | given
    body = {"Node": "h1", "Address": "192.0.2.1", "Service": {"ID": "w1", "Service": "web"}, "Check": check}
    await write(client, "/v1/catalog/register", body)
    assert await statuses(client, "health/checks/web") == {"c": expected}
    assert registry.store.counts("default", "web")[0] == 1


@pytest.mark.parametrize("node_check_first", [True, False])
async def test_separate_checks_inherit_once(h1: Any, registry: Any, node_check_first: bool) -> None:
    await put(registry, copy_of("h1", "w1", SERF, DISK, OWN))
    revision, own = registry.store.revision, {"ID": OWN.id, "Name": "c", "ServiceID": "w1", "TTL": "10s"}
    steps = [(REGISTER, WEB), ("/v1/agent/check/register", {"Name": "disk", "TTL": "10s"})]
    for path, body in (*(reversed(steps) if node_check_first else steps), ("/v1/agent/check/register", own)):
        await write(h1, path, body)
    assert {status for _, status in history(registry, revision)} == {"ready"}
    assert await statuses(h1, "health/node/h1") == dict.fromkeys((SERF.id, "disk", OWN.id), "passing")
    await write(h1, f"/v1/agent/check/deregister/{OWN.id}")
    await write(h1, "/v1/agent/check/register", own)
    assert await statuses(h1, "health/checks/web") == {OWN.id: "critical"}


async def test_takeover_keeps_a_failed_node_check(h1: Any, registry: Any) -> None:
    await put(registry, copy_of("h1", "w1", DISK))
    await write(h1, "/v1/agent/check/register", {"Name": "disk", "TTL": "10s"})
    await write(h1, "/v1/agent/check/fail/disk?note=full")
    await write(h1, REGISTER, WEB)
    assert await get(h1, "health/service/web?passing") == []


async def test_takeover_keeps_maintenance(h1: Any, registry: Any) -> None:
    check = MirroredCheck("_service_maintenance:w1", "Service Maintenance Mode", "critical")
    await put(registry, copy_of("h1", "w1", check, status="not_ready"))
    await write(h1, REGISTER, WEB)
    assert await get(h1, "health/service/web?passing") == []
    await write(h1, "/v1/agent/service/maintenance/w1?enable=false")
    assert len(await get(h1, "health/service/web?passing")) == 1


async def test_mirror_of_an_older_registration_is_not_listed(h1: Any, registry: Any) -> None:
    await write(h1, REGISTER, WEB)
    await put(registry, copy_of())
    assert ["Mirror" in entry["Service"] for entry in await get(h1, "health/service/web")] == [False]
    assert len((await get(h1, "catalog/node-services/h1"))["Services"]) == 1
    await write(h1, "/v1/agent/service/deregister/w1")
    assert ["Mirror" in entry["Service"] for entry in await get(h1, "health/service/web")] == [True]


async def test_service_that_moves_to_the_node_hides_a_cached_mirror(h1: Any, registry: Any) -> None:
    await store_service(registry, **WEB)
    await put(registry, copy_of())
    assert len(await get(h1, "health/service/web")) == 2
    await write(h1, REGISTER, WEB)
    assert ["Mirror" in entry["Service"] for entry in await get(h1, "health/service/web")] == [False]


@pytest.mark.parametrize("existed", [True, False])
async def test_sync_write_just_before_the_takeover(h1: Any, registry: Any, existed: bool) -> None:
    await put(registry, copy_of() if existed else copy_of(service="db"))
    apply = registry.write

    async def racing(command: Any, **options: Any) -> Any:
        if isinstance(command, Batch):
            registry.write = apply
            await put(registry, copy_of("h1", "w1", MirroredCheck(OWN.id, "", "warning"), warning=True))
        return await apply(command, **options)

    registry.write = racing
    await write(h1, REGISTER, WEB | {"Check": {"TTL": "10s"}})
    assert list(registry.store.instances("default", "web")) == [mirror_id("h1", "w1")]
    assert (await get(h1, "agent/checks"))[OWN.id]["Status"] == "warning"


async def test_takeover_keeps_overridden_tags(h1: Any, registry: Any) -> None:
    for id, may_override, expected in (("w1", True, ["primary"]), ("w2", False, ["replica"])):
        await put(registry, copy_of(id=id, tags=("primary",)))
        for _ in range(2):  # a service file is registered again at each start
            await write(h1, REGISTER, {**WEB, "ID": id, "Tags": ["replica"], "EnableTagOverride": may_override})
            assert (await get(h1, f"agent/service/{id}"))["Tags"] == expected


@pytest.mark.skipif(not is_mounted("syncs"), reason="the syncs have been removed")
@pytest.mark.parametrize("status", ["passing", "warning"])
@pytest.mark.parametrize(
    "fields",
    [
        {"Port": 80, "Tags": ["V1", "b"], "Weights": {"Passing": 7, "Warning": 0}},
        {"Ports": [{"Name": "http", "Port": 80}, {"Name": "Admin", "Port": 81, "Default": True}]},
        {"Ports": [{"Name": "not a label", "Port": 80, "Default": True}, {"Name": "grpc", "Port": 81}]},
        {"Port": 80, "Locality": {"Region": "eu", "Zone": "a"}, "Meta": {"a": "b"}},
        {"Port": 80, "TaggedAddresses": {"lan_ipv6": {"Address": "fd00::7", "Port": 80}}},
        {"SocketPath": "/run/web.sock"},
    ],
)
async def test_handed_over_service_has_the_names_and_share_of_its_mirror(
    h1: Any, registry: Any, fields: dict[str, Any], status: str
) -> None:
    service = msgspec.convert({"ID": "w1", "Service": "Web", "Address": "10.0.0.7", **fields}, objects.Service)
    check = objects.Check("c", status=status, service_id="w1")
    record = convert.record(objects.HealthEntry(objects.Node("h1", "192.0.2.9"), service, (check,)))
    path = f"/api/v1/namespaces/default/services/web/instances/{record.id}"
    body = {**record.body, "mirror": {**record.body["mirror"], "sync": "consul/old"}}
    assert (await h1.request("PUT", path, body)).status == 201

    def traits() -> tuple[object, ...]:
        spec = registry.store.instance("default", "web", record.id).spec
        return spec.addresses, spec.ports, spec.tags, spec.meta, spec.weight, spec.priority, spec.locality, spec.status

    mirrored = traits()
    (step,) = handover_plan.steps(Registrations({"w1": service}, {"c": check}), Registrations({}, {}), 60)
    await write(h1, step.path, step.body)
    assert traits() == mirrored
    registered = await get(h1, "agent/service/w1")
    for name in fields.keys() & {"Locality", "SocketPath"}:
        assert registered[name] == fields[name]
    assert [port["Name"] for port in registered.get("Ports", ())] == [port["Name"] for port in fields.get("Ports", ())]


@pytest.mark.parametrize("was_mirrored", [True, False])
async def test_handover_leaves_a_leased_mirror(h1: Any, registry: Any, was_mirrored: bool) -> None:
    if was_mirrored:
        await put(registry, copy_of())
    await write(h1, REGISTER, {"ID": "w1", "Name": "Web", "Check": {"TTL": "10s", "Status": "passing"}})
    revision = registry.store.revision
    assert (await h1.request("PUT", "/v1/agent/service/deregister/w1?mirror=old")).status == 400
    await write(h1, "/v1/agent/service/deregister/w1?mirror=consul/old")
    assert any(change.record for change in registry.store.changes_since(revision)[0].changes)
    (stored,) = registry.store.instances("default", "web").values()
    assert (stored.spec.id, registry.store.lease(stored.lease).ttl_ms) == (mirror_id("h1", "w1"), 300_000)
    (entry,) = await get(h1, "health/service/web?passing")
    assert [entry["Service"][field] for field in ("ID", "Address", "Mirror")] == ["w1", "192.0.2.9", "consul/old"]
    assert (await get(h1, "agent/services"), await get(h1, "agent/checks")) == ({}, {})


# Other sites


async def test_site_is_separate_from_the_local_catalog(h1: Any, registry: Any) -> None:
    await write(h1, REGISTER, WEB)
    await put(registry, at_site("east", "w2", tags=("far",)))
    assert await get(h1, "catalog/datacenters") == ["dc1", "east"]
    for dc, expected in [("east", ("east", "10.1.0.1", "w2")), ("dc1", ("dc1", "192.0.2.9", "w1"))] * 2:
        entries = await get(h1, f"catalog/service/web?dc={dc}")
        assert [(entry["Datacenter"], entry["Address"], entry["ServiceID"]) for entry in entries] == [expected]
    assert await get(h1, "catalog/services?dc=east") == {"web": ["far"]}
    assert [(node["Node"], node["Datacenter"]) for node in await get(h1, "catalog/nodes?dc=east")] == [("h1", "east")]
    assert list((await get(h1, "catalog/node/h1?dc=east"))["Services"]) == ["w2"]
    assert await get(h1, "health/service/consul?dc=east") == await get(h1, "health/state/any?dc=east") == []
    assert CatalogIndex.of(registry.waiting).cache.tag_lists == {"web@east": (("web", ("far",)),)}


async def test_host_of_a_site_has_its_name_at_that_site(client: Any, registry: Any) -> None:
    await put(registry, at_site("east", host="h7.east", mirror=Mirror("cluster/east")))
    assert list((await get(client, "catalog/node/h7?dc=east"))["Services"]) == ["web:w1"]


@pytest.mark.parametrize(("dc", "status", "text"), [("east", 400, b"read-only"), ("west", 500, b"No path")])
async def test_site_refuses_other_requests(h1: Any, registry: Any, dc: str, status: int, text: bytes) -> None:
    await put(registry, at_site("east"))
    await write(h1, REGISTER, WEB)
    revision, entry = registry.store.revision, {"Node": "h1", "Address": "10.0.0.1", "ServiceID": "w1"}
    for method, path, body in [
        ("GET", f"kv/a?dc={dc}", None),
        ("PUT", f"kv/a?dc={dc}", b"x"),
        ("PUT", f"session/create?dc={dc}", None),
        ("PUT", f"catalog/deregister?dc={dc}", entry),
        ("PUT", "catalog/deregister", entry | {"Datacenter": dc}),
        ("PUT", "catalog/register", {"Node": "h9", "Address": "10.0.0.1", "Datacenter": dc}),
    ]:
        response = await h1.request(method, f"/v1/{path}", body)
        assert (response.status, text in response.body, registry.store.revision) == (status, True, revision), path


async def test_site_without_instances_is_empty_while_its_sync_runs(client: Any, registry: Any) -> None:
    await registry.write(Put("sync/cluster/east/replica/1", b""))
    assert await get(client, "health/service/web?dc=east") == await get(client, "catalog/nodes?dc=east") == []
    for dc in ("eas", "east/replica"):
        assert (await client.request("GET", f"/v1/health/service/web?dc={dc}")).status == 500


async def test_stale_site_has_no_known_leader(client: Any, registry: Any) -> None:
    async def contact(dc: str) -> tuple[str, int]:
        headers = (await client.request("GET", f"/v1/health/service/web?dc={dc}")).headers
        return headers["X-Consul-KnownLeader"], int(headers["X-Consul-LastContact"])

    await put(registry, at_site("east"))
    key = sync_keys.stale_key("cluster/east")
    assert await contact("east") == ("true", 0)
    await registry.write(Put(key, json.dumps({"since": time.time() - 1000, "reason": "timeout"}).encode()))
    has_leader, age_ms = await contact("east")
    assert (has_leader, age_ms >= 999_000, await contact("dc1")) == ("false", True, ("true", 0))
    await registry.write(Put(key, b"edited"))
    assert await contact("east") == ("false", 0)
    await registry.write(Delete(key))
    assert await contact("east") == ("true", 0)


@pytest.mark.parametrize(
    ("rule", "visible"), [("read:default/web", True), ("read:default@east", True), ("read:default@west", False)]
)
async def test_site_respects_tokens(registry: Any, rule: str, visible: bool) -> None:
    await put(registry, at_site("east"))
    secret, token = tokens.generate("reader@n1", (rule,))
    paths = ["health/service/web", "catalog/services", "catalog/nodes", "catalog/node/h1"]
    async with serving(registry, "read") as everything:
        assert all([await get(everything, f"{path}?dc=east") for path in paths])
    async with serving(registry, "none", token) as narrow:
        narrow.headers = {"Authorization": f"Bearer {secret}"}
        assert [bool(await get(narrow, f"{path}?dc=east")) for path in paths] == [visible] * len(paths)


@pytest.mark.parametrize(
    ("failover", "stale", "expected"),
    [
        ({}, "", ("dc1", 0, 0)),
        ({"Datacenters": ["nowhere", "down", "west", "east"]}, "", ("west", 2, 1)),
        ({"Datacenters": ["west", "east"]}, "west", ("east", 1, 1)),
        ({"Datacenters": ["west", "down"]}, "west", ("west", 2, 1)),
        ({"Targets": [{"Peer": "p", "Datacenter": "east"}, {"Datacenter": "west"}]}, "", ("west", 1, 1)),
        ({"NearestN": 1}, "", ("down", 1, 0)),
        ({"NearestN": 2, "Datacenters": ["west"]}, "", ("east", 2, 1)),
    ],
)
async def test_query_fails_over_and_back(h1: Any, registry: Any, failover: Any, stale: str, expected: Any) -> None:
    async def execute() -> tuple[str, int, int]:
        result = await get(h1, "query/q/execute")
        assert all(entry["Node"]["Datacenter"] == result["Datacenter"] for entry in result["Nodes"])
        return result["Datacenter"], result["Failovers"], len(result["Nodes"])

    for spec in (at_site("east"), at_site("west"), at_site("down", status="not_ready")):
        await put(registry, spec)
    if stale:
        await registry.write(Put(sync_keys.stale_key(f"cluster/{stale}"), b"{}"))
    await write(h1, REGISTER, WEB | {"Check": {"TTL": "10s"}})
    await h1.request("POST", "/v1/query", {"Name": "q", "Service": {"Service": "web", "Failover": failover}})
    assert await execute() == expected
    await write(h1, f"/v1/agent/check/pass/{OWN.id}")
    assert await execute() == ("dc1", 0, 1)
