"""How the claims of containers get their cluster addresses."""

from __future__ import annotations

import pytest

from discovery.containers.model.desired import Claim
from discovery.containers.model.overlay_files import ClusterAddress
from discovery.containers.tracker.plan import Cause
from discovery.network.process.cluster_addresses import HOLD_S, ClusterAddresses

KEY = ("default", "web", "c1")
MAPPED = ClusterAddress("first", "10.210.0.2", ("53/udp", "80/tcp"), (KEY,))
META = {"container.cluster_address": "10.210.0.2", "container.cluster_ports": "53/udp,80/tcp"}


class Tracker:
    """Records the metadata of each claim that reaches the reconciler."""

    def __init__(self, entries):
        self.now_s, self.registered = 0.0, []
        self.addresses = ClusterAddresses(self, entries, lambda: self.now_s)

    def set_claims(self, container, claims, cause):
        self.registered += [claim.body["meta"] for claim in claims]

    def see(self, started_at="first"):
        self.addresses.set_claims("c1", [Claim(KEY, "c1", "web", started_at, {"meta": {}}, "ready")], Cause())

    def report(self, entry):
        self.addresses.update({"c1": entry})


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

    tracker.now_s += HOLD_S
    tracker.report(MAPPED)
    assert tracker.registered == [{}]


def test_container_that_dies_while_it_waits_is_never_registered(tracker):
    tracker.see()
    tracker.addresses.set_claims("c1", (), Cause())
    tracker.report(MAPPED)
    assert tracker.registered == []


def test_dying_container_does_not_fall_back_on_its_bridge_address(tracker):
    tracker.see()
    tracker.report(MAPPED)
    tracker.now_s += HOLD_S

    tracker.addresses.update({})
    assert {} not in tracker.registered

    tracker.now_s += HOLD_S
    tracker.addresses.update({})
    assert tracker.registered[-1] == {}
