"""An edge's copy has the secrets of its own checks and no others, whatever its node sends or refuses."""

import contextlib
import random
from collections.abc import Sequence

import msgspec
import pytest

from discovery.base.command import Deregister, Meta, Put, Register, StartHistory, encode
from discovery.base.config.schema import Config
from discovery.base.feature_levels import LEVEL
from discovery.base.model import Check, Checks, Instance
from discovery.base.reserved_keys import catalog_records
from discovery.base.reserved_keys.catalog_records import CheckRecord
from discovery.cluster.catalog.checks import custody
from discovery.cluster.catalog.checks.custody import Version
from discovery.cluster.feed import edge_frames, frames
from discovery.cluster.feed.server import FeedHub
from discovery.cluster.store import Store
from discovery.cluster.store.replica import change_sets
from discovery.daemon.edge.own_secrets import Refused
from discovery.daemon.edge.replica import Replica
from discovery.daemon.edge.state_file import STATE_FILE, StateFile

HIDING = custody.keeping(custody.nobody)


class Node:
    """A node, and the edge e1 that follows it. Each secret starts with the name of its agent."""

    def __init__(self, *, hides: bool = True) -> None:
        self.store = Store()
        self.convert = HIDING if hides else None
        self.failure: OSError | None = None
        self.requests = 0
        self.write(StartHistory("h1"))
        self.edge = Replica("e1", FeedHub())
        self.edge.secrets.ask = self.answer

    def write(self, command) -> None:
        self.store.apply(encode(command), Meta(self.store.revision + 1, 1, 0, LEVEL))

    def register(self, id: str, agent: str, number: int = 0) -> None:
        secret = f"{agent}-secret-{number}"
        check = Check("http", 80, path=f"/?{secret}", headers=(("X-Key", secret),), body=secret)
        spec = Instance("default", "web", id, ("10.0.0.1",), checks=Checks(agent, (check,)))
        self.write(Register(spec, status_given=False, ttl_ms=None, ttl_given=True, join=0, holder=0, new_lease=0))

    def register_consul(self, id: str, agent: str, number: int = 0) -> None:
        secret = f"{agent}-secret-{number}"
        definition = {"http": f"http://10.0.0.1/?{secret}", "header": {"X-Key": [secret]}, "body": secret}
        check = CheckRecord("x", id, "", "x", id, kind="http", definition=definition, agent=agent)
        self.write(Put(catalog_records.key_of(check), catalog_records.encode(check)))

    async def answer(self, history: str, versions: Sequence[Version]) -> list[str | None]:
        self.requests += 1
        if self.failure is not None:
            raise self.failure
        return [custody.definition_of(custody.find(self.store, version)).decode() for version in versions]

    async def send_state(self) -> None:
        store = edge_frames.unpack(edge_frames.pack(self.store.snapshot(), self.convert))
        self.edge.install(await self.edge.secrets.complete_state(store, self.edge.store))

    async def send_changes(self) -> None:
        due = self.store.changes_since(self.edge.store.revision)
        frame = edge_frames.decode(edge_frames.change_sets_frame(self.store, due, self.convert)[frames.LENGTH_BYTES :])
        completed = await self.edge.secrets.complete_changes(list(change_sets(frame.rows)), self.edge.store)
        self.edge.store.follow(completed, frame.side_data)


def content(store: Store) -> bytes:
    return b"".join(store.snapshot().chunks())


def own(store: Store) -> dict:
    return {place: holder for place, holder in custody.holders(store) if custody.agent_of(place[2], holder) == "e1"}


@pytest.mark.parametrize("hides", [True, False], ids=["this release", "previous release"])
@pytest.mark.parametrize("seed", range(5))
async def test_copy_has_exactly_the_secrets_of_its_own_checks(seed: int, hides: bool) -> None:
    rng, node = random.Random(seed), Node(hides=hides)
    await node.send_state()
    for number in range(40):
        id = rng.choice("abc")
        if rng.random() < 0.2:
            node.write(Deregister("default", "web", id))
        else:
            rng.choice([node.register, node.register_consul])(id, rng.choice(["e1", "e2", "n1"]), number)
        if rng.random() < 0.5:
            await rng.choice([node.send_changes, node.send_changes, node.send_state])()
            assert own(node.edge.store) == own(node.store)
            assert b"e2-secret" not in content(node.edge.store)
            assert b"n1-secret" not in content(node.edge.store)
            assert not node.edge.secrets.are_lacking


async def test_edge_that_catches_up_gets_the_secrets_of_an_instance_that_is_gone() -> None:
    """Its host record copies that version, and restores the instance from it."""
    node = Node()
    await node.send_state()
    node.register("a", "e1")
    node.write(Deregister("default", "web", "a"))
    await node.send_changes()
    assert b"e1-secret" in content(node.edge.store)


async def test_edge_asks_only_for_its_own_checks_and_not_for_those_that_it_has() -> None:
    node = Node()
    node.register("a", "e1")
    await node.send_state()
    node.register("b", "e2")
    await node.send_changes()
    await node.send_state()
    assert node.requests == 1


async def test_change_waits_while_the_node_does_not_answer() -> None:
    node = Node()
    await node.send_state()
    node.register("a", "e1")
    node.failure = OSError("timed out")
    with pytest.raises(OSError, match="timed out"):
        await node.send_changes()
    assert node.edge.store.instance("default", "web", "a") is None


@pytest.mark.parametrize("register", [Node.register, Node.register_consul])
@pytest.mark.parametrize("send", [Node.send_state, Node.send_changes])
async def test_refusal_does_not_hold_up_the_copy_and_is_reported_until_it_ends(register, send) -> None:
    node = Node()
    await node.send_state()
    register(node, "a", "e1")
    node.failure = Refused("status 404")
    await send(node)
    assert node.edge.store.revision == node.store.revision
    assert [condition.name for condition in node.edge.secrets.conditions()] == ["check_secrets"]
    assert not await node.edge.secrets.have_become_available("h1")

    node.failure = None
    assert await node.edge.secrets.have_become_available("h1")
    await node.send_state()
    assert own(node.edge.store) == own(node.store)
    assert list(node.edge.secrets.conditions()) == []


async def test_state_of_the_previous_release_loses_the_secrets_of_others_without_a_node(tmp_path) -> None:
    node = Node()
    for agent in ("e1", "e2"):
        node.register(agent, agent)
        node.register_consul(agent, agent)
    node.register("gone", "e2")
    node.write(Deregister("default", "web", "gone"))
    (tmp_path / STATE_FILE).write_bytes(b"".join(edge_frames.pack(node.store.snapshot())))
    (tmp_path / "edge.json").write_bytes(msgspec.json.encode({"token_required": True, "level": 16}))
    with contextlib.closing(StateFile(Config(data_dir=str(tmp_path)))) as file:
        await file.load(node.edge)
        await file.save(node.edge)
    saved = edge_frames.unpack([(tmp_path / STATE_FILE).read_bytes()])
    assert b"e2-secret" not in content(node.edge.store)
    assert b"e2-secret" not in content(saved)
    assert own(saved) == own(node.store)
