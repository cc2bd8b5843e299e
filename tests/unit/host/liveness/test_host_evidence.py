"""How one node weighs each piece of evidence about a host. ``test_host_detector.py`` runs whole clusters."""

import pytest

from discovery.host.liveness.host_detector import HostDetector, NodeObservations
from discovery.host.liveness.host_probes import PROBES, Endpoint, Response

NODES = ("n0", "n1", "n2")
ADDRESSES = {name: f"10.0.0.{number}" for number, name in enumerate([*NODES, "e0", "e1", "e2"], start=1)}
E0 = Endpoint(ADDRESSES["e0"], 8500)
E1 = Endpoint(ADDRESSES["e1"], 8500)


class Node:
    """The node n0, to whose probes all hosts have responded long ago. Nobody vouches for any of them yet."""

    def __init__(self):
        self.now = 0
        self.expired = set()
        self.agents = {name: [address] for name, address in ADDRESSES.items()}
        self.detector = HostDetector("n0", 8500, lambda name: name not in self.expired)
        self.locate()
        self.observe(responses=[Response(endpoint, 0, 0) for endpoint in self.detector.due(0)])
        self.now = 100

    def locate(self, members=NODES, peers=None):
        peers = ADDRESSES.values() if peers is None else peers
        self.detector.locate(self.agents, dict.fromkeys(members, 8300), peers, self.now)

    def observe(self, feeds=(), marked=(), responses=()):
        own = NodeObservations(frozenset(ADDRESSES[name] for name in feeds))
        return self.detector.observe(own, responses, marked, self.now)

    def hear(self, node, feeds=(), **fields):
        report = NodeObservations(frozenset(feeds), **{name: frozenset(value) for name, value in fields.items()})
        self.detector.receive(node, report, self.now)

    def probe_in_vain(self, endpoint):
        for _ in range(PROBES):
            self.detector.sent(endpoint, self.now)
        self.now += 1

    def verdicts(self, voters=NODES, **observed):
        self.observe(**observed)
        return self.detector.verdicts(voters, self.now)

    def conditions(self, is_leader=True):
        return list(self.detector.conditions(self.now, is_leader))


@pytest.fixture
def node():
    return Node()


def test_two_votes_mark_a_host_and_one_does_with_a_single_voter(node):
    node.hear("n1", silent=["e0"])
    assert node.verdicts() == {}
    assert node.verdicts(voters=["n1"]) == {"e0": True}
    node.hear("n2", silent=["e0"])
    assert node.verdicts() == {"e0": True}
    assert node.verdicts(marked=["e0"]) == {}


@pytest.mark.parametrize(("age_s", "expected"), [(1.4, {"e0": True}), (1.5, {})])
def test_vote_expires(node, age_s, expected):
    node.hear("n1", silent=["e0"])
    node.now += age_s
    node.hear("n2", silent=["e0"])
    assert node.verdicts() == expected


def test_removed_member_has_no_vote(node):
    node.hear("n1", silent=["e0"])
    node.hear("n2", silent=["e0"])
    node.locate(members=["n0", "n1"])
    assert node.verdicts() == {}
    assert not node.detector.receive("n2", NodeObservations(), node.now)


@pytest.mark.parametrize("sign", [{"responding": ["e0"]}, {"renewed": ["e0"]}, {"feeds": [E0.address]}], ids=str)
def test_one_sign_of_life_outweighs_all_votes(node, sign):
    node.hear("n3", **sign)
    node.hear("n1", silent=["e0"])
    node.hear("n2", silent=["e0"])
    assert node.verdicts() == {}
    assert node.verdicts(marked=["e0"]) == {"e0": False}


def test_overdue_feed_proves_nothing_unless_another_node_has_a_good_one(node):
    node.hear("n1", feeds=[E0.address], overdue=[E0.address])
    assert node.verdicts(marked=["e0"]) == {}
    assert node.verdicts(marked=["e0"], feeds=["e0"]) == {"e0": False}


@pytest.mark.parametrize(("age_s", "cleared"), [(0.7, {"n0", "n1", "e0"}), (0.9, {"n0"})])
def test_report_vouches_briefly_for_its_node_and_its_edges(node, age_s, cleared):
    node.hear("n1", feeds=[E0.address])
    node.now += age_s
    assert node.verdicts(marked=["n0", "n1", "e0", "unknown"]) == dict.fromkeys(cleared, False)


def test_host_that_has_just_returned_can_be_marked_again_later(node):
    node.observe(marked=["e0"])
    for wait_s, expected in [(0, {}), (1, {}), (0.5, {"e0": True})]:
        node.now += wait_s
        node.hear("n1", silent=["e0"])
        node.hear("n2", silent=["e0"])
        assert node.verdicts() == expected


@pytest.mark.parametrize(
    ("marked_at", "wait_s", "is_cleared"),
    [
        ([100, 110], 0, True),
        ([100, 110, 159], 9, False),
        ([100, 110, 159], 10, True),
        ([100, 110, 160], 0, True),
        ([100, 200, 210, 220], 0, False),
    ],
)
def test_third_mark_within_a_minute_lasts_ten_seconds(node, marked_at, wait_s, is_cleared):
    for now in marked_at:
        node.now = now
        node.observe()
        node.observe(marked=["e0"])
    node.now += wait_s
    node.locate()
    assert ("e0" in node.verdicts(marked=["e0"], feeds=["e0"])) == is_cleared


def test_new_agent_with_an_old_name_is_not_flapping(node):
    for _ in range(2):
        node.observe(marked=["e0"])
        node.observe()
    addresses = node.agents.pop("e0")
    node.locate()
    node.agents["e0"] = addresses
    node.locate()
    assert node.verdicts(marked=["e0"], feeds=["e0"]) == {"e0": False}


@pytest.mark.parametrize(
    ("living", "expired", "marked", "doubts"),
    [
        pytest.param(["n1", "n2"], [], [], False, id="half"),
        pytest.param(["n1"], [], [], True, id="most"),
        pytest.param(["n1"], ["e1"], [], True, id="most of those with a lease"),
        pytest.param(["n1"], ["e1", "e2"], [], False, id="half of those with a lease"),
        pytest.param(["n1"], [], ["e0"], False, id="nothing new"),
    ],
)
def test_node_withholds_its_votes_if_most_hosts_fail(node, living, expired, marked, doubts):
    node.expired = expired
    node.probe_in_vain(E0)
    assert node.observe(living, marked).silent == (set() if doubts else {"e0"})
    assert bool(node.conditions()) == doubts


def test_doubt_outlasts_its_cause_by_two_seconds(node):
    node.probe_in_vain(E0)
    node.observe()
    node.now += 1.5
    assert not node.observe(feeds=NODES).silent
    node.now += 0.5
    assert node.observe(feeds=NODES).silent == {"e0"}
    assert not node.conditions()


def test_evidence_outlasts_the_connection_and_changes_of_other_agents(node):
    node.probe_in_vain(E0)
    del node.agents["e1"]
    node.locate(peers=[])
    assert node.observe(feeds=NODES, responses=[Response(E1, node.now, 0)]).silent == {"e0"}


def test_heartbeat_discredits_only_probes_that_have_already_failed(node):
    node.hear("n1", renewed=["e0", "unknown"])
    node.probe_in_vain(E0)
    assert node.observe(feeds=NODES).silent == {"e0"}
    node.hear("n1", renewed=["e0"])
    assert not node.observe(feeds=NODES).silent


def test_probes_go_to_the_first_address_that_has_connected(node):
    node.agents = {"n0": [ADDRESSES["n0"]], "e0": ["10.9.9.9", E1.address, E0.address]}
    node.locate()
    assert node.detector.due(node.now) == [E1]
    node.agents["e0"] = ["10.9.9.9"]
    node.locate()
    assert node.detector.due(node.now) == []


def test_new_host_is_probed_at_once_and_not_presumed_alive(node):
    node.observe()
    node.detector.due(node.now)
    node.agents["e9"] = ["10.9.9.9"]
    node.locate(peers=["10.9.9.9"])
    assert Endpoint("10.9.9.9", 8500) in node.detector.due(node.now)
    node.detector.observe(NodeObservations(), [], ["e9"], node.now)
    assert node.detector.verdicts(NODES, node.now) == {}


def test_missing_hosts_are_probed_first_and_in_turn(node):
    node.observe(feeds=[*NODES, "e2"])
    node.probe_in_vain(E1)
    node.probe_in_vain(E0)
    assert node.detector.due(node.now)[:2] == [E1, E0]
    node.detector.sent(E1, node.now)
    assert node.detector.due(node.now) == [E0]


def test_only_the_leader_reports_live_agents_that_stay_without_a_connection(node):
    node.agents |= {name: ["10.9.9.9"] for name in ("nat1", "nat2", "nat3", "nat4", "failed")}
    node.agents["beside-n0"] = node.agents["n0"]
    node.expired = {"failed"}
    for wait_s in (59, 1):
        node.locate(peers=[E0.address])
        assert not node.conditions()
        node.now += wait_s
    [condition] = node.conditions()
    assert "nat1, nat2, nat3 and 1 more" in condition.what
    assert condition.kind == "advice"
    assert not node.conditions(is_leader=False)

    node.locate(peers=["10.9.9.9"])
    assert not node.conditions()


def test_hosts_that_respond_without_a_daemon_are_no_reason_for_doubt(node):
    node.probe_in_vain(E0)
    responses = [Response(endpoint, node.now, 0) for endpoint in node.detector.due(node.now) if endpoint != E0]
    assert node.observe(responses=responses).silent == {"e0"}


def test_report_without_feeds_keeps_the_earlier_ones(node):
    node.hear("n1", feeds=[E0.address])
    node.detector.receive("n1", NodeObservations(), node.now)
    assert node.verdicts(marked=["e0"]) == {"e0": False}
