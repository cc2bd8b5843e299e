"""The selection rule for suspect instances."""

import random

import pytest
from msgspec.structs import replace

from discovery.base.model import Instance, Policy
from discovery.base.traffic.selection import KEEP_ALL_PPM, TIERS, Position, profile, select
from discovery.base.traffic.selection_outcome import outcomes

HERE = Position("h1", "eu/a")


def live(id, **fields):
    return Instance("default", "web", id, ("10.0.0.1",), **fields)


def suspect(id, **fields):
    return live(id, marks=("port",), doubt="queue", **fields)


def closed(id, **fields):
    return live(id, marks=("port",), **fields)


def silent(id, host, **fields):
    return live(id, marks=("host",), host=host, **fields)


@pytest.mark.parametrize(
    ("specs", "ppm", "ids", "reason"),
    [
        ([suspect("a"), live("b")], 500_000, "b", "1 of 2 instances is suspect and left out"),
        ([suspect("a"), live("b")], 500_001, "ab", "min_healthy"),
        ([suspect("a"), suspect("b"), live("c")], 0, "abc", "more than half"),
        ([suspect("a"), live("b", priority=1)], 0, "ab", "standbys"),
        ([closed("a"), closed("b"), live("c")], 0, "c", "2 of 3 instances are suspect and left out"),
        ([closed("a"), closed("b"), live("c")], 500_000, "abc", "min_healthy"),
        ([closed("a"), closed("b")], 0, "ab", "no other instance would remain"),
        ([closed("a"), suspect("b")], 0, "b", "Closed ports leave out 1 instance"),
        ([closed("a"), suspect("b"), live("c")], 0, "c", "left out"),
        ([closed("a"), suspect("b"), suspect("c"), live("d")], 0, "bcd", "more than half"),
        ([closed("a"), closed("b", priority=1), live("c", priority=1)], 0, "ac", "standbys"),
        ([silent("a", "h2"), silent("b", "h2"), live("c")], 0, "c", "left out"),
        ([silent("a", "h2"), silent("b", "h3"), live("c")], 0, "abc", "more than half"),
    ],
)
def test_step_says_whether_suspects_are_hidden(specs, ppm, ids, reason):
    decision, (members,) = select(specs, None, HERE, ppm)

    assert [spec.id for spec in members] == list(ids)
    assert reason in decision.steps[0].detail


@pytest.mark.parametrize("marked", [suspect, closed])
def test_suspect_gives_no_traffic_to_weight_0(marked):
    specs = [marked("a"), live("b", weight=0)]
    decision, (members,) = select(specs, None, HERE, by_tag=True)

    assert selected(specs) == "a"
    assert members == tuple(specs)
    assert "weight 0" in decision.steps[0].detail


@pytest.mark.parametrize("weakened", [{"doubt": "port_unconfirmed"}, {"marks": ("host", "port")}])
def test_closed_port_is_not_certain_while_its_agent_is_away(weakened):
    specs = [replace(closed(id, host=id), **weakened) for id in "ab"]

    assert selected([*specs, live("c")]) == "abc"


@pytest.mark.parametrize("per_host", [1, 2, 5])
@pytest.mark.parametrize(("silent_hosts", "is_hidden"), [(1, True), (2, True), (3, False)])
def test_limit_for_silent_hosts_is_half_of_the_hosts(per_host, silent_hosts, is_hidden):
    specs = [silent("s", f"h{host}") if host < silent_hosts else live("l", host=f"h{host}") for host in range(4)]

    assert ("s" not in selected(specs * per_host)) == is_hidden


def test_limit_for_silent_hosts_does_not_grow_with_the_instances_per_host():
    specs = [silent("s", "h2"), silent("s", "h3"), live("l")]

    assert "s" in selected(specs * 5)


def test_closed_primary_promotes_no_standby():
    assert selected([closed("a"), live("b", priority=1)], Policy(use_priority=True)) == "a"


def test_tier_of_closed_ports_widens_even_to_other_suspects():
    assert selected([closed("a", host="h1"), suspect("b")], Policy(TIERS)) == "b"


CANARY = Policy(split=(("v1", 5000), ("v2", 5000)))


def test_canary_whose_ports_all_refuse_gives_up_its_share():
    stable = live("a", tags=("v1",))
    canary = closed("b", tags=("v2",))

    decision, members = select([stable, canary], CANARY, HERE)

    assert members == ((stable,),)
    assert "v2 has only instances whose ports have closed" in decision.steps[0].detail
    assert outcomes([canary], decision, {}, CANARY, HERE)[0].rule == "suspect"


@pytest.mark.parametrize(
    ("stable", "canary", "ppm"), [(live, suspect, 0), (live, closed, 600_000), (closed, closed, 0)]
)
def test_canary_keeps_its_share_without_certainty_or_a_replacement(stable, canary, ppm):
    specs = [stable("a", tags=("v1",)), canary("b", tags=("v2",))]

    groups = select(specs, CANARY, HERE, ppm).decision.groups

    assert [group.tag for group in groups] == ["v1", "v2"]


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


@pytest.mark.parametrize("seed", range(4))
def test_closed_port_gets_calls_only_if_no_equal_instance_is_left(seed):
    rng = random.Random(seed)
    for _ in range(300):
        specs = [
            rng.choice([live, suspect, closed])(
                str(number), tags=(rng.choice(["v1", "v2"]),), host=rng.choice(["h1", "h2"])
            )
            for number in range(rng.randint(1, 6))
        ]
        policy = Policy(TIERS[rng.randrange(4) :], rng.randint(1, 3), split=rng.choice([(), CANARY.split]))

        served = [spec.suspect for members in select(specs, policy, HERE).members for spec in members]

        assert served
        assert ("port" in served) == all(spec.suspect == "port" for spec in specs)


def selected(specs, policy=None, *, by_tag=False):
    [members] = select(specs, policy, HERE, by_tag=by_tag).members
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
    assert selected(among_primaries, policy) == "ac"
    assert selected(among_all, policy) == "acd"
    assert selected(among_primaries, policy, by_tag=True) == "abc"
    assert selected(among_all, policy, by_tag=True) == "abcd"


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
