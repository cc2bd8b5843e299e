"""How holds combine with what an instance declares."""

import pytest
from msgspec.structs import replace

from discovery.base import limits
from discovery.base.model import Instance, Mirror
from discovery.base.traffic import holds
from discovery.base.traffic.holds import Absence, Intent

WEB = Instance("default", "web", "a", ("10.0.0.1", "10.1.0.1"), weight=3)


@pytest.mark.parametrize("maintenance", ["maintenance", "host_maintenance"])
@pytest.mark.parametrize("drain", ["drain", "host_drain"])
def test_maintenance_wins_over_a_drain(drain, maintenance):
    assert holds.served(WEB, Intent((drain, maintenance))).status == "maintenance"
    assert holds.served(WEB, Intent((drain,))).status == "draining"


def test_weight_of_zero_is_served_and_withholds_nothing():
    held = holds.served(WEB, Intent(("weight",), weight=0))
    assert held.weight == 0
    assert holds.withholding(held) == []
    assert holds.own(held) == WEB


def test_mirrored_instance_ignores_holds():
    mirrored = replace(WEB, mirror=Mirror("consul/old"))
    assert holds.served(mirrored, Intent(("drain",))) == mirrored


def test_new_version_takes_the_holds_of_the_stored_one():
    intent = Intent(("drain", "weight"), weight=7)
    stored = holds.served(WEB, intent)
    new = replace(WEB, weight=5, status="not_ready")
    assert holds.with_holds_of(new, stored) == holds.served(new, intent)
    assert holds.with_holds_of(stored, new) == WEB


def test_only_maintenance_outlasts_the_retention_in_log_time():
    intent = Intent(("drain", "host_drain", "maintenance", "weight"), absence=Absence(time_ms=50, wall_ms=0))
    assert intent.at(49 + limits.DRAIN_RETENTION_MS) == intent
    assert intent.at(50 + limits.DRAIN_RETENTION_MS).holds == ("maintenance",)


def test_hold_from_before_the_upgrade_gets_a_scope_when_it_is_repeated():
    old = Intent(("drain",), unscoped="drain")
    assert old.adding("drain") == Intent(("drain",))
    assert old.adding("weight").unscoped == "drain"


@pytest.mark.parametrize(
    ("fields", "is_covered"),
    [
        ({}, True),
        ({"addresses": ("10.0.0.2",)}, False),
        ({"addresses": ("e1",)}, True),
        ({"node": "E1", "addresses": ("10.0.0.2",)}, True),
        ({"host": "e2"}, False),
        ({"host": "e1", "mirror": Mirror("consul/old")}, False),
        ({"host": "e1", "namespace": "system", "service": "discovery"}, False),
    ],
)
def test_maintenance_of_a_host_covers_its_instances(fields, is_covered):
    assert holds.is_on_host(replace(WEB, **fields), "e1", "10.1.0.1") == is_covered
