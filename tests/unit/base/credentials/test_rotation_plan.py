"""The steps of a rotation, on model nodes that lose orders, change their leader, join and leave."""

import itertools
import random

import pytest
from msgspec.structs import replace

from discovery.base.credentials.rotation_plan import CredentialState, Rotation, being_replaced, decide
from harness.scale import scaled


class Node:
    def __init__(self, name, current="old"):
        self.name, self.current, self.rotation = name, current, None
        self.accepted, self.known = {current}, {current}

    def report(self):
        return CredentialState(self.name, self.current, self.rotation, ",".join(sorted(self.accepted)))

    def obey(self, step, nodes, new):
        if step.action == "finish":
            self.rotation = None
            return
        phase = "accept" if step.action == "begin" else step.action
        self.rotation = replace(step.rotation, phase=phase, new=step.rotation.new or new)
        if step.action == "accept":
            source = nodes[step.source]
            assert source.rotation.new == self.rotation.new
            source.rotation = replace(source.rotation, holders=source.rotation.holders | {self.name})
        if phase == "accept":
            self.known.add(self.rotation.new)
            self.accepted.add(self.rotation.new)
        elif phase == "use":
            self.current = self.rotation.new
        else:
            self.accepted = {self.current}


def reports(nodes):
    return {name: node.report() for name, node in nodes.items()}


@pytest.mark.parametrize("seed", range(scaled(4, 40)))
def test_interrupted_rotation_keeps_all_nodes_connected_and_ends(seed):
    rng = random.Random(seed)
    for _ in range(100):
        play(rng, changes_members=rng.random() < 0.5)


def play(rng, changes_members):
    nodes = {name: Node(name) for name in "abcde"[: rng.randint(1, 5)]}
    removed, created, target, edge = [], [], "old", "old"
    for turn in range(1000):
        leader, is_running = rng.choice(list(nodes)), any(node.rotation for node in nodes.values())
        if is_running and rng.random() < 0.3:  # the command was killed and repeated
            target = being_replaced(leader, reports(nodes))
        step = decide(target, leader, reports(nodes), {"edge": edge})
        if step.action == "done":
            break
        for name in step.nodes:
            if rng.random() < 0.6:  # otherwise the node or the leader was killed first
                created += [f"new{turn}"] * (step.action == "begin")
                nodes[name].obey(step, nodes, f"new{turn}")
            for one, other in itertools.product(nodes.values(), repeat=2):
                assert one.current in other.accepted
                assert one.current in edge.split(",")
        if rng.random() < 0.3:
            edge = nodes[leader].report().bundle
        if changes_members and rng.random() < 0.1:
            change_members(rng, nodes, removed, f"node{turn}")
    assert step.action == "done"
    assert all(node.rotation is None and node.accepted == {created[-1]} for node in nodes.values())
    assert edge == created[-1]
    assert not any(created[-1] in node.known for node in removed)
    assert changes_members or len(created) == 1


def change_members(rng, nodes, removed, name):
    if all(node.current == "old" for node in nodes.values()) and rng.random() < 0.5:
        nodes[name] = Node(name)
    elif len(nodes) > 1:
        node = nodes.pop(rng.choice(list(nodes)))
        has_ended = all(other.rotation is None and other.current == node.current != "old" for other in nodes.values())
        removed += [] if has_ended else [node]


def test_rotation_names_the_hosts_that_lack_the_bundle():
    state = Rotation(1, "old", "new", frozenset({"a"}))
    step = decide("old", "a", {"a": CredentialState("a", "old", state, "both")}, {"w1": "both", "w2": "old"})
    assert (step.nodes, [item.host for item in step.waiting]) == ((), ["w2"])
