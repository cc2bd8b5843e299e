"""A daemon and its container process under faults. See :mod:`harness.sim.containers` for what each run checks."""

import pytest

from discovery.containers.tracker.reconciler import Reconciler
from discovery.network.model import targets
from discovery.network.process.main import Overlay
from harness.scale import scaled
from harness.sim.containers import ContainerSimulation
from harness.sim.invariants import Violation

ROUNDS = 4


def play(seeds, tmp_path_factory):
    for seed in seeds:
        with ContainerSimulation(seed, tmp_path_factory.mktemp("host")).running() as simulation:
            simulation.play(ROUNDS)


@pytest.mark.parametrize("seed", range(scaled(8, 200)))
def test_no_call_reaches_a_wrong_container_and_all_converges(seed, tmp_path_factory):
    play([seed], tmp_path_factory)


async def wait_for_nothing(overlay):
    pass


@pytest.mark.parametrize(
    ("owner", "name", "replacement", "violation"),
    [
        pytest.param(targets, "_replica", lambda *_: "any", "wrong container", id="any container inherits an address"),
        pytest.param(Overlay, "_wait_for_engines", wait_for_nothing, "lost call", id="new process installs at once"),
        pytest.param(Reconciler, "may_have_old_addresses", False, "early status", id="status does not wait for exits"),
    ],
)
def test_simulation_notices_a_removed_safeguard(owner, name, replacement, violation, monkeypatch, tmp_path_factory):
    monkeypatch.setattr(owner, name, replacement)

    with pytest.raises(Violation, match=f"^{violation}"):
        play(range(30), tmp_path_factory)


def test_150_redeployed_containers_get_addresses_and_untouched_services_lose_no_call(tmp_path):
    redeployed = {f"app{number % 10}-{number}": f"app{number % 10}" for number in range(150)}
    untouched = {f"db{number}": f"db{number}" for number in range(20)}
    with ContainerSimulation(1, tmp_path).running() as simulation:
        for name, service in (redeployed | untouched).items():
            simulation.engine.start(name, service)
        simulation.converge()
        before = dict(simulation.published)
        simulation.guarded = {address for address, service in before.items() if service in untouched}

        for name in redeployed:
            simulation.engine.remove(name)
        for name, service in reversed(redeployed.items()):  # so that the bridge addresses change owners
            simulation.engine.start(name, service)
        simulation.converge()

    assert len(simulation.guarded) == 2 * len(untouched)
    assert len(simulation.kernel.plan.targets) == len(redeployed) + len(untouched)
    assert simulation.published == before
