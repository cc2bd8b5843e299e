"""Pending proposals: deadlines and memory use."""

import tracemalloc

import pytest

from discovery.base.errors import NotApplied, OutcomeUnknown
from discovery.cluster.raft.core.proposals import Proposals
from discovery.cluster.raft.protocol.types import RaftSettings

DAY_S = 86_400.0


def apply_commands(proposals: Proposals, count: int, *, within_s: float, size: int = 1) -> None:
    """Submit, send and apply ``count`` commands, one after the other."""
    for number in range(count):
        proposals.submit(number, bytes(size), number * 0.01 + within_s, None)
        ((wire_id, _),) = proposals.take(1, 1 << 20)
        proposals.on_applied(wire_id, "done")
        proposals.resolved.clear()


@pytest.mark.parametrize(("within_s", "count", "size"), [(10.0, 100, 100_000), (DAY_S, 20_000, 1)])
def test_resolved_proposals_are_released_before_their_deadline(within_s, count, size):
    """Commands may be large or many, and an eviction's deadline is a day away. Only pending ones may use memory."""
    proposals = Proposals(b"12345678", RaftSettings())
    tracemalloc.start()
    apply_commands(proposals, count, within_s=within_s, size=size)
    retained, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert len(proposals) == 0
    assert retained < 200_000
    assert proposals.next_deadline() == float("inf")


def test_pending_proposals_expire_at_their_deadline():
    proposals = Proposals(b"12345678", RaftSettings())
    proposals.submit("late", b"x", 11.0, None)
    proposals.submit("early", b"x", 10.0, None)
    proposals.submit("applied", b"x", 10.0, None)
    (*_, (wire_id, _)) = proposals.take(1, 1 << 20)
    proposals.on_applied(wire_id, "done")
    assert proposals.resolved == [("applied", "done")]
    assert 10.0 <= proposals.next_deadline() <= 10.1
    proposals.expire(10.1)
    assert [token for token, _ in proposals.resolved] == ["applied", "early"]
    assert isinstance(proposals.resolved[-1][1], OutcomeUnknown)
    assert 11.0 <= proposals.next_deadline() <= 11.1
    proposals.expire(11.1)
    assert proposals.resolved[-1][0] == "late"
    assert proposals.next_deadline() == float("inf")


def test_expired_unsent_proposals_are_released():
    """Without a quorum no command is sent, but clients keep submitting them."""
    proposals = Proposals(b"12345678", RaftSettings())
    tracemalloc.start()
    for number in range(100):
        proposals.submit(number, bytes(100_000), float(number), None)
        proposals.expire(number + 0.1)
        proposals.resolved.clear()
    retained, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert retained < 200_000
    assert not proposals.has_queued


def test_proposal_is_not_sent_after_its_time_for_sending():
    proposals = Proposals(b"12345678", RaftSettings())
    proposals.submit("sent", b"a", 10.0, None, 3.0)
    assert len(proposals.take(1, 1 << 20, 2.0)) == len(proposals.resend(1, 2.5)) == 1
    assert (proposals.resend(1, 4.0), proposals.resolved) == ([], []), "its first copy may still be applied"
    proposals.on_term_applied(2)
    proposals.submit("unbounded", b"b", 10.0, None)
    assert [command for _, command in proposals.take(2, 1 << 20, 4.0)] == [b"b"]
    assert [(token, type(result)) for token, result in proposals.resolved] == [("sent", NotApplied)]
