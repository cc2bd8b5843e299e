"""How the tracker learns the cluster addresses from the overlay process."""

from __future__ import annotations

import pytest

from discovery.containers.model.desired import Claim
from discovery.containers.model.overlay_files import REPORT, ClusterAddress, Report
from discovery.containers.tracker.cluster_addresses import HOLD_S, SILENT, SILENT_S_MAX, ClusterAddresses
from discovery.containers.tracker.plan import Cause
from discovery.system.state_file import StateFile

KEY = ("default", "web", "c1")
MAPPED = ClusterAddress("first", "10.210.0.2", ("53/udp", "80/tcp"), (KEY,))
META = {"container.cluster_address": "10.210.0.2", "container.cluster_ports": "53/udp,80/tcp"}


class Tracker:
    """Records the metadata of each claim that reaches the reconciler."""

    def __init__(self, directory):
        self.now_s, self.registered = 0.0, []
        self.file = StateFile(directory / REPORT, Report())
        self.addresses = ClusterAddresses(self, directory, lambda: self.now_s)

    def set_claims(self, container, claims, cause):
        self.registered += [claim.body["meta"] for claim in claims]

    def see(self, started_at="first"):
        self.addresses.set_claims("c1", [Claim(KEY, "c1", "web", started_at, {"meta": {}}, "ready")], Cause())

    def report(self, entry):
        self.file.save(Report("10.210.0.0/24", {"c1": entry}))
        self.addresses.update()


@pytest.fixture
def tracker(tmp_path):
    return Tracker(tmp_path)


@pytest.mark.parametrize(("entry", "meta"), [(MAPPED, META), (ClusterAddress("first"), {})])
def test_new_container_is_registered_once_the_overlay_has_decided(tracker, entry, meta):
    tracker.see()
    tracker.report(entry)
    assert tracker.registered == [meta]


def test_restarted_tracker_has_the_address_at_once(tracker, tmp_path):
    tracker.report(MAPPED)
    restarted = Tracker(tmp_path)
    restarted.see()
    assert restarted.registered == [META]


def test_restarted_container_does_not_get_the_mapping_of_its_previous_run(tracker):
    tracker.report(MAPPED)
    tracker.see("second")
    assert tracker.registered == []

    tracker.now_s += HOLD_S
    tracker.addresses.update()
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

    tracker.file.save(Report("10.210.0.0/24"))
    tracker.addresses.update()
    assert {} not in tracker.registered

    tracker.now_s += HOLD_S
    tracker.addresses.update()
    assert tracker.registered[-1] == {}


def test_silent_overlay_is_a_condition_and_delays_nothing(tracker):
    tracker.now_s += SILENT_S_MAX
    tracker.see()
    assert tracker.addresses.conditions() == (SILENT,)

    tracker.report(MAPPED)
    assert tracker.registered == [{}, META]
    assert tracker.addresses.conditions() == ()
