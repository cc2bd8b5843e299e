"""A second edge with the ID of a live one: a copy, or that edge after a reboot or a move."""

import uuid
from typing import Any

import pytest

from discovery.api.edge.upstream import Reply
from discovery.base.command import Revoke
from discovery.base.reserved_keys.agents import COPIED_ID, TAKEN_NAME, TTL_MS, liveness_key
from discovery.cluster.catalog import agent_membership
from discovery.cluster.registry.agent_contacts import Lag, NodeContacts, merge
from discovery.cluster.registry.name_claims import SILENCE_S, NameClaims

pytestmark = pytest.mark.usefixtures("agent_scope")

ORIGINAL = {"address": "10.0.0.4", "id": str(uuid.UUID(int=1)), "record": "r", "boot": "b1", "lock": "l1"}
OTHER_ADDRESS = {"address": "10.0.0.5"}
OLD_EDGE = {"address": "10.0.0.5", "record": "", "boot": "", "lock": ""}
CHANGES = [OTHER_ADDRESS, OLD_EDGE, {"boot": "b2"}, {"lock": "l2"}]


class Node:
    """A node with a clock that the test advances, at which the edge h4 last renewed its lease at ``renewed_s``."""

    def __init__(self, registry: Any, client: Any) -> None:
        self.registry, self.client = registry, client
        self.now = self.renewed_s = 0.0
        self.claims = NameClaims(lambda: self.now)
        registry.agents, registry.remaining = self, self._remaining

    async def _remaining(self, ids: list[int]) -> dict[int, int]:
        return dict.fromkeys(ids, TTL_MS - round((self.now - self.renewed_s) * 1000))

    async def claim(self, changes: dict[str, str], headers: dict[str, str] | None = None) -> int:
        body = ORIGINAL | changes
        headers = {"X-Registry-Agent-Lock": body.pop("lock"), **(headers or {})}
        self.response = await self.client.request("PUT", "/api/v1/agents/h4", body, headers=headers)
        return int(self.response.status)

    def heartbeat_after(self, seconds: float) -> None:
        self.now = self.renewed_s = self.now + seconds


@pytest.fixture
async def node(registry: Any, client: Any) -> Node:
    node = Node(registry, client)
    assert await node.claim({}) == 200
    return node


async def test_restart_is_accepted_at_once_and_writes_nothing(node: Node) -> None:
    index = node.registry.index
    assert await node.claim({}) == 200
    assert node.registry.index == index


async def test_refusal_names_the_fields_that_the_edge_shares(node: Node) -> None:
    def errors_at_edge() -> object:
        return Reply(node.response.status, node.response.headers, node.response.body).error().errors

    assert await node.claim(OTHER_ADDRESS) == 429
    assert errors_at_edge() == (TAKEN_NAME,)
    node.heartbeat_after(3)
    assert await node.claim(OTHER_ADDRESS) == 409
    assert errors_at_edge() == (TAKEN_NAME, COPIED_ID)


@pytest.mark.parametrize("changes", CHANGES)
async def test_copy_is_refused_until_the_original_has_failed(node: Node, changes: dict[str, str]) -> None:
    index = node.registry.index
    assert await node.claim(changes) == 429
    node.heartbeat_after(3)
    assert await node.claim(changes) == 409
    assert "another agent named h4 is alive at 10.0.0.4" in node.response.json["detail"]
    assert node.claims.conditions()["h4"].name == "duplicate_id"
    node.now += SILENCE_S + 1
    assert await node.claim(changes) == 409
    assert await node.claim({}) == 200
    assert node.registry.index == index
    await node.registry.write(Revoke(node.registry.store.key(liveness_key("h4")).lease))
    assert await node.claim(changes) == 200
    assert node.claims.conditions() == {}


@pytest.mark.parametrize("changes", CHANGES)
async def test_moved_or_rebooted_edge_is_accepted_before_its_lease_ends(node: Node, changes: dict[str, str]) -> None:
    lease = node.registry.store.key(liveness_key("h4")).lease
    assert await node.claim(changes) == 429
    node.now += SILENCE_S
    assert await node.claim(changes) == 200
    assert node.registry.store.key(liveness_key("h4")).lease == lease
    assert node.claims.conditions() == {}


async def test_known_copy_leaves_the_name_to_its_failed_original(node: Node) -> None:
    known = {"X-Registry-Agent-Held": "false"}
    node.now += SILENCE_S
    assert await node.claim(OTHER_ADDRESS, known) == 409
    await node.registry.write(Revoke(node.registry.store.key(liveness_key("h4")).lease))
    assert await node.claim(OTHER_ADDRESS, known) == 429
    assert await node.claim({"boot": "b2", "lock": "l2"}) == 200


async def test_edge_that_held_its_name_cannot_take_it_back_from_a_live_one(node: Node) -> None:
    assert await node.claim(OTHER_ADDRESS, {"X-Registry-Agent-Held": "true"}) == 429


async def test_edge_replaces_its_description_from_a_backup_at_once(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(type(node.registry.store), "base", node.registry.store.revision)
    assert await node.claim({"boot": "b2"}) == 429
    assert await node.claim({"boot": "b2"}, {"X-Registry-Agent-Held": "true"}) == 200


async def test_edge_with_another_id_is_reported_until_it_stops(node: Node) -> None:
    assert await node.claim(OTHER_ADDRESS | {"id": str(uuid.UUID(int=2))}) == 409
    assert "10.0.0.5" in node.claims.conditions()["h4"].what
    node.now += TTL_MS / 1000 + 1
    assert node.claims.conditions() == {}


async def test_temporary_edge_of_a_migration_is_no_copy(node: Node) -> None:
    """It runs beside the host's edge, and its data directory has only that edge's ID."""
    assert await node.claim({"record": "spare", "lock": "l2"}) == 200
    assert await node.claim({}) == 200


@pytest.mark.parametrize(("lock", "outcome"), [("l1", "done"), ("l2", "changed")])
async def test_copy_cannot_remove_a_service_of_the_original(node: Node, lock: str, outcome: str) -> None:
    await node.client.via("h4").request("PUT", "/v1/agent/service/register", {"Name": "web"})
    store = node.registry.store
    created = store.instance("default", "web", "web").create_revision
    removal = {"action": "remove", "name": ["service", "web"], "history": store.history, "created": created}
    edge, headers = node.client.via("h4", "0.0.0.0"), {"X-Registry-Agent-Lock": lock}
    response = await edge.request("POST", "/api/v1/agents/h4/corrections", removal, headers=headers)
    assert response.json == {"outcome": outcome}
    assert agent_membership.is_alive(store, "h4")
    assert bool(store.instance("default", "web", "web")) == (outcome == "changed")


def test_new_leader_does_not_make_a_rebooted_edge_a_copy() -> None:
    now = 0.0
    claims = NameClaims(lambda: now)
    assert claims.judge("h4", TTL_MS - 2000, term=1) == "wait"
    now = 4.0
    assert claims.judge("h4", TTL_MS, term=2) == "wait"
    now += SILENCE_S
    assert claims.judge("h4", TTL_MS - round(SILENCE_S * 1000), term=2) == "accept"


def test_duplicate_at_one_node_is_merged_with_the_heartbeat_at_another() -> None:
    claims = NameClaims(float)
    claims.refused("h4", "10.0.0.5")
    views = {"n1": NodeContacts(1, {"h4": Lag(0, 5)}), "n2": NodeContacts(1, {}, (), claims.conditions())}
    assert [condition.name for condition in merge(views, ())["h4"].conditions] == ["duplicate_id"]
