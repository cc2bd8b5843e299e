"""How the claims of containers get their cluster addresses."""

import pytest

from discovery.containers.model.desired import Claim
from discovery.containers.model.overlay_files import ClusterAddress
from discovery.containers.network.process.cluster_addresses import HOLD_S, ClusterAddresses
from discovery.containers.tracker.plan import Cause
from harness.sim.container_host import Process
from harness.sim.network import World

KEY = ("default", "web", "c1")
MAPPED = ClusterAddress("first", "10.210.0.2", ("53/udp", "80/tcp"), (KEY,))
META = {"container.cluster_address": "10.210.0.2", "container.cluster_ports": "53/udp,80/tcp"}


class Tracker:
    """Records the metadata of each claim that reaches the reconciler."""

    def __init__(self, entries):
        self.world, self.registered = World(0), []
        self.loop = Process(self.world)
        self.addresses = ClusterAddresses(self, entries)

    def wait(self, seconds):
        self.world.run_until(self.world.now + seconds)

    def set_claims(self, container, claims, cause):
        self.registered += [claim.body["meta"] for claim in claims]

    def see(self, started_at="first"):
        claim = Claim(KEY, "c1", "web", started_at, {"meta": {}}, "ready")
        self.loop.run(self.addresses.set_claims, "c1", [claim], Cause())

    def report(self, entry):
        self.loop.run(self.addresses.update, {"c1": entry} if entry else {})


@pytest.fixture
def tracker():
    return Tracker({})


@pytest.mark.parametrize(("entry", "meta"), [(MAPPED, META), (ClusterAddress("first"), {})])
def test_new_container_is_registered_once_the_overlay_has_decided(tracker, entry, meta):
    tracker.see()
    tracker.report(entry)
    assert tracker.registered == [meta]


def test_restarted_tracker_has_the_address_at_once():
    restarted = Tracker({"c1": MAPPED})
    restarted.see()
    assert restarted.registered == [META]


def test_restarted_container_does_not_get_the_mapping_of_its_previous_run(tracker):
    tracker.report(MAPPED)
    tracker.see("second")
    assert tracker.registered == []

    tracker.wait(HOLD_S + 1)
    assert tracker.registered == [{}]


def test_container_that_dies_while_it_waits_is_never_registered(tracker):
    tracker.see()
    tracker.addresses.set_claims("c1", (), Cause())
    tracker.report(MAPPED)
    tracker.wait(HOLD_S + 1)
    assert tracker.registered == []


def test_dying_container_does_not_fall_back_on_its_bridge_address(tracker):
    tracker.see()
    tracker.report(MAPPED)
    tracker.wait(HOLD_S + 1)

    tracker.report(None)
    assert {} not in tracker.registered

    tracker.wait(HOLD_S + 1)
    assert tracker.registered[-1] == {}


def test_container_is_registered_in_time_while_a_change_of_the_rules_hangs(tracker):
    for _ in range(2):  # a further inspection does not extend the wait
        tracker.see()
        tracker.wait(0.6 * HOLD_S)
    assert tracker.registered == [{}]

    tracker.report(MAPPED)
    assert tracker.registered == [{}, META]
