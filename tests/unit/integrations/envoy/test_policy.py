"""The selection policy in endpoint assignments: where Envoy and gRPC send traffic, and what a change costs."""

from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from discovery.base.command import Deregister, SetService
from discovery.base.model import Instance, Mirror, Policy, Port, Service
from discovery.base.traffic import selection
from discovery.base.traffic.selection import Position, Profile
from discovery.integrations.envoy.endpoints import groups, policy_layout, resources
from discovery.integrations.envoy.endpoints.assignment import AssignmentCache
from discovery.integrations.envoy.endpoints.plan import Kind, Role, plan
from discovery.integrations.envoy.xds import messages
from harness.checkers import assignments

HTTP = (Port("http", 80),)
POSITION = Position("n1", "eu/a")
CANARY = Policy(split=(("v1", 9000), ("v2", 1000)))
DRAINING, UNHEALTHY = 3, 2


def instance(number: int, *tags: str, **fields: Any) -> Instance:
    address = f"10.0.{number // 250}.{number % 250}"
    return replace(Instance("default", "web", f"i{number}", (address,), HTTP, tags=tags), **fields)


class Web:
    """The service ``web``, and its assignments from one cache."""

    def __init__(self, registry: Any) -> None:
        self.registry = registry
        self.cache = AssignmentCache()

    async def set(self, policy: Policy | None, *specs: Instance, **settings: Any) -> None:
        await self.registry.write(SetService(Service("default", "web", policy=policy, **settings)))
        for spec in specs:
            self.registry.register(spec)

    async def assignment(self, name: str = "web.default", encoding: Any = messages.ENCODING) -> Any:
        query = resources.parse("name", name, "cluster.local")
        encoded = await self.cache.encode(self.registry.store, name, query, encoding, POSITION)
        return assignments.from_protobuf(b"".join(encoded.chunks))

    async def expect(self, *levels: dict[int, float]) -> None:
        """Check both clients' traffic at each priority, by the last number of the address."""
        expected = [pytest.approx({f"10.0.0.{key}": part for key, part in level.items()}, abs=1e-3) for level in levels]
        assert assignments.envoy_shares(await self.assignment()) == expected
        assert assignments.grpc_shares(await self.assignment("_proxyless.web.default")) == expected

    async def idle(self) -> dict[str, int]:
        """Return the health of Envoy's endpoints that get no traffic."""
        items = [item for group in (await self.assignment()).endpoints for item in group.lb_endpoints]
        return {assignments.address(item): item.health_status for item in items if item.health_status != 1}


@pytest.fixture
def web(registry: Any) -> Web:
    return Web(registry)


async def test_split_holds_whatever_the_number_health_and_weight_of_the_instances(web: Web) -> None:
    stable = instance(1, "v1", weight=3), instance(2, "v1", weight=1), instance(3, "v1", status="draining")
    canaries = [instance(number, "v2", weight=60_000) for number in (4, 5, 6)]
    await web.set(CANARY, *stable, *canaries, instance(7, "v2", status="not_ready"))
    await web.expect({1: 0.675, 2: 0.225, 4: 0.1 / 3, 5: 0.1 / 3, 6: 0.1 / 3})
    assert await web.idle() == {"10.0.0.3": DRAINING, "10.0.0.7": UNHEALTHY}


async def test_grpc_cluster_of_a_tag_has_its_group_first_and_then_the_others(web: Web) -> None:
    async def expect(tag: str, *levels: dict[int, float]) -> None:
        assignment = await web.assignment(f"_proxyless.{resources.split_prefix(tag)}web.default")
        expected = [pytest.approx({f"10.0.0.{key}": part for key, part in level.items()}, abs=1e-3) for level in levels]
        assert assignments.grpc_shares(assignment) == expected

    standby = instance(4, "v2", priority=5)
    await web.set(CANARY, instance(1, "v1"), instance(2, "v1", "v2"), instance(3, "v2", weight=3), standby)
    await expect("v1", {1: 0.5, 2: 0.5}, {3: 1}, {4: 1})
    await expect("v2", {2: 0.25, 3: 0.75}, {1: 1}, {4: 1})
    await expect("not in the split", {1: 0.45, 2: 0.475, 3: 0.075}, {4: 1})
    for number in (2, 3, 4):
        await web.registry.write(Deregister("default", "web", f"i{number}"))
    await expect("v2", {1: 1})


async def test_instances_outside_the_split_drain_until_no_other_is_ready(web: Web) -> None:
    await web.set(Policy(split=(("v1", 0), ("v2", 10_000))), instance(1, "v1"), instance(2, "v2"), instance(3))
    await web.expect({2: 1})
    assert await web.idle() == {"10.0.0.1": DRAINING, "10.0.0.3": DRAINING}
    await web.registry.write(Deregister("default", "web", "i2"))
    await web.expect({1: 0.5, 3: 0.5})


async def test_farther_tiers_follow_in_order_and_keep_the_split(web: Web) -> None:
    places = {1: "eu/a", 2: "eu/b", 3: "us/a"}
    stable = [instance(number, "v1", locality=place) for number, place in places.items()]
    canaries = instance(4, "v2", locality="eu/b"), instance(5, "v2", locality="us/a")
    unready = instance(6, "v1", locality="eu/a", status="not_ready")
    await web.set(replace(CANARY, prefer=("zone", "region")), *stable, *canaries, unready)
    await web.expect({1: 0.9, 4: 0.1}, {2: 0.9, 5: 0.1}, {3: 1})


@pytest.mark.parametrize(
    ("use_priority", "levels"),
    [(False, [{1: 0.9, 3: 0.1}, {2: 1}]), (True, [{1: 1}, {2: 1}, {3: 1}])],
    ids=["within each tag", "across tags"],
)
async def test_standbys_follow_the_primaries(web: Web, use_priority: bool, levels: list[dict[int, float]]) -> None:
    specs = instance(1, "v1"), instance(2, "v1", priority=9), instance(3, "v2", priority=5)
    await web.set(replace(CANARY, use_priority=use_priority), *specs)
    await web.expect(*levels)


@pytest.mark.parametrize("policy", [None, Policy(use_weight=True), Policy(use_priority=True)])
async def test_weight_zero_comes_after_the_others_and_before_standbys(web: Web, policy: Policy | None) -> None:
    await web.set(policy, instance(1, weight=1), instance(2, weight=0), instance(3, priority=1))
    await web.expect({1: 1}, {2: 1}, {3: 1})


async def test_instance_with_two_tags_gets_a_part_of_both_shares(web: Web) -> None:
    await web.set(CANARY, instance(1, "v1"), instance(2, "v1", "v2"), instance(3, "v2"))
    await web.expect({1: 0.45, 2: 0.5, 3: 0.05})


@pytest.mark.parametrize("policy", [None, Policy(use_priority=True)])
async def test_server_that_is_mirrored_and_registered_keeps_the_mirrored_share(web: Web, policy: Policy | None) -> None:
    mirrors = [instance(number, priority=10, mirror=Mirror("etcd/old")) for number in (1, 2)]
    await web.set(policy, *mirrors, instance(1, id="own", weight=5))
    await web.expect({1: 0.5, 2: 0.5})
    await web.registry.write(Deregister("default", "web", "i1"))
    await web.expect({1: 1.0}, {2: 1.0})


async def test_shared_address_serves_every_selected_instance_once(web: Web) -> None:
    shared = ("10.0.0.2",)
    others = instance(3, addresses=shared, weight=9), instance(4, "v1", addresses=("10.0.0.1",))
    await web.set(CANARY, instance(1, "v1"), instance(5, "v1"), instance(2, "v2"), *others)
    await web.expect({1: 0.45, 5: 0.45, 2: 0.1})


async def test_only_instances_with_the_port_and_an_ip_address_fill_a_tier(web: Web) -> None:
    near = instance(1, locality="eu/a", ports=()), instance(2, locality="eu/a", addresses=("db.example.org",))
    await web.set(Policy(prefer=("zone",), prefer_min=2), *near, instance(3, locality="eu/a"), instance(4))
    await web.expect({3: 0.5, 4: 0.5})


async def test_dual_stack_endpoints_have_localities_only_for_envoy(web: Web) -> None:
    specs = [instance(n, tag, addresses=(f"10.0.0.{n}", f"fd00::{n}")) for n, tag in ((1, "v1"), (2, "v1"), (3, "v2"))]
    await web.set(CANARY, *specs)
    await web.expect({1: 0.45, 2: 0.45, 3: 0.1})
    names = [group.locality.sub_zone for group in (await web.assignment()).endpoints]
    assert [f"fd00::{number}" in name for number, name in enumerate(names, 1)] == [True] * 3
    assert len((await web.assignment("_proxyless.web.default")).endpoints) == 2


async def test_grpc_gets_priorities_weights_and_its_port_without_a_policy(web: Web) -> None:
    ports = (*HTTP, Port("grpc", 50051))
    specs = instance(1, weight=3), instance(2, weight=1), instance(3, priority=7), instance(4, status="draining")
    await web.set(None, *(replace(spec, ports=ports) for spec in specs))
    assignment = await web.assignment("_proxyless.web.default")
    assert assignments.grpc_shares(assignment) == [{"10.0.0.1": 0.75, "10.0.0.2": 0.25}, {"10.0.0.3": 1}]
    assert assignment.endpoints[0].lb_endpoints[0].endpoint.address.socket_address.port_value == 50051


async def test_policy_of_a_virtual_service_applies_only_to_its_instances(web: Web) -> None:
    await web.set(CANARY, instance(1, "v1"), instance(2, "v2"), type="virtual", virtual_ips=("10.0.0.99",), ports=HTTP)
    await web.expect({99: 1})
    [shares] = assignments.envoy_shares(await web.assignment("_instances.web.default"))
    assert shares == pytest.approx({"10.0.0.1": 0.9, "10.0.0.2": 0.1})


async def test_priorities_beyond_the_limit_share_the_last(web: Web, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(groups, "PRIORITIES_MAX", 3)
    monkeypatch.setattr(policy_layout, "INLINE_KINDS_MAX", 2)
    specs = [instance(number, priority=number) for number in (1, 2, 3)]
    await web.set(Policy(use_priority=True), *specs, instance(4, status="draining"))
    await web.expect({1: 1}, {2: 0.5, 3: 0.5})


@pytest.mark.parametrize("policy", [Policy(use_weight=True), Policy(split=(("v1", 9999), ("v2", 1)))])
def test_weights_of_a_large_service_fit_in_32_bits(policy: Policy) -> None:
    keys = [selection.profile(instance(1, tag), policy, POSITION) for tag in ("v1", "v2")]
    sizes = {Kind((Role(key, 0, 65_535 - number),), "HEALTHY"): 100_000 for number, key in enumerate(keys)}
    counts: dict[Profile, int] = dict.fromkeys(keys, 100_000)
    [level] = plan(sizes, selection.decide(counts, policy, POSITION), 127)
    first, second = (level[kind] * size for kind, size in sizes.items())
    assert first + second < 2**31
    assert second / (first + second) == pytest.approx(0.0001 if policy.split else 0.5, rel=0.01)


async def test_policy_does_not_push_a_large_service_out_of_the_cache(web: Web) -> None:
    await web.set(None, *(instance(number, "v1" if number % 5 else "v2") for number in range(1_000)))
    await web.assignment()
    plain_bytes = web.cache.bytes
    await web.set(CANARY)
    await web.assignment()
    assert web.cache.bytes < 1.05 * plain_bytes


async def test_new_instance_or_share_encodes_no_other_endpoint(web: Web, monkeypatch: pytest.MonkeyPatch) -> None:
    built = Mock(wraps=resources._endpoint)
    monkeypatch.setattr(resources, "_endpoint", built)
    await web.set(CANARY, *(instance(number, "v1") for number in range(1, 50)), instance(50, "v2"))
    await web.assignment()
    await web.set(Policy(split=(("v1", 5000), ("v2", 5000))), instance(51, "v2"))
    [shares] = assignments.envoy_shares(await web.assignment())
    assert (built.call_count, shares["10.0.0.51"]) == (51, pytest.approx(0.25, abs=1e-3))
