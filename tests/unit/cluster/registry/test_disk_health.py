"""Disk errors are reported to peers, appended to quorum errors, and expire."""

import asyncio

import pytest

from discovery.base import limits
from discovery.base.errors import NotApplied, OutcomeUnknown, Overloaded
from discovery.cluster.raft.protocol.types import DiskStatus, MemberStatus, RaftStatus
from discovery.cluster.registry.disk_health import DiskHealth

NOW = 1000.0


class Peers:
    """Three nodes without a network. A request succeeds immediately, or fails if the peer is ``unreachable``."""

    def __init__(self):
        self.now = NOW
        self.full = dict.fromkeys(("n1", "n2", "n3"), "")
        self.handlers = {}
        self.unreachable = set()
        self.nodes = {node: DiskHealth(FakeRaft(self, node), lambda: self.now) for node in self.full}

    def problems(self, node):
        status = self.nodes[node].annotate_status(FakeRaft(self, node).status())
        return {member.id: member.problem for member in status.members if member.problem}


class FakeRaft:
    """A fake Raft for one of the nodes."""

    def __init__(self, peers, node):
        self.peers, self.node = peers, node

    def on_request(self, kind, handler):
        self.peers.handlers[self.node, kind] = handler

    def request(self, peer, kind, payload, timeout_s):
        future = asyncio.get_running_loop().create_future()
        if peer in self.peers.unreachable:
            future.set_exception(OutcomeUnknown("no answer"))
        else:
            future.set_result(self.peers.handlers[peer, kind](self.node, payload))
        return future

    def status(self):
        members = tuple(MemberStatus(node, "", "", "follower", True, 0, 0) for node in self.peers.full)
        disk = DiskStatus(self.peers.full[self.node])
        return RaftStatus(self.node, "follower", 1, "n1", False, 1, 1, 1, members, 0.0, disk)


@pytest.fixture
def peers():
    return Peers()


async def test_disk_error_is_reported_to_peers_until_cleared(peers):
    peers.nodes["n2"].broadcast()
    assert [peers.problems(node) for node in peers.full] == [{}, {}, {}]
    peers.full["n2"] = "the disk is full"
    peers.nodes["n2"].broadcast()
    assert [peers.problems(node) for node in peers.full] == [{"n2": "the disk is full"}] * 3
    peers.full["n2"] = ""
    peers.nodes["n2"].broadcast()
    assert [peers.problems(node) for node in peers.full] == [{}, {}, {}]


async def test_report_expires_unless_repeated(peers):
    peers.full["n2"] = "the disk is full"
    peers.nodes["n2"].broadcast()
    peers.now += limits.TROUBLE_S_MAX - 0.1
    assert peers.problems("n1") == {"n2": "the disk is full"}
    peers.now += 0.2
    assert peers.problems("n1") == {}


async def test_unreachable_peer_does_not_block_other_reports(peers):
    peers.full["n2"], peers.unreachable = "the disk is full", {"n1"}
    peers.nodes["n2"].broadcast()
    assert (peers.problems("n1"), peers.problems("n3")) == ({}, {"n2": "the disk is full"})


async def test_reports_from_non_members_are_ignored_and_long_ones_truncated(peers):
    report = peers.handlers["n1", "trouble"]
    report("n9", b"the disk is full")
    assert peers.problems("n1") == {}
    report("n2", b"x" * 5000 + b"\xff")
    assert peers.problems("n1") == {"n2": "x" * limits.TROUBLE_CHARS_MAX}


@pytest.mark.parametrize("error", [NotApplied, OutcomeUnknown])
async def test_quorum_error_names_nodes_with_disk_errors(peers, error):
    peers.full |= {"n2": "disk 2 is full", "n3": "disk 3 is full"}
    for node in ("n2", "n3"):
        peers.nodes[node].broadcast()
    peers.nodes["n1"].annotate_error(failure := error("no leader in time"))
    expected = "no leader in time (nodes with disk errors: n2: disk 2 is full; n3: disk 3 is full)"
    assert failure.detail == str(failure) == expected


async def test_unrelated_and_own_errors_are_not_annotated(peers):
    peers.full["n2"] = "disk full"
    peers.nodes["n2"].broadcast()
    peers.nodes["n1"].annotate_error(failure := Overloaded("too many"))
    assert failure.detail == "too many"
    peers.nodes["n2"].annotate_error(own := NotApplied("disk full"))
    assert own.detail == "disk full", "the error must not be repeated"
