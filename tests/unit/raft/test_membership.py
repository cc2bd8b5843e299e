"""What a node makes of the members that its log, its identity and its peers name: whom it dials, and who it is."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec
import pytest

from discovery.raft.membership import Membership
from discovery.raft.protocol.bootstrap import Announcement
from discovery.raft.protocol.configuration import Configuration, FormerMember, Member
from discovery.raft.storage.data_dir import DataDirectory

PLACES = {"n1": "127.0.0.1:8301", "n2": "127.0.0.1:8302", "n3": "127.0.0.1:8303"}
ADDED_AT = 17


def members(**incarnations: str) -> dict[str, Member]:
    """All of ``PLACES``, each with its own name for an incarnation if none is given."""
    return {node: Member(place, incarnations.get(node, node)) for node, place in PLACES.items()}


@pytest.fixture
def n3(tmp_path: Path) -> Iterator[Callable[..., Membership]]:
    """Make n3 as a member by entry ``ADDED_AT``, or by another; ``configured``: its ``--peer``, itself included."""
    directory = DataDirectory(tmp_path / "n3")
    new = msgspec.structs.replace(directory.identity("n3", "cluster.local"), incarnation="n3", cluster="c")

    def make(configured: dict[str, str] = PLACES, index: int = ADDED_AT) -> Membership:
        identity = msgspec.structs.replace(new, members=members(), index=index)
        return Membership(directory, identity, configured, http="", version="")

    yield make
    directory.close()


def test_who_was_added_again_is_not_what_its_lost_disk_was(n3):
    """It catches up through a time in which that one was the member, and another node was elsewhere."""
    node = n3()
    before = {**members(n3="lost"), "n2": Member("127.0.0.1:1", "n2")}
    for index, former in ((3, ()), (5, (FormerMember("n3", "lost", PLACES["n3"]),))):
        long_ago = Configuration(before, former, index=index)
        node.follow(long_ago, long_ago)
        assert not node.replaced
        assert node.addresses() == {peer: (place,) for peer, place in PLACES.items()}
        assert node.active.member_role("n3", "n3") == "voter"
        before = {peer: member for peer, member in before.items() if peer != "n3"}


def test_an_old_directory_dials_nobody_once_another_has_its_id(n3):
    node = n3()
    later = Configuration(members(n3="another"), index=ADDED_AT + 2)
    node.follow(later, later)
    assert node.replaced
    assert node.addresses() == {}


def test_an_old_place_is_looked_at_only_for_who_was_replaced_elsewhere(n3):
    node = n3()
    old = "127.0.0.1:1"
    former = (
        FormerMember("n1", "before", old),
        FormerMember("n1", "n1", "127.0.0.1:2"),  # moved with its data directory
        FormerMember("n2", "before", PLACES["n2"]),
        FormerMember("n4", "n4", "127.0.0.1:4"),  # dialed as it always was
    )
    now = Configuration(members(), former, index=ADDED_AT + 1)
    node.follow(now, now)
    assert node.replaced_elsewhere() == {("n1", old)}


def test_who_was_replaced_is_not_taken_for_its_successor(n3):
    """Its machine may run on, at the address that --peer still names."""
    node = n3({**PLACES, "n1": "127.0.0.1:1"})
    now = Configuration(members(), (FormerMember("n1", "before", "127.0.0.1:1"),), index=ADDED_AT + 1)
    node.follow(now, now)
    assert node.addresses()["n1"] == (PLACES["n1"],)


def test_who_was_away_while_all_others_were_replaced_looks_for_those_that_it_is_told_of(n3):
    node = n3({"n3": PLACES["n3"], "n4": "127.0.0.1:8304", "n1": "127.0.0.1:1"})
    assert node.addresses() == {
        "n1": (PLACES["n1"], "127.0.0.1:1"),
        "n2": (PLACES["n2"],),
        "n3": (PLACES["n3"],),
        "n4": ("127.0.0.1:8304",),
    }
    assert node.non_members() == {"n4"}, "it may be nobody: dialed now and then"


def says(incarnation: str, cluster: str = "c", at: int = ADDED_AT) -> Announcement:
    """n1, on one data directory or another."""
    return Announcement("n1", incarnation, cluster, "cluster.local", tuple(PLACES), (), PLACES["n1"], "", "", index=at)


def test_a_second_node_does_not_take_the_place_of_a_member_that_is_connected(n3):
    node = n3()
    assert not node.refuse(says("empty", cluster=""))
    node.hear("n1", says("n1"))
    for second in (says("empty", cluster=""), says("old", at=3), says("other", cluster="d", at=99)):
        assert "a second node with the id n1" in node.refuse(second)
    assert not node.refuse(says("n1")), "it was restarted"
    assert not node.refuse(says("replaced it", at=ADDED_AT + 1)), "this node is behind"


def test_a_member_takes_the_place_of_who_came_under_its_id_meanwhile(n3):
    node = n3()
    node.hear("n1", says("empty", cluster=""))
    assert not node.refuse(says("n1"))


def test_who_was_removed_does_not_take_the_place_of_who_replaces_it(n3):
    node = n3()
    rest = {peer: member for peer, member in members().items() if peer != "n1"}
    without = Configuration(rest, (FormerMember("n1", "n1", PLACES["n1"]),), index=ADDED_AT + 1)
    node.follow(without, without)
    node.hear("n1", says("empty", cluster=""))
    assert node.refuse(says("n1"))
    node.hear("n1", says("n1"))
    assert not node.refuse(says("empty", cluster=""))


def test_who_was_replaced_learns_it_from_who_turns_it_away(n3):
    node = n3(index=3)
    now = tuple((peer, "another" if peer == "n3" else peer, place) for peer, place in PLACES.items())
    node.turned_away(msgspec.structs.replace(says("n1"), members=now))
    assert node.removed
    assert node.announced == {}, "it is not connected"


def test_an_empty_node_that_is_turned_away_by_a_cluster_does_not_wait_to_found_one(n3):
    node = n3()
    node.identity = msgspec.structs.replace(node.identity, cluster="", members={})
    assert node.waiting() == "peers n1, n2, to found the cluster"
    node.turned_away(says("n1", cluster=""))
    assert node.waiting() == "peers n1, n2, to found the cluster"
    node.turned_away(says("n1"))
    assert "which must add this node first" in node.waiting()


def test_a_connected_peer_that_is_not_the_member_of_its_id_is_misplaced(n3):
    node = n3()
    node.hear("n1", says("n1", at=3))
    assert node.stale_peers() == ()
    for incarnation in ("", "another"):
        there = {**members(), "n1": Member("127.0.0.1:1", incarnation)}
        now = Configuration(there, index=ADDED_AT + 1 + bool(incarnation))
        node.follow(now, now)
        assert node.stale_peers() == ("n1",)
        node.hear("n1", says("third", at=99))
        assert node.stale_peers() == (), "it may be this node that is behind"
        node.hear("n1", says("n1", at=3))
    here = Configuration(members(n1=""), index=99)
    node.follow(here, here)
    assert node.stale_peers() == (), "it was added again where it is"


def test_what_a_peer_has_applied_later_outweighs_an_own_log_that_is_behind(n3):
    node = n3(index=3)
    now = tuple((peer, "another" if peer == "n3" else peer, place) for peer, place in PLACES.items())
    node.hear("n1", Announcement("n1", "n1", "c", "cluster.local", tuple(PLACES), now, PLACES["n1"], "", "", index=9))
    assert node.replaced
    behind = Configuration(members(), index=4)
    node.follow(behind, behind)
    assert node.replaced


def test_fencing_needs_a_cluster_that_supersedes_this_one(n3):
    node = n3()
    node.hear("n1", msgspec.structs.replace(says("n1", cluster="d"), supersedes=("unrelated",)))
    assert not node.removed
    node.hear("n1", msgspec.structs.replace(says("n1", cluster="d"), supersedes=("c", "later")))
    assert node.removed
    node.hear("n2", msgspec.structs.replace(says("n2", at=99), node="n2"))
    assert node.removed
    assert not node.counts("n2")


def test_recovered_copy_of_a_connected_member_is_refused(n3):
    node = n3()
    node.hear("n1", says("n1"))
    assert node.refuse(msgspec.structs.replace(says("n1", cluster="d"), supersedes=("c",)))


def test_node_of_another_cluster_does_not_change_what_is_known_of_a_member(n3):
    node = n3()
    node.hear("n1", msgspec.structs.replace(says("old", cluster="d", at=99), http="http://old", raft="127.0.0.1:1"))
    assert (node.http_address("n1"), node.known, node.stale_peers()) == ("", {}, ("n1",))
