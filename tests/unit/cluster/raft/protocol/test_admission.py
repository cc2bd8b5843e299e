"""The admission of empty nodes, under random losses, removals and requests."""

import contextlib
import random

import pytest

from discovery.base.errors import Conflict, NotFound
from discovery.cluster.raft.protocol.admission import admit
from discovery.cluster.raft.protocol.configuration import (
    FORMER_MAX,
    Add,
    Admit,
    Member,
    decode_entry,
    describe_change,
    encode_entry,
    initial_configuration,
    is_single_change,
)

NODES = "abcde"
THREE = initial_configuration({node: Member(f"{node}:1", f"{node}-first") for node in "abc"})


def request(node):
    return Admit(node, f"{node}:1", "")


def learners(configuration):
    return configuration.members.keys() - configuration.voters()


@pytest.mark.parametrize("seed", range(30))
def test_every_empty_node_is_admitted_in_turn_unless_it_is_silent_or_was_removed(seed):
    rng = random.Random(seed)
    configuration, removed = THREE, set()
    disks = {node: f"{node}-first" for node in NODES}

    def ask(node, is_connected=True):
        after = configuration
        with contextlib.suppress(Conflict):
            after = admit(configuration, request(node), disks[node] if is_connected else "")
        assert is_single_change(configuration, after)
        assert after.members.keys() >= configuration.members.keys()
        assert len(learners(after)) <= max(1, len(learners(configuration)))
        assert not removed & after.members.keys()
        assert is_connected or after.voters() == configuration.voters()
        return decode_entry(encode_entry(after), 1)  # the next leader knows only the log

    def catch_up(node):
        if node in learners(configuration) and configuration.members[node].incarnation in ("", disks[node]):
            return configuration.bind_incarnation(node, disks[node]).promote(node)
        return configuration

    for step in range(300):
        node = rng.choice(NODES[1:])  # "a" leads
        [event] = rng.choices(("lose", "ask", "catch up", "remove", "add"), (10, 20, 30, 1, 1))
        if event == "lose":
            disks[node] = f"{node}-{step}"
        elif event == "ask":
            configuration = ask(node, is_connected=rng.random() < 0.7)
        elif event == "catch up":
            configuration = catch_up(node)
        elif event == "remove":
            with contextlib.suppress(NotFound):
                configuration = configuration.remove_member(node)
                removed.add(node)
        elif node in removed:
            configuration = configuration.add_learner(Add(node, f"{node}:1", ""), "")
            removed.remove(node)

    for node in NODES * 2:
        configuration = ask(node)
        configuration = catch_up(node)
    for node in set(NODES) - removed:
        assert configuration.member_role(node, disks[node]) == "voter"


def test_removal_is_remembered_through_many_replacements():
    configuration = THREE.remove_member("c")
    for number in range(2 * FORMER_MAX):
        configuration = admit(configuration, request("b"), f"b-{number}").promote("b")
    assert len(configuration.former) == FORMER_MAX
    with pytest.raises(Conflict, match="discovery members add c --raft c:1"):
        admit(configuration, request("c"), "c-new")


def test_learner_that_was_removed_before_it_connected_stays_out():
    configuration = admit(THREE, request("d"), "").remove_member("d")
    with pytest.raises(Conflict, match="an operator has removed d"):
        admit(configuration, request("d"), "")


def test_audit_record_names_the_lost_directory():
    note = describe_change(THREE, admit(THREE, request("b"), "b-new"))
    assert "lost data directory" in note.detail
