"""Which services get a service address, and how many slots each instance has."""

import random
from collections import Counter

import pytest
from msgspec.structs import replace

from discovery.base import limits
from discovery.base.model import Instance, Policy, Port, Service
from discovery.base.traffic import balancing, reach, selection, selection_outcome
from discovery.base.traffic.balancing import Endpoint
from discovery.base.traffic.selection import Position
from harness.fakes.container_hosts import container
from harness.scale import scaled

INNER = ("10.210.0.0/16", "172.17.0.0/16")
HERE = Position("h1", "eu/a")


def machine(id, *addresses, **fields):
    return replace(Instance("default", "web", id, addresses or ("10.0.0.7",), (Port("http", 80),)), **fields)


def in_overlay(listed, **fields):
    return replace(container("a", "h1", "172.17.0.2", cluster_address="10.210.1.2", cluster_ports=listed), **fields)


def slots(instances, policy=None, port="80/tcp", position=HERE):
    shares = balancing.shares_by_port(instances, policy, position, 0, INNER)
    return {share.instance.id: share.slots for share in shares.get(port, ())}


@pytest.mark.parametrize(
    ("namespace", "settings", "is_default", "obstacle"),
    [
        ("default", {}, False, "off"),
        ("default", {}, True, None),
        ("default", {"service_address": True}, False, None),
        ("default", {"service_address": False}, True, "off"),
        ("default", {"type": "virtual"}, True, "type"),
        ("system", {}, True, "namespace"),
        ("drill", {}, True, "off"),
        ("drill", {"service_address": True}, False, None),
    ],
)
def test_settings_decide_whether_a_service_wants_an_address(namespace, settings, is_default, obstacle):
    assert balancing.setting_obstacle(namespace, Service(namespace, "web", **settings), is_default) == obstacle


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        (machine("a"), Endpoint("10.0.0.7", ("80/tcp",))),
        (machine("a", "172.17.0.2", "10.0.0.7"), Endpoint("10.0.0.7", ("80/tcp",))),
        (machine("a", ports=()), "no_ports"),
        (machine("a", "db.example.net"), "host_name"),
        (machine("a", "10.0.0.7", "fd00::7"), "ipv6"),
        (machine("a", networks=("office",)), "networks"),
        (machine("a", "127.0.0.1"), "local_address"),
        (machine("a", "169.254.0.7"), "local_address"),
        (machine("a", "172.17.0.2"), "local_address"),
        (machine("a", "10.210.1.2"), "local_address"),
        (container("a", "h1", "172.17.0.2"), "no_cluster_address"),
        (in_overlay("80/tcp,81/tcp"), Endpoint("10.210.1.2", ("80/tcp",))),
        (in_overlay("80/tcp,53/udp", ports=()), Endpoint("10.210.1.2", ("80/tcp", "53/udp"))),
        (in_overlay("80/tcp", addresses=("172.17.0.2", "fd00::2")), Endpoint("10.210.1.2", ("80/tcp",))),
        (in_overlay("81/tcp"), "no_ports"),
        (in_overlay("80/tcp; flush ruleset,70000/tcp", ports=()), "no_ports"),
        (in_overlay(",".join(f"{n + 1}/tcp" for n in range(reach.CLUSTER_PORTS_MAX)), ports=()), "no_ports"),
        (in_overlay("80/tcp", namespace="default@east"), "local_address"),
        (
            replace(container("a", "h1", "172.17.0.2", published="10.1.0.1"), namespace="default@east"),
            Endpoint("10.1.0.1", ("80/tcp",)),
        ),
    ],
)
def test_endpoint_of_an_instance(spec, expected):
    assert balancing.endpoint(spec, INNER) == expected


@pytest.mark.parametrize(
    ("instances", "obstacle"),
    [
        ([], None),
        ([machine("a"), machine("b", "127.0.0.1")], None),
        ([machine("b", "127.0.0.1")], "local_address"),
        ([machine("a"), machine("b", "db.example.net")], "host_name"),
    ],
)
def test_instances_decide_whether_a_service_can_have_an_address(instances, obstacle):
    assert balancing.instance_obstacle(instances, INNER) == obstacle


def test_each_port_has_its_own_instances():
    instances = [machine("a"), machine("b", ports=(Port("http", 80), Port("stats", 8125, "udp")))]

    assert slots(instances) == {"a": 1, "b": 1}
    assert slots(instances, port="8125/udp") == {"b": 1}


def test_split_is_exact():
    instances = [machine("a", tags=("v1",)), machine("b", tags=("v1",)), machine("c", tags=("v2",))]
    policy = Policy(split=(("v1", limits.SPLIT_TOTAL * 9 // 10), ("v2", limits.SPLIT_TOTAL // 10)))

    assert slots(instances, policy) == {"a": 9, "b": 9, "c": 2}


def test_primary_that_cannot_be_reached_promotes_no_standby():
    instances = [machine("primary", "127.0.0.1"), machine("standby", priority=1)]

    assert slots(instances, Policy(use_priority=True)) == {}


def test_hosts_together_call_all_instances_of_a_large_service():
    instances = [machine(f"i{number}") for number in range(2 * limits.SERVICE_SLOTS_MAX)]
    used = Counter()

    for number in range(20):
        on_host = slots(instances, position=Position(f"h{number}"))
        assert len(on_host) == limits.SERVICE_SLOTS_MAX
        used.update(on_host)

    assert len(used) == len(instances)


@pytest.mark.parametrize("seed", range(scaled(60, 2000)))
def test_slots_follow_the_selection_rule(seed):
    rng = random.Random(seed)
    instances = [
        machine(
            f"i{number}",
            tags=tuple(rng.sample(["v1", "v2"], rng.randint(0, 2))),
            weight=rng.choice([0, 1, 1, 7, 1000]),
            priority=rng.choice([0, 0, 1]),
            host=rng.choice(["h1", "h2"]),
            marks=rng.choice([(), (), ("host",)]),
        )
        for number in range(rng.randint(1, 8))
    ]
    canary = rng.randrange(limits.SPLIT_TOTAL)
    split = rng.choice([(), (("v1", limits.SPLIT_TOTAL - canary), ("v2", canary))])
    policy = Policy(rng.choice([(), ("host",)]), 1, rng.random() < 0.5, rng.random() < 0.5, split)
    weights = Counter()
    for spec in instances:
        weights[selection.profile(spec, policy, HERE)] += spec.weight
    decision = selection.select(instances, policy, HERE).decision

    result = slots(instances, policy)

    total = sum(result.values())
    assert 0 < total <= limits.SERVICE_SLOTS_MAX
    outcomes = selection_outcome.outcomes(instances, decision, weights, policy, HERE)
    for spec, outcome in zip(instances, outcomes, strict=True):
        assert (spec.id in result) == (outcome.percent > 0)
        assert 100 * result.get(spec.id, 0) / total == pytest.approx(outcome.percent, abs=1.5)


def replica(id, listening, cluster_ports="", **fields):
    """Return a container of a private project."""
    meta = {"cluster_address": f"10.210.1.{ord(id)}", "cluster_ports": cluster_ports, "project": "web.shop"}
    meta |= {} if listening is None else {"listening": listening}
    return replace(container(id, "h1", "172.17.0.2", **meta), ports=(), **fields)


def callees(instances, port, policy=None):
    return set(slots(instances, policy, port) or slots(instances, policy, balancing.ANY_PORT))


@pytest.mark.parametrize("cluster_ports", ["", "80/tcp"])
@pytest.mark.parametrize(
    ("a", "b", "expected"),
    [
        ("80/tcp", "80/tcp,5005/tcp", "ab"),
        ("80/tcp", "5005/tcp", "a"),
        ("80/tcp", "none", "a"),
        ("none", "none", "ab"),
        ("80/tcp", None, "ab"),
    ],
)
def test_port_uses_only_the_replicas_that_listen_if_any_does(cluster_ports, a, b, expected):
    assert callees([replica("a", a, cluster_ports), replica("b", b, cluster_ports)], "80/tcp") == set(expected)


def test_side_port_leads_to_its_replica_and_affects_no_other_port():
    replicas = [replica("a", "80/tcp"), replica("b", "80/tcp,5005/tcp")]

    assert callees(replicas, "5005/tcp") == {"b"}
    assert callees(replicas, "53/udp") == {"a", "b"}


def test_container_that_does_not_listen_promotes_no_standby():
    replicas = [replica("a", "none"), replica("b", "80/tcp", priority=1)]

    assert callees(replicas, "80/tcp", Policy(use_priority=True)) == {"a"}


def test_replica_with_host_networking_gets_its_share_but_is_no_reason_for_an_address():
    on_host = container("h", "h2", "10.0.0.2", unmapped="host_network")

    assert callees([replica("a", "8000/tcp"), on_host], "8000/tcp") == {"a", "h"}
    assert callees([on_host], "8000/tcp") == {"h"}
    assert balancing.instance_obstacle([replica("a", None), on_host], INNER) is None
    assert balancing.instance_obstacle([on_host], INNER) == "no_cluster_address"
