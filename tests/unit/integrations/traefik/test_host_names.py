"""The host names in Traefik's rules, and the project that each belongs to."""

import random

import pytest

from discovery.base.traffic.traefik import Name
from discovery.integrations.traefik import host_names, rules


@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        ("Host(`A.example.`)", {("a.example", "")}),
        ('host("a") || Host(`b`, `c`)', {("a", ""), ("b", ""), ("c", "")}),
        ("(Host(`a`) || Host(`b`)) && PathPrefix(`/x/`)", {("a", "/x"), ("b", "/x")}),
        ("Host(`a`) || Host(`b`) && Path(`/x`)", {("a", ""), ("b", "/x")}),
        ("Host(`a`) && !PathPrefix(`/x`) && Header(`Host`, `b`)", {("a", "")}),
        ("!Host(`a`)", set()),
        ("HostSNI(`db`)", {("db", "")}),
        ("HostSNI(`*`)", set()),
        ("HostRegexp(`.+`) && Path(`/Host(a)`)", set()),
        ("Host(`a/../b`)", set()),
        ("Host(`a`) && Path(`/x`", {("a", "")}),
        pytest.param("(" * 2_000 + "Host(`a`)" + ")" * 2_000, {("a", "")}, id="deep"),
        ("", set()),
    ],
)
def test_places_of_a_rule(rule, expected):
    assert rules.places(rule) == expected


def random_router(chance, project):
    paths = {host: frozenset({chance.choice(["", "/x", "/y"])}) for host in chance.sample("ab", chance.randint(1, 2))}
    guests = frozenset(chance.sample("pqr", chance.randint(0, 3)))
    return host_names.Router(Name("http", "routers", "web"), f"web.{project}", project, paths, guests)


@pytest.mark.parametrize("seed", range(20))
def test_starts_and_stops_move_no_name_and_serve_no_place_twice(seed):
    chance = random.Random(seed)
    routers = [random_router(chance, project) for project in "pqr"]
    running, records = [], {}
    for _ in range(30):
        router = chance.choice(routers)
        running = [each for each in running if each != router] if router in running else [*running, router]
        before, records = records, host_names.plan(records, running, {each.service for each in running}, ())
        assert {key: records[key].owner for key in before} == {key: each.owner for key, each in before.items()}

        served = [each for each in running if host_names.refusal(each, records.get) is None]
        places = [(key, path) for each in served for key, paths in each.paths.items() for path in paths]
        assert len(places) == len(set(places))
