"""A daemon and its container process under faults. See :mod:`harness.sim.containers` for what each run checks."""

import pytest

from discovery.containers.network.model import targets
from discovery.containers.network.process.main import Overlay
from discovery.containers.tracker.reconciler import Reconciler
from harness.scale import scaled
from harness.sim.container_host import Hang
from harness.sim.containers import ContainerSimulation
from harness.sim.invariants import Violation

ROUNDS = 4


def play(seeds, tmp_path_factory):
    for seed in seeds:
        with ContainerSimulation(seed, tmp_path_factory.mktemp("host")).running() as simulation:
            simulation.play(ROUNDS)


@pytest.mark.parametrize("seed", range(scaled(4, 200)))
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


@pytest.fixture
def host(tmp_path):
    """A host on which `web` is registered."""
    with ContainerSimulation(1, tmp_path).running() as simulation:
        simulation.engine.start("web", "web")
        simulation.converge()
        yield simulation


def registered(host):
    return {record.spec.service for record in host.registry.store.all_instances()}


def lease_age_s(host):
    [web] = host.registry.store.instances("default", "web").values()
    return host.world.now - host.registry.renewed_s[web.lease]


def stop_daemon(host):
    """Return the seconds for which the daemon waits for its process."""
    started_s = host.world.now
    stopping = host.daemon.run(host.daemon.create_task, host.link.say_bye())
    while not stopping.done():
        host.run_for(0.02)
    return host.world.now - started_s


def test_leases_have_their_whole_ttl_when_the_daemon_stops(host):
    while lease_age_s(host) < 4:
        host.run_for(0.1)

    assert stop_daemon(host) < 0.5
    assert lease_age_s(host) < 0.5


@pytest.mark.parametrize(("fault", "wait_s"), [("freeze", 2.1), ("kill", 0.1)])
def test_daemon_stops_although_its_process_does_not_respond(host, fault, wait_s):
    if fault == "freeze":
        host.process.freeze()
    else:
        host.kill(host.process)

    assert stop_daemon(host) < wait_s


@pytest.mark.parametrize("freeze_s", [5, 14, 20, 30])
@pytest.mark.parametrize("containers", [1, 5])
def test_container_that_comes_and_goes_while_the_daemon_is_frozen_is_not_left_behind(host, freeze_s, containers):
    names = [f"job-{number}" for number in range(containers)]
    host.daemon.freeze()
    for name in names:
        host.engine.start(name, "job")
    host.run_for(2)
    for name in names:
        host.engine.remove(name)
    host.run_for(freeze_s - 2)

    host.daemon.thaw()
    host.run_for(3)

    assert registered(host) == {"web"}


def test_process_that_stops_while_nft_hangs_still_renews_leases_and_reports_exits(host):
    host.kernel.failure = Hang
    host.engine.start("db", "db")
    host.run_for(1)

    host.process.run(host.stop_signal.set)  # it cannot exit before the command does
    host.world.run_until(host.world.now + 8)
    assert lease_age_s(host) < 5.5

    host.engine.remove("web")
    host.world.run_until(host.world.now + 1)
    assert "web" not in registered(host)
