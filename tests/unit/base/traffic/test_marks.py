"""Whose marks apply to an instance, and when they count."""

import pytest
from msgspec.structs import replace

from discovery.base.model import OWN_SERVICE, Instance, Mirror, Port, Service
from discovery.base.traffic import marks

WEB = Instance("default", "web", "a", ("10.0.0.1",))
BOTH = ("host", "port")
MARKED = replace(WEB, host="e1", marks=BOTH)


@pytest.mark.parametrize(
    ("fields", "host"),
    [
        ({}, ""),
        ({"host": "e1", "node": "n1", "local": True}, "e1"),
        ({"node": "n1"}, ""),
        ({"node": "n1", "local": True}, "n1"),
        ({"node": "n1", "inherits_address": True}, "n1"),
        ({"host": "e1", "mirror": Mirror("consul/old")}, ""),
    ],
)
def test_marks_are_those_of_the_host_that_runs_the_instance(fields, host):
    assert marks.host_of(replace(WEB, **fields)) == host


@pytest.mark.parametrize(
    ("host", "agent", "is_stale", "believed"),
    [
        ("e1", "e1", False, ("port",)),
        ("e1", "e1", True, ("port",)),
        ("e1", "e2", False, BOTH),
        ("e1", "e2", True, ()),
        ("", "", False, BOTH),
    ],
)
def test_agent_ignores_the_mark_of_its_own_host_and_stale_marks_of_others(host, agent, is_stale, believed):
    assert marks.believed(replace(MARKED, host=host), agent, is_stale=is_stale).marks == believed


@pytest.mark.parametrize("change", [{"host": "e2"}, {"addresses": ("10.0.0.2",)}, {"ports": (Port("http", 80),)}])
def test_marks_do_not_follow_an_instance_to_another_endpoint(change):
    moved = replace(MARKED, marks=(), **change)
    assert marks.after_registration(moved, MARKED, is_rewrite=True) == moved


def test_unchanged_instance_is_the_same_object():
    assert marks.with_host_mark(MARKED, is_set=True) is MARKED
    assert marks.with_host_mark(WEB, is_set=False) is WEB


def test_min_healthy_of_a_service_overrides_that_of_the_cluster():
    name = ("default", "web")
    unset = Service(*name)
    half = Service(*name, min_healthy_ppm=500_000)
    assert marks.min_healthy_ppm(name, half, None) == 500_000
    assert marks.min_healthy_ppm(name, Service(*name, min_healthy_ppm=0), half) == 0
    assert marks.min_healthy_ppm(name, unset, half) == 500_000
    assert marks.min_healthy_ppm(name, None, unset) == 0
    assert marks.min_healthy_ppm(name, None, None) == 0
    assert marks.min_healthy_ppm(OWN_SERVICE, None, half) == 0
