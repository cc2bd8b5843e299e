"""Reads of the whole catalog: they examine only what has changed, and equal a plain read of the store."""

import asyncio
import random

import pytest

from discovery.api.http import read_budget
from discovery.base import limits
from discovery.base.command import Deregister, Put
from discovery.base.credentials import tokens
from discovery.base.model import Instance, Mirror, MirroredCheck
from discovery.base.reserved_keys import catalog_names
from discovery.cluster.catalog.index import CatalogIndex
from discovery.cluster.catalog.reader import CatalogNodes, CatalogReader
from discovery.integrations.consul.protocol.formats import check_json
from harness.api.registry import MemoryRegistry
from harness.api.server import serving
from harness.consul.random_writes import NODES, random_write
from harness.scale import scaled

STATES = ("any", "passing", "warning", "critical")


async def get(client, path):
    response = await client.request("GET", f"/v1/{path}")
    assert response.status == 200, response.body
    return response.json


async def service_ids(client, path):
    return [check["ServiceID"] for check in await get(client, path) if check["ServiceID"]]


def scans_of(registry):
    return CatalogIndex.of(registry.waiting).scans


async def assert_equal_to_plain_reads(client, registry, site=""):
    reader = CatalogReader(registry.store, registry.status().members, site=site)
    answers = {state: await get(client, f"health/state/{state}?dc={site}") for state in STATES}
    catalog = CatalogNodes(reader, CatalogIndex.of(registry.waiting).mirrors(catalog_names.site_namespace(site)))
    labels = registry.store.services(catalog_names.site_namespace(site))
    entries = [entry for label in labels for entry in reader.entries_of(label)]
    checks = [(node, check_json(check)) for node in catalog.nodes() for check in catalog.checks(node)]
    checks += [(entry.node, check_json(check, entry.tags)) for entry in entries for check in reader.checks_of(entry)]
    for state in STATES:
        assert answers[state] == [check for _, check in checks if state in ("any", check["Status"])]

    in_rack = [check for node, check in checks if node.meta.get("rack") == "one"]
    assert await get(client, f"health/state/any?node-meta=rack:one&dc={site}") == in_rack
    tagged = [check for _, check in checks if "x" in check["ServiceTags"]]
    assert await get(client, f"health/state/any?filter=x+in+ServiceTags&dc={site}") == tagged
    names = {entry.name: ["x"] for entry in entries if "x" in entry.tags}
    assert await get(client, f"catalog/services?filter=x+in+ServiceTags&dc={site}") == names
    if not site:
        on_cluster_node = {entry.id for entry in entries if entry.node.name == "discovery"}
        assert set((await get(client, "catalog/node/discovery"))["Services"]) == on_cluster_node


def random_mirror_write(rng, registry, site):
    namespace = catalog_names.site_namespace(site)
    id = rng.choice(["m1", "m2"])
    if rng.random() < 0.3:
        registry.apply(Deregister(namespace, "web", id))
        return
    check = MirroredCheck("disk", "Disk", rng.choice(STATES[1:]), of_node=rng.random() < 0.5)
    meta = (("rack", rng.choice(["one", "two"])),)
    sync = f"cluster/{site}" if site else "consul/old"
    mirror = Mirror(sync, rng.choice([*NODES, "e1"]), "192.0.2.1", meta, rng.choice("ab"), "web", (check,))
    registry.register(Instance(namespace, "web", id, ("10.0.0.7",), tags=(rng.choice("xy"),), mirror=mirror))


@pytest.mark.parametrize("bytes_max", [1_000_000, 2_000])
async def test_scans_follow_random_writes(client, registry, monkeypatch, bytes_max):
    monkeypatch.setattr(limits, "CONSUL_SCANS_BYTES_MAX", bytes_max)
    rng = random.Random(bytes_max)
    agents = [await client.add_edge("e1", "192.0.2.9")]
    for _ in range(scaled(40, 600)):
        for _ in range(rng.randint(1, 3)):
            await random_write(rng, client, agents, registry)
        if rng.random() < 0.3:
            random_mirror_write(rng, registry, "")
        registry.set_member("n2", alive=rng.random() < 0.8)
        await assert_equal_to_plain_reads(client, registry)
        assert sum(len(row.json or b"") for scan in scans_of(registry).values() for row in scan.rows) <= bytes_max


async def test_scans_of_another_site_follow_random_writes(client, registry):
    registry.register(Instance("default@east", "db", "a", ("10.0.0.7",), mirror=Mirror("cluster/east", "h9")))
    rng = random.Random(1)
    for _ in range(scaled(20, 200)):
        random_mirror_write(rng, registry, "east")
        await assert_equal_to_plain_reads(client, registry, "east")


async def test_mirror_returns_when_the_registration_that_hid_it_ends(client, registry):
    service = {"Node": "h1", "Address": "192.0.2.1", "Service": {"ID": "a", "Service": "web"}}
    await client.request("PUT", "/v1/catalog/register", service)
    mirror = Mirror("consul/old", "h1", id="a")
    registry.register(Instance("default", "web", "m", ("10.0.0.7",), status="not_ready", mirror=mirror))
    assert await service_ids(client, "health/state/critical") == []
    await client.request("PUT", "/v1/catalog/deregister", {"Node": "h1", "ServiceID": "a"})
    assert await service_ids(client, "health/state/critical") == ["a"]


@pytest.mark.parametrize("path", [*(f"health/state/{state}" for state in STATES), "catalog/services?node-meta=a:b"])
async def test_read_after_one_change_examines_one_instance(client, registry, monkeypatch, path):
    for id in range(50):
        registry.register(str(id))
    await get(client, path)
    examined = []
    entry = CatalogReader._entry
    monkeypatch.setattr(CatalogReader, "_entry", lambda *args: examined.append(args[1].spec.id) or entry(*args))
    registry.register("7", status="not_ready")
    await get(client, path)
    assert examined == ["7"]


async def test_concurrent_reads_miss_no_change_while_they_pause(client, registry, monkeypatch):
    for id in range(100, 300):
        registry.register(str(id))
    failing = ["099", "100", "250", "300"]
    pending = failing.copy()

    async def checkpoint():
        if pending:
            registry.register(pending.pop(), status="not_ready")
        await asyncio.sleep(0)

    monkeypatch.setattr(read_budget, "checkpoint", checkpoint)
    async with serving(registry) as other:
        answers = await asyncio.gather(*(service_ids(each, "health/state/any") for each in (client, other)))
    for answer in answers:
        assert set(answer) >= {f"web:{id}" for id in range(100, 300)}
    assert await service_ids(client, "health/state/any?filter=Status==critical") == [f"web:{id}" for id in failing]


async def test_replaced_state_drops_the_scans(client, registry, monkeypatch):
    other = MemoryRegistry()
    registry.register("old")
    other.register("new")
    monkeypatch.setattr(limits, "CHANGE_LOG_CHANGES_MAX", 1)  # so that neither log mentions the instance
    for each in (registry, other):
        await each.write(Put("filler", b""))
    assert await service_ids(client, "health/state/any") == ["web:old"]
    registry.store = other.store
    registry.waiting.replaced()
    assert await service_ids(client, "health/state/any") == ["web:new"]


@pytest.mark.parametrize(("rule", "visible"), [("read:default/web", ["web:a"]), ("read:other/web", [])])
async def test_scans_do_not_cross_tokens(registry, rule, visible):
    registry.register("a")
    registry.register("a", service="secret")
    secret, token = tokens.generate("reader@n1", (rule,))
    for _ in range(2):
        async with serving(registry, "none", token) as narrow:
            narrow.headers = {"Authorization": f"Bearer {secret}"}
            assert await service_ids(narrow, "health/state/any") == visible
            assert await service_ids(narrow, "health/node/discovery") == visible
            assert "secret" not in await get(narrow, "catalog/services?filter=ServicePort!=1")
        async with serving(registry, "read") as everything:
            assert await service_ids(everything, "health/state/any") == ["secret:a", "web:a"]


async def test_varying_filters_displace_only_each_other(client, registry):
    await get(client, "health/state/any")
    for rack in range(2 * limits.CONSUL_FILTERED_SCANS_MAX):
        await get(client, f"health/state/any?node-meta=rack:{rack}")
    assert len(scans_of(registry)) == 1 + limits.CONSUL_FILTERED_SCANS_MAX
    assert () in [key.parameters for key in scans_of(registry)]


async def test_unread_scan_is_dropped_after_many_changes(client, registry, monkeypatch):
    monkeypatch.setattr(limits, "CONSUL_SCAN_CHANGES_MAX", 2)
    await get(client, "health/state/any")
    for id in "abc":
        registry.register(id)
    assert not scans_of(registry)
    assert await service_ids(client, "health/state/any") == ["web:a", "web:b", "web:c"]


async def test_failed_read_leaves_no_gap_in_the_scan(client, registry, monkeypatch):
    registry.register("a")
    with monkeypatch.context() as patch:
        patch.setattr(CatalogReader, "checks_of", None)
        assert (await client.request("GET", "/v1/health/state/any")).status == 500
    assert await service_ids(client, "health/state/any") == ["web:a"]
