"""The selection policy, by example and against a model that follows the manual step by step."""

import random

import pytest

from discovery.base.model import Instance, Policy
from discovery.base.traffic.selection import TIERS, Position, decide, effective_weights, idle, profile, select

HERE = Position("h1", "eu/a")
CANARY = (("v1", 9000), ("v2", 1000))


def instance(id, host="", locality="", tags=(), priority=0, **fields):
    return Instance(
        "default", "web", id, ("10.0.0.1",), host=host, locality=locality, tags=tags, priority=priority, **fields
    )


def groups(instances, policy, position=HERE):
    selection = select(instances, policy, position)
    pairs = zip(selection.decision.groups, selection.members, strict=True)
    return {group.tag: [member.id for member in members] for group, members in pairs}


def steps(instances, policy, position=HERE):
    return [tuple(step) for step in select(instances, policy, position).decision.steps]


SPREAD = [
    instance("a", "h1", "eu/a"),
    instance("b", "h2", "eu/a"),
    instance("c", "h3", "eu/b"),
    instance("d", "h4", "us/a"),
]


@pytest.mark.parametrize(("minimum", "expected"), [(1, "a"), (2, "ab"), (3, "abc"), (4, "abcd"), (5, "abcd")])
def test_prefer_widens_to_the_first_tier_with_enough_instances(minimum, expected):
    assert groups(SPREAD, Policy(prefer=TIERS, prefer_min=minimum)) == {"": list(expected)}


def test_zone_of_the_same_name_in_another_region_is_not_near():
    assert groups(SPREAD[2:], Policy(prefer=("zone",))) == {"": ["c", "d"]}


def test_empty_position_does_not_match_instances_without_locality():
    assert groups([instance("a"), SPREAD[1]], Policy(prefer=TIERS), Position()) == {"": ["a", "b"]}


def test_consul_instance_is_on_the_host_of_its_node():
    assert groups([instance("a", node="h1"), instance("b", node="h2")], Policy(prefer=("host",))) == {"": ["a"]}


def test_remote_primary_wins_over_local_standby():
    instances = [instance("standby", "h1", "eu/a", priority=1), instance("primary", "h4", "us/a")]
    assert groups(instances, Policy(prefer=TIERS, use_priority=True)) == {"": ["primary"]}


def test_split_holds_when_the_canary_is_in_another_zone():
    instances = [
        instance("a", "", "eu/a", ("v1",)),
        instance("b", "", "eu/b", ("v1",)),
        instance("c", "", "eu/b", ("v2",)),
    ]
    assert groups(instances, Policy(prefer=("zone",), split=CANARY)) == {"v1": ["a"], "v2": ["c"]}


def test_split_without_a_matching_instance_selects_all():
    policy = Policy(split=(("blue", 0), ("green", 10_000)))
    assert groups([instance("a", tags=("blue",)), instance("b")], policy) == {"": ["a", "b"]}


def test_steps_name_each_rule_and_its_reason():
    instances = [instance("a", "h2", "eu/b", ("v1",)), instance("b", "h1", "eu/a", ("v2",), priority=1)]
    assert steps(instances, Policy(TIERS, use_priority=True, split=CANARY)) == [
        ("priority", "The lowest priority value is 0, which leaves 1 instance with a higher value on standby."),
        ("split", "Traffic goes 100% to v1. The tag v2 has only standbys, so its 10% go to the others."),
        (
            "locality",
            "For the tag v1, the client gets 1 instance in its region eu. Its host h1 has no ready instance. "
            "Its zone eu/a has no ready instance.",
        ),
    ]


def test_step_reports_an_agent_without_locality():
    assert steps(SPREAD, Policy(prefer=("zone",)), Position("h1")) == [
        ("locality", "The client gets 4 instances in any locality. Its agent has no zone.")
    ]


def test_weight_zero_counts_only_if_all_have_it():
    assert effective_weights([0, 3]) == [0, 3]
    assert effective_weights([0, 0]) == [1, 1]


def test_weight_0_leaves_out_an_instance_even_if_it_is_nearer():
    assert groups([instance("a", "h1", weight=0), instance("b")], Policy(prefer=("host",))) == {"": ["b"]}


def test_primary_with_weight_0_promotes_no_standby():
    assert groups([instance("a", weight=0), instance("b", priority=1)], Policy(use_priority=True)) == {"": ["a"]}


def test_tag_with_only_weight_0_gives_up_its_share():
    instances = [instance("a", tags=("v1",)), instance("b", tags=("v2",), weight=0)]
    assert steps(instances, Policy(split=CANARY)) == [
        ("split", "Traffic goes 100% to v1. The tag v2 has only instances with weight 0, so its 10% go to the others."),
        ("weight", "A weight of 0 leaves out 1 instance."),
    ]


def test_no_instance_becomes_idle_when_others_leave():
    """Eureka's deltas rely on this, because each caller sees only some of the instances."""
    rng = random.Random(1)
    policy = Policy(use_priority=True, split=CANARY)
    for _ in range(300):
        specs = [
            instance("a", tags=rng.choice([(), ("v1",)]), priority=rng.randrange(2), weight=rng.randrange(2))
            for _ in range(4)
        ]
        profiles = [profile(spec, policy) for spec in specs]
        assert idle(profiles[:2]).keys() <= idle(profiles).keys()


def model(instances, policy):
    active = [tag for tag, share in policy.split if share]
    kept = [item for item in instances if set(active) & set(item.tags)] or instances
    if policy.use_priority:
        kept = [item for item in kept if item.priority == min(other.priority for other in kept)]
    by_tag = {tag: members for tag in active if (members := [item for item in kept if tag in item.tags])} or {"": kept}
    inside = {
        "host": lambda item: item.host == "h1",
        "zone": lambda item: item.locality == "eu/a",
        "region": lambda item: item.locality in ("eu", "eu/a", "eu/b"),
    }
    result = {}
    for tag, members in by_tag.items():
        nested = [policy.prefer[: end + 1] for end in range(len(policy.prefer))]
        tiers = [[item for item in members if any(inside[name](item) for name in names)] for names in nested]
        result[tag] = [item.id for item in next((tier for tier in tiers if len(tier) >= policy.prefer_min), members)]
    return result


@pytest.mark.parametrize("seed", range(5))
def test_selection_equals_the_model(seed):
    rng = random.Random(seed)
    for _ in range(300):
        instances = [
            instance(
                str(number),
                rng.choice(["", "h1", "h2"]),
                rng.choice(["", "eu", "eu/a", "eu/b", "us/a"]),
                tuple(rng.sample(["v1", "v2", "v3"], rng.randint(0, 2))),
                rng.choice([0, 0, 1, 5]),
            )
            for number in range(rng.randint(1, 8))
        ]
        policy = Policy(
            prefer=tuple(tier for tier in TIERS if rng.random() < 0.6),
            prefer_min=rng.randint(1, 3),
            use_priority=rng.random() < 0.5,
            split=rng.choice([(), CANARY, (("v1", 0), ("v2", 10_000))]),
        )
        assert groups(instances, policy) == model(instances, policy)
        for group in select(instances, policy, HERE).decision.groups:
            ranked = [key for step in (group.profiles, *group.fallbacks) for key in step]
            expected = {profile(item, policy, HERE) for item in instances if not group.tag or group.tag in item.tags}
            assert len(ranked) == len(expected)
            assert set(ranked) == expected


def test_steps_tell_standbys_from_missing_instances():
    instances = [instance(str(priority), tags=("v1",), priority=priority) for priority in range(3)]
    details = dict(steps(instances, Policy(("host",), prefer_min=2, use_priority=True, split=CANARY)))
    assert "2 instances" in details["priority"]
    assert "standby" not in details["split"]
    assert "fewer than 2" in details["locality"]


def test_profile_whose_instances_are_gone_does_not_count():
    policy = Policy(use_priority=True)
    primary = profile(instance("a"), policy, HERE)
    standby = profile(instance("b", priority=1), policy, HERE)
    [group] = decide({primary: 0, standby: 1}, policy, HERE).groups
    assert group.profiles == {standby}
    assert decide({primary: 0}, policy, HERE).groups == ()
