"""The detection of dead hosts on a simulated network. All times are virtual."""

import pytest

from discovery.host.liveness.host_detector import FLAP_HOLD_S, UNLOCATED_S, HostDetector, NodeObservations
from discovery.host.liveness.host_probes import RETURN_WAIT_S, ROUTINE_S, SLOW_S
from harness.scale import scaled
from harness.sim.host_detection import Site

seeds = pytest.mark.parametrize("seed", range(scaled(3, 30)))
DETECTION_S = 2.7


def settled(seed=0, **size):
    site = Site(seed, **size)
    site.run(2 + site.random.random())
    return site


def conditions(site):
    return list(site.nodes["n0"].conditions(site.now))


@seeds
@pytest.mark.parametrize("hosts", [{"e0"}, {"e1"}, {"n1"}, {"n1", "e1"}])
def test_dead_hosts_are_marked_until_they_return(seed, hosts):
    site = settled(seed)
    site.run(site.random.choice([0, ROUTINE_S - 3]))  # also during a routine probe
    site.dead = hosts
    site.run(DETECTION_S)
    assert site.marked == hosts

    site.dead = set()
    site.run(0.5)
    assert not site.marked
    site.run(3)
    assert sorted(site.marks) == sorted(hosts)


@seeds
def test_new_leader_has_the_evidence_at_once(seed):
    site = settled(seed)
    site.dead = {"n0", "e0"}
    site.leader = None
    site.run(2.3)
    site.leader = "n1"
    site.run(0.11)
    assert site.marked == {"n0", "e0"}


@seeds
def test_host_that_dies_while_its_daemon_is_stopped(seed):
    site = settled(seed)
    site.stopped = {"e1"}
    site.run(5 + site.random.random())
    assert not site.marks
    site.dead = {"e1"}
    site.run(DETECTION_S)
    assert site.marked == {"e1"}


def test_mark_is_cleared_after_the_marking_node_has_died():
    site = settled()
    site.dead = {"e0"}
    site.run(DETECTION_S)
    site.dead = {"n0"}
    site.leader = "n2"
    site.run(0.5)
    assert site.marks == ["e0"]
    assert not site.marked


@pytest.mark.parametrize("nodes", [1, 2])
def test_small_cluster_marks_its_only_edge(nodes):
    site = settled(nodes=nodes, edges=1)
    site.dead = {"e0"}
    site.run(DETECTION_S)
    assert site.marked == {"e0"}


@seeds
@pytest.mark.parametrize(("loss", "delay_s"), [(0.02, 0.1), (0.1, 0.001), (0.02, 0.4)])
def test_live_hosts_are_not_marked_on_a_bad_network(seed, loss, delay_s):
    site = settled(seed)
    site.loss, site.delay_s = loss, delay_s
    for _ in range(20):
        site.stopped = set(site.random.sample(sorted(site.sources), 2))
        site.leader = site.random.choice(sorted(site.nodes))
        site.run(site.random.uniform(0.1, 6))
    assert not site.marks


@seeds
@pytest.mark.parametrize("nodes", [1, 3])
def test_short_cuts_mark_nothing(seed, nodes):
    site = settled(seed, nodes=nodes)
    for host in site.sources:
        site.dead = {host}
        site.run(0.7)
        site.dead = set()
        site.run(2 + site.random.random())
    assert not site.marks


@pytest.mark.parametrize("nodes", [["n0"], ["n0", "n1"]])
def test_edge_that_one_node_still_reaches_is_not_marked(nodes):
    site = settled()
    site.cuts = [{"e0", node} for node in nodes]
    site.run(RETURN_WAIT_S + 4 * SLOW_S)
    assert not site.marks


def test_one_node_does_not_decide_while_its_peer_stalls():
    site = settled(nodes=2)
    site.stopped = {"n1"}
    site.cuts = [{"e0", "n0"}]
    site.run(10)
    assert not site.marks


@seeds
def test_nodes_doubt_themselves_when_most_hosts_are_silent(seed):
    site = settled(seed, edges=9)
    site.dead = set(site.follows)
    site.run(5)
    assert [condition.name for condition in conditions(site)] == ["silent_hosts"]
    for edge in site.follows:
        site.dead.remove(edge)
        site.run(0.15)
    site.run(3)
    assert not site.marks
    assert not conditions(site)


def test_flapping_host_stays_marked():
    site = settled()
    for _ in range(3):
        assert not site.marked
        site.dead = {"e0"}
        site.run(DETECTION_S)
        site.dead = set()
        site.run(2)
    assert site.marked == {"e0"}
    site.run(FLAP_HOLD_S)
    assert not site.marked


def test_registration_that_overtakes_the_probes_is_not_undone():
    site = settled()
    site.dead = {"e0"}
    site.run(DETECTION_S)
    site.marked.clear()
    site.run(1)
    assert not site.marked


@pytest.mark.parametrize("since_s", [0, 3])
def test_host_behind_a_firewall_is_reported_and_not_marked(since_s):
    site = Site(0)
    site.run(since_s)
    site.filtered = {"e1"}
    site.run(ROUTINE_S + 7)
    [condition] = conditions(site)
    assert "cannot probe e1" in condition.what
    assert "port 8500" in condition.remedy
    assert "`discovery status` as root on that host" in condition.remedy

    site.stopped = {"e1"}
    site.run(10)
    assert not site.marks

    site.stopped = site.filtered = set()
    site.run(2)
    assert not conditions(site)


def test_heartbeat_ends_a_mark_that_a_new_firewall_has_caused():
    site = settled()
    site.stopped = site.filtered = site.renewing = {"e1"}
    site.run(20)
    assert site.marks == ["e1"]
    assert not site.marked


def test_address_without_a_connection_is_reported_and_never_probed():
    site = Site(0)
    site.registered["e1"] = ["198.51.100.1"]
    site.run(UNLOCATED_S + 1)
    probed = {probe.address for probe in site.probes}
    assert "198.51.100.1" not in probed
    assert site.sources["e1"] not in probed
    [condition] = conditions(site)
    assert "no connection from an address of e1" in condition.what


def test_edge_cannot_get_another_host_marked_by_claiming_its_address():
    site = settled()
    site.registered["e1"] = site.registered["e2"]
    site.dead = {"e1"}
    site.run(10)
    assert not site.marks


def test_agents_of_one_host_are_marked_together_even_under_a_host_name():
    site = Site(0)
    site.registered["neighbor"] = ["worker.example", site.sources["e1"]]
    site.run(2)
    site.dead = {"e1"}
    site.run(DETECTION_S)
    assert site.marked == {"e1", "neighbor"}


def test_idle_host_gets_one_probe_from_each_node_per_interval():
    site = settled()
    site.probes.clear()
    site.run(ROUTINE_S)
    assert site.probes.count((site.sources["e0"], 8500)) == 3
    assert site.probes.count((site.sources["n0"], 8300)) == 2


def test_loopback_is_never_probed():
    detector = HostDetector("n0", 8500, lambda _: True)
    detector.receive("n0", NodeObservations(frozenset({"127.0.0.2", "::1"})), 0)
    detector.locate({"e0": ["127.0.0.2"], "e1": ["::1"]}, {"n0": 8300}, [], 0)
    assert not detector.due(0)
    assert not list(detector.conditions(UNLOCATED_S))


def test_restarted_node_asks_for_the_feeds_of_its_peer():
    detector = HostDetector("n0", 8500, lambda _: True)
    assert not detector.receive("n1", NodeObservations(), 0)
    assert detector.receive("n1", NodeObservations(frozenset()), 0)
    assert detector.receive("n1", NodeObservations(), 0)


@seeds
def test_mark_of_a_long_dead_host_ends_within_a_second(seed):
    site = settled(seed)
    site.dead = {"e0"}
    site.run(RETURN_WAIT_S + SLOW_S * site.random.uniform(1, 2))
    assert site.marked == {"e0"}

    site.dead = set()
    site.run(0.8)
    assert not site.marked


def test_long_dead_hosts_share_a_rate_of_probes(monkeypatch):
    monkeypatch.setattr("discovery.host.liveness.host_probes.RETURN_PROBES_PER_S", 2)
    site = settled(nodes=1, edges=8)
    site.dead = {"e0", "e1", "e2", "e3"}
    site.run(RETURN_WAIT_S + SLOW_S)
    site.probes.clear()
    site.run(10)
    assert 16 <= len(site.probes) <= 24
