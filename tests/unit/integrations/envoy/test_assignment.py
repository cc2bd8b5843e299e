"""The cache of encoded endpoints: equal to a fresh encoding, incremental, bounded, and behind authorization."""

import asyncio
import gc
import json
import random
import tracemalloc
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from discovery.base import limits
from discovery.base.command import Deregister, Put, PutToken, SetService, SetStatus
from discovery.base.credentials import tokens
from discovery.base.model import STATUSES, Instance, Policy, Port, Service
from discovery.base.traffic.selection import Position
from discovery.integrations.envoy import rest
from discovery.integrations.envoy.endpoints import assignment, groups, resources
from discovery.integrations.envoy.endpoints.assignment import AssignmentCache, cache_of
from discovery.integrations.envoy.endpoints.resources import parse
from discovery.integrations.envoy.xds import messages
from harness.api.registry import MemoryRegistry
from harness.api.server import serving
from harness.scale import scaled

HOSTS = [*(f"10.0.0.{number}" for number in range(1, 9)), *(f"fd00::{number}" for number in range(1, 5))]
POLICIES = [
    Policy(prefer=("zone",), use_priority=True, split=(("v1", 9000), ("v2", 1000))),
    Policy(prefer=("zone",), use_priority=True, split=(("v1", 3000), ("v2", 7000))),
    Policy(prefer=("zone",), use_priority=True, split=(("v1", 0), ("v2", 10_000))),
    Policy(prefer=("zone", "region"), prefer_min=2, use_weight=True),
]
POSITION = Position("n1", "eu/a")
HTTP = (Port("http", 80),)


def instance(number: int, service: str = "web", dual_stack: bool = False) -> Instance:
    addresses = (f"10.1.{number // 200}.{1 + number % 200}", f"fd00::1:{number + 1:x}")
    return Instance("default", service, f"i{number}", addresses[: 1 + dual_stack], HTTP)


async def put(registry: Any, *specs: Instance) -> None:
    for spec in specs:
        registry.register(spec)


async def encode(cache: AssignmentCache, store: Any, name: str = "web.default", encoding: Any = rest.ENCODING) -> Any:
    encoded = await cache.encode(store, name, parse("name", name, "cluster.local"), encoding, POSITION)
    data = b"".join(encoded.chunks)
    assert encoded.size == len(data)
    return data, encoded.digest


async def random_change(registry: Any, rng: random.Random, policies: list[Policy]) -> None:
    id, kind = f"i{rng.randrange(24)}", rng.random()
    if kind < 0.6:
        addresses = ("db.example.org",) if kind < 0.03 else tuple(rng.sample(HOSTS, rng.choice((1, 1, 2, 3))))
        ports = rng.choice([HTTP, (Port("http", 81),), (Port("http", rng.randint(82, 99)),), ()])
        spec = Instance("default", "web", id, addresses, ports, weight=rng.randint(0, 2), priority=rng.randint(0, 4))
        tags, locality = tuple(rng.sample(("v1", "v2"), rng.randint(0, 2))), rng.choice(("eu/a", "eu/b", ""))
        await put(registry, replace(spec, status=rng.choice(STATUSES), tags=tags, locality=locality))
    elif kind < 0.85:
        await registry.write(Deregister("default", "web", id))
    elif kind < 0.93 and policies:
        await registry.write(SetService(Service("default", "web", policy=rng.choice(policies))))
    elif kind < 0.97:
        await put(registry, replace(instance(rng.randrange(200), "db"), id=id))
    else:
        virtual = Service("default", "web", "virtual", ("10.96.0.1", "fd96::1"), HTTP)
        await registry.write(
            SetService(rng.choice([virtual, Service("default", "web", publish_not_ready=kind < 0.99)]))
        )


@pytest.fixture
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let small services reach every size threshold."""
    monkeypatch.setattr(assignment, "CACHED_INSTANCES_MIN", 1)
    monkeypatch.setattr(groups, "PRIORITIES_MAX", 4)
    monkeypatch.setattr(groups, "BLOCK_PARTS_MAX", 2)
    monkeypatch.setattr(limits, "CHANGE_LOG_CHANGES_MAX", 8)


@pytest.fixture
def encoded_endpoints(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Count the endpoints that are built."""
    counter = Mock(wraps=resources._endpoint)
    monkeypatch.setattr(resources, "_endpoint", counter)
    return counter


@pytest.mark.parametrize("seed", scaled([0, 3], range(6)))
async def test_cached_assignment_equals_a_fresh_one(registry: Any, small: None, seed: int) -> None:
    keys = [("web.default", rest.ENCODING), ("_instances._ipv6.web.default", messages.ENCODING)]
    policies = POLICIES if seed >= 3 else []
    keys += [("_proxyless.web.default", messages.ENCODING)] if policies else []
    rng, cache, by_digest = random.Random(seed), AssignmentCache(), {}
    for _ in range(120):
        for _ in range(rng.choice((0, 1, 1, 1, 2, 12))):
            await random_change(registry, rng, policies)
        for key in keys:
            data, digest = await encode(cache, registry.store, *key)
            assert (data, digest) == await encode(AssignmentCache(), registry.store, *key)
            assert sorted(by_digest.setdefault(digest, data)) == sorted(data), "a version hides only the order"


async def test_concurrent_and_canceled_updates_give_a_revision_that_is_not_stale(
    registry: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "READ_TURN_S_MAX", 0.0)
    rng, cache = random.Random(1), AssignmentCache()

    async def read(oldest: int) -> None:
        [group] = json.loads((await encode(cache, registry.store))[0][1:])["endpoints"]
        [weight] = {endpoint["load_balancing_weight"] for endpoint in group["lb_endpoints"]}
        assert (len(group["lb_endpoints"]), weight >= oldest) == (70, True)

    reads = []
    for weight in range(1, 30):
        await put(registry, *(replace(instance(number), weight=weight) for number in range(70)))
        reads.append(asyncio.create_task(read(weight)))
        for _ in range(rng.randrange(40)):
            await asyncio.sleep(0)
        if rng.random() < 0.3:
            next((task for task in reads if not task.done()), reads[0]).cancel()
    await asyncio.wait(reads)
    assert {task.cancelled() or task.result() for task in reads} == {True, None}


async def test_new_history_and_new_store_do_not_reuse_the_cache(registry: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    other = MemoryRegistry()
    await put(registry, *map(instance, range(40)))
    await put(other, *(replace(instance(number), weight=7) for number in range(40)))
    first, second = [await encode(cache_of(store), store) for store in (registry.store, other.store)]
    assert first != second
    monkeypatch.setattr(type(other.store), "history", "restored")
    assert await encode(cache_of(registry.store), other.store) == second


@pytest.mark.parametrize("compacted", [False, True])
@pytest.mark.parametrize("dual_stack", [False, True])
async def test_one_change_encodes_one_endpoint(
    registry: Any, encoded_endpoints: Mock, monkeypatch: pytest.MonkeyPatch, dual_stack: bool, compacted: bool
) -> None:
    monkeypatch.setattr(limits, "CHANGE_LOG_CHANGES_MAX", 8)
    cache = AssignmentCache()
    await put(registry, *(instance(number, dual_stack=dual_stack) for number in range(300)))
    await asyncio.gather(*(encode(cache, registry.store) for _ in range(3)))
    assert encoded_endpoints.call_count == 300
    await registry.write(SetStatus("default", "web", "i7", "draining"))
    await registry.write(Deregister("default", "web", "i8"))
    for number in range(10 if compacted else 0):
        await registry.write(Put("key", b"%d" % number))
    data, _ = await encode(cache, registry.store)
    assert (encoded_endpoints.call_count, data.count(b"DRAINING"), data.count(b"HEALTHY")) == (301, 1, 298)


@pytest.mark.parametrize("dual_stack", [False, True])
@pytest.mark.parametrize("encoding", [rest.ENCODING, messages.ENCODING], ids=["json", "protobuf"])
@pytest.mark.parametrize("policy", [None, Policy(use_weight=True)], ids=["plain", "policy"])
async def test_cache_stays_within_its_bytes(
    registry: Any, monkeypatch: pytest.MonkeyPatch, encoding: Any, dual_stack: bool, policy: Policy | None
) -> None:
    monkeypatch.setattr(limits, "ENVOY_CACHE_BYTES_MAX", 500_000)
    for service in (f"s{number}" for number in range(24)):
        await registry.write(SetService(Service("default", service, policy=policy)))
        await put(registry, *(instance(number, service, dual_stack) for number in range(40)))
    cache = AssignmentCache()
    tracemalloc.start()
    try:
        for service in reversed(registry.store.services("default")):
            await encode(cache, registry.store, f"{service}.default", encoding)
        gc.collect()
        used = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert 50_000 < used <= cache.bytes <= limits.ENVOY_CACHE_BYTES_MAX


async def test_service_larger_than_the_cache_stays_in_it_under_a_few_names(
    registry: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "ENVOY_CACHE_BYTES_MAX", 10_000)
    await put(registry, *map(instance, range(100)))
    cache, names = AssignmentCache(), ["web.default", "_http._tcp.web.default", "_proxyless.web.default"]
    for name in names:
        await encode(cache, registry.store, name)
    three_names = cache.bytes
    encoded_endpoints = Mock(wraps=resources._endpoint)
    monkeypatch.setattr(resources, "_endpoint", encoded_endpoints)
    await put(registry, instance(100))
    for name in names:
        await encode(cache, registry.store, name)
    assert encoded_endpoints.call_count == len(names)
    for number in range(20):
        await encode(cache, registry.store, f"_proxyless.{resources.split_prefix(str(number))}web.default")
    assert cache.bytes < limits.ENVOY_CACHE_COPIES_MAX * three_names / 2


async def test_cached_service_still_needs_permission(registry: Any) -> None:
    await put(registry, *map(instance, range(40)))
    async with serving(registry, "none") as client:
        for name, status in (("web", 200), ("db", 403)):
            text, token = tokens.generate(name, (f"read:default/{name}",))
            await registry.write(PutToken(token))
            body, headers = {"resource_names": ["web.default"]}, {"Authorization": f"Bearer {text}"}
            assert (await client.request("POST", "/v3/discovery:endpoints", body, headers)).status == status
            assert cache_of(registry.store).bytes
