"""The order in which sites replace a service, by example and by property."""

import random

import pytest

from discovery.base.traffic.selection import failover_order, failover_site, failover_step

SITES = ["east", "north", "south", "west", "zulu"]


@pytest.mark.parametrize(
    ("failover", "stale", "order"),
    [
        ([], [], []),
        (["west", "gone", "east"], [], ["west", "east"]),
        (["*"], [], ["east", "north", "west"]),
        (["west", "*"], [], ["west", "east", "north"]),
        (["*", "east"], [], ["north", "west", "east"]),
        (["west", "*"], ["east", "west"], ["north", "west", "east"]),
    ],
)
def test_failover_order(failover, stale, order):
    assert failover_order(failover, ["west", "north", "east"], stale) == order


def cases():
    rng = random.Random(11)
    for _ in range(2_000):
        failover = rng.sample([*SITES, "*"], rng.randrange(5))
        yield failover, *(rng.sample(SITES, rng.randrange(6)) for _ in range(3))


def rank(site, failover, stale):
    return site in stale, failover.index(site if site in failover else "*"), site


def test_failover_order_has_each_allowed_site_once_in_any_input_order():
    for failover, mirrored, stale, _ in cases():
        order = failover_order(failover, mirrored, stale)
        assert sorted(order) == sorted(site for site in mirrored if site in failover or "*" in failover)
        assert order == failover_order(failover, mirrored[::-1], set(stale))


def test_failover_site_is_the_best_site_with_candidates():
    for failover, mirrored, stale, ready in cases():
        allowed = [site for site in mirrored if site in ready and (site in failover or "*" in failover)]
        ranks = {site: rank(site, failover, stale) for site in allowed}
        assert failover_site(failover, mirrored, stale, ready.__contains__) == min(ranks, key=ranks.get, default="")


def test_failover_site_stays_when_another_site_fails_or_becomes_stale():
    for failover, mirrored, stale, ready in cases():
        site = failover_site(failover, mirrored, stale, ready.__contains__)
        for other in set(SITES) - {site}:
            assert failover_site(failover, mirrored, [*stale, other], ready.__contains__) == site
            assert failover_site(failover, mirrored, stale, (set(ready) - {other}).__contains__) == site


def test_failover_step_names_the_site_and_warns_if_it_is_stale():
    current, stale = (failover_step("east", stale=flag).detail for flag in (False, True))
    assert ("east" in current, "unreachable" in current, "unreachable" in stale) == (True, False, True)
    assert "no failover site" in failover_step("", stale=False).detail
