"""The rules for admitting hosts."""

import pytest

from discovery.api.join import admission
from discovery.base import limits, model
from discovery.base.access import host_tokens
from discovery.base.errors import Conflict
from discovery.base.model import Token
from discovery.cluster.raft.protocol.status import MemberStatus


def member(number: int, role: str = "follower", alive: bool = True) -> MemberStatus:
    return MemberStatus(f"n{number}", f"10.0.0.{number}:8300", "", role, alive, None, None)


@pytest.mark.parametrize(
    ("members", "id", "raft", "text"),
    [
        ([member(1, alive=False)], "n1", "10.0.0.9:8300", "already a member"),
        ([member(1), member(2, "learner")], "n2", "10.0.0.9:8300", "already a member"),
        ([member(1)], "localhost", "10.0.0.2:8300", "every node's certificate"),
        ([member(1)], "new", "10.0.0.1:8300", "the Raft address of n1"),
        ([member(1)], "new", "127.0.0.1:8300", "could not reach each other"),
        ([member(n) for n in range(limits.PEERS_MAX)], "new", "10.0.1.1:8300", "the maximum"),
        ([member(n, "learner", alive=False) for n in (1, 2)], "new", "10.0.1.1:8300", "cannot be reached"),
    ],
)
@pytest.mark.parametrize("running", [False, True])
def test_node_is_refused(members: list[MemberStatus], id: str, raft: str, text: str, running: bool) -> None:
    with pytest.raises(Conflict, match=text):
        admission.check_node(id, raft, members, may_be_member=running)


def test_token_names_of_long_ids_are_distinct_labels() -> None:
    names = {host_tokens.of_edge("a" * length) for length in range(1, 64)}
    assert len(names) == 63
    assert all(map(model.is_label, names))


def test_join_does_not_replace_another_token_or_fill_the_table() -> None:
    with pytest.raises(Conflict, match="not created by a join"):
        admission.check_token("joined-edge-a", [Token("joined-edge-a", b"", ("operate",))], 0)
    tokens = [Token(f"t{n}", b"", ("read",)) for n in range(limits.TOKENS_MAX - admission.RESERVED_TOKENS)]
    with pytest.raises(Conflict, match="revoke those"):
        admission.check_token("joined-edge-a", tokens, 0)
