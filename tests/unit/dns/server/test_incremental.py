"""A worker that applies changes one by one, with warm caches, answers like one that has just loaded the state."""

import random
from collections.abc import Iterator

import pytest

from discovery.base.model import Instance, Service
from discovery.cluster.feed import catalog_keys
from discovery.dns.server.network_responder import NetworkResponder
from discovery.dns.zone.settings import DnsSettings
from discovery.dns.zone.zone import Zone
from harness.fakes.dns_case import Registry, content, instance, query_packet, responder
from harness.scale import scaled

SVC = "default.svc.cluster.local"
# One host name per service, because a name with several picks another for each query.
HOST_NAMES = {"web": "db.service.consul", "db": "n1.node.consul"}
NODES = ("n1", "n2", "discovery")
CONSUL_NAMES = (
    "web.service", "v1.web.service", "_web._tcp", "db.service.dc1", "consul.service",
    *(f"{node}.node" for node in NODES), "q.query", "q-a.query",
)  # fmt: skip
NAMES = (
    *(f"{name}.consul" for name in CONSUL_NAMES),
    *(f"{label}web.{SVC}" for label in ("", "a.", "shared.", "_http._tcp.")),
)
PACKETS = [query_packet(name, rtype, edns=4096) for name in NAMES for rtype in ("A", "AAAA", "SRV", "TXT")]


def random_instance(rng: random.Random) -> Instance:
    service = rng.choice(["web", "web", "db"])
    addresses = rng.choice([("10.0.0.1",), ("10.0.0.2",), ("fd00::1", "10.0.0.3"), *[(HOST_NAMES[service],)] * 2])
    node, inherits_address = rng.choice(["", "n1", "n2"]), rng.random() < 0.3
    if inherits_address:  # the instances of one node inherit the same address
        addresses = ("10.9.0.1",)
    return instance(
        service,
        rng.choice("ab"),
        *addresses,
        ports=rng.choice([{"http": 80}, {"": 81}]),
        hostname=rng.choice([None, "shared"]),
        status=rng.choice(["ready", "ready", "ready", "not_ready"]),
        tags=rng.choice([(), ("v1",)]),
        priority=rng.randrange(2),
        dns_ttl=rng.choice([None, 2]),
        networks=rng.choice([(), tuple(rng.choice(["blue", "red", None]) for _ in addresses)]),
        node=node,
        inherits_address=inherits_address,
        warning=rng.random() < 0.3,
    )


def change_keys(rng: random.Random, registry: Registry) -> None:
    """Change a node, a prepared query or the cluster setting."""
    node, query, rack = rng.choice(NODES), rng.choice(["q", "q-"]), rng.choice("ab")
    match rng.randrange(8):
        case 0 | 1 | 2:
            address = rng.choice(["10.9.0.1", "10.9.0.2", "fd00::9", "host.example", "web.service.consul"])
            registry.nodes[node] = {"address": address, "role": rng.choice(["", "node"]), "meta": {"rack": rack}}
        case 3:
            registry.nodes.pop(node, None)
        case 4 | 5:
            criteria = [{}, {"tags": ["!v1"]}, {"only_passing": True}, {"node_meta": {"rack": rack}}]
            registry.queries[query] = {"service": "web", "template": query == "q-", **rng.choice(criteria)}
        case 6:
            registry.queries.pop(query, None)
        case 7:
            registry.consul_zone = not registry.consul_zone or rng.random() < 0.5


def change(rng: random.Random, registry: Registry) -> None:
    match rng.randrange(12):
        case 0 | 1 | 2 | 3:
            registry.put(random_instance(rng))
        case 4:
            id = rng.choice(NODES[:2])
            registry.put(instance("discovery", id, "10.9.0.1", namespace="system", ports={"raft": 8300}, hostname=id))
        case 5 | 6 if registry.specs:
            del registry.specs[rng.choice(sorted(registry.specs))]
        case 7:
            kind = rng.choice([("headless", ()), ("headless", ()), ("virtual", ("10.96.0.1",))])
            registry.put(Service("default", "web", *kind, publish_not_ready=rng.random() < 0.5))
        case _:
            change_keys(rng, registry)


def feed_content(registry: Registry) -> Iterator[Instance]:
    yield from registry.specs.values()
    keys = (item for prefix in catalog_keys.DNS_LOCATIONS for item in registry.keys(prefix))
    yield from filter(None, (catalog_keys.dns_instance(key, record.value) for key, record in keys))


def apply_random_change(rng: random.Random, registry: Registry, zone: Zone) -> None:
    """Change the registry, and apply only the difference to the zone."""
    before, services = {(s.namespace, s.service, s.id): s for s in feed_content(registry)}, dict(registry.settings)
    change(rng, registry)
    for spec in feed_content(registry):
        if before.pop((spec.namespace, spec.service, spec.id), None) != spec:
            zone.put_instance(spec)
    for names in before:
        zone.drop_instance(*names)
    for names, service in registry.settings.items():
        if services.get(names) != service:
            zone.put_service(service)


@pytest.mark.parametrize("networks", [{}, {"blue": ["127.0.0.0/8"], "red": ["10.0.0.0/8"]}], ids=["plain", "networks"])
@pytest.mark.parametrize("seed", range(scaled(1, 20)))
def test_updated_worker_answers_like_a_new_one(seed: int, networks: dict[str, list[str]]) -> None:
    rng, registry = random.Random(seed), Registry(consul_zone=True)
    settings = DnsSettings(consul_auto=True, networks=networks, udp_max=4096)
    server, zone = NetworkResponder(settings, ""), registry.zone(settings)
    server.install(zone)
    for step in range(100):
        origin = zone.origin
        apply_random_change(rng, registry, zone)
        if zone.origin is not origin:
            server.install(zone)
        fresh = responder(registry, settings)
        for packet in PACKETS:
            expected = fresh.handle_message(packet, "127.0.0.1")
            for reply, _ in server.serve([(packet, ("127.0.0.1", 53))] * 2):
                assert reply == expected or content(reply) == content(expected), (step, packet, registry)
    assert server.cache_hits > 0
    assert (server.errors, server.dropped) == (0, 0)
