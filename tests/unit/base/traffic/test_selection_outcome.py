"""The share of each instance, and the rule that leaves an instance out."""

import random
from collections import Counter

import pytest

from discovery.base.model import Instance, Policy
from discovery.base.traffic.selection import TIERS, Position, profile, select
from discovery.base.traffic.selection_outcome import outcomes

HERE = Position("h1", "eu/a")


def instance(id, locality="eu/a", **fields):
    return Instance("default", "web", id, ("10.0.0.1",), locality=locality, **fields)


def by_id(instances, policy, position=HERE):
    weights = Counter()
    for each in instances:
        weights[profile(each, policy, position)] += each.weight
    results = outcomes(instances, select(instances, policy, position).decision, weights, policy, position)
    return {each.id: result for each, result in zip(instances, results, strict=True)}


def test_each_rule_is_named_for_the_instance_that_it_leaves_out():
    instances = [
        instance("near", tags=("v1",)),
        instance("far", "eu/b", tags=("v1",)),
        instance("canary", "us/a", tags=("v2",)),
        instance("standby", tags=("v1",), priority=5),
        instance("idle", tags=("v3",)),
    ]
    found = by_id(instances, Policy(prefer=TIERS, use_priority=True, split=(("v1", 9000), ("v2", 1000), ("v3", 0))))
    assert {id: result[:3] for id, result in found.items()} == {
        "near": (("v1",), 90, None),
        "far": ((), 0, "locality"),
        "canary": (("v2",), 10, None),
        "standby": ((), 0, "priority"),
        "idle": ((), 0, "split"),
    }
    assert "zone eu/a" in found["far"].detail
    assert "priority is 5" in found["standby"].detail


@pytest.mark.parametrize(
    ("weights", "use_weight", "expected"),
    [((3, 1, 0), True, [75, 25, 0]), ((3, 1), False, [50, 50]), ((0, 0), True, [50, 50])],
)
def test_share_follows_the_weights_only_under_use_weight(weights, use_weight, expected):
    instances = [instance(f"i{number}", weight=weight) for number, weight in enumerate(weights)]
    assert [result.percent for result in by_id(instances, Policy(use_weight=use_weight)).values()] == expected


@pytest.mark.parametrize("seed", range(3))
def test_outcomes_agree_with_the_selection_and_add_up_to_100(seed):
    chance = random.Random(seed)
    places = ["", "eu", "eu/a", "eu/b", "us/a"]
    for _ in range(200):
        instances = [
            instance(
                f"i{number}",
                chance.choice(places),
                host=chance.choice(["", "h1", "h2"]),
                tags=tuple(chance.sample(["v1", "v2", "v3"], chance.randrange(3))),
                priority=chance.randrange(2),
                weight=chance.randrange(3),
            )
            for number in range(chance.randint(1, 8))
        ]
        policy = Policy(
            prefer=tuple(tier for tier in TIERS if chance.random() < 0.6),
            prefer_min=chance.randint(1, 3),
            use_priority=chance.random() < 0.5,
            use_weight=chance.random() < 0.5,
            split=chance.choice([(), (("v1", 7000), ("v2", 3000)), (("v1", 0), ("v2", 10000))]),
        )
        position = Position(chance.choice(["", "h1"]), chance.choice(places))
        found = by_id(instances, policy, position)
        selected = {member.id for members in select(instances, policy, position).members for member in members}
        assert {id for id, result in found.items() if result.rule is None} == selected
        assert all(bool(result.rule) == bool(result.detail) for result in found.values())
        assert sum(result.percent for result in found.values()) == pytest.approx(100, abs=0.05)
