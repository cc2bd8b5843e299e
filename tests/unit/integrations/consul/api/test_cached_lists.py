"""The cache behind Consul's health and catalog lists: it is current, bounded, and respects tokens."""

import json
import random
import re
from types import SimpleNamespace
from typing import Any

import pytest

from discovery.api.consul_wire import request
from discovery.base import limits
from discovery.base.command import Put
from discovery.base.credentials import tokens
from discovery.base.reserved_keys import core_keys
from discovery.cluster.catalog.cache import CatalogCache
from discovery.cluster.catalog.index import ABSENT_SERVICE, CatalogIndex
from discovery.cluster.catalog.reader import CatalogReader
from discovery.cluster.store import Store
from discovery.integrations.consul.api import catalog_lists
from discovery.integrations.consul.api.health import health_json
from discovery.integrations.consul.protocol.formats import catalog_json
from harness.api.registry import MemoryRegistry
from harness.api.server import serving
from harness.consul.random_writes import SERVICES, random_write
from harness.scale import scaled

PATHS = [
    *(f"{route}/{name}" for route in ("health/service", "catalog/service", "health/checks") for name in SERVICES),
    *(f"{route}/{name}" for route in ("health/node", "catalog/node") for name in ("h1", "h%202", "e1", "discovery")),
    "catalog/services", "catalog/nodes", "health/state/any",
]  # fmt: skip


async def get(client: Any, path: str) -> Any:
    return (await client.request("GET", f"/v1/{path}")).json


def cache_of(registry: Any) -> CatalogCache:
    return CatalogIndex.of(registry.waiting).cache


def uncached(registry: Any) -> dict[str, Any]:
    """Return the bodies of the cached routes, read directly from the store."""
    reader = CatalogReader(registry.store, registry.status().members)
    tags = {"consul": set[str]()}
    for label in registry.store.services("default"):
        for entry in reader.entries_of(label):
            tags.setdefault(entry.name, set()).update(entry.tags)
    bodies: dict[str, Any] = {"catalog/services": {name: sorted(own) for name, own in tags.items()}}
    for name in SERVICES:
        bodies[f"catalog/service/{name}"] = [catalog_json(reader, entry) for entry in reader.entries(name)]
        bodies[f"health/service/{name}"] = [health_json(reader, entry) for entry in reader.entries(name)]
    return json.loads(json.dumps(bodies))


@pytest.mark.parametrize(("seed", "log_changes"), [(1, 10_000), (2, 30)])
async def test_lists_and_indexes_follow_random_writes(
    client: Any, registry: Any, monkeypatch: pytest.MonkeyPatch, seed: int, log_changes: int
) -> None:
    monkeypatch.setattr(limits, "CHANGE_LOG_CHANGES_MAX", log_changes)
    monkeypatch.setattr(catalog_lists, "_RESCANNED_INSTANCES_MAX", 1)
    rng, last = random.Random(seed), dict[str, tuple[int, bytes]]()
    agents = [await client.add_edge("e1", "192.0.2.9")]
    await client.request("PUT", "/v1/kv/first", b"")  # revisions 0 and 1 both have index 1
    for _ in range(scaled(40, 100)):
        await random_write(rng, client, agents, registry)
        expected = uncached(registry)
        for path in PATHS:
            response = await client.request("GET", f"/v1/{path}")
            assert path not in expected or response.json == expected[path], path
            index, body = int(response.headers["X-Consul-Index"]), re.sub(rb'"Output":"[^"]*"', b"", response.body)
            last_index, last_body = last.get(path, (index, body))
            assert index > last_index or (index, body) == (last_index, last_body), path
            last[path] = index, body
    assert CatalogIndex.of(registry.waiting).index(ABSENT_SERVICE) <= 1  # no write was taken for an edit by hand
    if not registry.store.floor:  # a restarted node finds the same indexes in its change log
        restarted = MemoryRegistry()
        restarted.store = Store.load(registry.store.snapshot().chunks())
        async with serving(restarted) as other:
            for path, (index, _) in last.items():
                assert int((await other.request("GET", f"/v1/{path}")).headers["X-Consul-Index"]) == index, path


@pytest.mark.parametrize("path", ["health/service/web", "catalog/service/web", "catalog/services"])
async def test_one_change_reads_one_instance(
    client: Any, registry: Any, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    for id in range(100):
        registry.register(str(id), service="web" if id < 50 else f"s{id}")
    await get(client, path)
    listed, read = catalog_lists.listed, []
    monkeypatch.setattr(catalog_lists, "listed", lambda *args: read.append(args[1].id) or listed(*args))
    registry.register("7", tags=("changed",))
    assert "changed" in str(await get(client, path))
    assert read == ["web:7"]


@pytest.mark.parametrize("path", ["health/service/web", "catalog/services"])
async def test_change_during_a_paused_read_is_not_lost(
    client: Any, registry: Any, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    registry.enable_agents()
    registration = {"Node": "h1", "Address": "192.0.2.1"}
    for id in "abc":
        await client.request("PUT", "/v1/catalog/register", registration | {"Service": {"ID": id, "Service": "web"}})
    changes = [registration | {"NodeMeta": {"rack": "7"}, "Service": {"ID": "a", "Service": "web", "Tags": ["new"]}}]

    async def checkpoint() -> None:
        if changes:
            await client.request("PUT", "/v1/catalog/register", changes.pop())

    monkeypatch.setattr(catalog_lists, "read_budget", SimpleNamespace(checkpoint=checkpoint))
    await get(client, path)
    assert not changes
    assert await get(client, path) == uncached(registry)[path]


async def test_replaced_state_empties_the_cache(client: Any, registry: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """An edge that replaces a corrupt state gets other content at the same revision."""
    other = MemoryRegistry()
    registry.register("a", tags=("old",))
    other.register("a", tags=("new",))
    monkeypatch.setattr(limits, "CHANGE_LOG_CHANGES_MAX", 1)  # so that neither log mentions the instance
    for each in (registry, other):
        await each.write(Put("filler", b""))
    for _ in range(2):
        for path, body in uncached(registry).items():
            assert await get(client, path) == body
        registry.store = other.store
        registry.waiting.replaced()


async def test_liveness_from_raft_is_not_cached(client: Any, registry: Any) -> None:
    """A catalog node that was stored before there were agents has the ``serfHealth`` of the member with its name."""
    registry.apply(Put(core_keys.key(core_keys.NODES, "n2"), b'{"name":"n2","address":"::1"}'))
    await client.request("PUT", "/v1/catalog/register", {"Node": "n2", "Address": "::1", "Service": {"Service": "web"}})
    assert len(await get(client, "health/service/web?passing")) == 1
    registry.set_member("n2", alive=False)
    assert await get(client, "health/service/web?passing") == []


async def test_cluster_node_has_the_address_that_each_client_called(
    client: Any, registry: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    registry.register("a")
    for address in ("192.0.2.1", "192.0.2.2"):
        monkeypatch.setattr(catalog_lists, "local_address", lambda _, address=address: address)
        assert (await get(client, "health/service/web"))[0]["Node"]["Address"] == address


async def test_name_with_two_labels_has_the_index_of_both(client: Any, registry: Any) -> None:
    await client.request("PUT", "/v1/agent/service/register", {"Name": "my_db", "Address": "10.0.0.7"})
    await get(client, "health/service/my_db")
    registry.register("a", service="my_db")
    response = await client.request("GET", "/v1/health/service/my_db")
    assert int(response.headers["X-Consul-Index"]) == registry.store.revision


async def test_consistent_read_always_has_its_barrier(client: Any, registry: Any) -> None:
    registry.register("a")
    barriers = registry.barriers
    for _ in range(2):
        await get(client, "health/service/web?consistent")
    assert registry.barriers == barriers + 2


async def test_cache_does_not_cross_tokens(registry: Any) -> None:
    registry.register("a")
    registry.register("a", service="secret")
    secret, token = tokens.generate("reader@n1", ("read:default/web",))
    async with serving(registry, "read") as everything:
        assert list(await get(everything, "catalog/services")) == ["consul", "secret", "web"]
        assert await get(everything, "health/service/secret")
        assert await get(everything, "catalog/service/secret")
        cache = cache_of(registry)
    async with serving(registry, "none", token) as narrow:
        assert cache_of(registry) is cache
        narrow.headers = {"Authorization": f"Bearer {secret}"}
        assert list(await get(narrow, "catalog/services")) == ["consul", "web"]
        for path in ("health/service/secret", "catalog/service/secret", "health/service/secret?passing"):
            assert await get(narrow, path) == []
    async with serving(registry, "read") as everything:
        assert await get(everything, "health/service/secret?passing")


async def test_cache_is_bounded_in_bytes(client: Any, registry: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "CONSUL_LISTS_BYTES_MAX", 20_000)
    monkeypatch.setattr(limits, "CONSUL_TAG_LISTS_BYTES_MAX", 3_000)
    cache, counts = cache_of(registry), {"large": 40, **{f"s{number}": 2 for number in range(20)}}
    monkeypatch.setattr(cache, "services", type(cache)().services)
    for name, count in counts.items():
        for id in range(count):
            registry.register(str(id), service=name, tags=("t" * 200, f"t{id}"))
    for name, count in [*counts.items()] * 2:
        assert len(await get(client, f"health/service/{name}?tag=t1")) == 1
        assert len(await get(client, f"health/service/{name}")) == count
        variants = [variant for service in cache.services.entries.values() for variant in service.variants.values()]
        held = [item for variant in variants for item in variant.values()]
        bodies = [
            response.body for service in cache.services.entries.values() for response in service.responses.values()
        ]
        assert sum(len(item.json) for item in held) + sum(map(len, bodies)) <= cache.services.bytes <= 20_000
    assert await get(client, "catalog/services") == uncached(registry)["catalog/services"]
    assert 0 < len(repr(cache.tag_lists)) < cache.tag_bytes <= 3_000
    for name in counts:
        await client.request("DELETE", f"/api/v1/namespaces/default/services/{name}/instances/0")
    assert (cache.tag_lists, cache.tag_bytes) == ({}, 0)


async def test_removed_service_leaves_nothing_in_the_cache(client: Any, registry: Any) -> None:
    """An emptied dictionary keeps its memory, which the cache does not count."""
    registry.register("a")
    await get(client, "health/service/web")
    await client.request("DELETE", "/api/v1/namespaces/default/services/web/instances/a")
    assert (cache_of(registry).services.entries, cache_of(registry).services.bytes) == ({}, 0)


async def test_client_that_moves_between_nodes_misses_no_change_and_does_not_spin(
    client: Any, registry: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The second node lags, and sometimes loads a snapshot, so its indexes differ from those of the first."""
    monkeypatch.setattr(limits, "CHANGE_LOG_CHANGES_MAX", 30)
    registry.enable_agents()
    rng, agents, follower = random.Random(4), [await client.add_edge("e1", "192.0.2.9")], MemoryRegistry()
    follower.level, blocked, differences = registry.level, [], 0

    async def wait_for_change(call: Any, watched: Any, index: int, *_: Any) -> bool:
        blocked.append(all(call.registry.waiting.index(topic) <= index for topic in watched))
        return False

    async def query(target: Any, path: str, index: int = 0) -> tuple[int, bytes]:
        response = await target.request("GET", f"/v1/{path}?index={index}")
        return int(response.headers["X-Consul-Index"]), re.sub(rb'"Output":"[^"]*"', b"", response.body)

    monkeypatch.setattr(request, "wait_for_change", wait_for_change)
    async with serving(follower) as other:
        last = {path: await query(client, path) for path in PATHS}
        for _ in range(30):
            for _ in range(rng.randint(1, 4)):
                await random_write(rng, client, agents, registry)
            for _ in range(rng.choice([0, 0, 30])):
                await registry.write(Put("filler", str(registry.store.revision).encode()))
            if follower.store.revision < registry.store.floor or not follower.store.revision:
                follower.store = Store.load(registry.store.snapshot().chunks())
                follower.waiting.replaced()
            change_sets = registry.store.changes_since(follower.store.revision)
            for change_set in follower.store.follow(change_sets, registry.store.beside(change_sets)):
                follower.waiting.applied(change_set)
            for path in rng.sample(PATHS, 4):
                differences += (await query(client, path))[0] != (await query(other, path))[0]
                blocked.clear()
                for target in rng.sample([client, other], 2) * 2:
                    (known, old), (index, body) = last[path], await query(target, path, last[path][0])
                    assert index >= known, path
                    assert body == old or (index > known and not blocked[-1]), path
                    last[path] = index, body
                assert blocked[2:] == [True, True], path
    assert differences
