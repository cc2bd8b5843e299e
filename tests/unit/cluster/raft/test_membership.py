"""Membership: how the log, the identity and peers' announcements decide a node's role and the addresses it dials."""

from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec
import pytest

from discovery.base.feature_levels import LEVEL
from discovery.cluster.raft.membership import Membership
from discovery.cluster.raft.protocol.bootstrap import Announcement
from discovery.cluster.raft.protocol.configuration import Configuration, FormerMember, Member
from discovery.cluster.raft.storage.data_dir import DataDirectory

ADDRESSES = {"n1": "127.0.0.1:8301", "n2": "127.0.0.1:8302", "n3": "127.0.0.1:8303"}
ADDED_AT = 17


def members(**incarnations: str) -> dict[str, Member]:
    """Return a member for each of ``ADDRESSES``. The incarnation defaults to the node id."""
    return {node: Member(address, incarnations.get(node, node)) for node, address in ADDRESSES.items()}


@pytest.fixture
def n3(tmp_path: Path) -> Iterator[Callable[..., Membership]]:
    """Return a factory for n3's membership as of log index ``index``. ``configured`` is its ``--peer`` list."""
    directory = DataDirectory(tmp_path / "n3")
    new = msgspec.structs.replace(directory.identity("n3", "cluster.local"), incarnation="n3", cluster="c")

    def make(configured: dict[str, str] = ADDRESSES, index: int = ADDED_AT) -> Membership:
        identity = msgspec.structs.replace(new, members=members(), index=index)
        return Membership(directory, identity, configured, http="", version="")

    yield make
    directory.close()


def test_re_added_node_ignores_old_configurations_with_its_lost_disk(n3):
    """While catching up, it replays configurations in which the lost disk was the member and n2 was elsewhere."""
    node = n3()
    before = {**members(n3="lost"), "n2": Member("127.0.0.1:1", "n2")}
    for index, former in ((3, ()), (5, (FormerMember("n3", "lost", ADDRESSES["n3"]),))):
        old = Configuration(before, former, index=index)
        node.update(old, old)
        assert not node.replaced
        assert node.addresses() == {peer: (address,) for peer, address in ADDRESSES.items()}
        assert node.active.member_role("n3", "n3") == "voter"
        before = {peer: member for peer, member in before.items() if peer != "n3"}


def test_replaced_node_dials_no_peers(n3):
    node = n3()
    later = Configuration(members(n3="another"), index=ADDED_AT + 2)
    node.update(later, later)
    assert node.replaced
    assert node.addresses() == {}


def test_replaced_elsewhere_lists_only_members_replaced_at_another_address(n3):
    node = n3()
    old = "127.0.0.1:1"
    former = (
        FormerMember("n1", "before", old),
        FormerMember("n1", "n1", "127.0.0.1:2"),  # moved with its data directory
        FormerMember("n2", "before", ADDRESSES["n2"]),
        FormerMember("n4", "n4", "127.0.0.1:4"),  # addresses() already includes it
    )
    now = Configuration(members(), former, index=ADDED_AT + 1)
    node.update(now, now)
    assert node.replaced_elsewhere() == {("n1", old)}


def test_replacement_is_not_dialed_at_the_removed_members_address(n3):
    """The old machine may still run at the address that --peer names."""
    node = n3({**ADDRESSES, "n1": "127.0.0.1:1"})
    now = Configuration(members(), (FormerMember("n1", "before", "127.0.0.1:1"),), index=ADDED_AT + 1)
    node.update(now, now)
    assert node.addresses()["n1"] == (ADDRESSES["n1"],)


def test_peers_that_are_only_configured_are_dialed(n3):
    """All stored members may have been replaced while this node was down."""
    node = n3({"n3": ADDRESSES["n3"], "n4": "127.0.0.1:8304", "n1": "127.0.0.1:1"})
    assert node.addresses() == {
        "n1": (ADDRESSES["n1"], "127.0.0.1:1"),
        "n2": (ADDRESSES["n2"],),
        "n3": (ADDRESSES["n3"],),
        "n4": ("127.0.0.1:8304",),
    }
    assert node.non_members() == {"n4"}, "it may not exist, so it is dialed rarely"


def n1_announcement(incarnation: str, cluster: str = "c", index: int = ADDED_AT) -> Announcement:
    """Return an announcement of n1 with the given incarnation."""
    return Announcement(
        "n1", incarnation, cluster, "cluster.local", tuple(ADDRESSES), (), ADDRESSES["n1"], "", "", index, level=LEVEL
    )


def test_duplicate_node_does_not_replace_a_connected_member(n3):
    node = n3()
    assert not node.duplicate_reason(n1_announcement("empty", cluster=""))
    node.on_announcement("n1", n1_announcement("n1"))
    for second in (
        n1_announcement("empty", cluster=""),
        n1_announcement("old", index=3),
        n1_announcement("other", cluster="d", index=99),
    ):
        assert "a second node with the id n1" in node.duplicate_reason(second)
    assert not node.duplicate_reason(n1_announcement("n1")), "it has reconnected"
    assert not node.duplicate_reason(n1_announcement("replaced it", index=ADDED_AT + 1)), "this node is behind"


def test_member_replaces_a_connected_non_member_with_its_id(n3):
    node = n3()
    node.on_announcement("n1", n1_announcement("empty", cluster=""))
    assert not node.duplicate_reason(n1_announcement("n1"))


def test_removed_node_does_not_displace_its_replacement(n3):
    node = n3()
    rest = {peer: member for peer, member in members().items() if peer != "n1"}
    after_removal = Configuration(rest, (FormerMember("n1", "n1", ADDRESSES["n1"]),), index=ADDED_AT + 1)
    node.update(after_removal, after_removal)
    node.on_announcement("n1", n1_announcement("empty", cluster=""))
    assert node.duplicate_reason(n1_announcement("n1"))
    node.on_announcement("n1", n1_announcement("n1"))
    assert not node.duplicate_reason(n1_announcement("empty", cluster=""))


def test_replaced_node_learns_of_its_removal_from_a_peer_that_rejects_it(n3):
    node = n3(index=3)
    now = tuple((peer, "another" if peer == "n3" else peer, address) for peer, address in ADDRESSES.items())
    node.on_rejected(msgspec.structs.replace(n1_announcement("n1"), members=now))
    assert node.removed
    assert node.announcements == {}, "it is not connected"


def test_empty_node_rejected_by_a_cluster_waits_to_be_added(n3):
    node = n3()
    node.identity = msgspec.structs.replace(node.identity, cluster="", members={})
    assert node.waiting_for() == "peers n1, n2 to bootstrap the cluster"
    node.on_rejected(n1_announcement("n1", cluster=""))
    assert node.waiting_for() == "peers n1, n2 to bootstrap the cluster"
    node.on_rejected(n1_announcement("n1"))
    assert "which must add this node first" in node.waiting_for()


def test_stale_peers_lists_a_connected_peer_that_is_not_the_member(n3):
    node = n3()
    node.on_announcement("n1", n1_announcement("n1", index=3))
    assert node.stale_peers() == ()
    for incarnation in ("", "another"):
        moved = {**members(), "n1": Member("127.0.0.1:1", incarnation)}
        now = Configuration(moved, index=ADDED_AT + 1 + bool(incarnation))
        node.update(now, now)
        assert node.stale_peers() == ("n1",)
        node.on_announcement("n1", n1_announcement("third", index=99))
        assert node.stale_peers() == (), "this node may be the one that is behind"
        node.on_announcement("n1", n1_announcement("n1", index=3))
    re_added = Configuration(members(n1=""), index=99)
    node.update(re_added, re_added)
    assert node.stale_peers() == (), "it was added again at the same address"


def test_peers_newer_configuration_overrides_a_lagging_log(n3):
    node = n3(index=3)
    now = tuple((peer, "another" if peer == "n3" else peer, address) for peer, address in ADDRESSES.items())
    node.on_announcement(
        "n1", Announcement("n1", "n1", "c", "cluster.local", tuple(ADDRESSES), now, ADDRESSES["n1"], "", "", index=9)
    )
    assert node.replaced
    behind = Configuration(members(), index=4)
    node.update(behind, behind)
    assert node.replaced


def test_fencing_needs_a_cluster_that_supersedes_this_one(n3):
    node = n3()
    node.on_announcement("n1", msgspec.structs.replace(n1_announcement("n1", cluster="d"), supersedes=("unrelated",)))
    assert not node.removed
    node.on_announcement("n1", msgspec.structs.replace(n1_announcement("n1", cluster="d"), supersedes=("c", "later")))
    assert node.removed
    node.on_announcement("n2", msgspec.structs.replace(n1_announcement("n2", index=99), node="n2"))
    assert node.removed
    assert not node.accepts("n2")


def test_recovered_copy_of_a_connected_member_is_refused(n3):
    node = n3()
    node.on_announcement("n1", n1_announcement("n1"))
    assert node.duplicate_reason(msgspec.structs.replace(n1_announcement("n1", cluster="d"), supersedes=("c",)))


def test_node_of_another_cluster_does_not_overwrite_member_data(n3):
    node = n3()
    node.on_announcement(
        "n1",
        msgspec.structs.replace(n1_announcement("old", cluster="d", index=99), http="http://old", raft="127.0.0.1:1"),
    )
    assert (node.http_address("n1"), node.peer_versions, node.stale_peers()) == ("", {}, ("n1",))
