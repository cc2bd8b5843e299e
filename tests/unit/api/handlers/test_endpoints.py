"""Properties of the endpoint selection, for random services whose instances share addresses and ports."""

import json
import random
from collections import defaultdict
from typing import Any

import pytest

from discovery.base.command import SetService
from discovery.base.model import STATUSES, Instance, InstanceRecord, Port, Service
from discovery.base.traffic.selection import Position
from discovery.base.traffic.socket_owners import FAMILIES, Owners, dual_stack_groups, preferred
from discovery.dns.zone.service import ServiceRoster
from discovery.integrations.envoy.endpoints.assignment import AssignmentCache
from discovery.integrations.envoy.endpoints.resources import ResourceName
from discovery.integrations.envoy.rest import ENCODING

ADDRESSES = [*(f"10.0.0.{number}" for number in range(1, 5)), *(f"fd00::{number}" for number in range(1, 5))]
seeds = pytest.mark.parametrize("seed", range(40))


def instances(rng: random.Random) -> list[Instance]:
    return [
        Instance(
            "default", "web", f"i{number}", tuple(rng.sample(ADDRESSES, rng.randint(1, 3))),
            (Port("http", rng.choice((80, 81))),), f"i{number}", weight=rng.randint(0, 3), priority=rng.randint(0, 2),
            status=rng.choice(STATUSES),
        )
        for number in range(rng.randint(1, 12))
    ]  # fmt: skip


@seeds
def test_each_address_and_port_has_the_best_owner_in_any_order(seed: int) -> None:
    rng = random.Random(seed)
    records = [InstanceRecord(spec, 0, rng.randint(1, 3), 0, 1) for spec in instances(rng)]
    expected: dict[tuple[str, int], str] = {}
    for record in sorted(records, key=lambda item: (item.spec.priority, -item.create_revision, item.spec.id)):
        for address in record.spec.addresses:
            expected.setdefault((address, record.spec.ports[0].port), record.spec.id)
    for _ in range(5):
        rng.shuffle(records)
        owners = Owners(lambda record: (record.spec.priority,))
        claims = [(record, record.spec.addresses, record.spec.ports[0].port) for record in records]
        for claim in claims:
            owners.claim(*claim)
        owned = [((address, claim[2]), claim[0].spec.id) for claim in claims for address in owners.owned(*claim)]
        assert sorted(owned) == sorted(expected.items())


@seeds
def test_grouping_and_family_choice_lose_no_server(seed: int) -> None:
    rng = random.Random(seed)
    addresses = rng.sample(ADDRESSES, rng.randint(1, 5))
    for ipv6_first in (False, True):
        groups = dual_stack_groups(addresses, ipv6_first)
        assert sorted(address for group in groups for address in group) == sorted(addresses)
        assert [group[0] for group in groups] == preferred(addresses, "ipv6" if ipv6_first else "ipv4")
        assert all((":" in address) != (":" in group[0]) for group in groups for address in group[1:])
    for family in FAMILIES:
        wanted = [address for address in addresses if family in ("all", "ipv6" if ":" in address else "ipv4")]
        assert preferred(addresses, family) == (wanted or addresses)


@seeds
async def test_healthy_envoy_endpoints_are_those_that_dns_publishes(registry: Any, seed: int) -> None:
    rng = random.Random(seed)
    settings, roster = (
        Service("default", "web", publish_not_ready=seed % 2 == 0),
        ServiceRoster("default", "web", b"\0"),
    )
    await registry.write(SetService(settings))
    roster.configure(settings)
    specs = {spec.id: spec for spec in instances(rng)}
    for spec in specs.values():
        registry.register(spec)
        roster.put(spec)
    published = defaultdict(list)
    for spec in (instance.spec for instance in roster.published.values()):
        for address in spec.addresses:
            published[address, spec.ports[0].port].append((spec.priority, -max(1, spec.weight)))

    encoded = await AssignmentCache().encode(
        registry.store, "web.default", ResourceName("default", "web"), ENCODING, Position()
    )
    groups = json.loads(b"".join(encoded.chunks).removeprefix(b","))["endpoints"]
    sent, healthy, ranks = [], {}, set()
    for group, member in ((item, member) for item in groups for member in item["lb_endpoints"]):
        endpoint = member["endpoint"]
        priority = specs[endpoint["hostname"]].priority
        ranks.add((priority, group["priority"]))
        for item in (endpoint, *endpoint.get("additional_addresses", ())):
            address = item["address"]["socket_address"]
            sent.append((address["address"], address["port_value"]))
            if member["health_status"] == "HEALTHY":
                healthy[sent[-1]] = (priority, -member["load_balancing_weight"])
    assert sorted(sent) == sorted({(item, spec.ports[0].port) for spec in specs.values() for item in spec.addresses})
    assert healthy == {key: min(claims) for key, claims in published.items()}
    assert [rank for _, rank in sorted(ranks)] == list(range(len(ranks)))
