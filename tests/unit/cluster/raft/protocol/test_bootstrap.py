"""Bootstrap happens exactly once, and only members with their original data directory count."""

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.base.feature_levels import LEVEL
from discovery.cluster.raft.protocol.bootstrap import (
    Announcement,
    bootstrap_cluster,
    classify_peer,
    cluster_id,
    join_cluster,
)
from discovery.cluster.raft.protocol.configuration import Member
from discovery.cluster.raft.protocol.identity import Identity
from discovery.cluster.raft.storage.data_dir import FORMAT
from harness.scale import scaled

IDS = ("n1", "n2", "n3")
CONFIGURED = {node: f"10.0.0.{node[1]}:8300" for node in IDS}


def empty_identity(node: str, incarnation: str | None = None) -> Identity:
    return Identity(FORMAT, node, "cluster.local", incarnation or f"first-{node}")


def announcement(identity: Identity, configured=IDS) -> Announcement:
    return Announcement(
        level=LEVEL,
        node=identity.node,
        incarnation=identity.incarnation,
        cluster=identity.cluster,
        zone=identity.zone,
        configured=tuple(configured),
        members=tuple((n, m.incarnation, m.raft) for n, m in sorted(identity.members.items())),
        raft=CONFIGURED.get(identity.node, ""),
        http="",
        version="0",
    )


def peer_announcements(node: str, identities: dict[str, Identity]) -> dict[str, Announcement]:
    return {other: announcement(identity) for other, identity in identities.items() if other != node}


@pytest.fixture
def bootstrapped() -> dict[str, Identity]:
    nodes = {node: empty_identity(node) for node in IDS}
    return {node: bootstrap_cluster(nodes[node], CONFIGURED, peer_announcements(node, nodes)) for node in IDS}


def test_bootstrap_gives_every_node_the_same_cluster(bootstrapped):
    assert len({identity.cluster for identity in bootstrapped.values()}) == 1
    assert bootstrapped["n1"].members == bootstrapped["n3"].members
    assert bootstrapped["n1"].members["n2"] == Member("10.0.0.2:8300", "first-n2")


def test_bootstrap_waits_for_all_configured_peers():
    nodes = {node: empty_identity(node) for node in IDS}
    assert bootstrap_cluster(nodes["n1"], CONFIGURED, {"n2": announcement(nodes["n2"])}) is None


def test_bootstrap_requires_identical_peer_lists():
    nodes = {node: empty_identity(node) for node in IDS}
    peers = peer_announcements("n1", nodes) | {"n3": announcement(nodes["n3"], ("n1", "n3"))}
    assert bootstrap_cluster(nodes["n1"], CONFIGURED, peers) is None


def test_bootstrap_is_refused_next_to_a_bootstrapped_peer(bootstrapped):
    peers = {"n2": announcement(bootstrapped["n2"]), "n3": announcement(empty_identity("n3"))}
    assert bootstrap_cluster(empty_identity("n1", "wiped"), CONFIGURED, peers) is None


def test_bootstrap_is_refused_with_a_peer_of_another_zone():
    foreign = msgspec.structs.replace(empty_identity("n2"), zone="other.example")
    peers = {"n2": announcement(foreign), "n3": announcement(empty_identity("n3"))}
    assert bootstrap_cluster(empty_identity("n1"), CONFIGURED, peers) is None


def test_single_node_bootstraps_itself():
    alone = bootstrap_cluster(empty_identity("n1"), {"n1": "127.0.0.1:8300"}, {})
    assert alone is not None
    assert list(alone.members) == ["n1"]


def test_bootstrapped_node_does_not_bootstrap_again(bootstrapped):
    assert bootstrap_cluster(bootstrapped["n1"], CONFIGURED, peer_announcements("n1", bootstrapped)) is None


def test_node_that_missed_the_bootstrap_joins(bootstrapped):
    joined = join_cluster(empty_identity("n3"), announcement(bootstrapped["n1"]))
    assert joined == bootstrapped["n3"]


def test_wiped_node_cannot_join_and_is_rejected(bootstrapped):
    wiped = empty_identity("n3", "second-n3")
    assert join_cluster(wiped, announcement(bootstrapped["n1"])) is None
    kind, reason = classify_peer(bootstrapped["n1"], announcement(wiped))
    assert kind == "stranger"
    assert "lost its data directory" in reason
    assert "must add this node first" in classify_peer(wiped, announcement(bootstrapped["n1"]))[1]


def test_separately_recovered_survivors_report_the_split(bootstrapped):
    first, second = (
        msgspec.structs.replace(bootstrapped[node], cluster=f"of-{node}", supersedes=(bootstrapped[node].cluster,))
        for node in ("n1", "n2")
    )
    kind, reason = classify_peer(first, msgspec.structs.replace(announcement(second), supersedes=second.supersedes))
    assert kind == "stranger"
    assert "n2 at 10.0.0.2:8300 was recovered separately" in reason
    sibling = msgspec.structs.replace(announcement(second), cluster=first.cluster, supersedes=first.supersedes)
    assert classify_peer(first, sibling) == ("member", "")


def test_member_list_from_a_non_member_is_not_adopted(bootstrapped):
    impostor = msgspec.structs.replace(announcement(bootstrapped["n1"]), incarnation="other")
    assert join_cluster(empty_identity("n3"), impostor) is None


@pytest.mark.parametrize(
    ("change", "kind"),
    [
        ({}, "member"),
        ({"cluster": ""}, "waiting"),
        ({"cluster": "f" * 32}, "stranger"),
        ({"zone": "other.example"}, "stranger"),
        ({"node": "n9"}, "outsider"),
        ({"node": "n9", "cluster": ""}, "waiting"),
        ({"incarnation": "other"}, "outsider"),
        ({"incarnation": "other", "cluster": ""}, "stranger"),
    ],
)
def test_classify_peer(bootstrapped, change, kind):
    peer = msgspec.structs.replace(announcement(bootstrapped["n2"]), **change)
    assert classify_peer(bootstrapped["n1"], peer)[0] == kind


@pytest.mark.parametrize(("cluster", "kind"), [("", "waiting"), ("c", "outsider")])
def test_learner_with_an_unapplied_incarnation_is_not_rejected(cluster, kind):
    """It may be the leader by now. Or its data directory is intact, and the leader must learn its incarnation."""
    members = {"n1": Member("10.0.0.1:1", "n1"), "n4": Member("10.0.0.4:1", "", role="learner")}
    behind = Identity(FORMAT, "n1", "cluster.local", "n1", "c", members, index=4)
    n4 = Announcement("n4", "n4", cluster, "cluster.local", ("n4",), (), "10.0.0.4:1", "", "0", level=LEVEL)
    assert classify_peer(behind, n4)[0] == kind


class World:
    """Three nodes that connect, disconnect, crash during bootstrap and lose their data directories."""

    def __init__(self):
        self.disk = {node: empty_identity(node) for node in IDS}
        self.links = set()
        self.wipes = 0

    def try_join(self, node):
        peers = {p: announcement(self.disk[p]) for p in IDS if frozenset((p, node)) in self.links}
        adopted = (join_cluster(self.disk[node], peer) for peer in peers.values())
        identity = next(filter(None, adopted), None) or bootstrap_cluster(self.disk[node], CONFIGURED, peers)
        if identity is not None:
            self.disk[node] = identity

    def wipe(self, node):
        self.wipes += 1
        self.disk[node] = empty_identity(node, f"{node}-{self.wipes}")

    def quorums(self):
        """Return the clusters that have a majority of their members, with their current incarnations."""
        clusters = {}
        for identity in self.disk.values():
            member = identity.members.get(identity.node)
            if member is not None and member.incarnation == identity.incarnation:
                clusters.setdefault(identity.cluster, set()).add(identity.node)
        return [cluster for cluster, nodes in clusters.items() if len(nodes) >= 2]


steps = st.lists(
    st.one_of(
        st.tuples(st.just("connect"), st.sampled_from(IDS), st.sampled_from(IDS)),
        st.tuples(st.just("disconnect"), st.sampled_from(IDS), st.sampled_from(IDS)),
        st.tuples(st.just("join"), st.sampled_from(IDS), st.none()),
        st.tuples(st.just("wipe"), st.sampled_from(IDS), st.none()),
    ),
    max_size=40,
)


@settings(max_examples=scaled(150, 500), deadline=None)
@given(steps)
def test_at_most_one_cluster_has_a_quorum_under_any_bootstrap_schedule(steps):
    world = World()
    quorums = set()
    for kind, one, other in steps:
        if kind == "join":
            world.try_join(one)
        elif kind == "wipe":
            world.wipe(one)
        elif one != other:
            (world.links.add if kind == "connect" else world.links.discard)(frozenset((one, other)))
        quorums.update(world.quorums())
        assert len(world.quorums()) <= 1
    if not world.wipes:
        assert len({identity.cluster for identity in world.disk.values()} - {""}) <= 1
        for node in (*IDS, *IDS):
            world.links = {frozenset((a, b)) for a in IDS for b in IDS if a != b}
            world.try_join(node)
        assert len({identity.cluster for identity in world.disk.values()}) == 1
        assert all(identity.bootstrapped for identity in world.disk.values())


def test_cluster_id_depends_on_every_pair_but_not_their_order():
    pairs = [("n1", "a"), ("n2", "b")]
    assert cluster_id(pairs) == cluster_id(pairs[::-1])
    assert cluster_id(pairs) != cluster_id([("n1", "a"), ("n2", "c")])
