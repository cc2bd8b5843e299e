"""Envoy gets the endpoints that DNS publishes, for random services whose instances share addresses and ports."""

import json
import math
import random
from collections import defaultdict
from typing import Any

from discovery.base.command import SetService
from discovery.base.model import Instance, Service
from discovery.base.traffic.selection import Position
from discovery.dns.zone.service import ServiceRoster
from discovery.integrations.envoy.endpoints.assignment import AssignmentCache
from discovery.integrations.envoy.endpoints.resources import ResourceName
from discovery.integrations.envoy.rest import ENCODING
from tests.unit.api.handlers.test_endpoints import instances, seeds
from tests.unit.api.handlers.test_host_names import NAMED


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
    has_weight_0 = not all(spec.weight for spec in specs.values())
    sent, healthy, ranks = [], {}, set()
    for group, member in ((item, member) for item in groups for member in item["lb_endpoints"]):
        endpoint = member["endpoint"]
        owner = specs[endpoint["hostname"]]
        priority = owner.priority
        order = (priority, owner.weight == 0)
        if has_weight_0 and member["health_status"] != "HEALTHY":
            order = (math.inf, False)  # in an earlier priority, it would make Envoy send traffic to weight 0
        ranks.add((order, group["priority"]))
        for item in (endpoint, *endpoint.get("additional_addresses", ())):
            address = item["address"]["socket_address"]
            sent.append((address["address"], address["port_value"]))
            if member["health_status"] == "HEALTHY":
                healthy[sent[-1]] = (priority, -member["load_balancing_weight"])
    assert sorted(sent) == sorted({(item, spec.ports[0].port) for spec in specs.values() for item in spec.addresses})
    assert healthy == {key: min(claims) for key, claims in published.items()}
    assert [rank for _, rank in sorted(ranks)] == list(range(len(ranks)))


async def test_instance_with_a_host_name_is_omitted(client, registry):
    registry.register(NAMED)
    registry.register(Instance("default", "web", "x", ("10.0.0.1",), NAMED.ports, priority=5))
    response = await client.request("POST", "/v3/discovery:endpoints", {"resource_names": ["web.default"]})
    [group] = response.json["resources"][0]["endpoints"]
    assert (group["priority"], len(group["lb_endpoints"]), b"db.example" in response.body) == (0, 1, False)
