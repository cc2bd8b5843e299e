"""The refused registrations that the nodes remember."""

import random
from types import SimpleNamespace

import pytest

from discovery.base import limits
from discovery.cluster.registry.refusal_board import KIND, Refusal, RefusalBoard


class Nodes:
    """Three boards with one clock and one revision."""

    def __init__(self) -> None:
        self.now = 0.0
        self.revision = 1
        self.handlers = {}
        self.boards = [RefusalBoard(self._raft(node), lambda: self.revision, lambda: self.now) for node in "abc"]

    def _raft(self, node):
        async def request(peer, kind, payload, timeout_s):
            return self.handlers[peer, kind](node, payload)

        members = [SimpleNamespace(id=id, alive=True) for id in "abc"]
        return SimpleNamespace(
            status=lambda: SimpleNamespace(node=node, members=members),
            on_request=lambda kind, handler: self.handlers.update({(node, kind): handler}),
            request=request,
        )


def refusal(id="one", client="10.0.0.1", service="web"):
    return Refusal("default", service, id, client, "a", 400, "port", "port is wrong")


@pytest.mark.parametrize("seed", range(10))
async def test_every_node_lists_the_refusals_that_no_success_has_followed(seed):
    rng = random.Random(seed)
    nodes = Nodes()
    standing = set()
    for _ in range(40):
        nodes.now += 1
        nodes.revision += rng.randrange(2)
        id, client = rng.choice(["one", "two"]), rng.choice(["10.0.0.1", "10.0.0.2"])
        board = rng.choice(nodes.boards)
        if rng.random() < 0.6:
            id = rng.choice([id, ""])
            board.refused(refusal(id, client))
            standing.add((id, client))
        else:
            board.accepted("default", "web", id, client)
            standing = {each for each in standing if each[0] != id and each != ("", client)}
        board.refused(refusal(service="other"))
        listed = await rng.choice(nodes.boards).gather("default", "web")
        assert sorted((each.id, each.client) for each in listed) == sorted(standing)


async def test_old_refusal_is_not_listed():
    nodes = Nodes()
    nodes.boards[0].refused(refusal())
    nodes.now += limits.REFUSAL_AGE_S_MAX
    assert await nodes.boards[1].gather("default", "web") == []


def test_oldest_entries_make_room(monkeypatch):
    monkeypatch.setattr(limits, "REFUSALS_MAX", 2)
    monkeypatch.setattr(limits, "REFUSAL_SUCCESSES_MAX", 1)
    board = Nodes().boards[0]
    for id in "abac":
        board.refused(refusal(id))
    for id in "xy":
        board.accepted("default", "web", id, "10.0.0.1")
    assert [each.id for each in board.local("default", "web")] == ["a", "c", "y"]


async def test_node_with_an_unknown_response_is_skipped():
    nodes = Nodes()
    nodes.handlers["b", KIND] = lambda *_: b""
    nodes.boards[2].refused(refusal())
    assert len(await nodes.boards[0].gather("default", "web")) == 1
