"""A cluster that starts below the floor, under injected faults."""

import msgspec
import pytest

from discovery.base.feature_levels import BASE, FLOOR
from discovery.cluster.registry.service import Registry
from harness.scale import scaled
from harness.sim.membership import MemberSimulation
from harness.sim.runner import Plan


@pytest.mark.parametrize("seed", range(1, scaled(3, 21)))
def test_no_command_is_applied_below_the_floor(seed, monkeypatch):
    """No simulated node announces a level, so each leader must raise it without having heard from the members."""
    levels = set()
    apply = Registry.apply

    def note_level(registry, command, meta):
        levels.add(meta.level)
        return apply(registry, command, meta)

    monkeypatch.setattr(Registry, "apply", note_level)
    simulation = MemberSimulation(seed, Plan(chaos_s=4.0, fault_every_s=(0.005, 0.3)))
    for node in simulation.nodes:
        node.seed = msgspec.structs.replace(node.seed, level=BASE)
    report = simulation.run()
    assert report.acknowledged > 0
    assert levels == {FLOOR}
