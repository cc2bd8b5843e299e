"""The selection rule for suspect instances."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace

from discovery.model import Instance, Policy
from discovery.traffic.selection import KEEP_ALL_PPM, TIERS, Position, can_hide, profile, select

HERE = Position("h1", "eu/a")


def live(id, **fields):
    return Instance("default", "web", id, ("10.0.0.1",), **fields)


def suspect(id, **fields):
    return live(id, marks=("host",), **fields)


@pytest.mark.parametrize(
    ("specs", "ppm", "ids", "reason"),
    [
        ([suspect("a"), live("b")], 500_000, "b", "1 of 2 instances is suspect and left out"),
        ([suspect("a"), live("b")], 500_001, "ab", "min_healthy"),
        ([suspect("a"), suspect("b"), live("c")], 0, "abc", "more than half"),
        ([suspect("a"), live("b", weight=0)], 0, "ab", "weight 0"),
        ([suspect("a"), live("b", priority=1)], 0, "ab", "standbys"),
    ],
)
def test_step_says_whether_suspects_are_hidden(specs, ppm, ids, reason):
    decision, (members,) = select(specs, None, HERE, ppm)

    assert [spec.id for spec in members] == list(ids)
    assert reason in decision.steps[0].detail


def test_tier_of_suspects_widens_only_as_far_as_needed():
    specs = [suspect("a", host="h1", locality="eu/a"), live("b", locality="eu/a"), live("c", locality="eu/b")]

    decision, members = select(specs, Policy(prefer=TIERS), HERE)

    assert members == ((specs[1],),)
    assert decision.groups[0].tier == "zone"


def random_instance(rng, number):
    return rng.choice([live, live, suspect])(
        str(number),
        tags=tuple(rng.sample(["v1", "v2"], rng.randrange(3))),
        priority=rng.choice([0, 0, 1]),
        weight=rng.choice([0, 1, 1, 5]),
        host=rng.choice(["h1", "h2", "h3"]),
        locality=rng.choice(["eu/a", "eu/b", "us/a"]),
    )


@pytest.mark.parametrize("seed", range(4))
def test_marks_stay_within_their_bounds(seed):
    rng = random.Random(seed)
    for _ in range(300):
        specs = [random_instance(rng, number) for number in range(rng.randint(1, 9))]
        split = rng.choice([(), (("v1", 9000), ("v2", 1000))])
        policy = Policy(TIERS[rng.randrange(4) :], rng.randint(1, 3), rng.random() < 0.5, split=split)
        ppm = rng.choice([0, 0, 700_000, KEEP_ALL_PPM])
        suspects = {spec.id for spec in specs if spec.is_suspect}

        plain = select([replace(spec, marks=()) for spec in specs], policy, HERE, ppm)
        marked = select(specs, policy, HERE, ppm)

        assert [group.weight for group in marked.decision.groups] == [group.weight for group in plain.decision.groups]
        for before, after in zip(plain.members, marked.members, strict=True):
            hidden = {spec.id for spec in before} - {spec.id for spec in after}
            assert hidden <= suspects
            assert len(hidden) <= len(after)
            assert len(after) * KEEP_ALL_PPM >= ppm * len(before)
            assert min(spec.priority for spec in after) <= min(spec.priority for spec in before)
            if hidden:
                assert not any(spec.is_suspect for spec in after)
            else:
                assert len(after) == len(before)
            if any(spec.weight for spec in before):
                assert any(spec.weight for spec in after)


def selected(specs, policy=None):
    [members] = select(specs, policy, HERE).members
    return "".join(spec.id for spec in members)


@pytest.mark.parametrize(("minimum", "ids"), [(1, "b"), (2, "bc"), (3, "bcd"), (4, "bcde"), (5, "bcde")])
def test_tier_widens_until_enough_instances_are_not_suspect(minimum, ids):
    specs = [
        suspect("a", host="h1"),
        live("b", host="h1"),
        live("c", locality="eu/a"),
        live("d", locality="eu/b"),
        live("e"),
    ]
    assert selected(specs, Policy(TIERS, minimum)) == ids


def test_widest_tier_is_used_if_none_keeps_enough_instances():
    specs = [suspect("a", host="h1"), suspect("b", host="h1"), live("c", host="h1"), live("d", host="h1"), live("e")]
    assert selected(specs, Policy(TIERS, prefer_min=4)) == "cde"


def test_nearest_tier_stays_if_none_can_hide_its_suspects():
    assert selected([suspect("a", host="h1"), suspect("b"), live("c")], Policy(TIERS)) == "a"


@pytest.mark.parametrize("policy", [None, Policy(use_weight=True)])
def test_suspects_stay_if_they_are_most_of_the_instances_with_a_weight(policy):
    among_primaries = [suspect("a"), live("b", weight=0), live("c", priority=1)]
    among_all = [live("a"), live("b", weight=0), suspect("c", priority=1), suspect("d", priority=1)]
    assert selected(among_primaries, policy) == "abc"
    assert selected(among_all, policy) == "abcd"


def test_hidden_suspects_take_over_after_far_instances_and_before_standbys():
    policy = Policy(TIERS, use_priority=True)
    order = [
        live("zone", locality="eu/a"),
        live("far"),
        suspect("hidden", host="h1"),
        live("standby", host="h1", priority=1),
    ]
    [group] = select([live("near", host="h1"), *order], policy, HERE).decision.groups
    assert list(group.fallbacks) == [{profile(spec, policy, HERE)} for spec in order]
    assert group.size == 1


def test_plain_counts_follow_the_same_limits():
    assert can_hide(suspects=2, others=2, min_healthy_ppm=500_000)
    assert not can_hide(suspects=2, others=2, min_healthy_ppm=500_001)
    assert not can_hide(suspects=3, others=2, min_healthy_ppm=0)
