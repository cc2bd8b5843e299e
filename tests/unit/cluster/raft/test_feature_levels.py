"""Feature levels: the level rises only when all members support it, and versions that are too old are rejected."""

import msgspec
import pytest

from discovery.base import feature_levels
from discovery.base.errors import ConfigError, Conflict, NotApplied
from discovery.base.feature_levels import BASE, FLOOR, LEVEL, UnsupportedFeatureLevel
from discovery.cluster.raft.membership import Membership
from discovery.cluster.raft.protocol.bootstrap import Announcement, bootstrap_cluster, classify_peer, join_cluster
from discovery.cluster.raft.protocol.configuration import (
    Add,
    Configuration,
    ConfigurationHistory,
    Member,
    encode_entry,
    initial_configuration,
)
from discovery.cluster.raft.protocol.identity import Identity
from discovery.cluster.raft.storage.data_dir import FORMAT, DataDirectory
from harness.fakes.raft_network import SMALL, FakeNetwork

D = Add("d", "10.0.0.4:8300", "http://d")


def levels_of(net: FakeNetwork) -> set[int]:
    return {node.engine.members()[1].level for node in net.nodes.values() if node.name not in net.stopped}


def led_by_a(levels: dict[str, int], count: int = 3) -> FakeNetwork:
    net = FakeNetwork(count, voters=3, levels=levels, level=BASE)
    net.elect("a")
    net.run(0.3)
    assert net.leaders() == ["a"]
    return net


def upgrade(net: FakeNetwork, name: str) -> None:
    """Restart the node with the latest version on the same data directory."""
    net.levels[name] = LEVEL
    net[name].restart()
    net.join(name)
    net.run(3.0)


def test_level_rises_when_all_members_support_it():
    assert levels_of(led_by_a({})) == {LEVEL}


def test_level_is_held_at_the_floor_by_a_member_of_the_previous_release():
    net = led_by_a({"c": FLOOR})
    assert levels_of(net) == {FLOOR}
    upgrade(net, "c")
    assert levels_of(net) == {LEVEL}


def test_level_rises_after_the_last_node_of_a_rolling_upgrade():
    net = led_by_a({"a": FLOOR, "b": FLOOR, "c": FLOOR})
    for name in ("c", "b"):
        upgrade(net, name)
        net.propose(name, name.encode())
        net.run(1.0)
        assert levels_of(net) == {FLOOR}
    upgrade(net, "a")
    assert levels_of(net) == {LEVEL}
    assert [node.machine.applied for node in net.nodes.values()] == [[b"c", b"b"]] * 3


def without_c() -> FakeNetwork:
    """Return a cluster below the floor, without a leader, in which only ``a`` and ``b`` know of each other."""
    net = FakeNetwork(3, voters=3, level=BASE)
    for node in net.nodes.values():
        node.restart()  # forgets the peers' announced levels
    net.join("a", "b")
    return net


def test_absent_member_holds_the_level_at_the_floor_and_no_lower():
    net = without_c()
    net.elect("a")
    net.run(1.0)
    assert net["a"].engine.members()[1].level == FLOOR
    net.join("c")
    net.run(1.0)
    assert levels_of(net) == {LEVEL}


def test_refused_member_does_not_hold_the_level_below_the_floor():
    net = without_c()
    net["a"].engine.level_announced("c", FLOOR - 1)
    net.elect("a")
    net.run(1.0)
    assert net["a"].engine.members()[1].level == FLOOR


def test_command_that_awaits_the_first_leader_is_applied_at_the_floor():
    net = without_c()
    net.propose("a", b"early")
    net.elect("a")
    net.run(1.0)
    assert net["b"].machine.applied == [b"early"]
    assert [meta.level for meta in net["b"].machine.metas] == [FLOOR]


def test_node_writes_no_snapshot_below_the_floor():
    """The older release could not read it, and must be able to take the directory back."""
    net = FakeNetwork(3, voters=3, level=BASE, settings=msgspec.structs.replace(SMALL, snapshot_bytes=1))
    for node in net.nodes.values():
        node.engine._changes.tick = lambda: None  # like a leader of the older release
    net.elect("a")
    net.run(1.0)
    assert net["b"].status.applied > 1
    assert net["b"].snapshots.latest() is None
    del net["a"].engine._changes.tick
    net.run(1.0)
    assert net["b"].snapshots.latest() is not None


def test_level_is_not_held_back_by_a_down_member_that_announced_earlier():
    net = led_by_a({"b": FLOOR})
    net.isolate("c")
    net.stopped.add("c")
    upgrade(net, "b")
    assert levels_of(net) == {LEVEL}


def test_membership_change_during_a_level_raise_can_be_retried():
    net = FakeNetwork(4, voters=3, level=BASE)
    net.elect("a")
    net["a"].results.clear()
    if net["a"].engine.members()[0].level == BASE:
        assert isinstance(net.change("a", D), NotApplied)
    net.run(0.3)
    net.change("a", D)
    net.run(0.3)
    assert "d" in net["a"].engine.members()[0].voters()


@pytest.mark.parametrize(
    ("level", "reason"),
    [(FLOOR, f"d supports feature level {FLOOR}, but the cluster is at {LEVEL}"), (FLOOR - 1, feature_levels.REMEDY)],
    ids=["previous release", "older release"],
)
def test_adding_a_node_below_the_cluster_level_is_rejected(level, reason):
    net = led_by_a({"d": level}, 4)
    result = net.change("a", D)
    assert isinstance(result, Conflict)
    assert reason in result.detail


def test_command_is_applied_with_the_level_at_its_log_index():
    net = led_by_a({"c": FLOOR})
    net.propose("a", b"before")
    net.run(0.3)
    upgrade(net, "c")
    net.propose("a", b"after")
    net.run(0.3)
    for node in net.nodes.values():
        applied_levels = dict(zip(node.machine.applied, [meta.level for meta in node.machine.metas], strict=True))
        assert applied_levels == {b"before": FLOOR, b"after": LEVEL}


def test_old_version_does_not_start_on_a_newer_log():
    net = led_by_a({})
    net.levels["b"] = FLOOR
    with pytest.raises(
        UnsupportedFeatureLevel, match=rf"feature level {LEVEL}, but this version supports only up to {FLOOR}.*Install"
    ):
        net["b"].restart()


def test_configuration_above_the_supported_level_is_rejected():
    history = ConfigurationHistory(initial_configuration({"a": Member("", "1")}, BASE), BASE)
    with pytest.raises(UnsupportedFeatureLevel):
        history.on_append(encode_entry(Configuration({"a": Member("", "1")}, level=LEVEL)), 7)
    with pytest.raises(UnsupportedFeatureLevel):
        history.rebuild(Configuration({"a": Member("", "1")}, level=LEVEL), [], 7)


def identity(level: int, node: str = "n1", cluster: str = "c") -> Identity:
    members = {name: Member(f"10.0.0.1:{number}", name) for number, name in enumerate(("n1", "n2"), 1)}
    return Identity(FORMAT, node, "cluster.local", node, cluster, members if cluster else {}, level=level)


def announcement(level: int, cluster_level: int, cluster: str = "c") -> Announcement:
    members = (("n1", "n1", "10.0.0.1:1"), ("n2", "n2", "10.0.0.1:2"))
    return Announcement(
        "n2", "n2", cluster, "cluster.local", ("n1", "n2"), members, "10.0.0.1:2", "", "0", 0, (), level, cluster_level
    )


@pytest.mark.parametrize(
    ("cluster_level", "peer_level", "expected"),
    [(BASE, FLOOR, "member"), (FLOOR, FLOOR, "member"), (LEVEL, FLOOR, "stranger"), (LEVEL, LEVEL, "member")],
)
def test_peer_below_the_cluster_level_is_rejected(cluster_level, peer_level, expected):
    kind, reason = classify_peer(identity(cluster_level), announcement(peer_level, BASE))
    assert kind == expected
    assert not reason or "install the version that the other members run" in reason


@pytest.mark.parametrize("cluster", ["", "c"], ids=["empty", "member"])
def test_peer_below_the_floor_is_refused_with_the_remedy(cluster):
    kind, reason = classify_peer(identity(FLOOR - 1, cluster=cluster), announcement(FLOOR - 1, FLOOR - 1))
    assert kind == "stranger"
    assert reason == feature_levels.refusal("n2 (version 0)")


@pytest.mark.parametrize(("level", "is_possible"), [(FLOOR - 1, False), (FLOOR, True)])
def test_empty_node_forms_a_cluster_only_with_peers_from_the_floor_on(level, is_possible):
    empty = identity(BASE, cluster="")
    configured = {"n1": "10.0.0.1:1", "n2": "10.0.0.1:2"}
    founded = bootstrap_cluster(empty, configured, {"n2": announcement(level, BASE, cluster="")})
    joined = join_cluster(empty, announcement(level, BASE))
    assert (founded is not None) == is_possible
    assert (joined is not None) == is_possible


def test_joining_node_adopts_the_cluster_level():
    joined = join_cluster(identity(BASE, cluster=""), announcement(LEVEL, LEVEL))
    assert joined is not None
    assert joined.level == LEVEL


def test_announcement_without_level_fields_means_the_base_level():
    fields = msgspec.msgpack.decode(msgspec.msgpack.encode(announcement(LEVEL, LEVEL)))[:9]
    decoded = msgspec.msgpack.decode(msgspec.msgpack.encode(fields), type=Announcement)
    assert (decoded.level, decoded.cluster_level) == (BASE, BASE)


def test_data_directory_rejects_old_versions_only_after_the_level_rises(tmp_path):
    for level, format in ((BASE, 1), (LEVEL, 4)):
        directory = DataDirectory(tmp_path)
        directory.store(identity(level))
        assert msgspec.json.decode((tmp_path / "identity.json").read_bytes())["format"] == format
        assert directory.identity("n1", "cluster.local") == identity(level)
        configured = {"n1": "10.0.0.1:1", "n2": "10.0.0.1:2"}
        if level > BASE:
            with pytest.raises(
                ConfigError, match=rf"data_dir .*feature level {LEVEL}, but this version supports only up to 1"
            ):
                Membership(directory, identity(level), configured, http="", version="0", level=BASE)
        directory.close()


def test_restart_replays_entries_before_the_raise_at_the_base_level(tmp_path):
    """Otherwise a restarted node would apply old entries differently from the other nodes."""
    directory = DataDirectory(tmp_path)
    configured = {"n1": "10.0.0.1:1", "n2": "10.0.0.1:2"}
    seed = Membership(directory, identity(LEVEL), configured, http="", version="0", level=LEVEL).active
    directory.close()
    history = ConfigurationHistory(seed, LEVEL)
    history.on_append(encode_entry(Configuration(seed.members, level=LEVEL)), 7)
    assert [history.at(index).level for index in (1, 6, 7)] == [BASE, BASE, LEVEL]


def test_node_does_not_join_a_cluster_above_its_level(tmp_path):
    directory = DataDirectory(tmp_path)
    for cluster in ("", "c"):
        configured = {"n1": "10.0.0.1:1", "n2": "10.0.0.1:2"}
        members = Membership(directory, identity(BASE, cluster=cluster), configured, http="", version="0", level=BASE)
        members.check_levels()
        members.on_announcement("n2", announcement(LEVEL, LEVEL, "another"))
        if cluster:
            members.check_levels()  # another cluster's level is irrelevant
        members.on_announcement("n2", announcement(LEVEL, LEVEL))
        with pytest.raises(UnsupportedFeatureLevel, match=f"n2 is a member of a cluster at feature level {LEVEL}"):
            members.check_levels()
    directory.close()


@pytest.mark.parametrize(
    ("version", "expected"), [("0.1.0", True), ("0.9.0", True), ("0.11.3", True), ("0.12.0", False), ("1.0.0", False)]
)
def test_versions_are_compared_with_the_floor_by_number(version, expected):
    assert feature_levels.is_below_floor(version) == expected
